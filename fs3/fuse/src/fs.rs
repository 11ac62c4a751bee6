//! Dispatch of FUSE requests. Common ones start on the reading thread, the others on the runtime.
//! `names` and `io` implement them.

use crate::caller::Caller;
use crate::contention::Contention;
use crate::handles::{Dir, Files, Handles, Opened};
use crate::in_flight::InFlight;
use crate::io::answer_open;
use crate::kernel::{
    Errno, FileHandle, Filesystem, INodeNo, InitFlags, IoCtl, KernelConfig, Notifier, Operation, Read,
    ReadDir, ReplyAttr, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyGetLk,
    ReplyIoctl, ReplyLseek, ReplyOpen, ReplySetLk, ReplyStatfs, ReplyWrite, ReplyXattr, Request, SetAttr,
    TimeOrNow, Write, WriteFlags, forgotten,
};
use crate::known::Known;
use crate::locations::Locations;
use crate::locks::FileLocks;
use crate::mappings::Mappings;
use crate::mount::MountOptions;
use crate::outage::{cancellable, not_fenced, unless_cancelled, when_connected};
use crate::ranks::{Claim, Ranks};
use crate::read_queue::{MAX_BATCHED_READ_BYTES, QueuedRead, Start};
use crate::rename_race::RenameRaces;
use crate::ring_listener::Rings;
use crate::short_reads::KernelSizes;
use crate::snapshot_nodes::SnapshotNodes;
use crate::stale_retry::StaleRetries;
use firefly_types::costs::{Cost, count};
use firefly_types::key::KeyUsers;
use fs3_client::{CallingThread, Fs3, InodeKind, NewNode, OpenMode, Source, WriteBuffer};
use fs3ring::layout::Address;
use futures::future::BoxFuture;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Largest read or write, bytes: what this kernel's limit of pages per request allows, and one
/// read-ahead block.
const MOST_IO: u32 = 1 << 20;

/// Requests that the kernel may have on their way for read-ahead and asynchronous direct I/O. Those that wait for an
/// outage count too, and at this limit no buffered read of any file proceeds.
const BACKGROUND: u16 = 8192;

/// In the flags of an open: the kernel opens a program to run it (FMODE_EXEC).
const OPENED_TO_RUN: i32 = 0x20;

/// One mount's state, shared by its threads and the operations that run.
pub(crate) struct Core {
    pub(crate) fs: Arc<Fs3>,
    pub(crate) options: MountOptions,
    pub(crate) files: Files,
    pub(crate) dirs: Handles<Dir>,
    pub(crate) known: Known,
    /// See [`crate::forced_attributes`].
    pub(crate) deliveries: InFlight,
    pub(crate) locations: Locations,
    pub(crate) locks: FileLocks,
    pub(crate) mappings: Mappings,
    pub(crate) contention: Contention,
    pub(crate) rename_races: RenameRaces,
    /// The truncations, `fallocate` and `copy_file_range` calls. During one, the kernel may discard the size in a reply
    /// and report its own, which lacks other nodes' writes. So `getattr` waits for them.
    pub(crate) resizes: InFlight,
    pub(crate) kernel_sizes: OnceLock<Arc<dyn KernelSizes>>,
    pub(crate) snapshot_nodes: SnapshotNodes,
    pub(crate) stale_retries: StaleRetries,
    pub(crate) rings: Rings,
    pub(crate) ranks: Arc<Ranks>,
    /// The callers that have waited in an outage.
    pub(crate) delayed: crate::kernel::ProcessLog,
    /// Where a new process asks for this mount.
    pub(crate) door: OnceLock<Address>,
    pub(crate) runtime: tokio::runtime::Handle,
    notifier: OnceLock<Notifier>,
    running: AtomicUsize,
    changes: AtomicU64,
    maps_direct: AtomicBool,
    has_lists: AtomicBool,
}

