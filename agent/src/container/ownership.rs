//! The ownership layer, which gives an image's files to a user where the kernel cannot ID-map squashfs (before Linux 6.2).
//!
//! It is the upper directory of an overlay with `metacopy=on` after a recursive `chown`: a copy of the image's metadata
//! without any data. Building it takes time for each file, so the node caches it for each image and user. It is stored as
//! an ext4 image, so that it appears and disappears as one file.

use super::syscalls;
use crate::disk_image::{self, Space};
use crate::sys::Credentials;
use crate::tmp::names;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

/// The mount point, and the layer in it. Like `image`, they are relative to the current directory.
const MOUNT_POINT: &str = "ownership";
pub(super) const LAYER: &str = "ownership/upper";
const FLAGS: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);
/// Each hard link needs an inode of its own, and squashfs does not count them. Unused inodes take no disk space.
const INODES_PER_FILE: u64 = 8;
const SPARE_INODES: u64 = 1 << 16;
/// Enough for an inode and a directory's block.
const BYTES_PER_INODE: u64 = 8192;
/// The cache uses at most 1/n of the disk, apart from its newest layer.
const CACHE_DIVISOR: u64 = 50;

/// Mounts the layer of the image that is mounted at `image`, after building it if necessary. `version` identifies that
/// image's file.
pub(super) fn mount_layer(cache: &Path, version: &str, user: &Credentials) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(cache)?;
    fs::create_dir(MOUNT_POINT)?;
    let path = cache.join(format!("{version}-{}-{}", user.uid, user.gid));
    let file = File::open(&path).or_else(|_| build_once(&path, user))?;
    file.set_modified(SystemTime::now())?;
    let (_device, device) = syscalls::attach_loop(&file, false)?;
    mount(device, MOUNT_POINT, "ext4", FLAGS | MountFlags::RDONLY, None).inspect_err(|_| {
        // The next job builds it again.
        let _ = fs::remove_file(&path);
    })?;
    prune(cache, Space::of(cache)?.total / CACHE_DIVISOR);
    Ok(())
}

fn build_once(path: &Path, user: &Credentials) -> io::Result<File> {
    let partial = path.with_extension("partial");
    let file = File::options().read(true).write(true).create(true).truncate(false).open(&partial)?;
    // The loop device shares this lock. If the helper is killed, the next one waits for the device's last write.
    file.lock()?;
    if !path.exists() {
        let is_current =
            partial.metadata().is_ok_and(|found| Some(found.ino()) == file.metadata().ok().map(|m| m.ino()));
        if !is_current {
            // The previous holder of the lock has failed, and has removed the file.
            return build_once(path, user);
        }
        let built = build(&file, &partial, user).and_then(|()| fs::rename(&partial, path));
        if built.is_err() {
            let _ = fs::remove_file(&partial);
        }
        file.unlock()?;
        built?;
    }
    File::open(path)
}

fn build(file: &File, path: &Path, user: &Credentials) -> io::Result<()> {
    let inodes = rustix::fs::statvfs("image")?.f_files * INODES_PER_FILE + SPARE_INODES;
    file.set_len(0)?;
    file.set_len((inodes * BYTES_PER_INODE).min(Space::of(path)?.free / 2))?;
    // The attributes of overlayfs fit into an inode of this size.
    disk_image::format(path, &["-b", "4096", "-I", "512", "-i", &BYTES_PER_INODE.to_string()])?;
    let (_device, device) = syscalls::attach_loop(file, true)?;
    mount(device, MOUNT_POINT, "ext4", FLAGS, c"noinit_itable")?;
    let changed = change_owners(user);
    unmount(MOUNT_POINT, UnmountFlags::empty())?;
    changed.and_then(|()| file.sync_all())
}

fn change_owners(user: &Credentials) -> io::Result<()> {
    [LAYER, "ownership/work", "merged"].iter().try_for_each(fs::create_dir)?;
    let options =
        c"lowerdir=image,upperdir=ownership/upper,workdir=ownership/work,metacopy=on,index=off,volatile";
    mount("firefly-ownership", "merged", "overlay", FLAGS, options)?;
    let owner = format!("+{}:+{}", user.uid, user.gid);
    let changed = disk_image::run(Command::new("chown").args(["-R", "-P", "-h", &owner, "merged"]));
    unmount("merged", UnmountFlags::empty())?;
    changed
}

/// Removes the least recently used layers above `max_bytes`. Containers that have mounted one keep it.
fn prune(cache: &Path, max_bytes: u64) {
    let entry = |name: String| {
        let metadata = cache.join(&name).metadata().ok()?;
        Some((metadata.modified().ok()?, metadata.blocks() * 512, cache.join(name)))
    };
    let mut layers: Vec<_> = names(cache).into_iter().filter_map(entry).collect();
    layers.sort_unstable_by(|a, b| b.cmp(a));
    let mut total = 0;
    for (index, (_, bytes, path)) in layers.iter().enumerate() {
        total += bytes;
        // A locked file is being built.
        if index > 0 && total > max_bytes && File::open(path).is_ok_and(|file| file.try_lock().is_ok()) {
            let _ = fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn the_cache_keeps_its_newest_layers() {
        let cache = tempfile::tempdir().unwrap();
        for (name, seconds) in [("old", 1), ("newest", 3), ("new", 2)] {
            let path = cache.path().join(name);
            fs::write(&path, [1; 1 << 16]).unwrap();
            File::open(path)
                .unwrap()
                .set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
                .unwrap();
        }
        let kept = |max_bytes| {
            prune(cache.path(), max_bytes);
            let mut names = names(cache.path());
            names.sort();
            names
        };
        assert_eq!(kept(5 << 15), ["new", "newest"]);
        assert_eq!(kept(0), ["newest"]);
    }
}
