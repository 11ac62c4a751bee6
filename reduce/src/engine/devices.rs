//! Staging slots and pipelining for operations on device tensors.

use super::{Active, Engine};
use crate::ReduceError;
use crate::device::{DeviceMemory, Waker};
use crate::ops::Body;
use crate::shm::device::{DeviceSlots, Node};
use crate::shm::segment::Segment;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Streams are polled at an eighth of the time since the last progress, within these limits.
const MIN_POLL_INTERVAL: Duration = Duration::from_micros(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_micros(200);

impl Active {
    /// Whether the operation is waiting for this rank's device.
    pub(super) fn awaits_device(&self) -> bool {
        matches!(&self.body, Body::Device(op) if op.awaits_device())
    }
}

impl Engine {
    /// The staging slots for device tensors, which are created on first use.
    pub(crate) fn prepare_devices(
        &mut self,
        waker: &Arc<Waker>,
        slot_bytes: usize,
    ) -> Result<DeviceMemory, ReduceError> {
        if let Some(failure) = &self.failure {
            return Err(failure.during(&self.names.us()));
        }
        if let Some(slots) = &self.slots {
            return Ok(slots.memory());
        }
        let node = match &self.arena {
            Some(arena) => arena.node(),
            None => {
                let (segment, _) = Segment::create(self.names.rank, 0, 1)?;
                let names = vec![self.names.rank];
                Node { place: 0, names, segments: vec![Arc::new(segment)], bells: Vec::new() }
            }
        };
        let (memory, bytes) = node.segments[node.place].device_memory(slot_bytes);
        // SAFETY: the slots keep the segment mapped until the region is gone, and read it by raw pointers only.
        let region = unsafe { self.scratch.register(memory, bytes) };
        let slots = DeviceSlots::new(node, slot_bytes, region, waker.clone());
        Ok(self.slots.insert(slots).memory())
    }

    /// The time until the streams' flags must be read again, if a collective waits for them.
    pub(super) fn poll_interval(&self, now: Instant) -> Option<Duration> {
        let mut started = self.collectives.iter().take_while(|active| active.began.is_some());
        let waiting =
            started.find(|active| matches!(&active.body, Body::Device(op) if op.needs_polling()))?;
        let idle = now.saturating_duration_since(waiting.began?);
        Some((idle / 8).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL))
    }

    /// Starts later device collectives once the one before has all its slots, to overlap the slow
    /// copies.
    pub(super) fn run_pipelined(&mut self, now: Instant) -> Result<bool, ReduceError> {
        let (mut moved, mut next) = (false, 1);
        while next < self.collectives.len()
            && matches!(&self.collectives[next - 1].body, Body::Device(op) if op.has_slots())
            && matches!(self.collectives[next].body, Body::Device(_))
        {
            moved |= self.run(next, now)?;
            next += 1;
        }
        Ok(moved)
    }
}
