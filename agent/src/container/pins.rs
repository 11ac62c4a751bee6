//! The mount namespace in which a job sees its pinned snapshots at the paths of their directories.
//!
//! A helper process builds it, because fs3 may block. The rank's commands run in it, and its containers copy their
//! mounts from it. Every path is opened as the job's user, without following links, and mounted by descriptor.

use super::Context;
use super::syscalls::{as_user, restrict, unshare_mounts};
use crate::files::Prepare;
use crate::sys::{self, Credentials};
use crate::user;
use firefly_mountinfo::MountEntry;
use firefly_proto::scheduler::Pin;
use rustix::fs::{CWD, Mode, OFlags, fgetxattr, fstat, major, minor, openat};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use scheduler_job::program::program;
use scheduler_job::trusted_mounts;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};

/// Holds the request. Other users could read an argument.
const REQUEST_VARIABLE: &str = "FIREFLY_PIN_REQUEST";
const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// The pins, the source of the cluster's mounts, and the job's user.
type Request = (Vec<Pin>, String, Option<Credentials>);

/// The paths of a pin on this node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Location {
    /// The directory in the snapshot.
    pub(crate) snapshot: PathBuf,
    /// The live directory, or a part of it, on each mount. The first is on the mount of `snapshot`.
    pub(crate) live: Vec<PathBuf>,
}

#[derive(Serialize, Deserialize)]
struct Reply {
    locations: Vec<Location>,
    is_mounted: bool,
}

/// Runs the helper. It prints one line of JSON, and keeps the namespace open until its input ends.
pub(crate) fn helper_main() -> ! {
    let request = serde_json::from_str(&std::env::var(REQUEST_VARIABLE).unwrap_or_default());
    let reply = request.context("read the request").and_then(|request| build(&request));
    let line = serde_json::to_string(&reply).unwrap_or_default() + "\n";
    // Both fail only if the shim has gone.
    let _ = io::Write::write_all(&mut io::stdout(), line.as_bytes());
    let _ = io::stdin().read(&mut [0]);
    std::process::exit(0)
}

fn build((pins, source, user): &Request) -> Result<Reply, String> {
    let is_mounted = match unshare_mounts() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => false,
        unshared => unshared.map(|()| true).context("create a mount namespace for the pinned data")?,
    };
    let (mounts, mut locations) = (trusted_mounts(source), Vec::new());
    for pin in pins {
        let (snapshot, path, mount) = find_snapshot(pin, &mounts, user.as_ref())?;
        let failed = format!("mount the pinned snapshot {} at {}", pin.snapshot, pin.path);
        let others = mounts.iter().filter(|other| other.id != mount.id);
        let targets =
            as_user(user.as_ref(), || open_targets(pin, &snapshot, mount, others)).context(&failed)?;
        if is_mounted {
            targets.iter().try_for_each(Target::attach).context(&failed)?;
        }
        locations
            .push(Location { snapshot: path, live: targets.into_iter().map(|target| target.path).collect() });
    }
    Ok(Reply { locations, is_mounted })
}

/// Opens a directory below another one. Returns `NotFound` for a link.
fn open_below(top: &OwnedFd, relative: &Path) -> io::Result<OwnedFd> {
    let open = |dir: OwnedFd, name| match openat(
        dir,
        name,
        DIRECTORY | OFlags::PATH | OFlags::NOFOLLOW,
        Mode::empty(),
    ) {
        Err(rustix::io::Errno::NOTDIR | rustix::io::Errno::LOOP) => Err(io::ErrorKind::NotFound.into()),
        opened => io::Result::Ok(opened?),
    };
    relative.iter().try_fold(top.try_clone()?, open)
}

