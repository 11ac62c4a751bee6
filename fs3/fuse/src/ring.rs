//! The mount's side of one program's ring.
//!
//! The program can write anything to the shared memory at any time. So each value is copied out
//! once and then validated, and the mount keeps its state in private memory. A program's I/O in
//! flight is limited by the size of its ring, and the mount never waits for the program.
//!
//! A ring is served on one [shard](fs3_client::ClientShard), if the mount has any. Batches of small reads stay there.

use crate::attr::errno;
use crate::batch_split::split;
use crate::fs::Core;
use crate::handles::Opened;
use crate::kernel::{Errno, RING_READ, RING_WRITE};
use crate::outage::not_fenced;
use crate::read_queue::MAX_BATCHED_READ_BYTES;
use firefly_metrics::Call;
use firefly_types::costs::{self, Cost};
use firefly_types::lock;
use fs3_client::cancel::{Requester, on_behalf_of};
use fs3_client::{Durability, ExternalMemory, FileRange, FsError, Placement, RangeSink, UnixSocket};
use fs3ring::layout::{Completion, MAX_IO_BYTES, READ, Submission, WRITE};
use fs3ring::memory::Shared;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags};
use std::collections::{BTreeMap, HashSet};
use std::io::IoSlice;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::io::unix::AsyncFd;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Sequential reads of at least this size get read-ahead, which costs a copy.
const MIN_READ_AHEAD_BYTES: u64 = 128 << 10;

/// A program with so many bytes in flight reads ahead by itself.
const DEEP_QUEUE_BYTES: u64 = 4 << 20;

/// Charged per request in addition to its length, to limit the number of empty requests in flight.
const REQUEST_OVERHEAD_BYTES: u64 = 4096;

pub(crate) struct Ring {
    shared: Arc<Shared>,
    /// The data area. Calls that were abandoned keep it mapped.
    memory: ExternalMemory,
    pub(crate) stream: UnixSocket,
    pub(crate) user: u32,
    /// The program's process ID, or 0.
    pub(crate) pid: u32,
    /// Readable when the program has exited; its children may keep the socket open. `None`: the
    /// process is not visible from here.
    process: Option<AsyncFd<OwnedFd>>,
    /// The file handles that the program has registered.
    files: Mutex<HashSet<u64>>,
    completed: Mutex<u32>,
    /// Bytes that may be in flight.
    budget: Arc<Semaphore>,
}

#[derive(Clone)]
struct RegisteredFile {
    opened: Arc<Opened>,
    has_unconfirmed_lock: bool,
}

/// A validated read or write.
struct CheckedRequest {
    file: Arc<Opened>,
    submission: Submission,
}

fn completion(submission: &Submission, result: Result<usize, Errno>) -> Completion {
    let result = result.map_or_else(|errno| -i64::from(errno.code()), |bytes| bytes as i64);
    Completion { tag: submission.tag, result }
}

impl CheckedRequest {
    fn read_completion(&self, result: Result<usize, FsError>) -> Completion {
        let Submission { offset, length, .. } = self.submission;
        let result = result.map_err(|error| {
            tracing::warn!(inode = self.file.inode_id(), offset, length, %error, "read failed");
            errno(&error)
        });
        completion(&self.submission, result)
    }
}

/// The destination of a batch of reads. It copies the replies that the transport has not placed, and posts completions.
struct BatchSink<'a> {
    ring: &'a Ring,
    core: &'a Core,
    requests: &'a [CheckedRequest],
    arrived: Instant,
    /// The budget of the requests that are not complete.
    budget: OwnedSemaphorePermit,
    done: Vec<Completion>,
    /// The budget of the requests in `done`.
    done_cost: u64,
}

impl RangeSink for BatchSink<'_> {
    fn write(&mut self, range: usize, at: usize, bytes: &[u8]) {
        self.ring.put(&self.requests[range].submission, at, bytes);
    }

    fn complete(&mut self, range: usize, result: Result<usize, FsError>) {
        let request = &self.requests[range];
        self.done.push(request.read_completion(result));
        self.done_cost += REQUEST_OVERHEAD_BYTES + request.submission.length;
    }

    fn flush(&mut self) {
        if self.done.is_empty() {
            return;
        }
        // First, because the program may reuse these buffers while the rest of the batch is in flight.
        drop(self.budget.split(std::mem::take(&mut self.done_cost) as usize));
        count(self.core, self.ring, READ, self.arrived, &self.done);
        self.ring.complete(self.done.drain(..));
    }

    fn placement(&self) -> Option<Placement> {
        let positions =
            self.requests.iter().map(|request| request.submission.buffer_offset as usize).collect();
        Some(Placement { memory: self.ring.memory.clone(), positions })
    }
}

