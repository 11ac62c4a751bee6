//! Days of the calendar.

use jiff::Timestamp;
use std::fmt;
use std::str::FromStr;

/// A day, counted from 1970-01-01. In UTC, as everything that the servers count by day.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Date(pub i64);

const DAY: i64 = 86_400;

impl fmt::Display for Date {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_utc(self.0.saturating_mul(DAY), "%F"))
    }
}

/// Formats seconds since 1970 with a `strftime` pattern.
pub(crate) fn format_utc(seconds: i64, pattern: &str) -> String {
    // A file's time may be any number.
    Timestamp::from_second(seconds)
        .map_or_else(|_| format!("@{seconds}"), |time| time.strftime(pattern).to_string())
}

/// Milliseconds since 1970 as date and time, in UTC.
pub(crate) fn moment(unix_ms: u64) -> String {
    format_utc((unix_ms / 1_000).cast_signed(), "%F %T")
}

impl FromStr for Date {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let midnight = format!("{text}T00:00Z").parse::<Timestamp>().ok();
        let date = midnight.map(|midnight| Self(midnight.as_second().div_euclid(DAY)));
        let date = date.filter(|date| date.to_string() == text);
        date.ok_or_else(|| format!("invalid date {text:?}: expected YYYY-MM-DD, such as 2026-12-31"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_outside_the_calendar_are_numbers() {
        assert_eq!(moment(951_786_123_999), "2000-02-29 01:02:03");
        assert_eq!(format_utc(-1, "%FT%TZ"), "1969-12-31T23:59:59Z");
        assert_eq!(format_utc(1 << 40, "%F"), "@1099511627776");
    }

    #[test]
    fn dates_are_those_of_the_calendar() {
        for (text, days) in
            [("1970-01-01", 0), ("1969-12-31", -1), ("2000-02-29", 11_016), ("2026-12-17", 20_804)]
        {
            assert_eq!(Date(days).to_string(), text);
            if days >= 0 {
                assert_eq!(text.parse(), Ok(Date(days)));
            }
        }
        (0..60_000).step_by(13).for_each(|d| assert_eq!(Date(d).to_string().parse(), Ok(Date(d))));
        for wrong in ["", "2026", "2026-13-01", "2026-02-29", "2026-2-3", "-5-1-1", "2026-12-17T00"] {
            assert!(wrong.parse::<Date>().is_err(), "{wrong}");
        }
    }
}
