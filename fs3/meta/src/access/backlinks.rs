//! Backlinks: the directory entries of an inode, by inode. They trace a file up to an access key's directory, and any
//! inode up to the root of a snapshot.
//!
//! From the fourth format on, every entry gets one. Before it, only files that a confined key has created or looked up have
//! them, and every new and removed entry of such a file updates them.

use crate::access::is_confined;
use crate::door::Question;
use crate::error::MetaError;
use crate::op::Op;
use crate::schema::{InodeRecord, Kind, keys};
use firefly_proto::meta as wire;
use firefly_store::Kv;
use firefly_types::InodeId;
use fs3_core::snapshots::is_read_only;
use prost::Message;

impl Op<'_> {
    fn has_backlinks(&mut self, id: InodeId) -> Result<bool, MetaError> {
        Ok(self.snapshots()?.links_all_entries() || self.tx.get(&keys::last_directory(id))?.is_some())
    }

    fn put_backlink(&mut self, id: InodeId, parent: InodeId, name: &[u8]) {
        self.tx.put(&keys::last_directory(id), &parent.0.to_be_bytes());
        self.tx.put(&keys::backlink(id, parent, name), &[]);
    }

    /// Records an entry, if the format, the caller's key or the file's other backlinks require that.
    pub(crate) fn add_backlink(
        &mut self,
        inode: &InodeRecord,
        parent: InodeId,
        name: &[u8],
    ) -> Result<(), MetaError> {
        let is_stored = inode.version > 0;
        if self.snapshots()?.links_all_entries() {
            self.tx.put(&keys::backlink(inode.id, parent, name), &[]);
        } else if inode.kind != Kind::Directory
            && (self.cred.grant().is_some_and(is_confined) || is_stored && self.has_backlinks(inode.id)?)
        {
            self.put_backlink(inode.id, parent, name);
        }
        Ok(())
    }

    /// Forgets an entry that is being removed.
    pub(crate) fn remove_backlink(
        &mut self,
        id: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<(), MetaError> {
        if self.has_backlinks(id)? {
            self.tx.put(&keys::last_directory(id), &parent.0.to_be_bytes());
            self.tx.delete(&keys::backlink(id, parent, name));
        }
        Ok(())
    }

    /// Removes the last record of an inode that is being deleted.
    pub(crate) fn end_backlinks(&mut self, id: InodeId) -> Result<(), MetaError> {
        if self.has_backlinks(id)? {
            self.tx.delete(&keys::last_directory(id));
        }
        Ok(())
    }

    /// The directories in which the file has recorded entries. For a file without a name, the last one.
    pub(crate) fn linking_directories(&mut self, inode: &InodeRecord) -> Result<Vec<InodeId>, MetaError> {
        if inode.nlink == 0 {
            let last = self.tx.get(&keys::last_directory(inode.id))?;
            return last.iter().map(|bytes| keys::last_directory_value(bytes)).collect();
        }
        let links = self.all(keys::backlinks(inode.id))?;
        let mut parents =
            links.iter().map(|(key, _)| keys::backlink_parent(key)).collect::<Result<Vec<_>, _>>()?;
        parents.dedup();
        Ok(parents)
    }
}

/// A directory entry: its parent, name and inode.
type Entry = (InodeId, Vec<u8>, InodeId);

/// The entries that `reply` shows and that have no backlink yet.
pub(crate) fn missing(kv: &dyn Kv, question: &Question, reply: &[u8]) -> Result<Vec<Entry>, MetaError> {
    let corrupt = |error: prost::DecodeError| MetaError::Corrupt { what: "reply", why: error.to_string() };
    let entries = match question {
        Question::Lookup { parent, name } => {
            let inode = wire::InodeReply::decode(reply).map_err(corrupt)?.inode.unwrap_or_default();
            vec![(*parent, name.clone(), inode.inode_id, inode.kind)]
        }
        Question::ReadDir(request) => {
            let first = wire::ReadDirReply::decode(reply).map_err(corrupt)?;
            let others = first
                .prefetched
                .into_iter()
                .filter_map(|page| Some((page.directory?.inode_id, page.entries)));
            let of_page = |(dir, entries): (u64, Vec<wire::Entry>)| {
                entries.into_iter().map(move |entry| (InodeId(dir), entry.name, entry.inode_id, entry.kind))
            };
            others.chain([(request.inode_id, first.entries)]).flat_map(of_page).collect()
        }
        _ => return Ok(Vec::new()),
    };
    let (tx, mut missing) = (kv.begin(), Vec::new());
    for (parent, name, id, kind) in entries {
        if kind != i32::from(wire::InodeKind::Directory)
            && !is_read_only(InodeId(id))
            && tx.snapshot_get(&keys::backlink(InodeId(id), parent, &name))?.is_none()
        {
            missing.push((parent, name, InodeId(id)));
        }
    }
    Ok(missing)
}

/// Records backlinks for these entries. Returns false if one has changed since it was read.
pub(crate) fn record(op: &mut Op<'_>, entries: &[Entry]) -> Result<bool, MetaError> {
    let mut is_current = true;
    for (parent, name, id) in entries {
        match op.entry(*parent, name)? {
            Some(entry) if entry.inode == *id => op.put_backlink(*id, *parent, name),
            _ => is_current = false,
        }
    }
    Ok(is_current)
}
