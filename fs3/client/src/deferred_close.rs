//! Deferred closes: the sessions of closed files are ended later, many per transaction.
//!
//! No program waits for a session to end. But one transaction per close would take half of the
//! metadata server's disk throughput when a program creates many files. A recall makes this client
//! end the file's sessions first.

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

#[derive(Default)]
struct Queue {
    /// Includes the batch in flight.
    opened: Vec<Opened>,
    is_sending: bool,
}

impl DeferredCloses {
    pub(crate) fn new(connection: Arc<Connection>) -> Arc<Self> {
        Arc::new(Self { connection, queue: Mutex::default(), expedite: Notify::new(), done: Notify::new() })
    }

    /// Queues the session of a closed file that has no dirty attributes.
    pub(crate) fn add(self: &Arc<Self>, inode_id: u64, session: u64) {
        let mut queue = lock(&self.queue);
        queue.opened.push(Opened { inode_id, session });
        if queue.opened.len() == BATCH_SIZE {
            self.expedite();
        }
        if !std::mem::replace(&mut queue.is_sending, true) {
            self.connection.spawn(self.clone().send_batches());
        }
    }

    /// Sends the queued closes without further delay.
    pub(crate) fn expedite(&self) {
        self.expedite.notify_one();
    }

    /// As [`DeferredCloses::expedite`], if the file has a queued close.
    pub(crate) fn expedite_for(&self, inode: u64) {
        if lock(&self.queue).opened.iter().any(|opened| opened.inode_id == inode) {
            self.expedite();
        }
    }

    /// Waits until the file has no queued close.
    pub(crate) async fn flush_inode(&self, inode: u64) {
        self.wait_until(|queue| queue.opened.iter().all(|opened| opened.inode_id != inode)).await;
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
            let batch: Vec<Opened> = lock(&self.queue).opened.iter().take(BATCH_SIZE).copied().collect();
            let request = |caller| EndSessionsRequest { caller: Some(caller), opened: batch.clone() };
            let ended = self.connection.change("closing files", method::END_SESSIONS, request).await;
            if let Err(error) = ended.map(|EndSessionsReply {}| ()) {
                tracing::warn!(files = batch.len(), %error, "cannot close file sessions; the metadata server keeps the files open until this client \
                     exits");
            }
            let mut queue = lock(&self.queue);
            queue.opened.drain(..batch.len());
            is_sending = !queue.opened.is_empty();
            queue.is_sending = is_sending;
            drop(queue);
            self.done.notify_waiters();
        }
    }
}
