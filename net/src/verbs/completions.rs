//! A completion queue and the channel of its events: what a device has done, for one queue pair or for several.
//!
//! Completions are taken by poll-then-arm, which loses none and costs an event only when there is
//! something to wait for:
//!
//! ```text
//!   poll until empty ── something came ──> handle it, poll again
//!        │ nothing
//!      arm ──> poll once more ── something came ──> handle it (the event comes later, or not)
//!        │ nothing
//!   wait for the descriptor ──> take_events ──> poll
//! ```

use super::device::{Device, check, failed, refused, set_nonblocking};
use super::ffi;
use super::queue::Completion;
use crate::error::LinkError;
use std::ffi::{c_int, c_void};
use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Completion queues that this process has made. Each tells its events to another core than the one before, and
/// processes of one machine begin at different ones.
static MADE: AtomicU32 = AtomicU32::new(0);

/// Dropped after the queue pairs that it serves, which hold it.
pub(crate) struct Completions {
    device: Arc<Device>,
    channel: NonNull<ffi::ibv_comp_channel>,
    cq: NonNull<ffi::ibv_cq>,
}

// SAFETY: verbs objects may be used from any thread; the library locks where it must.
unsafe impl Send for Completions {}
// SAFETY: as above.
unsafe impl Sync for Completions {}

/// Which of a device's completion vectors tells of the events of the `made`th queue of process `process`.
fn vector(process: u32, made: u32, vectors: c_int) -> c_int {
    (process.wrapping_add(made) % (vectors.max(1) as u32)) as c_int
}

impl Completions {
    /// With room for `room` completions, or as many as the device allows; armed.
    pub(crate) fn new(device: &Arc<Device>, room: u32) -> Result<Arc<Completions>, LinkError> {
        let (api, name) = (device.api, device.name());
        // SAFETY: an open device.
        let channel = unsafe { (api.ibv_create_comp_channel)(device.context.as_ptr()) };
        let channel = NonNull::new(channel).ok_or_else(|| failed(name, "creating a completion channel"))?;
        let none = std::ptr::null_mut::<c_void>();
        let size = room.min(device.limits().completions) as c_int;
        // SAFETY: an open device.
        let vectors = unsafe { device.context.as_ref() }.num_comp_vectors;
        let vector = vector(std::process::id(), MADE.fetch_add(1, Ordering::Relaxed), vectors);
        // SAFETY: an open device and a live channel of it.
        let cq =
            unsafe { (api.ibv_create_cq)(device.context.as_ptr(), size, none, channel.as_ptr(), vector) };
        let Some(cq) = NonNull::new(cq) else {
            let error = failed(name, "creating a completion queue");
            // SAFETY: made above, used by nothing.
            unsafe { (api.ibv_destroy_comp_channel)(channel.as_ptr()) };
            return Err(error);
        };
        let completions = Arc::new(Completions { device: device.clone(), channel, cq });
        set_nonblocking(completions.fd()).map_err(LinkError::Io)?;
        completions.arm()?;
        Ok(completions)
    }

    pub(super) fn raw(&self) -> *mut ffi::ibv_cq {
        self.cq.as_ptr()
    }

    pub(crate) fn device(&self) -> &Arc<Device> {
        &self.device
    }

    /// Readable after [`Completions::arm`] once something has completed. Non-blocking.
    pub(crate) fn fd(&self) -> RawFd {
        // SAFETY: a live channel.
        unsafe { self.channel.as_ref() }.fd
    }

    /// The same descriptor with a life of its own.
    pub(crate) fn events(&self) -> io::Result<OwnedFd> {
        // SAFETY: a plain system call on a live descriptor.
        let fd = unsafe { libc::fcntl(self.fd(), libc::F_DUPFD_CLOEXEC, 0) };
        // SAFETY: just made, owned by nobody else.
        if fd < 0 { Err(io::Error::last_os_error()) } else { Ok(unsafe { OwnedFd::from_raw_fd(fd) }) }
    }

    /// Asks for an event when the next completion comes. What came before makes none: poll again.
    pub(crate) fn arm(&self) -> Result<(), LinkError> {
        // SAFETY: the context's table has this entry; a live completion queue.
        let code = unsafe { ((*self.device.context.as_ptr()).ops.req_notify_cq)(self.cq.as_ptr(), 0) };
        check(code, self.device.name(), "arming the completion queue")
    }

    /// Takes all events off the channel; returns their number.
    pub(crate) fn take_events(&self) -> usize {
        let mut events = 0;
        let (mut cq, mut context) = (std::ptr::null_mut(), std::ptr::null_mut());
        // SAFETY: a live, non-blocking channel and out parameters.
        while unsafe { (self.device.api.ibv_get_cq_event)(self.channel.as_ptr(), &mut cq, &mut context) } == 0
        {
            events += 1;
            // SAFETY: the channel's only completion queue is ours.
            unsafe { (self.device.api.ibv_ack_cq_events)(cq, 1) };
        }
        self.device.counters.events.fetch_add(events as u64, Ordering::Relaxed);
        events
    }

    /// Takes completions, 16 at most, and gives each with the number of its queue pair; returns how many.
    pub(crate) fn poll(&self, mut give: impl FnMut(u32, Completion)) -> Result<usize, LinkError> {
        let mut some = [ffi::ibv_wc::default(); 16];
        // SAFETY: the context's table has this entry; room for 16.
        let n =
            unsafe { ((*self.device.context.as_ptr()).ops.poll_cq)(self.cq.as_ptr(), 16, some.as_mut_ptr()) };
        let Ok(n) = usize::try_from(n) else {
            return Err(refused(self.device.name(), "polling completions", "libibverbs returned an error"));
        };
        let n = n.min(some.len());
        some[..n].iter().for_each(|wc| give(wc.qp_num, Completion::of(wc)));
        self.device.counters.completions.fetch_add(n as u64, Ordering::Relaxed);
        Ok(n)
    }
}

impl Drop for Completions {
    fn drop(&mut self) {
        // SAFETY: made by `new`, destroyed once, after its queue pairs and before its channel; all events have been
        // acknowledged.
        unsafe {
            (self.device.api.ibv_destroy_cq)(self.cq.as_ptr());
            (self.device.api.ibv_destroy_comp_channel)(self.channel.as_ptr());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::vector;

    #[test]
    fn queues_and_processes_take_turns_over_the_vectors() {
        let of = |process| (0..4).map(|made| vector(process, made, 3)).collect::<Vec<_>>();
        assert_eq!((of(300), of(301)), (vec![0, 1, 2, 0], vec![1, 2, 0, 1]));
        assert_eq!(vector(7, 9, 0), 0, "a driver that names none has one");
        assert_eq!(vector(u32::MAX, 2, 4), 1);
    }
}