impl Core {
    pub(crate) fn new(fs: Arc<Fs3>, runtime: tokio::runtime::Handle, options: MountOptions) -> Self {
        Self {
            locks: FileLocks::default(),
            ranks: Ranks::new(fs.clone()),
            fs,
            options,
            files: Files::default(),
            dirs: Handles::default(),
            known: Known::default(),
            deliveries: InFlight::default(),
            locations: Locations::default(),
            mappings: Mappings::default(),
            contention: Contention::default(),
            rename_races: RenameRaces::default(),
            resizes: InFlight::default(),
            kernel_sizes: OnceLock::new(),
            snapshot_nodes: SnapshotNodes::default(),
            stale_retries: StaleRetries::default(),
            rings: Rings::default(),
            delayed: Default::default(),
            door: OnceLock::new(),
            runtime,
            notifier: OnceLock::new(),
            running: AtomicUsize::new(0),
            changes: AtomicU64::new(0),
            maps_direct: AtomicBool::new(false),
            has_lists: AtomicBool::new(false),
        }
    }

    pub(crate) fn set_notifier(&self, notifier: Notifier) {
        // Set once, when the mount begins in this process.
        let _ = self.notifier.set(notifier);
    }

    /// Whether the kernel can map files of which it keeps no pages otherwise.
    pub(crate) fn maps_direct(&self) -> bool {
        self.maps_direct.load(Ordering::Relaxed)
    }

    /// Whether the kernel knows access lists, so that programs can set them.
    pub(crate) fn has_lists(&self) -> bool {
        self.has_lists.load(Ordering::Relaxed)
    }

    /// Something that a listing shows has changed through this mount.
    pub(crate) fn changed_here(&self) {
        self.changes.fetch_add(1, Ordering::AcqRel);
    }

    /// How many changes there were.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// No operation runs.
    pub(crate) fn is_idle(&self) -> bool {
        self.running.load(Ordering::Acquire) == 0
    }

    /// No operation runs but those that stand by for a lock ([`FileLocks::suspend`]).
    pub(crate) fn only_stands_by(&self) -> bool {
        self.locks.suspended_requests() == self.running.load(Ordering::SeqCst)
    }

    /// No request was read since then, and now they are again.
    pub(crate) fn paused(&self, since: tokio::time::Instant) {
        self.stale_retries.paused(since.elapsed());
        self.rename_races.paused(since);
    }

    /// Runs an operation on the runtime.
    pub(crate) fn run(self: &Arc<Self>, operation: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(self.counted(Box::pin(operation)));
    }

