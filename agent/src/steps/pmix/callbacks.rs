//! The PMIx library's calls to its host, which become reports to `srun`.

use super::library::{
    ALL_RANKS, COMPLETED, Callbacks, DataCallback, DoneCallback, NOT_FOUND, NOT_SUPPORTED, Opaque, Proc,
    SUCCESS, Status,
};
use firefly_types::lock;
use scheduler_job::steps::pmix::protocol::{self, Report};
use std::collections::BTreeMap;
use std::ffi::{CStr, c_char, c_int};
use std::fs::File;
use std::io::Write;
use std::sync::Mutex;

pub(super) static CALLBACKS: Callbacks = Callbacks {
    connected,
    finalized,
    abort,
    fence,
    fetch,
    unsupported: [0; 14],
    job_control,
    reserved: [0; 44],
};

/// Global, because the library passes no context to its callbacks.
static STATE: Mutex<State> = Mutex::new(State {
    output: None,
    namespace: String::new(),
    is_finalized: BTreeMap::new(),
    requests: 0,
    pending: BTreeMap::new(),
});

struct State {
    output: Option<File>,
    namespace: String,
    /// For each task that has connected.
    is_finalized: BTreeMap<u32, bool>,
    requests: u64,
    /// The callback of each request that `srun` has yet to answer, with the address of its context.
    pending: BTreeMap<u64, (DataCallback, usize)>,
}

impl State {
    fn report(&mut self, report: &Report, data: &[u8]) {
        // If `srun` has gone, the end of the input stops the server.
        let _ = self.output.as_mut().map(|output| output.write_all(&protocol::encode(report, data)));
    }

    fn add_request(&mut self, callback: DataCallback, context: Opaque) -> u64 {
        self.requests += 1;
        self.pending.insert(self.requests, (callback, context.expose_provenance()));
        self.requests
    }
}

pub(super) fn open(output: File, namespace: &str) {
    let mut state = lock(&STATE);
    (state.output, state.namespace) = (Some(output), namespace.to_owned());
}

pub(super) fn report(report: &Report) {
    lock(&STATE).report(report, &[]);
}

pub(super) fn note_exit(task: u32) {
    let is_finalized = lock(&STATE).is_finalized.get(&task).copied();
    if is_finalized != Some(true) {
        report(&Report::Unfinished { task, was_connected: is_finalized.is_some() });
    }
}

/// Gives the library the result of a fence or a fetch.
pub(super) fn complete(request: u64, status: Status, data: Vec<u8>) {
    unsafe extern "C" fn release(data: Opaque) {
        // SAFETY: the library calls this once, with the pointer from below.
        drop(unsafe { Box::from_raw(data.cast::<Vec<u8>>()) });
    }
    let Some((callback, context)) = lock(&STATE).pending.remove(&request) else { return };
    let (start, length) = (if data.is_empty() { std::ptr::null() } else { data.as_ptr() }, data.len());
    let context = std::ptr::with_exposed_provenance_mut(context);
    // SAFETY: the callback and its context are the library's, and are used once. The data live until `release`.
    unsafe { callback(status, start, length, context, release, Box::into_raw(Box::new(data)).cast()) };
}

/// The context of [`served`].
pub(super) fn serve_context(node: usize, request: u64) -> Opaque {
    Box::into_raw(Box::new((node, request))).cast()
}

/// # Safety
/// `context` is from [`serve_context`], and is used once. `data` is null, or has `length` bytes.
pub(super) unsafe extern "C" fn served(status: Status, data: *const u8, length: usize, context: Opaque) {
    // SAFETY: see above.
    let ((node, request), data) =
        unsafe { (*Box::from_raw(context.cast::<(usize, u64)>()), slice(data, length)) };
    lock(&STATE).report(&Report::Served { node, request, status }, data);
}

/// # Safety
/// `start` is null, or points to `length` items that outlive the result.
unsafe fn slice<'a, T>(start: *const T, length: usize) -> &'a [T] {
    // SAFETY: see above.
    if start.is_null() { &[] } else { unsafe { std::slice::from_raw_parts(start, length) } }
}

unsafe extern "C" fn connected(process: *const Proc, _: Opaque, _: Opaque, _: Opaque) -> Status {
    let mut state = lock(&STATE);
    // SAFETY: the library passes a valid process.
    state.is_finalized.insert(unsafe { (*process).rank }, false);
    state.report(&Report::Connected, &[]);
    COMPLETED
}

unsafe extern "C" fn finalized(process: *const Proc, _: Opaque, _: Opaque, _: Opaque) -> Status {
    // SAFETY: the library passes a valid process.
    lock(&STATE).is_finalized.insert(unsafe { (*process).rank }, true);
    COMPLETED
}

unsafe extern "C" fn abort(
    process: *const Proc,
    _: Opaque,
    code: c_int,
    message: *const c_char,
    _: Opaque,
    _: usize,
    callback: DoneCallback,
    context: Opaque,
) -> Status {
    // SAFETY: the library passes a valid process, and a string or null.
    let (task, message) = unsafe { ((*process).rank, (!message.is_null()).then(|| CStr::from_ptr(message))) };
    // Open MPI sends this placeholder.
    if let Some(message) = message.filter(|message| !message.is_empty() && *message != c"N/A") {
        firefly_types::eprintln!("{}", message.to_string_lossy());
    }
    report(&Report::Aborted { task, code });
    // Here, some releases take `COMPLETED` for an error.
    if let Some(callback) = callback {
        // SAFETY: the callback and its context are the library's, and are used once.
        unsafe { callback(SUCCESS, context) };
    }
    SUCCESS
}

unsafe extern "C" fn fence(
    processes: *const Proc,
    count: usize,
    _: Opaque,
    _: usize,
    data: *const u8,
    length: usize,
    callback: DataCallback,
    context: Opaque,
) -> Status {
    // SAFETY: the library passes both arrays with their lengths.
    let (processes, data) = unsafe { (slice(processes, count), slice(data, length)) };
    let mut state = lock(&STATE);
    if !processes.iter().all(|process| process.is_in(&state.namespace)) {
        return NOT_SUPPORTED;
    }
    let mut tasks: Vec<u32> = processes.iter().map(|process| process.rank).collect();
    tasks.sort_unstable();
    if tasks.contains(&ALL_RANKS) {
        tasks.clear();
    }
    let request = state.add_request(callback, context);
    state.report(&Report::Fence { request, tasks }, data);
    SUCCESS
}

unsafe extern "C" fn fetch(
    process: *const Proc,
    _: Opaque,
    _: usize,
    callback: DataCallback,
    context: Opaque,
) -> Status {
    // SAFETY: the library passes a valid process.
    let (process, mut state) = (unsafe { &*process }, lock(&STATE));
    if !process.is_in(&state.namespace) {
        return NOT_FOUND;
    }
    let request = state.add_request(callback, context);
    state.report(&Report::Fetch { request, task: process.rank }, &[]);
    SUCCESS
}

/// The library handles requests to remove files after a task's exit by itself, but only if this function exists.
unsafe extern "C" fn job_control(
    _: Opaque,
    _: Opaque,
    _: usize,
    _: Opaque,
    _: usize,
    _: Opaque,
    _: Opaque,
) -> Status {
    NOT_SUPPORTED
}
