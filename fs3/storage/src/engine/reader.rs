//! Reads: many at once, beside the engine's thread.

use super::batch::{BlockRead, finish_round, leaf_bytes, start_round};
use super::buffer::{AlignedBuf, Payload, Spare};
use super::core::Core;
use super::disk::Disk;
use super::pieces::Room;
use super::submission::{Source, Submission, Ticket};
use super::thread_ring;
use crate::meter::{self, Meter};
use firefly_types::lock;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::thread::JoinHandle;

/// Threads that each volume adds to its disk's pool where io_uring is refused.
const THREADS: usize = 16;
const MAX_THREADS_PER_DISK: usize = 64;

/// By [`Disk::id`]. Each disk has its own threads, so that a hung disk does not stall the others.
static DISK_POOLS: Mutex<BTreeMap<u64, Weak<DiskPool>>> = Mutex::new(BTreeMap::new());

thread_local! {
    static SPARE: RefCell<Spare> = RefCell::default();
}

/// A buffer of at least `len` bytes from the calling thread's spare buffers.
pub(super) fn take_buffer(len: usize) -> AlignedBuf {
    SPARE.with_borrow_mut(|spare| spare.take(len.next_power_of_two()))
}

pub(super) fn recycle(buffer: AlignedBuf) {
    SPARE.with_borrow_mut(|spare| spare.put(buffer));
}

/// Reads from one disk.
pub(super) struct Reader {
    disk: Arc<dyn Disk>,
    /// Present if the disk cannot be read with io_uring.
    pool: Option<Arc<DiskPool>>,
}

impl Reader {
    /// Starts its threads. `refuse` does as if the kernel had no io_uring.
    pub(super) fn start(disk: Arc<dyn Disk>, name: &str, refuse: bool) -> io::Result<Self> {
        let log = |error: &io::Error| {
            tracing::info!(%error, "io_uring is unavailable: using a thread pool for reads");
        };
        if disk.file().is_some() && !refuse && thread_ring::probe().inspect_err(log).is_ok() {
            return Ok(Self { disk, pool: None });
        }
        let pool = if disk.file().is_some() { DiskPool::of(disk.id()) } else { Arc::default() };
        pool.grow(name)?;
        Ok(Self { disk, pool: Some(pool) })
    }

    /// Whether io_uring is used.
    pub(super) fn is_ring(&self) -> bool {
        self.pool.is_none()
    }
}

/// The reader threads of all volumes on one disk. They end with the last volume.
#[derive(Default)]
struct DiskPool {
    queue: Arc<Pool>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl DiskPool {
    fn of(disk_id: u64) -> Arc<Self> {
        let mut pools = lock(&DISK_POOLS);
        let pool = pools.get(&disk_id).and_then(Weak::upgrade).unwrap_or_default();
        pools.insert(disk_id, Arc::downgrade(&pool));
        pool
    }

    fn grow(&self, name: &str) -> io::Result<()> {
        let mut threads = lock(&self.threads);
        for number in (threads.len()..MAX_THREADS_PER_DISK).take(THREADS) {
            let queue = Arc::clone(&self.queue);
            let builder = std::thread::Builder::new().name(format!("{name} read {number}"));
            threads.push(builder.spawn(move || queue.run())?);
        }
        Ok(())
    }
}

impl Drop for DiskPool {
    fn drop(&mut self) {
        lock(&self.queue.jobs).1 = true;
        self.queue.wake.notify_all();
        for thread in lock(&self.threads).drain(..) {
            if thread.join().is_err() {
                tracing::error!("a reader thread panicked");
            }
        }
    }
}

/// One of the volumes that a batch reads from.
pub(crate) struct Volume<'a, B> {
    pub(super) core: &'a Core<B>,
    pub(super) reader: &'a Reader,
    pub(super) meter: Option<&'a Arc<Meter>>,
}

/// Carries out the unfinished reads into `room`, with one submission for each round. Each read records its own error.
/// It must run in a tokio runtime with I/O and timers.
///
/// Nothing is verified and no hole is filled unless `room` is [readable](Room::readable). Otherwise a read is valid only
/// if [`super::ReadPlan::needs_no_cpu`] holds afterwards.
pub(crate) async fn read_blocks<B: Payload, R: Room>(
    volumes: &[Volume<'_, B>],
    reads: &mut [BlockRead<'_>],
    room: R,
) -> R {
    // Boxed, so that the memory keeps its address if the room contains it.
    let mut memory = Box::new((room, None::<AlignedBuf>));
    while !reads.iter().all(BlockRead::is_done) {
        let (room, pages) = &mut *memory;
        let page_bytes = leaf_bytes(reads);
        *pages = (page_bytes > 0).then(|| take_buffer(page_bytes));
        let requests = start_round(reads, room, &mut pages.as_deref_mut().unwrap_or_default()[..page_bytes]);
        let source = |v: &Volume<'_, B>| Arc::clone(&v.reader.disk);
        let mut sources: Vec<_> =
            volumes.iter().map(|v| Source { disk: source(v), meter: v.meter, work_bytes: 0 }).collect();
        for read in reads.iter().filter(|read| read.has_data_in_flight()) {
            sources[read.volume].work_bytes += meter::work_bytes(read.range.len());
        }
        let start = |tickets: &mut dyn Iterator<Item = Ticket>| {
            thread_ring::submit(tickets.filter_map(|ticket| match &volumes[ticket.volume()].reader.pool {
                Some(pool) => {
                    pool.queue.push(ticket);
                    None
                }
                None => Some(ticket),
            }));
        };
        let submission;
        // SAFETY: the requests point into the room and the pages, which `memory` owns.
        (submission, memory) = unsafe { Submission::run(requests, sources, memory, start) }.await;
        let (room, pages) = &mut *memory;
        let loaded = finish_round(
            reads,
            &submission.requests,
            room,
            &pages.as_deref().unwrap_or_default()[..page_bytes],
        );
        for leaves in loaded.chunk_by(|a, b| a.volume == b.volume) {
            volumes[leaves[0].volume].core.cache_leaves(leaves);
        }
        pages.take().into_iter().for_each(recycle);
    }
    memory.0
}

/// Threads that read one after the other.
#[derive(Default)]
struct Pool {
    /// And whether to stop.
    jobs: Mutex<(VecDeque<Ticket>, bool)>,
    wake: Condvar,
}

impl Pool {
    fn push(&self, ticket: Ticket) {
        lock(&self.jobs).0.push_back(ticket);
        self.wake.notify_one();
    }

    fn run(&self) {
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
            job.read_blocking();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::file_disk::FileDisk;
    use super::*;

    #[test]
    fn the_targets_of_a_disk_share_its_reader_threads() {
        let dir = tempfile::tempdir().unwrap();
        let start = |number: usize| {
            let disk = FileDisk::open(&dir.path().join(number.to_string())).unwrap();
            Reader::start(Arc::new(disk), "t", true).unwrap().pool.unwrap()
        };
        let mut pools: Vec<_> = (0..24).map(start).collect();
        assert!(pools.iter().all(|pool| Arc::ptr_eq(pool, &pools[0])));
        pools.truncate(1);
        assert_eq!(lock(&pools[0].threads).len(), MAX_THREADS_PER_DISK);
        assert!(!lock(&pools[0].queue.jobs).1, "the last target keeps the threads");

        let other = DiskPool::of(0);
        other.grow("t").unwrap();
        let queue = Arc::downgrade(&other.queue);
        drop(other);
        assert_eq!(queue.strong_count(), 0, "another disk has its own threads, which have ended");
    }
}
