//! The disk requests of one round while they are in flight. The last completion wakes the waiting task.

use super::disk::Disk;
use super::pieces::{Request, Requests};
use super::ring;
use crate::meter::Meter;
use futures::task::AtomicWaker;
use io_uring::{opcode, squeue, types};
use std::any::Any;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

/// A volume of a round.
pub(super) struct Source<'a> {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) meter: Option<&'a Arc<Meter>>,
    /// The work that the round adds to the meter.
    pub(super) work_bytes: u64,
}

/// A round's requests to one physical disk. Each disk is metered until its own last completion, so that a slow disk does
/// not make the others look slow.
struct DiskLoad {
    meter: Arc<Meter>,
    work_bytes: u64,
    pending: AtomicUsize,
}

pub(super) struct Submission {
    pub(super) requests: Requests,
    /// One for each request. Its address is the request's `user_data` in io_uring.
    tags: Box<[Tag]>,
    /// Each volume's disk, and its index in `loads`.
    volumes: Vec<(Arc<dyn Disk>, Option<usize>)>,
    loads: Vec<DiskLoad>,
    pending: AtomicUsize,
    waiter: AtomicWaker,
    /// The memory of a waiter that was cancelled.
    abandoned: OnceLock<Box<dyn Any + Send + Sync>>,
    #[cfg(test)]
    is_null: bool,
}

struct Tag {
    submission: *const Submission,
    index: usize,
}

// SAFETY: the pointer is only used to restore an `Arc` of a value that threads may share.
unsafe impl Send for Tag {}
// SAFETY: as above.
unsafe impl Sync for Tag {}

/// The duty to complete one request. A ticket that is dropped fails its request.
pub(super) struct Ticket {
    submission: Arc<Submission>,
    index: usize,
    is_complete: bool,
}

/// Keeps the memory of a round alive until the kernel has finished with it, even if the waiting task is cancelled.
struct Waiter<M: Send + Sync + 'static> {
    submission: Arc<Submission>,
    memory: Option<Box<M>>,
}

impl<M: Send + Sync + 'static> Drop for Waiter<M> {
    fn drop(&mut self) {
        if let Some(memory) = self.memory.take() {
            self.submission.abandoned.get_or_init(|| memory);
        }
    }
}

