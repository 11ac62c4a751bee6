//! Units: sizes and durations that people type and read, and a monotonic time for step machines.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// A point on some monotonic clock, in nanoseconds. Step machines take it as an argument; what
/// clock it comes from (CLOCK_BOOTTIME for leases, simulated time in tests) is the driver's affair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Nanos(pub u64);

impl Nanos {
    /// The zero of the clock.
    pub const ZERO: Nanos = Nanos(0);

    /// `self + d`, saturating at the end of time.
    pub fn after(self, d: Duration) -> Nanos {
        Nanos(self.0.saturating_add(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Time from `earlier` to `self`, zero if `earlier` is later.
    pub fn since(self, earlier: Nanos) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// A number of bytes; parses and prints with binary suffixes (`4KiB`, `1.5GiB`) and also accepts
/// `K`, `M`, `G`, `T` as their short forms. Only 0 needs no suffix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ByteSize(pub u64);

/// Why a text is not a byte size.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ParseByteSizeError {
    /// The text is no number with a known suffix.
    #[error("{0:?} is not a size: expected a number with the suffix B, K, M, G or T, such as 64MiB")]
    Invalid(String),
    /// The text is only a number.
    #[error("the size needs a unit: write {0}MiB, {0}GiB or {0}TiB, or {0}B for bytes")]
    NoUnit(String),
}

const BINARY: parse_size::Config = parse_size::Config::new().with_binary();
const SUFFIXES: [(&str, u64); 5] =
    [("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40)];

impl FromStr for ByteSize {
    type Err = ParseByteSizeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (size, text) = (Self::parse_or_bytes(text)?, text.trim());
        if size.0 > 0 && !text.ends_with(char::is_alphabetic) {
            return Err(ParseByteSizeError::NoUnit(text.into()));
        }
        Ok(size)
    }
}

impl ByteSize {
    /// Also accepts a number without a unit, for text in which that is known to be bytes.
    pub fn parse_or_bytes(text: &str) -> Result<Self, ParseByteSizeError> {
        let size = match text.trim().to_ascii_uppercase().as_bytes() {
            // Tools disagree on whether `KB` is 1000 or 1024 bytes.
            [.., b'K' | b'M' | b'G' | b'T' | b'P' | b'E', b'B'] => None,
            // The library would read the typing error `64iB` as bytes.
            [.., b'0'..=b'9' | b' ', b'I'] | [.., b'0'..=b'9' | b' ', b'I', b'B'] => None,
            // Configuration files may have `.5G`, for which the library needs a leading zero.
            size @ [b'.', b'0'..=b'9', ..] => BINARY.parse_size([b"0", size].concat()).ok(),
            size => BINARY.parse_size(size).ok(),
        };
        size.map(Self).ok_or_else(|| ParseByteSizeError::Invalid(text.into()))
    }

    /// The size in the largest unit that divides it, whereas `Display` rounds.
    pub fn exact(self) -> String {
        let (name, unit) =
            SUFFIXES.iter().rfind(|(_, unit)| self.0.is_multiple_of(*unit)).unwrap_or(&SUFFIXES[0]);
        format!("{}{name}", self.0 / unit)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, unit) = SUFFIXES.iter().rev().find(|(_, u)| self.0 >= *u).unwrap_or(&SUFFIXES[0]);
        if self.0.is_multiple_of(*unit) {
            write!(f, "{}{name}", self.0 / unit)
        } else {
            write!(f, "{:.1}{name}", self.0 as f64 / *unit as f64)
        }
    }
}

impl fmt::Debug for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for ByteSize {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl serde::de::Visitor<'_> for Visitor {
            type Value = ByteSize;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a number of bytes or a string such as \"64MiB\"")
            }

            fn visit_u64<E>(self, v: u64) -> Result<ByteSize, E> {
                Ok(ByteSize(v))
            }

            fn visit_i64<E: serde::de::Error>(self, v: i64) -> Result<ByteSize, E> {
                u64::try_from(v).map(ByteSize).map_err(|_| E::custom("a size cannot be negative"))
            }

            fn visit_str<E: serde::de::Error>(self, v: &str) -> Result<ByteSize, E> {
                ByteSize::parse_or_bytes(v).map_err(E::custom)
            }
        }
        d.deserialize_any(Visitor)
    }
}

