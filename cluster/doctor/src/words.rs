//! Lists and durations in messages.

use std::fmt::Display;

/// The items that a list names. It counts the rest.
const MAX_LISTED: usize = 4;

/// `a, b, c, d and 3 more`.
pub(crate) fn list(items: &[impl Display]) -> String {
    let named: Vec<String> = items.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    match items.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

/// A control plane role in a sentence.
pub(crate) fn role_name(role: &str) -> &str {
    if role == "meta" { "metadata server" } else { role }
}

/// `2.5 s ahead of` or `8.0 h behind`.
pub(crate) fn clock_offset(ahead_ms: i64) -> String {
    let seconds = ahead_ms.unsigned_abs() as f64 / 1000.0;
    let amount = match seconds {
        ..100.0 => format!("{seconds:.1} s"),
        ..6000.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    };
    format!("{amount} {}", if ahead_ms > 0 { "ahead of" } else { "behind" })
}
