//! What keeps the file of an open handle at the meta server.
//!
//! A file that is opened for reading has no session at first: the server remembers by itself for a
//! few seconds that it was opened, which is long enough for most readers and costs no durable
//! transaction. Handles that stay open get a session. The ranks of a node open the same files together, so handles of
//! one file that need a session at the same time share it.

use crate::Credentials;
use crate::cache::OpenUnderLease;
use crate::cache::changes::Scope;
use crate::metaio::MetaIo;
use crate::parallel::all;
use firefly_proto::meta::{OpenReply, OpenRequest};
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use futures::FutureExt;
use std::collections::{BTreeMap, VecDeque};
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
    /// A session that the last of several readers closes.
    Shared(Arc<u64>),
    /// The handle is closed.
    Ended,
}

impl Hold {
    /// Ends the hold, and returns the session that the caller must close.
    pub(crate) fn end(&mut self) -> Option<u64> {
        match std::mem::replace(self, Self::Ended) {
            Self::Session(session) => Some(session).filter(|session| *session != 0),
            Self::Shared(session) => Arc::into_inner(session),
            Self::Brief | Self::Lease { .. } | Self::Ended => None,
        }
    }
}

/// Of the handle and of who opens its session.
pub(crate) type SharedHold = Arc<tokio::sync::Mutex<Hold>>;

struct Reader {
    since: Instant,
    inode: u64,
    hold: Weak<tokio::sync::Mutex<Hold>>,
}

impl Reader {
    fn new(inode: u64, hold: &SharedHold) -> Self {
        Self { since: Instant::now(), inode, hold: Arc::downgrade(hold) }
    }
}

/// Handles without a session of their own.
#[derive(Default)]
pub(crate) struct Readers {
    /// Those without any, oldest first.
    waiting: Mutex<VecDeque<Reader>>,
    sharing: Mutex<Vec<Reader>>,
}

impl Readers {
    /// A file was opened without a session.
    pub(crate) fn add(&self, inode: u64, hold: &SharedHold) {
        lock(&self.waiting).push_back(Reader::new(inode, hold));
    }

    /// Opens sessions for the handles that have been open for `age`.
    pub(crate) async fn hold(&self, meta: &MetaIo, age: Duration) {
        let mut due = BTreeMap::<u64, Vec<SharedHold>>::new();
        while let Some(reader) = lock(&self.waiting).pop_front_if(|reader| reader.since.elapsed() >= age) {
            if let Some(hold) = reader.hold.upgrade() {
                due.entry(reader.inode).or_default().push(hold);
            }
        }
        self.open_sessions(meta, due).await;
    }

    /// Gives each handle its own session, because a handover passes them on one by one.
    pub(crate) async fn hold_separately(&self, meta: &MetaIo) {
        let mut readers = std::mem::take(&mut *lock(&self.sharing));
        readers.extend(lock(&self.waiting).drain(..));
        let due = readers.into_iter().filter_map(|reader| Some((reader.inode, vec![reader.hold.upgrade()?])));
        self.open_sessions(meta, due).await;
    }

    async fn open_sessions(&self, meta: &MetaIo, due: impl IntoIterator<Item = (u64, Vec<SharedHold>)>) {
        all(due
            .into_iter()
            .map(|(inode, handles)| self.open_session(meta, inode, handles).boxed())
            .collect())
        .await;
    }

    async fn open_session(&self, meta: &MetaIo, inode_id: u64, handles: Vec<SharedHold>) {
        let mut holds = Vec::new();
        for handle in &handles {
            let hold = handle.lock().await;
            if !matches!(*hold, Hold::Session(_) | Hold::Ended) {
                holds.push(hold);
            }
        }
        if holds.is_empty() {
            return;
        }
        // Whoever has the file open was allowed to.
        let request = |caller| OpenRequest { caller: Some(caller), inode_id, ..OpenRequest::default() };
        match meta
            .change("opening a file session", method::OPEN, (&Credentials::ROOT, Scope::Nothing), request)
            .await
        {
            Ok(OpenReply { session, .. }) => {
                let is_shared = holds.len() > 1;
                // No reference may outlast the locks, or the last handle would not know that it is the last.
                for (session, hold) in std::iter::repeat_n(Arc::new(session), holds.len()).zip(&mut holds) {
                    if let Some(earlier) = hold.end() {
                        meta.deferred_closes.add(inode_id, earlier, None);
                    }
                    **hold = if is_shared { Hold::Shared(session) } else { Hold::Session(*session) };
                }
                if is_shared {
                    let mut sharing = lock(&self.sharing);
                    if sharing.len() + handles.len() > sharing.capacity() {
                        sharing.retain(|reader| reader.hold.strong_count() > 0);
                    }
                    sharing.extend(handles.iter().map(|handle| Reader::new(inode_id, handle)));
                }
            }
            Err(error) => {
                tracing::warn!(inode = inode_id, %error, "cannot open a session for the file; if it is unlinked while open, its data will be \
                     lost");
                if error.kind().is_retryable() {
                    handles.iter().for_each(|handle| self.add(inode_id, handle));
                }
            }
        }
    }
}
