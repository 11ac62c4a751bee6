//! The native part of `firefly.checkpoint`, which copies, writes, commits and reads training state
//! without holding the GIL. `records` implements the packed samples of `firefly.data`.
//! This C interface is private to the Python package of the same build, which loads it with ctypes
//! (`python/firefly/_native.py`). Functions return 0 on success. Otherwise they write a message to
//! `error`, and a positive return value is an errno.

mod checksum;
mod data;
mod directory;
mod error;
mod fs3;
mod in_memory;
mod link;
mod load;
mod names;
pub mod records;
mod ring;
mod save;
mod transfer;

use std::ffi::{CStr, OsStr, c_char};
use std::net::TcpListener;
use std::os::fd::{FromRawFd, IntoRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::slice;
use std::time::Duration;

use data::Memory;
use error::{Error, Kind, Result};
use link::{Link, Secret, Target};
use load::Piece;
use names::{Checkpoint, Name};
pub use save::Save;
use save::{Request, Stage};

/// A buffer for a message, which is truncated to fit.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Text {
    at: *mut c_char,
    bytes: usize,
}

impl Text {
    /// # Safety
    /// `at` is valid for writing `bytes` bytes, with exclusive access.
    unsafe fn set(self, text: &str) {
        let Some(capacity) = self.bytes.checked_sub(1) else { return };
        let length = text.floor_char_boundary(capacity);
        // SAFETY: the caller's promise.
        let to = unsafe { slice::from_raw_parts_mut(self.at.cast::<u8>(), length + 1) };
        to[..length].copy_from_slice(&text.as_bytes()[..length]);
        to[length] = 0;
    }
}

/// # Safety
/// As `Text::set`.
unsafe fn return_code<T>(result: Result<T>, error: Text, good: impl FnOnce(T) -> i32) -> i32 {
    match result {
        Ok(value) => good(value),
        Err(Error { kind, text }) => {
            let text = firefly_context::limits::explain(text);
            // SAFETY: the caller's promise.
            unsafe { error.set(&text) };
            match kind {
                Kind::System(number) => number,
                Kind::Superseded => -1,
                Kind::Unfinished => -2,
                Kind::Refused => -3,
            }
        }
    }
}

/// # Safety
/// `path` is a NUL-terminated string.
unsafe fn path(path: *const c_char) -> PathBuf {
    // SAFETY: the caller's promise.
    OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes()).into()
}

/// # Safety
/// `list` is a NUL-terminated string of checkpoint names, separated by spaces.
unsafe fn checkpoint_names(list: *const c_char) -> Vec<Name> {
    // SAFETY: the caller's promise.
    unsafe { CStr::from_ptr(list) }.to_string_lossy().split(' ').filter_map(Name::parse).collect()
}

/// # Safety
/// `at` points to `count` rows of `N` numbers.
unsafe fn rows<'a, const N: usize>(at: *const [u64; N], count: usize) -> &'a [[u64; N]] {
    if count == 0 {
        return &[];
    }
    // SAFETY: the caller's promise.
    unsafe { slice::from_raw_parts(at, count) }
}

fn memory(at: u64, bytes: u64) -> Memory {
    Memory { at: at as *mut u8, bytes: bytes as usize }
}

/// Copies memory. Each piece is a source address, a target address and a length.
///
/// # Safety
/// That memory is valid and nobody else uses it. No target overlaps another, or a source.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_copy(pieces: *const [u64; 3], count: usize, threads: usize) {
    // SAFETY: the caller's promise.
    let pieces = unsafe { rows(pieces, count) };
    let pieces: Vec<_> =
        pieces.iter().map(|&[from, to, bytes]| (memory(from, bytes), memory(to, bytes))).collect();
    // SAFETY: the caller's promise.
    unsafe { data::copy(&pieces, threads) };
}

/// # Safety
/// `at` is valid for reading `bytes` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_crc32c(at: u64, bytes: usize) -> u32 {
    // SAFETY: the caller's promise.
    crc32c::crc32c(unsafe { memory(at, bytes as u64).bytes() })
}

/// Starts a run that saves in `dir`. Job 0 means no job.
///
/// # Safety
/// `dir` is a NUL-terminated string; the other pointers are valid.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_begin(
    dir: *const c_char,
    job: u64,
    attempt: u64,
    run: *mut u64,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let begun = directory::begin(&unsafe { path(dir) }, job, attempt);
    // SAFETY: the caller's promise.
    unsafe {
        return_code(begun, error, |number| {
            *run = number;
            0
        })
    }
}