/// A duration with a unit, such as `90s`, `1.5h` or `7d`, or in Slurm's forms `00:10:00` and `1-12:00:00`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span(pub Duration);

/// The symbol, the name and the milliseconds of each unit of time.
const TIME_UNITS: [(&str, &str, u64); 5] = [
    ("d", "day", 86_400_000),
    ("h", "hour", 3_600_000),
    ("m", "minute", 60_000),
    ("s", "second", 1_000),
    ("ms", "millisecond", 1),
];

/// Whether `text` is a positive number and nothing else. Tools disagree on the unit of such a number, so it is refused.
fn lacks_unit(text: &str) -> bool {
    text.trim().parse::<f64>().is_ok_and(|number| number > 0.0)
        && !text.contains(|c: char| c.is_ascii_alphabetic())
}

impl Span {
    /// A whole number of seconds.
    pub const fn from_secs(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    /// The time rounded down to its largest unit.
    pub fn rounded(self) -> Self {
        let millis = self.millis();
        let unit = TIME_UNITS.into_iter().find(|(.., unit)| millis >= *unit).map_or(1, |(.., unit)| unit);
        Self(Duration::from_millis(millis - millis % unit))
    }

    /// The time for a sentence, such as `1 day` or `36 hours`.
    pub fn in_words(self) -> String {
        let (count, _, name) = self.in_largest_unit();
        format!("{count} {name}{}", if count == 1 { "" } else { "s" })
    }

    /// The count, the symbol and the name of the largest unit that divides the time.
    fn in_largest_unit(self) -> (u64, &'static str, &'static str) {
        let millis = self.millis();
        let unit = TIME_UNITS.into_iter().find(|(.., unit)| millis > 0 && millis.is_multiple_of(*unit));
        unit.map_or((0, "s", "second"), |(symbol, name, unit)| (millis / unit, symbol, name))
    }

    /// The time in milliseconds, saturating.
    pub fn millis(self) -> u64 {
        u64::try_from(self.0.as_millis()).unwrap_or(u64::MAX)
    }

    /// The time for a field in which 0 stands for the default, so that the scheduler can refuse a time of 0.
    pub fn nonzero_millis(self) -> u64 {
        self.millis().max(1)
    }

    /// Also accepts a number without a unit, for text in which that is known to be seconds.
    pub fn parse_or_seconds(text: &str) -> Result<Self, String> {
        if lacks_unit(text) { format!("{}s", text.trim()).parse() } else { text.parse() }
    }
}

/// The exact time in a form that parses again, such as `7d` or `90s`.
impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (count, symbol, _) = self.in_largest_unit();
        write!(f, "{count}{symbol}")
    }
}

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong =
            || format!("invalid duration {text:?}: use a form such as 90s, 30m, 12h, 7d or 1-12:00:00");
        if lacks_unit(text) {
            let number = text.trim();
            return Err(format!(
                "the duration needs a unit: write {number}s for seconds, {number}m for minutes, {number}h for hours \
                 or {number}d for days"
            ));
        }
        if let Some(seconds) = clock(text) {
            return Ok(Self(Duration::from_secs(seconds)));
        }
        let (number, unit) =
            text.split_at(text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len()));
        let symbol = match unit {
            "" => "s",
            "min" => "m",
            symbol => symbol,
        };
        let (.., millis) = TIME_UNITS.into_iter().find(|(known, ..)| *known == symbol).ok_or_else(wrong)?;
        let seconds = millis as f64 / 1e3;
        let number: f64 = number.trim().parse().map_err(|_| wrong())?;
        Duration::try_from_secs_f64(number * seconds).map(Span).map_err(|_| wrong())
    }
}

