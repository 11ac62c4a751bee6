//! The C functions behind `firefly.ring.Ring`, beside those of `fs3_ring.h`. They follow the conventions in `lib.rs`.

use std::io::{self, ErrorKind};

use fs3ring::Ring;
use fs3ring::ffi::{fs3_ring_read, fs3_ring_write};
use rustix::io::Errno;

use crate::data::Memory;
use crate::error::{Error, Kind, Result};
use crate::transfer::{Read, Transfer};
use crate::{Text, memory, return_code, rows};

fn invalid(text: String) -> Error {
    Error { kind: Kind::Refused, text }
}

/// Checks rows of file, offset, size and place against a buffer of `capacity` bytes.
fn validate(rows: &[[u64; 4]], capacity: usize) -> Result<Vec<Read>> {
    let mut reads = Vec::with_capacity(rows.len());
    for (index, &[file, offset, bytes, place]) in rows.iter().enumerate() {
        let [offset, bytes, place] = [offset, bytes, place].map(|number| number as i64);
        if offset < 0 || bytes < 0 || offset.checked_add(bytes).is_none() {
            return Err(invalid(format!(
                "read {index} has offset {offset} and size {bytes}: neither may be negative, and their sum must be \
                 below 2**63"
            )));
        }
        if place < 0 || place as u64 + bytes as u64 > capacity as u64 {
            return Err(invalid(format!(
                "read {index} has place {place} and size {bytes}, which is outside the buffer of {capacity} bytes"
            )));
        }
        let (offset, bytes, place) = (offset as u64, bytes as usize, place as usize);
        reads.push(Read { file: file.into(), offset, bytes, place });
    }
    let mut order: Vec<usize> = (0..reads.len()).filter(|&index| reads[index].bytes > 0).collect();
    order.sort_unstable_by_key(|&index| (reads[index].place, index));
    match order.windows(2).find(|two| reads[two[0]].place + reads[two[0]].bytes > reads[two[1]].place) {
        Some(two) => Err(invalid(format!(
            "reads {} and {} overlap in the buffer: give each its own place",
            two[0], two[1]
        ))),
        None => Ok(reads),
    }
}

fn read_failure(index: usize, errno: i32) -> String {
    let is_closed = errno == Errno::BADF.raw_os_error();
    let hint = if is_closed { "; pass a handle from `add`, and keep its file open for reading" } else { "" };
    format!("read {index} failed: {}{hint}", io::Error::from_raw_os_error(errno))
}

fn prepare(ring: &Ring, rows: &[[u64; 4]], into: Memory) -> Result<(Vec<Read>, Option<Memory>)> {
    let mut reads = validate(rows, into.bytes)?;
    let start = (into.at as usize).wrapping_sub(ring.memory() as usize);
    if start.checked_add(into.bytes).is_none_or(|end| end > ring.size()) {
        return Ok((reads, Some(into)));
    }
    reads.iter_mut().for_each(|read| read.place += start);
    Ok((reads, None))
}

pub(crate) fn ring_error(error: io::Error) -> Error {
    let errno = Errno::from_io_error(&error).unwrap_or(match error.kind() {
        ErrorKind::NotConnected => Errno::NOTCONN,
        ErrorKind::PermissionDenied => Errno::PERM,
        _ => Errno::IO,
    });
    Error { kind: Kind::System(errno.raw_os_error()), text: error.to_string() }
}

/// As `fs3_ring_read` or `fs3_ring_write` for each of `count` requests, because a call through ctypes costs more than a
/// small read. A request has a flag for writes, the file, the offset, the place in the ring's memory, the size and the
/// tag. It stops at the first error.
///
/// # Safety
/// `ring` is open, and no other thread uses it. `requests` are valid, but need not be aligned.
#[unsafe(no_mangle)]
unsafe extern "C" fn ffr_queue(ring: *mut Ring, requests: *const [u64; 6], count: usize) -> i32 {
    // SAFETY: the caller's promise. The functions check the range before they use it.
    let queue = |index| unsafe {
        let [is_write, file, offset, place, size, tag] = requests.add(index).read_unaligned();
        let at = (*ring).memory().wrapping_add(place as usize);
        match is_write {
            0 => fs3_ring_read(ring, file, offset, at, size as usize, tag),
            _ => fs3_ring_write(ring, file, offset, at, size as usize, tag),
        }
    };
    (0..count).map(queue).find(|errno| *errno != 0).unwrap_or(0)
}

/// The requests that were queued, and whose completions have not been taken.
///
/// # Safety
/// `ring` is open, and no other thread uses it.
#[unsafe(no_mangle)]
unsafe extern "C" fn ffr_pending(ring: *const Ring) -> usize {
    // SAFETY: the caller's promise.
    unsafe { &*ring }.pending()
}

/// Prepares `count` reads into the buffer of `bytes` bytes at `into`. Each has a file, an offset, a size and a place.
///
/// # Safety
/// `ring` is open and has no requests. The buffer is valid until `ffr_free`, and so are the other pointers.
#[unsafe(no_mangle)]
unsafe extern "C" fn ffr_prepare(
    ring: *const Ring,
    reads: *const [u64; 4],
    count: usize,
    into: u64,
    bytes: u64,
    transfer: *mut *mut Transfer,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    unsafe {
        return_code(prepare(&*ring, rows(reads, count), memory(into, bytes)), error, |(reads, outside)| {
            *transfer = Box::into_raw(Box::new(Transfer::new(reads, outside)));
            0
        })
    }
}

/// Runs the reads, and stores the byte count of each. After EINTR, call it again.
///
/// # Safety
/// `ring` and `transfer` are those of `ffr_prepare`, and no other thread uses them. `counts` has a number per read.
#[unsafe(no_mangle)]
unsafe extern "C" fn ffr_run(
    ring: *mut Ring,
    transfer: *mut Transfer,
    counts: *mut usize,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let (ring, transfer) = unsafe { (&mut *ring, &mut *transfer) };
    let result = transfer.finish(ring).map_err(ring_error).and_then(|()| match transfer.failure {
        Some((index, errno)) => Err(Error {
            // The caller would take EINTR for a signal, and call again forever.
            kind: Kind::System(if errno == Errno::INTR.raw_os_error() {
                Errno::IO.raw_os_error()
            } else {
                errno
            }),
            text: read_failure(index, errno),
        }),
        None => Ok(()),
    });
    // SAFETY: the caller's promise.
    unsafe {
        return_code(result, error, |()| {
            counts.copy_from_nonoverlapping(transfer.counts.as_ptr(), transfer.counts.len());
            0
        })
    }
}

/// Frees a transfer. Returns whether it has left requests in the ring, which is then unusable.
///
/// # Safety
/// As `ffr_run`, and `transfer` is not used again.
#[unsafe(no_mangle)]
unsafe extern "C" fn ffr_free(ring: *const Ring, transfer: *mut Transfer) -> i32 {
    // SAFETY: the caller's promise.
    drop(unsafe { Box::from_raw(transfer) });
    // SAFETY: as above.
    (unsafe { &*ring }.pending() > 0).into()
}