/// Finds the latest checkpoint, or that of `step`, if it is not negative. `found` receives the run,
/// the step, and a file descriptor that protects the checkpoint from removal. The descriptor is -1
/// if the first file is missing, and the run is 0 if there is no checkpoint.
///
/// # Safety
/// As `ffc_begin`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_open(dir: *const c_char, step: i64, found: *mut [i64; 3], error: Text) -> i32 {
    // SAFETY: the caller's promise.
    let opened = directory::open(&unsafe { path(dir) }, u64::try_from(step).ok());
    // SAFETY: the caller's promise.
    unsafe {
        return_code(opened, error, |opened| {
            *found = match opened {
                Some((Checkpoint { run, step }, file)) => {
                    [run as i64, step as i64, file.map_or(-1, |file| i64::from(file.into_raw_fd()))]
                }
                None => [0, 0, -1],
            };
            0
        })
    }
}

/// Reads pieces of `file_count` files: the file's index, offset, address, bytes and CRC-32C of each. `wrong` receives
/// the index of the first checksum mismatch, or -1. A checksum above 32 bits disables the check.
///
/// # Safety
/// As `ffc_begin`, and the memory is valid and not used by others.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_read(
    files: *const *const c_char,
    file_count: usize,
    pieces: *const [u64; 5],
    count: usize,
    threads: usize,
    cached: i32,
    wrong: *mut i64,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let paths: Vec<PathBuf> = (0..file_count).map(|index| unsafe { path(*files.add(index)) }).collect();
    // SAFETY: the caller's promise.
    let pieces = unsafe { rows(pieces, count) };
    let pieces: Vec<Piece> = pieces
        .iter()
        .map(|&[file, offset, at, bytes, crc32c]| Piece {
            file: file as usize,
            offset,
            to: memory(at, bytes),
            crc32c: u32::try_from(crc32c).ok(),
        })
        .collect();
    // SAFETY: the caller's promise.
    unsafe {
        return_code(load::read(&paths, &pieces, threads, cached != 0), error, |at| {
            *wrong = at.map_or(-1, |at| at as i64);
            0
        })
    }
}

/// The C form of `save::Request`.
#[repr(C)]
pub struct SaveRequest {
    dir: *const c_char,
    run: u64,
    step: u64,
    rank: u64,
    ranks: u64,
    commits: u64,
    expired: *const c_char,
    file: u64,
    bytes: u64,
    header: u64,
    check_at: u64,
    checksums_at: u64,
    pieces: *const [u64; 2],
    count: u64,
}

/// Begins to write a rank's part, and returns at once.
///
/// # Safety
/// As `ffc_begin`. The file's memory is valid to the next multiple of 4096 bytes, and left alone until `ffc_wait` says
/// that it is written, or that the save has failed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_save(request: *const SaveRequest, save: *mut *mut Save, error: Text) -> i32 {
    // SAFETY: the caller's promise.
    let raw = unsafe { &*request };
    // SAFETY: the caller's promise.
    let (dir, pieces) = unsafe { (path(raw.dir), rows(raw.pieces, raw.count as usize)) };
    let request = Request {
        dir,
        checkpoint: Checkpoint { run: raw.run, step: raw.step },
        rank: raw.rank,
        ranks: raw.ranks,
        commits: raw.commits != 0,
        // SAFETY: the caller's promise.
        expired: unsafe { checkpoint_names(raw.expired) },
        file: memory(raw.file, raw.bytes),
        header: raw.header as usize,
        check_at: raw.check_at as usize,
        checksums_at: raw.checksums_at as usize,
        pieces: pieces.iter().map(|&[offset, bytes]| (offset as usize, bytes as usize)).collect(),
    };
    // SAFETY: the caller's promise.
    unsafe {
        return_code(Save::start(request), error, |started| {
            *save = Box::into_raw(Box::new(started));
            0
        })
    }
}

/// The C form of `in_memory::Request`.
#[repr(C)]
pub struct ShadowRequest {
    place: *const c_char,
    file: u64,
    bytes: u64,
    header: u64,
    check_at: u64,
    checksums_at: u64,
    pieces: *const [u64; 3],
    count: u64,
    threads: u64,
    link: *const Link,
    slot: u64,
    rank: u64,
}

