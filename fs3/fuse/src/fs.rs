//! Dispatch of FUSE requests. Common ones start on the reading thread, the others on the runtime.
//! `names` and `io` implement them.

use crate::caller::Caller;
use crate::handles::{Dir, Files, Handles};
use crate::io::Place;
use crate::kernel::{
    CopyRange, Errno, FileHandle, Filesystem, FopenFlags, INodeNo, InitFlags, KernelConfig, Lock, LockOwner,
    Notifier, OpenFlags, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyGetLk, ReplyIoctl, ReplyLseek, ReplyOpen, ReplySetLk, ReplyStatfs,
    ReplyWrite, ReplyXattr, Request, TimeOrNow, WriteFlags,
};
use crate::known::Known;
use crate::locks::FileLocks;
use crate::mount::MountOptions;
use crate::rename_race::RenameRaces;
use crate::resizes::Resizes;
use crate::ring_listener::Rings;
use crate::stale_retry::StaleRetries;
use firefly_types::key::KeyUsers;
use fs3_client::{Fs3, OpenMode};
use fs3ring::layout::Address;
use futures::future::BoxFuture;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Largest read or write, bytes: what this kernel's limit of pages per request allows, and one
/// read-ahead block.
const MOST_IO: u32 = 1 << 20;

/// Requests that the kernel may have on their way for read-ahead and asynchronous direct I/O.
const BACKGROUND: u16 = 128;

/// In the flags of an open: the kernel opens a program to run it (FMODE_EXEC).
const OPENED_TO_RUN: i32 = 0x20;

/// One mount's state, shared by its threads and the operations that run.
pub(crate) struct Core {
    pub(crate) fs: Arc<Fs3>,
    pub(crate) options: MountOptions,
    pub(crate) files: Files,
    pub(crate) dirs: Handles<Dir>,
    pub(crate) known: Known,
    pub(crate) locks: FileLocks,
    pub(crate) rename_races: RenameRaces,
    pub(crate) resizes: Resizes,
    pub(crate) stale_retries: StaleRetries,
    pub(crate) rings: Rings,
    /// Where a new process asks for this mount.
    pub(crate) door: OnceLock<Address>,
    runtime: tokio::runtime::Handle,
    notifier: OnceLock<Notifier>,
    running: AtomicUsize,
    changes: AtomicU64,
    maps_direct: AtomicBool,
    has_lists: AtomicBool,
}

