//! Which process a heartbeat comes from, in a form that lets a manager on the same machine see
//! that it is gone. A connection that breaks proves nothing (a firewall can refuse it); the kernel's
//! list of processes does.

use firefly_proto::mgmtd::ProcessIdentity;
use firefly_types::procfs::{StatFields, read_stat};
use std::os::unix::fs::MetadataExt;
use std::sync::OnceLock;

/// This process, or `None` where /proc does not tell.
pub fn of_self() -> Option<ProcessIdentity> {
    let (boot_id, pid_namespace) = place()?;
    let pid = std::process::id();
    let start_ticks = start_ticks(pid.try_into().ok()?)?;
    Some(ProcessIdentity { boot_id, pid_namespace, pid, start_ticks })
}

/// Whether it is certain that the process has ended: it ran under this very kernel, in this process
/// id namespace, and is not there any more.
pub fn is_gone(process: &ProcessIdentity) -> bool {
    let Ok(pid) = i32::try_from(process.pid) else { return false };
    is_here(process) && start_ticks(pid) != Some(process.start_ticks)
}

/// Whether the process runs where its end can be seen from here.
pub fn is_here(process: &ProcessIdentity) -> bool {
    process.pid != 0
        && process.start_ticks != 0
        && place().is_some_and(|(boot_id, namespace)| {
            boot_id == process.boot_id && namespace == process.pid_namespace
        })
}

fn place() -> Option<(String, u64)> {
    // The manager asks with every heartbeat and tick.
    static PLACE: OnceLock<(String, u64)> = OnceLock::new();
    if let Some(place) = PLACE.get() {
        return Some(place.clone());
    }
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::metadata("/proc/self/ns/pid").ok()?.ino();
    Some(PLACE.get_or_init(|| (boot_id.trim().to_owned(), namespace)).clone())
}

/// Start time of a process in ticks since boot; `None` once all of its threads have exited.
pub fn start_ticks(pid: i32) -> Option<u64> {
    let stat = read_stat(pid)?;
    let fields = StatFields::of(&stat)?;
    let (state, threads) = (fields.state()?, fields.get(20)?);
    // The state is that of the main thread. Another thread can still be in a sync, and keep all locks and ports.
    if matches!(state, 'Z' | 'X') && threads <= 1 {
        return None;
    }
    fields.get(22)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn only_a_process_of_this_kernel_and_namespace_can_be_seen_to_be_gone() {
        let myself = of_self().unwrap();
        assert!(!is_gone(&myself));
        let mut child = Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = child.id();
        let other = ProcessIdentity { pid, start_ticks: start_ticks(pid as i32).unwrap(), ..myself.clone() };
        assert!(!is_gone(&other));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(is_gone(&other));
        assert!(!is_gone(&ProcessIdentity { boot_id: "elsewhere".into(), ..other.clone() }));
        assert!(!is_gone(&ProcessIdentity { pid_namespace: 1, ..other.clone() }));
        assert!(!is_gone(&ProcessIdentity::default()));
        // The number was given out again.
        assert!(is_gone(&ProcessIdentity { start_ticks: 1, ..myself }));
    }

    #[test]
    fn a_process_exists_until_its_last_thread_exits() {
        let program = "import ctypes, os, threading
threading.Thread(target=os.read, args=(0, 1)).start()
ctypes.CDLL(None).pthread_exit(None)";
        let mut child = Command::new("python3").args(["-c", program]).stdin(Stdio::piped()).spawn().unwrap();
        let pid = child.id() as i32;
        let started = start_ticks(pid).unwrap();
        let wait_for = |line: &str| {
            while !std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap().contains(line) {
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
        };
        wait_for("\nState:\tZ");
        assert_eq!(start_ticks(pid), Some(started));
        drop(child.stdin.take());
        wait_for("\nThreads:\t1\n");
        assert_eq!(start_ticks(pid), None);
        child.wait().unwrap();
    }
}
