//! Reads: many at once, beside the engine's thread.

use super::BLOCK_BYTES;
use super::buffer::{AlignedBuf, Arena, Spare};
use super::disk::Disk;
use super::pieces::{Pieces, Waste};
use super::ring;
use firefly_types::lock;
use io_uring::{IoUring, squeue, types};
use rustix::event::EventfdFlags;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;

/// Threads that read where io_uring is refused.
const THREADS: usize = 16;
/// Reads that wait for each other at most: more would leave the disk idle meanwhile.
const TOGETHER: usize = 8;

/// A buffer that was filled, or not.
pub(super) type Filled = (AlignedBuf, io::Result<()>);

struct Job {
    offset: u64,
    work: Work,
}

/// What is to be filled, and who waits for it. Fields are dropped in order: who hears of the end finds
/// nobody else at the memory.
enum Work {
    Buffer(AlignedBuf, oneshot::Sender<Filled>),
    Pieces(Pieces, oneshot::Sender<io::Result<()>>),
}

impl Job {
    /// The request of the kernel. It goes before the job does.
    fn entry(&mut self, arena: Option<&Arc<Arena>>) -> squeue::Entry {
        #[cfg(test)]
        if super::null_disk::is_enabled() {
            return io_uring::opcode::Nop::new().build();
        }
        match &mut self.work {
            Work::Buffer(buf, _) => ring::entry(buf, self.offset, false, arena),
            Work::Pieces(pieces, _) => ring::scatter(pieces, self.offset),
        }
    }

    /// Says how it went: as the kernel says in `completed`, or by reading here and now.
    fn end<D: Disk + ?Sized>(self, completed: Option<i32>, disk: &D) {
        let outcome = |wanted| completed.and_then(|result| ring::outcome(result, wanted));
        #[cfg(test)]
        let outcome = |wanted| if super::null_disk::is_enabled() { Some(Ok(())) } else { outcome(wanted) };
        // Nobody may wait any more.
        match self.work {
            Work::Buffer(mut buf, done) => {
                let result = outcome(buf.len()).unwrap_or_else(|| disk.read(self.offset, &mut buf));
                let _ = done.send((buf, result));
            }
            Work::Pieces(pieces, done) => {
                let result = outcome(pieces.bytes()).unwrap_or_else(|| pieces.read(disk, self.offset));
                drop(pieces);
                let _ = done.send(result);
            }
        }
    }
}

/// Reads from one disk.
pub(super) struct Reader {
    way: Way,
    arena: Arc<Arena>,
    spare: Mutex<Spare>,
    /// For blocks that nobody wants.
    pub(super) waste: Arc<Waste>,
    threads: Vec<JoinHandle<()>>,
}

enum Way {
    Ring(Arc<Shared>),
    Threads(Arc<Pool>),
}

impl Reader {
    /// Starts its threads. `refuse` does as if the kernel had no io_uring.
    pub(super) fn start<D: Disk>(disk: Arc<D>, name: &str, refuse: bool) -> io::Result<Self> {
        let arena = Arena::new(ring::DEPTH as usize);
        let made = match disk.file() {
            Some(file) if !refuse => ring::make(file, &arena)
                .and_then(|(ring, registered)| {
                    let arena = registered.then(|| Arc::clone(&arena));
                    Shared::new(ring, arena, Arc::clone(&disk) as Arc<dyn Disk>)
                })
                .inspect_err(
                    |error| tracing::info!(%error, "io_uring is unavailable: using a thread pool for reads"),
                )
                .ok(),
            _ => None,
        };
        let spawn = |number: usize, work: Box<dyn FnOnce() + Send>| {
            std::thread::Builder::new().name(format!("{name} read {number}")).spawn(work)
        };
        let spare = Mutex::default();
        let (way, threads) = match made {
            Some(shared) => (Way::Ring(Arc::new(shared)), Vec::new()),
            None => {
                let pool = Arc::new(Pool::default());
                let threads = (0..THREADS)
                    .map(|number| {
                        let (pool, disk) = (Arc::clone(&pool), Arc::clone(&disk));
                        spawn(number, Box::new(move || pool.run(&*disk)))
                    })
                    .collect::<io::Result<Vec<_>>>()?;
                (Way::Threads(pool), threads)
            }
        };
        Ok(Self { way, arena, spare, waste: Waste::new(), threads })
    }

