//! The few system calls that need `unsafe`, each behind a safe function, and /proc.

use firefly_types::clock;
pub(crate) use firefly_types::clock::unix_ms;
use firefly_types::procfs::{StatFields, read_stat};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

/// A process that can be told from a later one with the same id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    /// Field 22 of /proc/pid/stat: ticks since boot.
    pub(crate) start: u64,
}

/// Time since boot, suspend included.
pub(crate) fn boottime() -> Duration {
    Duration::from_nanos(clock::boottime().0)
}

/// Tells this start of the machine from others.
pub(crate) fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Takes the exclusive lock of `path`, or `None` if somebody holds it.
pub(crate) fn lock(path: &Path) -> io::Result<Option<File>> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(e) if e == rustix::io::Errno::WOULDBLOCK => Ok(None),
        Err(e) => Err(e.into()),
    }
}

/// Start time of a process, in ticks since boot.
pub(crate) fn start_time(pid: i32) -> Option<u64> {
    StatFields::of(&read_stat(pid)?)?.get(22)
}

/// The process `pid` as it is now.
pub(crate) fn identify(pid: i32) -> Process {
    Process { pid, start: start_time(pid).unwrap_or(0) }
}

/// Whether this very process (not a later one with its id) exists.
pub(crate) fn exists(process: Process) -> bool {
    process.pid > 0 && process.start != 0 && start_time(process.pid) == Some(process.start)
}

/// Signals one process, if it is still the one meant.
pub(crate) fn signal(process: Process, signal: Signal) {
    if exists(process)
        && let Some(pid) = Pid::from_raw(process.pid)
    {
        let _ = kill_process(pid, signal);
    }
}

/// Signals the process group that `leader` leads or led. The group outlives its leader, and while
/// it exists its id is given to no new process.
pub(crate) fn signal_group(leader: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(leader).filter(|_| leader > 1) {
        let _ = kill_process_group(pid, signal);
    }
}

/// Children of the calling process, including those that it reaps for others.
pub(crate) fn children() -> Vec<i32> {
    children_of(std::process::id().cast_signed())
}

/// Children of a process's first thread.
pub(crate) fn children_of(pid: i32) -> Vec<i32> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    text.split_whitespace().filter_map(|p| p.parse().ok()).collect()
}

/// Children of a process, their children, and so on.
pub(crate) fn descendants(pid: u32) -> Vec<u32> {
    let mut found = vec![pid];
    let mut next = 0;
    while let Some(parent) = found.get(next).copied() {
        next += 1;
        // Each thread has children of its own.
        let Ok(threads) = std::fs::read_dir(format!("/proc/{parent}/task")) else { continue };
        for thread in threads.flatten() {
            let text = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            found.extend(text.split_whitespace().filter_map(|p| p.parse::<u32>().ok()));
        }
    }
    found.split_off(1)
}

/// A descriptor that becomes readable when one of `signals` arrives; they are blocked otherwise.
pub(crate) fn signal_fd(signals: &[i32]) -> io::Result<OwnedFd> {
    // SAFETY: `set` is initialised by sigemptyset before any other use; all pointers are to locals
    // that live across the calls; the descriptor returned is owned by nobody else.
    unsafe {
        let mut set = std::mem::zeroed::<libc::sigset_t>();
        libc::sigemptyset(&raw mut set);
        for signal in signals {
            libc::sigaddset(&raw mut set, *signal);
        }
        if libc::sigprocmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()) != 0 {
            return Err(io::Error::last_os_error());
        }
        let fd = libc::signalfd(-1, &raw const set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK);
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(OwnedFd::from_raw_fd(fd))
    }
}

/// Next signal from a [`signal_fd`].
pub(crate) fn next_signal(fd: &OwnedFd) -> Option<i32> {
    let mut info = [0u8; size_of::<libc::signalfd_siginfo>()];
    let n = rustix::io::read(fd, &mut info).ok()?;
    // `ssi_signo` is the first field, a u32.
    (n == info.len()).then(|| i32::from_ne_bytes([info[0], info[1], info[2], info[3]]))
}

/// Makes reads of `fd` return at once.
pub(crate) fn set_nonblocking(fd: &impl AsFd) -> io::Result<()> {
    Ok(rustix::io::ioctl_fionbio(fd, true)?)
}

/// Whom a rank runs as.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Credentials {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
}

