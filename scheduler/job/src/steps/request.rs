//! The resources that a step requests from its job.

use serde::{Deserialize, Serialize};

/// A step's resource request. The default requests all of the job's ranks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Want {
    /// The step's name in listings.
    #[serde(default)]
    pub name: String,
    /// The total number of tasks.
    pub tasks: Option<u32>,
    /// The number of nodes.
    pub nodes: Option<u32>,
    /// The number of tasks on each node.
    pub tasks_per_node: Option<u32>,
    /// The allowed nodes, by index in the job. Empty allows all.
    pub only: Vec<u32>,
    /// The excluded nodes.
    pub without: Vec<u32>,
    /// Whether the step may share ranks with other steps.
    pub overlap: bool,
    /// The requested GPUs. By default, the step sees all of the job's GPUs and reserves none.
    #[serde(default)]
    pub gpus: Option<StepGpus>,
    /// The cores of each task. By default, a task's share of the job's cores, or one if that does not fit.
    #[serde(default)]
    pub cores_per_task: Option<u32>,
}

/// The GPUs that a step requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepGpus {
    /// Each task gets this number for itself.
    PerTask(u32),
    /// This number for each task, shared by the tasks on a node.
    PerTaskShared(u32),
    /// This number of consecutive tasks on a node share one GPU.
    TasksPerGpu(u32),
    /// The tasks on each node share this number.
    PerNode(u32),
    /// This number in total, divided evenly among the step's nodes.
    Total(u32),
}
