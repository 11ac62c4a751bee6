//! The C API, documented in `include/fs3_ring.h`.

use crate::{Completion, FileId, Ring};
use std::io::{self, ErrorKind};
use std::os::fd::BorrowedFd;
use std::time::Duration;

fn errno(result: io::Result<()>) -> i32 {
    let Err(error) = result else { return 0 };
    let errno = match error.kind() {
        _ if error.raw_os_error().is_some() => return error.raw_os_error().unwrap_or_default(),
        ErrorKind::Unsupported => rustix::io::Errno::NOTSUP,
        ErrorKind::WouldBlock => rustix::io::Errno::AGAIN,
        ErrorKind::InvalidInput => rustix::io::Errno::INVAL,
        ErrorKind::NotConnected => rustix::io::Errno::NOTCONN,
        ErrorKind::PermissionDenied => rustix::io::Errno::PERM,
        _ => rustix::io::Errno::IO,
    };
    errno.raw_os_error()
}

/// # Safety
/// `file` is an open descriptor, or any negative number.
unsafe fn descriptor<'a>(file: i32) -> io::Result<BorrowedFd<'a>> {
    if file < 0 {
        return Err(io::Error::from_raw_os_error(rustix::io::Errno::BADF.raw_os_error()));
    }
    // SAFETY: it is not -1, and open by the caller's promise.
    Ok(unsafe { BorrowedFd::borrow_raw(file) })
}

/// # Safety
/// `file` is an open descriptor, and `ring` valid.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fs3_ring_open(file: i32, entries: u32, bytes: usize, ring: *mut *mut Ring) -> i32 {
    // SAFETY: the caller's promise.
    let opened = unsafe { descriptor(file) }.and_then(|file| Ring::open(file, entries, bytes));
    errno(opened.map(|opened| {
        // SAFETY: the caller's promise.
        unsafe { *ring = Box::into_raw(Box::new(opened)) };
    }))
}

/// # Safety
/// `ring` is open; `bytes` is valid or null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fs3_ring_memory(ring: *const Ring, bytes: *mut usize) -> *mut u8 {
    // SAFETY: the caller's promise.
    let (ring, bytes) = unsafe { (&*ring, bytes.as_mut()) };
    if let Some(bytes) = bytes {
        *bytes = ring.size();
    }
    ring.memory()
}

/// # Safety
/// `ring` and `file` are open, and `id` is valid.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fs3_ring_add(ring: *const Ring, file: i32, id: *mut u64) -> i32 {
    // SAFETY: the caller's promise.
    let (ring, file) = unsafe { (&*ring, descriptor(file)) };
    // SAFETY: the caller's promise.
    errno(file.and_then(|file| ring.add(file)).map(|FileId(number)| unsafe { *id = number }))
}

/// # Safety
/// `ring` is open, and no other thread uses it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fs3_ring_read(
    ring: *mut Ring,
    file: u64,
    offset: u64,
    to: *mut u8,
    length: usize,
    tag: u64,
) -> i32 {
    // SAFETY: the caller's promise.
    let ring = unsafe { &mut *ring };
    errno(ring.read(FileId(file), offset, buffer_offset(ring, to), length, tag))
}

/// A pointer before the data area wraps around to an offset far past its end, and is rejected.
fn buffer_offset(ring: &Ring, at: *const u8) -> usize {
    (at as usize).wrapping_sub(ring.memory() as usize)
}

/// # Safety
/// As `fs3_ring_read`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fs3_ring_write(
    ring: *mut Ring,
    file: u64,
    offset: u64,
    from: *const u8,
    length: usize,
    tag: u64,
) -> i32 {
    // SAFETY: the caller's promise.
    let ring = unsafe { &mut *ring };
    errno(ring.write(FileId(file), offset, buffer_offset(ring, from), length, tag))
}

/// # Safety
/// As `fs3_ring_read`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fs3_ring_submit(ring: *mut Ring) -> i32 {
    // SAFETY: the caller's promise.
    errno(unsafe { &mut *ring }.submit())
}

/// # Safety
/// As `fs3_ring_read`; `done` has space for `max_count` completions, and `count` is valid.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fs3_ring_wait(
    ring: *mut Ring,
    min_count: usize,
    timeout_ms: i32,
    done: *mut Completion,
    max_count: usize,
    count: *mut usize,
) -> i32 {
    // SAFETY: the caller's promise.
    let ring = unsafe { &mut *ring };
    let timeout = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
    let waited = ring.wait(min_count.min(max_count), timeout);
    let mut got = 0;
    while waited.is_ok()
        && got < max_count
        && let Some(completion) = ring.take()
    {
        // SAFETY: the caller's promise.
        unsafe { done.add(got).write(completion) };
        got += 1;
    }
    // SAFETY: the caller's promise.
    unsafe { *count = got };
    errno(waited.map(drop))
}

/// # Safety
/// `ring` is open or null, and not used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fs3_ring_close(ring: *mut Ring) {
    if !ring.is_null() {
        // SAFETY: the caller's promise.
        drop(unsafe { Box::from_raw(ring) });
    }
}