/// Turns the freshly forked child into what a rank starts from. Runs between fork and exec: only
/// system calls, no allocation.
pub(crate) fn become_rank(credentials: Option<&Credentials>, directory: &std::ffi::CStr) -> io::Result<()> {
    fn check(result: libc::c_int) -> io::Result<()> {
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
    // No work for a job may inherit the agent's protection from the OOM killer.
    crate::oom::raise_own_score(1);
    // SAFETY: plain system calls on this process; every pointer is to a live local or to memory
    // borrowed for the call. All of them are async-signal-safe.
    unsafe {
        let mut none = std::mem::zeroed::<libc::sigset_t>();
        libc::sigemptyset(&raw mut none);
        check(libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut()))?;
        // What started the cluster may ignore some (nohup, a shell's background, perf), and a script cannot trap those.
        for number in 1..=libc::SIGSYS {
            libc::signal(number, libc::SIG_DFL);
        }
        if libc::setsid() < 0 {
            return Err(io::Error::last_os_error());
        }
        // RDMA registers memory: unlimited if we may, else as much as we may. Best effort.
        raise_limit(libc::RLIMIT_MEMLOCK, libc::RLIM_INFINITY);
        raise_limit(libc::RLIMIT_NOFILE, 1 << 20);
        credentials.map_or(Ok(()), become_user)?;
        check(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))?;
        // After the change of user, which clears it. If the shim is killed, so is the rank.
        check(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0))?;
        check(libc::chdir(directory.as_ptr()))
    }
}

/// Shows the calling process, and all that it starts, a folder as `/tmp`. Between fork and exec: only system calls.
pub(crate) fn show_as_tmp(folder: &std::ffi::CStr) -> io::Result<()> {
    let check = |result: libc::c_int| if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) };
    let none = std::ptr::null();
    // SAFETY: system calls on constants, on texts that live as long as the calls, and on pointers that may be null.
    unsafe {
        check(libc::unshare(libc::CLONE_NEWNS))?;
        // What is mounted on the node later shows here, too; what is mounted here shows nowhere else.
        check(libc::mount(none, c"/".as_ptr(), none, libc::MS_REC | libc::MS_SLAVE, none.cast()))?;
        check(libc::mount(folder.as_ptr(), c"/tmp".as_ptr(), none, libc::MS_BIND, none.cast()))
    }
}

/// Processor time of all children that have ended, with theirs, and the most memory that one had.
pub(crate) fn used_by_children() -> (u64, u64) {
    // SAFETY: the call fills in a local.
    let usage = unsafe {
        let mut usage = std::mem::zeroed::<libc::rusage>();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    let ms = |t: libc::timeval| u64::try_from(t.tv_sec * 1_000 + t.tv_usec / 1_000).unwrap_or(0);
    (ms(usage.ru_utime) + ms(usage.ru_stime), u64::try_from(usage.ru_maxrss).unwrap_or(0) * 1024)
}

/// Processor time and memory of processes now, which have all been started by `root` or by one of them. What has ended
/// counts as far as its parent has taken note of it; memory that several share counts for each.
pub(crate) fn used_below(root: u32, processes: &[u32]) -> (u64, u64) {
    // SAFETY: both calls only return numbers.
    let (ticks_per_s, page) =
        unsafe { (libc::sysconf(libc::_SC_CLK_TCK), libc::sysconf(libc::_SC_PAGESIZE)) };
    let (tick_ms, page) =
        (1_000 / u64::try_from(ticks_per_s).unwrap_or(100).max(1), u64::try_from(page).unwrap_or(4096));
    let (mut ticks, mut pages) = (0, 0);
    for pid in processes.iter().chain([&root]) {
        let stat = read_stat(pid).unwrap_or_default();
        let Some(fields) = StatFields::of(&stat) else { continue };
        let field = |number| fields.get(number).unwrap_or(0);
        ticks += field(16) + field(17);
        if *pid != root {
            ticks += field(14) + field(15);
            pages += field(24);
        }
    }
    (ticks * tick_ms, pages * page)
}

/// Makes this process the user's for good. Safe between fork and exec.
pub(crate) fn become_user(who: &Credentials) -> io::Result<()> {
    let check = |result: libc::c_int| if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) };
    // SAFETY: system calls on numbers, and on a list that lives as long as the call.
    unsafe {
        check(libc::setgroups(who.groups.len(), who.groups.as_ptr()))?;
        check(libc::setresgid(who.gid, who.gid, who.gid))?;
        check(libc::setresuid(who.uid, who.uid, who.uid))
    }
}

/// Gives the calling thread, and it alone, the rights of a user. The real and saved user IDs stay root's, or else the
/// user could signal the whole process through this thread.
pub(crate) fn become_user_here(who: &Credentials) -> io::Result<()> {
    let check = |result: libc::c_long| if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) };
    let (uid, gid) = (who.uid, who.gid);
    // SAFETY: system calls on numbers, and on a list that lives as long as the call. The library's own functions
    // would change every thread.
    unsafe {
        check(libc::syscall(libc::SYS_setgroups, who.groups.len(), who.groups.as_ptr()))?;
        check(libc::syscall(libc::SYS_setresgid, gid, gid, gid))?;
        check(libc::syscall(libc::SYS_setresuid, libc::uid_t::MAX, uid, libc::uid_t::MAX))
    }
}

