//! FUSE over io_uring (Linux 6.14 and newer, with the module parameter `enable_uring`).
//!
//! The kernel has one queue per CPU and puts a request into the queue of the calling CPU. A thread
//! pinned to that CPU serves it (`queue`). So a reply from memory wakes no other CPU, and one
//! system call submits all ready replies and fetches the next requests.
//!
//! A request occupies a user-space buffer (`entry`) until it is answered. Any thread may reply
//! (`replies`). Interrupts, forgets and notifications still use /dev/fuse.

mod entry;
mod queue;
mod replies;

pub(super) use queue::Queue;
pub(super) use replies::Replies;

use rustix::thread::sched_getaffinity;
use std::io;

/// Creates a queue for each possible CPU. They are not registered with FUSE yet: once io_uring is
/// negotiated, programs block until all queues are served.
pub(super) fn queues(max_payload: usize) -> io::Result<Vec<Queue>> {
    let possible = std::fs::read_to_string("/sys/devices/system/cpu/possible")?;
    let last = last_cpu(&possible)
        .ok_or_else(|| io::Error::other(format!("the CPU numbers {} are not contiguous", possible.trim())))?;
    // SAFETY: sysconf takes no pointers.
    let online = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) };
    if i64::from(sched_getaffinity(None)?.count()) < online {
        return Err(io::Error::other("this process's CPU affinity excludes some CPUs"));
    }
    (0..=last).map(|cpu| Queue::new(cpu, max_payload)).collect()
}

/// Checks whether this process could create the queues.
pub(crate) fn try_queues() -> io::Result<()> {
    queues(0).map(drop)
}

/// The last CPU of a sysfs list, if the list is one range that starts at 0.
fn last_cpu(list: &str) -> Option<u16> {
    match list.trim() {
        "0" => Some(0),
        range => range.strip_prefix("0-")?.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_contiguous_cpu_lists_are_accepted() {
        let lists = ["0\n", "0-127\n", "0-3,8-11\n", "1-3\n", ""];
        assert_eq!(lists.map(last_cpu), [Some(0), Some(127), None, None, None]);
    }
}
