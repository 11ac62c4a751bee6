//! Staging slots and pipelining for operations on device tensors.

use super::{Active, Engine};
use crate::ReduceError;
use crate::device::{DeviceMemory, Waker};
use crate::ops::Body;
use crate::shm::device::{DeviceSlots, Node};
use crate::shm::segment::Segment;
use std::sync::Arc;
use std::time::Instant;

impl Active {
    /// Whether the operation is waiting for this rank's device.
    pub(super) fn awaits_device(&self) -> bool {
        matches!(&self.body, Body::Device(op) if op.awaits_device())
    }
}

impl Engine {
    /// The staging slots for device tensors, which are created on first use.
    pub(crate) fn prepare_devices(&mut self, waker: &Arc<Waker>) -> Result<DeviceMemory, ReduceError> {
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
        let (memory, bytes) = node.segments[node.place].device_memory();
        // SAFETY: the slots keep the segment mapped until the region is gone, and read it by raw pointers only.
        let region = unsafe { self.scratch.register(memory, bytes) };
        let slots = DeviceSlots::new(node, region, waker.clone());
        Ok(self.slots.insert(slots).memory())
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