impl Core {
    /// `has_locks`: the cluster has file locks.
    pub(crate) fn new(
        fs: Arc<Fs3>,
        runtime: tokio::runtime::Handle,
        options: MountOptions,
        has_locks: bool,
    ) -> Self {
        Self {
            locks: FileLocks::new(has_locks),
            fs,
            options,
            files: Files::default(),
            dirs: Handles::default(),
            known: Known::default(),
            rename_races: RenameRaces::default(),
            resizes: Resizes::default(),
            stale_retries: StaleRetries::default(),
            rings: Rings::default(),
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

    /// Counts the operation as running until it ends.
    fn counted(self: &Arc<Self>, operation: BoxFuture<'static, ()>) -> impl Future<Output = ()> + use<> {
        struct Running(Arc<Core>);
        impl Drop for Running {
            fn drop(&mut self) {
                self.0.running.fetch_sub(1, Ordering::AcqRel);
            }
        }
        self.running.fetch_add(1, Ordering::AcqRel);
        let running = Running(self.clone());
        async move {
            let _running = running;
            operation.await;
        }
    }

    /// As [`Core::run`], for what takes little time until it is answered or asks a server: begun here, so that no other thread
    /// has to wake up for it.
    pub(crate) fn run_here(self: &Arc<Self>, operation: impl Future<Output = ()> + Send + 'static) {
        fs3_client::spawn_eagerly(&self.runtime, Box::pin(self.counted(Box::pin(operation))));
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

/// Every request that changes something names its caller, so that the loss of a deferred change stops the right programs.
fn caller_thread(request: &Request) -> fs3_client::CallingThread {
    fs3_client::CallingThread(request.pid())
}

/// The file system as the kernel's requests call it.
pub(crate) struct MountFs(pub(crate) Arc<Core>);

impl MountFs {
    fn core(&self) -> Arc<Core> {
        self.0.clone()
    }
}

impl Filesystem for MountFs {
    fn init(&mut self, config: &mut KernelConfig) -> io::Result<()> {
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
        ];
        for flag in wanted {
            if config.add_capabilities(flag).is_err() {
                tracing::debug!(?flag, "the kernel does not support this FUSE capability");
            }
        }
        let maps_direct = config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok();
        self.0.maps_direct.store(maps_direct, Ordering::Relaxed);
        if self.0.locks.is_cluster_wide()
            && let Err(missing) =
                config.add_capabilities(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS)
        {
            tracing::warn!(
                ?missing,
                "the kernel does not forward file locks to FUSE; locks apply only on this node"
            );
        }
        // Without leases nobody would say that another node has changed a list.
        let mut lists = InitFlags::FUSE_DONT_MASK;
        // This flag implies `default_permissions`. Without it, the kernel passes ACLs through.
        lists.set(InitFlags::FUSE_POSIX_ACL, !self.0.fs.has_fixed_user());
        let has_lists = self.0.locks.is_cluster_wide() && config.add_capabilities(lists).is_ok();
        self.0.has_lists.store(has_lists, Ordering::Relaxed);
        config.set_max_write(MOST_IO);
        config.set_max_readahead(MOST_IO);
        config.set_max_background(BACKGROUND);
        Ok(())
    }

    fn fixed_owner(&self) -> Option<(u32, u32)> {
        match self.0.fs.grant()?.users {
            KeyUsers::One { uid, gid, .. } => Some((uid, gid)),
            KeyUsers::All | KeyUsers::SquashRoot => None,
        }
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (core, thread, name) = (self.core(), request.pid(), name.as_bytes().to_vec());
        self.0.run_here(async move { core.lookup(thread, parent.0, &name, reply).await });
    }

    fn on_directory_alias(&self, request: &Request, ino: INodeNo, reply: ReplyEmpty) {
        let (core, thread) = (self.core(), request.pid());
        self.0.run(async move {
            core.rename_races.wait_for_invalidation(thread, ino.0).await;
            reply.error(core.stale_retries.alias_used(thread));
        });
    }

    // Lookups are not counted: inode numbers are the cluster's own and are never reused, and where the kernel forgets only some
    // of them, which is rare, a file is read once more.
    fn forget(&self, _request: &Request, ino: INodeNo, _nlookup: u64) {
        self.0.known.pages.forget(ino.0);
    }

    fn getattr(&self, request: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let (core, caller) = (self.core(), Caller::of(request));
        self.0.run_here(async move { core.getattr(caller, ino.0, fh.map(|fh| fh.0), reply).await });
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        fh: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let time = |time| match time {
            TimeOrNow::Now => fs3_client::SetTime::Now,
            TimeOrNow::SpecificTime(at) => fs3_client::SetTime::At(crate::attr::wire_time(at)),
        };
        let change = fs3_client::SetAttr {
            mode: mode.map(|mode| mode & 0o7777),
            uid,
            gid,
            length: size,
            atime: atime.map(time),
            mtime: mtime.map(time),
            opened: fh.and_then(|fh| self.0.files.get(fh.0)).is_some_and(|file| file.writable()),
        };
        let (core, caller) = (self.core(), Caller::of(request));
        self.0.run_here(
            caller_thread(request).run(async move { core.setattr(caller, ino.0, change, reply).await }),
        );
    }

    fn access(&self, request: &Request, ino: INodeNo, rights: u8, reply: ReplyEmpty) {
        let (core, caller) = (self.core(), Caller::of(request));
        self.0.run_here(async move {
            match core.check_access(caller, ino.0, rights).await {
                Ok(()) => reply.ok(),
                Err(errno) => reply.error(errno),
            }
        });
    }

    fn readlink(&self, _request: &Request, ino: INodeNo, reply: ReplyData) {
        let core = self.core();
        self.0.run_here(async move { core.readlink(ino.0, reply).await });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        reply: ReplyEntry,
    ) {
        let Some(kind) = crate::attr::kind_of_mode(mode) else { return reply.error(Errno::EINVAL) };
        let node = fs3_client::NewNode { kind, mode: mode & 0o7777, symlink: Vec::new(), rdev };
        let (core, caller, name) =
            (self.core(), Caller::of(request).with_umask(umask), name.as_bytes().to_vec());
        self.0.run_here(
            caller_thread(request).run(async move { core.make(caller, parent.0, &name, node, reply).await }),
        );
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        reply: ReplyEntry,
    ) {
        let kind = fs3_client::InodeKind::Directory;
        let node = fs3_client::NewNode { kind, mode: mode & 0o7777, ..Default::default() };
        let (core, caller, name) =
            (self.core(), Caller::of(request).with_umask(umask), name.as_bytes().to_vec());
        self.0.run_here(
            caller_thread(request).run(async move { core.make(caller, parent.0, &name, node, reply).await }),
        );
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (core, caller, name) = (self.core(), Caller::of(request), name.as_bytes().to_vec());
        self.0.run_here(
            caller_thread(request)
                .run(async move { core.unlink(caller, parent.0, &name, false, reply).await }),
        );
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (core, caller, name) = (self.core(), Caller::of(request), name.as_bytes().to_vec());
        self.0.run_here(
            caller_thread(request)
                .run(async move { core.unlink(caller, parent.0, &name, true, reply).await }),
        );
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        reply: ReplyEntry,
    ) {
        let symlink = target.as_os_str().as_bytes().to_vec();
        let kind = fs3_client::InodeKind::Symlink;
        let node = fs3_client::NewNode { kind, mode: 0o777, symlink, rdev: 0 };
        let (core, caller, name) = (self.core(), Caller::of(request), link_name.as_bytes().to_vec());
        self.0.run_here(
            caller_thread(request).run(async move { core.make(caller, parent.0, &name, node, reply).await }),
        );
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        let (core, caller) = (self.core(), Caller::of(request));
        let (from, to) = (name.as_bytes().to_vec(), newname.as_bytes().to_vec());
        self.0.run_here(caller_thread(request).run(async move {
            core.rename(caller, (parent.0, &from), (newparent.0, &to), flags.bits(), reply).await;
        }));
    }

    fn link(&self, request: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let (core, caller, name) = (self.core(), Caller::of(request), newname.as_bytes().to_vec());
        self.0.run_here(
            caller_thread(request)
                .run(async move { core.link(caller, ino.0, newparent.0, &name, reply).await }),
        );
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let (core, caller) = (self.core(), Caller::of(request));
        self.0.run_here(
            caller_thread(request).run(async move { core.open(caller, ino.0, flags.0, reply).await }),
        );
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let (core, caller, name) =
            (self.core(), Caller::of(request).with_umask(umask), name.as_bytes().to_vec());
        self.0.run_here(
            caller_thread(request)
                .run(async move { core.create(caller, parent.0, &name, mode & 0o7777, flags, reply).await }),
        );
    }

    fn read(
        &self,
        _request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Some(file) = self.0.files.get(fh.0) else { return reply.error(Errno::EBADF) };
        let direct = flags.0 & libc::O_DIRECT != 0;
        let core = self.core();
        self.0.run_here(async move {
            if !core.locks_are_valid(ino.0, fh.0).await {
                return reply.error(Errno::EIO);
            }
            core.read(&file, offset, size, direct, reply).await;
        });
    }

    fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let Some(file) = self.0.files.get(fh.0) else { return reply.error(Errno::EBADF) };
        self.0.known.pages.extended(ino.0, offset.saturating_add(data.len() as u64));
        // Pages of shared mappings come with whatever handle the kernel found.
        let from_mapping = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let flags = if from_mapping { 0 } else { flags.0 };
        // The kernel says so with every write of an ordinary user.
        let kill = write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID)
            && crate::io::without_privilege(file.mode()).is_some();
        let durability = crate::io::durability(flags);
        // The kernel's offset is the end that it knows of; the file's may have moved.
        let append = flags & libc::O_APPEND != 0;
        let caller = Caller::of(request);
        let buffered = !kill
            && !caller.is_alias()
            && durability == fs3_client::Durability::Buffered
            && self.0.locks.unconfirmed_session(ino.0, fh.0).is_none();
        if buffered {
            let _writing = self.0.changing(ino.0);
            let write = || if append { file.try_append(data) } else { file.try_write_at(offset, data) };
            match caller_thread(request).call(write) {
                Some(Ok(())) => return reply.written(data.len() as u32),
                Some(Err(error)) => return reply.error(crate::attr::errno(&error)),
                None => {}
            }
        }
        let (core, data) = (self.core(), data.to_vec());
        let place = if append { Place::End } else { Place::At(offset) };
        self.0.run(caller_thread(request).run(async move {
            if !core.locks_are_valid(ino.0, fh.0).await {
                return reply.error(Errno::EIO);
            }
            core.write(caller, ino.0, &file, place, &data, durability, kill, reply).await;
        }));
    }

    fn flush(&self, _request: &Request, _ino: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        let Some(file) = self.0.files.get(fh.0) else { return reply.error(Errno::EBADF) };
        let core = self.core();
        self.0.run_here(async move { core.flush(&file, owner, reply).await });
    }

    fn release(
        &self,
        _request: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let Some(file) = self.0.files.remove(fh.0) else { return reply.error(Errno::EBADF) };
        let core = self.core();
        self.0.run_here(async move { core.release(fh, &file, reply).await });
    }

    fn fsync(&self, _request: &Request, _ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        let Some(file) = self.0.files.get(fh.0) else { return reply.error(Errno::EBADF) };
        self.0.run(async move {
            let synced = if datasync { file.fdatasync().await } else { file.fsync().await };
            crate::io::answer_open(synced, reply);
        });
    }

    fn opendir(&self, request: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let (core, caller) = (self.core(), Caller::of(request));
        self.0.run_here(async move {
            if core.checks_permissions()
                && let Err(errno) = core.check_access(caller, ino.0, libc::R_OK as u8).await
            {
                return reply.error(errno);
            }
            let dir = Dir { id: ino.0, listed: tokio::sync::Mutex::default() };
            reply.opened(FileHandle(core.dirs.add(dir)), FopenFlags::empty());
        });
    }

    fn readdir(&self, _request: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let Some(dir) = self.0.dirs.get(fh.0) else { return reply.error(Errno::EBADF) };
        let core = self.core();
        self.0.run_here(async move { core.readdir(&dir, offset, reply).await });
    }

    fn readdirplus(
        &self,
        _request: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let Some(dir) = self.0.dirs.get(fh.0) else { return reply.error(Errno::EBADF) };
        let core = self.core();
        self.0.run_here(async move { core.readdirplus(&dir, offset, reply).await });
    }

    fn releasedir(
        &self,
        _request: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.0.dirs.remove(fh.0);
        reply.ok();
    }

    fn fsyncdir(
        &self,
        request: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let core = self.core();
        self.0.run(
            caller_thread(request)
                .run(async move { crate::io::answer_open(core.fs.sync_directories().await, reply) }),
        );
    }

    fn statfs(&self, _request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let core = self.core();
        self.0.run(async move { core.statfs(ino.0, reply).await });
    }

    fn setxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        reply: ReplyEmpty,
    ) {
        let (core, caller) = (self.core(), Caller::of(request));
        let (name, value) = (name.as_bytes().to_vec(), value.to_vec());
        self.0.run(
            caller_thread(request)
                .run(async move { core.setxattr(caller, ino.0, &name, &value, flags as u32, reply).await }),
        );
    }

