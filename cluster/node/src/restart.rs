//! Restart of `ff serve` in place. The process keeps its ID, so this needs no supervisor.

use rustix::process::{Pid, WaitOptions, waitpid};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

/// Replaces this process by a new start with the same arguments. Returns only if that fails.
pub(crate) fn execute_again() -> io::Error {
    // The path gives the process its name. The link also works after an upgrade has replaced the file.
    let path = std::env::current_exe().ok().filter(|path| path.exists());
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    Command::new(path.unwrap_or_else(|| PathBuf::from("/proc/self/exe"))).arg0(name).args(arguments).exec()
}

/// Reaps the shims that were started before a restart, when they exit. Call it before any child is started.
pub(crate) fn reap_inherited_children() {
    let children = std::fs::read_to_string(format!("/proc/self/task/{}/children", std::process::id()));
    let pid = |word: &str| Pid::from_raw(word.parse().ok()?);
    let children: Vec<Pid> = children.unwrap_or_default().split_whitespace().filter_map(pid).collect();
    if !children.is_empty() {
        let reap =
            move || children.into_iter().for_each(|child| _ = waitpid(Some(child), WaitOptions::empty()));
        // Without the thread, they only remain in the process table.
        let _ = std::thread::Builder::new().name("reaper".into()).spawn(reap);
    }
}