/// Opens a directory of a mount. Returns `NotFound` if another file system hides it.
fn open_on(mount: &MountEntry, relative: &Path) -> io::Result<OwnedFd> {
    let dir =
        open_below(&openat(CWD, &mount.mountpoint, DIRECTORY | OFlags::PATH, Mode::empty())?, relative)?;
    let device = fstat(&dir)?.st_dev;
    let is_on_mount = format!("{}:{}", major(device), minor(device)) == mount.device;
    is_on_mount.then_some(dir).ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// The pin's directory in its snapshot, with its path and its mount.
fn find_snapshot<'a>(
    pin: &Pin,
    mounts: &'a [MountEntry],
    user: Option<&Credentials>,
) -> Result<(OwnedFd, PathBuf, &'a MountEntry), String> {
    let mut problem =
        format!("cannot read the pinned {}: this node has no mount of it; run `ff fs mount` there", pin.path);
    for mount in mounts {
        let Ok(relative) = Path::new(&pin.snapshot).strip_prefix(&mount.root) else { continue };
        let open = || {
            let dir = openat(open_on(mount, relative)?, ".", DIRECTORY, Mode::empty())?;
            let mut identity = [0; 64];
            let length = match fgetxattr(&dir, Pin::XATTR, &mut identity) {
                Err(rustix::io::Errno::NODATA) => 0,
                length => length?,
            };
            Ok((identity[..length] == *pin.identity().as_bytes()).then_some(dir))
        };
        problem = match as_user(user, open) {
            Ok(Some(dir)) => return Ok((dir, mount.mountpoint.join(relative), mount)),
            Err(error) if !matches!(error.raw_os_error(), None | Some(libc::ENOENT | libc::ESTALE)) => {
                format!(
                    "cannot open the pinned snapshot {}: {error}",
                    mount.mountpoint.join(relative).display()
                )
            }
            _ => pin.missing_message(),
        };
    }
    Err(problem)
}

/// A live directory, and the directory of the snapshot that replaces it.
struct Target {
    path: PathBuf,
    live: OwnedFd,
    snapshot: OwnedFd,
}

impl Target {
    /// `None` if the mount shows no part of the pinned directory.
    fn open(pin: &Pin, snapshot: &OwnedFd, mount: &MountEntry) -> io::Result<Option<Self>> {
        let (on_mount, in_snapshot) =
            match (Path::new(&pin.path).strip_prefix(&mount.root), mount.root.strip_prefix(&pin.path)) {
                (Ok(relative), _) => (relative, Path::new("")),
                // A bind mount of a subdirectory.
                (_, Ok(relative)) => (Path::new(""), relative),
                _ => return Ok(None),
            };
        let path = mount.mountpoint.join(on_mount).components().collect();
        Ok(Some(Self { path, live: open_on(mount, on_mount)?, snapshot: open_below(snapshot, in_snapshot)? }))
    }

    fn attach(&self) -> io::Result<()> {
        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let tree = open_tree(&self.snapshot, "", flags)?;
        // This needs Linux 5.12. fs3 refuses changes of a snapshot in any case.
        let _ = restrict(tree.as_fd(), libc::MOUNT_ATTR_RDONLY, false);
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        Ok(move_mount(&tree, "", &self.live, "", flags)?)
    }
}

/// The live directory on the snapshot's own mount, and on each other mount on which the user can reach it.
fn open_targets<'a>(
    pin: &Pin,
    snapshot: &OwnedFd,
    own: &MountEntry,
    others: impl Iterator<Item = &'a MountEntry>,
) -> io::Result<Vec<Target>> {
    let mut targets = vec![Target::open(pin, snapshot, own)?.ok_or(io::ErrorKind::NotFound)?];
    for mount in others {
        match Target::open(pin, snapshot, mount) {
            Err(error)
                if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {}
            // The process of that mount has ended.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => {}
            target => {
                let new = target?.filter(|new| targets.iter().all(|known| known.path != new.path));
                targets.extend(new);
            }
        }
    }
    Ok(targets)
}

/// The shim's side of a helper.
pub(crate) struct PendingPins {
    pid: u32,
    _input: Option<ChildStdin>,
    pub(crate) output: ChildStdout,
    received: Vec<u8>,
}

/// The location of each pin, and the namespace unless the agent may not create one.
pub(crate) type BuiltPins = (Vec<Location>, Option<PinNamespace>);

