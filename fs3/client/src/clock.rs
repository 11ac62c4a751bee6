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
pub(crate) fn wall_time() -> Time {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Time { seconds: since.as_secs() as i64, nanos: since.subsec_nanos() }
}
