//! The memory use of a step's task.

use crate::sys;

/// The bytes that a process and its descendants use. Shared pages count once, and the page cache not at all.
pub(super) fn used_by(leader: u32) -> u64 {
    let of_process = |pid: u32| {
        let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
        let values = text
            .lines()
            .filter_map(|line| line.strip_prefix("Pss_Anon:").or(line.strip_prefix("Pss_Shmem:")));
        values.filter_map(|value| value.trim().strip_suffix(" kB")?.parse::<u64>().ok()).sum::<u64>() << 10
    };
    sys::descendants(leader).into_iter().chain([leader]).map(of_process).sum()
}
