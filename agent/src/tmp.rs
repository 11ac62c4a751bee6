//! A private, size-limited `/tmp` for each attempt, deleted when the attempt ends.
//!
//! A job that requests a size gets a file system image on the node's disk. The image is allocated
//! in full, so other jobs can neither take its space nor suffer when it fills up. If the site sets a
//! default size, jobs without a request get a tmpfs.
//!
//! The agent only allocates an image. A shim formats and mounts it, because both wait for the disk.
//!
//! ```text
//! data_dir/tmp/j3.a1             the mount that the ranks bind to `/tmp`
//! tmp_dir/firefly-…/j3.a1        its image, if it is on disk
//! ```

use crate::cgroup;
use crate::config::JobLimits;
use crate::disk_image::{self, Space, run};
use crate::features::{Feature, Unavailable};
use crate::worker::Task;
use firefly_types::ByteSize;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// File system overhead: at most 1/32 of the image, plus a fixed amount.
const OVERHEAD_DIVISOR: u64 = 32;
const OVERHEAD_BYTES: u64 = 8 << 20;
/// Capacity is rounded down to this, so that nodes with nearly identical disks are equal to the
/// scheduler.
const CAPACITY_UNIT: u64 = 1 << 30;

/// The private `/tmp` directories of this node's jobs.
#[derive(Debug)]
pub(crate) struct Tmp {
    mounts_dir: PathBuf,
    /// The size for jobs that request none. With `None`, they share the node's `/tmp`.
    default_size: Option<ByteSize>,
    disk: Option<Disk>,
}

#[derive(Debug)]
struct Disk {
    dir: PathBuf,
    capacity: u64,
}

impl Tmp {
    /// Also returns a warning if part of the configuration cannot be applied.
    pub(crate) fn open(
        state_dir: &Path,
        limits: &JobLimits,
        unavailable: &Unavailable,
    ) -> (Self, Option<String>) {
        let mounts_dir = state_dir.join("tmp");
        let (wants_disk, wants_any) = (
            limits.tmp_capacity.is_some_and(|capacity| capacity.0 > 0),
            limits.tmp.is_some() || limits.tmp_dir.is_some(),
        );
        if let Some(why) = unsupported_reason(state_dir) {
            unavailable.set(Feature::PrivateTmp, Some(why.into()));
            let warning = (wants_disk || wants_any).then(|| format!("jobs share the node's /tmp: {why}"));
            return (Self { mounts_dir, default_size: None, disk: None }, warning);
        }
        let (disk, warning) = match Disk::open(state_dir, limits) {
            Ok(disk) => {
                let why = "`limits.tmp_capacity` is 0, which is also its default on a disk below 2 GiB";
                unavailable.set(Feature::PrivateTmp, (disk.capacity == 0).then(|| why.into()));
                (Some(disk), None)
            }
            Err(why) => {
                let warning = format!("private /tmp directories (--tmp) are unavailable: {why}");
                unavailable.set(Feature::PrivateTmp, Some(why));
                (None, (wants_disk || limits.tmp_dir.is_some()).then_some(warning))
            }
        };
        (Self { mounts_dir, default_size: limits.tmp, disk }, warning)
    }

    /// The total size that jobs can request.
    pub(crate) fn capacity(&self) -> u64 {
        self.disk.as_ref().map_or(0, |disk| disk.capacity)
    }

    /// Creates an attempt's `/tmp` unless it exists.
    pub(crate) fn make(&self, attempt: &str, requested: ByteSize) -> io::Result<Paths> {
        let mount_point = self.mounts_dir.join(attempt);
        let make = || match (requested.0, self.default_size, &self.disk) {
            (0, None, _) => Ok(Paths { mount_point: None, file: None }),
            (0, Some(size), _) => {
                if !is_mounted(&mount_point) {
                    self.create_mount_point(&mount_point)?;
                    in_memory(&mount_point, size)?;
                }
                Ok(Paths { mount_point: Some(mount_point.clone()), file: None })
            }
            (_, _, Some(disk)) => {
                self.create_mount_point(&mount_point)?;
                disk.allocate(attempt, requested)?;
                Ok(self.paths(attempt))
            }
            (_, _, None) => Err(io::Error::other("this node does not support private /tmp directories")),
        };
        make().map_err(|error| {
            remove(&self.paths(attempt));
            io::Error::new(error.kind(), format!("cannot create a private /tmp of {requested}: {error}"))
        })
    }

    /// The mount itself is open to all, as `/tmp` must be. So only root may pass through its parent.
    fn create_mount_point(&self, mount_point: &Path) -> io::Result<()> {
        fs::create_dir_all(mount_point)?;
        fs::set_permissions(&self.mounts_dir, Permissions::from_mode(0o700))
    }

