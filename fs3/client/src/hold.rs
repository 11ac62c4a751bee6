//! What keeps the file of an open handle at the meta server.
//!
//! A file that is opened for reading has no session at first: the server remembers by itself for a
//! few seconds that it was opened, which is long enough for most readers and costs no durable
//! transaction. Handles that stay open get a session.

use crate::Credentials;
use crate::cache::OpenUnderLease;
use crate::cache::changes::Scope;
use crate::metaio::MetaIo;
use crate::parallel::all;
use firefly_proto::meta::{OpenReply, OpenRequest};
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use futures::FutureExt;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// One handle's hold.
pub(crate) enum Hold {
    /// The server's memory.
    Brief,
    /// A lease: the server hears of the handle before it removes the file.
    Lease { _open: OpenUnderLease },
    /// A session; 0 is none.
    Session(u64),
    /// The handle is closed.
    Ended,
}

/// Of the handle and of who opens its session.
pub(crate) type SharedHold = Arc<tokio::sync::Mutex<Hold>>;

struct Reader {
    since: Instant,
    inode: u64,
    hold: Weak<tokio::sync::Mutex<Hold>>,
}

/// Handles without a session, oldest first.
#[derive(Default)]
pub(crate) struct Readers(Mutex<VecDeque<Reader>>);

impl Readers {
    /// A file was opened without a session.
    pub(crate) fn add(&self, inode: u64, hold: &SharedHold) {
        lock(&self.0).push_back(Reader { since: Instant::now(), inode, hold: Arc::downgrade(hold) });
    }

    /// Opens sessions for the handles that have been open for `age`.
    pub(crate) async fn hold(&self, meta: &MetaIo, age: Duration) {
        let mut due = Vec::new();
        {
            let mut readers = lock(&self.0);
            while readers.front().is_some_and(|reader| reader.since.elapsed() >= age) {
                due.extend(readers.pop_front().and_then(|r| Some((r.inode, r.hold.upgrade()?))));
            }
        }
        all(due.iter().map(|(inode, hold)| self.open_session(meta, *inode, hold).boxed()).collect()).await;
    }

    async fn open_session(&self, meta: &MetaIo, inode_id: u64, shared: &SharedHold) {
        let mut hold = shared.lock().await;
        if !matches!(*hold, Hold::Brief | Hold::Lease { .. }) {
            return;
        }
        // Whoever has the file open was allowed to.
        let request = |caller| OpenRequest { caller: Some(caller), inode_id, ..OpenRequest::default() };
        match meta
            .change("opening a file session", method::OPEN, (&Credentials::ROOT, Scope::Nothing), request)
            .await
        {
            Ok(OpenReply { session, .. }) => *hold = Hold::Session(session),
            Err(error) => {
                tracing::warn!(inode = inode_id, %error, "cannot open a session for the file; if it is unlinked while open, its data will be \
                     lost");
                if error.kind().is_retryable() {
                    self.add(inode_id, shared);
                }
            }
        }
    }
}
