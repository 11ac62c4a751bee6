//! The syntax of `--array`, which both exported and migrated job files use.

/// The option's value for `count` jobs, or for `indices` if there are any. `None` if the job is no array.
/// A `max_parallel` of 0 means no limit.
pub fn format(count: u64, indices: &str, max_parallel: u64) -> Option<String> {
    let jobs = match indices {
        "" if count == 0 => return None,
        "" => count.to_string(),
        list if list.contains(['-', ',']) => list.to_owned(),
        // A single number would be a count.
        index => format!("{index}-{index}"),
    };
    Some(if max_parallel == 0 { jobs } else { format!("{jobs}%{max_parallel}") })
}
