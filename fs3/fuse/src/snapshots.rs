//! Requests for the nodes in `.snapshots` directories ([`crate::snapshot_nodes`]).
//!
//! A snapshot never changes, so these nodes need none of the mount's coherence. The kernel may keep a file's pages for as
//! long as it has the node. Attributes expire with their lease, so that programs notice a deletion.

use crate::attr::{attr, errno, inode_errno};
use crate::caller::Caller;
use crate::fs::{Core, open_mode};
use crate::handles::Dir;
use crate::kernel::{
    Errno, FileAttr, FileHandle, FopenFlags, Generation, INodeNo, Operation, ReadDir, ReplyAttr, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEntry, ReplyOpen, ReplyXattr, Request,
};
use crate::listing::{Listed, Listing};
use crate::snapshot_nodes::Target;
use firefly_types::ErrorKind;
use fs3_client::snapshot::{PATH_TTL, deleted_error, is_listing};
use fs3_client::{FsError, Inode, InodeKind, RequestStamp};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::MutexGuard;

/// Whether the operation would change a snapshot.
fn is_change(node: INodeNo, operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Link { node: other, .. } | Operation::Rename { parent: other, .. } => {
            node.is_in_snapshot() || other.is_in_snapshot()
        }
        Operation::Open { flags } => {
            let mode = open_mode(flags.0);
            node.is_in_snapshot() && (mode.write || mode.truncate)
        }
        Operation::SetAttr(_)
        | Operation::SymLink { .. }
        | Operation::MkNod { .. }
        | Operation::MkDir { .. }
        | Operation::Unlink { .. }
        | Operation::RmDir { .. }
        | Operation::Create { .. }
        | Operation::SetXAttr { .. }
        | Operation::RemoveXAttr { .. } => node.is_in_snapshot(),
        Operation::Access { rights } => node.is_in_snapshot() && i32::from(*rights) & libc::W_OK != 0,
        _ => false,
    }
}

/// Fails if the inode belongs to a later snapshot, which has reused the view number.
fn check(target: Target, inode: &Inode) -> Result<(), FsError> {
    if inode.snapshot_id == target.snapshot_id { Ok(()) } else { Err(deleted_error(target.inode)) }
}

/// The attributes in a directory entry. The kernel needs only the number and the kind of `.` and `..`.
fn entry_attr(listing: &Listing<'_>) -> FileAttr {
    let kind = listing.entry.map_or(InodeKind::Directory.into(), |entry| entry.kind);
    match listing.entry.and_then(|entry| entry.inode.as_ref()) {
        Some(inode) => attr(inode),
        None => attr(&Inode { inode_id: listing.id, kind, ..Inode::default() }),
    }
}

