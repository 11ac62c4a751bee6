//! What users want done: the part of a job that the scheduler does not know.

use serde::{Deserialize, Serialize};

/// How a job ends if nothing comes in between.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum End {
    /// All its work is done.
    #[default]
    Done,
    /// Its own code fails.
    Failed,
    /// Its user has seen enough and stops it.
    Cancelled,
}

/// One job. Rows of our own CSV format have these columns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Seconds after the beginning of the trace.
    pub submit_s: u64,
    /// Who.
    pub user: String,
    /// Pool of nodes; empty: the one of the empty name.
    #[serde(default)]
    pub group: String,
    /// Gang size.
    pub nodes: u32,
    /// Accelerators on each node.
    pub gpus: u32,
    /// Cores on each node; 0: no demand.
    #[serde(default)]
    pub cores: u32,
    /// MiB on each node; 0: no demand.
    #[serde(default)]
    pub memory_mib: u64,
    /// Higher goes first.
    #[serde(default)]
    pub priority: i32,
    /// Seconds of undisturbed running until its end.
    pub run_s: u64,
    /// Seconds that its user declares as the most; 0: none. Only EASY needs it.
    #[serde(default)]
    pub limit_s: u64,
    /// How it ends.
    #[serde(default)]
    pub end: End,
    /// Seconds between checkpoints; 0: it has none and cannot be suspended.
    #[serde(default)]
    pub checkpoint_s: u64,
    /// Seconds to save when it is suspended.
    #[serde(default)]
    pub save_s: u64,
    /// Seconds to load at each start.
    #[serde(default)]
    pub load_s: u64,
}

/// Sizes that reports tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Size {
    /// One GPU, or none.
    Gpu,
    /// Several GPUs of a node.
    Part,
    /// One whole node.
    Node,
    /// 2 to 7 nodes.
    Small,
    /// 8 to 63 nodes.
    Medium,
    /// 64 nodes and more.
    Large,
}

impl Size {
    /// All, small to large.
    pub const ALL: [Size; 6] = [Size::Gpu, Size::Part, Size::Node, Size::Small, Size::Medium, Size::Large];

    /// For people.
    pub fn label(self) -> &'static str {
        match self {
            Size::Gpu => "1 GPU",
            Size::Part => "2+ GPUs of a node",
            Size::Node => "1 node",
            Size::Small => "2–7 nodes",
            Size::Medium => "8–63 nodes",
            Size::Large => "64+ nodes",
        }
    }
}

impl Task {
    /// Its class; `full` is the number of accelerators of a node.
    pub fn size(&self, full: u32) -> Size {
        match self.nodes {
            0 | 1 if self.gpus <= 1 && full > 1 => Size::Gpu,
            0 | 1 if self.gpus < full => Size::Part,
            0 | 1 => Size::Node,
            2..=7 => Size::Small,
            8..=63 => Size::Medium,
            _ => Size::Large,
        }
    }
}
