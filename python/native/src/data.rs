//! Multi-threaded bulk I/O: memory copies and direct writes.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crc_fast::{CrcAlgorithm, Digest, crc32_iscsi};
use rustix::fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate};

use crate::checksum::Checksums;
use crate::error::{Result, at};

/// A thread's unit of work: large enough for a disk, and small enough to balance the load.
const BLOCK: usize = 8 << 20;
/// The writes in flight. The core count is irrelevant: on a mount, each thread waits for one request of 1 MiB at a time.
const WRITE_THREADS: usize = 16;
/// The size of one write. Larger ones would only lengthen the queue of a local disk.
const WRITE_BYTES: usize = 2 << 20;
/// The alignment of direct writes. No disk has larger sectors.
pub(crate) const ALIGNMENT: usize = 4096;

/// A borrowed memory range, which its owner keeps valid.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Memory {
    pub(crate) at: *mut u8,
    pub(crate) bytes: usize,
}

// SAFETY: its creator guarantees that nothing else uses the memory meanwhile.
unsafe impl Send for Memory {}
// SAFETY: as above.
unsafe impl Sync for Memory {}

impl Memory {
    pub(crate) fn new(address: u64, bytes: u64) -> Memory {
        Memory { at: address as *mut u8, bytes: bytes as usize }
    }

    pub(crate) fn slice(self, from: usize, bytes: usize) -> Memory {
        assert!(from + bytes <= self.bytes);
        // SAFETY: the assertion keeps the range in bounds.
        Memory { at: unsafe { self.at.add(from) }, bytes }
    }

    /// # Safety
    /// The memory is valid, and nobody writes to it meanwhile.
    pub(crate) unsafe fn bytes<'a>(self) -> &'a [u8] {
        if self.bytes == 0 {
            return &[];
        }
        // SAFETY: the caller's promise.
        unsafe { std::slice::from_raw_parts(self.at, self.bytes) }
    }

    /// # Safety
    /// The memory is valid, and nobody else uses it meanwhile.
    pub(crate) unsafe fn bytes_mut<'a>(self) -> &'a mut [u8] {
        if self.bytes == 0 {
            return &mut [];
        }
        // SAFETY: the caller's promise.
        unsafe { std::slice::from_raw_parts_mut(self.at, self.bytes) }
    }
}

/// A range within a piece: the piece's index, the offset and the length.
type Extent = (usize, usize, usize);

/// Splits pieces into ranges of at most one block.
fn extents(lengths: impl Iterator<Item = usize>) -> Vec<Extent> {
    let mut cut = Vec::new();
    for (piece, length) in lengths.enumerate() {
        cut.extend((0..length).step_by(BLOCK).map(|from| (piece, from, BLOCK.min(length - from))));
    }
    cut
}

/// Runs `work` for each index below `count` on several threads. No new work starts after an error.
pub(crate) fn parallel_for<E: Send>(
    threads: usize,
    count: usize,
    work: impl Fn(usize) -> std::result::Result<(), E> + Sync,
) -> std::result::Result<(), E> {
    let next = AtomicUsize::new(0);
    let run = || {
        loop {
            let this = next.fetch_add(1, Relaxed);
            if this >= count {
                return Ok(());
            }
            work(this).inspect_err(|_| next.store(count, Relaxed))?;
        }
    };
    std::thread::scope(|scope| {
        // At a job's limit of processes, fewer threads do the work.
        let start = |_| std::thread::Builder::new().spawn_scoped(scope, run).ok();
        let others: Vec<_> = (1..threads.min(count)).map_while(start).collect();
        let mine = run();
        others
            .into_iter()
            .fold(mine, |result, other| result.and(other.join().expect("a thread that copies or writes")))
    })
}

/// Runs `work` on every range of the pieces, on several threads. Small pieces are grouped into
/// about one block per task.
fn for_extents(lengths: impl Iterator<Item = usize>, threads: usize, work: impl Fn(Extent) + Sync) {
    let extents = extents(lengths);
    let mut groups = vec![0];
    let mut bytes = 0;
    for (index, extent) in extents.iter().enumerate() {
        if bytes + extent.2 > BLOCK {
            groups.push(index);
            bytes = 0;
        }
        bytes += extent.2;
    }
    groups.push(extents.len());
    let done = parallel_for(threads, groups.len() - 1, |group| {
        extents[groups[group]..groups[group + 1]].iter().copied().for_each(&work);
        Ok::<(), io::Error>(())
    });
    done.expect("copying has no errors");
}

/// # Safety
/// Sources and targets are valid, as long as each other, and do not overlap.
pub(crate) unsafe fn copy(pieces: &[(Memory, Memory)], threads: usize) {
    for_extents(pieces.iter().map(|(from, _)| from.bytes), threads, |(piece, at, bytes)| {
        let (from, to) = pieces[piece];
        // SAFETY: the caller's promise.
        unsafe { copy_non_temporal(from.slice(at, bytes).bytes(), to.slice(at, bytes).bytes_mut()) };
    });
}

