//! The clocks of an event, and units of time.

use firefly_types::Nanos;
use serde::{Deserialize, Serialize};

/// The milliseconds of an hour.
pub const HOUR_MS: u64 = 3_600_000;
/// The milliseconds of a day.
pub const DAY_MS: u64 = 24 * HOUR_MS;

/// The time of an event, on two clocks: leases and delays use the monotonic one, what people read
/// the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Now {
    /// Monotonic; counts suspend.
    #[serde(with = "nanos")]
    pub mono: Nanos,
    /// Milliseconds since 1970.
    pub unix_ms: u64,
}

/// `Nanos` is a point on some process's clock and has no general encoding; an event log belongs to
/// one process.
mod nanos {
    use firefly_types::Nanos;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(n: &Nanos, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_u64(n.0)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Nanos, D::Error> {
        u64::deserialize(d).map(Nanos)
    }
}

/// Whole milliseconds of a duration.
pub(crate) fn millis(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
