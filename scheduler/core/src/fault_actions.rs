//! The responses to faults that the agents observe in a job, and the findings that cause them.
//!
//! `scheduler-diagnosis` finds the faults. Only what changes a decision reaches the core, as an [`Observation`].

use firefly_types::NodeId;
use serde::{Deserialize, Serialize};

/// The values of `--on-hang`.
pub const HANG_ACTIONS: [&str; 2] = ["report", "restart"];
/// The values of `--on-idle-gpus`.
pub const IDLE_GPU_ACTIONS: [&str; 3] = ["report", "notify", "stop"];
/// The values of `--on-node-loss`.
pub const NODE_LOSS_ACTIONS: [&str; 2] = ["wait", "fence"];

/// The condition for a restart after the loss of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeLossAction {
    /// The old ranks have ended, and fs3 has fenced them.
    #[default]
    Wait,
    /// fs3 has fenced the old ranks, which may still run.
    Fence,
}

/// The response to a hang.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HangAction {
    #[default]
    Report,
    Restart,
}

/// The response to idle GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum IdleGpuAction {
    #[default]
    Report,
    Notify,
    Stop,
}

/// A finding about an attempt that its program did not report itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observation {
    /// The attempt makes progress, which defers its progress timeout. `step` is 0 if it is unknown.
    Activity { step: u64 },
    /// The step to which a failure of the attempt is attributed. `None` if it cannot be compared between attempts.
    FailureStep(Option<u64>),
    /// The attempt has hung for some time, and may still continue by itself. This is repeated while it lasts.
    Stall,
    /// The attempt hangs for good. `node` has the suspected rank.
    Hang { node: Option<NodeId>, reason: String },
}

/// Consecutive attempts that failed at one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepeatedFailure {
    pub step: u64,
    pub attempts: u32,
}

/// 0 stands for the default. Agents report only every few seconds, so a fraction of a second is a wrong unit.
pub(crate) fn validate_fault_timeout(option: &str, ms: u64) -> Result<(), String> {
    match ms {
        0 | 1_000..=2_592_000_000 => Ok(()),
        _ => Err(format!(
            "{option} is out of range: choose from 1 second to 30 days, or omit it for the default"
        )),
    }
}
