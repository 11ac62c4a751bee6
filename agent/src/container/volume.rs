//! A volume: the file system of a writable layer, or of an import's scratch files.
//!
//! It is ext4 in a sparse file, whose size is the limit. Unlike `--tmp`, a volume is not requested from the scheduler, so
//! the limits together exceed the disk. Its shims therefore keep setting an allowance: the part of the free blocks that
//! ext4 may use. If no shim runs, the allowance stays as it is.

use super::{Context, layers_dir, syscalls};
use crate::disk_image::{self, Space};
use firefly_types::ByteSize;
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use rustix::mount::{MountFlags, mount};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

/// The sparse file, in the volume's directory.
const IMAGE: &str = "volume.ext4";
/// A file beside it that reserves disk space for the blocks that ext4 has handed out, but not written yet.
const RESERVATION: &str = "reservation";
/// In the agent's state directory. It has a directory for each user, with a link to each of their volumes.
const OWNERS: &str = "volume-owners";
/// Reduces the allowance of a small volume whose user already holds more than is free.
const LARGE_USER_DIVISOR: u64 = 16;
const BLOCK_BYTES: u64 = 4096;
const MIN_BYTES: u64 = 8 << 20;
/// ext4 needs a few blocks of its own to complete writes that it has accepted.
const MIN_RESERVED_BLOCKS: u64 = 256;
/// A volume counts as full with less than 1/n left, because the job may free space before a shim has seen it.
const FULL_DIVISOR: u64 = 32;

/// A mounted volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Volume {
    dir: PathBuf,
    /// The directory that has an entry for each attempt with volumes.
    attempts_dir: PathBuf,
    /// The directory with the links to all volumes of the same user.
    owner_dir: PathBuf,
    /// The name of the loop device.
    device: String,
    /// The configured limit.
    limit: ByteSize,
}

impl Volume {
    /// Creates a volume whose files are in `dir`, and mounts it. It is unmounted with this mount namespace.
    pub(super) fn create(
        dir: &Path,
        state_dir: &Path,
        uid: u32,
        limit: ByteSize,
        mount_point: &Path,
    ) -> Result<Self, String> {
        let create = || {
            let file = File::options().read(true).write(true).create_new(true).open(dir.join(IMAGE))?;
            // The inode tables lie outside the allowance, so they must be small in relation to the disk.
            file.set_len(limit.0.min(Space::of(dir)?.total).max(MIN_BYTES))?;
            disk_image::format(&dir.join(IMAGE), &["-b", "4096", "-I", "256", "-i", "16384"])?;
            let (_device, path) = syscalls::attach_loop(&file, true)?;
            fs::create_dir_all(mount_point)?;
            let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOATIME;
            // With `discard`, deleting a file frees its space on the node's disk.
            mount(&path, mount_point, "ext4", flags, c"discard,noinit_itable")?;
            let device = path.trim_start_matches("/dev/").to_owned();
            let owner_dir = state_dir.join(OWNERS).join(uid.to_string());
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&owner_dir)?;
            symlink(dir, owner_dir.join(format!("{:x}", crate::sys::boottime().as_nanos())))?;
            let volume =
                Self { dir: dir.into(), attempts_dir: layers_dir(state_dir), owner_dir, device, limit };
            Limiter::new(volume.clone(), File::open(mount_point)?)?.adjust(1)?;
            io::Result::Ok(volume)
        };
        create().context(format_args!("create a file system in {}", dir.display()))
    }

    /// The disk space of all volumes of this one's user.
    fn owners_bytes(&self) -> u64 {
        let bytes = |link: PathBuf| {
            // The link of a deleted volume dangles.
            if link.try_exists().is_ok_and(|exists| !exists) {
                let _ = fs::remove_file(&link);
            }
            let files = [IMAGE, RESERVATION].into_iter().filter_map(|name| link.join(name).metadata().ok());
            files.map(|file| file.blocks() * 512).sum::<u64>()
        };
        fs::read_dir(&self.owner_dir).into_iter().flatten().flatten().map(|entry| bytes(entry.path())).sum()
    }
}

/// The bytes that a volume may add to those that it uses, if `count` volumes share the disk. All volumes of its user
/// have `owned` bytes.
///
/// All allowances together are at most half of the free space. A user's volumes also stay smaller than the spare space
/// that they leave, so the largest user stops first. Only small volumes may use the services' reserve.
fn allowance(used: u64, owned: u64, disk: Space, count: u64) -> u64 {
    let (shares, owned) = (2 * count.max(1), owned.max(used));
    let small = disk.free / (2 * shares) / if owned - used > disk.free { LARGE_USER_DIVISOR } else { 1 };
    (disk.spare().saturating_sub(owned) / shares).max(small.saturating_sub(used))
}

/// A shim's control of a volume.
pub(super) struct Limiter {
    volume: Volume,
    /// A directory on the volume, or on an overlay that writes to it. It also keeps the loop device from being reused.
    root: File,
    image: File,
    reservation: File,
}

