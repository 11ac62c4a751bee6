//! Closed files whose sessions the meta server ends a moment later, many in one transaction.
//!
//! Nobody waits for that. But where a program makes one file after the other, a transaction for each that it is done with would
//! take half of what the server's disk can do. Whoever else wants the file has this client finish first.

use crate::shared::Shared;
use crate::{Credentials, FsError};
use firefly_proto::meta::{EndSessionsReply, EndSessionsRequest, Opened};
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// How long sessions gather, unless somebody waits for them or there are enough: long beside the time of making a file, since
/// each request costs the server's disk a sync.
const GATHERS: Duration = Duration::from_millis(50);

/// Sessions in one request.
const AT_ONCE: usize = 256;

#[derive(Default)]
pub(crate) struct Closings {
    waiting: Mutex<Waiting>,
    /// Somebody waits for them, or there are enough. Kept until it is heard.
    hurry: Notify,
    done: Notify,
}

#[derive(Default)]
struct Waiting {
    /// Also those that are on their way.
    opened: Vec<Opened>,
    is_sending: bool,
}

impl Closings {
    /// A session that has nothing to publish is to end.
    pub(crate) fn add(&self, shared: &Arc<Shared>, inode_id: u64, session: u64) {
        let mut waiting = lock(&self.waiting);
        waiting.opened.push(Opened { inode_id, session });
        if waiting.opened.len() == AT_ONCE {
            self.hurry();
        }
        if !std::mem::replace(&mut waiting.is_sending, true) {
            shared.runtime.spawn(send(shared.clone()));
        }
    }

    /// Has them sent now.
    pub(crate) fn hurry(&self) {
        self.hurry.notify_one();
    }

    /// Waits until no session of the file is to end.
    pub(crate) async fn finish(&self, inode: u64) {
        self.until(|waiting| waiting.opened.iter().all(|opened| opened.inode_id != inode)).await;
    }

    /// Waits until none is.
    pub(crate) async fn settle(&self) {
        self.until(|waiting| waiting.opened.is_empty()).await;
    }

    async fn until(&self, is_so: impl Fn(&Waiting) -> bool) {
        loop {
            let done = self.done.notified();
            tokio::pin!(done);
            done.as_mut().enable();
            if is_so(&lock(&self.waiting)) {
                return;
            }
            self.hurry();
            done.await;
        }
    }
}

/// Ends what waits, until nothing does.
async fn send(shared: Arc<Shared>) {
    let closings = &shared.meta.closings;
    loop {
        if lock(&closings.waiting).opened.len() < AT_ONCE {
            let _ = tokio::time::timeout(GATHERS, closings.hurry.notified()).await;
        }
        let some: Vec<Opened> = lock(&closings.waiting).opened.iter().take(AT_ONCE).copied().collect();
        let request = |caller| EndSessionsRequest { caller: Some(caller), opened: some.clone() };
        let ended: Result<EndSessionsReply, FsError> =
            shared.meta.change("closing files", method::END_SESSIONS, &Credentials::ROOT, request).await;
        if let Err(error) = ended {
            tracing::warn!(files = some.len(), %error, "cannot close file sessions; the metadata server keeps the files open until this client \
                 exits");
        }
        let is_over = {
            let mut waiting = lock(&closings.waiting);
            waiting.opened.drain(..some.len());
            waiting.is_sending = !waiting.opened.is_empty();
            !waiting.is_sending
        };
        closings.done.notify_waiters();
        if is_over {
            return;
        }
    }
}
