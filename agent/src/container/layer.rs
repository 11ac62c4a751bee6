//! A container's root file system: the image, the writable layer, and the files that Firefly adds.

use super::mount_cache::{self, Image};
use super::volume::Volume;
use super::{Context, ownership, syscalls};
use crate::sys::Credentials;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::mount::{
    MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount, move_mount, open_tree, unmount,
};
use scheduler_job::program::{COMMANDS, LIBRARIES, LOADER, PROGRAM, SLURM_COMMANDS};
use scheduler_job::remove_tree;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The mount point of the root file system, relative to the layer's directory.
pub(super) const ROOT: &str = "root";
/// The mount point of the writable layer's volume.
pub(super) const VOLUME: &str = "volume";
const FLAGS: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);
const MAX_ACCOUNT_FILE_BYTES: u64 = 1 << 20;

/// The job's user, as the container's `/etc/passwd` shows it.
pub(super) struct Account<'a> {
    pub(super) credentials: Option<&'a Credentials>,
    pub(super) name: &'a str,
    pub(super) home: &'a str,
}

/// The record of a base's writable layer, for each shim that uses it.
#[derive(Serialize, Deserialize)]
pub(super) struct Layer {
    pub(super) volume: Volume,
    /// A line for the job's log.
    pub(super) warning: Option<String>,
}

/// Mounts an image at `image` in the current directory. Jobs share its page cache if they mount the same device.
pub(super) fn mount_image((file, path): (File, PathBuf), state_dir: &Path) -> Result<(), String> {
    let (_device, device) = syscalls::attach_loop(&file, false).context("attach a loop device")?;
    let mount_at_image = |device: &str| mount(device, "image", "squashfs", FLAGS | MountFlags::RDONLY, None);
    let mount_shared = || {
        fs::create_dir("image")?;
        mount_at_image(&device)?;
        let metadata = file.metadata()?;
        let own = Image { path, identity: (metadata.dev(), metadata.ino()), device };
        let shared = mount_cache::exchange(state_dir, &own, &File::open("image")?);
        if let Some((shared, _root)) = shared.ok().filter(|(shared, _)| shared.device != own.device) {
            unmount("image", UnmountFlags::DETACH)?;
            mount_at_image(&shared.device)?;
        }
        io::Result::Ok(())
    };
    mount_shared().context("mount the image as squashfs")
}

/// Mounts the root file system from `image` and the volume. Relative paths need no quoting in the overlay's options.
/// Returns a warning if the image's files cannot be given to the user. `version` identifies the image's file.
pub(super) fn mount_root(
    user: Option<&Credentials>,
    state_dir: &Path,
    version: &str,
) -> Result<Option<String>, String> {
    ["volume/upper", "volume/work", ROOT]
        .iter()
        .try_for_each(fs::create_dir)
        .context("create the writable layer")?;
    let mut warning = None;
    if let Some(user) = user.filter(|user| user.uid != 0) {
        std::os::unix::fs::chown("volume/upper", Some(user.uid), Some(user.gid))
            .context("create the writable layer")?;
        let given = give_image_to(user).and_then(|()| mount_overlay("lowerdir=mapped")).or_else(|_| {
            ownership::mount_layer(&state_dir.join("ownership"), version, user)?;
            mount_overlay(&format!("lowerdir={}:image,metacopy=on", ownership::LAYER))
        });
        let Err(error) = given else { return Ok(None) };
        warning = Some(format!(
            "ff: warning: the image is not writable on this node, because its files cannot be given to your user: \
             {error}. You can write only where the image lets everybody."
        ));
    }
    mount_overlay("lowerdir=image").context("mount the writable layer").map(|()| warning)
}

fn give_image_to(user: &Credentials) -> io::Result<()> {
    let tree = open_tree(CWD, "image", OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    syscalls::map_root_to(tree.as_fd(), user)?;
    fs::create_dir("mapped")?;
    Ok(move_mount(&tree, "", CWD, "mapped", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

fn mount_overlay(lower: &str) -> io::Result<()> {
    // Without `volatile`, the last unmount would sync the volume. A work directory can then be used only once.
    remove_tree("volume/work/work".as_ref())?;
    let options =
        std::ffi::CString::new(format!("{lower},upperdir=volume/upper,workdir=volume/work,volatile"))?;
    Ok(mount("firefly-container", ROOT, "overlay", FLAGS, Some(options.as_c_str()))?)
}

/// Adds the mount points, the user's account, name resolution and Firefly's commands. Nothing runs in the container
/// yet, but the image may have links that point anywhere.
pub(super) fn populate(account: &Account<'_>) -> io::Result<()> {
    let root = Path::new(ROOT);
    remove_tree(&root.join(".firefly"))?;
    for name in ["dev", "etc", "proc", "sys", "tmp", ".firefly", &COMMANDS[1..], &LIBRARIES[1..]] {
        if !root.join(name).symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
            remove_tree(&root.join(name))?;
            fs::create_dir(root.join(name))?;
        }
    }
    for name in ["etc/hosts", "etc/resolv.conf"] {
        replace(name, &fs::read(Path::new("/").join(name)).unwrap_or_default(), 0o644)?;
    }
    for name in SLURM_COMMANDS.into_iter().chain(["ff"]) {
        let command = if name == "ff" { "" } else { name };
        let script =
            format!("#!/bin/sh\nexec {LOADER} --library-path {LIBRARIES} {PROGRAM} {command} \"$@\"\n");
        replace(&format!("{}/{name}", &COMMANDS[1..]), script.as_bytes(), 0o755)?;
    }
    let Account { credentials, name, home } = account;
    let (uid, gid) = credentials.map_or((0, 0), |user| (user.uid, user.gid));
    let shell = if open("bin/bash").is_ok() { "/bin/bash" } else { "/bin/sh" };
    // The first entry for a name or a number counts.
    replace(
        "etc/passwd",
        format!("{name}:*:{uid}:{gid}::{home}:{shell}\n{}", read("etc/passwd")).as_bytes(),
        0o644,
    )?;
    // sshd gives terminals to the group `tty` if there is one. It fails if that has another number on the host.
    let groups = read("etc/group");
    let mut groups: Vec<&str> = groups.lines().filter(|line| !line.starts_with("tty:")).collect();
    let own = format!("{name}:x:{gid}:");
    if !groups.iter().any(|line| line.split(':').nth(2) == Some(&gid.to_string())) {
        groups.insert(0, &own);
    }
    replace("etc/group", (groups.join("\n") + "\n").as_bytes(), 0o644)
}

/// Opens a file of the image. Its links cannot lead out of it.
fn open(path: &str) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(openat2(File::open(ROOT)?, path, flags, Mode::empty(), ResolveFlags::IN_ROOT)?.into())
}

fn read(path: &str) -> String {
    open(path).and_then(|file| io::read_to_string(file.take(MAX_ACCOUNT_FILE_BYTES))).unwrap_or_default()
}

/// Replaces a file whose parents are known to be directories.
fn replace(path: &str, contents: &[u8], mode: u32) -> io::Result<()> {
    let path = Path::new(ROOT).join(path);
    remove_tree(&path)?;
    fs::write(&path, contents)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}
