//! The mount as a process of its own, seen from the command line: start it, wait until it serves,
//! read its counters, take it down.

use crate::users::{User, real_path, users};
use anyhow::{Context as _, Result, bail};
use firefly_context::process::{ProcessRecord, detached, signal, start_ticks, wait_gone};
use firefly_context::{Origin, SOURCE_PREFIX, StateDir};
use firefly_metrics::Histogram;
use firefly_mountinfo::MountEntry;
use firefly_types::atomic_file::{self, Durability, Mode};
use firefly_types::{ByteSize, Span};
use serde::{Deserialize, Serialize};
use std::ffi::CString;
use std::fs;
use std::num::NonZeroU32;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// What programs may do on a mount, and what it keeps.
#[derive(clap::Args, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct How {
    /// Mount read-only
    #[arg(long)]
    pub read_only: bool,
    /// Do not allow executing programs from the mount
    #[arg(long)]
    pub no_exec: bool,
    /// Update a file's access time on the first read after a change, and otherwise once a day
    #[arg(long)]
    pub relatime: bool,
    /// Do not wait in close() until the file is durable. It becomes durable at fsync() or within a few seconds,
    /// as on a local disk
    #[arg(long)]
    pub relaxed_close: bool,
    /// Memory for cached attributes, directory listings and small files [default: 1/32 of the memory, from 128MiB to 2GiB]
    #[arg(long, value_name = "SIZE")]
    pub metadata_cache: Option<ByteSize>,
    /// Fail a call after it has waited this long for an unavailable cluster [default: wait without a limit]
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    pub timeout: Option<NonZeroU32>,
    /// With a user's key or token: let every local user act as that user
    #[arg(long)]
    pub allow_other: bool,
    /// With a user's key or token: the only local user besides root who may use the mount [default: the owner of the
    /// credential's file, or else the user of sudo, or else the key's UID]
    #[arg(long, value_name = "UID", conflicts_with = "allow_other")]
    pub allow_uid: Option<u32>,
    /// Replace the existing mount, as `ff fs remount` does
    #[arg(long, hide = true)]
    pub replace: bool,
    /// Ask the existing mount's process for a live handover, if it supports one
    #[arg(long, hide = true, requires = "replace")]
    pub take_over: bool,
    /// Start a watchdog. The value counts the recent restarts; unless it is 0, only a dead mount is replaced
    #[arg(long, hide = true)]
    pub restarts: Option<u32>,
}

/// The timeout in seconds.
pub(crate) fn parse_timeout(text: &str) -> Result<NonZeroU32, String> {
    whole_seconds(text.parse()?).ok_or(
        "expected a whole number of seconds, at least 1s; omit the option to wait without a limit".into(),
    )
}

fn whole_seconds(Span(time): Span) -> Option<NonZeroU32> {
    NonZeroU32::new(time.as_secs().try_into().ok()?).filter(|_| time.subsec_millis() == 0)
}

impl How {
    /// The same options for a mount that is restarted when its process dies.
    #[must_use]
    pub fn with_watchdog(self) -> Self {
        Self { restarts: Some(0), ..self }
    }

    pub(crate) fn arguments(mut self) -> Vec<String> {
        let flags = self.flags().into_iter().filter(|(_, is_set)| **is_set);
        let mut arguments: Vec<String> = flags.map(|(flag, _)| flag.into()).collect();
        arguments.extend(self.metadata_cache.map(|size| format!("--metadata-cache={}B", size.0)));
        arguments.extend(self.timeout.map(|seconds| format!("--timeout={seconds}s")));
        arguments.extend(self.allow_uid.map(|uid| format!("--allow-uid={uid}")));
        arguments.extend(self.restarts.map(|count| format!("--restarts={count}")));
        arguments
    }

