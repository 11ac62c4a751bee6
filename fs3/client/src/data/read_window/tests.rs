//! Replays of the reads that the kernel sends for common programs, with counts of the bytes that they fetch.

use super::*;
use crate::data::read_pattern::Prediction;
use crate::readahead::Stream;
use rand::{RngExt, SeedableRng};

const PAGE: u64 = 4096;
const MIB: u64 = 1 << 20;
const DEPTH: u64 = 8 * MIB;

#[derive(Default, Debug, PartialEq)]
struct Counts {
    fetched_mib: u64,
    /// Reads that had to start a fetch for themselves.
    misses: usize,
    peak_memory_mib: u64,
}

/// Plans the reads as `File::read` does, except that it predicts no strides.
fn replay(file_length: u64, reads: impl IntoIterator<Item = Range<u64>>) -> Counts {
    let (memory, mut stream) = (ReadAhead::with_limits(256 * MIB, 64 * MIB), Stream::default());
    let (mut pattern, mut blocks, mut counts) =
        (ReadPattern::default(), Blocks::default(), Counts::default());
    let (mut fetched, data) = (0, firefly_net::BufPool::new(0).try_alloc(0).unwrap().freeze());
    for read in reads {
        let window = Window { read: read.clone(), slot_bytes: MIB, file_length };
        let PlannedBlocks { used, ahead } = match pattern.predict(read.clone(), DEPTH) {
            Prediction::Sequential => {
                window.sequential(&pattern, &mut blocks, (&memory, &memory.share(&mut stream)), DEPTH)
            }
            _ => window.prefetched(&mut blocks),
        };
        let mut next = read.start;
        for (part, _) in &used {
            assert!(part.start == next || (next == read.start && part.start < next), "{part:?} for {read:?}");
            next = part.end();
        }
        assert!(used.is_empty() || next >= read.end, "the blocks end before {read:?}");
        let mut start_fetch = |(part, cell): &&(Part, Cell)| {
            assert_eq!(part.start / MIB, (part.end() - 1) / MIB, "{part:?} is not within a slot");
            let is_new = cell.data.set(data.clone()).is_ok();
            fetched += if is_new { part.end().min(file_length) - part.start } else { 0 };
            is_new
        };
        counts.misses += usize::from(used.iter().filter(&mut start_fetch).count() > 0 || used.is_empty());
        ahead.iter().for_each(|block| assert!(start_fetch(&block)));
        fetched += if used.is_empty() { read.end - read.start } else { 0 };
        counts.peak_memory_mib = counts.peak_memory_mib.max(memory.reserved_bytes().div_ceil(MIB));
    }
    Counts { fetched_mib: fetched.div_ceil(MIB), ..counts }
}

/// The reads of a range, none of which crosses a multiple of `bytes`.
fn ascending(range: Range<u64>, bytes: u64) -> impl DoubleEndedIterator<Item = Range<u64>> {
    let numbers = range.start / bytes..range.end.div_ceil(bytes);
    numbers.map(move |number| intersection(&range, &(number * bytes..(number + 1) * bytes)))
}

fn interleaved<T>(first: impl Iterator<Item = T>, second: impl Iterator<Item = T>) -> Vec<T> {
    let mut turns: Vec<_> = first.enumerate().chain(second.enumerate()).collect();
    turns.sort_by_key(|(turn, _)| *turn);
    turns.into_iter().map(|(_, item)| item).collect()
}

#[test]
fn a_sequential_reader_waits_only_at_its_start() {
    for bytes in [128 << 10, MIB] {
        let counts = replay(64 * MIB, ascending(0..64 * MIB, bytes));
        assert_eq!((counts.fetched_mib, counts.peak_memory_mib), (64, 10), "reads of {bytes}");
        assert!(counts.misses <= 2, "reads of {bytes}: {counts:?}");
    }
}

