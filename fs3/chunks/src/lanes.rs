//! Exactly-once lanes: a server keeps one record per (client, channel), so a channel carries one
//! update at a time, and a retry repeats channel and sequence.

use crate::FsError;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, SemaphorePermit};

/// After this long nothing of an update that was given up can still be on its way: several times
/// the longest retry.
const REST: Duration = Duration::from_secs(120);

/// Servers keep so many channels of one client at least; a quarter of what the meta server does.
const MOST_CHANNELS: u32 = 1024;

/// The limit on lanes that wait for an outage. With the others, they stay below [`MOST_CHANNELS`].
const MAX_PARKED_LANES: usize = 768;

pub struct Lanes {
    pool: Mutex<Pool>,
    permits: Semaphore,
    parked: Semaphore,
    next_channel: AtomicU32,
}

#[derive(Default)]
struct Pool {
    free: Vec<State>,
    /// Channels whose last update was given up, oldest first.
    resting: VecDeque<(State, Instant)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct State {
    channel: u32,
    sequence: u64,
}

/// A channel, for another process that goes on with it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LaneState {
    #[prost(uint32, tag = "1")]
    channel: u32,
    #[prost(uint64, tag = "2")]
    sequence: u64,
    #[prost(bool, tag = "3")]
    rests: bool,
}

/// One update's right to a channel. Dropped without [`Lane::answered`], the channel rests: its last
/// update may still be on its way, and a second one must not run beside it.
pub struct Lane<'a> {
    lanes: &'a Lanes,
    state: State,
    answered: bool,
    permit: Mutex<SemaphorePermit<'a>>,
}

impl Lanes {
    pub fn new(most: usize) -> Self {
        Self {
            pool: Mutex::default(),
            permits: Semaphore::new(most.max(1)),
            parked: Semaphore::new(MAX_PARKED_LANES),
            // 0 stands for "no lane" on the wire.
            next_channel: AtomicU32::new(1),
        }
    }

    /// Waits for a free lane and numbers the next update on it.
    pub async fn take(&self) -> Lane<'_> {
        let permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let mut state = self.next();
        state.sequence += 1;
        Lane { lanes: self, state, answered: false, permit: Mutex::new(permit) }
    }

    fn next(&self) -> State {
        let mut pool = self.lock();
        if let Some(free) = pool.free.pop() {
            return free;
        }
        let rested = pool.resting.front().is_some_and(|(_, since)| since.elapsed() >= REST);
        let crowded = self.next_channel.load(Ordering::Relaxed) >= MOST_CHANNELS;
        if (rested || crowded)
            && let Some((state, _)) = pool.resting.pop_front()
        {
            return state;
        }
        State { channel: self.next_channel.fetch_add(1, Ordering::Relaxed), sequence: 0 }
    }

    /// All channels, in order. `None`: one is in use.
    pub fn state(&self) -> Option<Vec<LaneState>> {
        let pool = self.lock();
        let lane =
            |state: &State, rests| LaneState { channel: state.channel, sequence: state.sequence, rests };
        let resting = pool.resting.iter().map(|(state, _)| lane(state, true));
        let mut all: Vec<LaneState> =
            pool.free.iter().map(|state| lane(state, false)).chain(resting).collect();
        all.sort_unstable_by_key(|lane| lane.channel);
        (all.len() + 1 == self.next_channel.load(Ordering::Relaxed) as usize).then_some(all)
    }

    /// Goes on with the channels of another process, before any is taken here.
    pub fn continue_from(&self, before: &[LaneState]) -> Result<(), FsError> {
        let mut pool = self.lock();
        for &LaneState { channel, sequence, rests } in before {
            if channel != self.next_channel.fetch_add(1, Ordering::Relaxed) || sequence > u64::MAX / 2 {
                return Err(FsError::protocol(
                    &"handover state of the previous client",
                    "invalid request channels",
                ));
            }
            match rests {
                true => pool.resting.push_back((State { channel, sequence }, Instant::now())),
                false => pool.free.push(State { channel, sequence }),
            }
        }
        Ok(())
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Pool> {
        self.pool.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl Lane<'_> {
    pub fn channel(&self) -> u32 {
        self.state.channel
    }

    pub fn sequence(&self) -> u64 {
        self.state.sequence
    }

    /// Keeps the channel, but lets another update take a lane. False: too many lanes are parked.
    pub fn park(&self) -> bool {
        self.lanes.parked.try_acquire().map(|permit| *firefly_types::lock(&self.permit) = permit).is_ok()
    }

    /// The server's answer is definite: the channel is free for the next update.
    pub fn answered(mut self) {
        self.answered = true;
    }
}

impl Drop for Lane<'_> {
    fn drop(&mut self) {
        let mut pool = self.lanes.lock();
        if self.answered {
            pool.free.push(self.state);
        } else {
            pool.resting.push_back((self.state, Instant::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_channel_is_reused_only_after_an_answer() {
        let lanes = Lanes::new(2);
        let first = lanes.take().await;
        let second = lanes.take().await;
        assert_eq!((first.channel(), first.sequence(), second.channel()), (1, 1, 2));
        assert_eq!(lanes.permits.available_permits(), 0);
        first.answered();
        let again = lanes.take().await;
        assert_eq!((again.channel(), again.sequence()), (1, 2));
        drop(again);
        let fresh = lanes.take().await;
        assert_eq!((fresh.channel(), fresh.sequence()), (3, 1));
    }

    #[tokio::test]
    async fn another_process_goes_on_with_the_channels() {
        let lanes = Lanes::new(2);
        let (given_up, answered) = (lanes.take().await, lanes.take().await);
        answered.answered();
        assert_eq!(lanes.state(), None);
        drop(given_up);
        let (state, next) = (lanes.state().unwrap(), Lanes::new(2));
        next.continue_from(&state).unwrap();
        let taken = [next.take().await, next.take().await];
        assert_eq!(taken.map(|lane| (lane.channel(), lane.sequence())), [(2, 2), (3, 1)]);
        let last = LaneState { sequence: u64::MAX, ..state[0] };
        for wrong in [vec![state[1].clone()], vec![state[0].clone(); 2], vec![last]] {
            assert!(Lanes::new(2).continue_from(&wrong).is_err(), "{wrong:?}");
        }
    }

    #[tokio::test]
    async fn channels_are_bounded_however_many_updates_are_given_up() {
        let lanes = Lanes::new(4);
        for _ in 0..3 * MOST_CHANNELS {
            assert!(lanes.take().await.channel() <= MOST_CHANNELS);
        }
    }
}
