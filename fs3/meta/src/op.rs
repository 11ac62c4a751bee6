//! One running operation: its transaction, who asks, what time it is, and the steps that several
//! operations share. Every change of the namespace goes through here, so the link counts, the
//! garbage queue and the totals are kept in one place.

use crate::capacity::quotas::Quotas;
use crate::clock::stamp;
use crate::error::MetaError;
use crate::history::{Table, TableCache};
use crate::ids::restore_boundary;
use crate::layout::ClusterLayout;
use crate::lease::recalls::{Claim, Liveness};
use crate::ops::snapshot::preserve;
use crate::ops::{acl, coding, reclaim, restored, sharing};
use crate::perm::Cred;
use crate::readers::{BRIEF_READERS, Leaving, brief_session};
use crate::scan::PAGE;
use crate::schema::codec::fixed;
use crate::schema::{
    DentryRecord, DirTimes, FileLayout, InodeRecord, Kind, Limited, Lists, SessionRecord, Settings, Stamp,
    Tally, keys,
};
use firefly_proto::meta as wire;
use firefly_store::{Pairs, Txn};
use firefly_types::{ClientId, DataId, InodeId};
use fs3_core::shares::Shares;
use fs3_core::snapshots::is_read_only;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The root directory.
pub const ROOT: InodeId = InodeId(1);

/// A running operation.
pub(crate) struct Op<'a> {
    pub(crate) tx: &'a mut Txn,
    pub(crate) cred: &'a Cred,
    pub(crate) client: ClientId,
    pub(crate) epoch: u64,
    /// The time for files.
    pub(crate) now: Stamp,
    /// Its first tick as a time, for expiries. That is ahead of `now` after the clock has been set back.
    pub(crate) began: Stamp,
    /// The change time of the inodes that it modifies. For a deferred change, programs have already seen it.
    pub(crate) ctime: Stamp,
    /// Other clients may have something in their memory.
    pub(crate) has_others: bool,
    /// There is room for data of more files beside their inodes.
    pub(crate) takes_small: bool,
    /// Differs for each operation: the version of a directory after it.
    pub(crate) tick: u64,
    /// Files that it removes.
    pub(crate) leaving: &'a mut Leaving,
    /// Inodes that it changes, and who must hear of that before.
    pub(crate) claim: &'a mut Claim,
    /// What counts for whom.
    pub(crate) quotas: &'a Quotas,
    /// [`Op::version_floor`], once an inode has been read.
    pub(crate) version_floor: Option<u64>,
    /// The data of a small file that it opens. They go with the answer and not into its record.
    pub(crate) told_small: Option<wire::Small>,
    /// An unused data id, for an operation that empties a file.
    pub(crate) spare_data: DataId,
    /// The chains for the new data of that file.
    pub(crate) cluster: Option<Arc<ClusterLayout>>,
    /// What the operation adds to the totals.
    pub(crate) usage: Tally,
    /// Whether it put something into the garbage queue.
    pub(crate) made_garbage: bool,
    /// Whether it removed a directory that had names.
    pub(crate) has_condemned: bool,
    /// Extended attributes that it has removed: one inode may have thousands, and a transaction has room for so many keys.
    pub(crate) removed_attributes: usize,
    /// Directories whose entries the caller's access key is known to reach.
    pub(crate) reachable_dirs: BTreeSet<InodeId>,
    /// Directories whose entries it is known not to reach.
    pub(crate) unreachable_dirs: BTreeSet<InodeId>,
    /// The settings that the subdirectories of each directory have yet to inherit.
    pub(crate) pending_settings: BTreeMap<InodeId, Settings>,
    pub(crate) tables: &'a TableCache,
    /// [`Op::snapshots`], once it has been read.
    pub(crate) table: Option<Arc<Table>>,
    /// View numbers whose snapshots are known to contain them.
    pub(crate) found_in_snapshots: BTreeSet<InodeId>,
    /// It changes only how inodes are stored, so snapshots go on reading their live records.
    pub(crate) is_invisible: bool,
    pub(crate) deleted_snapshot: bool,
    /// It hides a `.snapshots` directory or a snapshot's name behind a new one.
    pub(crate) hides_snapshot: bool,
}