/// Records metrics for requests that arrived together.
fn count(core: &Core, ring: &Ring, kind: u64, arrived: Instant, done: &[Completion]) {
    let Some(kernel) = core.notifier() else { return };
    let took = arrived.elapsed();
    let call = |Completion { result, .. }: &Completion| {
        let failed = i32::try_from(-result).is_ok_and(|errno| errno > 0 && Errno::from_i32(errno).is_fault());
        if failed {
            kernel.failed().record(ring.pid);
        }
        let bytes = u64::try_from(*result).unwrap_or(0);
        let (received, sent) = if kind == WRITE { (bytes, 0) } else { (0, bytes) };
        Call { took, failed, received, sent }
    };
    kernel.calls().ended_together(
        if kind == WRITE { RING_WRITE } else { RING_READ },
        took,
        done.iter().map(call),
    );
}

impl Requester for Ring {
    fn has_ended(&self) -> bool {
        self.has_exited()
    }
}

impl Ring {
    pub(crate) fn new(shared: Shared, stream: UnixSocket, user: u32, process: Option<i32>) -> Self {
        let pid = process.unwrap_or(0).cast_unsigned();
        let process = process.and_then(Pid::from_raw);
        let process =
            process.and_then(|process| rustix::process::pidfd_open(process, PidfdFlags::empty()).ok());
        let layout = shared.layout();
        let budget = layout.data().len() as u64 + u64::from(layout.entries()) * REQUEST_OVERHEAD_BYTES;
        let (shared, bytes) = (Arc::new(shared), layout.data().len());
        // SAFETY: the mapping lasts as long as `shared`, and its size is sealed. The mount only copies and sums its bytes.
        let memory = unsafe { ExternalMemory::new(shared.data(0, bytes), bytes, shared.clone()) };
        Self {
            shared,
            memory,
            stream,
            user,
            pid,
            // SAFETY: the descriptor is open, and `AsyncFd` owns it.
            process: process.and_then(|process| unsafe { AsyncFd::register(process) }.ok()),
            files: Mutex::default(),
            completed: Mutex::default(),
            budget: Arc::new(Semaphore::new(budget as usize)),
        }
    }

    /// The size of the data area.
    pub(crate) fn bytes(&self) -> u64 {
        self.shared.layout().data().len() as u64
    }

    fn max_cost(&self) -> u64 {
        self.bytes() + u64::from(self.shared.layout().entries()) * REQUEST_OVERHEAD_BYTES
    }

    pub(crate) fn is_busy(&self) -> bool {
        (self.budget.available_permits() as u64) < self.max_cost()
    }

    pub(crate) fn has_exited(&self) -> bool {
        self.process.as_ref().is_some_and(|process| {
            poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
        })
    }

    /// Waits until no request is in flight.
    pub(crate) async fn drained(&self) {
        drop(self.budget.acquire_many(self.max_cost() as u32).await);
    }

    /// Registers an open file. Occasionally prunes the others with `is_open`.
    pub(crate) fn admit(&self, file: u64, is_open: impl Fn(u64) -> bool) {
        let mut files = lock(&self.files);
        if files.len() == files.capacity() {
            files.retain(|file| is_open(*file));
        }
        files.insert(file);
    }

    /// Serves submissions until the program exits or closes the ring.
    pub(crate) async fn serve(self: &Arc<Self>, core: &Arc<Core>) {
        let entries = self.shared.layout().entries();
        let max_cost = self.max_cost();
        let (mut taken, mut previous) = (0_u32, None);
        loop {
            let new = self.shared.submitted().wrapping_sub(taken);
            if new == 0 {
                if !self.sleep(taken).await {
                    return;
                }
                continue;
            }
            if new > entries {
                return tracing::warn!(
                    user = self.user,
                    "closing a ring: its program submitted more requests than the ring has entries"
                );
            }
            let (mut batch, mut cost) = (Vec::with_capacity(new as usize), 0);
            for _ in 0..new {
                let submission = self.shared.submission(taken);
                let costs = REQUEST_OVERHEAD_BYTES + submission.length.min(self.bytes());
                if cost + costs > max_cost {
                    break;
                }
                cost += costs;
                taken = taken.wrapping_add(1);
                batch.push(submission);
            }
            // This blocks only if the program uses one buffer for several requests at once.
            let Ok(budget) = self.budget.clone().acquire_many_owned(cost as u32).await else { return };
            let is_shallow = max_cost - (self.budget.available_permits() as u64) < DEEP_QUEUE_BYTES;
            self.begin(core, batch, budget, |submission| {
                let &Submission { file, offset, length, .. } = submission;
                let is_sequential =
                    previous.replace((file, offset.saturating_add(length))) == Some((file, offset));
                is_sequential && is_shallow && length >= MIN_READ_AHEAD_BYTES
            });
        }
    }