impl PendingPins {
    pub(crate) fn start(prepare: &Prepare) -> Result<Self, String> {
        const OPERATION: &str = "start the helper for the pinned data";
        let request =
            serde_json::to_string(&(&prepare.pins, &prepare.mount_source, user::credentials(prepare)?));
        let mut command = program(false);
        command.args(["shim", "--pins"]).env_clear().env(REQUEST_VARIABLE, request.context(OPERATION)?);
        // SAFETY: the function makes only async-signal-safe system calls.
        unsafe { command.pre_exec(|| sys::become_rank(None, c"/")) };
        #[allow(clippy::zombie_processes, reason = "the shim reaps all of its children")]
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context(OPERATION)?;
        let pid = child.id();
        let output = child.stdout.ok_or("the helper has no output")?;
        sys::set_nonblocking(&output).context(OPERATION)?;
        Ok(Self { pid, _input: child.stdin, output, received: Vec::new() })
    }

    /// The result, once the helper has replied.
    pub(crate) fn poll(&mut self) -> Option<Result<BuiltPins, String>> {
        let is_closed = self.output.read_to_end(&mut self.received).is_ok();
        (is_closed || self.received.ends_with(b"\n")).then(|| {
            let exited = "the helper for the pinned data has exited; see the rank's shim.log";
            let reply: Result<Reply, String> = serde_json::from_slice(&self.received).map_err(|_| exited)?;
            let Reply { locations, is_mounted } = reply?;
            if is_closed {
                return Err(exited.into());
            }
            let namespace = is_mounted.then(|| PinNamespace::open(self.pid, &locations)).transpose();
            Ok((locations, namespace.context("open the namespace of the pinned data")?))
        })
    }
}

/// A namespace with mounted snapshots.
pub(crate) struct PinNamespace {
    file: File,
    table: File,
    /// Each mount point, with the ids of the mounts at and above it.
    mounts: Vec<(PathBuf, Vec<u32>)>,
}

fn read_table(mut file: &File) -> io::Result<Vec<MountEntry>> {
    let mut table = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut table)?;
    Ok(firefly_mountinfo::parse(&table))
}

fn mounts_above(table: &[MountEntry], path: &Path) -> Vec<u32> {
    table.iter().filter(|mount| path.starts_with(&mount.mountpoint)).map(|mount| mount.id).collect()
}

impl PinNamespace {
    fn open(pid: u32, locations: &[Location]) -> io::Result<Self> {
        let (file, table) =
            (File::open(format!("/proc/{pid}/ns/mnt"))?, File::open(format!("/proc/{pid}/mountinfo"))?);
        let (entries, mut mounts) = (read_table(&table)?, Vec::new());
        for path in locations.iter().flat_map(|location| &location.live) {
            if !entries.iter().any(|mount| mount.mountpoint == *path) {
                return Err(io::Error::other(format!("{} was renamed meanwhile", path.display())));
            }
            mounts.push((path.clone(), mounts_above(&entries, path)));
        }
        Ok(Self { file, table, mounts })
    }

    /// Makes a command start in the namespace. Call it before other `pre_exec` steps that use paths.
    pub(crate) fn enter_before(&self, command: &mut Command) -> Result<(), String> {
        let file = self.file.try_clone().context("enter the namespace of the pinned data")?;
        // SAFETY: the function makes one system call.
        unsafe {
            command.pre_exec(move || {
                Ok(move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Mount))?)
            })
        };
        Ok(())
    }

    /// A path that no longer leads into its snapshot. The kernel moves or removes a mount whose directory is renamed.
    pub(crate) fn lost_path(&self) -> Option<&Path> {
        let find = || {
            let table = read_table(&self.table).ok()?;
            self.mounts.iter().find(|(path, ids)| mounts_above(&table, path) != *ids)
        };
        // A table that changes while it is read can lack a line.
        find().and_then(|_| find()).map(|(path, _)| path.as_path())
    }
}