impl<'a> Op<'a> {
    /// An operation of the client that has the `claim`.
    pub(crate) fn new(
        tx: &'a mut Txn,
        cred: &'a Cred,
        epoch: u64,
        tick: u64,
        leaving: &'a mut Leaving,
        claim: &'a mut Claim,
        (quotas, tables): (&'a Quotas, &'a TableCache),
    ) -> Self {
        Self {
            tx,
            cred,
            client: claim.client(),
            epoch,
            has_others: true,
            takes_small: false,
            version_floor: None,
            told_small: None,
            spare_data: DataId(0),
            cluster: None,
            now: stamp(tick),
            began: stamp(tick),
            ctime: stamp(tick),
            tick,
            leaving,
            claim,
            quotas,
            usage: Tally::default(),
            made_garbage: false,
            has_condemned: false,
            removed_attributes: 0,
            reachable_dirs: BTreeSet::new(),
            unreachable_dirs: BTreeSet::new(),
            pending_settings: BTreeMap::new(),
            tables,
            table: None,
            found_in_snapshots: BTreeSet::new(),
            is_invisible: false,
            deleted_snapshot: false,
            hides_snapshot: false,
        }
    }

    /// The inode as stored: of a directory, without what changes with its content. The cheap read,
    /// for permission checks; it conflicts with less.
    pub(crate) fn stored(&mut self, id: InodeId) -> Result<InodeRecord, MetaError> {
        match self.read(&keys::inode(id))? {
            Some(bytes) => {
                let mut inode = acl::with_acl(|key| self.read(key), InodeRecord::decode(id, &bytes)?)?;
                self.translate_inode(&mut inode)?;
                inode.codings = coding::codings(self.tx, &inode.shares)?;
                let floor = self.version_floor()?;
                if inode.kind != Kind::Directory && inode.version < floor {
                    // A restore counts as a truncation: the writes that a client has yet to commit may have gone to
                    // chunks that the file no longer refers to.
                    (inode.version, inode.truncates) = (floor, floor);
                }
                Ok(inode)
            }
            None => Err(MetaError::NoInode(id)),
        }
    }

    /// The lowest version of any file. A restore raises it above every version that was lost: mounts keep cached pages for
    /// as long as the version is the same, and ignore attributes with a lower one.
    fn version_floor(&mut self) -> Result<u64, MetaError> {
        if self.version_floor.is_none() {
            self.version_floor = Some(restore_boundary(self.tx)?.unwrap_or(0));
        }
        Ok(self.version_floor.unwrap_or(0))
    }

    /// The stored inode of a directory.
    pub(crate) fn directory(&mut self, id: InodeId) -> Result<InodeRecord, MetaError> {
        let inode = self.stored(id)?;
        if inode.kind == Kind::Directory { Ok(inode) } else { Err(MetaError::NotDirectory(id)) }
    }

    /// The whole inode.
    pub(crate) fn inode(&mut self, id: InodeId) -> Result<InodeRecord, MetaError> {
        let mut inode = self.stored(id)?;
        if inode.kind == Kind::Directory {
            let times = match self.read(&keys::dir_times(id))? {
                Some(bytes) => DirTimes::decode(&bytes)?,
                None => DirTimes::default(),
            };
            inode.mtime = times.mtime;
            inode.ctime = times.ctime;
            inode.version = times.version;
            inode.nlink = self.dir_links(id)?.saturating_add(2);
        }
        Ok(inode)
    }

    /// Stores a whole inode and gives it its next version. Of a directory, the link count is
    /// not touched.
    pub(crate) fn save(&mut self, inode: &mut InodeRecord) {
        self.claim.touch(inode.id);
        if inode.kind == Kind::File {
            inode.holes.truncate(inode.length);
        }
        if inode.kind != Kind::Directory {
            inode.version = inode.version.max(self.version_floor.unwrap_or(0)) + 1;
            self.tx.put(&keys::inode(inode.id), &inode.encode());
            return;
        }
        inode.version = self.tick;
        let times = DirTimes { mtime: inode.mtime, ctime: inode.ctime, version: inode.version };
        self.tx.put(&keys::dir_times(inode.id), &times.encode());
        let bare = InodeRecord {
            nlink: 0,
            mtime: Stamp::default(),
            ctime: Stamp::default(),
            version: 0,
            ..inode.clone()
        };
        self.tx.put(&keys::inode(inode.id), &bare.encode());
    }