impl Submission {
    /// Calls `start` with the tickets, and waits for all completions.
    ///
    /// # Safety
    /// The requests must point into memory that `memory` owns.
    pub(super) async unsafe fn run<M: Send + Sync + 'static>(
        requests: Requests,
        sources: Vec<Source<'_>>,
        memory: Box<M>,
        start: impl FnOnce(&mut dyn Iterator<Item = Ticket>),
    ) -> (Arc<Self>, Box<M>) {
        let submission = Self::new(requests, sources);
        let mut waiter = Waiter { submission: Arc::clone(&submission), memory: Some(memory) };
        let ticket = |index| Ticket { submission: Arc::clone(&submission), index, is_complete: false };
        start(&mut (0..submission.tags.len()).map(ticket));
        std::future::poll_fn(|context| {
            submission.waiter.register(context.waker());
            if submission.pending.load(Ordering::Acquire) == 0 { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        (submission, waiter.memory.take().expect("only a cancelled waiter gives up its memory"))
    }

    fn new(requests: Requests, sources: Vec<Source<'_>>) -> Arc<Self> {
        let mut loads: Vec<DiskLoad> = Vec::new();
        let mut load_of = |meter: &Arc<Meter>, work_bytes| {
            let index = loads.iter().position(|load| Arc::ptr_eq(&load.meter, meter)).unwrap_or_else(|| {
                loads.push(DiskLoad {
                    meter: Arc::clone(meter),
                    work_bytes: 0,
                    pending: AtomicUsize::new(0),
                });
                loads.len() - 1
            });
            loads[index].work_bytes += work_bytes;
            index
        };
        let volumes: Vec<_> = sources
            .into_iter()
            .map(|s| (s.disk, s.meter.map(|meter| load_of(meter, s.work_bytes))))
            .collect();
        for load in requests.list().iter().filter_map(|request| volumes[request.volume].1) {
            *loads[load].pending.get_mut() += 1;
        }
        for load in loads.iter().filter(|load| load.pending.load(Ordering::Relaxed) > 0) {
            load.meter.start();
        }
        let count = requests.list().len();
        Arc::new_cyclic(|this| Self {
            requests,
            tags: (0..count).map(|index| Tag { submission: this.as_ptr(), index }).collect(),
            volumes,
            loads,
            pending: AtomicUsize::new(count),
            waiter: AtomicWaker::new(),
            abandoned: OnceLock::new(),
            #[cfg(test)]
            is_null: super::null_disk::is_enabled(),
        })
    }
}

impl Ticket {
    fn request(&self) -> &Request {
        &self.submission.requests.list()[self.index]
    }

    pub(super) fn volume(&self) -> usize {
        self.request().volume
    }

    fn disk(&self) -> &dyn Disk {
        &*self.submission.volumes[self.volume()].0
    }

    #[cfg(test)]
    fn is_null(&self) -> bool {
        self.submission.is_null && !matches!(self.request().content, super::pieces::Content::Leaf)
    }

    /// The request for io_uring. The ticket lives on in its `user_data`.
    pub(super) fn into_entry(self) -> squeue::Entry {
        let ticket = ManuallyDrop::new(self);
        let (submission, request) = (&ticket.submission, ticket.request());
        let user_data = std::ptr::from_ref(&submission.tags[ticket.index]).expose_provenance() as u64;
        #[cfg(test)]
        if ticket.is_null() {
            return opcode::Nop::new().build().user_data(user_data);
        }
        let file = types::Fd(ticket.disk().file().expect("only files are read with io_uring").as_raw_fd());
        let entry = match submission.requests.vectors(request) {
            [one] => opcode::Read::new(file, one.iov_base.cast(), one.iov_len as u32)
                .offset(request.offset())
                .build(),
            many => {
                opcode::Readv::new(file, many.as_ptr(), many.len() as u32).offset(request.offset()).build()
            }
        };
        entry.user_data(user_data)
    }

    /// # Safety
    /// `user_data` must come from [`Ticket::into_entry`], and be used only once.
    pub(super) unsafe fn from_user_data(user_data: u64) -> Self {
        // SAFETY: `into_entry` has leaked a reference to the submission, which owns the tag. This takes it back.
        unsafe {
            let tag = &*std::ptr::with_exposed_provenance::<Tag>(user_data as usize);
            Self { submission: Arc::from_raw(tag.submission), index: tag.index, is_complete: false }
        }
    }

    /// Takes in the result of io_uring. A read that was short or interrupted is repeated with a blocking call.
    pub(super) fn complete_with(self, result: i32) {
        #[cfg(test)]
        if self.is_null() {
            return self.complete(Ok(()));
        }
        // The kernel cancels the requests of a thread that exits, which says nothing about the disk.
        match ring::outcome(result, self.request().bytes()).filter(|_| result != -libc::ECANCELED) {
            Some(result) => self.complete(result),
            None => read_on_blocking_thread(vec![self]),
        }
    }

    pub(super) fn read_blocking(self) {
        // SAFETY: the waiter or the submission holds the memory until this ticket is complete.
        let result = unsafe { self.submission.requests.read_blocking(self.request(), self.disk()) };
        self.complete(result);
    }

    fn complete(mut self, result: io::Result<()>) {
        self.request().set_result(result);
        self.is_complete = true;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.is_complete {
            self.request()
                .set_result(Err(io::Error::other("the read was cancelled, because the server is stopping")));
        }
        let submission = &self.submission;
        if let Some(load) = submission.volumes[self.volume()].1.map(|load| &submission.loads[load])
            && load.pending.fetch_sub(1, Ordering::AcqRel) == 1
        {
            load.meter.finish(load.work_bytes);
        }
        if submission.pending.fetch_sub(1, Ordering::AcqRel) == 1 {
            submission.waiter.wake();
        }
    }
}

/// The fallback for the rare requests that io_uring does not carry out.
pub(super) fn read_on_blocking_thread(tickets: Vec<Ticket>) {
    if !tickets.is_empty() {
        tokio::task::spawn_blocking(move || tickets.into_iter().for_each(Ticket::read_blocking));
    }
}
