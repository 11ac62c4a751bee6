//! The io_uring of each serving thread, which carries that thread's reads for all volumes.
//!
//! It needs no lock: only its thread fills the submission queue, and only its completion task uses the completion queue.
//! That task sleeps in the runtime's epoll instance, so an idle server does not spin.
//!
//! Requests in flight have no limit of their own, because a hung disk would use it up and stall the other disks. The
//! buffer pool bounds them.

use super::submission::{Ticket, read_on_blocking_thread};
use futures::task::AtomicWaker;
use io_uring::IoUring;
use std::cell::RefCell;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicUsize, Ordering};
use std::sync::{Arc, Once};
use std::task::Poll;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime;

/// The largest batch fits in one submission, unless it is cold or fragmented.
const SUBMISSION_ENTRIES: u32 = fs3_core::target::MAX_BATCH_READS as u32;
/// The kernel keeps further completions in an overflow list.
pub(super) const COMPLETION_ENTRIES: u32 = 4096;
/// Fewer requests wait for those of other calls that arrived at the same time, because notifying the device is costly.
const MIN_SUBMISSION: usize = 8;
/// The delay before a submission is repeated that the kernel has refused for lack of memory.
const RETRY_DELAY: Duration = Duration::from_millis(5);

thread_local! {
    static OWNER: RefCell<Option<Owner>> = const { RefCell::new(None) };
}

struct ThreadRing {
    ring: IoUring,
    in_flight: AtomicUsize,
    /// Entries in the submission queue. It is briefly negative if another thread submits them before they are counted.
    queued: AtomicIsize,
    /// Its thread submits nothing more.
    is_retired: AtomicBool,
    completion_task: AtomicWaker,
}

/// The right to use a ring's submission queue.
struct Owner {
    ring: Arc<ThreadRing>,
    /// The runtime of the completion task.
    runtime: runtime::Id,
}

/// Fails if the kernel or a seccomp profile refuses io_uring.
pub(super) fn probe() -> io::Result<()> {
    create().map(drop)
}

fn create() -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    builder.setup_cqsize(COMPLETION_ENTRIES);
    // Since Linux 5.19, a completion need not interrupt a busy thread.
    let cooperative = builder.clone().setup_coop_taskrun().build(SUBMISSION_ENTRIES);
    let ring = cooperative.or_else(|_| builder.build(SUBMISSION_ENTRIES))?;
    if !ring.params().is_feature_nodrop() {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "the kernel can drop completions"));
    }
    Ok(ring)
}

/// Starts the requests on the calling thread's ring. It must run in a tokio runtime with I/O and timers.
pub(super) fn submit(mut tickets: impl Iterator<Item = Ticket>) {
    let Some(first) = tickets.next() else { return };
    let mut tickets = std::iter::once(first).chain(tickets);
    let runtime = runtime::Handle::current().id();
    OWNER.with_borrow_mut(|owner| {
        if owner.as_ref().is_none_or(|owner| owner.runtime != runtime) {
            *owner = Owner::start(runtime).inspect_err(warn_once).ok();
        }
        if let Some(owner) = owner {
            owner.submit(&mut tickets);
        }
    });
    read_on_blocking_thread(tickets.collect());
}

fn warn_once(error: &io::Error) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        tracing::warn!(
            "cannot create an io_uring for reads: {error}; they are slower until the limits on open files and locked \
             memory allow it"
        );
    });
}

impl Owner {
    fn start(runtime: runtime::Id) -> io::Result<Self> {
        let ring = Arc::new(ThreadRing {
            ring: create()?,
            in_flight: AtomicUsize::new(0),
            queued: AtomicIsize::new(0),
            is_retired: AtomicBool::new(false),
            completion_task: AtomicWaker::new(),
        });
        // SAFETY: the registered value owns the descriptor, so it stays open.
        let registered = unsafe { AsyncFd::register_with_interest(Arc::clone(&ring), Interest::READABLE) }?;
        tokio::spawn(take_completions(registered));
        Ok(Self { ring, runtime })
    }