    /// A name came or went in `dir`.
    pub(crate) fn touch_directory(&mut self, dir: InodeId) {
        self.touch_directory_at(dir, self.now);
    }

    /// The same, where programs have been told when.
    pub(crate) fn touch_directory_at(&mut self, dir: InodeId, at: Stamp) {
        self.claim.touch(dir);
        let times = DirTimes { mtime: at, ctime: at, version: self.tick };
        self.tx.put(&keys::dir_times(dir), &times.encode());
    }

    /// When names last came or went in `dir`, but for what is under way: to know that, new files would have to wait for each other.
    pub(crate) fn last_touched(&self, dir: InodeId) -> Result<Stamp, MetaError> {
        let times = self.tx.snapshot_get(&keys::dir_times(dir))?;
        Ok(times.map(|bytes| DirTimes::decode(&bytes)).transpose()?.unwrap_or_default().mtime)
    }

    fn dir_links(&mut self, dir: InodeId) -> Result<u32, MetaError> {
        let Some(bytes) = self.read(&keys::dir_links(dir))? else { return Ok(0) };
        fixed("directory link count", &bytes).map(u32::from_be_bytes)
    }

    /// Directories in `dir` became one more or one fewer.
    pub(crate) fn add_dir_link(&mut self, dir: InodeId, by: i32) -> Result<(), MetaError> {
        let links = self.dir_links(dir)?;
        let links = links.checked_add_signed(by).ok_or_else(|| MetaError::Corrupt {
            what: "directory link count",
            why: format!("cannot add {by} to {links}"),
        })?;
        self.tx.put(&keys::dir_links(dir), &links.to_be_bytes());
        Ok(())
    }

    /// What `name` in `parent` points to.
    pub(crate) fn entry(&mut self, parent: InodeId, name: &[u8]) -> Result<Option<DentryRecord>, MetaError> {
        self.read(&keys::dentry(parent, name))?.map(|bytes| DentryRecord::decode(&bytes)).transpose()
    }

    /// As [`Op::entry`], and it must exist.
    pub(crate) fn need_entry(&mut self, parent: InodeId, name: &[u8]) -> Result<DentryRecord, MetaError> {
        self.entry(parent, name)?.ok_or_else(|| MetaError::no_entry(parent, name))
    }

    /// Points `name` in `parent` to `inode`.
    pub(crate) fn put_entry(&mut self, parent: InodeId, name: &[u8], inode: &InodeRecord) {
        self.claim.touch(parent);
        self.hides_snapshot |= name == fs3_core::snapshots::DIRECTORY.as_bytes();
        let entry = DentryRecord { inode: inode.id, kind: inode.kind };
        self.tx.put(&keys::dentry(parent, name), &entry.encode());
        self.add_backlink(inode.id, parent, name);
    }

    /// `name` in `parent` does not lead to `inode` any more.
    pub(crate) fn remove_entry(&mut self, parent: InodeId, name: &[u8], inode: InodeId) {
        self.claim.touch(parent);
        self.claim.unname(parent, name, inode);
        self.tx.delete(&keys::dentry(parent, name));
        self.remove_backlink(inode, parent, name);
    }

    /// Whether `dir` has no names. A name that comes before the commit is a conflict.
    pub(crate) fn is_empty(&mut self, dir: InodeId) -> Result<bool, MetaError> {
        let (from, to) = keys::dentries(dir);
        Ok(self.tx.range(&from, &to, 1)?.is_empty())
    }

