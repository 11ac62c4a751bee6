//! Slurm's time formats, in this machine's time zone.

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ZonedDateTime};

/// Parses a start time into milliseconds since 1970. A time of day that has passed means tomorrow.
pub(super) fn next(text: &str) -> Result<u64, String> {
    parse_time(text, &ZonedDateTime::now(), true)
}

/// Parses a time in a query. A time of day means today.
pub(super) fn past(text: &str) -> Result<u64, String> {
    parse_time(text, &ZonedDateTime::now(), false)
}

fn parse_time(text: &str, now: &ZonedDateTime, ahead: bool) -> Result<u64, String> {
    let word = text.to_ascii_lowercase();
    let found = match word.strip_prefix("now") {
        Some(offset) => {
            seconds(offset).and_then(|s| now.timestamp().checked_add(SignedDuration::from_secs(s)).ok())
        }
        None => local_time(&word, now, ahead).and_then(|at| now.time_zone().to_timestamp(at).ok()),
    };
    let found =
        found.ok_or("expected a time such as 2026-12-31, 2026-12-31T18:00, 18:00, today, tomorrow, now+2hours or now-7days")?;
    Ok(u64::try_from(found.as_millisecond()).unwrap_or(0))
}

/// Parses an offset such as `+90` or `-2days` into seconds.
fn seconds(offset: &str) -> Option<i64> {
    if offset.is_empty() {
        return Some(0);
    }
    let number = offset.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = match offset[number.len()..].trim_end_matches('s') {
        "" | "second" => 1,
        "minute" => 60,
        "hour" => 3_600,
        "day" => 86_400,
        "week" => 604_800,
        _ => return None,
    };
    number.parse::<i64>().ok().filter(|_| number.starts_with(['+', '-']))?.checked_mul(unit)
}

fn local_time(word: &str, now: &ZonedDateTime, ahead: bool) -> Option<DateTime> {
    let time = |text: &str| {
        ["%H:%M:%S", "%H:%M", "%I:%M%P", "%I%P"].iter().find_map(|f| Time::strptime(f, text).ok())
    };
    let time_of_day = match word {
        "midnight" => Some(Time::midnight()),
        "noon" => time("12:00"),
        _ => time(word),
    };
    if let Some(time) = time_of_day {
        let day = if ahead && time < now.time() { now.date().tomorrow().ok()? } else { now.date() };
        return Some(day.to_datetime(time));
    }
    let (day, time) = match word {
        "today" => (now.date(), Time::midnight()),
        "tomorrow" => (now.date().tomorrow().ok()?, Time::midnight()),
        _ => {
            let (day, hour) = word.split_once('t').unwrap_or((word, "00:00"));
            (
                ["%Y-%m-%d", "%m/%d/%y", "%m%d%y"].iter().find_map(|f| Date::strptime(f, day).ok())?,
                time(hour)?,
            )
        }
    };
    Some(day.to_datetime(time))
}

/// Formats a time as `2026-12-31T18:00:00`. `None` for 0, which means that the event has not happened.
pub(super) fn date(unix_ms: u64) -> Option<String> {
    let timestamp = Timestamp::from_millisecond(i64::try_from(unix_ms).ok().filter(|ms| *ms > 0)?).ok()?;
    Some(TimeZone::system().to_datetime(timestamp).strftime("%Y-%m-%dT%H:%M:%S").to_string())
}

/// The date in a record of `sacct` or `scontrol`.
pub(super) fn date_or_unknown(unix_ms: u64) -> String {
    date(unix_ms).unwrap_or_else(|| "Unknown".to_owned())
}

/// `5:03`, `1:00:00`, `2-00:00:00`.
pub(super) fn span(seconds: u64) -> String {
    match (seconds / 3_600, seconds / 60 % 60, seconds % 60) {
        (0, minutes, seconds) => format!("{minutes}:{seconds:02}"),
        (hours @ ..24, minutes, seconds) => format!("{hours}:{minutes:02}:{seconds:02}"),
        _ => full_span(seconds),
    }
}

/// `00:05:03`, `2-00:00:00`.
pub(super) fn full_span(seconds: u64) -> String {
    let days = if seconds >= 86_400 { format!("{}-", seconds / 86_400) } else { String::new() };
    format!("{days}{:02}:{:02}:{:02}", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 15:00 in Berlin, on the day before clocks are put forward.
    fn now() -> ZonedDateTime {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        "2026-03-28T14:00:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(berlin)
    }

    #[test]
    fn times_are_parsed_in_the_local_time_zone() {
        let minutes = |text: &str, ahead| {
            let at = i64::try_from(parse_time(text, &now(), ahead)?).unwrap();
            Ok::<_, String>((at - now().timestamp().as_millisecond()) / 60_000)
        };
        for (text, ahead, back) in [
            ("now", 0, 0),
            ("now+120", 2, 2),
            ("NOW+1hour", 60, 60),
            ("now-2days", -2_880, -2_880),
            ("16:30", 90, 90),
            ("4:30PM", 90, 90),
            ("noon", 20 * 60, -180),
            ("today", -900, -900),
            ("tomorrow", 540, 540),
            ("2026-03-29T15:00", 23 * 60, 23 * 60),
            ("03/28/26", -900, -900),
            ("032826", -900, -900),
        ] {
            assert_eq!((minutes(text, true), minutes(text, false)), (Ok(ahead), Ok(back)), "{text}");
        }
        for invalid in
            ["", "soon", "now5", "now+", "now+1year", "2026-02-30", "25:00", "now+9223372036854775807weeks"]
        {
            assert!(minutes(invalid, true).is_err(), "{invalid}");
        }
        assert_eq!(
            [span(5), span(3_600), span(90_061), full_span(5)],
            ["0:05", "1:00:00", "1-01:01:01", "00:00:05"]
        );
    }

    proptest::proptest! {
        #[test]
        fn the_parser_never_panics(text in "(now)?[0-9:/+tTpmé-]{0,24}") {
            let _ = parse_time(&text, &now(), true);
        }
    }
}