    /// Sleeps until there are more than `taken` submissions; it may wake spuriously. False: the
    /// program is gone.
    async fn sleep(&self, taken: u32) -> bool {
        self.shared.sleeps(true);
        let is_alive = self.shared.submitted() != taken || self.woken().await;
        self.shared.sleeps(false);
        is_alive
    }

    async fn woken(&self) -> bool {
        let exited = async {
            match &self.process {
                Some(process) => drop(process.readable().await),
                None => std::future::pending().await,
            }
        };
        let mut wakeups = [0; 256];
        tokio::select! {
            read = self.stream.read(&mut wakeups) => read.is_ok_and(|bytes| bytes > 0),
            () = exited => false,
        }
    }

    /// Validates a submission and returns its file. `files` caches the lookups of one batch.
    fn check(
        &self,
        core: &Core,
        submission: &Submission,
        files: &mut BTreeMap<u64, Option<RegisteredFile>>,
    ) -> Result<RegisteredFile, Errno> {
        let &Submission { kind, file, buffer_offset, length, .. } = submission;
        if kind != READ && kind != WRITE {
            return Err(Errno::EOPNOTSUPP);
        }
        if length > MAX_IO_BYTES || buffer_offset.checked_add(length).is_none_or(|end| end > self.bytes()) {
            return Err(Errno::EINVAL);
        }
        let registered = files.entry(file).or_insert_with(|| {
            let is_registered = lock(&self.files).contains(&file);
            let opened = if is_registered { core.files.get(file) } else { None }?;
            let has_unconfirmed_lock = core.locks.unconfirmed_session(opened.inode_id(), file).is_some();
            Some(RegisteredFile { opened, has_unconfirmed_lock })
        });
        let is_permitted =
            |file: &RegisteredFile| if kind == WRITE { file.opened.writable() } else { file.opened.may_read };
        registered.clone().filter(is_permitted).ok_or(Errno::EBADF)
    }

    /// Starts the requests. Reads are batched. Writes, reads for which `reads_ahead` holds, and I/O
    /// that must wait for a lock session run separately.
    fn begin(
        self: &Arc<Self>,
        core: &Arc<Core>,
        batch: Vec<Submission>,
        mut budget: OwnedSemaphorePermit,
        mut reads_ahead: impl FnMut(&Submission) -> bool,
    ) {
        let (mut batched, mut refused) = (Vec::with_capacity(batch.len()), Vec::new());
        let (arrived, mut files) = (Instant::now(), BTreeMap::new());
        for submission in batch {
            let RegisteredFile { opened, has_unconfirmed_lock } =
                match self.check(core, &submission, &mut files) {
                    Ok(file) => file,
                    Err(errno) => {
                        refused.push(completion(&submission, Err(errno)));
                        continue;
                    }
                };
            let request = CheckedRequest { file: opened, submission };
            if submission.kind == READ && !reads_ahead(&submission) && !has_unconfirmed_lock {
                batched.push(request);
                continue;
            }
            let (ring, on, budget) = (
                self.clone(),
                core.clone(),
                budget.split((REQUEST_OVERHEAD_BYTES + submission.length) as usize),
            );
            core.run(on_behalf_of(self.clone(), async move {
                let kind = request.submission.kind;
                let done = match kind {
                    WRITE => ring.write(&on, &request).await,
                    _ => ring.read_one(&on, &request).await,
                };
                drop(budget);
                count(&on, &ring, kind, arrived, &[done]);
                ring.complete([done]);
            }));
        }
        if !refused.is_empty() {
            self.complete(refused);
        }
        self.begin_reads(core, batched, arrived, budget);
    }

