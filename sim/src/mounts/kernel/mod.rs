//! A model of one node's Linux kernel above the production mount: its dentry, attribute and page caches, and
//! their revalidation.
//!
//! It follows fs/fuse of Linux 6.16 without the writeback cache, and the parts of the VFS that decide when to
//! send requests. A reply that is older than the cached state is ignored (`attr_version`).

mod cache;
mod files;
mod names;

use super::network::Network;
use super::program::{Flags, LockCall, System};
use super::protocol::{Body, opcode};
use super::{Options, trace};
use crate::posix::{Call, Errno, Fd, OpenFlags, Reply};
use cache::{DentryKey, State, missing, take};
use firefly_types::lock;
use fs3_client::Fs3;
use fs3_fuse::{KernelSizes, MountOptions, SimulatedMount};
use futures::future::{BoxFuture, LocalBoxFuture};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, oneshot};

pub(super) const PAGE: u64 = 4096;

/// Flags of open(2) on Linux.
const O_RDWR: u32 = 0o2;
const O_CREAT: u32 = 0o100;
const O_EXCL: u32 = 0o200;
const O_TRUNC: u32 = 0o1000;
const O_APPEND: u32 = 0o2000;
const O_SYNC: u32 = 0o4_010_000;

/// For one in this many requests, the calling thread is scheduled late after the reply.
const LATE_WAKEUP_PERIOD: u64 = 8;
const LATE_WAKEUP_DELAY: Duration = Duration::from_millis(20);

/// Flags in the reply to an open.
const DIRECT_IO: u32 = 1 << 0;
const KEEP_CACHE: u32 = 1 << 1;

tokio::task_local! {
    /// The id of the calling thread. Each system call gets a new one.
    static THREAD: u32;
}

type Result<T> = std::result::Result<T, Errno>;

/// An open file.
#[derive(Clone, Copy)]
struct Handle {
    inode: u64,
    /// The mount's file handle.
    number: u64,
    /// The file bypasses the page cache.
    is_direct: bool,
    flags: u32,
}

pub(super) struct Kernel {
    mount: SimulatedMount,
    state: Arc<Mutex<State>>,
    network: Arc<Network>,
    node: u32,
    /// Prints each request.
    verbose: bool,
}

/// The mount's own calls of `statx`.
struct Sizes(Weak<Kernel>);

impl KernelSizes for Sizes {
    fn get(&self, inode: u64) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async move { Some(self.0.upgrade()?.state().size(inode)) })
    }

    fn refresh(&self, inode: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(kernel) = self.0.upgrade() {
                let _ = kernel.fetch_attributes(inode, None).await;
            }
        })
    }
}

fn open_flags(how: OpenFlags, flags: Flags) -> u32 {
    [(how.truncate, O_TRUNC), (flags.appends, O_APPEND), (flags.synced, O_SYNC)].into_iter().fold(
        if flags.only_reads { 0 } else { O_RDWR },
        |all, (is_set, flag)| if is_set { all | flag } else { all },
    )
}

