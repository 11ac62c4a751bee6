//! The machine's clocks.

use crate::Nanos;
use rustix::time::{ClockId, clock_gettime};
use std::time::{SystemTime, UNIX_EPOCH};

/// CLOCK_BOOTTIME, which all processes of a machine share. It keeps running during suspend, so leases still
/// expire.
pub fn boottime() -> Nanos {
    let now = clock_gettime(ClockId::Boottime);
    Nanos(now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs())
}

/// Nanoseconds since 1970.
pub fn unix_ns() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_nanos()).unwrap_or(u64::MAX)
}

/// Milliseconds since 1970.
pub fn unix_ms() -> u64 {
    unix_ns() / 1_000_000
}