    pub(crate) fn session(&mut self, id: InodeId, session: u64) -> Result<Option<SessionRecord>, MetaError> {
        self.tx.get(&keys::session(id, session))?.map(|bytes| SessionRecord::decode(&bytes)).transpose()
    }

    /// The open sessions on a file.
    pub(crate) fn sessions(&mut self, id: InodeId) -> Result<Vec<(Vec<u8>, SessionRecord)>, MetaError> {
        self.sessions_in(keys::sessions(id))
    }

    /// The sessions that have a file open for writing. The cost does not depend on the number of readers.
    pub(crate) fn write_sessions(&mut self, id: InodeId) -> Result<Vec<(Vec<u8>, SessionRecord)>, MetaError> {
        let mut sessions = self.sessions_in(keys::write_sessions(id))?;
        sessions.retain(|(_, session)| session.write);
        Ok(sessions)
    }

    fn sessions_in(&mut self, range: keys::KeyRange) -> Result<Vec<(Vec<u8>, SessionRecord)>, MetaError> {
        self.all(range)?.into_iter().map(|(k, v)| Ok((k, SessionRecord::decode(&v)?))).collect()
    }

    /// Everything in a range, page by page.
    pub(crate) fn all(&mut self, mut range: keys::KeyRange) -> Result<Pairs, MetaError> {
        let mut all = Vec::new();
        loop {
            let page = self.read_range(&range, PAGE)?;
            let full = page.len() == PAGE;
            if let Some((last, _)) = page.last() {
                range.0 = keys::after(last);
            }
            all.extend(page);
            if !full {
                return Ok(all);
            }
        }
    }

    /// Opens a session on `inode`.
    pub(crate) fn open_session(&mut self, inode: &InodeRecord, session: u64, write: bool) {
        // Open files do not keep a snapshot.
        if is_read_only(inode.id) {
            return;
        }
        let record = SessionRecord {
            client: self.client,
            epoch: self.epoch,
            write,
            uid: self.cred.uid,
            truncates: inode.truncates,
        };
        self.put_session(inode.id, session, &record);
        if write {
            coding::note(self, inode);
        }
    }

    /// The data of `inode` is about to change in a way that other writers must know of: what they hold is published
    /// first, and what one that is gone has left beyond the file's length is to be cut.
    ///
    /// `own`: also those of the client that asks.
    pub(crate) fn stop_writers(&mut self, inode: &mut InodeRecord, own: bool) -> Result<(), MetaError> {
        self.claim.touch(inode.id);
        let mut gone = false;
        for (_, session) in self.write_sessions(inode.id)? {
            let is_own = session.client == self.client;
            if is_own && !own {
                continue;
            }
            // Who asks is there, and knows what it has missed once it polls again.
            if self.claim.stop(session.client, inode.id) == Liveness::Dead && !is_own {
                // Its session stays: should it come back, it has the file open as before.
                gone |= self.claim.fence(session.client, inode.id);
            }
        }
        if gone {
            // It may have synced overwrites without reporting them, and backups compare the times.
            if inode.has_own_chunks() {
                (inode.mtime, inode.ctime) = (self.now, self.now);
            }
            self.leave_tail(inode);
            // What it measured is void, should it come back.
            self.count_truncate(inode)?;
            self.save(inode);
        }
        Ok(())
    }

    /// Other clients that have the file open for writing and still live, or that hold the directory's delegation.
    pub(crate) fn other_writers(
        &mut self,
        id: InodeId,
        kind: wire::InodeKind,
    ) -> Result<Vec<ClientId>, MetaError> {
        if !matches!(kind, wire::InodeKind::File | wire::InodeKind::Directory) {
            return Ok(Vec::new());
        }
        let mut others: Vec<ClientId> = self
            .write_sessions(id)?
            .into_iter()
            .filter(|(_, session)| session.client != self.client)
            .map(|(_, session)| session.client)
            .filter(|client| {
                kind == wire::InodeKind::Directory || self.claim.liveness(*client) != Liveness::Dead
            })
            .collect();
        others.sort_unstable();
        others.dedup();
        Ok(others)
    }