    /// Whether io_uring is used.
    pub(super) fn is_ring(&self) -> bool {
        matches!(self.way, Way::Ring(_))
    }

    /// A buffer for a read.
    pub(super) fn buffer(&self, len: usize) -> AlignedBuf {
        match (len == BLOCK_BYTES).then(|| self.arena.take()).flatten() {
            Some(buf) => buf,
            None => lock(&self.spare).take(len),
        }
    }

    /// Takes a buffer back for a later read.
    pub(super) fn recycle(&self, buf: AlignedBuf) {
        lock(&self.spare).put(buf);
    }

    /// Fills buffers from these offsets, all at once. Returns when the disk has been asked.
    pub(super) async fn read(&self, wanted: Vec<(u64, AlignedBuf)>) -> Vec<oneshot::Receiver<Filled>> {
        self.ask(wanted, Work::Buffer).await
    }

    /// The same, with each block where it belongs.
    pub(super) async fn place(&self, wanted: Vec<(u64, Pieces)>) -> Vec<oneshot::Receiver<io::Result<()>>> {
        self.ask(wanted, Work::Pieces).await
    }

    async fn ask<T, R>(
        &self,
        wanted: Vec<(u64, T)>,
        work: fn(T, oneshot::Sender<R>) -> Work,
    ) -> Vec<oneshot::Receiver<R>> {
        let mut receivers = Vec::with_capacity(wanted.len());
        let new = wanted.into_iter().map(|(offset, memory)| {
            let (done, receiver) = oneshot::channel();
            receivers.push(receiver);
            Job { offset, work: work(memory, done) }
        });
        let jobs: Vec<Job> = new.collect();
        match &self.way {
            Way::Ring(shared) => shared.start(jobs).await,
            Way::Threads(pool) => {
                lock(&pool.jobs).0.extend(jobs);
                pool.wake.notify_all();
            }
        }
        receivers
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        match &self.way {
            Way::Ring(shared) => shared.stop(),
            Way::Threads(pool) => {
                lock(&pool.jobs).1 = true;
                pool.wake.notify_all();
            }
        }
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a reader thread panicked");
            }
        }
    }
}

#[derive(Default)]
struct Jobs {
    in_flight: HashMap<u64, Job>,
    backlog: VecDeque<Job>,
    next: u64,
    stopping: bool,
}

/// A ring that any task submits to. A task of the callers' runtime takes its completions: a thread
/// that did would be woken for each, only to wake the task that waits for it.
struct Shared {
    /// First, so that it is dropped before the arena whose memory the kernel may use.
    ring: IoUring,
    /// If its memory is registered.
    arena: Option<Arc<Arena>>,
    /// Held while submitting and while taking completions.
    jobs: Mutex<Jobs>,
    /// Written to by the kernel with each completion.
    event: Arc<OwnedFd>,
    /// A task takes completions.
    attended: AtomicBool,
    /// What the kernel could not do in one go is done again here.
    disk: Arc<dyn Disk>,
}

impl Shared {
    fn new(ring: IoUring, arena: Option<Arc<Arena>>, disk: Arc<dyn Disk>) -> io::Result<Self> {
        let event = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        ring.submitter().register_eventfd(event.as_raw_fd())?;
        let (event, attended) = (Arc::new(event), AtomicBool::new(false));
        Ok(Self { ring, arena, jobs: Mutex::default(), event, attended, disk })
    }

    async fn start(self: &Arc<Self>, new: Vec<Job>) {
        {
            let mut jobs = lock(&self.jobs);
            if jobs.stopping {
                return;
            }
            jobs.backlog.extend(new);
            // Alone, it has nobody to wait for.
            if jobs.in_flight.is_empty() && jobs.backlog.len() == 1 || jobs.backlog.len() >= TOGETHER {
                self.submit(&mut jobs);
            }
        }
        Attendant::call(self);
        if !lock(&self.jobs).backlog.is_empty() {
            // Reads that were asked for together go to the disk together: its doorbell is what costs.
            tokio::task::yield_now().await;
            self.submit(&mut lock(&self.jobs));
        }
    }

