//! Checksummed reads of a checkpoint's pieces, with many requests in flight across its files.
//!
//! Requests pass through small reused buffers: rings on an fs3 mount, and direct I/O elsewhere. The copy out of them
//! also computes the checksums. A ring as large as the destination would save that copy, but its small shared pages
//! would have to be mapped by both processes, and a user's rings are limited in size.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use fs3ring::Ring;
use rustix::fs::{OFlags, fcntl_setfl, fstatfs};

use crate::checksum::Checksums;
use crate::data::{ALIGNMENT, Memory, copy_with_checksum, parallel_for};
use crate::error::{Result, at};

/// A request never crosses a multiple of this size in its file, so it matches fs3's chunks.
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// Pieces this close together share a request.
const MAX_GAP_BYTES: u64 = 16 << 10;
/// The requests in flight per ring. Without a ring, it is the number of threads.
const MAX_IN_FLIGHT: usize = 16;
/// A checkpoint can have more files than a process may open.
const MAX_OPEN_FILES: usize = 64;
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// A file range to read, with its destination and expected checksum.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Piece {
    /// The index of its path.
    pub(crate) file: usize,
    pub(crate) offset: u64,
    pub(crate) to: Memory,
    pub(crate) crc32c: Option<u32>,
}

/// One read. It starts at a multiple of the alignment.
struct Request {
    file: usize,
    offset: u64,
    bytes: usize,
    /// The pieces that it covers, each with a range of that piece.
    parts: Vec<(usize, Range<usize>)>,
}

/// Returns the requests for all pieces, ordered by file and offset.
fn plan(pieces: &[Piece]) -> Vec<Request> {
    let mut order: Vec<usize> = (0..pieces.len()).collect();
    order.sort_unstable_by_key(|&index| (pieces[index].file, pieces[index].offset));
    let mut requests: Vec<Request> = Vec::new();
    let unit = MAX_REQUEST_BYTES as u64;
    for index in order {
        let Piece { file, offset, to, .. } = pieces[index];
        let mut from = 0;
        while from < to.bytes {
            let start = offset + from as u64;
            let bytes = (to.bytes - from).min((unit - start % unit) as usize);
            let joins = requests.last().is_some_and(|last| {
                (last.file, last.offset / unit) == (file, start / unit)
                    && (last.offset..=last.offset + last.bytes as u64 + MAX_GAP_BYTES).contains(&start)
            });
            if !joins {
                let offset = start - start % ALIGNMENT as u64;
                requests.push(Request { file, offset, bytes: 0, parts: Vec::new() });
            }
            let request = requests.last_mut().expect("it exists or was just added");
            request.bytes = request.bytes.max((start - request.offset) as usize + bytes);
            request.parts.push((index, from..from + bytes));
            from += bytes;
        }
    }
    requests
}

/// Reads pieces of files, and returns the index of the first checksum mismatch. `threads` is the number of cores to
/// use. With `cached`, the reads go through the page cache.
///
/// # Safety
/// The memory is valid, nobody else uses it meanwhile, and no two pieces share any.
pub(crate) unsafe fn read(
    paths: &[PathBuf],
    pieces: &[Piece],
    threads: usize,
    cached: bool,
) -> Result<Option<usize>> {
    let checksums = Checksums::new(pieces.iter().map(|piece| piece.to.bytes));
    let requests = plan(pieces);
    for (group, paths) in paths.chunks(MAX_OPEN_FILES).enumerate() {
        let first_file = group * MAX_OPEN_FILES;
        let [start, end] = [first_file, first_file + paths.len()]
            .map(|file| requests.partition_point(|request| request.file < file));
        let (files, requests, next) = (open(paths)?, &requests[start..end], AtomicUsize::new(0));
        Load { paths, files, first_file, pieces, requests, next, checksums: &checksums }
            .run(threads, cached)?;
    }
    let is_wrong = |(crc, piece): (u32, &Piece)| piece.crc32c.is_some_and(|right| right != crc);
    Ok(checksums.finish().into_iter().zip(pieces).position(is_wrong))
}

fn open(paths: &[PathBuf]) -> Result<Vec<File>> {
    let files: Vec<OnceLock<File>> = paths.iter().map(|_| OnceLock::new()).collect();
    parallel_for(MAX_IN_FLIGHT, paths.len(), |index| -> Result<()> {
        let _ = files[index].set(File::open(&paths[index]).map_err(at(&paths[index]))?);
        Ok(())
    })?;
    Ok(files.into_iter().filter_map(OnceLock::into_inner).collect())
}

