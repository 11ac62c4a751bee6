//! The results of a benchmark. All rates are in bytes per second.

use firefly_types::ByteSize;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A load that both fs3 and the raw disks get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Workload {
    Write,
    Read,
    SmallRead,
}

impl Workload {
    /// In the order of execution: the reads need written data.
    pub const ALL: [Self; 3] = [Self::Write, Self::Read, Self::SmallRead];

    pub fn name(self) -> &'static str {
        match self {
            Self::Write => "write, 1 MiB",
            Self::Read => "read, 1 MiB",
            Self::SmallRead => "read, 4 KiB",
        }
    }

    pub const fn request_bytes(self) -> usize {
        if matches!(self, Self::SmallRead) { 4096 } else { 1 << 20 }
    }

    /// A rate in the usual unit of this workload.
    pub fn format(self, rate: f64) -> String {
        match self {
            Self::SmallRead => format!("{:.0} IOPS", rate / self.request_bytes() as f64),
            _ => format!("{}/s", ByteSize(rate as u64)),
        }
    }
}

/// A value for each workload that was measured.
pub type PerWorkload = BTreeMap<Workload, f64>;

/// A machine's description of itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Hardware {
    pub firefly_version: String,
    pub kernel: String,
    pub cpu: String,
    pub cores: usize,
    pub memory_bytes: u64,
    /// The nominal rates of the usable RDMA ports, by name.
    pub rdma_ports: BTreeMap<String, f64>,
}

/// A machine with disks, clients or both.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Machine {
    pub name: String,
    /// Absent if its diagnostics service did not reply.
    pub hardware: Option<Hardware>,
    /// Its share of the replicas of new files.
    pub data_share: f64,
    /// The busy share of its CPUs before the benchmark, and during each workload of fs3.
    pub cpu_before: Option<f64>,
    pub cpu: PerWorkload,
}

/// A local file system that holds one or more data directories.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Disk {
    /// An index into [`Measurements::machines`].
    pub machine: usize,
    pub path: String,
    /// The type of the file system and the model of the device.
    pub model: String,
    /// Its share of the replicas of new files.
    pub data_share: f64,
    /// The limit of its test file.
    pub file_bytes: u64,
    pub rates: PerWorkload,
}

/// An fs3 client.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Client {
    pub name: String,
    /// An index into [`Measurements::machines`].
    pub machine: usize,
    pub uses_rdma: bool,
    /// The limit of its test file.
    pub file_bytes: u64,
    pub rates: PerWorkload,
}

/// Traffic between two machines, which are indices into [`Measurements::machines`].
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Flow {
    pub from: usize,
    pub to: usize,
    pub rate: f64,
}

/// The rounds of the link test. The flows of a round run at the same time.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Links {
    /// In each of these rounds, each machine sends to one other.
    pub rings: Vec<Vec<Flow>>,
    pub to_clients: Vec<Flow>,
    pub to_storage: Vec<Flow>,
}

/// Everything that is judged.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Measurements {
    pub replication: u32,
    /// The chains that lack replicas or are down before the benchmark, or that change during it, whichever are more.
    pub degraded_chains: usize,
    pub machines: Vec<Machine>,
    pub disks: Vec<Disk>,
    pub clients: Vec<Client>,
    /// Over TCP.
    pub links: Links,
    /// Between the machines that have RDMA ports.
    pub rdma_links: Links,
    /// The parts that were left out on purpose, each with the reason.
    pub skipped: Vec<String>,
    /// The parts that should have been measured, each with the error.
    pub failures: Vec<String>,
}

impl Measurements {
    /// A disk's name in messages.
    pub fn disk_name(&self, disk: &Disk) -> String {
        format!("{}:{}", self.machines[disk.machine].name, disk.path)
    }
}