    /// Names in `dir` are about to be looked at by a change. Whoever else has answered for removals in it carries them out
    /// first, and answers for no more.
    pub(crate) fn settle_names(&mut self, dir: InodeId) -> Result<(), MetaError> {
        self.claim.note_use(dir);
        // Other pending recalls change no entry, so a request with many steps collects them in one pass.
        if self.recall_delegations(dir)? { self.claim.check() } else { Ok(()) }
    }

    /// Adds other clients' delegations of `dir` to the claim. Returns whether a holder may still have deferred changes.
    pub(crate) fn recall_delegations(&mut self, dir: InodeId) -> Result<bool, MetaError> {
        let mut is_pending = false;
        for (key, session) in self.sessions(dir)? {
            if session.client == self.client {
                continue;
            }
            is_pending |= !self.claim.has_stopped(session.client, dir);
            if self.claim.stop(session.client, dir) == Liveness::Dead {
                self.claim.revoke_delegation((session.client, dir, keys::session_id(&key)?));
                is_pending = true;
            }
        }
        Ok(is_pending)
    }

    /// There may be bytes on storage beyond the file's length.
    pub(crate) fn leave_tail(&mut self, inode: &InodeRecord) {
        self.tx.put(&keys::tail(inode.id), &inode.generation.0.to_be_bytes());
    }

    /// The file may be extended: refused while there are bytes beyond its length, which would come back.
    pub(crate) fn need_clean_tail(&mut self, inode: &InodeRecord) -> Result<(), MetaError> {
        self.claim.check()?;
        if self.has_tail(inode)? { Err(MetaError::Tail(inode.id)) } else { Ok(()) }
    }

    /// Whether storage may have bytes beyond the file's length.
    pub(crate) fn has_tail(&mut self, inode: &InodeRecord) -> Result<bool, MetaError> {
        Ok(self.tx.get(&keys::tail(inode.id))?.is_some() || restored::has_tail(self.tx, inode)?)
    }

    fn put_session(&mut self, id: InodeId, session: u64, record: &SessionRecord) {
        self.tx.put(&keys::session(id, session), &record.encode());
        self.tx.put(&keys::client_session(record.client, session), &id.0.to_be_bytes());
    }

    /// Closes a session of `client` on `inode`; the last one on a file without a name takes the
    /// file with it. True if the file is gone.
    pub(crate) fn close_session(
        &mut self,
        inode: &InodeRecord,
        client: ClientId,
        session: u64,
    ) -> Result<bool, MetaError> {
        self.tx.delete(&keys::session(inode.id, session));
        self.tx.delete(&keys::client_session(client, session));
        if inode.nlink > 0 || inode.kind == Kind::Directory || self.is_in_use(inode)? {
            return Ok(false);
        }
        self.remove_inode(inode)?;
        Ok(true)
    }

    /// Whether somebody has a file without a name open. For those who may have opened it briefly it
    /// gets a session, which ends by itself ([`Meta::end_brief_sessions`](crate::Meta)).
    fn is_in_use(&mut self, inode: &InodeRecord) -> Result<bool, MetaError> {
        let (from, to) = keys::sessions(inode.id);
        if !self.tx.range(&from, &to, 1)?.is_empty() {
            return Ok(true);
        }
        if inode.kind != Kind::File || (!self.claim.may_be_open(inode.id) && self.leaving.may_go(inode.id)) {
            return Ok(false);
        }
        self.hold_briefly(inode);
        Ok(true)
    }

    fn hold_briefly(&mut self, inode: &InodeRecord) {
        let (client, epoch, truncates) = (BRIEF_READERS, self.tick, inode.truncates);
        let record = SessionRecord { client, epoch, write: false, uid: 0, truncates };
        self.put_session(inode.id, brief_session(inode.id), &record);
    }

    /// Another file takes the place of this one. Whoever has found it by its name elsewhere, and is about to open it,
    /// still can: with one replacement after the other, it would find none of them.
    pub(crate) fn replace_file(&mut self, inode: &mut InodeRecord) -> Result<(), MetaError> {
        if inode.kind == Kind::File && (self.claim.was_known(inode.id) || self.leaving.was_found(inode.id)) {
            self.hold_briefly(inode);
        }
        self.drop_link(inode)
    }

