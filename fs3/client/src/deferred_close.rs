//! Deferred closes: the sessions of closed files are ended later, many per transaction.
//!
//! No program waits for a session to end. But one transaction per close would take half of the
//! metadata server's disk throughput when a program creates many files. A recall makes this client
//! end the file's sessions first.
//!
//! Until its batch is due, a write session can serve the next open. That saves a commit for each line of a reopened log.

use crate::connection::Connection;
use firefly_proto::meta::{EndSessionsReply, EndSessionsRequest, Opened};
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// How long closes accumulate, unless a caller is waiting or the batch is full. It is long compared
/// with a create, because each request costs the server a disk sync.
const BATCH_DELAY: Duration = Duration::from_millis(50);

/// Sessions per request.
const BATCH_SIZE: usize = 256;

pub(crate) struct DeferredCloses {
    connection: Arc<Connection>,
    queue: Mutex<Queue>,
    /// Cuts [`BATCH_DELAY`] short. A notification is kept until the sender sees it.
    expedite: Notify,
    done: Notify,
}

/// The state of an open file, which a reusable session keeps alive.
pub(crate) type Retained = Arc<dyn Send + Sync>;

#[derive(Default)]
struct Queue {
    /// Includes the batch in flight.
    opened: Vec<(Opened, Option<Retained>)>,
    /// So many of the first are in flight or awaited.
    due: usize,
    is_sending: bool,
}

impl DeferredCloses {
    pub(crate) fn new(connection: Arc<Connection>) -> Arc<Self> {
        Arc::new(Self { connection, queue: Mutex::default(), expedite: Notify::new(), done: Notify::new() })
    }

    /// Queues the session of a closed file that has no dirty attributes.
    pub(crate) fn add(self: &Arc<Self>, inode_id: u64, session: u64, file: Option<Retained>) {
        let mut queue = lock(&self.queue);
        queue.opened.push((Opened { inode_id, session }, file));
        if queue.opened.len() == BATCH_SIZE {
            self.expedite.notify_one();
        }
        if !std::mem::replace(&mut queue.is_sending, true) {
            self.connection.spawn(self.clone().send_batches());
        }
    }

    /// Takes a reusable session of the file out of the queue. The caller has a reference to the file's state.
    pub(crate) fn reuse(&self, inode: u64) -> Option<u64> {
        let mut queue = lock(&self.queue);
        let at =
            queue.opened.iter().rposition(|(opened, file)| opened.inode_id == inode && file.is_some())?;
        (at >= queue.due).then(|| queue.opened.remove(at).0.session)
    }

    /// Sends the queued closes without further delay.
    pub(crate) fn expedite(&self) {
        let mut queue = lock(&self.queue);
        queue.due = queue.opened.len();
        self.expedite.notify_one();
    }

    /// As [`DeferredCloses::expedite`], if the file has a queued close.
    pub(crate) fn expedite_for(&self, inode: u64) {
        if lock(&self.queue).opened.iter().any(|(opened, _)| opened.inode_id == inode) {
            self.expedite();
        }
    }

    /// Waits until the file has no queued close.
    pub(crate) async fn flush_inode(&self, inode: u64) {
        self.wait_until(|queue| queue.opened.iter().all(|(opened, _)| opened.inode_id != inode)).await;
    }

    /// Waits until the queue is empty.
    pub(crate) async fn flush(&self) {
        self.wait_until(|queue| queue.opened.is_empty()).await;
    }

    async fn wait_until(&self, condition: impl Fn(&Queue) -> bool) {
        loop {
            let done = self.done.notified();
            if condition(&lock(&self.queue)) {
                return;
            }
            self.expedite();
            done.await;
        }
    }

    /// Sends batches until the queue is empty.
    async fn send_batches(self: Arc<Self>) {
        let mut is_sending = true;
        while is_sending {
            if lock(&self.queue).opened.len() < BATCH_SIZE {
                let _ = tokio::time::timeout(BATCH_DELAY, self.expedite.notified()).await;
            }
            let batch: Vec<Opened> = {
                let mut queue = lock(&self.queue);
                queue.due = queue.opened.len();
                queue.opened.iter().take(BATCH_SIZE).map(|(opened, _)| *opened).collect()
            };
            let request = |caller| EndSessionsRequest { caller: Some(caller), opened: batch.clone() };
            let end = self.connection.change("closing files", method::END_SESSIONS, request);
            if !batch.is_empty()
                && let Err(error) = end.await.map(|EndSessionsReply {}| ())
            {
                tracing::warn!(files = batch.len(), %error, "cannot close file sessions; the metadata server keeps the files open until this client \
                     exits");
            }
            let mut queue = lock(&self.queue);
            let _dropped_without_lock: Vec<_> = queue.opened.drain(..batch.len()).collect();
            queue.due -= batch.len();
            is_sending = !queue.opened.is_empty();
            queue.is_sending = is_sending;
            drop(queue);
            self.done.notify_waiters();
        }
    }
}
