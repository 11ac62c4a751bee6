//! The engine's side of the flags. The copies are enqueued already, so a request for one only permits it.

use crate::device::{Device, DeviceCopy, Ticket};
use crate::shm::segment::Segment;
use crate::transfer::Flag;
use firefly_types::lock;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

/// A flag that has grown by this much has passed every enqueued wait, also in cyclic order.
const RELEASE_DISTANCE: u32 = 1 << 30;

#[derive(Default)]
struct State {
    /// The permitted copies that have not ended, to the host and to the device, with their numbers.
    tickets: [VecDeque<(u32, Ticket)>; 2],
    /// Collectives that were submitted and have not succeeded.
    pending: u32,
    released: bool,
}

pub(super) struct Signals {
    /// This rank's segment, which holds the flags.
    segment: Arc<Segment>,
    state: Mutex<State>,
}

impl Signals {
    pub(super) fn new(segment: Arc<Segment>) -> Self {
        Self { segment, state: Mutex::default() }
    }

    fn flag(&self, flag: Flag) -> &AtomicU32 {
        &self.segment.device_control().stream_flags[flag as usize].0
    }

    /// The addresses of all flags.
    pub(super) fn addresses(&self) -> [*mut u32; Flag::COUNT] {
        self.segment.device_control().stream_flags.each_ref().map(|flag| flag.0.as_ptr())
    }

    /// Reports the copies that have ended. Returns whether there were any.
    pub(super) fn poll(&self) -> bool {
        let mut any = false;
        for (tickets, up) in lock(&self.state).tickets.iter_mut().zip([false, true]) {
            let ended = self.flag(Flag::of_direction(up).1).load(Ordering::Acquire);
            while let Some((_, ticket)) =
                tickets.pop_front_if(|(number, _)| ended.wrapping_sub(*number).cast_signed() >= 0)
            {
                ticket.ended();
                any = true;
            }
        }
        any
    }

    pub(super) fn submitting(&self) {
        lock(&self.state).pending += 1;
    }

    pub(super) fn rejected(&self) {
        lock(&self.state).pending -= 1;
    }

    pub(super) fn succeeded(&self) {
        let mut state = lock(&self.state);
        state.pending -= 1;
        self.flag(Flag::Completed).fetch_add(1, Ordering::Release);
    }

    pub(super) fn has_pending(&self) -> bool {
        lock(&self.state).pending > 0
    }

    /// Ends all waits of the streams. The group must be broken already.
    pub(super) fn release(&self) {
        let mut state = lock(&self.state);
        if state.pending == 0 || std::mem::replace(&mut state.released, true) {
            return;
        }
        // The remaining copies to the host will overwrite slots that other ranks may be reading.
        self.segment.device_control().overwritten.store(1, Ordering::SeqCst);
        for flag in [Flag::DownPermitted, Flag::UpPermitted, Flag::Completed] {
            self.flag(flag).fetch_add(RELEASE_DISTANCE, Ordering::SeqCst);
        }
    }
}

impl Device for Signals {
    fn copy(&self, copy: DeviceCopy) {
        let mut state = lock(&self.state);
        let earlier = self.flag(Flag::of_direction(copy.up).0).fetch_add(1, Ordering::Release);
        state.tickets[usize::from(copy.up)].push_back((earlier.wrapping_add(1), copy.ticket));
    }
}