    /// As [`Core::run`], on the runtime of the calling task, which may be a shard.
    pub(crate) fn run_on_shard(self: &Arc<Self>, operation: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.counted(Box::pin(operation)));
    }

    /// Whether the calling task runs on a shard.
    pub(crate) fn is_on_shard(&self) -> bool {
        tokio::runtime::Handle::current().id() != self.runtime.id()
    }

    /// The number of threads behind [`Core::run`].
    pub(crate) fn workers(&self) -> usize {
        self.runtime.metrics().num_workers()
    }

    /// Counts the operation as running until it ends. It keeps the current caller.
    fn counted(self: &Arc<Self>, operation: BoxFuture<'static, ()>) -> impl Future<Output = ()> + use<> {
        struct Running(Arc<Core>);
        impl Drop for Running {
            fn drop(&mut self) {
                self.0.running.fetch_sub(1, Ordering::AcqRel);
            }
        }
        self.running.fetch_add(1, Ordering::AcqRel);
        let running = Running(self.clone());
        CallingThread::current().run(Claim::attach(async move {
            let _running = running;
            operation.await;
        }))
    }

    /// As [`Core::run`], for what takes little time until it is answered or asks a server: begun here, so that no other thread
    /// has to wake up for it.
    pub(crate) fn run_here(self: &Arc<Self>, operation: impl Future<Output = ()> + Send + 'static) {
        fs3_client::spawn_eagerly(&self.runtime, Box::pin(self.counted(Box::pin(operation))));
    }

    /// As [`Core::run_here`], for a request that needs the cluster. During an [outage](crate::outage), it starts later.
    pub(crate) fn serve(
        self: &Arc<Self>,
        request: &Request,
        operation: impl Future<Output = ()> + Send + 'static,
    ) {
        let mut operation = self.after_merge(request, operation);
        if !self.fs.is_connected() {
            operation = Box::pin(when_connected(self.fs.clone(), request.clone(), operation));
        }
        fs3_client::spawn_eagerly(&self.runtime, Box::pin(self.counted(operation)));
    }

    /// As [`Core::serve`], on the runtime, for a request that writes or syncs data.
    fn serve_write(
        self: &Arc<Self>,
        request: &Request,
        operation: impl Future<Output = ()> + Send + 'static,
    ) {
        let operation = self.after_merge(request, cancellable(request, operation));
        self.run(when_connected(self.fs.clone(), request.clone(), operation));
    }

    /// Delays an operation until the pages are stored that the kernel takes as written ([`crate::mapped_writes`]).
    fn after_merge(
        &self,
        request: &Request,
        operation: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let operation = Box::pin(operation);
        let Some(merge) = self.mappings.pending_merge(request.node().0) else { return operation };
        let request = request.clone();
        Box::pin(async move {
            if unless_cancelled(&request, pin!(merge.wait())).await.is_some() {
                operation.await;
            }
        })
    }

    pub(crate) fn notifier(&self) -> Option<&Notifier> {
        self.notifier.get()
    }

    /// Sends the kernel a notification, if it can be had.
    pub(crate) fn notify(&self, what: &str, send: impl FnOnce(&Notifier) -> io::Result<()>) {
        if let Some(notifier) = self.notifier()
            && let Err(error) = send(notifier)
        {
            // Mostly: it has nothing of the inode.
            tracing::trace!(what, %error, "kernel cache invalidation failed");
        }
    }

    /// As [`Core::notify`], where the kernel may make us wait.
    pub(crate) async fn notify_patiently(
        &self,
        what: &str,
        send: impl Fn(&Notifier) -> io::Result<()> + Send + 'static,
    ) {
        if let Some(notifier) = self.notifier().cloned()
            && let Err(error) = notifier.send_blocking(send).await
        {
            tracing::trace!(what, %error, "kernel cache invalidation failed");
        }
    }
}

/// How a file is opened, from the flags of open(2).
pub(crate) fn open_mode(flags: i32) -> OpenMode {
    let access = flags & libc::O_ACCMODE;
    OpenMode {
        write: access != libc::O_RDONLY,
        read: access != libc::O_WRONLY,
        execute: flags & OPENED_TO_RUN != 0,
        truncate: flags & libc::O_TRUNC != 0,
    }
}

impl Filesystem for Core {
    fn init(&self, config: &mut KernelConfig) -> io::Result<()> {
        let wanted = [
            // One request fewer for each open with O_TRUNC, and no moment between.
            InitFlags::FUSE_ATOMIC_O_TRUNC,
            // Pages go when length or time show that another mount wrote.
            InitFlags::FUSE_AUTO_INVAL_DATA,
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_ASYNC_DIO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            // A link's target never changes.
            InitFlags::FUSE_CACHE_SYMLINKS,
            // Otherwise the kernel asks for file capabilities before every write.
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
            // Otherwise `sync` and `syncfs` do not reach the mount.
            InitFlags::FUSE_HAS_SYNCFS,
        ];
        for flag in wanted {
            if config.add_capabilities(flag).is_err() {
                tracing::debug!(?flag, "the kernel does not support this FUSE capability");
            }
        }
        let maps_direct = config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok();
        self.maps_direct.store(maps_direct, Ordering::Relaxed);
        if let Err(missing) =
            config.add_capabilities(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS)
        {
            tracing::warn!(
                ?missing,
                "the kernel does not forward file locks to FUSE; locks apply only on this node"
            );
        }
        let mut lists = InitFlags::FUSE_DONT_MASK;
        // This flag implies `default_permissions`. Without it, the kernel passes ACLs through.
        lists.set(InitFlags::FUSE_POSIX_ACL, !self.fs.has_fixed_user());
        let has_lists = config.add_capabilities(lists).is_ok();
        self.has_lists.store(has_lists, Ordering::Relaxed);
        config.set_max_write(MOST_IO);
        config.set_max_readahead(MOST_IO);
        config.set_max_background(BACKGROUND);
        Ok(())
    }

