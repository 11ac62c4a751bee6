//! A simulated GPU, whose copies take time but move no data.

use crate::device::{Device, DeviceCopy, DeviceSums, Ticket};
use crate::dtype::DType;
use crate::request::Operation;
use firefly_types::lock;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// A collective on GPU tensors.
#[derive(Clone, Copy, Debug)]
pub struct GpuCollective {
    /// All-reduce, all-gather or reduce-scatter.
    pub operation: Operation,
    /// The element type.
    pub dtype: DType,
    /// How nodes sum.
    pub sums: DeviceSums,
    /// The bandwidth between a GPU and the host in each direction, in bytes per second.
    pub pcie: f64,
}

#[derive(Default)]
pub(super) struct ModelGpu {
    requested: Mutex<Vec<DeviceCopy>>,
    /// The time until which each direction is busy.
    busy: Mutex<[u64; 2]>,
    copied_bytes: AtomicU64,
}

impl ModelGpu {
    pub(super) fn copied_bytes(&self) -> u64 {
        self.copied_bytes.load(Ordering::Relaxed)
    }

    /// Starts the requested copies at `now`. Returns the end, the bytes and the ticket of each.
    pub(super) fn start(&self, now: u64, pcie: f64) -> Vec<(u64, usize, Ticket)> {
        let mut busy = lock(&self.busy);
        let start = |copy: DeviceCopy| {
            let end = &mut busy[usize::from(copy.up)];
            *end = now.max(*end) + (copy.bytes as f64 / pcie * 1e9) as u64;
            (*end, copy.bytes, copy.ticket)
        };
        lock(&self.requested).drain(..).map(start).collect()
    }
}

impl Device for ModelGpu {
    fn copy(&self, copy: DeviceCopy) {
        self.copied_bytes.fetch_add(copy.bytes as u64, Ordering::Relaxed);
        lock(&self.requested).push(copy);
    }
}
