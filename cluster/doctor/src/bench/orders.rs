//! The messages of a benchmark, after `Request::Benchmark`. Each reply is a [`Reply`].

use super::measurements::{Hardware, PerWorkload, Workload};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// The longest phase. All phases together must end within [`crate::MAX_RUN_TIME`].
pub const MAX_PHASE_TIME: Duration = Duration::from_secs(30);
/// The time that a phase may take beyond its duration, to complete the requests in flight.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) type Reply<T> = Result<T, String>;

/// The reply to `Request::Benchmark`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Greeting {
    /// See [`crate::Report::system`].
    pub(super) system: String,
    pub(super) hardware: Hardware,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) task: Task,
    pub(super) duration: Duration,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Task {
    /// The reply is the busy share of the CPUs.
    WatchCpus,
    /// Runs each workload in these directories, on test files of these sizes. The reply has a [`Reply`] with
    /// [`DiskRates`] for each.
    Disks(Vec<(PathBuf, u64)>),
    /// Receives from these diagnostics services. The reply has a [`Reply`] with the rate for each.
    Receive(Vec<SocketAddr>),
    /// Listens at this IP address for the rest of the session. The reply is the address for [`Task::ReceiveRdma`].
    OfferRdma(IpAddr),
    /// As [`Task::Receive`], over RDMA.
    ReceiveRdma(Vec<SocketAddr>),
    /// Creates a test file of at most this size in fs3. The reply says whether the client uses RDMA.
    CreateFile(u64),
    /// Runs a workload on that file. The reply is the rate.
    File(Workload),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DiskRates {
    pub(super) model: String,
    pub(super) rates: PerWorkload,
}