    fn getxattr(&self, request: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        if self.0.has_no_xattr(ino.0, name.as_bytes()) {
            // Asked for before many a write or look: answered without asking the server.
            return reply.error(Errno::ENODATA);
        }
        let (core, caller, name) = (self.core(), Caller::of(request), name.as_bytes().to_vec());
        self.0.run(async move { core.getxattr(caller, ino.0, &name, size, reply).await });
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let (core, caller) = (self.core(), Caller::of(request));
        self.0.run(async move { core.listxattr(caller, ino.0, size, reply).await });
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (core, caller, name) = (self.core(), Caller::of(request), name.as_bytes().to_vec());
        self.0.run(
            caller_thread(request).run(async move { core.removexattr(caller, ino.0, &name, reply).await }),
        );
    }

    fn getlk(&self, _request: &Request, ino: INodeNo, _fh: FileHandle, lock: Lock, reply: ReplyGetLk) {
        let core = self.core();
        self.0.run(async move { core.getlk(ino, lock, reply).await });
    }

    fn setlk(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock: Lock,
        wait: bool,
        reply: ReplySetLk,
    ) {
        let (core, request) = (self.core(), request.clone());
        self.0.run(async move { core.setlk(request, ino, fh, lock, wait, reply).await });
    }

    fn fallocate(
        &self,
        request: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let Some(file) = self.0.files.get(fh.0) else { return reply.error(Errno::EBADF) };
        let (core, caller) = (self.core(), Caller::of(request));
        self.0.run(
            caller_thread(request)
                .run(async move { core.fallocate(caller, ino.0, &file, offset, length, mode, reply).await }),
        );
    }

