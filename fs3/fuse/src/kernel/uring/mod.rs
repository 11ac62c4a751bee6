//! FUSE over io_uring (Linux 6.14 and newer, where the module has `enable_uring` set).
//!
//! The kernel has a queue for each processor, and puts a program's request into the queue of the processor that the program
//! runs on. A thread that is bound to that processor serves it (`queue`): an answer from memory wakes no other processor,
//! and one system call delivers all answers that are ready and fetches the next requests.
//!
//! A request lies in an entry, which is memory of ours (`entry`), and keeps it until it is answered. Any thread may answer
//! (`answers`). Interrupts, forgotten inodes and notifications still go by /dev/fuse.

mod answers;
mod entry;
mod queue;

pub(super) use answers::Answers;
pub(super) use queue::Queue;

use rustix::thread::sched_getaffinity;
use std::io;

/// A queue for each processor that this machine can have, for requests and answers of up to `longest` bytes. Nothing is asked
/// of the kernel's FUSE module yet: once it has heard that we want queues, programs wait until all are served.
pub(super) fn queues(longest: usize) -> io::Result<Vec<Queue>> {
    let possible = std::fs::read_to_string("/sys/devices/system/cpu/possible")?;
    let last = last_processor(&possible)
        .ok_or_else(|| io::Error::other(format!("the CPU numbers {} are not contiguous", possible.trim())))?;
    // SAFETY: sysconf takes no pointers.
    let online = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) };
    if i64::from(sched_getaffinity(None)?.count()) < online {
        return Err(io::Error::other("this process's CPU affinity excludes some CPUs"));
    }
    (0..=last).map(|processor| Queue::new(processor, longest)).collect()
}

/// Whether this process could have queues.
pub(crate) fn try_queues() -> io::Result<()> {
    queues(0).map(drop)
}

/// Of a list as sysfs writes it, if it is one range from 0 on.
fn last_processor(list: &str) -> Option<u16> {
    match list.trim() {
        "0" => Some(0),
        range => range.strip_prefix("0-")?.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors_are_counted_only_without_gaps() {
        let lists = ["0\n", "0-127\n", "0-3,8-11\n", "1-3\n", ""];
        assert_eq!(lists.map(last_processor), [Some(0), Some(127), None, None, None]);
    }
}
