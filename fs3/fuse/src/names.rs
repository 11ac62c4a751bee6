//! Names, attributes and directories.

use crate::attr::{attr, errno, generation, inode_errno, kind};
use crate::caller::Caller;
use crate::fs::Core;
use crate::handles::Dir;
use crate::io::answer;
use crate::jobs;
use crate::kernel::{
    Errno, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyXattr,
};
use crate::known::{Changing, Name, hash};
use crate::listing::{Fetched, Listed, Listing};
use crate::mount_xattrs::{COMMIT_XATTR, STATS_XATTRS, stats_json};
use crate::page_cache::Purpose;
use crate::rename_race::LookupResult;
use crate::stale_retry::Intent;
use firefly_types::ErrorKind;
use firefly_types::attempts::{AFFECTED_XATTR, FLUSH_XATTR, RANK_FLUSH_XATTR};
use fs3_client::{Credentials, Entry, FsError, Inode, InodeKind, NewNode, OpenMode, RequestStamp, SetAttr};
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::Instant;

/// Block size in answers to statfs.
const STATFS_BLOCK: u32 = 4096;

/// Entries of a directory fetched at once.
const PAGE: u32 = 500;

/// As [`PAGE`], where the directory's files change while it is read, so that most would be fetched
/// in vain: what one of the kernel's requests takes.
const SMALL_PAGE: u32 = 40;

/// Names of access lists begin with this.
const LIST: &[u8] = b"system.posix_acl_";

fn reply_bytes(bytes: &[u8], size: u32, reply: ReplyXattr) {
    if size == 0 {
        reply.size(bytes.len() as u32);
    } else if bytes.len() > size as usize {
        reply.error(Errno::ERANGE);
    } else {
        reply.data(bytes);
    }
}

impl Core {
    /// The answer to a thread that has given something the name.
    async fn entry(
        &self,
        thread: u32,
        result: Result<Inode, FsError>,
        name: Name<'_>,
        asked: RequestStamp,
        reply: ReplyEntry,
    ) {
        match result {
            Ok(inode) => {
                self.stale_retries.finished(thread);
                let entry = |attr: &FileAttr, attr_ttl: &Duration, entry_ttl: &Duration| {
                    reply.entry_with_ttls(attr_ttl, entry_ttl, attr, generation(&inode));
                };
                self.reply_new_entry(&inode, name, asked, entry).await;
            }
            Err(error) => reply.error(self.refused(thread, Intent::Create(hash(name.name)), &error)),
        }
    }

    /// Why a thread could not do what it wanted of a path. If something on that is gone, another one may stand in its place.
    pub(crate) fn refused(&self, thread: u32, intent: Intent, error: &FsError) -> Errno {
        if error.kind() == ErrorKind::NotFound {
            return self.stale_retries.not_found(thread, intent);
        }
        self.stale_retries.finished(thread);
        errno(error)
    }

