//! The division of a ring's batch among threads. One thread verifies fewer bytes per second than a link delivers.

/// So much of each read does not count. Small reads gain more from sharing calls than from more threads.
const SMALL_READ_BYTES: u64 = 16 << 10;

/// Less work does not pay for waking a thread.
const MIN_PART_BYTES: u64 = 1 << 20;

/// Divides reads of these lengths into at most `threads` consecutive parts of about equal work. Returns the number of
/// reads in each part.
pub(crate) fn split(lengths: impl Iterator<Item = u64> + Clone, threads: usize) -> Vec<usize> {
    let work = lengths.map(|length| length.saturating_sub(SMALL_READ_BYTES));
    let total: u64 = work.clone().sum();
    let count = (total / MIN_PART_BYTES).clamp(1, threads as u64);
    let (mut parts, share, mut before) = (vec![0; count as usize], total / count + 1, 0);
    for bytes in work {
        // A read belongs to the part that has its middle.
        parts[((before + bytes / 2) / share) as usize] += 1;
        before += bytes;
    }
    parts.retain(|reads| *reads > 0);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::iter::repeat_n;

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_bulk_is_divided() {
        assert_eq!(split(repeat_n(4096, 4096), 8), [4096]);
        assert_eq!(split(repeat_n(64 << 10, 32), 8), [32]);
        assert_eq!(split(repeat_n(64 << 10, 128), 2), [64, 64]);
        assert_eq!(split(repeat_n(MIB, 16), 4), [4; 4]);
        assert_eq!(split(repeat_n(MIB, 16), 1), [16]);
    }

    #[test]
    fn parts_have_equal_bytes_and_none_is_empty() {
        assert_eq!(split([4 * MIB, MIB, MIB, MIB, MIB, 0].into_iter(), 2), [1, 5]);
        assert_eq!(split(repeat_n(64 * MIB, 2), 64), [1, 1]);
        assert!(split(repeat_n(0, 0), 2).is_empty());
    }
}
