//! Blocking until a file descriptor is ready.

use crate::wire::LinkFd;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::os::fd::BorrowedFd;
use std::time::Duration;

/// Waits until a link or one of `fds` is ready, or until the timeout. Returns the ranks whose links
/// are ready. The caller checks `fds` itself.
pub(crate) fn await_ready(fds: &mut Vec<PollFd<'_>>, links: &[LinkFd], timeout: Duration) -> Vec<u32> {
    let others = fds.len();
    fds.extend(links.iter().map(|link| {
        let flags = if link.writable { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
        // SAFETY: the link owns the descriptor. Another thread may drop the link while we poll; the kernel holds the
        // file for the call, and a number that is reused in between costs one needless wake-up.
        PollFd::from_borrowed_fd(unsafe { BorrowedFd::borrow_raw(link.fd) }, flags)
    }));
    let timespec = Timespec { tv_sec: timeout.as_secs() as i64, tv_nsec: i64::from(timeout.subsec_nanos()) };
    let _ = poll(fds, Some(&timespec));
    let ready = links.iter().zip(&fds[others..]).filter(|(_, fd)| !fd.revents().is_empty());
    ready.map(|(link, _)| link.rank).collect()
}