/// The reads from one group of open files. Each request is taken by one thread, which alone writes its parts.
struct Load<'a> {
    paths: &'a [PathBuf],
    files: Vec<File>,
    /// The index of `paths[0]` among all paths.
    first_file: usize,
    pieces: &'a [Piece],
    requests: &'a [Request],
    next: AtomicUsize,
    checksums: &'a Checksums,
}

impl Load<'_> {
    fn run(&self, threads: usize, cached: bool) -> Result<()> {
        // The files of in-memory checkpoints are in the page cache already.
        if cached || fstatfs(&self.files[0]).is_ok_and(|system| system.f_type == TMPFS_MAGIC) {
            return self.on_threads(threads, || self.read_cached());
        }
        for file in &self.files {
            // Without support for direct I/O, the file stays buffered.
            let _ = fcntl_setfl(file, OFlags::DIRECT);
        }
        // Opening a ring pays only if its buffers are used several times.
        let rings = threads.min(self.requests.len() / (2 * MAX_IN_FLIGHT));
        self.on_threads(rings, || self.read_with_ring())?;
        self.on_threads(MAX_IN_FLIGHT, || {
            let mut buffer = Vec::new();
            std::iter::from_fn(|| self.take()).try_for_each(|request| self.read_direct(request, &mut buffer))
        })
    }

    /// Runs `work` on several threads, unless no request is left. An error cancels the remaining requests.
    fn on_threads(&self, threads: usize, work: impl Fn() -> Result<()> + Sync) -> Result<()> {
        let threads = threads.min(self.requests.len().saturating_sub(self.next.load(Relaxed)));
        parallel_for(threads, threads, |_| {
            work().inspect_err(|_| self.next.store(self.requests.len(), Relaxed))
        })
    }

    fn take(&self) -> Option<&Request> {
        self.requests.get(self.next.fetch_add(1, Relaxed))
    }

    fn file(&self, request: &Request) -> &File {
        &self.files[request.file - self.first_file]
    }

    fn read_exact(&self, request: &Request, to: &mut [u8], offset: u64) -> Result<()> {
        self.file(request).read_exact_at(to, offset).map_err(|error| {
            at(&self.paths[request.file - self.first_file])(match error.kind() {
                ErrorKind::UnexpectedEof => io::Error::other("the file was truncated while it was read"),
                _ => error,
            })
        })
    }

    fn read_cached(&self) -> Result<()> {
        while let Some(request) = self.take() {
            for (index, range) in &request.parts {
                let piece = self.pieces[*index];
                // SAFETY: the promise of the caller of `read`, and this thread has taken the request.
                let to = unsafe { piece.to.slice(range.start, range.len()).bytes_mut() };
                self.read_exact(request, to, piece.offset + range.start as u64)?;
                self.checksums.add(*index, range.end, crc_fast::crc32_iscsi(to));
            }
        }
        Ok(())
    }

    fn read_direct(&self, request: &Request, buffer: &mut Vec<u8>) -> Result<()> {
        let padded = request.bytes.next_multiple_of(ALIGNMENT);
        buffer.resize(buffer.len().max(padded + ALIGNMENT), 0);
        let start = buffer.as_ptr().align_offset(ALIGNMENT);
        let buffer = &mut buffer[start..start + padded];
        let file = self.file(request);
        match file.read_at(buffer, request.offset) {
            Ok(bytes) if bytes >= request.bytes => {}
            Err(error) if !matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Interrupted) => {
                return Err(at(&self.paths[request.file - self.first_file])(error));
            }
            // Some file systems accept the flag, but need a larger alignment or return less.
            _ => {
                let _ = fcntl_setfl(file, OFlags::empty());
                self.read_exact(request, &mut buffer[..request.bytes], request.offset)?;
            }
        }
        self.deliver(request, buffer);
        Ok(())
    }

    /// Takes requests while a ring works. What fails in the ring is read again without it, for a precise error.
    fn read_with_ring(&self) -> Result<()> {
        let Ok(mut ring) =
            Ring::open(&self.files[0], MAX_IN_FLIGHT as u32, MAX_IN_FLIGHT * MAX_REQUEST_BYTES)
        else {
            return Ok(());
        };
        let mut slots = [None; MAX_IN_FLIGHT];
        if self.drive(&mut ring, &mut slots).is_ok() {
            return Ok(());
        }
        let mut buffer = Vec::new();
        slots.into_iter().flatten().try_for_each(|request| self.read_direct(request, &mut buffer))
    }

    /// Keeps the ring's buffers busy. After an error, `slots` has the requests that were taken and not delivered.
    fn drive<'a>(&'a self, ring: &mut Ring, slots: &mut [Option<&'a Request>]) -> io::Result<()> {
        let mut ids = vec![None; self.files.len()];
        loop {
            for (slot, taken) in slots.iter_mut().enumerate().filter(|(_, taken)| taken.is_none()) {
                let Some(request) = self.take() else { break };
                *taken = Some(request);
                let id = match &mut ids[request.file - self.first_file] {
                    Some(id) => *id,
                    unknown => *unknown.insert(ring.add(self.file(request))?),
                };
                ring.read(id, request.offset, slot * MAX_REQUEST_BYTES, request.bytes, slot as u64)?;
            }
            if ring.pending() == 0 {
                return Ok(());
            }
            match ring.wait(1, None) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                waited => waited?,
            };
            // Only one, so that its buffer is in flight again before the next copy.
            let done = ring.take().ok_or(ErrorKind::InvalidData)?;
            let slot = done.tag as usize;
            let request = slots.get(slot).copied().flatten().ok_or(ErrorKind::InvalidData)?;
            if done.result != request.bytes as i64 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            // SAFETY: the only read into this slot has completed.
            self.deliver(request, unsafe { ring.bytes(slot * MAX_REQUEST_BYTES, request.bytes) });
            slots[slot] = None;
        }
    }

    /// Copies the content of a request to its pieces.
    fn deliver(&self, request: &Request, content: &[u8]) {
        for (index, range) in &request.parts {
            let piece = self.pieces[*index];
            let from = &content[(piece.offset + range.start as u64 - request.offset) as usize..];
            // SAFETY: the promise of the caller of `read`, and this thread has taken the request.
            let to = unsafe { piece.to.slice(range.start, range.len()).bytes_mut() };
            self.checksums.add(*index, range.end, copy_with_checksum(&from[..range.len()], to));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FILE_BYTES: usize = 2 * MAX_REQUEST_BYTES + 77;

    fn piece(file: usize, offset: usize, to: &mut [u8], crc32c: Option<u32>) -> Piece {
        Piece { file, offset: offset as u64, to: Memory { at: to.as_mut_ptr(), bytes: to.len() }, crc32c }
    }

    #[test]
    fn adjacent_pieces_share_requests() {
        let mut memory = vec![0; 3000 * 1000];
        let pieces = memory.chunks_mut(1000).enumerate().map(|(at, to)| piece(0, 4100 + at * 1000, to, None));
        let offsets: Vec<u64> = plan(&pieces.collect::<Vec<_>>()).iter().map(|each| each.offset).collect();
        assert_eq!(offsets, [4096, 1 << 20, 2 << 20]);
    }

    #[test]
    fn a_short_file_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [1; 5000]).unwrap();
        for cached in [false, true] {
            let mut to = [0; 1001];
            // SAFETY: the piece has memory of its own.
            let result = unsafe { read(&[file.path().into()], &[piece(0, 4000, &mut to, None)], 2, cached) };
            assert!(result.unwrap_err().text.ends_with("the file was truncated while it was read"));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]
        #[test]
        fn overlapping_pieces_of_many_files_are_read(
            ranges in prop::collection::vec((0..MAX_OPEN_FILES + 9, 0..FILE_BYTES, 0..22u32), 1..60), cached: bool,
        ) {
            let directory = tempfile::tempdir().unwrap();
            // Three distinct files, so that a wrong index shows.
            let contents = [0, 1, 2].map(|_| {
                let mut content = vec![0u8; FILE_BYTES];
                rand::fill(&mut content[..]);
                content
            });
            let paths: Vec<_> = (0..MAX_OPEN_FILES + 9).map(|file| directory.path().join((file % 3).to_string())).collect();
            paths.iter().zip(&contents).for_each(|(path, content)| std::fs::write(path, content).unwrap());
            let ranges: Vec<_> = ranges.iter().map(|&(file, offset, bits)| {
                let file = if bits % 2 == 0 { file } else { 1 };
                (file, offset, &contents[file % 3][offset..FILE_BYTES.min(offset + (1 << bits) - 1)])
            }).collect();
            let mut memory: Vec<_> = ranges.iter().map(|range| vec![0; range.2.len()]).collect();
            let pieces: Vec<_> = ranges.iter().zip(&mut memory)
                .map(|(&(file, offset, right), to)| piece(file, offset, to, Some(crc32c::crc32c(right)))).collect();
            // SAFETY: each piece has memory of its own.
            prop_assert_eq!(unsafe { read(&paths, &pieces, 2, cached) }.unwrap(), None);
            prop_assert!(ranges.iter().zip(&memory).all(|(range, read)| range.2 == &read[..]));
        }
    }
}