    /// Submits `tickets`. It leaves some if the kernel accepts no more.
    fn submit(&mut self, tickets: &mut impl Iterator<Item = Ticket>) {
        let ring = &self.ring;
        // SAFETY: a ring has one owner, and only this function uses its submission queue.
        let mut queue = unsafe { ring.ring.submission_shared() };
        loop {
            let (free, mut pushed) = (queue.capacity() - queue.len(), 0);
            for ticket in tickets.take(free) {
                // SAFETY: the entry holds its ticket, and so its memory and its file, until the completion.
                unsafe { queue.push(&ticket.into_entry()) }.expect("the queue has a free entry");
                pushed += 1;
            }
            if pushed == 0 {
                return;
            }
            let was_idle = ring.in_flight.fetch_add(pushed, Ordering::SeqCst) == 0;
            queue.sync();
            ring.queued.fetch_add(pushed as isize, Ordering::SeqCst);
            if !was_idle && queue.len() < MIN_SUBMISSION {
                // It submits them when the current task yields.
                return ring.completion_task.wake();
            }
            ring.flush_or_retry();
            queue.sync();
        }
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.ring.is_retired.store(true, Ordering::SeqCst);
        self.ring.completion_task.wake();
    }
}

/// The completion task. If its runtime ends first, the memory of the requests in flight is leaked, because the kernel
/// may still write to it.
async fn take_completions(registered: AsyncFd<Arc<ThreadRing>>) {
    let ring = registered.get_ref();
    std::future::poll_fn(|context| {
        ring.completion_task.register(context.waker());
        while let Poll::Ready(ready) = registered.poll_read_ready(context) {
            let Ok(mut ready) = ready else { return Poll::Ready(()) };
            ready.clear_ready();
        }
        ring.flush_or_retry();
        // Only a full queue overflows, and a system call moves the overflow into the queue.
        while ring.drain() >= COMPLETION_ENTRIES as usize {
            ring.enter();
        }
        let is_finished =
            ring.is_retired.load(Ordering::SeqCst) && ring.in_flight.load(Ordering::SeqCst) == 0;
        if is_finished { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

impl ThreadRing {
    /// Calls `io_uring_enter`, which any thread may do. Returns whether the kernel took an entry.
    fn enter(&self) -> bool {
        #[cfg(test)]
        super::null_disk::count_system_call();
        let submitted = self.ring.submit().unwrap_or(0);
        self.queued.fetch_sub(submitted as isize, Ordering::SeqCst);
        submitted > 0
    }

    /// Submits the queued entries. Returns false if some may be left.
    fn flush(&self) -> bool {
        while self.queued.load(Ordering::SeqCst) > 0 {
            if !self.enter() {
                return false;
            }
        }
        true
    }

    /// Retries in the background, because no later batch may come to take the entries along.
    fn flush_or_retry(self: &Arc<Self>) {
        if self.flush() {
            return;
        }
        let ring = Arc::clone(self);
        tokio::spawn(async move {
            while !ring.flush() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
    }

    /// Completes requests until the completion queue is empty, and returns their number.
    fn drain(&self) -> usize {
        // SAFETY: only the ring's completion task calls this function.
        let mut queue = unsafe { self.ring.completion_shared() };
        let mut completed = 0;
        while !queue.is_empty() {
            for entry in &mut queue {
                // SAFETY: each entry was made by `Ticket::into_entry`, and completes once.
                unsafe { Ticket::from_user_data(entry.user_data()) }.complete_with(entry.result());
                completed += 1;
            }
            queue.sync();
        }
        self.in_flight.fetch_sub(completed, Ordering::SeqCst);
        completed
    }
}

impl AsRawFd for ThreadRing {
    fn as_raw_fd(&self) -> RawFd {
        self.ring.as_raw_fd()
    }
}