    /// `intent`: what the caller wants of its path, if it named one.
    async fn attributes(
        &self,
        caller: Caller,
        intent: Option<Intent>,
        purpose: Purpose,
        result: Result<Inode, FsError>,
        asked: RequestStamp,
        reply: ReplyAttr,
    ) {
        let thread = intent.map_or(0, |_| caller.thread());
        match result {
            Ok(inode) => {
                match intent {
                    Some(Intent::Stat) if inode.kind() == InodeKind::Directory => {}
                    Some(Intent::Stat) => self.stale_retries.stat_done(thread),
                    _ => self.stale_retries.finished(thread),
                }
                if caller.is_alias() {
                    return reply.attr(&Duration::ZERO, &attr(&inode));
                }
                if purpose == Purpose::Size && inode.kind() == InodeKind::File {
                    // A late `forget` or a handover may have lost the record of this open file.
                    self.known.pages.adopt_unknown(inode.inode_id);
                }
                self.reply_with_ttls(&inode, None, purpose, asked, |attr, ttl, _| reply.attr(ttl, attr))
                    .await;
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                reply.error(self.stale_retries.not_found(thread, intent.unwrap_or(Intent::Stat)));
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    /// Whether the mount must check what the kernel otherwise does. The kernel does not know the user of a key.
    pub(crate) fn checks_permissions(&self) -> bool {
        self.fixed_user().uid != 0
    }

    /// The user of the mount's key if it has one. Otherwise root, because the kernel has checked the permissions.
    pub(crate) fn fixed_user(&self) -> Credentials {
        if self.fs.has_fixed_user() { self.fs.effective(Credentials::ROOT) } else { Credentials::ROOT }
    }

    pub(crate) async fn check_access(&self, caller: Caller, id: u64, rights: u8) -> Result<(), FsError> {
        let inode = self.fs.getattr(id).await?;
        self.fs.check_access(&caller.credentials(&self.fs), &inode, rights).await
    }

    pub(crate) async fn lookup(&self, thread: u32, parent: u64, name: &[u8], reply: ReplyEntry) {
        let (name, pause) = (Name { parent, name }, self.rename_races.recent_pause(thread));
        let (asked, began, inode, must_have) = loop {
            let (asked, began) = (self.fs.asking(), Instant::now());
            let inode = match self.fs.lookup(&self.fixed_user(), parent, name.name).await {
                Ok(inode) => inode,
                Err(error) => {
                    self.stale_retries.missing(thread, hash(name.name));
                    return reply.error(errno(&error));
                }
            };
            self.stale_retries.lookup_took(thread, began.elapsed());
            if fs3_client::snapshot::is_listing(inode.inode_id) {
                return self.reply_snapshot_entry(INodeNo(parent), &inode, (asked, false), reply);
            }
            let must_have = inode.kind() != InodeKind::Directory
                && self.stale_retries.needs_real_inode(thread, name.hash());
            if !must_have || self.stays(&inode).await {
                break (asked, began, inode, must_have);
            }
        };
        let lookup_result = LookupResult { thread, name, inode: inode.inode_id };
        let lapsed = self.known.lapsed_since(inode.inode_id, began, name)
            || pause.is_some_and(|pause| self.known.lapsed_within(inode.inode_id, pause, name));
        if self.rename_races.needs_alias(lookup_result, lapsed) && !must_have {
            self.locations.record_alias(inode.inode_id);
            return reply.alias(&attr(&inode), self.rename_races.assign_alias(lookup_result));
        }
        let entry = |attr: &FileAttr, attr_ttl: &Duration, entry_ttl: &Duration| {
            self.rename_races.record_lookup(lookup_result, *entry_ttl);
            reply.entry_with_ttls(attr_ttl, entry_ttl, attr, generation(&inode));
        };
        let has_moved = self.locations.is_elsewhere(&inode, parent);
        self.reply_with_ttls(&inode, Some(name), Purpose::Attributes, asked, entry).await;
        // If the lookup is part of a rename between directories, the kernel cannot move the entry, and every repeat of
        // that rename would fail too.
        if has_moved {
            self.locations.relocate(&self.fs, &inode).await;
        }
    }

    /// Has a file stay for a few seconds, whoever removes its name: a thread that looks for the second time can use what it
    /// finds. False: it is gone already.
    async fn stays(&self, inode: &Inode) -> bool {
        // What was opened for reading stays by itself at first.
        let reads = OpenMode { read: true, ..OpenMode::default() };
        if inode.kind() != InodeKind::File {
            return true;
        }
        let opened = self.fs.open_on_server(&Credentials::ROOT, inode.inode_id, reads).await;
        !opened.is_err_and(|error| error.kind() == ErrorKind::NotFound)
    }

    pub(crate) async fn getattr(&self, caller: Caller, id: u64, handle: Option<u64>, reply: ReplyAttr) {
        let asked = self.fs.asking();
        let mut found = self.fs.getattr(id).await;
        if self.resizes.wait(id).await {
            found = self.fs.getattr(id).await;
        }
        if let Ok(dir) = &found
            && !caller.is_alias()
            && self.locations.is_misplaced(dir)
            && !self.locations.relocate(&self.fs, dir).await
        {
            return reply.error(Errno::ESTALE);
        }
        let result = match (found, handle.and_then(|h| self.files.get(h))) {
            // The server has forgotten a file that is removed; who has it open may still ask.
            (Err(error), Some(file)) if error.kind() == ErrorKind::NotFound => {
                Ok(Inode { nlink: 0, ..file.attributes() })
            }
            (Err(error), None) if error.kind() == ErrorKind::NotFound => {
                self.known.removed_directory(id).ok_or(error)
            }
            (result, _) => result,
        };
        let intent = handle.is_none().then_some(Intent::Stat);
        let purpose = if handle.is_some() { Purpose::Size } else { Purpose::Attributes };
        self.attributes(caller, intent, purpose, result, asked, reply).await;
    }

    // The meta server knows what its rules say of who has the file open for writing, and that a
    // writer without privilege takes set-id bits away.
    pub(crate) async fn setattr(&self, caller: Caller, id: u64, change: SetAttr, reply: ReplyAttr) {
        let asked = self.fs.asking();
        let _resize = change.length.map(|_| self.resizes.begin(id));
        let changing = self.changing(id);
        if change.length.is_some() {
            self.known.pages.doubt_size(id);
        }
        let changed = self.fs.setattr(&caller.credentials(&self.fs), id, &change).await;
        drop(changing);
        self.changed_here();
        if change.length.is_some() {
            self.known.changed(id);
            self.known.pages.doubt_size(id);
        }
        if caller.is_alias() {
            self.drop_pages(id).await;
        }
        let intent = (!change.opened).then_some(Intent::Use);
        self.attributes(caller, intent, Purpose::Change, changed, asked, reply).await;
    }

    pub(crate) async fn readlink(&self, id: u64, reply: ReplyData) {
        match self.fs.getattr(id).await {
            Ok(inode) => reply.data(fs3_client::symlink_target(&inode)),
            Err(error) => reply.error(inode_errno(&error)),
        }
    }

    pub(crate) async fn make(
        &self,
        caller: Caller,
        parent: u64,
        name: &[u8],
        node: NewNode,
        reply: ReplyEntry,
    ) {
        let asked = self.fs.asking();
        let made = self.fs.make(&caller.credentials(&self.fs), parent, name, &node).await;
        self.changed_here();
        self.entry(caller.thread(), made, Name { parent, name }, asked, reply).await;
    }

    pub(crate) async fn unlink(
        &self,
        caller: Caller,
        parent: u64,
        name: &[u8],
        directory: bool,
        reply: ReplyEmpty,
    ) {
        // The kernel has found the name and checked the permissions, but not for a user that the key maps.
        if !directory && caller.unchecked(&self.fs).uid == 0 && self.fs.unlink_seen(parent, name) {
            self.changed_names(caller);
            return reply.ok();
        }
        let removed = self.fs.unlink(&caller.credentials(&self.fs), parent, name, directory).await;
        self.changed_names(caller);
        answer(removed, reply);
    }

    /// Returns the inodes that the caller had aliases of.
    fn changed_names(&self, caller: Caller) -> Vec<u64> {
        self.changed_here();
        let aliased = self.rename_races.take_aliased_inodes(caller.thread());
        aliased.iter().for_each(|inode| self.drop_attributes(*inode));
        aliased
    }

    pub(crate) async fn rename(
        &self,
        caller: Caller,
        from: (u64, &[u8]),
        to: (u64, &[u8]),
        flags: u32,
        reply: ReplyEmpty,
    ) {
        if flags & !(libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE) != 0 {
            return reply.error(Errno::EINVAL);
        }
        let renamed = self.fs.rename(&caller.credentials(&self.fs), from, to, flags).await;
        let mut aliased = self.changed_names(caller);
        match renamed {
            Ok(()) => {
                let [from, to] = [from, to].map(|(parent, name)| Name { parent, name });
                self.locations.record_rename(from, to, flags & libc::RENAME_EXCHANGE != 0);
                aliased.retain(|id| self.locations.unconfirm(*id));
                self.stale_retries.finished(caller.thread());
                reply.ok();
                // `getcwd` sends no request that would correct it.
                for id in aliased {
                    if let Ok(dir) = self.fs.getattr(id).await {
                        self.locations.relocate(&self.fs, &dir).await;
                    }
                }
            }
            Err(error) => reply.error(self.refused(caller.thread(), Intent::Create(hash(to.1)), &error)),
        }
    }

    pub(crate) async fn link(&self, caller: Caller, id: u64, parent: u64, name: &[u8], reply: ReplyEntry) {
        let asked = self.fs.asking();
        let linked = self.fs.link(&caller.credentials(&self.fs), id, parent, name).await;
        self.changed_here();
        self.entry(caller.thread(), linked, Name { parent, name }, asked, reply).await;
    }

    pub(crate) async fn opendir(&self, caller: Caller, id: u64, reply: ReplyOpen) {
        if self.checks_permissions()
            && let Err(error) = self.check_access(caller, id, libc::R_OK as u8).await
        {
            return reply.error(inode_errno(&error));
        }
        let dir = Dir { id, listed: tokio::sync::Mutex::default() };
        reply.opened(FileHandle(self.dirs.add(dir)), FopenFlags::empty());
    }

    /// The directory with the entry at `offset` at hand, if there is one.
    pub(crate) async fn listed<'a>(
        &self,
        dir: &'a Dir,
        offset: u64,
        plus: bool,
    ) -> Result<MutexGuard<'a, Listed>, FsError> {
        let mut listed = dir.listed.lock().await;
        if offset == 0 {
            // rewinddir: what has changed meanwhile must show.
            listed.rewind();
        }
        let mut limit = PAGE;
        if plus
            && listed
                .entry_after(offset)
                .is_some_and(|entry| entry.inode.is_none() || !self.is_fresh(&listed))
        {
            // Attributes that the kernel is told must not be older than what this mount did.
            listed.drop_page();
            limit = SMALL_PAGE;
        }
        while let Some((start, cursor)) = listed.missing_page(offset) {
            let fetched =
                Fetched { at: std::time::Instant::now(), changes: self.changes(), asked: self.fs.asking() };
            let page = self.fs.readdir(&Credentials::ROOT, dir.id, &cursor, limit, plus).await?;
            listed.set_page(start, page, Some(fetched));
        }
        Ok(listed)
    }

    fn is_fresh(&self, listed: &Listed) -> bool {
        listed.fetched.is_some_and(|f| f.changes == self.changes() && f.at.elapsed() < self.options.attr_ttl)
    }

    pub(crate) async fn readdir(&self, dir: &Dir, offset: u64, mut reply: ReplyDirectory) {
        let listed = match self.listed(dir, offset, false).await {
            Ok(listed) => listed,
            // A directory that was removed while it is open has no entries.
            Err(error) if error.kind() == ErrorKind::NotFound => return reply.ok(),
            Err(error) => return reply.error(inode_errno(&error)),
        };
        for Listing { id, next, name, entry } in listed.from(dir.id, offset) {
            let kind = entry.map_or(FileType::Directory, |e| kind(e.kind()));
            if reply.add(INodeNo(id), next, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    pub(crate) async fn readdirplus(&self, dir: &Dir, offset: u64, mut reply: ReplyDirectoryPlus) {
        let listed = match self.listed(dir, offset, true).await {
            Ok(listed) => listed,
            // A directory that was removed while it is open has no entries.
            Err(error) if error.kind() == ErrorKind::NotFound => return reply.ok(),
            Err(error) => return reply.error(inode_errno(&error)),
        };
        // No recall ends before the answer has left.
        let leases = self.fs.leases();
        for Listing { id, next, name, entry } in listed.from(dir.id, offset) {
            // The attributes are recorded as delivered below.
            if !reply.fits(name) {
                break;
            }
            let (attr, ttl) = match (entry, &listed.fetched) {
                (Some(Entry { inode: Some(inode), .. }), Some(fetched)) => {
                    // What a file that is open here has become since it was listed counts.
                    let inode = self.fs.as_seen(inode.clone());
                    let left = leases.remaining(&inode, fetched.asked);
                    let name = Name { parent: dir.id, name: name.as_bytes() };
                    self.known.named(inode.inode_id, name, left.min(self.options.entry_ttl));
                    self.locations.record_lookup(&inode, name);
                    self.spare_locked_pages(&inode);
                    (attr(&inode), self.attr_ttl(&inode, left))
                }
                // Of "." and ".." the kernel takes name and number only.
                _ => {
                    let kind = entry.map_or(InodeKind::Directory.into(), |e| e.kind);
                    let inode = Inode { inode_id: id, kind, ..Inode::default() };
                    if entry.is_some() {
                        self.locations.record_lookup(&inode, Name { parent: dir.id, name: name.as_bytes() });
                    }
                    (attr(&inode), Duration::ZERO)
                }
            };
            let life = entry.and_then(|entry| entry.inode.as_ref()).map_or(Generation(0), generation);
            reply.add(INodeNo(id), next, name, &ttl.min(self.options.entry_ttl), &attr, life);
        }
        reply.ok();
    }

    pub(crate) async fn statfs(&self, id: u64, reply: ReplyStatfs) {
        match self.fs.statfs(id).await {
            Ok(now) => {
                let block = u64::from(STATFS_BLOCK);
                let free = now.free_bytes / block;
                reply.statfs(
                    now.total_bytes / block,
                    free,
                    free,
                    now.inodes + now.free_inodes,
                    now.free_inodes,
                    STATFS_BLOCK,
                    fs3_client::NAME_MAX as u32,
                    STATFS_BLOCK,
                );
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    /// Extended attributes that the mount does not offer: capabilities of files, and access lists where the kernel would not obey
    /// them.
    fn is_offered(&self, name: &[u8]) -> bool {
        name != b"security.capability" && (!name.starts_with(LIST) || self.has_lists())
    }

    /// Whether it is known here that an inode has no such attribute.
    pub(crate) fn has_no_xattr(&self, id: u64, name: &[u8]) -> bool {
        !self.is_offered(name)
            || (name.starts_with(LIST) && self.known.has_no_list(id, name.ends_with(b"default")))
    }

    /// As [`Core::changing`], where an attribute of that name has a say in the rights.
    fn changing_list(&self, id: u64, name: &[u8]) -> Option<Changing<'_>> {
        name.starts_with(LIST).then(|| self.changing(id))
    }

    pub(crate) async fn setxattr(
        &self,
        caller: Caller,
        id: u64,
        name: &[u8],
        value: &[u8],
        flags: u32,
        reply: ReplyEmpty,
    ) {
        if !self.is_offered(name) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let _changing = self.changing_list(id, name);
        let set = self.fs.setxattr(&caller.credentials(&self.fs), id, name, value, flags).await;
        self.changed_here();
        answer(set, reply);
    }

    pub(crate) async fn getxattr(&self, caller: Caller, id: u64, name: &[u8], size: u32, reply: ReplyXattr) {
        if id == fs3_client::ROOT && STATS_XATTRS.contains(&name) {
            return reply_bytes(
                stats_json(&self.fs, self.notifier(), caller.is_root()).as_bytes(),
                size,
                reply,
            );
        }
        if id == fs3_client::ROOT && name == COMMIT_XATTR {
            let error = self.fs.check_committed().await.err().map(|error| error.to_string());
            return reply_bytes(error.unwrap_or_default().as_bytes(), size, reply);
        }
        if id == fs3_client::ROOT
            && name == AFFECTED_XATTR.as_bytes()
            && let Some(kernel) = self.notifier()
        {
            let affected = self.affected(kernel);
            return reply_bytes(&serde_json::to_vec(&affected).unwrap_or_default(), size, reply);
        }
        let is_rank_flush = name == RANK_FLUSH_XATTR.as_bytes();
        if id == fs3_client::ROOT && (is_rank_flush || name == FLUSH_XATTR.as_bytes()) {
            let flush = async {
                match self.ranks.of_thread(caller.thread()).filter(|_| is_rank_flush) {
                    Some(rank) => self.flush_rank(&rank).await,
                    None => self.flush_all().await,
                }
            };
            return match tokio::time::timeout(jobs::FLUSH_TIMEOUT, flush).await {
                Ok(()) => reply_bytes(&[], size, reply),
                Err(_) => reply.error(Errno::from_i32(libc::EAGAIN)),
            };
        }
        if name == fs3_client::Pin::XATTR.as_bytes() {
            match self.fs.getattr(id).await.map(|inode| fs3_client::pin_of(&inode)) {
                Ok(Some(pin)) => {
                    self.snapshot_nodes.mark_pinned(pin.snapshot_id);
                    return reply_bytes(pin.identity().as_bytes(), size, reply);
                }
                Ok(None) => {}
                Err(error) => return reply.error(errno(&error)),
            }
        }
        match self.fs.getxattr(&caller.credentials(&self.fs), id, name).await {
            Ok(value) => reply_bytes(&value, size, reply),
            Err(error) => reply.error(errno(&error)),
        }
    }

    pub(crate) async fn listxattr(&self, caller: Caller, id: u64, size: u32, reply: ReplyXattr) {
        match self.fs.listxattr(&caller.credentials(&self.fs), id).await {
            Ok(names) => {
                let mut list = Vec::new();
                for name in names {
                    list.extend_from_slice(&name);
                    list.push(0);
                }
                reply_bytes(&list, size, reply);
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    pub(crate) async fn removexattr(&self, caller: Caller, id: u64, name: &[u8], reply: ReplyEmpty) {
        if !self.is_offered(name) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let _changing = self.changing_list(id, name);
        let removed = self.fs.removexattr(&caller.credentials(&self.fs), id, name).await;
        self.changed_here();
        answer(removed, reply);
    }
}