/// The amount that is checksummed and copied together, so that it is read from memory only once.
const CACHE_CHUNK_BYTES: usize = 128 << 10;

/// Like `copy`, but returns each piece's checksum. A piece without a source is already in place.
///
/// # Safety
/// As `copy`.
pub(crate) unsafe fn copy_and_sum(pieces: &[(Option<Memory>, Memory)], threads: usize) -> Vec<u32> {
    let lengths = || pieces.iter().map(|(_, to)| to.bytes);
    let checksums = Checksums::new(lengths());
    for_extents(lengths(), threads, |(piece, start, bytes)| {
        let (from, to) = (pieces[piece].0, pieces[piece].1.slice(start, bytes));
        // SAFETY: the caller's promise.
        let crc = unsafe {
            match from {
                Some(from) => copy_with_checksum(from.slice(start, bytes).bytes(), to.bytes_mut()),
                None => crc32_iscsi(to.bytes()),
            }
        };
        checksums.add(piece, start + bytes, crc);
    });
    checksums.finish()
}

/// Copies bytes, and returns their CRC-32C.
pub(crate) fn copy_with_checksum(from: &[u8], to: &mut [u8]) -> u32 {
    let mut crc = Digest::new(CrcAlgorithm::Crc32Iscsi);
    for (from, to) in from.chunks(CACHE_CHUNK_BYTES).zip(to.chunks_mut(CACHE_CHUNK_BYTES)) {
        crc.update(from);
        copy_non_temporal(from, to);
    }
    crc.finalize() as u32
}

/// Copies of at least this size use non-temporal stores, which halves their time. The data is not
/// read again soon.
#[cfg(target_arch = "x86_64")]
const MIN_STREAMING_BYTES: usize = 64 << 10;

