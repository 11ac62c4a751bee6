//! The process's first failure, and the counts of each route.

use crate::log::log;
use crate::policy::Route;
use firefly_types::lock;
use firefly_types::trace::{NCCL_ROUTES, Recorder};
use std::ffi::{CStr, CString};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

const PUBLISH_INTERVAL: Duration = Duration::from_secs(2);

/// The calls and bytes of each route.
static COUNTS: [[AtomicU64; 2]; Route::NAMES.len()] = [const { [const { AtomicU64::new(0) }; 2] }; _];
/// The process that made the first call, or 0.
static PROCESS: AtomicU32 = AtomicU32::new(0);
/// Never freed, because callers keep the pointer.
static FAILURE: Mutex<Option<&'static CStr>> = Mutex::new(None);

pub(crate) fn record_failure(message: &str) {
    log(message);
    let text = || CString::new(format!("ffnccl: {message}").replace('\0', " ")).unwrap_or_default();
    lock(&FAILURE).get_or_insert_with(|| Box::leak(text().into_boxed_c_str()));
}

pub(crate) fn failure() -> Option<&'static CStr> {
    *lock(&FAILURE)
}

pub(crate) fn clear_failure() {
    *lock(&FAILURE) = None;
}

pub(crate) fn count(route: Route, bytes: u64) {
    if PROCESS.load(Relaxed) == 0 && PROCESS.swap(std::process::id(), Relaxed) == 0 {
        // Without the thread, the counts are published only at exit.
        let _ = std::thread::Builder::new().name("ffnccl".into()).spawn(keep_publishing);
    }
    let [all_calls, all_bytes] = &COUNTS[route as usize];
    all_calls.fetch_add(1, Relaxed);
    all_bytes.fetch_add(bytes, Relaxed);
}

pub(crate) fn routed_bytes() -> u64 {
    COUNTS[Route::Ffreduce as usize][1].load(Relaxed)
}

/// Whether the counts and communicators belong to a parent process.
pub(crate) fn is_forked() -> bool {
    ![0, std::process::id()].contains(&PROCESS.load(Relaxed))
}

/// The name, calls and bytes of each route that was used.
fn routes() -> Vec<(&'static str, u64, u64)> {
    let all = Route::NAMES
        .iter()
        .zip(&COUNTS)
        .map(|(&name, [calls, bytes])| (name, calls.load(Relaxed), bytes.load(Relaxed)));
    all.filter(|&(_, calls, _)| calls > 0).collect()
}

/// Writes the counts for the job's status. Returns false outside a job.
fn publish() -> bool {
    static TRACK: LazyLock<Option<Mutex<Recorder>>> =
        LazyLock::new(|| Recorder::open(NCCL_ROUTES).map(Mutex::new));
    let Some(mut track) = TRACK.as_ref().map(lock) else { return false };
    for (name, calls, bytes) in routes() {
        track.ended(name, Duration::from_nanos(calls), bytes);
    }
    track.flush();
    true
}

fn keep_publishing() {
    while publish() {
        std::thread::sleep(PUBLISH_INTERVAL);
    }
}

/// The first of these variables that is a number.
fn number(names: [&str; 3]) -> Option<u32> {
    names.iter().find_map(|name| std::env::var(name).ok()?.parse().ok())
}

/// Logs the counts of the job's first rank.
pub(crate) fn summarize() {
    let routes = routes();
    if !routes.is_empty() {
        publish();
    }
    if number(["RANK", "OMPI_COMM_WORLD_RANK", "SLURM_PROCID"]).is_some_and(|rank| rank > 0) {
        return;
    }
    for (name, calls, bytes) in &routes {
        log(&format!("{name}: {calls} {}, {bytes} bytes", if *calls == 1 { "call" } else { "calls" }));
    }
    let is_distributed =
        number(["WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "SLURM_NTASKS"]).is_some_and(|size| size > 1);
    if routes.is_empty() && is_distributed && uses_gpu() {
        log(
            "this process used a GPU, but no NCCL call reached the library. If it uses NCCL, that is linked \
             statically or loaded by its path; use a build that links libnccl.so.2",
        );
    }
}

/// Shells and launchers have the library too, but map no GPU. The driver cannot be asked, because it has shut down.
fn uses_gpu() -> bool {
    std::fs::read("/proc/self/maps").is_ok_and(|maps| String::from_utf8_lossy(&maps).contains("/dev/nvidia"))
}
