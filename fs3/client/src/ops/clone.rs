//! Copy-on-write clones of files and directory trees.

use crate::cache::changes::Scope;
use crate::connection::reply_inode;
use crate::lease::ReplyKind;
use crate::path::about;
use crate::snapshot::{deleted_error, is_read_only, read_only_error};
use crate::{Credentials, Entry, File, Fs3, FsError, Inode, InodeKind, ROOT, SetAttr, SetTime};
use firefly_proto::meta::{CloneReply, CloneRequest, FillRequest, InodeReply, Original};
use firefly_proto::methods::meta as method;
use firefly_types::ErrorKind;
use std::collections::HashMap;

/// Directory entries cloned per transaction.
const BATCH_SIZE: u32 = 256;

/// `RENAME_NOREPLACE` of renameat2(2).
const NOREPLACE: u32 = 1;

/// The owner's permission to read, write and search a directory.
const OWNER_RWX: u32 = 0o700;

/// Totals of a clone operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cloned {
    /// Directory entries of any type.
    pub names: u64,
    /// Sum of the file sizes.
    pub bytes: u64,
}

/// The number of names that fit in one request; at least one.
fn batch_len<'a>(names: impl Iterator<Item = &'a Vec<u8>>) -> usize {
    const MAX_NAMES: usize = 512;
    const MAX_BYTES: usize = 32 << 10;
    let mut bytes = 0;
    let fits = names.take(MAX_NAMES).take_while(|name| {
        bytes += name.len() + 4;
        bytes <= MAX_BYTES
    });
    fits.count().max(1)
}

impl File {
    /// Appends up to `len` bytes of `from`, starting at offset `at`, by sharing its chunks. `at`
    /// must be this file's size. Returns the number of bytes, or `None` if the caller must copy
    /// them.
    pub async fn clone_range(&self, from: &File, at: u64, len: u64) -> Result<Option<u64>, FsError> {
        let (inode, source) = (&self.inode, &from.inode);
        if inode.id == source.id {
            return Ok(None);
        }
        source.flush().await?;
        if source.snapshot_id != 0 {
            // The request names only the view number, which a later snapshot may have reused.
            drop(source.enter(false).await?);
        }
        let _alone = inode.lock_exclusively().await?;
        inode.flush().await?;
        self.report()?;
        if self.length() != at {
            return Ok(None);
        }
        let sent = inode.shared.leases.stamp();
        let request = |caller| FillRequest {
            caller: Some(caller),
            inode_id: inode.id,
            from: source.id,
            at,
            length: len,
        };
        // The server checked permissions when the files were opened.
        let (what, who) =
            ("cloning a file range", (&Credentials::ROOT, Scope::Inodes(&[inode.id, source.id])));
        let attr = match inode.quietly(inode.shared.meta.change(what, method::FILL, who, request)).await {
            Ok(InodeReply { inode }) => reply_inode(what, inode)?,
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(None),
            Err(error) => return Err(error),
        };
        inode.reset(&attr);
        inode.told(&attr, sent, ReplyKind::Writable);
        inode.shared.leases.recall(inode.id);
        Ok(Some(attr.length.saturating_sub(at)))
    }
}

impl Fs3 {
    /// Clones inodes into a directory; a cloned directory is empty. Returns the new inode numbers,
    /// with 0 for each source that no longer exists.
    async fn clone_inodes(
        &self,
        who: &Credentials,
        parent: u64,
        mut originals: &[Original],
    ) -> Result<Vec<u64>, FsError> {
        let mut copies = Vec::with_capacity(originals.len());
        while !originals.is_empty() {
            let batch = &originals[..batch_len(originals.iter().map(|original| &original.name))];
            let request = |caller| CloneRequest { caller: Some(caller), parent, originals: batch.to_vec() };
            let reply: CloneReply = self
                .shared
                .meta
                .change("cloning files", method::CLONE, (who, Scope::Unknown), request)
                .await?;
            // Only the deletion of a snapshot removes its inodes. The clone would be incomplete.
            let is_lost =
                |(original, copy): &(&Original, &u64)| **copy == 0 && is_read_only(original.inode_id);
            if let Some((original, _)) = batch.iter().zip(&reply.inode_ids).find(is_lost) {
                return Err(deleted_error(original.inode_id));
            }
            originals = match originals.get(reply.inode_ids.len()..) {
                Some(left) if !reply.inode_ids.is_empty() => left,
                _ => return Err(FsError::protocol(&"cloning files", "wrong number of inodes in the reply")),
            };
            copies.extend(reply.inode_ids);
        }
        Ok(copies)
    }

