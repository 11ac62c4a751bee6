//! A completion queue and its event channel, for one or several queue pairs.
//!
//! Completions are taken by poll-then-arm, which loses none and costs an event only when the caller must wait:
//!
//! ```text
//!   poll until empty ── completions ──> handle them, poll again
//!        │ nothing
//!      arm ──> poll once more ── completions ──> handle them (the event comes later, or not)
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

/// The number of completion queues that this process has created. Consecutive queues signal different cores,
/// and processes on one machine start at different ones.
static CREATED: AtomicU32 = AtomicU32::new(0);

/// A completion queue. It outlives its queue pairs, which hold references to it.
pub(crate) struct Completions {
    device: Arc<Device>,
    channel: NonNull<ffi::ibv_comp_channel>,
    cq: NonNull<ffi::ibv_cq>,
}

// SAFETY: verbs objects may be used from any thread; the library locks where it must.
unsafe impl Send for Completions {}
// SAFETY: as above.
unsafe impl Sync for Completions {}

/// The completion vector for the queue with this index in `process`.
fn vector(process: u32, index: u32, vectors: c_int) -> c_int {
    (process.wrapping_add(index) % (vectors.max(1) as u32)) as c_int
}

impl Completions {
    /// Creates an armed queue for `capacity` completions, or as many as the device allows.
    pub(crate) fn new(device: &Arc<Device>, capacity: u32) -> Result<Arc<Completions>, LinkError> {
        let (api, name) = (device.api, device.name());
        // SAFETY: an open device.
        let channel = unsafe { (api.ibv_create_comp_channel)(device.context.as_ptr()) };
        let channel = NonNull::new(channel).ok_or_else(|| failed(name, "creating a completion channel"))?;
        let none = std::ptr::null_mut::<c_void>();
        let size = capacity.min(device.limits().completions) as c_int;
        // SAFETY: an open device.
        let vectors = unsafe { device.context.as_ref() }.num_comp_vectors;
        let vector = vector(std::process::id(), CREATED.fetch_add(1, Ordering::Relaxed), vectors);
        // SAFETY: an open device and a live channel of it.
        let cq =
            unsafe { (api.ibv_create_cq)(device.context.as_ptr(), size, none, channel.as_ptr(), vector) };
        let Some(cq) = NonNull::new(cq) else {
            let error = failed(name, "creating a completion queue");
            // SAFETY: created above and not in use.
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

    /// An owned duplicate of that descriptor.
    pub(crate) fn events(&self) -> io::Result<OwnedFd> {
        // SAFETY: a plain system call on a live descriptor.
        let fd = unsafe { libc::fcntl(self.fd(), libc::F_DUPFD_CLOEXEC, 0) };
        // SAFETY: the descriptor is new and has no other owner.
        if fd < 0 { Err(io::Error::last_os_error()) } else { Ok(unsafe { OwnedFd::from_raw_fd(fd) }) }
    }

    /// Requests an event for the next completion. Earlier completions raise none, so poll again.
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

    /// Takes up to 16 completions, and passes each to `handle` with its queue pair number. Returns their
    /// number.
    pub(crate) fn poll(&self, mut handle: impl FnMut(u32, Completion)) -> Result<usize, LinkError> {
        let mut batch = [ffi::ibv_wc::default(); 16];
        // SAFETY: the context's table has this entry, and the array holds 16 completions.
        let n = unsafe {
            ((*self.device.context.as_ptr()).ops.poll_cq)(self.cq.as_ptr(), 16, batch.as_mut_ptr())
        };
        let Ok(n) = usize::try_from(n) else {
            return Err(refused(self.device.name(), "polling completions", "libibverbs returned an error"));
        };
        let n = n.min(batch.len());
        batch[..n].iter().for_each(|wc| handle(wc.qp_num, Completion::of(wc)));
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
    fn queues_and_processes_rotate_over_the_vectors() {
        let of = |process| (0..4).map(|index| vector(process, index, 3)).collect::<Vec<_>>();
        assert_eq!((of(300), of(301)), (vec![0, 1, 2, 0], vec![1, 2, 0, 1]));
        assert_eq!(vector(7, 9, 0), 0, "a driver that names none has one");
        assert_eq!(vector(u32::MAX, 2, 4), 1);
    }
}
