//! Detached processes, identified by pid and start time.

use anyhow::{Context as _, Result};
pub use firefly_control::process::start_ticks;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use std::fs;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The name of the supervisor's process record.
pub const SUPERVISOR: &str = "supervisor";

/// A process, as recorded in the state directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProcessRecord {
    /// `manager`, `meta`, `storage-3`, `scheduler`, `agent-1`.
    pub name: String,
    /// Process id.
    pub pid: i32,
    /// Start time of the process in clock ticks since boot (field 22 of /proc/PID/stat).
    pub start_ticks: u64,
    /// The address it listens on, empty if it does not.
    pub address: String,
}

/// A command that outlives the terminal. It has its own session and no input, and its output is appended to `log`.
pub fn detached(program: &Path, log: &Path) -> Result<Command> {
    // Logs name the files and jobs of all users.
    let open = fs::OpenOptions::new().create(true).append(true).mode(0o600).open(log);
    let log = open.with_context(|| format!("cannot write {}", log.display()))?;
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    // SAFETY: setsid is async-signal-safe and touches nothing of the parent's memory.
    unsafe {
        command.pre_exec(|| rustix::process::setsid().map(|_| ()).map_err(Into::into));
    }
    Ok(command)
}

/// Sends a signal, unless the process has exited or its pid has been reused.
pub fn signal(record: &ProcessRecord, signal: i32) -> Result<()> {
    if start_ticks(record.pid) != Some(record.start_ticks) {
        return Ok(());
    }
    // SAFETY: kill takes no pointers; the pid was just seen to be the process that we started.
    if unsafe { libc::kill(record.pid, signal) } != 0 {
        let error = std::io::Error::last_os_error();
        if error.raw_os_error() != Some(libc::ESRCH) {
            return Err(error).with_context(|| format!("cannot signal {} (pid {})", record.name, record.pid));
        }
    }
    Ok(())
}

/// Waits for the process to exit. Returns false on timeout.
pub fn wait_gone(record: &ProcessRecord, within: Duration) -> bool {
    let started = Instant::now();
    while start_ticks(record.pid) == Some(record.start_ticks) {
        if started.elapsed() > within {
            return false;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    true
}

/// Makes the kernel kill this service only after jobs and other programs. It needs `CAP_SYS_RESOURCE`, and does nothing
/// without. A score that the unit or a job has set stays.
pub fn protect_from_oom_killer() {
    const SCORE: &str = "/proc/self/oom_score_adj";
    if std::fs::read_to_string(SCORE).is_ok_and(|score| score.trim() == "0") {
        let _ = std::fs::write(SCORE, "-900");
    }
}

/// Periodically returns freed memory to the kernel. glibc would keep the peak that one user's burst has caused.
pub fn release_freed_memory() {
    #[cfg(target_env = "gnu")]
    // Without a thread, the process only keeps more memory.
    let _ = std::thread::Builder::new().name("trim".into()).spawn(|| {
        loop {
            std::thread::sleep(Duration::from_secs(30));
            // SAFETY: malloc_trim takes no pointers, and locks each arena.
            unsafe { libc::malloc_trim(0) };
        }
    });
}

/// Limits the free memory at the end of each thread's heap, which `malloc_trim` does not reach. glibc raises that limit to
/// twice the largest block that was ever freed, and a large queue has blocks of tens of megabytes.
pub fn limit_heap_slack() {
    #[cfg(target_env = "gnu")]
    for parameter in [libc::M_TRIM_THRESHOLD, libc::M_MMAP_THRESHOLD] {
        // SAFETY: mallopt takes no pointers. The value is above the size of fs3's buffers.
        unsafe { libc::mallopt(parameter, 8 << 20) };
    }
}

/// Raises the soft limit on open files, which is 1,024 in a shell. Each mount uses three descriptors in a storage
/// server, and each ring two in a mount.
pub fn raise_descriptor_limit() {
    let descriptors = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: descriptors.maximum, ..descriptors });
}
