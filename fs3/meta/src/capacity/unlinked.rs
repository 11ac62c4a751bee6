//! Unlinked files that are kept only because a client opened them a moment ago ([`crate::readers`]). Their space and quota
//! are about to become free.

use crate::error::MetaError;
use crate::readers::BRIEF_READERS;
use crate::scan::Scan;
use crate::schema::{InodeRecord, keys};
use firefly_store::Txn;
use firefly_types::InodeId;

/// A scan of these files.
pub(super) struct Unlinked(Scan);

impl Unlinked {
    pub(super) fn new() -> Self {
        Self(Scan::new(keys::client_sessions(BRIEF_READERS)))
    }

    /// The wanted files of the next page. `None` at the end.
    pub(super) fn next_page(
        &mut self,
        tx: &Txn,
        is_wanted: impl Fn(InodeId) -> bool,
    ) -> Result<Option<Vec<InodeRecord>>, MetaError> {
        let Some(page) = self.0.next_page_in(tx)? else { return Ok(None) };
        let mut files = Vec::new();
        for (_, value) in &page {
            let id = keys::client_session_inode(value)?;
            let (from, to) = keys::sessions(id);
            if is_wanted(id) && tx.snapshot_range(&from, &to, 2)?.len() == 1 {
                let stored = tx.snapshot_get(&keys::inode(id))?.ok_or(MetaError::NoInode(id))?;
                files.extend(Some(InodeRecord::decode(id, &stored)?).filter(|file| file.nlink == 0));
            }
        }
        Ok(Some(files))
    }
}
