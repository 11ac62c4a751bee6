//! The client's clocks.

use crate::transport;
use firefly_proto::meta::Time;
use firefly_types::Nanos;
use firefly_types::clock::boottime;
use std::sync::OnceLock;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

/// The lease clock. It advances while the machine is suspended, because leases expire then too.
pub(crate) fn now() -> Nanos {
    if let Some(clock) = transport::clock() {
        return clock();
    }
    static START: OnceLock<(Instant, Nanos)> = OnceLock::new();
    let (start, booted) = *START.get_or_init(|| (Instant::now(), boottime()));
    // The runtime's clock is ahead in tests that advance it.
    Nanos::ZERO.after(start.elapsed().max(boottime().since(booted)))
}

/// A form of the time that can be compared.
pub(crate) fn sort_key(time: &Time) -> fs3_core::access::Time {
    (time.seconds, time.nanos)
}

/// The time for file timestamps.
pub fn wall_time() -> Time {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Time { seconds: since.as_secs() as i64, nanos: since.subsec_nanos() }
}

/// File times stay in order between nodes whose clocks differ by this much.
const MAX_SKEW_SECONDS: i64 = 10;

/// Whether `time` is too far ahead of `now` for both clocks to be right.
pub(crate) fn is_far_ahead(time: &Time, now: &Time) -> bool {
    time.seconds > now.seconds.saturating_add(MAX_SKEW_SECONDS)
}

/// The time of a file's change at `now`. It is after the `last` one even if this node's clock is behind, unless the
/// manager's clock confirms that the last one lies in the future.
pub(crate) fn time_after(last: Time, now: Time, manager_offset_ms: i64) -> Time {
    let latest = Time { seconds: now.seconds.saturating_add(manager_offset_ms.max(0) / 1000), ..now };
    if is_far_ahead(&last, &latest) {
        return now;
    }
    let Time { seconds, nanos } = last;
    let next =
        Time { seconds: seconds + i64::from(nanos == 999_999_999), nanos: (nanos + 1) % 1_000_000_000 };
    std::cmp::max_by_key(next, now, sort_key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_goes_back_in_time_only_if_two_clocks_agree() {
        let at = |seconds, nanos| Time { seconds, nanos };
        assert_eq!(time_after(at(90, 0), at(100, 0), 0), at(100, 0));
        assert_eq!(time_after(at(105, 999_999_999), at(100, 0), -9000), at(106, 0));
        assert_eq!(time_after(at(5000, 0), at(100, 0), 4_900_000), at(5000, 1), "this node is behind");
        assert_eq!(time_after(at(5000, 0), at(100, 0), 0), at(100, 0), "the last writer was ahead");
    }
}