    fn fixed_owner(&self) -> Option<(u32, u32)> {
        match self.fs.grant()?.users {
            KeyUsers::One { uid, gid, .. } => Some((uid, gid)),
            KeyUsers::All | KeyUsers::SquashRoot => None,
        }
    }

    fn only_user(&self) -> Option<u32> {
        self.options.only_user
    }

    fn handle(self: Arc<Self>, request: &Request, operation: Operation<'_>) {
        let claim = self.ranks.admit(request.pid(), &operation);
        let dispatch = || Claim::call(claim, || self.dispatch(request, operation));
        // The loss of a deferred change fences the session of its caller.
        if let Err(errno) = CallingThread(request.pid()).call(dispatch) {
            ReplyEmpty::to(request).error(errno);
        }
    }

    fn write_buffer(&self) -> Option<WriteBuffer> {
        self.fs.write_buffer()
    }

    fn write(self: Arc<Self>, request: &Request, write: Write<WriteBuffer>) {
        CallingThread(request.pid()).call(|| self.start_write(request, write.map(Source::Owned)));
    }

    fn abandon(self: Arc<Self>, fh: FileHandle, is_directory: bool) {
        if is_directory {
            self.dirs.remove(fh.0);
        } else if let Some(file) = self.files.remove(fh.0) {
            self.clone().run_here(async move { self.release(fh, &file, None).await });
        }
    }
}

/// The real inode, if the operation uses the entries of a directory alias. The kernel must look that up again.
fn aliased_directory(request: &Request, operation: &Operation<'_>) -> Option<INodeNo> {
    let own = request.node().unalias();
    match operation {
        Operation::Link { node: other, .. } | Operation::Rename { parent: other, .. } => {
            other.unalias().or(own)
        }
        Operation::Lookup { .. }
        | Operation::SymLink { .. }
        | Operation::MkNod { .. }
        | Operation::MkDir { .. }
        | Operation::Unlink { .. }
        | Operation::RmDir { .. }
        | Operation::Create { .. }
        | Operation::OpenDir => own,
        _ => None,
    }
}

