//! A node whose programs use the client library, without a kernel.

use super::network::Network;
use super::program::{Flags, LockCall, STALE, System};
use crate::posix::{Attributes, Call, Errno, Fd, OpenFlags, Reply};
use firefly_types::{ErrorKind, lock};
use fs3_client::{
    Credentials, Durability, File, FileLock, FileRange, Fs3, FsError, Inode, InodeKind, LockFamily, LockMode,
    LockOwner, LockRange, LockSession, OpenMode, ROOT, SetAttr,
};
use futures::future::LocalBoxFuture;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// All programs run as root.
static CALLER: Credentials = Credentials::ROOT;

pub(super) struct Library {
    fs: Arc<Fs3>,
    open: Mutex<BTreeMap<Fd, Arc<File>>>,
    locked: Mutex<BTreeMap<Fd, Arc<LockSession>>>,
    network: Arc<Network>,
    node: u32,
    /// Reads use the call for batches.
    batches_reads: bool,
}

type Result<T> = std::result::Result<T, FsError>;

/// Maps an error as the mount does.
pub(super) fn errno(error: &FsError) -> Errno {
    match (error, error.kind()) {
        (FsError::GaveUp { .. } | FsError::NoServer { .. }, _)
        | (_, ErrorKind::Unavailable | ErrorKind::Disconnected | ErrorKind::Conflict) => Errno(5),
        (_, kind) => Errno(kind.errno()),
    }
}

fn attributes(inode: &Inode) -> Reply {
    if inode.kind() == InodeKind::Directory {
        return Reply::Directory;
    }
    Reply::File(Attributes { inode: inode.inode_id, length: inode.length, links: Some(inode.nlink.into()) })
}

fn durability(flags: Flags) -> Durability {
    if flags.synced { Durability::Synced } else { Durability::Buffered }
}

impl Library {
    pub(super) fn new(fs: Arc<Fs3>, (network, node): (Arc<Network>, u32), batches_reads: bool) -> Self {
        Self { fs, open: Mutex::default(), locked: Mutex::default(), network, node, batches_reads }
    }

    /// Runs a call, which pauses while the client is paused.
    async fn running<T>(&self, act: impl Future<Output = T>) -> T {
        self.network.wait_while_paused(self.node).await;
        let done = act.await;
        self.network.wait_while_paused(self.node).await;
        done
    }

