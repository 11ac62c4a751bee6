//! The interface between a group and the owner of device memory.
//! The group requests copies between device memory and staging slots that a node's ranks share, as
//! slots become free. The owner performs them asynchronously and reports their completion. The
//! group never touches the device, so it works with any kind.

use crate::ReduceError;
use crate::shm::segment::{DEVICE_SLOTS, Segment};
use crate::transfer::Transfer;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};

/// Performs copies between device memory and host memory.
pub trait Device: Send + Sync {
    /// Starts a copy. It is called with the group's lock held, so it must not block or call the
    /// group. Copies in one direction must be performed in call order.
    fn copy(&self, copy: DeviceCopy);
}

/// How reductions of device memory are summed across nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeviceSums {
    /// Along the canonical tree. Nodes sum their own ranks first only if those form a subtree.
    #[default]
    Canonical,
    /// Each node sums its own ranks first, however many they are. The bits then depend on the placement.
    PerNode,
    /// As `PerNode`, and a node rounds its sum of bf16 to bf16 instead of sending f32.
    RoundedPerNode,
}

impl DeviceSums {
    /// The value in `FIREFLY_REDUCE_GPU_SUMS`, or `default`.
    pub fn from_env(default: Self) -> Result<Self, ReduceError> {
        match std::env::var("FIREFLY_REDUCE_GPU_SUMS").as_deref() {
            Err(_) | Ok("") => Ok(default),
            Ok("canonical") => Ok(Self::Canonical),
            Ok("node") => Ok(Self::PerNode),
            Ok("node-bf16") => Ok(Self::RoundedPerNode),
            Ok(other) => Err(ReduceError::invalid(format!(
                "FIREFLY_REDUCE_GPU_SUMS must be canonical, node or node-bf16, not {other:?}"
            ))),
        }
    }
}

/// One copy.
pub struct DeviceCopy {
    /// The device address, inside one of the operation's buffers.
    pub device: *mut u8,
    /// The host address, inside [`crate::Communicator::device_memory`].
    pub host: *mut u8,
    /// The length.
    pub bytes: usize,
    /// True for host to device.
    pub up: bool,
    /// The handle for reporting progress.
    pub ticket: Ticket,
}

// SAFETY: the operation owns the device memory until it completes, and the ticket keeps the host
// memory alive.
unsafe impl Send for DeviceCopy {}

/// The progress handle of a copy. It keeps the copy's host memory mapped.
pub struct Ticket {
    pub(crate) progress: Arc<Progress>,
    pub(crate) step: u64,
    pub(crate) up: bool,
    pub(crate) _memory: Arc<Segment>,
}

impl Ticket {
    /// Reports that a copy to the device is enqueued, so later device work will see the data. An
    /// operation completes once all of its copies are enqueued.
    pub fn enqueued(&self) {
        if self.up {
            self.progress.mark(&self.progress.enqueued, self.step);
        }
    }

    /// Reports that the copy has ended, so the host memory may be read or reused. If the copy
    /// failed, abort the group first.
    pub fn ended(self) {
        if self.up {
            self.progress.mark(&self.progress.enqueued, self.step);
            self.progress.mark(&self.progress.copied_to_device, self.step);
        } else {
            self.progress.mark(&self.progress.copied_to_host, self.step);
        }
    }
}

/// For each copy stage and slot: one more than the latest step that has reached the stage.
pub(crate) struct Progress {
    copied_to_host: [AtomicU64; DEVICE_SLOTS],
    enqueued: [AtomicU64; DEVICE_SLOTS],
    copied_to_device: [AtomicU64; DEVICE_SLOTS],
    waker: Arc<Waker>,
}

impl Progress {
    pub(crate) fn new(waker: Arc<Waker>) -> Self {
        let none = || std::array::from_fn(|_| AtomicU64::new(0));
        Self { copied_to_host: none(), enqueued: none(), copied_to_device: none(), waker }
    }

    fn mark(&self, slots: &[AtomicU64; DEVICE_SLOTS], step: u64) {
        slots[step as usize % DEVICE_SLOTS].store(step + 1, Ordering::Release);
        self.waker.wake();
    }

    /// Marks a step that needs no copy to the device.
    pub(crate) fn skip(&self, step: u64) {
        for slots in [&self.enqueued, &self.copied_to_device] {
            slots[step as usize % DEVICE_SLOTS].store(step + 1, Ordering::Release);
        }
    }

    fn is(slots: &[AtomicU64; DEVICE_SLOTS], step: u64) -> bool {
        slots[step as usize % DEVICE_SLOTS].load(Ordering::Acquire) > step
    }

    /// Whether the copy to the host has ended.
    pub(crate) fn is_on_host(&self, step: u64) -> bool {
        Self::is(&self.copied_to_host, step)
    }

    /// Whether the copy to the device is enqueued.
    pub(crate) fn is_enqueued(&self, step: u64) -> bool {
        Self::is(&self.enqueued, step)
    }

    /// Whether the copy to the device has ended.
    pub(crate) fn is_on_device(&self, step: u64) -> bool {
        Self::is(&self.copied_to_device, step)
    }
}

/// The host staging memory of all ranks on this node. Register it with the device to avoid bounce
/// buffers. It stays mapped while this value lives.
pub struct DeviceMemory {
    pub(crate) ranks: Vec<u32>,
    pub(crate) segments: Vec<Arc<Segment>>,
    pub(crate) slot_bytes: usize,
}

impl DeviceMemory {
    pub(crate) fn segment_of(&self, rank: u32) -> &Arc<Segment> {
        &self.segments[self.ranks.iter().position(|&local| local == rank).expect("a rank of this node")]
    }

    /// The host address of a copy.
    pub(crate) fn slot(&self, transfer: &Transfer) -> *mut u8 {
        self.segment_of(transfer.owner).device_slot(transfer.step, self.slot_bytes)
    }

    /// The address and length of each rank's region.
    pub fn regions(&self) -> impl Iterator<Item = (*mut u8, usize)> {
        self.segments.iter().map(|segment| segment.device_memory(self.slot_bytes))
    }
}

/// Wakes the parked progress thread.
pub(crate) struct Waker {
    /// Woken by local peers, submissions and devices.
    pub(crate) doorbell: OwnedFd,
    pub(crate) parked: AtomicBool,
}

impl Waker {
    pub(crate) fn new(doorbell: OwnedFd) -> Self {
        Self { doorbell, parked: AtomicBool::new(false) }
    }

    /// Wakes the thread if it is parked.
    pub(crate) fn wake(&self) {
        fence(Ordering::SeqCst);
        if self.parked.swap(false, Ordering::AcqRel) {
            let _ = rustix::io::write(&self.doorbell, &1u64.to_ne_bytes());
        }
    }
}