    fn flags(&mut self) -> [(&'static str, &mut bool); 7] {
        let Self { read_only, no_exec, relatime, relaxed_close, allow_other, replace, take_over, .. } = self;
        [
            ("--read-only", read_only),
            ("--no-exec", no_exec),
            ("--relatime", relatime),
            ("--relaxed-close", relaxed_close),
            ("--allow-other", allow_other),
            ("--replace", replace),
            ("--take-over", take_over),
        ]
    }

    /// What a process that serves a mount was started with.
    pub(crate) fn of(process: &ProcessRecord) -> Result<Self> {
        let line = fs::read(format!("/proc/{}/cmdline", process.pid))
            .with_context(|| format!("the process of the mount on {} has exited", process.address))?;
        let mut how = Self::default();
        for (flag, is_set) in how.flags() {
            *is_set = line.split(|byte| *byte == 0).any(|word| word == flag.as_bytes());
        }
        // The value follows the flag after `=` or as the next argument.
        let value = |flag: &[u8]| {
            let mut words = line.split(|byte| matches!(byte, 0 | b'=')).skip_while(|word| *word != flag);
            str::from_utf8(words.nth(1)?).ok()
        };
        // Processes of 0.5.0 and earlier have numbers without units.
        how.metadata_cache = value(b"--metadata-cache").and_then(|size| ByteSize::parse_or_bytes(size).ok());
        how.timeout = value(b"--timeout").and_then(|time| whole_seconds(Span::parse_or_seconds(time).ok()?));
        how.allow_uid = value(b"--allow-uid").and_then(|uid| uid.parse().ok());
        Ok(how)
    }
}

/// What starts the process of a mount, and where that logs.
pub(crate) fn mount_command(
    ff: &Path,
    state: &Path,
    mountpoint: &Path,
    how: How,
) -> Result<(Command, PathBuf)> {
    let logs = StateDir::at(state).logs();
    fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;
    let log = logs.join("mount.log");
    let mut command = detached(ff, &log)?;
    // The folder and the files of whoever typed the command may be on the very mount, which would then be in use for ever.
    command.current_dir("/");
    if ff.starts_with("/proc") {
        command.arg0("ff");
    }
    // SAFETY: a system call without pointers. Kernels before 5.11 refuse it, and leave the files open.
    unsafe {
        command.pre_exec(|| {
            libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC);
            Ok(())
        });
    }
    command
        .arg("--state")
        .arg(std::path::absolute(state)?)
        .args(["fs", "mount", "--foreground"])
        .arg(mountpoint);
    command.args(how.arguments());
    Ok((command, log))
}

/// A mounted file system and the process that serves it.
#[derive(Debug)]
pub struct MountProcess {
    mountpoint: PathBuf,
    child: Option<Child>,
}

impl MountProcess {
    /// Runs `ff fs mount --foreground` on `mountpoint`, which is made if it does not exist, and
    /// waits until it serves.
    pub fn start(ff: &Path, state: &Path, mountpoint: &Path) -> Result<Self> {
        Self::start_as(ff, state, mountpoint, How::default())
    }

