//! Path lookup and directory operations, modelled on fs/namei.c and fs/fuse/dir.c.

use super::super::program::{Flags, STALE};
use super::super::protocol::{Attributes, Body, Fields, opcode};
use super::{
    DIRECT_IO, DentryKey, Handle, KEEP_CACHE, Kernel, O_CREAT, O_EXCL, O_TRUNC, Result, State, open_flags,
};
use crate::posix::{self, Errno, OpenFlags, Reply};
use fs3_client::ROOT;
use std::collections::BTreeSet;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::time::Instant;

impl Kernel {
    /// A path's parent directory and last component (`link_path_walk`).
    async fn walk<'p>(&self, path: &'p str, revalidate: bool) -> Result<DentryKey<'p>> {
        let Some((above, name)) = path.rsplit_once('/') else { return Ok((ROOT, path)) };
        let directory = self.find((ROOT, above), revalidate).await?;
        // The permission check also fetches the attributes.
        if !self.attributes(directory, None).await?.is_directory {
            return Err(Errno::NOTDIR);
        }
        Ok((directory, name))
    }

    /// The inode of a path.
    pub(super) async fn resolve(&self, path: &str, revalidate: bool) -> Result<u64> {
        if path.is_empty() {
            return Ok(ROOT);
        }
        self.find(self.walk(path, revalidate).await?, revalidate).await
    }

    pub(super) fn is_directory(&self, inode: u64) -> bool {
        inode == ROOT || self.state().inodes.get(&inode).is_some_and(|cached| cached.attributes.is_directory)
    }

    /// `fuse_lookup`. The caller holds the directory's lock.
    async fn look_up(&self, (directory, name): DentryKey<'_>) -> Result<u64> {
        let (asked, epoch) = {
            let state = self.state();
            (state.versions, state.epoch)
        };
        let entered = name.to_owned();
        let apply = move |state: &mut State, found: &[u8]| {
            let (attributes, valid) = Fields(found).entry_out();
            state.apply(&attributes, asked);
            state.enter((directory, &entered), attributes.inode, valid, epoch);
        };
        let found = self.request_and(opcode::LOOKUP, directory, Body::default().name(name), apply).await?;
        Ok(Fields(&found).entry_out().0.inode)
    }

    /// The cached inode of a name, revalidated if it has expired or if `revalidate` is set
    /// (`fuse_dentry_revalidate`).
    async fn cached(&self, (directory, name): DentryKey<'_>, revalidate: bool) -> Result<Option<u64>> {
        let (known, asked) = {
            let mut state = self.state();
            let (epoch, asked) = (state.epoch, state.versions);
            let Some(known) = state.name((directory, name)) else { return Ok(None) };
            if known.epoch < epoch {
                state.drop_name((directory, name));
                return Ok(None);
            }
            if !revalidate && Instant::now() < known.until {
                return Ok(Some(known.inode));
            }
            (known, asked)
        };
        let entry = (directory, name.to_owned());
        let apply = move |state: &mut State, found: &[u8]| {
            let (attributes, valid) = Fields(found).entry_out();
            if attributes.inode == known.inode {
                state.apply(&attributes, asked);
                if let Some(entry) = state.names.get_mut(&entry).filter(|entry| entry.serial == known.serial)
                {
                    entry.until = Instant::now() + valid;
                }
            }
        };
        let found = self.request_and(opcode::LOOKUP, directory, Body::default().name(name), apply).await;
        if found.is_ok_and(|found| Fields(&found).entry_out().0.inode == known.inode) {
            return Ok(Some(known.inode));
        }
        let mut state = self.state();
        if state.name((directory, name)).is_some_and(|entry| entry.serial == known.serial) {
            state.drop_name((directory, name));
        }
        Ok(None)
    }

    /// The inode of a name. The caller holds the directory's lock.
    async fn find_locked(&self, key: DentryKey<'_>, revalidate: bool) -> Result<Option<u64>> {
        if let Some(inode) = self.cached(key, revalidate).await? {
            return Ok(Some(inode));
        }
        match self.look_up(key).await {
            Err(Errno::NOENT) => Ok(None),
            other => other.map(Some),
        }
    }

    /// The inode of a name.
    async fn find(&self, key: DentryKey<'_>, revalidate: bool) -> Result<u64> {
        if let Some(inode) = self.cached(key, revalidate).await? {
            return Ok(inode);
        }
        let _shared = self.inode_lock(key.0).read_owned().await;
        self.find_locked(key, false).await?.ok_or(Errno::NOENT)
    }

    /// Runs a path operation, and retries it once with revalidation after ESTALE.
    pub(super) async fn retry_stale<T>(&self, act: impl AsyncFn(bool) -> Result<T>) -> Result<T> {
        match act(false).await {
            Err(STALE) => act(true).await,
            other => other,
        }
    }

    /// The attributes, fetched again if they have expired (`fuse_update_get_attr`).
    pub(super) async fn attributes(&self, inode: u64, handle: Option<u64>) -> Result<Attributes> {
        if self.state().has_valid_attributes(inode) {
            return Ok(self.state().inodes[&inode].attributes);
        }
        self.fetch_attributes(inode, handle).await
    }

    pub(super) async fn fetch_attributes(&self, inode: u64, handle: Option<u64>) -> Result<Attributes> {
        let asked = self.state().versions;
        let body = Body::default().u32(handle.is_some().into()).u32(0).u64(handle.unwrap_or(0));
        let apply = move |state: &mut State, found: &[u8]| state.apply(&Fields(found).attr_out(inode), asked);
        Ok(Fields(&self.request_and(opcode::GETATTR, inode, body, apply).await?).attr_out(inode))
    }

    pub(super) async fn stat(&self, inode: u64) -> Result<Reply> {
        let Attributes { shown, size, links, is_directory, .. } = self.attributes(inode, None).await?;
        if is_directory {
            return Ok(Reply::Directory);
        }
        Ok(Reply::File(posix::Attributes { inode: shown, length: size, links: Some(links.into()) }))
    }

    pub(super) async fn open(
        &self,
        path: &str,
        how: OpenFlags,
        flags: Flags,
        revalidate: bool,
    ) -> Result<Handle> {
        let (key, bits) = (self.walk(path, revalidate).await?, open_flags(how, flags));
        let inode = if how.create {
            let _exclusive = self.lock_exclusive(key.0).await;
            match self.find_locked(key, revalidate || how.exclusive).await? {
                Some(_) if how.exclusive => return Err(Errno::EXIST),
                Some(inode) => inode,
                None => return self.create(key, how, bits).await,
            }
        } else {
            self.find(key, revalidate).await?
        };
        if self.is_directory(inode) {
            return Err(Errno::ISDIR);
        }
        let opened = self.request(opcode::OPEN, inode, Body::default().u32(bits).u32(0)).await?;
        Ok(self.finish_open(inode, &mut Fields(&opened), bits))
    }

    async fn create(&self, (directory, name): DentryKey<'_>, how: OpenFlags, bits: u32) -> Result<Handle> {
        let wanted = bits | O_CREAT | if how.exclusive { O_EXCL } else { 0 };
        let body = Body::default().u32(wanted).u32(0o100_644).u32(0).u32(0).name(name);
        let made = self.request_and(opcode::CREATE, directory, body, self.made((directory, name))).await?;
        let mut fields = Fields(&made);
        let (attributes, _) = fields.entry_out();
        Ok(self.finish_open(attributes.inode, &mut fields, bits & !O_TRUNC))
    }

    /// The cache update for a newly created name.
    fn made(&self, (directory, name): DentryKey<'_>) -> impl FnOnce(&mut State, &[u8]) + use<> {
        let (name, epoch) = (name.to_owned(), self.state().epoch);
        move |state, made| {
            let (attributes, valid) = Fields(made).entry_out();
            state.apply(&attributes, 0);
            state.enter((directory, &name), attributes.inode, valid, epoch);
        }
    }

    fn finish_open(&self, inode: u64, fields: &mut Fields<'_>, flags: u32) -> Handle {
        let (number, opened) = fields.open_out();
        let mut state = self.state();
        if flags & O_TRUNC != 0 {
            state.invalidate_attributes(inode);
        }
        if let Some(cached) = state.inodes.get_mut(&inode) {
            if flags & O_TRUNC != 0 {
                cached.attributes.size = 0;
            }
            if flags & O_TRUNC != 0 || opened & KEEP_CACHE == 0 {
                cached.drop_pages();
            }
        }
        Handle { inode, number, is_direct: opened & DIRECT_IO != 0, flags }
    }

    /// Invalidates names that are about to change, and a file that is about to lose a link. Real Linux lets
    /// other programs use the cached entries until the mount replies, even if another node has already reused
    /// the name. No mount can prevent that, so the model excludes it.
    fn invalidate<const N: usize>(&self, names: [DentryKey<'_>; N], unnamed: Option<u64>) {
        let mut state = self.state();
        for name in names {
            state.drop_name(name);
        }
        unnamed.into_iter().for_each(|inode| state.invalidate_attributes(inode));
    }

    pub(super) async fn unlink(&self, path: &str, revalidate: bool) -> Result<()> {
        let key = self.walk(path, revalidate).await?;
        let _exclusive = self.lock_exclusive(key.0).await;
        let inode = self.find_locked(key, revalidate).await?.ok_or(Errno::NOENT)?;
        if self.is_directory(inode) {
            return Err(Errno::ISDIR);
        }
        self.remove(opcode::UNLINK, key, inode).await
    }

    async fn remove(&self, opcode: u32, key: DentryKey<'_>, inode: u64) -> Result<()> {
        self.invalidate([key], Some(inode));
        let removed = self.request(opcode, key.0, Body::default().name(key.1)).await;
        self.state().invalidate_attributes(inode);
        removed.map(drop)
    }

    pub(super) async fn mkdir(&self, path: &str, revalidate: bool) -> Result<()> {
        let key = self.walk(path, revalidate).await?;
        let _exclusive = self.lock_exclusive(key.0).await;
        if self.find_locked(key, true).await?.is_some() {
            return Err(Errno::EXIST);
        }
        let body = Body::default().u32(0o755).u32(0).name(key.1);
        self.request_and(opcode::MKDIR, key.0, body, self.made(key)).await.map(drop)
    }

    pub(super) async fn rmdir(&self, path: &str, revalidate: bool) -> Result<()> {
        let key = self.walk(path, revalidate).await?;
        let _exclusive = self.lock_exclusive(key.0).await;
        let inode = self.find_locked(key, revalidate).await?.ok_or(Errno::NOENT)?;
        if !self.is_directory(inode) {
            return Err(Errno::NOTDIR);
        }
        let _target_lock = self.lock_exclusive(inode).await;
        self.remove(opcode::RMDIR, key, inode).await
    }

    pub(super) async fn link(&self, from: &str, to: &str, revalidate: bool) -> Result<()> {
        let inode = self.resolve(from, revalidate).await?;
        let to = self.walk(to, revalidate).await?;
        let _exclusive = self.lock_exclusive(to.0).await;
        if self.find_locked(to, true).await?.is_some() {
            return Err(Errno::EXIST);
        }
        self.request_and(opcode::LINK, to.0, Body::default().u64(inode).name(to.1), self.made(to))
            .await
            .map(drop)
    }

    /// Locks two directories exclusively (`lock_rename`).
    async fn lock_both(&self, one: u64, other: u64) -> Vec<OwnedRwLockWriteGuard<()>> {
        let mut guards = Vec::new();
        for directory in BTreeSet::from([one, other]) {
            guards.push(self.lock_exclusive(directory).await);
        }
        guards
    }

    pub(super) async fn rename(&self, from: &str, to: &str, revalidate: bool) -> Result<()> {
        let (from, to) = (self.walk(from, revalidate).await?, self.walk(to, revalidate).await?);
        let _exclusive = self.lock_both(from.0, to.0).await;
        let moved = self.find_locked(from, revalidate).await?.ok_or(Errno::NOENT)?;
        let replaced = self.find_locked(to, true).await?;
        if replaced == Some(moved) {
            // Both names are links to one file, so no request is sent.
            return Ok(());
        }
        if replaced.is_some_and(|inode| self.is_directory(inode)) {
            return Err(Errno::ISDIR);
        }
        let entry = self.state().name(from);
        self.invalidate([from, to], replaced);
        let body = Body::default().u64(to.0).name(from.1).name(to.1);
        let renamed = self.request(opcode::RENAME, from.0, body).await;
        let mut state = self.state();
        if renamed.is_ok() {
            state.invalidate_attributes(moved);
            replaced.into_iter().for_each(|inode| state.invalidate_attributes(inode));
            state.names.extend(entry.map(|entry| ((to.0, to.1.to_owned()), entry)));
        }
        renamed.map(drop)
    }

    /// opendir(3), readdir(3) to the end, closedir(3).
    pub(super) async fn list(&self, path: &str, revalidate: bool) -> Result<BTreeSet<String>> {
        let directory = self.resolve(path, revalidate).await?;
        if !self.is_directory(directory) {
            return Err(Errno::NOTDIR);
        }
        let opened = self.request(opcode::OPENDIR, directory, Body::default().u32(0).u32(0)).await?;
        let (number, _) = Fields(&opened).open_out();
        let names = self.readdir(directory, number).await;
        let close = Body::default().u64(number).u32(0).u32(0).u64(0);
        self.request(opcode::RELEASEDIR, directory, close).await?;
        names
    }

    async fn readdir(&self, directory: u64, number: u64) -> Result<BTreeSet<String>> {
        let (mut names, mut offset) = (BTreeSet::new(), 0);
        loop {
            let _shared = self.inode_lock(directory).read_owned().await;
            let (asked, epoch) = {
                let state = self.state();
                (state.versions, state.epoch)
            };
            let with_attributes = offset == 0;
            let opcode = if with_attributes { opcode::READDIRPLUS } else { opcode::READDIR };
            let body = Body::default().u64(number).u64(offset).u32(4096).u32(0).u64(0).u32(0).u32(0);
            let apply = move |state: &mut State, page: &[u8]| {
                let mut fields = Fields(page);
                while with_attributes && !fields.0.is_empty() {
                    let ((attributes, valid), (_, name)) = (fields.entry_out(), fields.entry());
                    if name != "." && name != ".." {
                        state.apply(&attributes, asked);
                        state.enter((directory, &name), attributes.inode, valid, epoch);
                    }
                }
            };
            let page = self.request_and(opcode, directory, body, apply).await?;
            let (mut fields, before) = (Fields(&page), offset);
            while !fields.0.is_empty() {
                if with_attributes {
                    fields.entry_out();
                }
                let (next, name) = fields.entry();
                offset = next;
                if name != "." && name != ".." {
                    assert!(names.insert(name), "a listing repeats a name");
                }
            }
            if offset == before {
                return Ok(names);
            }
        }
    }
}
