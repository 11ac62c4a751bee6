//! The threads of a process, with their system calls and files. Reading these does not disturb the process.

use super::super::processes::{inner_id, value_of};
use firefly_proto::scheduler::{self as wire, ProcessState};
use firefly_types::procfs;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const MAX_THREADS: usize = 4_096;
const MAX_PATH_BYTES: usize = 4_096;

/// The meaning of a system call's arguments.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// The first is a file descriptor.
    Descriptor,
    /// The first is a path.
    #[cfg_attr(
        not(target_arch = "x86_64"),
        allow(dead_code, reason = "AArch64 has only the calls with a directory")
    )]
    Path,
    /// The first is a directory, and the second a path.
    PathAt,
    /// It names no file, and the kernel continues it unnoticed after a debugger's interruption.
    Restartable,
    Other,
}

macro_rules! calls {
    ($($kind:ident: $($name:ident)*;)*) => { &[$($((libc::$name, stringify!($name), Kind::$kind),)*)*] };
}

/// The calls in which programs wait. Others are shown by their number.
const CALLS: &[(libc::c_long, &str, Kind)] = calls! {
    Descriptor: SYS_read SYS_write SYS_pread64 SYS_pwrite64 SYS_readv SYS_writev SYS_preadv SYS_pwritev SYS_preadv2
        SYS_pwritev2 SYS_fsync SYS_fdatasync SYS_flock SYS_fcntl SYS_fstat SYS_fstatfs SYS_getdents64 SYS_ftruncate
        SYS_fallocate SYS_lseek SYS_copy_file_range SYS_splice SYS_syncfs;
    PathAt: SYS_openat SYS_openat2 SYS_newfstatat SYS_statx SYS_faccessat SYS_faccessat2 SYS_mkdirat SYS_unlinkat
        SYS_renameat2 SYS_readlinkat;
    Path: SYS_execve SYS_chdir SYS_statfs SYS_truncate;
    Restartable: SYS_futex SYS_nanosleep SYS_clock_nanosleep SYS_ppoll SYS_pselect6 SYS_wait4 SYS_waitid
        SYS_sched_yield SYS_restart_syscall SYS_rt_sigsuspend;
    Other: SYS_ioctl SYS_close SYS_epoll_pwait SYS_recvfrom SYS_recvmsg SYS_sendto SYS_sendmsg SYS_accept SYS_accept4
        SYS_connect SYS_rt_sigtimedwait SYS_semtimedop SYS_io_uring_enter SYS_io_getevents SYS_mmap SYS_munmap
        SYS_madvise SYS_msync SYS_clone SYS_clone3 SYS_exit_group;
};
#[cfg(target_arch = "x86_64")]
const LEGACY_CALLS: &[(libc::c_long, &str, Kind)] = calls! {
    Path: SYS_open SYS_stat SYS_lstat SYS_access SYS_mkdir SYS_rmdir SYS_unlink SYS_rename SYS_readlink;
    Descriptor: SYS_sendfile;
    Restartable: SYS_poll SYS_select SYS_pause;
    Other: SYS_epoll_wait SYS_vfork;
};
#[cfg(not(target_arch = "x86_64"))]
const LEGACY_CALLS: &[(libc::c_long, &str, Kind)] = &[];

/// A Python frame, and whether native code has called it.
pub(super) type PythonFrame = (wire::Frame, bool);

#[derive(Default)]
pub(super) struct Thread {
    /// Without frames.
    pub(super) report: wire::ThreadStack,
    /// Its ID as its own process sees it.
    pub(super) inner_id: u32,
    pub(super) python: Vec<PythonFrame>,
    pub(super) native: Vec<wire::Frame>,
    call: Option<(Kind, [u64; 2])>,
}

/// The numbers in `/proc/PID/task/TID/syscall`: the call and its six arguments or else -1, then the stack pointer and
/// the program counter. A running thread has none.
pub(super) fn call_registers(pid: u32, tid: u32) -> Option<(libc::c_long, Vec<u64>)> {
    let text = procfs::read(&format!("/proc/{pid}/task/{tid}/syscall")).ok()?;
    let mut words = text.split_whitespace();
    let number = words.next()?.parse().ok()?;
    Some((number, words.map_while(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok()).collect()))
}