impl Core {
    /// Starts an operation that may concern a snapshot. Returns the inode if the caller must handle the operation as for a
    /// live one. After an error, no reply has been sent.
    pub(crate) fn dispatch_snapshot(
        self: &Arc<Self>,
        request: &Request,
        operation: &Operation<'_>,
    ) -> Result<Option<INodeNo>, Errno> {
        let node = request.node();
        if is_change(node, operation) {
            return Err(Errno::EROFS);
        }
        // These can arrive after the kernel has forgotten the snapshot's directories.
        let is_cleanup =
            matches!(operation, Operation::Forget { .. } | Operation::Release(_) | Operation::ReleaseDir(_));
        if !node.is_in_snapshot() || is_cleanup {
            return Ok(Some(node.unalias().unwrap_or(node)));
        }
        let (core, target) = (self.clone(), self.snapshot_nodes.target(node).ok_or(Errno::ESTALE)?);
        let dir = |fh: FileHandle| self.dirs.get(fh.0).ok_or(Errno::EBADF);
        match *operation {
            Operation::Lookup { name } => {
                let (name, reply) = (name.as_bytes().to_vec(), ReplyEntry::to(request));
                self.serve(request, async move { core.snapshot_lookup(node, target, &name, reply).await });
            }
            Operation::GetAttr { .. } => {
                let (asked, reply) = (self.fs.asking(), ReplyAttr::to(request));
                self.serve(request, async move {
                    match core.snapshot_inode(target).await {
                        Ok(inode) => reply.attr(&core.snapshot_ttls(&inode, asked).0, &attr(&inode)),
                        Err(error) => reply.error(inode_errno(&error)),
                    }
                });
            }
            Operation::ReadLink => {
                let reply = ReplyData::to(request);
                self.serve(request, async move {
                    match core.snapshot_inode(target).await {
                        Ok(inode) => reply.data(fs3_client::symlink_target(&inode)),
                        Err(error) => reply.error(inode_errno(&error)),
                    }
                });
            }
            Operation::Open { flags } => {
                let (caller, reply) = (Caller::of(request), ReplyOpen::to(self.clone(), request, false));
                self.serve(request, async move { core.snapshot_open(caller, target, flags.0, reply).await });
            }
            Operation::ReadDir(ReadDir { fh, offset, size }) => {
                let (dir, reply) = (dir(fh)?, ReplyDirectory::to(request, size));
                self.serve(
                    request,
                    async move { core.snapshot_readdir(node, target, &dir, offset, reply).await },
                );
            }
            Operation::ReadDirPlus(ReadDir { fh, offset, size }) => {
                let (dir, reply) = (dir(fh)?, ReplyDirectoryPlus::to(request, size));
                self.serve(request, async move {
                    core.snapshot_readdirplus(node, target, &dir, offset, reply).await
                });
            }
            Operation::GetXAttr { name, .. }
                if is_listing(target.inode) || self.has_no_xattr(target.inode, name.as_bytes()) =>
            {
                return Err(Errno::ENODATA);
            }
            Operation::GetXAttr { name, size } => {
                let (caller, name) = (Caller::of(request), name.as_bytes().to_vec());
                let reply = ReplyXattr::to(request);
                self.serve(request, async move {
                    core.snapshot_getxattr(caller, target, &name, size, reply).await
                });
            }
            _ => return Ok(Some(INodeNo(target.inode))),
        }
        Ok(None)
    }

    async fn snapshot_inode(&self, target: Target) -> Result<Inode, FsError> {
        let inode = self.fs.getattr(target.inode).await?;
        check(target, &inode).map(|()| inode)
    }

    /// The TTLs of the attributes, and of an entry inside a snapshot.
    fn snapshot_ttls(&self, inode: &Inode, asked: RequestStamp) -> (Duration, Duration) {
        // Paths through `.snapshots` look it up again and again, which refreshes the attributes.
        if is_listing(inode.inode_id) {
            return (self.options.attr_ttl, Duration::ZERO);
        }
        let remaining = self.fs.leases().remaining(inode, asked);
        let attr_ttl = crate::attr::attr_ttl(inode, self.options.attr_ttl.min(remaining));
        (attr_ttl, self.options.entry_ttl.min(remaining))
    }

    /// Replies to a lookup in the node `parent`. `is_leased` is false for `.snapshots` and for a snapshot's name.
    pub(crate) fn reply_snapshot_entry(
        &self,
        parent: INodeNo,
        inode: &Inode,
        (asked, is_leased): (RequestStamp, bool),
        reply: ReplyEntry,
    ) {
        let Some(node) = self.snapshot_nodes.add(parent, inode) else { return reply.error(Errno::ENFILE) };
        let (attr_ttl, entry_ttl) = self.snapshot_ttls(inode, asked);
        let path_ttl = self.options.entry_ttl.min(PATH_TTL.saturating_sub(asked.elapsed()));
        let entry_ttl = if is_leased { entry_ttl } else { path_ttl };
        if !reply.node(node, &attr_ttl, &entry_ttl, &attr(inode)) {
            self.snapshot_nodes.forget(node, 1);
        }
    }