/// `safetensors` touches the start of each tensor. Then two threads copy the halves of one tensor after the other.
#[test]
fn a_load_of_mapped_weights_fetches_each_byte_about_once() {
    let (tensors, length) = ((0..64).map(|nth| PAGE + nth * 16 * MIB), PAGE + 1024 * MIB);
    let fault = |at: u64| [at.saturating_sub(MIB)..at, at..at + MIB];
    let touches = tensors.clone().flat_map(fault);
    let copies = tensors.flat_map(|start| {
        let end = if start + 16 * MIB == length { length } else { start + 15 * MIB };
        let rests = interleaved(
            ascending(start + 3 * MIB..start + 7 * MIB, MIB),
            ascending(start + 9 * MIB..end, MIB),
        );
        [start + 2 * MIB, start + 8 * MIB].into_iter().flat_map(fault).chain(rests)
    });
    // Only the touches miss.
    let expected = Counts { fetched_mib: 1025, misses: 128, peak_memory_mib: 16 };
    assert_eq!(replay(length, touches.chain(copies)), expected);
}

/// glibc's `memcpy` runs backward if both addresses have similar offsets in their pages. The kernel then reads half of
/// its window for each fault, and nothing ahead.
#[test]
fn backward_copies_are_read_ahead() {
    let half = |range| ascending(range, 129 * PAGE).rev();
    let reads = interleaved(half(0..64 * MIB), half(64 * MIB..128 * MIB));
    assert_eq!(replay(128 * MIB, reads), Counts { fetched_mib: 128, misses: 8, peak_memory_mib: 14 });
}

#[test]
fn random_records_are_read_ahead_only_to_their_usual_length() {
    for (record, bytes, expected) in [(4 * MIB, MIB, (401, 6)), (128 << 10, 32 << 10, (13, 1))] {
        let starts = (0..100).map(|nth: u64| (1 + nth.pow(3) % 101) * 32 * MIB);
        let counts = replay(4096 * MIB, starts.flat_map(|start| ascending(start..start + record, bytes)));
        assert_eq!((counts.fetched_mib, counts.peak_memory_mib), expected, "records of {record}");
    }
}

/// Each has its own handle, and the kernel sends it in up to three reads.
#[test]
fn shuffled_samples_and_page_faults_start_no_stream() {
    for (sample, bytes) in [(112 << 10, 64 << 10), (MIB, 512 << 10), (MIB, MIB)] {
        let start = 7 * MIB + 5 * PAGE;
        assert_eq!(replay(64 * MIB, ascending(start..start + sample, bytes)).peak_memory_mib, 0);
    }
    assert_eq!(replay(64 * MIB, ascending(0..64 << 10, 16 << 10)).fetched_mib, 2);
}

/// Each has its own handle, so no earlier run shows its length.
#[test]
fn a_large_sample_fetches_little_beyond_its_end() {
    for mib in [2, 3, 5, 10, 20, 100] {
        let start = 7 * MIB + 5 * PAGE;
        let counts = replay(256 * MIB, ascending(start..start + mib * MIB, 256 << 10));
        // The last block is fetched whole.
        let limit = if mib < 5 { mib } else { mib + mib / 5 + 1 };
        assert!(counts.fetched_mib <= limit && counts.misses <= 22, "{mib} MiB: {counts:?}");
    }
}

#[test]
fn a_second_pass_is_read_ahead_like_the_first() {
    let counts = replay(64 * MIB, ascending(0..64 * MIB, MIB).chain(ascending(0..64 * MIB, MIB)));
    assert!(counts.fetched_mib <= 128 && counts.misses <= 5, "{counts:?}");
}

/// `replay` checks that the blocks cover each read, and lie within their slots.
#[test]
fn any_mix_of_streams_gets_blocks_that_cover_its_reads() {
    for seed in 0..50 {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let length: u64 = random.random_range(1..1 << (10 + seed % 17));
        let mut positions = [0_u64; 3];
        let reads = (0..200).map(|_| {
            let (position, bytes) =
                (&mut positions[random.random_range(0..3)], 1 << random.random_range(8..22));
            let start: u64 = match random.random_range(0..10) {
                0 => random.random_range(0..length),
                _ => *position % length,
            };
            let read = if seed % 2 == 0 || start == 0 {
                start..length.min(start + bytes)
            } else {
                start.saturating_sub(bytes)..start
            };
            *position = if seed % 2 == 0 { read.end } else { read.start };
            read
        });
        replay(length, reads);
    }
}