impl Core {
    /// Starts an operation. After an error, no reply has been sent.
    fn dispatch(self: &Arc<Self>, request: &Request, operation: Operation<'_>) -> Result<(), Errno> {
        let (core, caller) = (self.clone(), Caller::of(request));
        if let Some(directory) = aliased_directory(request, &operation) {
            let reply = ReplyEmpty::to(request);
            self.run(async move {
                core.rename_races.wait_for_invalidation(caller.thread(), directory.0).await;
                reply.error(core.stale_retries.alias_used(caller.thread()));
            });
            return Ok(());
        }
        // Other operations on an alias act on the real inode, without kernel caching: see `Request::is_alias`.
        let Some(ino @ INodeNo(id)) = self.dispatch_snapshot(request, &operation)? else { return Ok(()) };
        let owned = |name: &OsStr| name.as_bytes().to_vec();
        let file = |fh: FileHandle| self.files.get(fh.0).ok_or(Errno::EBADF);
        let dir = |fh: FileHandle| self.dirs.get(fh.0).ok_or(Errno::EBADF);
        let make = |core: Arc<Self>, name, umask, node| {
            let (caller, name, reply) = (caller.with_umask(umask), owned(name), ReplyEntry::to(request));
            self.serve(request, async move { core.make(caller, id, &name, node, reply).await });
        };
        match operation {
            Operation::Lookup { name } => {
                let (name, reply) = (owned(name), ReplyEntry::to(request));
                self.serve(request, async move { core.lookup(caller.thread(), id, &name, reply).await });
            }
            Operation::Forget { lookups } => self.forget(request.node(), lookups),
            Operation::BatchForget { nodes } => {
                forgotten(nodes).for_each(|(node, lookups)| self.forget(node, lookups));
            }
            Operation::GetAttr { fh } => {
                let reply = ReplyAttr::to(request);
                self.serve(request, async move { core.getattr(caller, id, fh.map(|fh| fh.0), reply).await });
            }
            Operation::SetAttr(change) => {
                let unfenced = change.size.and(change.fh).and_then(|fh| self.files.get(fh.0)).map(not_fenced);
                let (change, reply) = (self.attribute_change(request, change), ReplyAttr::to(request));
                let operation = async move {
                    if change.length.is_some_and(|length| length > 0)
                        && core.wait_for_locked_pages(id).await.is_err()
                    {
                        return;
                    }
                    if let Some(unfenced) = unfenced
                        && let Err(errno) = unfenced.await
                    {
                        return reply.error(errno);
                    }
                    core.setattr(caller, id, change, reply).await;
                };
                self.serve(request, cancellable(request, operation));
            }
            Operation::Access { rights } => {
                let reply = ReplyEmpty::to(request);
                self.serve(request, async move {
                    answer_open(core.check_access(caller, id, rights).await, reply)
                });
            }
            Operation::ReadLink => {
                let reply = ReplyData::to(request);
                self.serve(request, async move { core.readlink(id, reply).await });
            }
            Operation::SymLink { name, target } => {
                make(
                    core,
                    name,
                    0,
                    NewNode { kind: InodeKind::Symlink, mode: 0o777, symlink: owned(target), rdev: 0 },
                );
            }
            Operation::MkNod { name, mode, umask, rdev } => {
                let kind = crate::attr::kind_of_mode(mode).ok_or(Errno::EINVAL)?;
                make(core, name, umask, NewNode { kind, mode: mode & 0o7777, symlink: Vec::new(), rdev });
            }
            Operation::MkDir { name, mode, umask } => {
                let node = NewNode { kind: InodeKind::Directory, mode: mode & 0o7777, ..Default::default() };
                make(core, name, umask, node);
            }
            Operation::Unlink { name } | Operation::RmDir { name } => {
                let is_directory = matches!(operation, Operation::RmDir { .. });
                let (name, reply) = (owned(name), ReplyEmpty::to(request));
                self.serve(request, async move { core.unlink(caller, id, &name, is_directory, reply).await });
            }
            Operation::Rename { name, parent, newname, flags } => {
                let (from, to, reply) = (owned(name), owned(newname), ReplyEmpty::to(request));
                self.serve(request, async move {
                    core.rename(caller, (id, &from), (parent.0, &to), flags.bits(), reply).await;
                });
            }
            Operation::Link { node, name } => {
                let (name, reply) = (owned(name), ReplyEntry::to(request));
                self.serve(request, async move { core.link(caller, node.0, id, &name, reply).await });
            }
            Operation::Open { flags } => {
                let reply = ReplyOpen::to(self.clone(), request, false);
                let open = async move { core.open(caller, id, flags.0, reply).await };
                self.serve(request, cancellable(request, open));
            }
            Operation::Create { name, mode, umask, flags } => {
                let (caller, name) = (caller.with_umask(umask), owned(name));
                let reply = ReplyOpen::to(self.clone(), request, false);
                self.serve(request, async move {
                    core.create(caller, id, &name, mode & 0o7777, flags.0, reply).await
                });
            }
            Operation::Read(read) => self.start_read(request.clone(), id, file(read.fh)?, read),
            Operation::Write(write) => self.start_write(request, write.map(Source::Borrowed)),
            Operation::Flush { fh, owner } => {
                let (file, reply) = (file(fh)?, ReplyEmpty::to(request));
                self.run_here(async move { core.flush(&file, owner, reply).await });
                // Otherwise a program that ends during an outage would wait once for each of its files.
                if !self.fs.is_connected()
                    && let Some(wait) = self.fs.longest_wait()
                {
                    request.release_if_ending(wait.duration);
                }
            }
            Operation::Release(fh) => {
                let (file, reply) = (self.files.remove(fh.0).ok_or(Errno::EBADF)?, ReplyEmpty::to(request));
                self.run_here(async move { core.release(fh, &file, Some(reply)).await });
            }
            Operation::FSync { fh, datasync } => {
                let (file, reply) = (file(fh)?, ReplyEmpty::to(request));
                self.serve_write(request, async move {
                    let synced = if datasync { file.fdatasync().await } else { file.fsync().await };
                    file.announce_overwrites().await;
                    answer_open(synced, reply);
                });
            }
            Operation::OpenDir => {
                let reply = ReplyOpen::to(self.clone(), request, true);
                self.serve(request, async move { core.opendir(caller, id, reply).await });
            }
            Operation::ReadDir(ReadDir { fh, offset, size }) => {
                let (dir, reply) = (dir(fh)?, ReplyDirectory::to(request, size));
                self.serve(request, async move { core.readdir(&dir, offset, reply).await });
            }
            Operation::ReadDirPlus(ReadDir { fh, offset, size }) => {
                let (dir, reply) = (dir(fh)?, ReplyDirectoryPlus::to(request, size));
                self.serve(request, async move { core.readdirplus(&dir, offset, reply).await });
            }
            Operation::ReleaseDir(fh) => {
                self.dirs.remove(fh.0);
                ReplyEmpty::to(request).ok();
            }
            Operation::FSyncDir => {
                let reply = ReplyEmpty::to(request);
                self.serve_write(
                    request,
                    async move { answer_open(core.fs.sync_directories().await, reply) },
                );
            }
            Operation::SyncFs => {
                let reply = ReplyEmpty::to(request);
                self.serve_write(request, async move { answer_open(core.fs.sync().await, reply) });
            }
            Operation::StatFs => {
                let reply = ReplyStatfs::to(request);
                self.serve(request, async move { core.statfs(id, reply).await });
            }
            Operation::SetXAttr { name, value, flags } => {
                let (name, value, reply) = (owned(name), value.to_vec(), ReplyEmpty::to(request));
                self.serve(request, async move {
                    core.setxattr(caller, id, &name, &value, flags as u32, reply).await
                });
            }
            // The kernel asks before many writes and permission checks, so this must not need the server.
            Operation::GetXAttr { name, .. } if self.has_no_xattr(id, name.as_bytes()) => {
                return Err(Errno::ENODATA);
            }
            Operation::GetXAttr { name, size } => {
                let (name, reply) = (owned(name), ReplyXattr::to(request));
                let is_local = crate::mount_xattrs::is_mount_xattr(id, &name);
                let get = async move { core.getxattr(caller, id, &name, size, reply).await };
                if is_local { self.run(get) } else { self.serve(request, get) }
            }
            Operation::ListXAttr { size } => {
                let reply = ReplyXattr::to(request);
                self.serve(request, async move { core.listxattr(caller, id, size, reply).await });
            }
            Operation::RemoveXAttr { name } => {
                let (name, reply) = (owned(name), ReplyEmpty::to(request));
                self.serve(request, async move { core.removexattr(caller, id, &name, reply).await });
            }
            Operation::GetLk(lock) => {
                let reply = ReplyGetLk::to(request);
                self.serve(request, async move { core.getlk(ino, lock, reply).await });
            }
            Operation::SetLk { fh, lock, wait } => {
                let (reply, request) = (ReplySetLk::to(request), request.clone());
                self.run(async move { core.setlk(request, ino, fh, lock, wait, reply).await });
            }
            Operation::FAllocate { fh, offset, length, mode } => {
                let (file, reply) = (file(fh)?, ReplyEmpty::to(request));
                let unfenced = not_fenced(file.clone());
                self.serve_write(request, async move {
                    match unfenced.await {
                        Ok(()) => core.fallocate(caller, id, &file, offset, length, mode, reply).await,
                        Err(errno) => reply.error(errno),
                    }
                });
            }
            Operation::Lseek { fh, offset, whence } => {
                let (file, reply) = (file(fh)?, ReplyLseek::to(request));
                let seek = async move { crate::io::lseek(&file, offset, whence, reply).await };
                self.serve(request, cancellable(request, seek));
            }
            Operation::CopyFileRange(range) => {
                let (from, to) = (file(range.from)?, file(range.to)?);
                if range.offset != range.offset_to || range.ino.unalias().is_some() {
                    return Err(Errno::EOPNOTSUPP);
                }
                let (reply, unfenced) = (ReplyWrite::to(request), not_fenced(to.clone()));
                self.serve_write(request, async move {
                    if !core.locks_are_valid(range.ino.0, range.to.0).await {
                        return reply.error(Errno::EIO);
                    }
                    match unfenced.await {
                        Ok(()) => core.copy_range(caller, &from, &to, range, reply).await,
                        Err(errno) => reply.error(errno),
                    }
                });
            }
            Operation::IoCtl(IoCtl { fh, command, data }) => {
                let reply = ReplyIoctl::to(request);
                match self.door.get().filter(|_| command == crate::handover::ADDRESS_IOCTL) {
                    Some(door) => reply.data(&door.encode()),
                    None => match self.ring_ioctl(fh, command, data) {
                        Ok(output) => reply.data(&output),
                        Err(errno) => reply.error(errno),
                    },
                }
            }
            Operation::Destroy => ReplyEmpty::to(request).ok(),
            // The session handles these.
            Operation::Init(_) | Operation::Interrupt { .. } => return Err(Errno::EINVAL),
            Operation::Other { opcode } => {
                tracing::debug!(opcode, "unsupported FUSE operation");
                return Err(Errno::ENOSYS);
            }
        }
        Ok(())
    }