fn copy_non_temporal(from: &[u8], to: &mut [u8]) {
    #[cfg(target_arch = "x86_64")]
    if from.len() >= MIN_STREAMING_BYTES && std::arch::is_x86_feature_detected!("avx2") {
        // SAFETY: the CPU supports AVX2.
        return unsafe { stream(from, to) };
    }
    to.copy_from_slice(from);
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn stream(from: &[u8], to: &mut [u8]) {
    use std::arch::x86_64::{__m256i, _mm_sfence, _mm256_loadu_si256, _mm256_stream_si256};

    const LINE: usize = 64;
    let first = to.as_ptr().align_offset(LINE);
    let (head, to) = to.split_at_mut(first);
    let (start, from) = from.split_at(first);
    head.copy_from_slice(start);
    let ((lines, tail), (sources, rest)) = (to.as_chunks_mut::<LINE>(), from.as_chunks::<LINE>());
    for (to, from) in lines.iter_mut().zip(sources) {
        let (to, from) = (to.as_mut_ptr().cast::<__m256i>(), from.as_ptr().cast::<__m256i>());
        // SAFETY: both chunks are one cache line long, and the target is aligned.
        unsafe {
            let (one, two) = (_mm256_loadu_si256(from), _mm256_loadu_si256(from.add(1)));
            _mm256_stream_si256(to, one);
            _mm256_stream_si256(to.add(1), two);
        }
    }
    tail.copy_from_slice(rest);
    // Non-temporal stores become visible to other threads only after a fence.
    _mm_sfence();
}

/// A file written with direct I/O, if the file system supports it.
pub(crate) struct Output {
    file: File,
    direct: bool,
}

impl Output {
    /// Preallocates `bytes`, so that a full disk is detected before anything is written.
    pub(crate) fn create(path: &Path, bytes: usize) -> Result<Output> {
        let options = || {
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(true);
            options
        };
        let flags = i32::try_from(OFlags::DIRECT.bits()).expect("a flag of open");
        let (file, direct) = match options().custom_flags(flags).open(path) {
            Ok(file) => (file, true),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                (options().open(path).map_err(at(path))?, false)
            }
            Err(error) => return Err(at(path)(error)),
        };
        match fallocate(&file, FallocateFlags::empty(), 0, bytes as u64) {
            Err(error) if error == rustix::io::Errno::NOSPC || error == rustix::io::Errno::DQUOT => {
                Err(at(path)(error.into()))
            }
            // Not every file system supports preallocation.
            _ => Ok(Output { file, direct }),
        }
    }

    /// Writes `memory` to the file, except for its first `skip` bytes. Returns the checksums of
    /// `pieces` (offset and length), which must cover the written range.
    ///
    /// # Safety
    /// The memory is valid to the next multiple of the alignment, and nobody writes to it meanwhile.
    pub(crate) unsafe fn write(
        &self,
        memory: Memory,
        skip: usize,
        pieces: &[(usize, usize)],
    ) -> io::Result<Vec<u32>> {
        let checksums = Checksums::new(pieces.iter().map(|piece| piece.1));
        // Blocks start at multiples of their size, so that no two threads write to one chunk of fs3.
        parallel_for(WRITE_THREADS, memory.bytes.div_ceil(WRITE_BYTES), |block| {
            let from = (block * WRITE_BYTES).max(skip);
            let to = ((block + 1) * WRITE_BYTES).min(memory.bytes);
            if from >= to {
                return Ok(());
            }
            let first = pieces.partition_point(|(offset, bytes)| offset + bytes <= from);
            for (index, &(offset, bytes)) in pieces.iter().enumerate().skip(first) {
                if offset >= to {
                    break;
                }
                let (start, end) = (offset.max(from), (offset + bytes).min(to));
                // SAFETY: the caller's promise.
                let crc = crc32_iscsi(unsafe { memory.slice(start, end - start).bytes() });
                checksums.add(index, end - offset, crc);
            }
            // SAFETY: the caller's promise.
            unsafe { self.put(memory, from, to) }
        })?;
        Ok(checksums.finish())
    }

    /// Writes a range of `memory` at the same offset in the file.
    ///
    /// # Safety
    /// As `write`.
    pub(crate) unsafe fn put(&self, memory: Memory, from: usize, to: usize) -> io::Result<()> {
        let padded = Memory { at: memory.at, bytes: memory.bytes.next_multiple_of(ALIGNMENT) };
        let end = if self.direct { to.next_multiple_of(ALIGNMENT) } else { to };
        // SAFETY: the caller's promise.
        self.file.write_all_at(unsafe { padded.slice(from, end - from).bytes() }, from as u64)?;
        if !self.direct {
            // Start writeback now, instead of all at once when the file is synced.
            let length = std::num::NonZeroU64::new((to - from) as u64);
            let _ = fadvise(self.file.as_fd(), from as u64, length, Advice::DontNeed);
        }
        Ok(())
    }

    /// Returns when the file's `bytes` are on stable storage.
    pub(crate) fn finish(self, bytes: usize) -> io::Result<()> {
        self.file.set_len(bytes as u64)?;
        self.file.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::{Piece, read};
    use proptest::prelude::*;

    fn memory(bytes: &mut [u8]) -> Memory {
        Memory { at: bytes.as_mut_ptr(), bytes: bytes.len() }
    }

    fn numbers(length: usize) -> Vec<u8> {
        (0..length).map(|at| (at * 31 + at / 251) as u8).collect()
    }

    #[test]
    fn copies_any_size_at_any_alignment() {
        for (bytes, shift, threads) in [(0, 0, 1), (7, 3, 2), (100_003, 5, 1), (BLOCK * 2 + 77, 1, 3)] {
            let mut from = numbers(bytes);
            let mut to = vec![0; bytes + shift + 1];
            // SAFETY: we own both buffers, and they have equal lengths.
            unsafe { copy(&[(memory(&mut from), memory(&mut to[shift..shift + bytes]))], threads) };
            assert_eq!(to[shift..shift + bytes], from);
            assert_eq!(to[shift + bytes], 0);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5))]
        #[test]
        fn written_data_reads_back_with_its_checksums(sizes in prop::collection::vec(0..3 * BLOCK / 2, 1..6), threads in 1..4usize) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("file");
            let total = ALIGNMENT + sizes.iter().sum::<usize>();
            let mut storage = numbers(total.next_multiple_of(ALIGNMENT) + ALIGNMENT);
            let start = storage.as_ptr().align_offset(ALIGNMENT);
            let file = Memory { at: storage[start..].as_mut_ptr(), bytes: total };
            let pieces: Vec<(usize, usize)> = sizes.iter().scan(ALIGNMENT, |at, size| { *at += size; Some((*at - size, *size)) }).collect();
            let output = Output::create(&path, total.next_multiple_of(ALIGNMENT)).unwrap();
            // SAFETY: the storage is larger than the file.
            let checksums = unsafe {
                let checksums = output.write(file, ALIGNMENT, &pieces).unwrap();
                output.put(file, 0, ALIGNMENT).unwrap();
                checksums
            };
            output.finish(total).unwrap();
            prop_assert_eq!(&std::fs::read(&path).unwrap()[..], &storage[start..start + total]);
            for (&(at, size), checksum) in pieces.iter().zip(&checksums) {
                prop_assert_eq!(*checksum, crc32c::crc32c(&storage[start + at..start + at + size]));
            }
            let mut back: Vec<Vec<u8>> = sizes.iter().map(|size| vec![0; *size]).collect();
            let mut wanted: Vec<Piece> = pieces.iter().zip(&checksums).zip(&mut back)
                .map(|((&(at, _), &crc), to)| Piece { file: 0, offset: at as u64, to: memory(to), crc32c: Some(crc) }).collect();
            // SAFETY: each piece has memory of its own.
            prop_assert_eq!(unsafe { read(std::slice::from_ref(&path), &wanted, threads, false) }.unwrap(), None);
            let last = wanted.len() - 1;
            wanted[last].crc32c = Some(checksums[last] ^ 1);
            // SAFETY: as above.
            prop_assert_eq!(unsafe { read(std::slice::from_ref(&path), &wanted, threads, false) }.unwrap(), Some(last));
            for (to, (at, size)) in back.iter().zip(pieces) {
                prop_assert_eq!(&to[..], &storage[start + at..start + at + size]);
            }
        }
    }
}