    /// One name fewer points to `inode` (not a directory). The last name takes the file with it
    /// unless somebody has it open.
    pub(crate) fn drop_link(&mut self, inode: &mut InodeRecord) -> Result<(), MetaError> {
        debug_assert!(inode.kind != Kind::Directory);
        inode.nlink = inode.nlink.saturating_sub(1);
        inode.ctime = self.ctime;
        if inode.nlink == 0 && !self.is_in_use(inode)? {
            return self.remove_inode(inode);
        }
        self.save(inode);
        Ok(())
    }

    /// The inode ceases to exist: its attributes go, its data becomes garbage.
    pub(crate) fn remove_inode(&mut self, inode: &InodeRecord) -> Result<(), MetaError> {
        self.claim.touch(inode.id);
        self.tx.delete(&keys::inode(inode.id));
        if inode.quota != 0
            && self.quotas.get(inode.quota).is_some_and(|(quota, _)| quota.of == Limited::Directory(inode.id))
        {
            self.tx.delete(&keys::quota(inode.quota));
        }
        if inode.kind == Kind::Directory {
            self.tx.delete(&keys::dir_times(inode.id));
            self.tx.delete(&keys::dir_links(inode.id));
            self.end_sessions(inode.id)?;
        }
        self.end_backlinks(inode.id);
        let mut attributes = self.all(keys::xattrs(inode.id))?;
        if !attributes.is_empty() && preserve::is_in_snapshot(self, inode.id)? {
            // Their history records may not fit in this transaction.
            attributes.clear();
            self.tx.put(&keys::small_garbage(inode.id), &[]);
            self.made_garbage = true;
        }
        for (key, _) in attributes {
            self.tx.delete(&key);
            self.removed_attributes += 1;
        }
        self.usage.all.inodes -= 1;
        self.charge(inode, -1, 0)?;
        if inode.kind == Kind::File {
            self.count_bytes(inode, 0)?;
            let has_tail = self.forget_tail(inode)?;
            let mut layout = inode.layout.clone();
            // Lengths that were measured before a truncation may not have been published.
            if !has_tail && inode.truncates == 0 {
                let chunks = inode.length.div_ceil(layout.chunk_bytes.max(1).into()).max(1);
                layout.chains.truncate(usize::try_from(chunks).unwrap_or(usize::MAX));
            }
            if inode.is_small() {
                // To remove them the store has to read them, mostly from its disk, while all commits wait.
                self.tx.put(&keys::small_garbage(inode.id), &[]);
                self.made_garbage = true;
            }
            self.discard(inode, layout, has_tail)?;
            if !inode.shares.is_empty() {
                sharing::refer(self, &mut inode.clone(), Shares::default())?;
            }
        }
        Ok(())
    }

    /// Whether there may have been bytes on storage beyond the file's length.
    fn forget_tail(&mut self, inode: &InodeRecord) -> Result<bool, MetaError> {
        let has_tail = self.has_tail(inode)?;
        if has_tail {
            self.tx.delete(&keys::tail(inode.id));
        }
        restored::unmark(self, inode)?;
        Ok(has_tail)
    }

    /// Nobody answers for removals in this directory any more.
    fn end_sessions(&mut self, dir: InodeId) -> Result<(), MetaError> {
        for (key, session) in self.sessions(dir)? {
            self.tx.delete(&keys::client_session(session.client, keys::session_id(&key)?));
            self.tx.delete(&key);
        }
        Ok(())
    }

    /// Nobody can use the directory as long as its inode is not stored. Returns that.
    pub(crate) fn hide_directory(&mut self, inode: &InodeRecord) -> Result<Vec<u8>, MetaError> {
        self.claim.touch(inode.id);
        let key = keys::inode(inode.id);
        let stored = self.tx.get(&key)?.ok_or(MetaError::NoInode(inode.id))?;
        self.tx.delete(&key);
        self.end_sessions(inode.id)?;
        // For quotas it is gone; for the totals not yet.
        self.charge(inode, -1, 0)?;
        Ok(stored)
    }

