//! The C interface to the packed samples of `firefly.data`: many samples per file, each with a
//! checksum. It follows the conventions in `lib.rs`.

mod batch;
mod format;
mod index;
mod names;
mod pool;
mod reading;
mod ring;
mod writing;

use std::ffi::c_char;

pub use batch::Batch;
pub use reading::Records;
pub use writing::Writer;

use crate::data::Memory;
use crate::{Text, path, return_code, rows};

/// Opens a file or a directory. A data set larger than `cached` bytes bypasses the page cache.
/// `about` receives the sample count and the data set's fingerprint.
///
/// # Safety
/// `file` is a NUL-terminated string; the other pointers are valid.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffd_open(
    file: *const c_char,
    cached: u64,
    records: *mut *mut Records,
    about: *mut [u64; 2],
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    unsafe {
        return_code(Records::open(&path(file), cached), error, |opened| {
            *about = [opened.samples(), opened.identity().into()];
            *records = Box::into_raw(Box::new(opened));
            0
        })
    }
}

/// Starts to read `count` samples. `prefetch` says that the caller does other work before `ffd_wait`.
///
/// # Safety
/// `records` comes from `ffd_open` and has all these samples; as `ffd_open`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffd_start(
    records: *const Records,
    samples: *const [u64; 1],
    count: usize,
    prefetch: i32,
    batch: *mut *mut Batch,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let (records, samples) = unsafe { (&*records, rows(samples, count)) };
    // SAFETY: the caller's promise.
    unsafe {
        return_code(Batch::start(records, samples.as_flattened(), prefetch != 0), error, |started| {
            *batch = Box::into_raw(Box::new(started));
            0
        })
    }
}

/// Waits for a batch. The first row of `ranges` receives the address and the size of its memory, which is valid until
/// `ffd_forget`. The others receive the start and the end of each sample in it. Set `keep` to hold the memory for long.
/// After EINTR, call it again.
///
/// # Safety
/// `batch` comes from `ffd_start` in this process, and `ranges` has one row more than it has samples.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffd_wait(batch: *mut Batch, keep: i32, ranges: *mut [u64; 2], error: Text) -> i32 {
    // SAFETY: the caller's promise.
    let batch = unsafe { &mut *batch };
    // SAFETY: the caller's promise.
    unsafe {
        let ranges = std::slice::from_raw_parts_mut(ranges, batch.samples() + 1);
        return_code(batch.finish(keep != 0), error, |memory| {
            ranges[0] = [memory.at as u64, memory.bytes as u64];
            batch.ranges(&mut ranges[1..]);
            0
        })
    }
}

/// # Safety
/// `batch` comes from `ffd_start`, and is not used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffd_forget(batch: *mut Batch) {
    // SAFETY: the caller's promise.
    drop(unsafe { Box::from_raw(batch) });
}

/// Reads everything and compares all checksums.
///
/// # Safety
/// `records` comes from `ffd_open`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffd_check(records: *const Records, threads: usize, error: Text) -> i32 {
    // SAFETY: the caller's promise.
    unsafe { return_code((&*records).check(threads), error, |()| 0) }
}

/// # Safety
/// `records` comes from `ffd_open`, and is not used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffd_close(records: *mut Records) {
    // SAFETY: the caller's promise.
    drop(unsafe { Box::from_raw(records) });
}

/// Creates a file, or one part in a directory if `parts` is not 0.
///
/// # Safety
/// As `ffd_open`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffd_create(
    file: *const c_char,
    part: u64,
    parts: u64,
    writer: *mut *mut Writer,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    unsafe {
        return_code(Writer::create(&path(file), part, parts), error, |created| {
            *writer = Box::into_raw(Box::new(created));
            0
        })
    }
}

/// # Safety
/// `writer` comes from `ffd_create`; there are `bytes` at `sample`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffd_append(writer: *mut Writer, sample: u64, bytes: usize, error: Text) -> i32 {
    // SAFETY: the caller's promise.
    unsafe {
        return_code((&mut *writer).append(Memory { at: sample as *mut u8, bytes }.bytes()), error, |()| 0)
    }
}

/// Publishes the file if `whole` is set, and otherwise discards it.
///
/// # Safety
/// `writer` comes from `ffd_create`, and is not used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffd_finish(writer: *mut Writer, whole: i32, error: Text) -> i32 {
    // SAFETY: the caller's promise.
    let writer = unsafe { Box::from_raw(writer) };
    let finished = if whole != 0 { writer.finish() } else { Ok(()) };
    // SAFETY: the caller's promise.
    unsafe { return_code(finished, error, |()| 0) }
}
