//! The agent's access to a rank's processes. A job decides how many there are, and reading `/proc` can block on them.

use crate::observe::io_counters;
use crate::sys::{self, Process};
use crate::worker::Worker;
use crate::{files, signals};
use firefly_proto::scheduler as wire;
use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The CPU time, memory and I/O of a shim's descendants.
pub(crate) fn usage(_: &Worker, shim: Process) -> wire::Used {
    let processes = sys::descendants(shim.pid.cast_unsigned());
    let (cpu_ms, memory_bytes) = sys::used_below(shim.pid.cast_unsigned(), &processes);
    let [read_bytes, written_bytes] = processes
        .into_iter()
        .filter_map(io_counters)
        .fold([0, 0], |[read, written], [r, w]| [read + r, written + w]);
    let seen_unix_ms = sys::unix_ms();
    wire::Used { cpu_ms, memory_bytes, read_bytes, written_bytes, seen_unix_ms, ..wire::Used::default() }
}

/// The sum of the amounts of a shim's descendants, given by process ID.
pub(crate) fn total(_: &Worker, shim: Process, amounts: &BTreeMap<u32, u64>) -> u64 {
    sys::descendants(shim.pid.cast_unsigned()).iter().filter_map(|pid| amounts.get(pid)).sum()
}

pub(crate) fn signal(_: &Worker, first: Process, is_batch: bool, order: &wire::SignalRank) {
    signals::send(first, is_batch, order.signal, order.receivers());
}

/// Kills a shim that has not reported its process ID.
pub(crate) fn kill_shim(_: &Worker, rank_dir: &Path) {
    let arguments = [b"\0--dir\0", rank_dir.as_os_str().as_bytes(), b"\0"].concat();
    sys::kill_matching("cmdline", |command| command.ends_with(&arguments));
}

/// Kills what is left of a rank without its shim.
pub(crate) fn kill_rank(_: &Worker, rank_dir: &Path) {
    let marker = format!("FIREFLY_STATUS={}", files::of_user(rank_dir).join("status").display());
    sys::kill_matching("environ", |all| all.split(|byte| *byte == 0).any(|one| one == marker.as_bytes()));
}