impl Limiter {
    pub(super) fn new(volume: Volume, root: File) -> io::Result<Self> {
        let reservation =
            File::options().write(true).create(true).truncate(false).open(volume.dir.join(RESERVATION))?;
        Ok(Self { image: File::open(volume.dir.join(IMAGE))?, reservation, root, volume })
    }

    /// Sets the allowance. `siblings` is the number of the attempt's volumes.
    pub(super) fn adjust(&self, siblings: u64) -> io::Result<()> {
        let own = fstatvfs(&self.root)?;
        let (used, written) =
            ((own.f_blocks - own.f_bfree) * BLOCK_BYTES, self.image.metadata()?.blocks() * 512);
        let unwritten = used.saturating_sub(written);
        let unreserved = if self.reserve(unwritten).is_ok() { 0 } else { unwritten };
        let attempts = fs::read_dir(&self.volume.attempts_dir)?.count() as u64;
        let (owned, disk) = (self.volume.owners_bytes(), Space::of(&self.volume.dir)?);
        let bytes = allowance(used.max(written), owned, disk, attempts * siblings);
        let blocks = bytes.saturating_sub(unreserved) / BLOCK_BYTES;
        // Unlike the blocks that are reserved for root, these also bind overlayfs, which writes with root's rights.
        let path = format!("/sys/fs/ext4/{}/reserved_clusters", self.volume.device);
        fs::write(&path, own.f_bfree.saturating_sub(blocks).max(MIN_RESERVED_BLOCKS).to_string())
            .map_err(|error| io::Error::new(error.kind(), format!("cannot write {path}: {error}")))
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        match self.reservation.metadata()?.len() {
            length if length < bytes => Ok(fallocate(&self.reservation, FallocateFlags::empty(), 0, bytes)?),
            length if length > bytes => self.reservation.set_len(bytes),
            _ => Ok(()),
        }
    }

    /// The line for the job's log, if the volume is a writable layer and is full.
    pub(super) fn full_notice(&self) -> Option<String> {
        let own = fstatvfs(&self.root).ok()?;
        let (blocks, files) = (own.f_blocks - own.f_bfree, own.f_files - own.f_ffree);
        let lacks_inodes = own.f_ffree <= files / FULL_DIVISOR;
        if !lacks_inodes && own.f_bavail > blocks / FULL_DIVISOR {
            return None;
        }
        let is_at_limit = lacks_inodes || own.f_bfree <= blocks / FULL_DIVISOR + MIN_RESERVED_BLOCKS;
        Some(format!(
            "ff: warning: the container's writable layer is full, with {} in {files} files{}. Its limit is {} and {} files \
             (`limits.writable_layer` in the agent's configuration). Write large data to the mount.",
            ByteSize(blocks * BLOCK_BYTES),
            if is_at_limit { "" } else { ", because the node's disk has no more space for it" },
            self.volume.limit,
            own.f_files,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// Lets volumes use their whole allowance at the same time, until none grows. Returns the disk afterwards.
    fn fill(volumes: &mut [u64], mut disk: Space) -> Space {
        for _ in 0..1000 {
            let before = disk;
            for index in 0..volumes.len() {
                let more = allowance(volumes[index], 0, before, volumes.len() as u64);
                volumes[index] += more;
                disk.free -= more;
            }
        }
        disk
    }

    #[test]
    fn volumes_that_fill_up_leave_space_for_the_services_and_for_a_new_one() {
        let empty = Space { total: 1000 * GIB, free: 1000 * GIB };
        assert_eq!(allowance(0, 0, empty, 1), 450 * GIB);
        for count in [1, 2, 64] {
            let together = fill(&mut vec![0; count], empty);
            let (mut volumes, mut in_turn) = (Vec::new(), empty);
            for _ in 0..count {
                volumes.push(0);
                in_turn = fill(&mut volumes, in_turn);
            }
            for disk in [together, in_turn] {
                assert!(disk.free > 50 * GIB, "{count}: {disk:?}");
                assert!(allowance(0, 0, disk, count as u64 + 1) > GIB / 8, "{count}: {disk:?}");
            }
        }
    }

    #[test]
    fn many_volumes_of_one_user_take_little_more_than_one() {
        let free_after = |counts_user: bool| {
            let (mut disk, mut owned) = (Space { total: 1000 * GIB, free: 1000 * GIB }, 0);
            for count in 1..=100 {
                let mut used = 0;
                for _ in 0..2000 {
                    let more = allowance(used, if counts_user { owned } else { 0 }, disk, count);
                    (used, owned, disk.free) = (used + more, owned + more, disk.free - more);
                }
            }
            disk.free
        };
        assert!(free_after(true) > 400 * GIB && free_after(false) < 100 * GIB);
    }

    #[test]
    fn a_small_volume_works_on_a_disk_that_is_nearly_full() {
        let disk = Space { total: 1000 * GIB, free: 40 * GIB };
        assert_eq!((allowance(0, 0, disk, 1), allowance(10 * GIB, 0, disk, 1)), (10 * GIB, 0));
    }
}
