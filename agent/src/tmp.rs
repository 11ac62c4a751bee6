//! A `/tmp` of its own for a job: of limited size, and gone with the attempt.
//!
//! Who asks for a size has it on a disk of the node, as a file system in a file. The room of that file is taken at once, so
//! that nobody else can take it away, and who fills it up takes nothing from others. Where the site gives one to every job,
//! those who ask for none have theirs in the node's memory.
//!
//! ```text
//! data_dir/tmp/j3.a1             what the ranks show to themselves as `/tmp`
//! tmp_folder/firefly-…/j3.a1     the file that it is in, if it is on disk
//! ```

use crate::cgroup;
use crate::config::JobLimits;
use firefly_types::ByteSize;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::collections::BTreeSet;
use std::ffi::{CString, OsStr};
use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The part of the disk that jobs cannot have, whoever uses the rest.
const KEPT: u64 = 10;
/// The file system itself takes a thirty-second of its file at most, and never more than this beside it.
const OWN_PART: u64 = 32;
const OWN_BYTES: u64 = 8 << 20;
/// Identical disks differ by little. Nodes with equal room are easier to schedule.
const STEP: u64 = 1 << 30;

/// What jobs of this node can have at `/tmp`.
#[derive(Debug)]
pub(crate) struct Tmp {
    places: PathBuf,
    /// Of those who ask for none. `None`: they share the node's.
    usual: Option<ByteSize>,
    disk: Option<Disk>,
}

#[derive(Debug)]
struct Disk {
    folder: PathBuf,
    room: u64,
    mkfs: PathBuf,
}

impl Tmp {
    /// Also says what of the site's wishes cannot be met.
    pub(crate) fn open(state_dir: &Path, limits: &JobLimits) -> (Self, Option<String>) {
        let places = state_dir.join("tmp");
        let (wants_disk, wants_any) = (
            limits.tmp_room.is_some_and(|room| room.0 > 0),
            limits.tmp.is_some() || limits.tmp_folder.is_some(),
        );
        if let Some(why) = obstacle(state_dir) {
            let told = (wants_disk || wants_any).then(|| format!("jobs share the node's /tmp: {why}"));
            return (Self { places, usual: None, disk: None }, told);
        }
        let (disk, told) = match Disk::open(state_dir, limits) {
            Ok(disk) => (Some(disk), None),
            Err(why) => {
                let told = format!("private /tmp directories (--tmp) are unavailable: {why}");
                (None, (wants_disk || limits.tmp_folder.is_some()).then_some(told))
            }
        };
        (Self { places, usual: limits.tmp, disk }, told)
    }

    /// How much jobs can ask for, all together.
    pub(crate) fn room(&self) -> u64 {
        self.disk.as_ref().map_or(0, |disk| disk.room)
    }

    /// Makes that of an attempt, unless it is there. `None`: it has the node's.
    pub(crate) fn make(&self, attempt: &str, asked: ByteSize) -> io::Result<Option<PathBuf>> {
        let place = self.places.join(attempt);
        if is_mounted(&place) {
            return Ok(Some(place));
        }
        let make = || match (asked.0, self.usual, &self.disk) {
            (0, None, _) => Ok(None),
            (0, Some(size), _) => {
                fs::create_dir_all(&place)?;
                in_memory(&place, size).map(Some)
            }
            (_, _, Some(disk)) => {
                fs::create_dir_all(&place)?;
                disk.make(attempt, &place, asked).map(Some)
            }
            (_, _, None) => Err(io::Error::other("this node does not support private /tmp directories")),
        };
        match make() {
            Ok(made) => Ok(made.map(|()| place)),
            Err(error) => {
                remove(&self.parts(attempt));
                Err(io::Error::new(error.kind(), format!("cannot create a private /tmp of {asked}: {error}")))
            }
        }
    }

    /// Removes those of attempts that are not `known` any more, with what is in them.
    pub(crate) fn sweep(&self, known: impl Fn(&str) -> bool) {
        let files = self.disk.iter().flat_map(|disk| names(&disk.folder));
        let all: BTreeSet<String> = names(&self.places).into_iter().chain(files).collect();
        let gone: Vec<_> = all.iter().filter(|name| !known(name)).map(|name| self.parts(name)).collect();
        if !gone.is_empty() {
            // The kernel takes its time where much was written, and the scheduler waits for signs of life.
            std::thread::spawn(move || gone.iter().for_each(remove));
        }
    }

