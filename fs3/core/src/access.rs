//! Access times under Linux's `relatime` rules.

/// Seconds since 1970, and nanoseconds.
pub type Time = (i64, u32);

/// An atime that is this many seconds old is always updated.
const DAY: i64 = 24 * 60 * 60;

/// Whether a read updates the atime: it is not newer than the last change, or is at least a day
/// old.
pub fn is_due(accessed: Time, modified: Time, changed: Time, now: Time) -> bool {
    accessed <= modified || accessed <= changed || now.0.saturating_sub(accessed.0) >= DAY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn atime_is_updated_after_a_change_and_once_a_day() {
        let now = (1_000_000, 0);
        assert!(is_due((999_990, 5), (999_990, 5), (0, 0), now), "never read since it was written");
        assert!(is_due((999_990, 5), (0, 0), (999_990, 6), now), "never read since its mode was changed");
        assert!(!is_due((999_990, 7), (999_990, 5), (999_990, 6), now));
        assert!(is_due((1_000_000 - DAY, 0), (0, 0), (0, 0), now));
        assert!(!is_due((1_000_000 - DAY + 1, 0), (0, 0), (0, 0), now));
        // A clock that is behind, and extreme timestamps.
        assert!(!is_due((i64::MAX, 0), (0, 0), (0, 0), now) && is_due((i64::MIN, 0), (0, 0), (0, 0), now));
    }
}