    // Lookups of files are not counted. If the kernel forgets only some of them, which is rare, the file is read once more.
    fn forget(&self, node: INodeNo, lookups: u64) {
        if node.is_in_snapshot() {
            return self.snapshot_nodes.forget(node, lookups);
        }
        self.locations.forget(node.0, lookups);
        self.known.pages.forget(node.unalias().unwrap_or(node).0);
    }

    fn attribute_change(&self, request: &Request, change: SetAttr) -> fs3_client::SetAttr {
        let time = |time| match time {
            TimeOrNow::Now => fs3_client::SetTime::Now,
            TimeOrNow::SpecificTime(at) => fs3_client::SetTime::At(crate::attr::wire_time(at)),
        };
        let (uid, gid) = request.stored_owner(change.uid, change.gid);
        fs3_client::SetAttr {
            mode: change.mode.map(|mode| mode & 0o7777),
            uid,
            gid,
            length: change.size,
            atime: change.atime.map(time),
            mtime: change.mtime.map(time),
            opened: change.fh.and_then(|fh| self.files.get(fh.0)).is_some_and(|file| file.writable()),
        }
    }

    /// Starts the read on this thread, unless it joins a batch.
    fn start_read(self: &Arc<Self>, request: Request, id: u64, file: Arc<Opened>, read: Read) {
        let reply = ReplyData::to(&request);
        let (core, Read { fh, offset, size, flags, fills_page_cache }) = (self.clone(), read);
        if fills_page_cache {
            file.record_page_read();
        }
        let direct = flags.0 & libc::O_DIRECT != 0;
        // A batch has no read-ahead, and does not wait for locks to be confirmed.
        if !direct
            || fills_page_cache
            || size > MAX_BATCHED_READ_BYTES
            || self.locks.unconfirmed_session(id, fh.0).is_some()
            || self.mappings.pending_merge(id).is_some()
        {
            return self.run_here(async move {
                if !core.locks_are_valid(id, fh.0).await {
                    return reply.error(Errno::EIO);
                }
                let read = async {
                    core.mappings.merged(id).await;
                    match fills_page_cache {
                        true => core.read_pages(request.node(), &file, (offset, size), direct, reply).await,
                        false => core.read(&file, offset, size, direct, reply).await,
                    }
                };
                unless_cancelled(&request, pin!(read)).await;
            });
        }
        match file.reads.add(QueuedRead { offset, size, request, reply }) {
            Start::Single(QueuedRead { request, reply, .. }) => self.run_here(async move {
                unless_cancelled(&request, pin!(core.read(&file, offset, size, direct, reply))).await;
                file.reads.end();
            }),
            Start::Batch => self.run(async move { file.reads.read_batch(&core.fs, &file).await }),
            Start::Nothing => {}
        }
    }

