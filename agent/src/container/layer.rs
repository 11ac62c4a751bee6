//! A container's root file system: the image, the writable layer, and the files that Firefly adds.

use super::{Context, syscalls};
use crate::sys::Credentials;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::mount::{MountFlags, MoveMountFlags, OpenTreeFlags, mount, move_mount, open_tree};
use scheduler_job::program::{COMMANDS, LIBRARIES, LOADER, PROGRAM, SLURM_COMMANDS};
use scheduler_job::remove_tree;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The mount point of the root file system, relative to the layer's directory.
pub(super) const ROOT: &str = "root";
const MAX_ACCOUNT_FILE_BYTES: u64 = 1 << 20;

/// The job's user, as the container's `/etc/passwd` shows it.
pub(super) struct Account<'a> {
    pub(super) credentials: Option<&'a Credentials>,
    pub(super) name: &'a str,
    pub(super) home: &'a str,
}

/// Mounts the root file system in the current directory. Relative paths need no quoting in the overlay's options.
pub(super) fn mount_root(image: &File, user: Option<&Credentials>) -> Result<(), String> {
    ["image", "upper", "work", ROOT]
        .iter()
        .try_for_each(fs::create_dir)
        .context("create the writable layer")?;
    let (_device, path) = syscalls::attach_loop(image).context("attach a loop device")?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount(path, "image", "squashfs", flags | MountFlags::RDONLY, None)
        .context("mount the image as squashfs")?;
    if let Some(user) = user.filter(|user| user.uid != 0) {
        std::os::unix::fs::chown("upper", Some(user.uid), Some(user.gid))
            .context("create the writable layer")?;
        // Kernels before 5.19 cannot do this. The user can then write only where the image lets everybody.
        if give_image_to(user).is_ok() && mount_overlay("mapped", flags).is_ok() {
            return Ok(());
        }
    }
    mount_overlay("image", flags)
        .context("mount the writable layer; the agent's data_dir must be on a local disk")
}

fn give_image_to(user: &Credentials) -> io::Result<()> {
    let tree = open_tree(CWD, "image", OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    syscalls::map_root_to(tree.as_fd(), user)?;
    fs::create_dir("mapped")?;
    Ok(move_mount(&tree, "", CWD, "mapped", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

fn mount_overlay(lower: &str, flags: MountFlags) -> io::Result<()> {
    // Without `volatile`, the last unmount would sync the whole disk.
    let options = std::ffi::CString::new(format!("lowerdir={lower},upperdir=upper,workdir=work,volatile"))?;
    Ok(mount("firefly-container", ROOT, "overlay", flags, Some(options.as_c_str()))?)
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
