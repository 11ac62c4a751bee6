//! The commands that a caller enqueues for one collective. This module performs no I/O.
//!
//! Copies to the host run on the group's stream, and copies to the device on the caller's, so the two directions
//! overlap. Each batch of copies waits for a flag that the engine sets, and then sets a flag that the engine polls.
//!
//! A device may run all of its streams through one queue, and it blocks the host while that queue is full or a kernel
//! is loading. So no command waits for a later command of any rank. Each dependency between the two streams is also an
//! event, because CUDA does not see the order that flags impose.

use crate::shm::segment::DEVICE_SLOTS;
use crate::transfer::{Flag, Transfer};

/// Pieces that share their flag commands. A device's queue has only about a thousand entries.
const BATCH_PIECES: usize = 8;
/// The number of batches that fit in the staging slots.
const BATCHES_IN_FLIGHT: usize = DEVICE_SLOTS / BATCH_PIECES;
/// The number of events that a [`super::Driver`] needs: one for each batch in flight, and [`CALLER_EVENT`].
pub const EVENTS: usize = BATCHES_IN_FLIGHT + 1;
/// The latest position of a caller's stream. Between collectives, it marks the end of the previous one.
pub(super) const CALLER_EVENT: usize = BATCHES_IN_FLIGHT;

/// The stream that a command is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// The stream that the caller passed.
    Caller,
    /// The group's own stream.
    Group,
}

/// One entry of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Waits until the flag has reached the value, in cyclic order.
    Wait(Flag, u32),
    /// Sets the flag.
    Write(Flag, u32),
    /// Copies between device memory and a staging slot.
    Copy { to: *mut u8, from: *const u8, bytes: usize },
    /// Records the event with this number.
    Record(usize),
    /// Waits for the latest record of the event.
    Await(usize),
}

/// The values that the flags will have after all commands so far.
#[derive(Clone, Default)]
pub(super) struct Counters {
    /// To the host, and to the device.
    copies: [u32; 2],
    collectives: u32,
}

impl Counters {
    /// The commands of the next collective, in enqueue order. `transfers` are sorted by piece, and `slot` gives the host
    /// address of one.
    pub(super) fn collective(
        &mut self,
        transfers: &[Transfer],
        slot: impl Fn(&Transfer) -> *mut u8,
    ) -> Vec<(Lane, Command)> {
        let number = |transfer: &Transfer| transfer.piece / BATCH_PIECES;
        let mut batches = vec![&transfers[..0]; transfers.last().map_or(0, |last| number(last) + 1)];
        for batch in transfers.chunk_by(|a, b| number(a) == number(b)) {
            batches[number(&batch[0])] = batch;
        }
        let mut commands = vec![(Lane::Caller, Command::Await(CALLER_EVENT))];
        for turn in 0..batches.len() + BATCHES_IN_FLIGHT {
            let event = turn % BATCHES_IN_FLIGHT;
            if let Some(earlier) = turn.checked_sub(BATCHES_IN_FLIGHT) {
                commands.push((Lane::Caller, Command::Await(event)));
                self.copy(&mut commands, batches[earlier], true, &slot);
            }
            let Some(batch) = batches.get(turn) else { continue };
            // The first batch waits for the input, and later ones for the batch whose slots they reuse.
            if turn == 0 || turn >= BATCHES_IN_FLIGHT {
                commands.push((Lane::Caller, Command::Record(CALLER_EVENT)));
                commands.push((Lane::Group, Command::Await(CALLER_EVENT)));
            }
            self.copy(&mut commands, batch, false, &slot);
            commands.push((Lane::Group, Command::Record(event)));
        }
        // The engine may still have work for other ranks, and it may still find that a copy was invalid.
        self.collectives = self.collectives.wrapping_add(1);
        commands.push((Lane::Caller, Command::Wait(Flag::Completed, self.collectives)));
        commands.push((Lane::Caller, Command::Record(CALLER_EVENT)));
        commands
    }

    /// Appends a batch's copies in one direction.
    fn copy(
        &mut self,
        commands: &mut Vec<(Lane, Command)>,
        batch: &[Transfer],
        up: bool,
        slot: impl Fn(&Transfer) -> *mut u8,
    ) {
        let transfers = batch.iter().filter(|transfer| transfer.up == up);
        let count = transfers.clone().count() as u32;
        if count == 0 {
            return;
        }
        let total = self.copies[usize::from(up)].wrapping_add(count);
        self.copies[usize::from(up)] = total;
        let lane = if up { Lane::Caller } else { Lane::Group };
        let (permitted, ended) = Flag::of_direction(up);
        commands.push((lane, Command::Wait(permitted, total)));
        commands.extend(transfers.map(|transfer| {
            let (to, from) =
                if up { (transfer.device, slot(transfer)) } else { (slot(transfer), transfer.device) };
            (lane, Command::Copy { to, from, bytes: transfer.bytes })
        }));
        commands.push((lane, Command::Write(ended, total)));
    }
}

#[cfg(test)]
mod tests;