    async fn snapshot_lookup(&self, parent: INodeNo, dir: Target, name: &[u8], reply: ReplyEntry) {
        let (asked, is_inside) = (self.fs.asking(), !is_listing(dir.inode));
        match self.fs.lookup(&self.fixed_user(), dir.inode, name).await {
            Ok(inode) if is_inside && check(dir, &inode).is_err() => reply.error(Errno::ESTALE),
            Ok(inode) => self.reply_snapshot_entry(parent, &inode, (asked, is_inside), reply),
            // A deleted snapshot must not look like one that lacks the file.
            Err(error) if is_inside && error.kind() == ErrorKind::NotFound => {
                reply.error(
                    self.snapshot_inode(dir).await.map_or_else(|gone| inode_errno(&gone), |_| Errno::ENOENT),
                );
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    async fn snapshot_open(&self, caller: Caller, target: Target, flags: i32, reply: ReplyOpen) {
        let opened = self.open_file(caller, target.inode, flags).await;
        match opened.and_then(|(inode, file)| check(target, &inode).map(|()| file)) {
            Ok(file) => {
                let is_direct = flags & libc::O_DIRECT != 0;
                let answer =
                    if is_direct { FopenFlags::FOPEN_DIRECT_IO } else { FopenFlags::FOPEN_KEEP_CACHE };
                reply.opened(self.add_handle(file, flags, answer), answer);
            }
            Err(error) => reply.error(inode_errno(&error)),
        }
    }

    async fn snapshot_getxattr(
        &self,
        caller: Caller,
        target: Target,
        name: &[u8],
        size: u32,
        reply: ReplyXattr,
    ) {
        // The kernel asks for ACLs before many permission checks, so their absence must not need the server.
        match (self.snapshot_inode(target).await, name) {
            (Ok(Inode { has_access_list: false, .. }), b"system.posix_acl_access")
            | (Ok(Inode { has_default_list: false, .. }), b"system.posix_acl_default") => {
                reply.error(Errno::ENODATA);
            }
            (Ok(_), _) => self.getxattr(caller, target.inode, name, size, reply).await,
            (Err(error), _) => reply.error(inode_errno(&error)),
        }
    }

    /// The page with the entry at `offset`. It always has attributes, because a file's visible number depends on them.
    async fn snapshot_page<'a>(
        &self,
        node: INodeNo,
        target: Target,
        dir: &'a Dir,
        offset: u64,
    ) -> Result<MutexGuard<'a, Listed>, FsError> {
        let mut listed = self.listed(dir, offset, true).await?;
        if !is_listing(target.inode) {
            self.snapshot_inode(target).await?;
        }
        listed.parent = self.snapshot_nodes.parent_inode(node).unwrap_or(listed.parent);
        Ok(listed)
    }

    async fn snapshot_readdir(
        &self,
        node: INodeNo,
        target: Target,
        dir: &Dir,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let listed = match self.snapshot_page(node, target, dir, offset).await {
            Ok(listed) => listed,
            Err(error) => return reply.error(inode_errno(&error)),
        };
        for listing in listed.from(dir.id, offset) {
            let attr = entry_attr(&listing);
            if reply.add(attr.ino, listing.next, attr.kind, listing.name) {
                break;
            }
        }
        reply.ok();
    }

    async fn snapshot_readdirplus(
        &self,
        node: INodeNo,
        target: Target,
        dir: &Dir,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let listed = match self.snapshot_page(node, target, dir, offset).await {
            Ok(listed) => listed,
            Err(error) => return reply.error(inode_errno(&error)),
        };
        // An old page of `.snapshots` must not replace the kernel's entry for a newer snapshot of the same name.
        let asked = listed.fetched.map(|fetched| fetched.asked).filter(|_| !is_listing(target.inode));
        for listing in listed.from(dir.id, offset) {
            if !reply.fits(listing.name) {
                break;
            }
            let child =
                listing.entry.and_then(|entry| entry.inode.as_ref()).zip(asked).and_then(|(inode, asked)| {
                    let (attr_ttl, entry_ttl) = self.snapshot_ttls(inode, asked);
                    Some((self.snapshot_nodes.add(node, inode)?, attr_ttl.min(entry_ttl)))
                });
            // With the node ID 0, the kernel only lists the name.
            let (child, ttl) = child.unwrap_or((INodeNo(0), Duration::ZERO));
            reply.add(child, listing.next, listing.name, &ttl, &entry_attr(&listing), Generation(0));
        }
        reply.ok();
    }
}