    fn ioctl(
        &self,
        _request: &Request,
        fh: Option<FileHandle>,
        command: u32,
        data: &[u8],
        reply: ReplyIoctl,
    ) {
        let answer = match self.0.door.get() {
            Some(door) if command == crate::handover::ADDRESS_IOCTL => Ok(door.encode().to_vec()),
            _ => self.0.ring_ioctl(fh, command, data),
        };
        match answer {
            Ok(answer) => reply.data(&answer),
            Err(errno) => reply.error(errno),
        }
    }

    fn lseek(
        &self,
        _request: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let Some(file) = self.0.files.get(fh.0) else { return reply.error(Errno::EBADF) };
        self.0.run(async move { crate::io::lseek(&file, offset, whence, reply).await });
    }

    fn copy_file_range(&self, request: &Request, range: CopyRange, reply: ReplyWrite) {
        let (Some(from), Some(to)) = (self.0.files.get(range.from.0), self.0.files.get(range.to.0)) else {
            return reply.error(Errno::EBADF);
        };
        if range.offset != range.offset_to || range.ino.unalias().is_some() {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let core = self.core();
        self.0.run(caller_thread(request).run(async move {
            if !core.locks_are_valid(range.ino.0, range.to.0).await {
                return reply.error(Errno::EIO);
            }
            core.copy_range(&from, &to, range, reply).await;
        }));
    }
}
