//! Counts with singular or plural nouns, for messages.

use std::fmt::Display;

/// `1 file`, `2 files`, `2 entries`. A final `y` must follow a consonant.
pub fn plural(count: impl Display, noun: &str) -> String {
    match (count.to_string().as_str(), noun.strip_suffix('y')) {
        ("1", _) => format!("1 {noun}"),
        (count, Some(stem)) => format!("{count} {stem}ies"),
        (count, None) => format!("{count} {noun}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 11].map(|count| plural(count, "file")), ["0 files", "1 file", "11 files"]);
        assert_eq!([1, 2].map(|count| plural(count, "entry")), ["1 entry", "2 entries"]);
    }
}