    /// Starts batched reads. The cost of a large read is in its bytes, so those go to several threads.
    fn begin_reads(
        self: &Arc<Self>,
        core: &Arc<Core>,
        reads: Vec<CheckedRequest>,
        arrived: Instant,
        mut budget: OwnedSemaphorePermit,
    ) {
        let (lengths, workers) = (reads.iter().map(|read| read.submission.length), core.workers());
        let is_small = lengths.clone().all(|length| length <= MAX_BATCHED_READ_BYTES.into());
        let parts = split(lengths, workers + usize::from(core.is_on_shard()));
        // Other rings share the shard, so it takes large reads only when each worker has a part.
        let (uses_shard, mut reads) = (is_small || parts.len() > workers, reads.into_iter());
        for (nth, count) in parts.into_iter().enumerate() {
            let part: Vec<_> = reads.by_ref().take(count).collect();
            let cost: u64 = part.iter().map(|read| REQUEST_OVERHEAD_BYTES + read.submission.length).sum();
            let budget = budget.split(cost as usize).expect("the budget covers each valid request");
            let (ring, on) = (self.clone(), core.clone());
            let task = async move { ring.read_batch(&on, &part, arrived, budget).await };
            let task = on_behalf_of(self.clone(), task);
            if nth == 0 && uses_shard { core.run_on_shard(task) } else { core.run(task) }
        }
    }

    /// Copies bytes to position `at` of a read's buffer.
    fn put(&self, read: &Submission, at: usize, bytes: &[u8]) {
        costs::count(Cost::CopiedByte, bytes.len());
        self.memory.write(read.buffer_offset as usize + at, bytes);
    }

    async fn read_one(&self, core: &Core, request: &CheckedRequest) -> Completion {
        let CheckedRequest { file, submission } = request;
        let &Submission { offset, length, .. } = submission;
        if !core.locks_are_valid(file.inode_id(), submission.file).await {
            return completion(submission, Err(Errno::EIO));
        }
        let mut put = |at: usize, bytes: &[u8]| self.put(submission, at, bytes);
        request.read_completion(file.read_into(offset, length as usize, true, &mut put).await)
    }

    async fn write(&self, core: &Core, request: &CheckedRequest) -> Completion {
        let CheckedRequest { file, submission } = request;
        let &Submission { offset, buffer_offset, length, .. } = submission;
        let (id, unfenced) = (file.inode_id(), not_fenced(file.clone()));
        if !core.locks_are_valid(id, submission.file).await || (!file.appends && unfenced.await.is_err()) {
            return completion(submission, Err(Errno::EIO));
        }
        let data = self.memory.payload(buffer_offset as usize..(buffer_offset + length) as usize);
        // Clear the set-user-ID bit, as the kernel does for unprivileged writers.
        if self.user != 0
            && let Err(error) = core.drop_privilege(file).await
        {
            return completion(submission, Err(errno(&error)));
        }
        // The kernel first writes back the pages that a shared mapping has changed. Later they would undo this write.
        if core.mappings.may_have_dirty_pages(id) {
            core.drop_page_range(id, if file.appends { file.length() } else { offset }, length).await;
            core.mappings.merged(id).await;
        }
        let _writing = core.changing(id);
        let written = match file.appends {
            true => file.append(&data, Durability::Direct).await,
            false => file.write_buf(offset, &data, Durability::Direct).await.map(|()| offset),
        };
        // The page cache may hold the old data. A failed append may have written anywhere.
        match written {
            Ok(offset) => core.drop_page_range(id, offset, length).await,
            Err(_) => core.drop_pages(id).await,
        }
        completion(
            submission,
            match written {
                Ok(_) => Ok(data.len()),
                Err(error) => {
                    tracing::warn!(inode = id, offset, length, %error, "write failed");
                    Err(errno(&error))
                }
            },
        )
    }

    async fn read_batch(
        &self,
        core: &Core,
        requests: &[CheckedRequest],
        arrived: Instant,
        budget: OwnedSemaphorePermit,
    ) {
        let ranges = requests.iter().map(|CheckedRequest { file, submission }| FileRange {
            file,
            offset: submission.offset,
            len: submission.length as usize,
        });
        let ranges: Vec<FileRange<'_>> = ranges.collect();
        let done = Vec::with_capacity(requests.len());
        let mut sink = BatchSink { ring: self, core, requests, arrived, budget, done, done_cost: 0 };
        core.fs.read_ranges_into(&ranges, &mut sink).await;
    }

    /// Posts completions, and wakes the program if it waits for them.
    fn complete(&self, done: impl IntoIterator<Item = Completion>) {
        let mut completed = lock(&self.completed);
        for completion in done {
            self.shared.set_completion(*completed, completion);
            *completed = completed.wrapping_add(1);
        }
        if self.shared.complete(*completed) {
            // A full socket already wakes the program.
            let _ = self.stream.try_write(&[IoSlice::new(&[1])]);
        }
    }
}
