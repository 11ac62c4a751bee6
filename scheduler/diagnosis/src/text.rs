//! The wording of ranks and durations in reports.

/// The number of ranks that a sentence names.
const MAX_NAMED: usize = 8;
/// The size limit of a text from a job within an incident.
const MAX_QUOTE_BYTES: usize = 400;

/// "rank 3", "ranks 1, 2 and 5", "ranks 0, 1, 2, 3, 4, 5, 6, 7 and 92 more".
pub(crate) fn named(what: &str, numbers: &[u32], count: usize, remark: impl Fn(u32) -> String) -> String {
    let mut names: Vec<String> =
        numbers.iter().take(MAX_NAMED).map(|n| format!("{n}{}", remark(*n))).collect();
    if count > names.len() {
        names.push(format!("{} more", count - names.len()));
    }
    let last = names.pop().unwrap_or_default();
    match names.is_empty() {
        true => format!("{what} {last}"),
        false => format!("{what}s {} and {last}", names.join(", ")),
    }
}

/// "ranks 0 and 2 wait", or "rank 0 waits".
pub(crate) fn ranks_wait(ranks: &[u32]) -> String {
    let verb = if ranks.len() == 1 { "waits" } else { "wait" };
    format!("{} {verb}", named("rank", ranks, ranks.len(), |_| String::new()))
}

/// "rank 1 (process 4711 on n2)".
pub(crate) fn rank_at(rank: u32, pid: u32, node: u32) -> String {
    let process = if pid == 0 { String::new() } else { format!("process {pid} ") };
    format!("rank {rank} ({process}on n{node})")
}

/// A prefix and a text, or nothing if the text is empty.
pub(crate) fn optional(prefix: &str, text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("{prefix}{text}") }
}

/// " after step 7", or nothing.
pub(crate) fn after_step(step: Option<u64>) -> String {
    step.map(|step| format!(" after step {step}")).unwrap_or_default()
}

/// A duration, rounded down.
pub(crate) fn duration(ms: u64) -> String {
    match ms / 1_000 {
        seconds @ ..180 => format!("{seconds} s"),
        seconds @ ..10_800 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    }
}

/// The first line of a text from a job, bounded and without control characters.
pub(crate) fn quote(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default();
    firefly_types::text::visible(&line[..line.floor_char_boundary(MAX_QUOTE_BYTES)]).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sentence_names_the_first_few() {
        let numbers: Vec<u32> = (0..32).collect();
        assert_eq!(
            named("rank", &numbers, 100, |_| String::new()),
            "ranks 0, 1, 2, 3, 4, 5, 6, 7 and 92 more"
        );
    }

    #[test]
    fn a_quote_is_one_bounded_line() {
        assert_eq!(quote("ValueError: x\nattempt 1 ended"), "ValueError: x");
        assert!(!quote("\u{1b}[2J").contains('\u{1b}'));
        assert!(quote(&"€".repeat(1_000)).len() <= MAX_QUOTE_BYTES);
    }
}
