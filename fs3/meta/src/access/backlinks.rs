//! Backlinks: the directory entries of an inode, by inode. They trace a file up to an access key's directory, and any
//! inode up to the root of a snapshot.

use crate::error::MetaError;
use crate::op::Op;
use crate::schema::{InodeRecord, keys};
use firefly_types::InodeId;

impl Op<'_> {
    /// Records a new entry.
    pub(crate) fn add_backlink(&mut self, id: InodeId, parent: InodeId, name: &[u8]) {
        self.tx.put(&keys::backlink(id, parent, name), &[]);
    }

    /// Forgets an entry that is being removed.
    pub(crate) fn remove_backlink(&mut self, id: InodeId, parent: InodeId, name: &[u8]) {
        self.tx.put(&keys::last_directory(id), &parent.0.to_be_bytes());
        self.tx.delete(&keys::backlink(id, parent, name));
    }

    /// Removes the last record of an inode that is being deleted.
    pub(crate) fn end_backlinks(&mut self, id: InodeId) {
        self.tx.delete(&keys::last_directory(id));
    }

    /// The directories in which the file has entries. For a file without a name, the last one.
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
