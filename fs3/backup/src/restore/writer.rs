//! The creation of single files and directories from their nodes.

use super::survey::content_id;
use super::{RestoreOptions, RestoreReport, Uncoded};
use crate::backend::hash;
use crate::browse::Browser;
use crate::content::Client;
use crate::node;
use crate::parallel::in_parallel;
use crate::record::Failure;
use crate::repository::Operation;
use anyhow::{Context as _, Result, bail, ensure};
use firefly_types::{ErrorKind, lock};
use fs3_client::{
    Durability, File, FsError, Inode, InodeKind, NewNode, OpenMode, SetAttr, SetTime, symlink_target,
};
use fs3_core::coding::CODING_XATTR;
use fs3_core::new_inode::S_ISVTX;
use rustic_core::Id;
use rustic_core::repofile::{BlobType, Node, NodeType};
use std::collections::{BTreeMap, HashMap};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// Until it has its attributes, an entry is private and has the sticky bit. A resumed restore recognises it by that.
const UNFINISHED_FILE: u32 = 0o1600;
const UNFINISHED_DIRECTORY: u32 = 0o1700;
/// A larger file gets its name only when it is complete. That costs two more requests.
const MAX_DIRECT_BYTES: u64 = 1 << 20;
/// Chunks of one file that are downloaded and decrypted at once.
const PARALLEL_CHUNKS: usize = 4;

const LAYOUT: &[u8] = b"fs3.layout";
const CODING: &[u8] = CODING_XATTR.as_bytes();
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
const WRITE: OpenMode = OpenMode { write: true, read: true, execute: false, truncate: false };
const RENAME_NO_REPLACE: u32 = 1;

/// Parts of a file, each with its offset.
type Pieces = Vec<(u64, bytes::Bytes)>;

/// An entry to create.
pub(super) struct Target {
    pub(super) parent: u64,
    pub(super) path: PathBuf,
    pub(super) node: Node,
}

impl Target {
    fn name(&self) -> &[u8] {
        self.path.file_name().unwrap_or_default().as_bytes()
    }

    /// The same in each run, so that a resumed restore finds what a killed one has left.
    fn temporary_name(&self) -> Vec<u8> {
        let meta = &self.node.meta;
        let version = format!("/{} {:?}", meta.inode, meta.ctime);
        format!(".ff-restore-{}", hash(&[self.name(), version.as_bytes()].concat())).into_bytes()
    }
}

pub(super) fn is_unfinished(directory: &Inode) -> bool {
    directory.mode & 0o1777 == UNFINISHED_DIRECTORY
}

fn is_restored(inode: &Inode, node: &Node) -> bool {
    let has_content = match node.node_type {
        NodeType::File => inode.length == node.meta.size,
        NodeType::Symlink { .. } => symlink_target(inode) == node.node_type.to_link().as_os_str().as_bytes(),
        _ => true,
    };
    has_content && inode.kind() == node::kind(node) && inode.mtime == Some(node::to_time(node.meta.mtime))
}

pub(super) struct Writer<'a> {
    pub(super) operation: &'a Operation,
    pub(super) client: &'a Client,
    pub(super) browser: &'a Browser,
    pub(super) options: &'a RestoreOptions,
    /// The contents that several files have, each with a restored file to clone. It is locked while that is written.
    pub(super) copies: HashMap<Id, Mutex<Option<u64>>>,
    pub(super) report: Mutex<RestoreReport>,
}

