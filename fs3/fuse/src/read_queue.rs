//! Batches of small direct reads. The kernel sends each read of asynchronous I/O by itself, and a call to a server
//! costs more than a small read does.
//!
//! No read waits for a timer or for another read. A batch is what arrives until the runtime starts its task, so batches
//! grow only when the mount is short of CPU time. Each open file has its own queue, so a slow file delays no other.

use crate::attr::errno;
use crate::kernel::{ReplyData, Request};
use firefly_types::lock;
use fs3_client::cancel::{Requester, on_behalf_of};
use fs3_client::{File, FileRange, Fs3, FsError, RangeSink};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

/// Larger reads get a call each anyway.
pub(crate) const MAX_BATCHED_READ_BYTES: u32 = 64 << 10;

/// So many reads in flight start on the thread that has received them, which gives the lowest latency.
const MAX_SINGLE_READS: usize = 4;

pub(crate) struct QueuedRead {
    pub(crate) offset: u64,
    pub(crate) size: u32,
    pub(crate) request: Request,
    pub(crate) reply: ReplyData,
}

#[derive(Default)]
pub(crate) struct ReadQueue {
    /// Includes the queued reads.
    in_flight: AtomicUsize,
    queued: Mutex<Vec<QueuedRead>>,
}

/// The task that a new read needs.
pub(crate) enum Start {
    /// One for this read alone, which ends with [`ReadQueue::end`].
    Single(QueuedRead),
    /// One that calls [`ReadQueue::read_batch`].
    Batch,
    /// None: it has joined a batch.
    Nothing,
}

impl ReadQueue {
    pub(crate) fn add(&self, read: QueuedRead) -> Start {
        if self.in_flight.fetch_add(1, Relaxed) < MAX_SINGLE_READS {
            return Start::Single(read);
        }
        let mut queued = lock(&self.queued);
        queued.push(read);
        if queued.len() == 1 { Start::Batch } else { Start::Nothing }
    }

    /// Records that a read was answered.
    pub(crate) fn end(&self) {
        self.in_flight.fetch_sub(1, Relaxed);
    }

    /// Answers the queued reads, each as soon as it is complete.
    pub(crate) async fn read_batch(&self, fs: &Fs3, file: &File) {
        let reads = std::mem::take(&mut *lock(&self.queued));
        let range = |read: &QueuedRead| FileRange { file, offset: read.offset, len: read.size as usize };
        let ranges: Vec<_> = reads.iter().map(range).collect();
        let requests = Arc::new(Requests(reads.iter().map(|read| read.request.clone()).collect()));
        let reads = reads.into_iter().map(|read| Some((vec![0; read.size as usize], read))).collect();
        let mut replies = Replies { queue: self, inode: file.inode_id(), reads };
        on_behalf_of(requests, fs.read_ranges_into(&ranges, &mut replies)).await;
    }
}

/// The requests of a batch, which may come from several programs.
struct Requests(Vec<Request>);

impl Requester for Requests {
    fn has_ended(&self) -> bool {
        self.0.iter().all(Request::has_ended)
    }
}

/// The unanswered reads of a batch, with their data.
struct Replies<'a> {
    queue: &'a ReadQueue,
    inode: u64,
    reads: Vec<Option<(Vec<u8>, QueuedRead)>>,
}

impl RangeSink for Replies<'_> {
    fn write(&mut self, range: usize, at: usize, bytes: &[u8]) {
        if let Some((data, _)) = &mut self.reads[range] {
            data[at..at + bytes.len()].copy_from_slice(bytes);
        }
    }

    fn complete(&mut self, range: usize, result: Result<usize, FsError>) {
        let Some((data, QueuedRead { offset, size, reply, .. })) = self.reads[range].take() else { return };
        self.queue.end();
        match result {
            Ok(len) => reply.data(&data[..len]),
            Err(error) => {
                tracing::warn!(inode = self.inode, offset, size, %error, "read failed");
                reply.error(errno(&error));
            }
        }
    }
}