    /// Clones the file or directory `from` to the new path `to`. No data are copied, and the clone
    /// uses no disk space until either side is written.
    ///
    /// A cloned file contains every write, by any client, that returned before the call, and none
    /// that starts after the call returns. A directory tree is not a snapshot: this holds for each
    /// file separately. The tree appears at `to` only when it is complete.
    pub async fn clone_path(&self, who: &Credentials, from: &str, to: &str) -> Result<Cloned, FsError> {
        let original = self.resolve(who, from.as_bytes(), true).await.map_err(|error| about(from, error))?;
        let (parent, name) = self.locate(who, to.as_bytes()).await.map_err(|error| about(to, error))?;
        let name = str::from_utf8(name).expect("a part of `to` between slashes");
        match self.lookup(who, parent.inode_id, name.as_bytes()).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(about(to, error)),
            Ok(_) => return Err(FsError::invalid(ErrorKind::AlreadyExists, format!("{to}: already exists"))),
        }
        if is_read_only(parent.inode_id) {
            return Err(about(to, read_only_error()));
        }
        let cloned = match original.kind() {
            InodeKind::File | InodeKind::Directory => {
                self.clone_to(who, &original, (parent.inode_id, name)).await
            }
            _ => Err(FsError::invalid(
                ErrorKind::InvalidArgument,
                "only regular files and directories can be cloned",
            )),
        };
        cloned.map_err(|error| about(from, error))
    }

    /// As [`Fs3::clone_path`], for an inode of any kind and a new entry.
    pub async fn clone_to(
        &self,
        who: &Credentials,
        original: &Inode,
        entry: (u64, &str),
    ) -> Result<Cloned, FsError> {
        if original.kind() == InodeKind::Directory {
            return self.clone_tree(who, original, entry).await;
        }
        self.clone_inode(who, original.inode_id, entry).await?;
        Ok(Cloned { names: 1, bytes: if original.kind() == InodeKind::File { original.length } else { 0 } })
    }

    /// Clones one inode, and returns the new number. The clone of a directory is empty.
    pub async fn clone_inode(
        &self,
        who: &Credentials,
        id: u64,
        (parent, name): (u64, &str),
    ) -> Result<u64, FsError> {
        let copies = self.clone_inodes(who, parent, &[Original { inode_id: id, name: name.into() }]).await?;
        let copy = copies.first().copied().filter(|copy| *copy != 0);
        copy.ok_or_else(|| FsError::invalid(ErrorKind::NotFound, "the source was removed during the clone"))
    }

    async fn clone_tree(
        &self,
        who: &Credentials,
        original: &Inode,
        (parent, name): (u64, &str),
    ) -> Result<Cloned, FsError> {
        let mut ancestor = parent;
        while ancestor != original.inode_id && ancestor != ROOT {
            ancestor = self.getattr(ancestor).await?.parent;
        }
        if ancestor == original.inode_id {
            let why = "a directory cannot be cloned into itself";
            return Err(FsError::invalid(ErrorKind::InvalidArgument, why));
        }
        // Build under a hidden name, so that a partial clone is never mistaken for a complete one.
        let short = &name.as_bytes()[..name.len().min(200)];
        let hidden = [b".", short, format!(".clone-{:08x}", rand::random::<u32>()).as_bytes()].concat();
        let one = [Original { inode_id: original.inode_id, name: hidden.clone() }];
        let copy = self.clone_inodes(who, parent, &one).await?.first().copied().unwrap_or(0);
        let cloned = async {
            let cloned = self.clone_entries(who, original, copy).await?;
            self.rename(who, (parent, &hidden), (parent, name.as_bytes()), NOREPLACE).await?;
            Ok(cloned)
        };
        let cloned = cloned.await;
        if cloned.is_err()
            && copy != 0
            && let Err(error) = self.remove_tree(who, parent, &hidden).await
        {
            let name = String::from_utf8_lossy(&hidden);
            tracing::warn!(%name, %error, "cannot remove the partial clone; delete this directory manually");
        }
        cloned
    }

    /// Clones a directory's contents recursively into the empty directory `copy`.
    async fn clone_entries(&self, who: &Credentials, original: &Inode, copy: u64) -> Result<Cloned, FsError> {
        let mut cloned = Cloned { names: 1, bytes: 0 };
        // Clones of hard-linked files, by source inode.
        let mut linked: HashMap<u64, u64> = HashMap::new();
        let mut dirs = vec![(original.clone(), copy)];
        let mut final_modes = Vec::new();
        while let Some((from, to)) = dirs.pop() {
            if who.uid != 0 && from.mode & OWNER_RWX != OWNER_RWX {
                // The copy's mode can differ from the original's in the set-group-ID bit.
                let mode = self.getattr(to).await?.mode;
                self.setattr(who, to, &SetAttr { mode: Some(mode | OWNER_RWX), ..SetAttr::default() })
                    .await?;
                final_modes.push((to, mode));
            }
            let mut cursor = Vec::new();
            loop {
                let page = self.readdir(who, from.inode_id, &cursor, BATCH_SIZE, true).await?;
                let Some(last) = page.entries.last() else { break };
                cursor.clone_from(&last.cursor);
                // Further hard links to a file are linked to its clone instead of being cloned
                // again.
                let (new, links): (Vec<&Entry>, Vec<&Entry>) = page.entries.iter().partition(|entry| {
                    let has_hard_links = entry.kind() == InodeKind::File
                        && entry.inode.as_ref().is_some_and(|inode| inode.nlink > 1);
                    let is_known = has_hard_links && linked.contains_key(&entry.inode_id);
                    if has_hard_links && !is_known {
                        linked.insert(entry.inode_id, 0);
                    }
                    !is_known
                });
                let originals: Vec<Original> = new
                    .iter()
                    .map(|entry| Original { inode_id: entry.inode_id, name: entry.name.clone() })
                    .collect();
                let copies = self.clone_inodes(who, to, &originals).await?;
                for (entry, copy) in new.into_iter().zip(copies).filter(|(_, copy)| *copy != 0) {
                    cloned.names += 1;
                    if let Some(known) = linked.get_mut(&entry.inode_id) {
                        *known = copy;
                    }
                    let Some(inode) = &entry.inode else { continue };
                    match entry.kind() {
                        InodeKind::Directory => dirs.push((inode.clone(), copy)),
                        InodeKind::File => cloned.bytes += inode.length,
                        _ => {}
                    }
                }
                for entry in links {
                    if let Some(copy) = linked.get(&entry.inode_id).filter(|copy| **copy != 0) {
                        self.link(who, *copy, to, &entry.name).await?;
                        cloned.names += 1;
                    }
                }
                if page.end {
                    break;
                }
            }
            let mtime = from.mtime.map(SetTime::At);
            self.setattr(who, to, &SetAttr { mtime, ..SetAttr::default() }).await?;
        }
        // Restrict the modes last, so that a failed clone can still be removed.
        for (dir, mode) in final_modes {
            self.setattr(who, dir, &SetAttr { mode: Some(mode), ..SetAttr::default() }).await?;
        }
        Ok(cloned)
    }
}