impl Writer<'_> {
    fn wait<T>(&self, request: impl Future<Output = Result<T, FsError>>) -> Result<T, FsError> {
        self.operation.runtime.block_on(request)
    }

    pub(super) fn fail(&self, path: &Path, error: &anyhow::Error) {
        // Every further file would wait for the same timeout.
        if matches!(error.downcast_ref::<FsError>(), Some(FsError::GaveUp { .. })) {
            self.operation.health.fail(format!("cannot restore {}: {error:#}", path.display()));
        }
        lock(&self.report).failures.push(Failure::new(path, error));
    }

    /// Creates a directory, unless it exists. A symbolic link in its place is not followed.
    pub(super) fn directory(&self, target: &Target) -> Result<Inode> {
        let Client { fs, who } = self.client;
        if target.name().is_empty() {
            return Ok(self.wait(fs.resolve_directory(who, b"/"))?);
        }
        let inode = match self.wait(fs.mkdir(who, target.parent, target.name(), UNFINISHED_DIRECTORY)) {
            // The name may exist although the caller may not write to the parent.
            Err(error) => self.wait(fs.lookup(who, target.parent, target.name())).map_err(|_| error)?,
            Ok(inode) => inode,
        };
        ensure!(inode.kind() == InodeKind::Directory, "it exists and is not a directory; move it away");
        Ok(inode)
    }

    /// The layout applies to new files only, so it is set before they are written. `above` is the restored parent.
    pub(super) fn set_layout(&self, target: &Target, inode: &Inode, above: Option<&Node>) {
        let (Client { fs, who }, id) = (self.client, inode.inode_id);
        let layout = |node| node::xattrs(node).into_iter().find(|(name, _)| name == LAYOUT);
        // Setting it is repeated with the other attributes, which reports a failure. An inherited one may be gone already.
        let _ = match (layout(&target.node), above.and_then(layout)) {
            (Some((_, value)), _) => self.wait(fs.setxattr(who, id, LAYOUT, &value, 0)),
            (None, Some(_)) => self.wait(fs.removexattr(who, id, LAYOUT)),
            (None, None) => Ok(()),
        };
    }

    pub(super) fn finish_directory(&self, target: &Target, inode: &Inode) {
        let mut node = target.node.clone();
        // A directory that was closed to its group or to others before this restore stays closed. A recovery
        // closes the root until its files are back.
        let closed: u32 = [0o070, 0o007].into_iter().filter(|class| inode.mode & class == 0).sum();
        let may_open = self.options.overwrite || is_unfinished(inode) || target.name().is_empty();
        if !may_open && node::mode(&node) & closed != 0 {
            node.meta.mode = node.meta.mode.map(|mode| mode & !closed);
            let line = format!("{} stays private; use chmod to share it", target.path.display());
            lock(&self.report).changed_settings.push(line);
        }
        if let Err(error) = self.operation.health.check().and_then(|()| self.set_attributes(inode, &node)) {
            self.fail(&target.path, &error);
        }
        // The cluster may have no chains for the scheme. The files are intact without it.
        if let Some((_, scheme)) = node::xattrs(&target.node).into_iter().find(|(name, _)| name == CODING)
            && let Err(error) =
                self.wait(self.client.fs.setxattr(&self.client.who, inode.inode_id, CODING, &scheme, 0))
        {
            let (Failure { path, error }, scheme) =
                (Failure::new(&target.path, error), String::from_utf8_lossy(&scheme).into());
            lock(&self.report).uncoded.push(Uncoded { path, inode: inode.inode_id, scheme, error });
        }
    }

    /// Only root restores privileged extended attributes.
    fn may_set(&self, name: &[u8]) -> bool {
        self.client.who.uid == 0 || !(name.starts_with(b"trusted.") || name.starts_with(b"security."))
    }

    /// The node's owner and group, as far as the user may set them.
    fn owner(&self, node: &Node) -> (Option<u32>, Option<u32>) {
        let who = &self.client.who;
        let is_member = |gid: &u32| who.uid == 0 || *gid == who.gid || who.groups.contains(gid);
        (node.meta.uid.filter(|_| who.uid == 0), node.meta.gid.filter(is_member))
    }

    /// Gives a skipped file the backup's attributes. An equal file keeps its change time, so the next backup skips it.
    fn reset_attributes(&self, inode: &Inode, node: &Node) -> Result<()> {
        let (Client { fs, who }, id, (uid, gid)) = (self.client, inode.inode_id, self.owner(node));
        let present = self.operation.runtime.block_on(self.client.xattrs(id))?;
        let [present, wanted] = [present, node::xattrs(node)].map(|xattrs| {
            xattrs.into_iter().filter(|(name, _)| self.may_set(name)).collect::<BTreeMap<_, _>>()
        });
        let has_owner = uid.is_none_or(|uid| uid == inode.uid) && gid.is_none_or(|gid| gid == inode.gid);
        let has_mode = node.is_symlink() || (inode.mode ^ node::mode(node)) & 0o7777 == 0;
        if has_owner && has_mode && present == wanted {
            return Ok(());
        }
        // `set_attributes` removes the ACL.
        for name in present.keys().filter(|name| !wanted.contains_key(*name) && *name != ACCESS_ACL) {
            self.wait(fs.removexattr(who, id, name))?;
        }
        self.set_attributes(inode, node)?;
        lock(&self.report).attributes_restored += 1;
        Ok(())
    }

    /// A refused extended attribute does not stop the others.
    fn set_attributes(&self, inode: &Inode, node: &Node) -> Result<()> {
        let (Client { fs, who }, id, meta) = (self.client, inode.inode_id, &node.meta);
        let (mode, mut xattrs) = (node::mode(node), node::xattrs(node));
        xattrs.retain(|(name, _)| self.may_set(name) && name != CODING);
        let (uid, gid) = self.owner(node);
        let mut change = SetAttr { uid, gid, ..SetAttr::default() };
        // A change of owner clears the set-ID bits and capabilities, so it comes before them.
        if mode & 0o6000 != 0 || !xattrs.is_empty() {
            self.wait(fs.setattr(who, id, &std::mem::take(&mut change)))?;
        }
        for (name, is_inherited) in
            [(ACCESS_ACL, inode.has_access_list), (DEFAULT_ACL, inode.has_default_list)]
        {
            if is_inherited {
                self.wait(fs.removexattr(who, id, name))?;
            }
        }
        // The access ACL sets the mode, which may forbid further changes.
        xattrs.sort_by_key(|(name, _)| name == ACCESS_ACL);
        let mut result = Ok(());
        for (name, value) in xattrs {
            let set = self.wait(fs.setxattr(who, id, &name, &value, 0));
            result =
                result.and(set.with_context(|| format!("cannot set {}", String::from_utf8_lossy(&name))));
        }
        // A set-ID bit for another owner than the original one would grant that owner's rights. The members of
        // another group were among the others, and get no more than those.
        let lost = |id: Option<u32>, expected, bits| if id == expected { 0 } else { bits };
        let group_bits = 0o2000 | (0o070 & !(mode << 3));
        let lost_bits = lost(uid.or(Some(inode.uid)), meta.uid, 0o4000)
            | lost(gid.or(Some(inode.gid)), meta.gid, group_bits);
        change.mode = (!node.is_symlink()).then_some(mode & !lost_bits);
        (change.atime, change.mtime) =
            [meta.atime, meta.mtime].map(|time| Some(SetTime::At(node::to_time(time)))).into();
        self.wait(fs.setattr(who, id, &change))?;
        result
    }

    /// Restores one file under all of these names.
    pub(super) fn names(&self, targets: &[Target]) {
        let Client { fs, who } = self.client;
        let intact = |target: &Target| {
            let inode = self.wait(fs.lookup(who, target.parent, target.name())).ok()?;
            is_restored(&inode, &target.node).then_some(inode.inode_id)
        };
        // A missing name becomes a link to one that is there already.
        let mut restored =
            if self.options.resume && targets.len() > 1 { targets.iter().find_map(intact) } else { None };
        for target in targets {
            if self.operation.health.check().is_err() {
                return;
            }
            match self.name(target, restored) {
                Ok(inode) => restored = inode.or(restored),
                Err(error) => self.fail(&target.path, &error),
            }
        }
    }

    /// Restores one name, as a link to `restored` if that is given. Returns the inode number, or `None` if another file
    /// keeps the name.
    fn name(&self, target: &Target, restored: Option<u64>) -> Result<Option<u64>> {
        let (Client { fs, who }, RestoreOptions { resume, overwrite, .. }) = (self.client, self.options);
        let existing =
            match (*resume || *overwrite).then(|| self.wait(fs.lookup(who, target.parent, target.name()))) {
                Some(Err(error)) if error.kind() == ErrorKind::NotFound => None,
                found => found.transpose()?,
            };
        // A killed run may have left the replacement of this file, although this run skips or keeps it.
        if *resume && (*overwrite || existing.is_some()) {
            self.remove_temporary(target)?;
        }
        if let Some(inode) = &existing {
            if *resume && is_restored(inode, &target.node) && restored.is_none_or(|id| id == inode.inode_id) {
                if *overwrite {
                    self.reset_attributes(inode, &target.node)?;
                }
                lock(&self.report).skipped += 1;
                if let Some(original) = self.original(&target.node) {
                    lock(original).get_or_insert(inode.inode_id);
                }
                return Ok(Some(inode.inode_id));
            } else if inode.kind() == InodeKind::Directory {
                bail!("a directory has its name; move that away");
            } else if !overwrite && !self.is_interrupted(inode, &target.node)? {
                lock(&self.report).kept.push(target.path.display().to_string());
                return Ok(None);
            }
        }
        let id = match restored {
            Some(id) => self.link(id, target, existing.is_some()).map(|()| id)?,
            None if target.node.is_file() => self.regular_file(target, existing.is_some())?,
            None => self.special_file(target, existing.is_some())?,
        };
        lock(&self.report).files += 1;
        Ok(Some(id))
    }

    /// Whether a killed restore has left this small file. Its attributes only suggest that, so it must also have no data that
    /// the backup lacks.
    fn is_interrupted(&self, inode: &Inode, node: &Node) -> Result<bool> {
        // An ACL replaces the other bits of the mode.
        let lacks_attributes = inode.mode & S_ISVTX != 0;
        let lacks_data = inode.length < node.meta.size && inode.mtime == Some(node::to_time(node.meta.mtime));
        let is_small_file =
            node.is_file() && inode.kind() == InodeKind::File && node.meta.size <= MAX_DIRECT_BYTES;
        if !is_small_file || !(lacks_attributes || lacks_data) {
            return Ok(false);
        } else if inode.length == 0 || inode.length > node.meta.size {
            return Ok(inode.length == 0);
        }
        let mut wanted = vec![0; node.meta.size as usize];
        for pieces in self.pieces(node)? {
            for (offset, bytes) in pieces? {
                wanted[offset as usize..][..bytes.len()].copy_from_slice(&bytes);
            }
        }
        let (_, file) =
            self.wait(self.client.fs.open(&self.client.who, inode.inode_id, OpenMode::default()))?;
        Ok(wanted.starts_with(&self.wait(file.read_at(0, wanted.len() + 1, true))?))
    }

    /// The lookup comes first, because the user may not be allowed to change a finished directory.
    fn remove_temporary(&self, target: &Target) -> Result<(), FsError> {
        let (Client { fs, who }, name) = (self.client, target.temporary_name());
        match self.wait(fs.lookup(who, target.parent, &name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            found => found.and_then(|_| self.wait(fs.unlink(who, target.parent, &name, false)).map(drop)),
        }
    }

    /// Creates an entry under the target's temporary name.
    fn with_temporary_name<T>(
        &self,
        target: &Target,
        create: impl Fn(&[u8]) -> Result<T, FsError>,
    ) -> Result<T, FsError> {
        let (Client { fs, who }, name) = (self.client, target.temporary_name());
        match create(&name) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                self.wait(fs.unlink(who, target.parent, &name, false)).and_then(|()| create(&name))
            }
            created => created,
        }
    }

    fn link(&self, id: u64, target: &Target, replaces: bool) -> Result<()> {
        let Client { fs, who } = self.client;
        let link = |name: &[u8]| self.wait(fs.link(who, id, target.parent, name)).map(drop);
        if !replaces {
            return Ok(link(target.name())?);
        }
        self.with_temporary_name(target, link)?;
        self.rename(target, true, Ok(()))
    }

    /// Gives a temporary entry its name if it is `prepared`, and removes it after any failure.
    fn rename(&self, target: &Target, replaces: bool, prepared: Result<()>) -> Result<()> {
        let temporary = &target.temporary_name()[..];
        let (Client { fs, who }, parent) = (self.client, target.parent);
        let flags = if replaces { 0 } else { RENAME_NO_REPLACE };
        let rename = || self.wait(fs.rename(who, (parent, temporary), (parent, target.name()), flags));
        prepared.and_then(|()| Ok(rename()?)).inspect_err(|_| {
            let _ = self.wait(fs.unlink(who, parent, temporary, false));
        })
    }

    fn special_file(&self, target: &Target, replaces: bool) -> Result<u64> {
        let (Client { fs, who }, node) = (self.client, &target.node);
        let mut new = NewNode { kind: node::kind(node), mode: UNFINISHED_FILE, ..NewNode::default() };
        match node.node_type {
            NodeType::Symlink { .. } => {
                (new.mode, new.symlink) = (0o777, node.node_type.to_link().as_os_str().as_bytes().to_vec());
            }
            NodeType::Dev { device } | NodeType::Chardev { device } => new.rdev = device.try_into()?,
            _ => {}
        }
        let inode =
            self.with_temporary_name(target, |name| self.wait(fs.make(who, target.parent, name, &new)))?;
        self.rename(target, replaces, self.set_attributes(&inode, node)).map(|()| inode.inode_id)
    }

    fn original(&self, node: &Node) -> Option<&Mutex<Option<u64>>> {
        if self.copies.is_empty() { None } else { self.copies.get(&content_id(node)?) }
    }

    fn regular_file(&self, target: &Target, replaces: bool) -> Result<u64> {
        let write = |is_direct| {
            let mut pieces = self.pieces(&target.node)?.peekable();
            // Later creates commit after this one, so the file must not stay open during a download.
            pieces.peek();
            self.create_file(target, replaces, is_direct, |file| {
                self.write_content(file, &target.node, pieces)
            })
        };
        let Some(slot) = self.original(&target.node) else {
            return write(!replaces && target.node.meta.size <= MAX_DIRECT_BYTES);
        };
        let mut slot = lock(slot);
        let Some(original) = *slot else { return Ok(*slot.insert(write(false)?)) };
        drop(slot);
        let clone = |file: &File| self.clone_content(file, original, &target.node);
        self.create_file(target, replaces, false, clone).or_else(|_| write(false))
    }

    /// A user may have changed the original since its restore, so the clone is verified.
    fn clone_content(&self, file: &File, original: u64, node: &Node) -> Result<()> {
        let (_, original) =
            self.wait(self.client.fs.open(&self.client.who, original, OpenMode::default()))?;
        let size = node.meta.size;
        while file.length() < size {
            let cloned = self.wait(file.clone_range(&original, file.length(), size - file.length()))?;
            ensure!(cloned.is_some_and(|bytes| bytes > 0), "it cannot be cloned");
        }
        for (range, id) in self.browser.blobs.chunks(node)? {
            self.operation.health.check()?;
            let bytes = self.wait(file.read_at(range.start, (range.end - range.start) as usize, false))?;
            ensure!(hash(&bytes) == *id && file.length() == size, "its original has changed");
        }
        lock(&self.report).bytes += size;
        Ok(())
    }

    fn create_file(
        &self,
        target: &Target,
        replaces: bool,
        is_direct: bool,
        fill: impl FnOnce(&File) -> Result<()>,
    ) -> Result<u64> {
        let (Client { fs, who }, Target { parent, node, .. }) = (self.client, target);
        // An empty name creates an unnamed file, which leaves nothing behind if this process is killed.
        let name = if is_direct { target.name() } else { b"" };
        let (inode, file) = self.wait(fs.create(who, *parent, name, UNFINISHED_FILE, is_direct, WRITE))?;
        let written = fill(&file).and_then(|()| {
            if is_direct {
                // Before the close, so that one commit has the file with its contents and attributes.
                return self.set_attributes(&inode, node);
            }
            self.wait(file.fsync())?;
            self.set_attributes(&inode, node)?;
            self.link(inode.inode_id, target, replaces)
        });
        let closed = self.wait(file.close());
        let written = written.and(closed.map_err(Into::into));
        if written.is_err() && is_direct {
            let _ = self.wait(fs.unlink(who, *parent, name, false));
        }
        written.map(|()| inode.inode_id)
    }

    /// The data of a file, a few chunks at a time.
    fn pieces(&self, node: &Node) -> Result<impl Iterator<Item = Result<Pieces>>> {
        let (holes, chunks) = (node::holes(node)?, self.browser.blobs.chunks(node)?);
        Ok((0..chunks.len()).step_by(PARALLEL_CHUNKS).map(move |first| {
            self.operation.health.check()?;
            let group = &chunks[first..chunks.len().min(first + PARALLEL_CHUNKS)];
            let contents =
                in_parallel(group, PARALLEL_CHUNKS, |(_, id)| self.browser.blobs.read(BlobType::Data, **id));
            let mut pieces = Pieces::new();
            for ((range, _), bytes) in group.iter().zip(contents) {
                let bytes = bytes?;
                ensure!(
                    bytes.len() as u64 == range.end - range.start,
                    "the index has the wrong length of a chunk"
                );
                for data in node::data_ranges(range.clone(), &holes) {
                    let within = (data.start - range.start) as usize..(data.end - range.start) as usize;
                    pieces.push((data.start, bytes.slice(within)));
                }
            }
            Ok(pieces)
        }))
    }

    fn write_content(
        &self,
        file: &File,
        node: &Node,
        pieces: impl Iterator<Item = Result<Pieces>>,
    ) -> Result<()> {
        for pieces in pieces {
            for (offset, bytes) in pieces? {
                self.wait(file.write_at(offset, &bytes, Durability::Buffered))?;
                lock(&self.report).bytes += bytes.len() as u64;
            }
        }
        if file.length() < node.meta.size {
            self.wait(file.extend(node.meta.size))?;
        }
        Ok(())
    }
}