    /// Removes the directories of attempts that are no longer `known`, with their contents.
    pub(crate) fn sweep(&self, known: impl Fn(&str) -> bool) {
        let files = self.disk.iter().flat_map(|disk| names(&disk.dir));
        let all: BTreeSet<String> = names(&self.mounts_dir).into_iter().chain(files).collect();
        let gone: Vec<_> = all.iter().filter(|name| !known(name)).map(|name| self.paths(name)).collect();
        if !gone.is_empty() {
            // Unmounting can be slow after heavy writes, and must not delay heartbeats.
            Task::start(Duration::ZERO, move |_| gone.iter().for_each(remove));
        }
    }

    fn paths(&self, attempt: &str) -> Paths {
        let file = self.disk.as_ref().map(|disk| disk.dir.join(attempt));
        Paths { mount_point: Some(self.mounts_dir.join(attempt)), file }
    }
}

/// The parts of an attempt's `/tmp`.
pub(crate) struct Paths {
    /// `None` if the attempt uses the node's `/tmp`.
    pub(crate) mount_point: Option<PathBuf>,
    /// The image, for [`mount_image`].
    pub(crate) file: Option<PathBuf>,
}

/// Formats and mounts an attempt's image, unless another of its shims has done so.
pub(crate) fn mount_image(image: &Path, mount_point: &Path) -> io::Result<()> {
    let mount = || {
        let lock = fs::File::open(image)?;
        lock.lock()?;
        if !is_mounted(mount_point) {
            disk_image::format(image, &[])?;
            let options = "loop,nosuid,nodev,noatime,noinit_itable";
            run(Command::new("mount").args(["-o", options]).args([image, mount_point]))?;
        }
        // Programs expect an empty directory.
        let _ = fs::remove_dir(mount_point.join("lost+found"));
        fs::set_permissions(mount_point, Permissions::from_mode(0o1777))
    };
    mount().map_err(|error| io::Error::new(error.kind(), format!("cannot create a private /tmp: {error}")))
}

fn remove(paths: &Paths) {
    let Some(mount_point) = &paths.mount_point else { return };
    // The image's disk space is freed once it is unmounted.
    let file = paths.file.as_ref().map_or(Ok(()), fs::remove_file);
    // After a reboot it is not mounted.
    let _ = unmount(mount_point, UnmountFlags::DETACH);
    for outcome in [file, fs::remove_dir(mount_point)] {
        if let Err(error) = outcome
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(directory = %mount_point.display(), %error, "cannot remove a job's private /tmp");
        }
    }
}

/// The reason why this node supports no private `/tmp`, if there is one.
fn unsupported_reason(state_dir: &Path) -> Option<&'static str> {
    if !rustix::process::geteuid().is_root() {
        return Some("the agent does not run as root");
    }
    // A private `/tmp` would hide the ranks' status files.
    state_dir.starts_with("/tmp").then_some("the agent's state directory is under /tmp")
}

impl Disk {
    fn open(state_dir: &Path, limits: &JobLimits) -> Result<Self, String> {
        if let Some(reason) = disk_image::unsupported_reason() {
            return Err(reason.into());
        }
        let dir = match &limits.tmp_dir {
            // Other agents may use the same directory.
            Some(dir) => cgroup::name(state_dir).map(|name| dir.join(name)),
            None => Ok(state_dir.join("tmp-files")),
        };
        let made = dir.and_then(|dir| {
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            let bytes = Space::of(&dir)?.total;
            Ok((dir, bytes))
        });
        let (dir, bytes) = made.map_err(|e| e.to_string())?;
        let capacity =
            limits.tmp_capacity.map_or(bytes / 2 / CAPACITY_UNIT * CAPACITY_UNIT, |capacity| capacity.0);
        Ok(Self { dir, capacity })
    }

    fn allocate(&self, attempt: &str, size: ByteSize) -> io::Result<()> {
        let path = self.dir.join(attempt);
        // Each rank of the attempt comes here.
        if path.exists() {
            return Ok(());
        }
        let bytes = size.0.saturating_add(size.0 / OVERHEAD_DIVISOR + OVERHEAD_BYTES);
        let left = Space::of(&self.dir)?.spare();
        if left < bytes {
            let left = ByteSize(left);
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!(
                    "not enough disk space: {left} is available, not counting the reserved 10% of \
                 the disk"
                ),
            ));
        }
        let file = OpenOptions::new().create_new(true).write(true).mode(0o600).open(&path)?;
        Ok(fallocate(&file, FallocateFlags::empty(), 0, bytes)?)
    }
}

fn in_memory(mount_point: &Path, size: ByteSize) -> io::Result<()> {
    let options = CString::new(format!("size={},mode=1777", size.0)).map_err(io::Error::other)?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    Ok(mount("firefly-tmp", mount_point, "tmpfs", flags, Some(options.as_c_str()))?)
}

/// Whether `place` is a mount point.
fn is_mounted(mount_point: &Path) -> bool {
    let disk = |path: &Path| fs::metadata(path).map(|dir| dir.dev()).ok();
    disk(mount_point).is_some_and(|own| mount_point.parent().and_then(disk) != Some(own))
}

pub(crate) fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}
