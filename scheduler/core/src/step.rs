//! The records of a batch script's steps.

use serde::{Deserialize, Serialize};

/// `StepRecord` in `scheduler.proto` describes the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StepRecord {
    pub step: u64,
    pub name: String,
    pub started_unix_ms: u64,
    pub ended_unix_ms: u64,
    pub exit_code: Option<i32>,
    pub tasks: u32,
    pub cores: u32,
    pub node_ranges: Vec<u32>,
}
