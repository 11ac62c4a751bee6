//! Unlinked files that no running program is known to use. They are kept for a client that opened them a moment ago
//! ([`crate::readers`]), or for one that is unresponsive.

use crate::error::MetaError;
use crate::readers::BRIEF_READERS;
use crate::scan::Scan;
use crate::schema::{InodeRecord, Kind, SessionRecord, keys};
use firefly_store::{Kv, Txn};
use firefly_types::{ClientId, InodeId};
use std::collections::HashSet;

/// A scan of those of these files on which one client has a session.
pub(super) struct Unlinked<'a> {
    sessions: Scan,
    unresponsive: Option<&'a HashSet<ClientId>>,
}

impl<'a> Unlinked<'a> {
    /// The files whose space and quota are about to become free.
    pub(super) fn of_brief_readers() -> Self {
        Self { sessions: Scan::new(keys::client_sessions(BRIEF_READERS)), unresponsive: None }
    }

    /// The files of one of the `unresponsive` clients.
    pub(super) fn of(client: ClientId, unresponsive: &'a HashSet<ClientId>) -> Self {
        Self { sessions: Scan::new(keys::client_sessions(client)), unresponsive: Some(unresponsive) }
    }

    /// The wanted files of the next page. `None` at the end.
    pub(super) fn next_page(
        &mut self,
        tx: &Txn,
        is_wanted: impl Fn(InodeId) -> bool,
    ) -> Result<Option<Vec<InodeRecord>>, MetaError> {
        let Some(page) = self.sessions.next_page_in(tx)? else { return Ok(None) };
        let mut files = Vec::new();
        for (_, value) in &page {
            let id = keys::client_session_inode(value)?;
            if is_wanted(id)
                && let Some(stored) = tx.snapshot_get(&keys::inode(id))?
                && let file = InodeRecord::decode(id, &stored)?
                && file.kind == Kind::File
                && file.nlink == 0
                && !self.is_in_use(tx, id)?
            {
                files.push(file);
            }
        }
        Ok(Some(files))
    }

    fn is_in_use(&self, tx: &Txn, id: InodeId) -> Result<bool, MetaError> {
        let mut sessions = Scan::new(keys::sessions(id));
        while let Some(page) = sessions.next_page_in(tx)? {
            for (_, value) in &page {
                let client = SessionRecord::decode(value)?.client;
                if client != BRIEF_READERS && !self.unresponsive.is_some_and(|all| all.contains(&client)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

/// The clients that have a file or a directory open.
pub(super) fn clients_with_sessions(kv: &dyn Kv) -> Result<Vec<ClientId>, MetaError> {
    let (tx, mut clients) = (kv.begin(), Vec::new());
    let (mut from, to) = (keys::client_sessions(BRIEF_READERS).1, keys::all_client_sessions().1);
    while from < to
        && let Some((key, _)) = tx.snapshot_range(&from, &to, 1)?.first()
    {
        let client = keys::client_id(key)?;
        from = keys::client_sessions(client).1;
        clients.push(client);
    }
    Ok(clients)
}