    fn submit(&self, jobs: &mut Jobs) {
        let mut pushed = false;
        while jobs.in_flight.len() < ring::DEPTH as usize
            && let Some(mut job) = jobs.backlog.pop_front()
        {
            let entry = job.entry(self.arena.as_ref()).user_data(jobs.next);
            // SAFETY: only who holds the lock of `jobs` touches the submission queue; the buffer is
            // kept in `in_flight` until its completion has come. The queue has room for as many
            // entries as may be in flight, and each is submitted before the lock is given back.
            let push = unsafe { self.ring.submission_shared().push(&entry) };
            push.expect("the queue has room for all that may be in flight");
            jobs.in_flight.insert(jobs.next, job);
            jobs.next += 1;
            pushed = true;
        }
        #[cfg(test)]
        if pushed {
            super::null_disk::count_system_call();
        }
        if pushed && let Err(error) = self.ring.submit() {
            // Its entries stay in the queue and go with the next ones.
            tracing::warn!(%error, "cannot submit reads to io_uring; retrying with the next batch");
        }
    }

    /// Gives what has ended to those who wait for it.
    fn take_completions(&self) {
        let done: Vec<(Job, i32)> = {
            let mut jobs = lock(&self.jobs);
            // SAFETY: only who holds the lock of `jobs` touches the completion queue.
            let ended = unsafe { self.ring.completion_shared() };
            let done =
                ended.filter_map(|c| Some((jobs.in_flight.remove(&c.user_data())?, c.result()))).collect();
            self.submit(&mut jobs);
            done
        };
        for (job, result) in done {
            job.end(Some(result), &*self.disk);
        }
    }

    /// Ends the attendant, and returns when the kernel has no buffer any more.
    fn stop(&self) {
        {
            let mut jobs = lock(&self.jobs);
            jobs.stopping = true;
            jobs.backlog.clear();
        }
        let _ = rustix::io::write(&*self.event, &1u64.to_ne_bytes());
        while !lock(&self.jobs).in_flight.is_empty() {
            // The attendant may take the last one first: so not for ever.
            let time = types::Timespec::from(Duration::from_millis(5));
            let waited = self.ring.submitter().submit_with_args(1, &types::SubmitArgs::new().timespec(&time));
            if let Err(error) = ring::entered(waited) {
                tracing::error!(%error, "io_uring failed");
            }
            self.take_completions();
        }
    }
}

/// The task that takes completions. Ends with its runtime or the reader; the next read in another
/// runtime then calls another one.
struct Attendant(Arc<Shared>);

impl Attendant {
    fn call(shared: &Arc<Shared>) {
        if shared.attended.swap(true, Ordering::SeqCst) {
            return;
        }
        let me = Attendant(Arc::clone(shared));
        tokio::spawn(async move {
            if let Err(error) = me.attend().await {
                tracing::error!(%error, "the io_uring read completion task failed");
            }
        });
    }

    async fn attend(&self) -> io::Result<()> {
        let event = Arc::clone(&self.0.event);
        // SAFETY: what is registered holds the descriptor, so it stays open.
        let event = unsafe { AsyncFd::register_with_interest(event, Interest::READABLE) }?;
        // Some may have ended before the event was watched.
        self.0.take_completions();
        while !lock(&self.0.jobs).stopping {
            // Edge-triggered: each completion is news, though nobody reads the counter.
            event.readable().await?.clear_ready();
            self.0.take_completions();
        }
        Ok(())
    }
}

impl Drop for Attendant {
    fn drop(&mut self) {
        self.0.attended.store(false, Ordering::SeqCst);
    }
}

/// Threads that read one after the other.
#[derive(Default)]
struct Pool {
    /// And whether to stop.
    jobs: Mutex<(VecDeque<Job>, bool)>,
    wake: Condvar,
}

impl Pool {
    fn run<D: Disk + ?Sized>(&self, disk: &D) {
        loop {
            let job = {
                let mut jobs = lock(&self.jobs);
                loop {
                    if jobs.1 {
                        return;
                    }
                    match jobs.0.pop_front() {
                        Some(job) => break job,
                        None => jobs = self.wake.wait(jobs).unwrap_or_else(PoisonError::into_inner),
                    }
                }
            };
            job.end(None, disk);
        }
    }
}
