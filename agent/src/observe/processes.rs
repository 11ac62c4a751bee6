//! A rank's processes as `/proc` shows them.

use crate::sys::{self, Process};
use crate::worker::Worker;
use firefly_types::procfs::{self, StatFields};
use std::fs;
use std::time::Duration;

/// `USER_HZ` is 100 on x86-64 and AArch64.
const MILLIS_PER_TICK: u64 = 10;
const MIN_PAGE_BYTES: u64 = 4096;

/// The bytes that a process has read and written through system calls, on any kind of file.
pub(crate) type IoCounters = [u64; 2];

/// One line of `/proc/PID/stat`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Stat {
    pub(super) pid: u32,
    pub(super) parent: u32,
    pub(super) name: String,
    /// The letter that `ps` shows for the main thread.
    pub(super) state: char,
    pub(super) own_cpu: Duration,
    /// Of the children that it has waited for.
    pub(super) children_cpu: Duration,
    /// The page faults for which a file was read.
    pub(super) major_faults: u64,
    /// In ticks since boot.
    pub(super) start: u64,
}

impl Stat {
    pub(super) fn read(pid: u32) -> Option<Self> {
        Self::parse(pid, &procfs::read_stat(pid)?)
    }

    fn parse(pid: u32, text: &str) -> Option<Self> {
        let fields = StatFields::of(text)?;
        let field = |number| fields.get(number);
        Some(Self {
            pid,
            parent: field(4)?.try_into().ok()?,
            name: fields.name.into(),
            state: fields.state()?,
            own_cpu: from_ticks(field(14)? + field(15)?),
            children_cpu: from_ticks(field(16)? + field(17)?),
            major_faults: field(12)?,
            start: field(22)?,
        })
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self.state, 'Z' | 'X')
    }
}

pub(super) fn from_ticks(ticks: u64) -> Duration {
    Duration::from_millis(ticks.saturating_mul(MILLIS_PER_TICK))
}

/// The descendants of a shim. Each comes after its parent.
pub(super) fn below(worker: &Worker, shim: Process) -> Vec<Stat> {
    let pids = sys::descendants(shim.pid.cast_unsigned());
    let found = pids.into_iter().take_while(|_| worker.has_time()).filter_map(Stat::read).collect();
    // Checked last, because another process may have taken the ID of an ended shim.
    if sys::exists(shim) { found } else { Vec::new() }
}

/// The rank in the program that a launcher has given to a process.
pub(super) fn rank_in_environment(pid: u32) -> Option<u32> {
    let environment = procfs::read(&format!("/proc/{pid}/environ")).ok()?;
    // Open MPI's processes inherit the other two from the process that has run `mpirun`.
    ["OMPI_COMM_WORLD_RANK=", "RANK=", "SLURM_PROCID="]
        .into_iter()
        .find_map(|name| environment.split('\0').find_map(|entry| entry.strip_prefix(name)?.parse().ok()))
}

/// The value of a line `name: value`, as in `/proc/PID/status`.
pub(super) fn value_of<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
}

/// A thread's ID in its own PID namespace, given its `status` file.
pub(super) fn inner_id(status: &str) -> Option<u32> {
    value_of(status, "NSpid")?.split_whitespace().next_back()?.parse().ok()
}

/// The inode of a process's PID namespace.
pub(super) fn pid_namespace(pid: u32) -> Option<u64> {
    let link = fs::read_link(format!("/proc/{pid}/ns/pid")).ok()?;
    link.to_str()?.strip_prefix("pid:[")?.strip_suffix(']')?.parse().ok()
}

pub(crate) fn io_counters(pid: u32) -> Option<IoCounters> {
    Some(parse_counters(&procfs::read(&format!("/proc/{pid}/io")).ok()?))
}

/// The bytes that a process's main thread has written.
pub(super) fn main_thread_writes(pid: u32) -> Option<u64> {
    Some(parse_counters(&procfs::read(&format!("/proc/{pid}/task/{pid}/io")).ok()?)[1])
}

/// All bytes that a process has moved to or from files. Some count twice, because each counter misses others: system
/// calls count only when they return, and mapped files need none.
pub(super) fn file_bytes(process: &Stat) -> u64 {
    let text = procfs::read(&format!("/proc/{}/io", process.pid)).unwrap_or_default();
    let counters = ["rchar", "wchar", "read_bytes", "write_bytes"];
    let bytes = counters.into_iter().filter_map(|name| value_of(&text, name)?.parse().ok());
    bytes.fold(process.major_faults.saturating_mul(MIN_PAGE_BYTES), u64::saturating_add)
}

fn parse_counters(text: &str) -> IoCounters {
    ["rchar", "wchar"].map(|name| value_of(text, name).and_then(|n| n.parse().ok()).unwrap_or(0))
}

/// The positions in the files to which a process writes output past the job's log. Each comes after its file's inode.
pub(super) fn output_positions(process: &Stat) -> Vec<(u64, u64)> {
    /// `srun --output` opens a file for each task.
    const MAX_SRUN_DESCRIPTOR: u32 = 32;
    let last = if process.name == "srun" { MAX_SRUN_DESCRIPTOR } else { 2 };
    // Unlike `stat`, this does not ask the file's file system, which may hang. Pipes have position 0.
    let position = |fd| {
        let info = procfs::read(&format!("/proc/{}/fdinfo/{fd}", process.pid)).ok()?;
        let flags = i32::from_str_radix(value_of(&info, "flags")?, 8).ok()?;
        let number = |name| value_of(&info, name)?.parse::<u64>().ok();
        (flags & libc::O_ACCMODE != libc::O_RDONLY).then_some((number("ino").unwrap_or(0), number("pos")?))
    };
    (1..=last).filter_map(position).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_shift_the_fields() {
        let text = "7 (a) T 1 (b) D 5 7 7 0 -1 0 0 0 0 0 100 50 20 30 20 0 1 0 999 0 0";
        let stat = Stat::parse(7, text).unwrap();
        assert_eq!((stat.name.as_str(), stat.state, stat.parent, stat.start), ("a) T 1 (b", 'D', 5, 999));
        assert_eq!((stat.own_cpu, stat.children_cpu), (from_ticks(150), from_ticks(50)));
        assert_eq!(Stat::parse(7, "7 (a) R 1"), None);
    }

    #[test]
    fn parses_proc_io() {
        assert_eq!(parse_counters("rchar: 12\nwchar: 3\nsyscr: 4\nread_bytes: 5\n"), [12, 3]);
        assert_eq!(parse_counters(""), [0, 0]);
    }

    #[test]
    fn io_counters_count_system_calls() {
        let counters = || io_counters(std::process::id()).unwrap();
        let [read, written] = counters();
        fs::write("/dev/null", [0; 100]).unwrap();
        assert!(counters()[0] > read && counters()[1] >= written + 100);
    }
}