impl Kernel {
    /// Mounts `fs` on `node`. `has_epochs`: as Linux 6.16 and later.
    pub(super) fn mount(
        fs: Arc<Fs3>,
        (network, node): (Arc<Network>, u32),
        (has_epochs, relaxed_close): (bool, bool),
        Options { bug, verbose, .. }: Options,
    ) -> Arc<Self> {
        let state = Arc::new(Mutex::new(State::new(bug)));
        let kept: Weak<Mutex<State>> = Arc::downgrade(&state);
        let taker = move |message: &[u8]| match kept.upgrade() {
            Some(state) => take(bug, &state, message),
            None => Err(missing()),
        };
        let minor = if has_epochs { 44 } else { 42 };
        let offer = Body::default().u32(7).u32(minor).u32(1 << 20).u32(u32::MAX).u32(u32::MAX);
        let request = offer.bytes(&[0; 44]).request(opcode::INIT, 2, 0, 0);
        Arc::new_cyclic(|this| {
            let options = MountOptions { relaxed_close, ..MountOptions::default() };
            let mount = SimulatedMount::new(
                fs,
                options,
                Arc::new(taker),
                Some(Arc::new(Sizes(this.clone()))),
                &request,
            );
            Self { mount: mount.expect("a simulated mount"), state, network, node, verbose }
        })
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Sends a request to the mount.
    async fn request(&self, opcode: u32, node: u64, body: Body) -> Result<Vec<u8>> {
        self.request_and(opcode, node, body, |_, _| {}).await
    }

    /// Sends a request, and applies the reply when the calling thread runs again. Notifications may arrive
    /// before that.
    async fn request_and(
        &self,
        opcode: u32,
        node: u64,
        body: Body,
        apply: impl FnOnce(&mut State, &[u8]),
    ) -> Result<Vec<u8>> {
        let (sender, reply) = oneshot::channel();
        let unique = {
            let mut state = self.state();
            state.requests += 1;
            let unique = 2 * state.requests + 2;
            state.asked.insert(unique, sender);
            unique
        };
        let thread = THREAD.try_with(|thread| *thread).unwrap_or_default();
        // A paused mount reads no requests, while the kernel and the programs keep running.
        self.network.wait_while_paused(self.node).await;
        self.mount.take(&body.request(opcode, unique, node, thread));
        let reply = reply.await.expect("a pending request keeps its reply channel");
        if self.verbose {
            trace::request(self.node, thread, (opcode, node), &reply);
        }
        if unique % LATE_WAKEUP_PERIOD == 0 {
            tokio::time::sleep(LATE_WAKEUP_DELAY).await;
        }
        if let Ok(found) = &reply {
            apply(&mut self.state(), found);
        }
        reply
    }

    fn inode_lock(&self, inode: u64) -> Arc<RwLock<()>> {
        self.state().lock_of(inode)
    }

    /// Locks an inode exclusively.
    async fn lock_exclusive(&self, inode: u64) -> OwnedRwLockWriteGuard<()> {
        self.inode_lock(inode).write_owned().await
    }

    fn handle(&self, fd: Fd) -> Handle {
        self.state().open[&fd]
    }

    async fn execute(self: &Arc<Self>, call: &Call, flags: Flags) -> Result<Reply> {
        match call {
            Call::Open { path, fd, how } => {
                let handle = self
                    .retry_stale(async |revalidate| self.open(path, *how, flags, revalidate).await)
                    .await?;
                let mut state = self.state();
                state.open.insert(*fd, handle);
                return Ok(Reply::Opened(Some(state.inodes[&handle.inode].attributes.shown)));
            }
            Call::Close { fd } => {
                let handle = self.state().open.remove(fd).expect("an open file");
                self.close(handle).await?;
            }
            Call::Read { fd, at, want } if flags.maps => {
                return self.read_mapped(self.handle(*fd), *at, *want).await.map(Reply::Bytes);
            }
            Call::Read { fd, at, want } => {
                return self.read(self.handle(*fd), *at, *want).await.map(Reply::Bytes);
            }
            Call::Write { fd, at, data, .. } => self.write(self.handle(*fd), Some(*at), data).await?,
            Call::Append { fd, data, .. } => self.write(self.handle(*fd), None, data).await?,
            Call::Punch { fd, at, length } => self.punch(self.handle(*fd), *at, *length).await?,
            Call::Truncate { path, length } => {
                self.retry_stale(async |revalidate| self.truncate(path, *length, revalidate).await).await?;
            }
            Call::SetLength { fd, length } => {
                let handle = self.handle(*fd);
                self.set_length(handle.inode, Some(handle), *length).await?;
            }
            Call::Sync { fd } => {
                let handle = self.handle(*fd);
                let _exclusive = self.lock_exclusive(handle.inode).await;
                self.request(opcode::FSYNC, handle.inode, Body::default().u64(handle.number).u64(0)).await?;
            }
            Call::Stat { path } => {
                return self
                    .retry_stale(async |revalidate| self.stat(self.resolve(path, revalidate).await?).await)
                    .await;
            }
            Call::StatOpen { fd } => return self.stat(self.handle(*fd).inode).await,
            Call::Rename { from, to } => {
                self.retry_stale(async |revalidate| self.rename(from, to, revalidate).await).await?;
            }
            Call::Clone { .. } | Call::Snapshot => {
                unreachable!("programs of this node only make system calls")
            }
            Call::Link { from, to } => {
                self.retry_stale(async |revalidate| self.link(from, to, revalidate).await).await?
            }
            Call::Unlink { path } => {
                self.retry_stale(async |revalidate| self.unlink(path, revalidate).await).await?
            }
            Call::MakeDir { path } => {
                self.retry_stale(async |revalidate| self.mkdir(path, revalidate).await).await?
            }
            Call::RemoveDir { path } => {
                self.retry_stale(async |revalidate| self.rmdir(path, revalidate).await).await?
            }
            Call::List { path } => {
                return self
                    .retry_stale(async |revalidate| self.list(path, revalidate).await)
                    .await
                    .map(Reply::Names);
            }
            Call::Death => unreachable!("no program does this"),
        }
        Ok(Reply::Done)
    }
}

impl Kernel {
    fn new_thread(&self) -> u32 {
        let mut state = self.state();
        state.threads += 1;
        // Above `PID_MAX_LIMIT`, so that the mount finds no real process.
        (1 << 22) + state.threads
    }
}

impl System for Arc<Kernel> {
    fn call<'a>(&'a self, call: &'a Call, flags: Flags) -> LocalBoxFuture<'a, Result<Reply>> {
        Box::pin(THREAD.scope(self.new_thread(), self.execute(call, flags)))
    }

    fn lock<'a>(&'a self, fd: Fd, call: LockCall) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(THREAD.scope(self.new_thread(), self.set_lock(self.handle(fd), fd, call)))
    }
}