/// A terminal of rows and columns, for a user: our end, and the program's.
pub(crate) fn open_terminal(size: (u32, u32), uid: Option<u32>) -> io::Result<(OwnedFd, OwnedFd)> {
    let (mut ours, mut theirs) = (-1, -1);
    // SAFETY: both descriptors are written to locals and owned from then on; the other arguments may be null.
    let (ours, theirs) = unsafe {
        let null = std::ptr::null_mut();
        if libc::openpty(&raw mut ours, &raw mut theirs, null, null.cast(), null.cast()) != 0 {
            return Err(io::Error::last_os_error());
        }
        (OwnedFd::from_raw_fd(ours), OwnedFd::from_raw_fd(theirs))
    };
    for fd in [&ours, &theirs] {
        rustix::io::fcntl_setfd(fd, rustix::io::FdFlags::CLOEXEC)?;
    }
    std::os::unix::fs::fchown(&theirs, uid, None)?;
    set_terminal_size(ours.as_raw_fd(), size.0, size.1);
    Ok((ours, theirs))
}

pub(crate) fn set_terminal_size(fd: RawFd, rows: u32, columns: u32) {
    let number = |n: u32| u16::try_from(n).unwrap_or(u16::MAX);
    let size = libc::winsize { ws_row: number(rows), ws_col: number(columns), ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the call reads a local. Programs live with a size that is wrong.
    unsafe { libc::ioctl(fd, libc::TIOCSWINSZ, &raw const size) };
}

/// Makes standard input the terminal that signals the process's session. Between fork and exec.
pub(crate) fn take_terminal() -> io::Result<()> {
    // SAFETY: a system call on numbers.
    let result = unsafe { libc::ioctl(libc::STDIN_FILENO, libc::TIOCSCTTY, 0) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// # Safety
/// Only system calls on locals; callable anywhere.
unsafe fn raise_limit(resource: libc::__rlimit_resource_t, wanted: libc::rlim_t) {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` and `raised` are live locals.
    unsafe {
        if libc::getrlimit(resource, &raw mut limit) != 0 {
            return;
        }
        let raised = libc::rlimit { rlim_cur: wanted, rlim_max: wanted.max(limit.rlim_max) };
        if libc::setrlimit(resource, &raw const raised) != 0 {
            let most = libc::rlimit { rlim_cur: limit.rlim_max.min(wanted), rlim_max: limit.rlim_max };
            libc::setrlimit(resource, &raw const most);
        }
    }
}

/// Home folder of a user, by the system's name service.
pub(crate) fn home_of(uid: u32) -> Option<String> {
    Some(firefly_types::account::name_and_home(uid)?.1)
}

/// Ends this process by a signal, as if nobody had listened for it. Returns only if that does not end processes.
pub(crate) fn end_by(signal: i32) {
    // SAFETY: system calls on numbers.
    unsafe {
        // It was the program before us that has something to look at.
        libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0);
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}

/// Kills a process if it is in a group of the kernel's whose name ends so.
pub(crate) fn kill_in_group(pid: i32, group: &Path) {
    let is_in = |text: &str| text.lines().any(|line| Path::new(line).ends_with(group));
    kill_if(pid, || std::fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|text| is_in(&text)));
}

/// Kills a process if `is_meant` then: its id may belong to somebody else by now. Returns whether it did.
fn kill_if(pid: i32, is_meant: impl FnOnce() -> bool) -> bool {
    let Some(raw) = Pid::from_raw(pid).filter(|_| pid > 1) else { return false };
    // The pidfd is opened before the check: what is checked is what is signalled.
    let Ok(fd) = rustix::process::pidfd_open(raw, rustix::process::PidfdFlags::empty()) else { return false };
    is_meant() && rustix::process::pidfd_send_signal(&fd, Signal::KILL).is_ok()
}

/// Kills every process whose `file` in /proc matches. Selects by content, because process ids may belong to somebody
/// else by now.
pub(crate) fn kill_matching(file: &str, matches: impl Fn(&[u8]) -> bool) {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in entries.filter_map(|e| e.file_name().to_str()?.parse::<i32>().ok()) {
        kill_if(pid, || std::fs::read(format!("/proc/{pid}/{file}")).is_ok_and(|content| matches(&content)));
    }
}

/// Whether systemd, if it runs the machine, is shutting it down.
pub(crate) fn is_shutting_down() -> bool {
    let asked = std::process::Command::new("systemctl").arg("is-system-running").output();
    asked.is_ok_and(|answer| answer.stdout.trim_ascii() == b"stopping")
}