/// Begins to copy a rank's part into memory, and returns at once. Each piece is its address, or 0
/// if it is already in place, and its offset and length in the file. `place` names the file in
/// errors. With a `link`, it is then replicated to another node, as the file of
/// `rank` in `slot`.
///
/// # Safety
/// As `ffc_begin`. Nobody writes to the memory until `ffc_wait` says that it is written, nor to the file until `ffc_is_over`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_shadow(request: *const ShadowRequest, save: *mut *mut Save, error: Text) -> i32 {
    // SAFETY: the caller's promise.
    let raw = unsafe { &*request };
    // SAFETY: the caller's promise.
    let (place, pieces) = unsafe { (path(raw.place), rows(raw.pieces, raw.count as usize)) };
    let piece = |&[from, offset, bytes]: &[u64; 3]| {
        ((from != 0).then(|| memory(from, bytes)), offset as usize, bytes as usize)
    };
    let request = in_memory::Request {
        file: memory(raw.file, raw.bytes),
        header: raw.header as usize,
        check_at: raw.check_at as usize,
        checksums_at: raw.checksums_at as usize,
        pieces: pieces.iter().map(piece).collect(),
        threads: raw.threads as usize,
        // SAFETY: the caller's promise.
        target: unsafe { raw.link.as_ref() }.map(|link| Target {
            link: link.clone(),
            slot: raw.slot,
            rank: raw.rank,
        }),
    };
    // SAFETY: the caller's promise.
    unsafe {
        return_code(in_memory::start(&place, request), error, |started| {
            *save = Box::into_raw(Box::new(started));
            0
        })
    }
}

/// Stores the replicas sent to a listening socket in `dir`, for the life of the process.
///
/// # Safety
/// As `ffc_begin`. The library takes ownership of the socket.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_keep(
    socket: i32,
    dir: *const c_char,
    secret: *const Secret,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let (listener, dir, secret) = unsafe { (TcpListener::from_raw_fd(socket), path(dir), *secret) };
    let kept = link::keep(listener, dir.clone(), secret).map_err(error::at(&dir));
    // SAFETY: the caller's promise.
    unsafe { return_code(kept, error, |()| 0) }
}

/// Connects to the rank that stores our replicas, at `host:port`.
///
/// # Safety
/// As `ffc_begin`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_link(
    address: *const c_char,
    secret: *const Secret,
    link: *mut *mut Link,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let (address, secret) = unsafe { (path(address), &*secret) };
    let opened = Link::open(&address.to_string_lossy(), secret).map_err(error::at(&address));
    // SAFETY: the caller's promise.
    unsafe {
        return_code(opened, error, |opened| {
            *link = Box::into_raw(Box::new(opened));
            0
        })
    }
}

/// Closes a link once its transfers have ended.
///
/// # Safety
/// `link` comes from `ffc_link`, and is not used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_unlink(link: *mut Link) {
    // SAFETY: the caller's promise.
    drop(unsafe { Box::from_raw(link) });
}

/// Whether a save has completed or failed.
///
/// # Safety
/// `save` comes from `ffc_save` or `ffc_shadow`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_is_over(save: *const Save) -> i32 {
    // SAFETY: the caller's promise.
    unsafe { &*save }.is_over().into()
}

/// Waits until this rank's part is written or, on the rank that commits, the checkpoint
/// `committed`. `warning` receives any problem that did not prevent the save.
///
/// # Safety
/// `save` comes from `ffc_save`; as `ffc_begin`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_wait(save: *const Save, committed: i32, warning: Text, error: Text) -> i32 {
    // SAFETY: the caller's promise.
    let save = unsafe { &*save };
    let ended = save.wait(if committed != 0 { Stage::Committed } else { Stage::Written });
    // SAFETY: the caller's promise.
    unsafe {
        warning.set(&save.warning().unwrap_or_default());
        return_code(ended, error, |()| 0)
    }
}

/// Abandons the checkpoint after `milliseconds` if a rank's part is still missing.
///
/// # Safety
/// `save` comes from `ffc_save`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_give_up(save: *const Save, milliseconds: u64) {
    // SAFETY: the caller's promise.
    unsafe { &*save }.give_up(Duration::from_millis(milliseconds));
}

/// Waits for the save's thread to end, and frees the save.
///
/// # Safety
/// `save` comes from `ffc_save`, and is not used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_free(save: *mut Save) {
    // SAFETY: the caller's promise.
    drop(unsafe { Box::from_raw(save) });
}

/// Commits a checkpoint whose parts were saved without a commit, and removes the `expired` ones.
///
/// # Safety
/// As `ffc_begin`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ffc_commit(
    dir: *const c_char,
    run: u64,
    step: u64,
    ranks: u64,
    expired: *const c_char,
    warning: Text,
    error: Text,
) -> i32 {
    // SAFETY: the caller's promise.
    let (dir, expired) = unsafe { (path(dir), checkpoint_names(expired)) };
    let this = Checkpoint { run, step };
    let committed = directory::commit(&dir, this, ranks, &expired, || true);
    if committed.is_err() {
        directory::discard(&dir, this);
    }
    // SAFETY: the caller's promise.
    unsafe {
        return_code(committed, error, |message| {
            warning.set(&message.unwrap_or_default());
            0
        })
    }
}
