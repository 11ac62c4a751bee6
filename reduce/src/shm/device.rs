//! Shared staging slots for device tensors. Each piece of a tensor is one step.
//!
//! Every rank's device fills that rank's slot. The step's leader reduces all inputs of the node into
//! its own slot, or receives the result there from another node. Every device then copies the result
//! from that slot.
//!
//! | flag | guarantee to the other ranks |
//! | --- | --- |
//! | staged | the slot holds the owner's input for the step |
//! | settled | the slot holds the result; only the leader sets it |
//! | taken | the owner and its device no longer read any rank's slot for the step |
//!
//! A slot is reused only after every rank has taken its previous step.

use super::ring::Doorbell;
use super::segment::{DEVICE_SLOTS, DeviceSlot, Segment, disagreement};
use crate::ReduceError;
use crate::device::{DeviceMemory, Progress, Ticket, Waker};
use crate::header::Descriptor;
use firefly_net::Region;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

/// The ranks of this node.
pub(crate) struct Node {
    /// This rank's local index. Every `place` in this module is a local index.
    pub(crate) place: usize,
    pub(crate) names: Vec<u32>,
    pub(crate) segments: Vec<Arc<Segment>>,
    /// The doorbells of the other ranks.
    pub(crate) bells: Vec<Arc<Doorbell>>,
}

/// This rank's view of its node's staging slots.
pub(crate) struct DeviceSlots {
    pub(crate) place: usize,
    names: Vec<u32>,
    /// The RDMA registration of this rank's slots. It is dropped before the segments.
    _region: Option<Region>,
    segments: Vec<Arc<Segment>>,
    slot_bytes: usize,
    bells: Vec<Arc<Doorbell>>,
    /// The total steps of all operations started here.
    begun: u64,
    /// Digest of these operations.
    history: u64,
    /// Steps that this rank has taken.
    taken: u64,
    /// The steps whose copies to the device have been requested. Requests are in step order across
    /// operations, so a step never waits behind a later one.
    pub(crate) fetched: u64,
    /// The last observed `taken` of each local rank.
    known: Vec<Cell<u64>>,
    pub(crate) progress: Arc<Progress>,
}

impl DeviceSlots {
    /// `region` is the registration of this rank's slots.
    pub(crate) fn new(node: Node, slot_bytes: usize, region: Option<Region>, waker: Arc<Waker>) -> Self {
        let Node { place, names, segments, bells } = node;
        Self {
            place,
            known: vec![Cell::new(0); names.len()],
            names,
            _region: region,
            segments,
            slot_bytes,
            bells,
            begun: 0,
            history: 0,
            taken: 0,
            fetched: 0,
            progress: Arc::new(Progress::new(waker)),
        }
    }

    pub(crate) fn memory(&self) -> DeviceMemory {
        DeviceMemory {
            ranks: self.names.clone(),
            segments: self.segments.clone(),
            slot_bytes: self.slot_bytes,
        }
    }

    /// Starts an operation with `steps` steps. Returns the digest that all of its ranks must agree on.
    pub(crate) fn begin(&mut self, steps: u64, sequence: u64, descriptor: &Descriptor) -> u64 {
        self.begun += steps;
        self.history = descriptor.digest(self.history, sequence);
        self.history
    }

    /// Fails if a rank has released its streams, which then overwrite its slots. Call it after reading slots.
    pub(crate) fn check_intact(&self) -> Result<(), ReduceError> {
        fence(Ordering::Acquire);
        for (&rank, segment) in self.names.iter().zip(&self.segments) {
            if segment.device_control().overwritten.load(Ordering::Acquire) != 0 {
                let (code, dead, text) = segment.notice().unwrap_or_default();
                return Err(ReduceError::from_notice(code, dead, rank, &text));
            }
        }
        Ok(())
    }

    /// The local index of a rank on this node.
    pub(crate) fn place_of(&self, rank: u32) -> usize {
        self.names.iter().position(|&name| name == rank).expect("a rank of this node")
    }

    pub(crate) fn slot(&self, place: usize, step: u64) -> &DeviceSlot {
        &self.segments[place].device_control().slots[step as usize % DEVICE_SLOTS]
    }

    /// The slot's bytes.
    pub(crate) fn bytes(&self, place: usize, step: u64) -> *mut u8 {
        self.segments[place].device_slot(step, self.slot_bytes)
    }

    pub(crate) fn ticket(&self, place: usize, step: u64, up: bool) -> Ticket {
        Ticket { progress: self.progress.clone(), step, up, _memory: self.segments[place].clone() }
    }

    fn has_taken(&self, place: usize, step: u64) -> bool {
        let known = &self.known[place];
        if known.get() <= step {
            known.set(self.segments[place].device_control().taken.0.load(Ordering::Acquire));
        }
        known.get() > step
    }

    /// The ranks that still use the slot needed for `step`. Empty if it is free.
    pub(crate) fn occupants(&self, step: u64) -> impl Iterator<Item = u32> {
        let previous = step.checked_sub(DEVICE_SLOTS as u64);
        let names = self.names.iter().enumerate();
        names
            .filter(move |&(place, _)| previous.is_some_and(|step| !self.has_taken(place, step)))
            .map(|(_, &r)| r)
    }

    /// The factor of the input at `place`, if it is staged. Fails if that rank issued a different
    /// operation.
    pub(crate) fn input_of(
        &self,
        place: usize,
        step: u64,
        history: u64,
        sequence: u64,
    ) -> Result<Option<f64>, ReduceError> {
        match self.slot(place, step).staged(step) {
            Some((theirs, _)) if theirs != history => {
                let of = |place: usize| (self.names[place], &*self.segments[place]);
                Err(disagreement(of(self.place), of(place), sequence))
            }
            staged => Ok(staged.map(|(_, factor)| factor)),
        }
    }

    /// Announces the steps whose last copy has ended. Returns whether there were any.
    pub(crate) fn settle(&mut self) -> bool {
        let before = self.taken;
        while self.taken < self.begun && self.progress.is_on_device(self.taken) {
            self.taken += 1;
        }
        if self.taken == before {
            return false;
        }
        self.segments[self.place].device_control().taken.0.store(self.taken, Ordering::Release);
        self.ring();
        true
    }

    pub(crate) fn ring(&self) {
        self.bells.iter().for_each(|bell| bell.ring());
    }
}