    fn parts(&self, attempt: &str) -> Parts {
        let file = self.disk.as_ref().map(|disk| disk.folder.join(attempt));
        Parts { place: self.places.join(attempt), file }
    }
}

struct Parts {
    place: PathBuf,
    file: Option<PathBuf>,
}

fn remove(parts: &Parts) {
    // Its room is free once nothing is mounted from it.
    let file = parts.file.as_ref().map_or(Ok(()), fs::remove_file);
    // It may not be mounted, after a restart of the machine.
    let _ = unmount(&parts.place, UnmountFlags::DETACH);
    for outcome in [file, fs::remove_dir(&parts.place)] {
        if let Err(error) = outcome
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(folder = %parts.place.display(), %error, "cannot remove a job's private /tmp");
        }
    }
}

/// Why jobs cannot have one of any kind, if that is so.
fn obstacle(state_dir: &Path) -> Option<&'static str> {
    if !rustix::process::geteuid().is_root() {
        return Some("the agent must run as root to mount a private one");
    }
    // Ranks reach their status there.
    state_dir.starts_with("/tmp").then_some("the agent's state directory is under /tmp")
}

impl Disk {
    fn open(state_dir: &Path, limits: &JobLimits) -> Result<Self, String> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let folders = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
        let mkfs = folders.map(|folder| folder.join("mkfs.ext4")).find(|file| file.is_file());
        let mkfs = mkfs.ok_or("mkfs.ext4 is not installed")?;
        if !Path::new("/dev/loop-control").exists() {
            return Err("loop devices are not available".into());
        }
        let folder = match &limits.tmp_folder {
            // Other agents may use it, too.
            Some(folder) => cgroup::name(state_dir).map(|name| folder.join(name)),
            None => Ok(state_dir.join("tmp-files")),
        };
        let made = folder.and_then(|folder| {
            DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
            let disk = statvfs(&folder)?;
            Ok((folder, disk.f_blocks * disk.f_frsize))
        });
        let (folder, bytes) = made.map_err(|e| e.to_string())?;
        let room = limits.tmp_room.map_or(bytes / 2 / STEP * STEP, |room| room.0);
        Ok(Self { folder, room, mkfs })
    }

    fn make(&self, attempt: &str, place: &Path, size: ByteSize) -> io::Result<()> {
        let bytes = size.0.saturating_add(size.0 / OWN_PART + OWN_BYTES);
        let disk = statvfs(&self.folder)?;
        let left = (disk.f_bavail * disk.f_frsize).saturating_sub(disk.f_blocks * disk.f_frsize / KEPT);
        if left < bytes {
            let left = ByteSize(left);
            return Err(io::Error::other(format!(
                "not enough disk space: {left} is available, not counting the reserved 10% of \
                 the disk"
            )));
        }
        let path = self.folder.join(attempt);
        let file = OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(&path)?;
        fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
        drop(file);
        // It need not outlast a crash, and the file reads as zeros already.
        let options = ["-q", "-F", "-m", "0", "-O", "^has_journal", "-E", "lazy_itable_init=1,nodiscard"];
        run(Command::new(&self.mkfs).args(options).arg(&path))?;
        run(Command::new("mount")
            .args(["-o", "loop,nosuid,nodev,noatime,noinit_itable"])
            .args([&*path, place]))?;
        // For what a repair finds; programs expect an empty folder.
        fs::remove_dir(place.join("lost+found"))?;
        fs::set_permissions(place, Permissions::from_mode(0o1777))
    }
}

fn in_memory(place: &Path, size: ByteSize) -> io::Result<()> {
    let options = CString::new(format!("size={},mode=1777", size.0)).map_err(io::Error::other)?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    Ok(mount("firefly-tmp", place, "tmpfs", flags, Some(options.as_c_str()))?)
}

/// Whether something is mounted on a folder.
fn is_mounted(place: &Path) -> bool {
    let disk = |path: &Path| fs::metadata(path).map(|folder| folder.dev()).ok();
    disk(place).is_some_and(|own| place.parent().and_then(disk) != Some(own))
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Runs a program of the system's. The error is what it has said.
fn run(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    let name = Path::new(command.get_program()).file_name().map(OsStr::to_string_lossy).unwrap_or_default();
    let said = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!(
        "{name}: {}",
        said.lines().next().unwrap_or("failed without an error message")
    )))
}
