//! The time that the driver passes in.

/// The time of an input. Durations use the monotonic clock, and incidents the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    pub mono_ms: i64,
    pub unix_ms: u64,
}

impl Now {
    pub(crate) fn unix_time(self, mono_ms: i64) -> u64 {
        self.unix_ms.saturating_add_signed(mono_ms - self.mono_ms)
    }
}