    /// As [`MountProcess::start`], with options.
    pub fn start_as(ff: &Path, state: &Path, mountpoint: &Path, how: How) -> Result<Self> {
        make_folder(mountpoint)?;
        let mountpoint = &real_path(mountpoint)?;
        let (mut command, log_path) = mount_command(ff, state, mountpoint, how)?;
        let mut child = command.spawn().with_context(|| format!("cannot start {}", ff.display()))?;
        let started = Instant::now();
        let record = Recorded::name(child.id() as i32);
        loop {
            if StateDir::at(state).running(&record).is_some() {
                return Ok(Self { mountpoint: mountpoint.to_owned(), child: Some(child) });
            }
            if let Some(status) = child.try_wait()? {
                let text = fs::read_to_string(&log_path).unwrap_or_default();
                let last = text.lines().last().unwrap_or("it logged no error");
                bail!("mounting {} failed ({status}): {last}", mountpoint.display());
            }
            if started.elapsed() > Duration::from_secs(30) {
                let _ = child.kill().and_then(|()| child.wait());
                bail!("mounting {} timed out; see {}", mountpoint.display(), log_path.display());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Where it is mounted.
    pub fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    /// Sends a signal to the process that serves it.
    pub fn signal(&self, signal: i32) -> Result<()> {
        let child = self.child.as_ref().context("the mount process was detached")?;
        // SAFETY: kill takes no pointers; the child is not reaped as long as this value holds it.
        match unsafe { libc::kill(child.id() as i32, signal) } {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()).context("cannot signal the mount"),
        }
    }

    /// Unmounts, and waits for the process to publish what it still holds and end.
    pub fn unmount(mut self) -> Result<()> {
        let result = unmount(&self.mountpoint).map(|_| ());
        if let Some(mut child) = self.child.take() {
            let started = Instant::now();
            while child.try_wait()?.is_none() {
                if started.elapsed() > Duration::from_secs(10) {
                    child.kill()?;
                    child.wait()?;
                    break;
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        result
    }

    /// Ends the process at once, as a crash would, and takes away what is left of the mount.
    pub fn kill(mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        unmount(&self.mountpoint)?;
        Ok(())
    }

    /// Lets the mount outlive this value.
    pub fn leave_running(mut self) {
        self.child = None;
    }
}

impl Drop for MountProcess {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = unmount(&self.mountpoint);
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Makes the folder for a mount where nothing is. What a killed process has left there cannot be made again.
pub(crate) fn make_folder(mountpoint: &Path) -> Result<()> {
    if fs::symlink_metadata(mountpoint).is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
        fs::create_dir_all(mountpoint).with_context(|| format!("cannot create {}", mountpoint.display()))?;
    }
    Ok(())
}

/// A folder as the table of mounts names it, or would if it existed.
pub fn place(dir: &Path) -> Result<PathBuf> {
    match real_path(dir) {
        Ok(dir) => Ok(dir),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(std::path::absolute(dir)?),
        Err(error) => Err(error).with_context(|| format!("cannot access {}", dir.display())),
    }
}

/// The fs3 mounts that this process can see.
pub fn mounts() -> Result<Vec<MountEntry>> {
    let mut mounts =
        firefly_mountinfo::read().with_context(|| format!("cannot read {}", firefly_mountinfo::PATH))?;
    mounts.retain(|entry| entry.source.starts_with(SOURCE_PREFIX));
    Ok(mounts)
}

/// Unmounts `mountpoint`. If it is in use, takes it out of the tree at once and lets the kernel finish
/// when its last file is closed; returns who uses it.
pub fn unmount(mountpoint: &Path) -> Result<Vec<User>> {
    let path = CString::new(mountpoint.as_os_str().as_bytes())
        .context("cannot unmount a path that contains a NUL byte")?;
    let mut in_use = Vec::new();
    for flags in [0, libc::MNT_DETACH] {
        // SAFETY: `path` is a NUL-terminated string that outlives the call.
        if unsafe { libc::umount2(path.as_ptr(), flags) } == 0 {
            return Ok(in_use);
        }
        let error = std::io::Error::last_os_error();
        match error.raw_os_error() {
            // Not mounted (any more).
            Some(libc::EINVAL | libc::ENOENT) => return Ok(in_use),
            Some(libc::EBUSY) if flags == 0 => in_use = users(mountpoint),
            _ => return Err(error).with_context(|| format!("cannot unmount {}", mountpoint.display())),
        }
    }
    Ok(in_use)
}

/// Counters of a mount since its process started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MountStats {
    /// Payload bytes read from storage servers.
    pub bytes_read: u64,
    /// Payload bytes written to storage servers and acknowledged.
    pub bytes_written: u64,
    /// Calls repeated after a failure.
    pub retries: u64,
    /// Longest time that one retried call took, milliseconds.
    pub longest_pause_ms: u64,
    /// Changes that were acknowledged to a program and could not be committed.
    pub lost_changes: u64,
    /// What programs asked for.
    pub operations: Vec<Operation>,
    /// The call that has waited longest for the cluster, if any is waiting.
    pub waiting: Option<Waiting>,
}

/// A call that waits for the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Waiting {
    pub seconds: u64,
    /// The operation and its last failure.
    pub reason: String,
}

/// What programs asked for of one kind.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Operation {
    pub operation: String,
    /// How long they waited.
    #[serde(flatten)]
    pub spread: Histogram,
    /// How many ended in an I/O error or a timeout.
    pub failed: u64,
    /// Bytes that were written.
    pub received: u64,
    /// Bytes that were read.
    pub sent: u64,
}

/// Name of the extended attribute on a mount's root that holds its counters as JSON.
const STATS_XATTR: &str = "system.firefly.stats";

const STATS_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads an attribute of the mount's root. `None` if the mount does not answer in time.
fn read_xattr(
    mountpoint: &Path,
    name: &'static str,
    timeout: Duration,
) -> Option<rustix::io::Result<Vec<u8>>> {
    let (path, (sender, receiver)) = (mountpoint.to_owned(), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        let mut value = vec![0u8; 64 << 10];
        let length = rustix::fs::getxattr(&path, name, &mut value);
        sender.send(length.map(|length| value[..length].to_vec()))
    });
    receiver.recv_timeout(timeout).ok()
}

/// Reads the counters of the mount at `mountpoint`.
pub fn stats(mountpoint: &Path) -> Result<MountStats> {
    let failure = format!("cannot read the statistics of {}", mountpoint.display());
    let Some(value) = read_xattr(mountpoint, STATS_XATTR, STATS_TIMEOUT) else {
        bail!(
            "{failure}: its process did not answer within {STATS_TIMEOUT:?}; if it is stopped, continue it with \
             SIGCONT, and otherwise see logs/mount.log in the state directory"
        );
    };
    let value = value.with_context(|| format!("{failure}: is it an fs3 mount?"))?;
    serde_json::from_slice(&value).context("the mount returned malformed statistics")
}

/// Reading this attribute of a mount's root commits its deferred changes. The value is empty, or the error.
const COMMIT_XATTR: &str = "trusted.firefly.commit";

const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Commits the mount's deferred changes. Fails if it has lost one that no `fsync` of a directory has reported.
pub fn commit(mountpoint: &Path) -> Result<()> {
    // A mount that hangs must not keep the caller from unmounting it.
    match read_xattr(mountpoint, COMMIT_XATTR, COMMIT_TIMEOUT) {
        Some(Ok(error)) if !error.is_empty() => bail!("{}", String::from_utf8_lossy(&error)),
        // A dead mount has nothing to report.
        Some(_) => Ok(()),
        None => bail!(
            "the mount did not commit its last changes within {COMMIT_TIMEOUT:?}; check its log for lost changes"
        ),
    }
}

/// How long a mount may take to publish what it holds, once its cluster is to be stopped.
const PUBLISHING: Duration = Duration::from_secs(45);

/// The same if the cluster does not run, so that nothing can be published.
const POINTLESS: Duration = Duration::from_secs(3);

/// The record by which `ff down` finds the process that serves a mount, also one that is unmounted
/// and still in use. It goes with this value.
#[derive(Debug)]
pub(crate) struct Recorded(PathBuf);

impl Recorded {
    fn name(pid: i32) -> String {
        format!("mount-{pid}")
    }

