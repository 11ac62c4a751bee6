//! Copies into memory that other ranks read.
//!
//! If the readers share a cache with the writer, ordinary stores are fastest. If they do not, ordinary stores may first
//! fetch each line from the last reader's cache, and take three times as long as streaming stores. That depends on the
//! processor, and on where the kernel or a hypervisor has put the ranks just now. So the writer measures it regularly.

use crate::kernels::{self, Tier};
use std::cell::Cell;
use std::time::{Duration, Instant};

/// Smaller copies are too short to time.
const MIN_TRIAL_BYTES: usize = 4 << 10;
/// Copies of at least that size from one trial to the next.
const TRIAL_INTERVAL: u32 = 32;

/// Chooses between ordinary and streaming stores.
#[derive(Default)]
pub(crate) struct Writer {
    /// Rises with each trial that favours streaming, and falls with the others, between 0 and 3.
    score: Cell<u8>,
    copies: Cell<u32>,
}

impl Writer {
    /// # Safety
    /// As [`kernels::copy`].
    pub(crate) unsafe fn copy(&self, tier: Tier, src: *const u8, dst: *mut u8, len: usize) {
        // SAFETY: the caller's promise covers every part of the range.
        let part = |at, len, streams| unsafe { kernels::copy(tier, src.add(at), dst.add(at), len, streams) };
        if len < MIN_TRIAL_BYTES || !self.is_trial_due() {
            return part(0, len, self.streams());
        }
        let (half, started) = (len / 2, Instant::now());
        part(0, half, false);
        let halfway = Instant::now();
        part(half, len - half, true);
        self.learn(halfway - started, halfway.elapsed());
    }

    fn is_trial_due(&self) -> bool {
        self.copies.set((self.copies.get() + 1) % TRIAL_INTERVAL);
        self.copies.get() == 0
    }

    /// One disturbed trial does not change a settled choice.
    fn streams(&self) -> bool {
        self.score.get() >= 2
    }

    /// Streaming must win clearly, because the readers then load from memory instead of a cache.
    fn learn(&self, ordinary: Duration, streaming: Duration) {
        let score = self.score.get();
        self.score.set(if ordinary > streaming * 3 / 2 {
            (score + 1).min(3)
        } else {
            score.saturating_sub(1)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_choice_follows_the_trials_but_not_a_single_outlier() {
        let writer = Writer::default();
        let choices = [30, 30, 30, 10, 30, 12, 12, 12, 30].map(|ordinary| {
            writer.learn(Duration::from_micros(ordinary), Duration::from_micros(10));
            writer.streams()
        });
        assert_eq!(choices, [false, true, true, true, true, true, false, false, false]);
    }

    #[test]
    fn trials_and_both_kinds_of_stores_copy_every_byte() {
        let source: Vec<u8> = (0..MIN_TRIAL_BYTES + 77).map(|i| (i % 251) as u8 + 1).collect();
        for score in [0, 3] {
            let writer = Writer { score: Cell::new(score), ..Writer::default() };
            for _ in 0..TRIAL_INTERVAL {
                let mut target = vec![0; source.len() + 1];
                // SAFETY: both hold at least that many bytes.
                unsafe { writer.copy(Tier::best(), source.as_ptr(), target.as_mut_ptr(), source.len()) };
                assert_eq!(target.split_last(), Some((&0, &source[..])));
            }
        }
    }
}