    /// A path's parent directory and last component.
    async fn walk<'p>(&self, path: &'p str) -> Result<(u64, &'p [u8])> {
        let Some((above, name)) = path.rsplit_once('/') else { return Ok((ROOT, path.as_bytes())) };
        Ok((self.fs.lookup(&CALLER, ROOT, above.as_bytes()).await?.inode_id, name.as_bytes()))
    }

    async fn resolve(&self, path: &str) -> Result<Inode> {
        if path.is_empty() {
            return self.fs.getattr(ROOT).await;
        }
        let (directory, name) = self.walk(path).await?;
        self.fs.lookup(&CALLER, directory, name).await
    }

    fn file(&self, fd: Fd) -> Arc<File> {
        lock(&self.open)[&fd].clone()
    }

    /// Runs an operation on a path's file, and retries if that file was replaced meanwhile.
    async fn find<T>(&self, path: &str, act: impl AsyncFn(Inode) -> Result<T>) -> Result<T> {
        let mut before = None;
        loop {
            let found = self.resolve(path).await?;
            let inode = found.inode_id;
            match act(found).await {
                // If the path still has the same inode, the error has another cause.
                Err(error) if error.kind() == ErrorKind::NotFound && before != Some(inode) => {
                    before = Some(inode);
                }
                other => return other,
            }
        }
    }

    async fn open(&self, path: &str, how: OpenFlags, flags: Flags) -> Result<(Inode, File)> {
        let mode = OpenMode { write: !flags.only_reads, read: true, execute: false, truncate: how.truncate };
        if how.create {
            let (directory, name) = self.walk(path).await?;
            return self.fs.create(&CALLER, directory, name, 0o644, how.exclusive, mode).await;
        }
        self.find(path, async |found| self.fs.open(&CALLER, found.inode_id, mode).await).await
    }

    async fn execute(&self, call: &Call, flags: Flags) -> Result<Reply> {
        let fs = &self.fs;
        let length = |length, opened| SetAttr { length: Some(length), opened, ..SetAttr::default() };
        Ok(match call {
            Call::Open { path, fd, how } => {
                let (inode, file) = self.open(path, *how, flags).await?;
                lock(&self.open).insert(*fd, Arc::new(file));
                Reply::Opened(Some(inode.inode_id))
            }
            Call::Close { fd } => {
                let file = lock(&self.open).remove(fd).expect("an open file");
                file.close().await?;
                Reply::Done
            }
            Call::Read { fd, at, want } if self.batches_reads => {
                // The same range twice, because parts of it would not be read atomically.
                let range = FileRange { file: &self.file(*fd), offset: *at, len: *want as usize };
                Reply::Bytes(fs.read_ranges(&[range; 2]).await.swap_remove(1)?)
            }
            Call::Read { fd, at, want } => {
                Reply::Bytes(self.file(*fd).read_at(*at, *want as usize, false).await?.to_vec())
            }
            Call::Write { fd, at, data, .. } => {
                self.file(*fd).write_at(*at, data, durability(flags)).await?;
                Reply::Done
            }
            Call::Append { fd, data, .. } => {
                self.file(*fd).append(data, durability(flags)).await?;
                Reply::Done
            }
            Call::Punch { fd, at, length } => {
                self.file(*fd).zero_range(*at, *length, true).await?;
                Reply::Done
            }
            Call::Truncate { path, length: to } => {
                self.find(path, async |found| fs.setattr(&CALLER, found.inode_id, &length(*to, false)).await)
                    .await?;
                Reply::Done
            }
            Call::SetLength { fd, length: to } => {
                fs.setattr(&CALLER, self.file(*fd).inode_id(), &length(*to, true)).await?;
                Reply::Done
            }
            Call::Sync { fd } => {
                self.file(*fd).fsync().await?;
                Reply::Done
            }
            Call::Stat { path } => attributes(&self.resolve(path).await?),
            Call::StatOpen { fd } => {
                let file = self.file(*fd);
                attributes(&fs.getattr(file.inode_id()).await?)
            }
            Call::Rename { from, to } => {
                fs.rename(&CALLER, self.walk(from).await?, self.walk(to).await?, 0).await?;
                Reply::Done
            }
            Call::Link { from, to } => {
                let link = async |found: Inode| {
                    let (directory, name) = self.walk(to).await?;
                    fs.link(&CALLER, found.inode_id, directory, name).await
                };
                self.find(from, link).await?;
                Reply::Done
            }
            Call::Clone { from, to } => {
                fs.clone_path(&CALLER, from, to).await?;
                Reply::Done
            }
            Call::Unlink { path } => {
                let (directory, name) = self.walk(path).await?;
                fs.unlink(&CALLER, directory, name, false).await?;
                Reply::Done
            }
            Call::MakeDir { path } => {
                let (directory, name) = self.walk(path).await?;
                fs.mkdir(&CALLER, directory, name, 0o755).await?;
                Reply::Done
            }
            Call::RemoveDir { path } => {
                let (directory, name) = self.walk(path).await?;
                fs.unlink(&CALLER, directory, name, true).await?;
                Reply::Done
            }
            Call::List { path } => {
                let entries = fs.list_inode(&CALLER, self.resolve(path).await?.inode_id).await?;
                Reply::Names(entries.iter().map(|e| String::from_utf8_lossy(&e.name).into_owned()).collect())
            }
            Call::Snapshot | Call::Death => unreachable!("no program does this"),
        })
    }

    async fn set_lock(
        &self,
        fd: Fd,
        LockCall { takes, waits, is_record }: LockCall,
    ) -> std::result::Result<(), Errno> {
        let family = if is_record { LockFamily::Posix } else { LockFamily::Flock };
        let owner = LockOwner { inode: self.file(fd).inode_id(), family, owner: fd };
        if takes {
            let wanted = FileLock { range: LockRange::ALL, mode: LockMode::Exclusive, pid: 1 };
            let taken = self.fs.lock(owner, wanted, waits, std::future::pending()).await;
            let session = taken.map_err(|error| Errno(error.errno()))?;
            lock(&self.locked).insert(fd, session);
            return Ok(());
        }
        let session = lock(&self.locked).remove(&fd).expect("a lock");
        if !session.wait_valid().await {
            return Err(Errno(5));
        }
        self.fs.unlock(owner, LockRange::ALL).await.map_err(|error| Errno(error.errno()))
    }
}

impl System for Library {
    fn clones(&self) -> bool {
        true
    }

    fn call<'a>(
        &'a self,
        call: &'a Call,
        flags: Flags,
    ) -> LocalBoxFuture<'a, std::result::Result<Reply, Errno>> {
        Box::pin(async move {
            self.running(self.execute(call, flags)).await.map_err(|error| match errno(&error) {
                // The call has no path, so the file behind the descriptor is gone.
                Errno::NOENT if call.is_on_descriptor() => STALE,
                errno => errno,
            })
        })
    }

    fn lock<'a>(&'a self, fd: Fd, call: LockCall) -> LocalBoxFuture<'a, std::result::Result<(), Errno>> {
        Box::pin(self.running(self.set_lock(fd, call)))
    }
}
