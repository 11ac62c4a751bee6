//! One node's Linux above the shipped mount: what it keeps of names, attributes and pages, and when it asks again.
//!
//! After fs/fuse of Linux 6.16 without write-back cache, and the parts of the VFS that decide when it is asked. An answer
//! that is older than what the kernel has learnt meanwhile counts for nothing (`attr_version`).

mod cache;
mod files;
mod names;

use super::network::Network;
use super::program::{Flags, LockCall, System};
use super::protocol::{Body, opcode};
use super::{Options, tell};
use crate::posix::{Answer, Call, Errno, Fd, How};
use cache::{Place, State, missing, take};
use firefly_types::lock;
use fs3_client::Fs3;
use fs3_fuse::{MountOptions, SimulatedMount};
use futures::future::LocalBoxFuture;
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

/// One request in so many is asked by a thread that does not run at once when it has its answer.
const LATE: u64 = 8;
const RUNS_LATE: Duration = Duration::from_millis(20);

/// What the mount says of an opened file.
const DIRECT_IO: u32 = 1 << 0;
const KEEP_CACHE: u32 = 1 << 1;

tokio::task_local! {
    /// The number of the thread that makes a system call: each call has one of its own.
    static THREAD: u32;
}

type Result<T> = std::result::Result<T, Errno>;

/// An open file.
#[derive(Clone, Copy)]
struct Handle {
    inode: u64,
    /// The mount's number.
    number: u64,
    /// Nothing of the file is kept.
    is_direct: bool,
    flags: u32,
}

pub(super) struct Kernel {
    mount: SimulatedMount,
    state: Arc<Mutex<State>>,
    network: Arc<Network>,
    node: u32,
    /// Prints what it asks.
    tells: bool,
}

fn open_flags(how: How, flags: Flags) -> u32 {
    [(how.truncate, O_TRUNC), (flags.appends, O_APPEND), (flags.synced, O_SYNC)]
        .into_iter()
        .fold(O_RDWR, |all, (is_set, flag)| if is_set { all | flag } else { all })
}

impl Kernel {
    /// Mounts `fs` on `node`. `has_epochs`: as Linux 6.16 and later.
    pub(super) fn mount(
        fs: Arc<Fs3>,
        (network, node): (Arc<Network>, u32),
        has_epochs: bool,
        Options { bug, tells, .. }: Options,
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
        let mount = SimulatedMount::new(fs, MountOptions::default(), Arc::new(taker), &request);
        Arc::new(Self { mount: mount.expect("a simulated mount"), state, network, node, tells })
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Asks the mount.
    async fn ask(&self, opcode: u32, node: u64, body: Body) -> Result<Vec<u8>> {
        self.ask_and(opcode, node, body, |_, _| {}).await
    }

    /// The same, and learns from the answer when the thread that asked runs again: notifications may come before that.
    async fn ask_and(
        &self,
        opcode: u32,
        node: u64,
        body: Body,
        learn: impl FnOnce(&mut State, &[u8]),
    ) -> Result<Vec<u8>> {
        let (sender, answer) = oneshot::channel();
        let unique = {
            let mut state = self.state();
            state.requests += 1;
            let unique = 2 * state.requests + 2;
            state.asked.insert(unique, sender);
            unique
        };
        let thread = THREAD.try_with(|thread| *thread).unwrap_or_default();
        // A mount that stands still reads no requests. The kernel and programs go on.
        self.network.runs(self.node).await;
        self.mount.take(&body.request(opcode, unique, node, thread));
        let answer = answer.await.expect("a pending request keeps its reply channel");
        if self.tells {
            tell::request(self.node, thread, (opcode, node), &answer);
        }
        if unique % LATE == 0 {
            tokio::time::sleep(RUNS_LATE).await;
        }
        if let Ok(found) = &answer {
            learn(&mut self.state(), found);
        }
        answer
    }

    fn inode_lock(&self, inode: u64) -> Arc<RwLock<()>> {
        self.state().lock_of(inode)
    }

    /// Keeps everybody else from an inode.
    async fn alone(&self, inode: u64) -> OwnedRwLockWriteGuard<()> {
        self.inode_lock(inode).write_owned().await
    }

    fn handle(&self, fd: Fd) -> Handle {
        self.state().open[&fd]
    }

    async fn make(self: &Arc<Self>, call: &Call, flags: Flags) -> Result<Answer> {
        match call {
            Call::Open { path, fd, how } => {
                let handle = self.again(async |anew| self.open(path, *how, flags, anew).await).await?;
                let mut state = self.state();
                state.open.insert(*fd, handle);
                return Ok(Answer::Opened(Some(state.inodes[&handle.inode].attributes.shown)));
            }
            Call::Close { fd } => {
                let handle = self.state().open.remove(fd).expect("an open file");
                self.close(handle).await?;
            }
            Call::Read { fd, at, want } if flags.maps => {
                return self.read_mapped(self.handle(*fd), *at, *want).await.map(Answer::Bytes);
            }
            Call::Read { fd, at, want } => {
                return self.read(self.handle(*fd), *at, *want).await.map(Answer::Bytes);
            }
            Call::Write { fd, at, data, .. } => self.write(self.handle(*fd), Some(*at), data).await?,
            Call::Append { fd, data, .. } => self.write(self.handle(*fd), None, data).await?,
            Call::Punch { fd, at, length } => self.punch(self.handle(*fd), *at, *length).await?,
            Call::Truncate { path, length } => {
                self.again(async |anew| self.truncate(path, *length, anew).await).await?;
            }
            Call::SetLength { fd, length } => {
                let handle = self.handle(*fd);
                self.set_length(handle.inode, Some(handle), *length).await?;
            }
            Call::Sync { fd } => {
                let handle = self.handle(*fd);
                let _alone = self.alone(handle.inode).await;
                self.ask(opcode::FSYNC, handle.inode, Body::default().u64(handle.number).u64(0)).await?;
            }
            Call::Stat { path } => {
                return self.again(async |anew| self.stat(self.resolve(path, anew).await?).await).await;
            }
            Call::StatOpen { fd } => return self.stat(self.handle(*fd).inode).await,
            Call::Rename { from, to } => {
                self.again(async |anew| self.rename(from, to, anew).await).await?;
            }
            Call::Clone { .. } => unreachable!("programs of this node do not clone"),
            Call::Link { from, to } => self.again(async |anew| self.link(from, to, anew).await).await?,
            Call::Unlink { path } => self.again(async |anew| self.unlink(path, anew).await).await?,
            Call::MakeDir { path } => self.again(async |anew| self.make_folder(path, anew).await).await?,
            Call::RemoveDir { path } => self.again(async |anew| self.remove_folder(path, anew).await).await?,
            Call::List { path } => {
                return self.again(async |anew| self.list(path, anew).await).await.map(Answer::Names);
            }
            Call::Death => unreachable!("no program does this"),
        }
        Ok(Answer::Done)
    }
}

impl Kernel {
    fn new_thread(&self) -> u32 {
        let mut state = self.state();
        state.threads += 1;
        state.threads
    }
}

impl System for Arc<Kernel> {
    fn call<'a>(&'a self, call: &'a Call, flags: Flags) -> LocalBoxFuture<'a, Result<Answer>> {
        Box::pin(THREAD.scope(self.new_thread(), self.make(call, flags)))
    }

    fn lock<'a>(&'a self, fd: Fd, call: LockCall) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(THREAD.scope(self.new_thread(), self.set_lock(self.handle(fd), fd, call)))
    }
}
