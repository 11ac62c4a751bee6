//! Formatting of counts and durations in messages.

use std::fmt::Display;

/// A count with its noun, such as "1 node" or "2 nodes". The plural must be regular.
pub fn counted(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    let suffix = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}

/// A duration in the largest unit that represents it exactly.
pub(crate) fn duration(ms: u64) -> String {
    let units = [(3_600_000, "h"), (60_000, "min"), (1_000, "s")];
    let (size, unit) =
        units.into_iter().find(|(size, _)| ms > 0 && ms.is_multiple_of(*size)).unwrap_or((1, "ms"));
    format!("{} {unit}", ms / size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 11].map(|n| counted(n, "node")), ["0 nodes", "1 node", "11 nodes"]);
    }

    #[test]
    fn durations_are_never_rounded() {
        let texts = [0, 1_500, 2_000, 90_000, 120_000, 7_200_000].map(duration);
        assert_eq!(texts, ["0 ms", "1500 ms", "2 s", "90 s", "2 min", "2 h"]);
    }
}