    /// Records this process, which serves a mount, in the state folder `state`.
    pub(crate) fn new(state: &Path, mountpoint: &Path) -> Result<Self> {
        let pid = std::process::id() as i32;
        let record = ProcessRecord {
            name: Self::name(pid),
            pid,
            start_ticks: start_ticks(pid).unwrap_or(0),
            address: mountpoint.display().to_string(),
        };
        let dir = StateDir::at(state).records();
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let path = dir.join(format!("{}.json", record.name));
        // Whole or not at all: another process waits for it.
        atomic_file::replace(&path, serde_json::to_vec_pretty(&record)?, Mode::DEFAULT, Durability::Unsynced)
            .with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for Recorded {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// A mount that was taken down with its cluster.
#[derive(Clone, Debug, Serialize)]
pub struct Unmounted {
    pub mountpoint: PathBuf,
    /// Who used it, and has lost it.
    pub users: Vec<User>,
    /// Why not all its changes are durable.
    pub loss: Option<String>,
}

/// Unmounts every mount of this cluster, and waits until the processes that served them have
/// published what they held and ended; programs that still use one get errors from then on.
pub fn unmount_all(state: &StateDir) -> Result<Vec<Unmounted>> {
    unmount_cluster(state, state.running("manager").is_some())
}

/// Like [`unmount_all`]. The mounts get time to flush only if the cluster `is_running`.
pub fn unmount_cluster(state: &StateDir, is_running: bool) -> Result<Vec<Unmounted>> {
    if !state.exists() || matches!(state.origin()?, Origin::Copied(_)) {
        return Ok(Vec::new());
    }
    let source = state.context()?.cluster.mount_source();
    let mut unmounted = Vec::new();
    for entry in mounts()?.into_iter().filter(|m| m.source == source) {
        let loss =
            is_running.then(|| commit(&entry.mountpoint).err()).flatten().map(|error| error.to_string());
        let users = unmount(&entry.mountpoint)?;
        unmounted.push(Unmounted { mountpoint: entry.mountpoint, users, loss });
    }
    let processes = mount_processes(state);
    for process in &processes {
        signal(process, libc::SIGTERM)?;
    }
    let grace = if is_running { PUBLISHING } else { POINTLESS };
    let started = Instant::now();
    for process in &processes {
        if !wait_gone(process, grace.saturating_sub(started.elapsed())) {
            signal(process, libc::SIGKILL)?;
            wait_gone(process, Duration::from_secs(10));
        }
    }
    Ok(unmounted)
}

/// Whether a process serves a mount of this cluster at `mountpoint`.
pub fn is_mounted(state: &StateDir, mountpoint: &Path) -> Result<bool> {
    Ok(mount_process(state, mountpoint)?.is_some())
}

/// That process. None: there is none.
pub fn mount_process(state: &StateDir, mountpoint: &Path) -> Result<Option<ProcessRecord>> {
    let Ok(mountpoint) = real_path(mountpoint) else { return Ok(None) };
    let source = state.context()?.cluster.mount_source();
    if !mounts()?.iter().any(|m| m.mountpoint == mountpoint && m.source == source) {
        return Ok(None);
    }
    let address = mountpoint.display().to_string();
    // Earlier ones serve mounts that were taken from the folder and are still used.
    let there = mount_processes(state).into_iter().filter(|process| process.address == address);
    Ok(there.max_by_key(|process| process.start_ticks))
}

/// The processes that serve mounts of this cluster. Records of others are removed.
pub(crate) fn mount_processes(state: &StateDir) -> Vec<ProcessRecord> {
    let Ok(records) = fs::read_dir(state.records()) else { return Vec::new() };
    let mut found = Vec::new();
    for path in records.flatten().map(|entry| entry.path()) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let Some(name) = name.strip_suffix(".json").filter(|name| name.starts_with("mount-")) else {
            continue;
        };
        match state.running(name) {
            Some(record) => found.push(record),
            None => {
                let _ = fs::remove_file(&path);
                let _ = fs::remove_file(state.metrics_of(name));
            }
        }
    }
    found
}