/// Seconds of `MM:SS`, `HH:MM:SS`, `D-HH`, `D-HH:MM` and `D-HH:MM:SS`; `None` for anything else.
pub fn clock(text: &str) -> Option<u64> {
    let (days, time) = match text.split_once('-') {
        Some((days, time)) => (Some(days), time),
        None => (None, text),
    };
    let number = |text: &str| text.parse::<u64>().ok().filter(|_| text.bytes().all(|b| b.is_ascii_digit()));
    let parts: Vec<u64> = time.split(':').map(number).collect::<Option<_>>()?;
    let seconds = match (days, &parts[..]) {
        (None, [m, s]) => m.checked_mul(60)?.checked_add(*s),
        (None, [h, m, s]) | (Some(_), [h, m, s]) => {
            h.checked_mul(3_600)?.checked_add(m.checked_mul(60)?)?.checked_add(*s)
        }
        (Some(_), [h, m]) => h.checked_mul(3_600)?.checked_add(m.checked_mul(60)?),
        (Some(_), [h]) => h.checked_mul(3_600),
        _ => None,
    }?;
    number(days.unwrap_or("0"))?.checked_mul(86_400)?.checked_add(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_as_people_type_them() {
        for (text, bytes) in
            [("0", 0), ("17B", 17), ("4k", 4096), ("64MiB", 64 << 20), ("1.5 GiB", 3 << 29), ("2T", 2 << 40)]
        {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
        for text in ["", "x", "-1", "4 KB", "1e9", "99999999999T", "."] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_in_files_may_have_any_case_and_spacing() {
        for text in [".5G", "0.5gib", " 512 M\t", "512mib", "524288K", "536870912b"] {
            assert_eq!(text.parse(), Ok(ByteSize(512 << 20)), "{text}");
        }
        for text in ["0,5G", "1gb", "64iB", "64i", "G", ".G", "1_000", "1 000"] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
    }

    #[test]
    fn exact_forms_parse_again() {
        for text in ["7d", "36h", "1m", "90s", "1500ms", "0s"] {
            assert_eq!(text.parse::<Span>().unwrap().to_string(), text);
        }
        for text in ["1TiB", "1536MiB", "1025B"] {
            assert_eq!(text.parse::<ByteSize>().unwrap().exact(), text);
        }
    }

    #[test]
    fn times_in_words_are_exact_unless_rounded() {
        let times = [0, 60, 3_599, 129_600].map(Span::from_secs);
        assert_eq!(times.map(Span::in_words), ["0 seconds", "1 minute", "3599 seconds", "36 hours"]);
        assert_eq!(
            times.map(|time| time.rounded().in_words()),
            ["0 seconds", "1 minute", "59 minutes", "1 day"]
        );
    }

    #[test]
    fn times_are_those_of_people_and_of_slurm() {
        let seconds = |text: &str| text.parse::<Span>().map(|s| s.0.as_secs());
        for (text, is) in
            [("10s", 10), ("1.5h", 5_400), ("00:10:00", 600), ("10:30", 630), ("1-12:00:00", 129_600)]
        {
            assert_eq!(seconds(text), Ok(is), "{text}");
        }
        assert_eq!((seconds("2-0"), seconds("1-2:30")), (Ok(172_800), Ok(95_400)));
        for wrong in ["1:", "-1:00", "1:2:3:4", "1-", "+1:00", "99999999999999999999:00"] {
            assert!(seconds(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_zero_needs_no_unit() {
        for number in ["7", "0.5", " 64 ", "007"] {
            let spelling = |unit: &str| format!("{}{unit}", number.trim());
            assert!(number.parse::<ByteSize>().unwrap_err().to_string().contains(&spelling("GiB")));
            assert!(number.parse::<Span>().unwrap_err().contains(&spelling("d")));
        }
        assert!("+7".parse::<Span>().is_err() && "7e0".parse::<Span>().is_err());
        assert_eq!(("0".parse(), "0".parse()), (Ok(ByteSize(0)), Ok(Span::default())));
    }

    #[test]
    fn stored_numbers_keep_their_unit() {
        assert_eq!(Span::parse_or_seconds("30"), "30s".parse());
        assert_eq!(Span::parse_or_seconds("30m"), "30m".parse());
        for value in [toml::Value::Integer(4096), "4096".into(), "4KiB".into()] {
            assert_eq!(value.try_into(), Ok(ByteSize(4096)));
        }
    }

    proptest::proptest! {
        #[test]
        fn whole_sizes_round_trip(n in 0u64..1 << 20, shift in proptest::sample::select(vec![0u32, 10, 20, 30])) {
            let size = ByteSize(n << shift);
            if size.to_string().contains('.') { return Ok(()); }
            proptest::prop_assert_eq!(size.to_string().parse(), Ok(size));
        }
    }

    #[test]
    fn time_saturates() {
        assert_eq!(Nanos(5).since(Nanos(9)), Duration::ZERO);
        assert_eq!(Nanos(u64::MAX).after(Duration::from_secs(1)), Nanos(u64::MAX));
    }
}