/// The main thread is first.
pub(super) fn of_process(pid: u32) -> Vec<Thread> {
    let entries = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().take(MAX_THREADS);
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut threads: Vec<_> = ids.filter_map(|tid| Thread::read(pid, tid)).collect();
    threads.sort_by_key(|thread| (thread.report.tid != pid, thread.report.tid));
    threads
}

impl Thread {
    pub(super) fn read(pid: u32, tid: u32) -> Option<Self> {
        let read = |name: &str| procfs::read(&format!("/proc/{pid}/task/{tid}/{name}")).ok();
        let status = read("status")?;
        let state = match value_of(&status, "State")?.chars().next()? {
            'R' => ProcessState::Running,
            'T' | 't' => ProcessState::Stopped,
            'D' => ProcessState::InKernel,
            _ => ProcessState::Sleeping,
        };
        let name = value_of(&status, "Name")?.into();
        let report = wire::ThreadStack { tid, name, state: state.into(), ..wire::ThreadStack::default() };
        let mut thread = Self { report, inner_id: inner_id(&status).unwrap_or(tid), ..Self::default() };
        // A stopped thread shows the call that the signal has interrupted, but does not wait in it.
        if matches!(state, ProcessState::Sleeping | ProcessState::InKernel) {
            thread.report.kernel_function = read("wchan").filter(|name| name != "0").unwrap_or_default();
            if let Some((number, registers)) = call_registers(pid, tid).filter(|(number, _)| *number >= 0) {
                let known = CALLS.iter().chain(LEGACY_CALLS).find(|(known, ..)| *known == number);
                thread.report.system_call = known.map_or_else(
                    || format!("system call {number}"),
                    |(_, name, _)| name["SYS_".len()..].into(),
                );
                thread.call = known.map(|(.., kind)| *kind).zip(registers.first_chunk().copied());
            }
        }
        Some(thread)
    }

    /// Finds the path of the file that the thread waits for. Pipes and sockets have none.
    pub(super) fn find_file(&mut self, pid: u32, memory: &File) {
        let link = |fd: u64| match fd as i32 {
            libc::AT_FDCWD => fs::read_link(format!("/proc/{pid}/cwd")).ok(),
            fd => fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok(),
        };
        let path = |directory, address| {
            let mut bytes = [0; MAX_PATH_BYTES];
            let length = memory.read_at(&mut bytes, address).ok()?;
            let name = std::ffi::CStr::from_bytes_until_nul(&bytes[..length]).ok()?.to_string_lossy();
            Some(link(directory).unwrap_or_default().join(&*name).components().collect::<PathBuf>())
        };
        let file = match self.call {
            Some((Kind::Descriptor, [fd, _])) => link(fd),
            Some((Kind::Path, [address, _])) => path(libc::AT_FDCWD as u64, address),
            Some((Kind::PathAt, [directory, address])) => path(directory, address),
            _ => None,
        };
        self.report.file =
            file.filter(|file| file.is_absolute()).unwrap_or_default().to_string_lossy().into();
    }

    /// Whether a debugger can interrupt the thread without effect. A FUSE read or `epoll_wait` would fail with `EINTR`.
    pub(super) fn can_be_interrupted(&self) -> bool {
        match self.report.state() {
            ProcessState::Running | ProcessState::Stopped => true,
            ProcessState::Sleeping => self.call.is_some_and(|(kind, _)| kind == Kind::Restartable),
            _ => false,
        }
    }

    /// Whether the thread is worth showing without its native frames. The pools of libraries are not.
    pub(super) fn is_notable(&self, pid: u32) -> bool {
        self.report.tid == pid
            || !self.python.is_empty()
            || !self.report.file.is_empty()
            || self.report.state() == ProcessState::InKernel
    }
}