    /// A directory without names ceases to exist. Names that were removed from it may still be kept.
    pub(crate) fn remove_directory(&mut self, inode: &InodeRecord) -> Result<(), MetaError> {
        let (from, to) = keys::all_kept(inode.id);
        if self.tx.range(&from, &to, 1)?.is_empty() { self.remove_inode(inode) } else { self.condemn(inode) }
    }

    /// A directory ceases to exist though it has names: those are removed later ([`Meta::delete_condemned`](crate::Meta::delete_condemned)).
    pub(crate) fn condemn(&mut self, inode: &InodeRecord) -> Result<(), MetaError> {
        self.remove_inode(inode)?;
        self.tx.put(&keys::condemned(inode.id), &[]);
        self.has_condemned = true;
        Ok(())
    }

    /// The present generation of the file's data has no reference any more.
    pub(crate) fn discard_data(&mut self, inode: &mut InodeRecord) -> Result<(), MetaError> {
        let has_tail = self.forget_tail(inode)?;
        if inode.is_small() {
            self.tx.delete(&keys::small(inode.id));
        }
        self.discard(inode, inode.layout.clone(), has_tail)?;
        sharing::refer(self, inode, Shares::default())
    }

    /// `layout` names the chains that may have chunks of it.
    fn discard(&mut self, inode: &InodeRecord, layout: FileLayout, has_tail: bool) -> Result<(), MetaError> {
        if inode.is_small() && !has_tail {
            return Ok(());
        }
        preserve::inode(self, inode.id)?;
        let own = (inode.data, inode.generation);
        if preserve::is_pinned(self, inode)? {
            self.tx.delete(&keys::holder(own, inode.id));
            // A version drops the same chunks later. Without one, clones of it may still need some.
            if self.tx.get(&keys::version_holder(own, inode.id))?.is_none() {
                let mut dropped = preserve::references(inode);
                dropped.retain(|data, _| *data == own);
                return sharing::release(self, inode, dropped, &inode.codings);
            }
        }
        reclaim::condemn(self, own, layout).map(drop)
    }

    /// There is a new inode.
    pub(crate) fn count_new(&mut self, inode: &InodeRecord) -> Result<(), MetaError> {
        self.usage.all.inodes += 1;
        self.charge(inode, 1, 0)
    }

    /// The published length of `inode` is going to be `new`.
    pub(crate) fn count_bytes(&mut self, inode: &InodeRecord, new: u64) -> Result<(), MetaError> {
        let signed = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        let bytes = signed(new).saturating_sub(signed(inode.length));
        self.usage.all.bytes = self.usage.all.bytes.saturating_add(bytes);
        self.charge(inode, 0, bytes)
    }

    /// The file's content was cut or replaced by this client: its own sessions know, the others'
    /// measured lengths are void.
    pub(crate) fn count_truncate(&mut self, inode: &mut InodeRecord) -> Result<(), MetaError> {
        inode.truncates += 1;
        for (key, mut session) in self.write_sessions(inode.id)? {
            if session.client == self.client {
                session.truncates = inode.truncates;
                self.tx.put(&key, &session.encode());
            }
        }
        Ok(())
    }

    /// Something new of `kind` without a name yet.
    pub(crate) fn new_inode(&self, id: InodeId, kind: Kind, uid: u32, gid: u32, mode: u32) -> InodeRecord {
        InodeRecord {
            id,
            kind,
            mode,
            uid,
            gid,
            nlink: 1,
            length: 0,
            atime: self.now,
            mtime: self.now,
            ctime: self.now,
            btime: self.now,
            data: DataId(0),
            generation: Default::default(),
            truncates: 0,
            rdev: 0,
            parent: InodeId(0),
            version: 0,
            layout: FileLayout::default(),
            target: Vec::new(),
            quota: 0,
            lists: Lists::default(),
            shares: Shares::default(),
            holes: Default::default(),
            has_unknown_holes: false,
            codings: Default::default(),
            access: None,
        }
    }
}