    /// Buffers the write on this thread if it need not wait.
    fn start_write(self: &Arc<Self>, request: &Request, write: Write<Source<'_>>) {
        let Write { fh, offset, write_flags, flags, mut data } = write;
        let (caller, mut reply) = (Caller::of(request), ReplyWrite::to(request));
        let INodeNo(id) = request.node().unalias().unwrap_or(request.node());
        let Some(file) = self.files.get(fh.0) else { return reply.error(Errno::EBADF) };
        self.known.pages.extended(id, offset.saturating_add(data.len() as u64));
        // Pages of shared mappings come with whatever handle the kernel found.
        let from_mapping = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        if from_mapping {
            let core = self.clone();
            reply.on_error(move || core.note_failed_writeback(id));
        }
        if from_mapping && self.needs_merge(&file) {
            let (core, data) = (self.clone(), data.to_vec());
            return self.run_here(async move { core.merge_pages((fh, file), offset, &data, reply).await });
        }
        // Newer kernels get direct handles for all writers, whose writes bypass the pages.
        if !from_mapping && !self.maps_direct() && flags.0 & (libc::O_DIRECT | libc::O_APPEND) == 0 {
            self.mappings.record_write(&file, offset, &data);
        }
        let flags = if from_mapping { 0 } else { flags.0 };
        // The kernel says so with every write of an ordinary user.
        let kill = write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let durability = crate::io::durability(flags);
        // The kernel's offset is the end that it knows of; the file's may have moved.
        let offset = (flags & libc::O_APPEND == 0).then_some(offset);
        let buffered = !(kill && crate::io::without_privilege(file.mode()).is_some())
            && self.mappings.pending_merge(id).is_none()
            && !caller.is_alias()
            && durability == fs3_client::Durability::Buffered
            && self.locks.unconfirmed_session(id, fh.0).is_none();
        if buffered {
            let (_writing, len) = (self.changing(id), data.len());
            match file.try_write(offset, &mut data) {
                Some(Ok(())) => return reply.written(len as u32),
                Some(Err(error)) => return reply.error(crate::attr::errno(&error)),
                None => {}
            }
        }
        let (core, buffer, copy) = match data {
            Source::Owned(buffer) => (self.clone(), Some(buffer), Vec::new()),
            borrowed => {
                count(Cost::CopiedByte, borrowed.len());
                (self.clone(), None, borrowed.to_vec())
            }
        };
        // An append overwrites nothing.
        let unfenced = offset.map(|_| not_fenced(file.clone()));
        self.serve_write(request, async move {
            if !core.locks_are_valid(id, fh.0).await {
                return reply.error(Errno::EIO);
            }
            if let Some(unfenced) = unfenced
                && let Err(errno) = unfenced.await
            {
                return reply.error(errno);
            }
            let data = buffer.map_or(Source::Borrowed(&copy), Source::Owned);
            core.write_data(caller, id, &file, offset, data, durability, kill, reply).await;
        });
    }
}
