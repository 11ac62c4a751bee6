//! The machine room: nodes and where they stand.

use scheduler_core::{NodeInfo, Place};
use serde::{Deserialize, Serialize};

/// Nodes on one leaf switch where nothing else is said: 40-port switches with as many links up as
/// down, as Fire-Flyer's two-layer fat trees have.
const LEAF_NODES: u32 = 20;
/// Leaves that count as one group under the spine where nothing else is said.
const SPINE_LEAVES: u32 = 8;

/// One node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Pool of nodes of one kind; may be empty.
    #[serde(default)]
    pub group: String,
    /// Zone, may be empty.
    #[serde(default)]
    pub zone: String,
    /// Group of leaves, may be empty.
    #[serde(default)]
    pub spine: String,
    /// Leaf switch, may be empty.
    #[serde(default)]
    pub leaf: String,
    /// Accelerators.
    pub gpus: u32,
    /// Processor cores.
    pub cores: u32,
    /// MiB of memory.
    pub memory_mib: u64,
}

impl Machine {
    /// As its agent would tell the scheduler.
    pub(crate) fn info(&self, index: usize) -> NodeInfo {
        NodeInfo {
            host: format!("sim{index}"),
            address: "10.0.0.1".into(),
            cores: self.cores,
            slots: self.cores.max(self.gpus).max(1),
            memory_bytes: self.memory_mib << 20,
            gpus: self.gpus,
            gpu_type: String::new(),
            gpu_memory_bytes: 0,
            labels: Vec::new(),
            group: self.group.clone(),
            place: Place { zone: self.zone.clone(), spine: self.spine.clone(), leaf: self.leaf.clone() },
            can_run_images: true,
            has_fencing: false,
            has_check_requests: false,
            is_outdated: false,
            tmp_bytes: 0,
            machine: String::new(),
        }
    }
}

/// All nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// By number.
    pub machines: Vec<Machine>,
}

impl Cluster {
    /// Equal nodes of 8 GPUs, 128 cores and 1 TiB, spread evenly over zones.
    pub fn uniform(nodes: u32, zones: u32) -> Self {
        let each = nodes.div_ceil(zones.max(1)).max(1);
        let machine = |n: u32| {
            let (zone, leaf) = (n / each, n % each / LEAF_NODES);
            Machine {
                group: String::new(),
                zone: format!("z{zone}"),
                spine: format!("z{zone}s{}", leaf / SPINE_LEAVES),
                leaf: format!("z{zone}l{leaf:02}"),
                gpus: 8,
                cores: 128,
                memory_mib: 1 << 20,
            }
        };
        Self { machines: (0..nodes).map(machine).collect() }
    }

    /// Accelerators in all.
    pub fn gpus(&self) -> u64 {
        self.machines.iter().map(|m| u64::from(m.gpus)).sum()
    }
}
