//! The system calls of containers that rustix does not wrap safely.

use crate::sys::Credentials;
use rustix::mount::{MountPropagationFlags, mount_change};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
const LO_FLAGS_READ_ONLY: u32 = 1;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
/// Another process can take a free loop device before we do.
const MAX_LOOP_ATTEMPTS: usize = 100;

/// `struct loop_config` of linux/loop.h, with the unused fields as padding.
#[repr(C)]
struct LoopConfig {
    fd: i32,
    before_flags: [u32; 14],
    flags: u32,
    after_flags: [u64; 30],
}

const _: () = assert!(size_of::<LoopConfig>() == 304 && std::mem::offset_of!(LoopConfig, flags) == 60);

fn check(result: impl Into<i64>) -> io::Result<i64> {
    Some(result.into()).filter(|result| *result >= 0).ok_or_else(io::Error::last_os_error)
}

/// Moves this process into a copy of its mount namespace, from which no mount propagates back.
pub(super) fn unshare_mounts() -> io::Result<()> {
    // SAFETY: a system call on a constant.
    check(unsafe { libc::unshare(libc::CLONE_NEWNS) })?;
    Ok(mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}

/// Attaches a loop device, which detaches itself when it is neither open nor mounted. Returns it and its path.
pub(super) fn attach_loop(image: &File, is_writable: bool) -> io::Result<(File, String)> {
    let control = File::open("/dev/loop-control")?;
    let flags = LO_FLAGS_AUTOCLEAR | if is_writable { 0 } else { LO_FLAGS_READ_ONLY };
    let config = LoopConfig { fd: image.as_raw_fd(), before_flags: [0; 14], flags, after_flags: [0; 30] };
    for _ in 0..MAX_LOOP_ATTEMPTS {
        // SAFETY: the request has no argument.
        let number = check(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })?;
        let path = format!("/dev/loop{number}");
        let device = File::options().read(true).write(is_writable).open(&path)?;
        // SAFETY: the kernel reads `config`, which has the layout that the request expects.
        match check(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) }) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            result => return result.map(|_| (device, path)),
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

fn set_attributes(mount: BorrowedFd<'_>, attributes: &libc::mount_attr, flags: i32) -> io::Result<()> {
    let (flags, size) = (flags | libc::AT_EMPTY_PATH, size_of_val(attributes));
    // SAFETY: the kernel reads `size` bytes of `attributes`, and a constant string.
    check(unsafe {
        libc::syscall(libc::SYS_mount_setattr, mount.as_raw_fd(), c"".as_ptr(), flags, attributes, size)
    })
    .map(drop)
}

/// Sets `MOUNT_ATTR_` flags of a mount.
pub(super) fn restrict(mount: BorrowedFd<'_>, attr_set: u64, is_recursive: bool) -> io::Result<()> {
    let attributes = libc::mount_attr { attr_set, attr_clr: 0, propagation: 0, userns_fd: 0 };
    set_attributes(mount, &attributes, if is_recursive { libc::AT_RECURSIVE } else { 0 })
}

/// A user namespace that maps root to these IDs.
pub(super) fn user_namespace(uid: u32, gid: u32) -> io::Result<File> {
    // Only a process can create one.
    let mut command = Command::new("cat");
    // SAFETY: a system call on a constant.
    unsafe { command.pre_exec(|| check(libc::unshare(libc::CLONE_NEWUSER)).map(drop)) };
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
    let process = format!("/proc/{}", child.id());
    let namespace = std::fs::write(format!("{process}/uid_map"), format!("0 {uid} 1"))
        .and_then(|()| std::fs::write(format!("{process}/gid_map"), format!("0 {gid} 1")))
        .and_then(|()| File::open(format!("{process}/ns/user")));
    child.wait()?;
    namespace
}

/// Shows root's files on a detached mount as the user's.
pub(super) fn map_root_to(mount: BorrowedFd<'_>, user: &Credentials) -> io::Result<()> {
    let namespace = user_namespace(user.uid, user.gid)?;
    let userns_fd = u64::from(namespace.as_raw_fd().cast_unsigned());
    set_attributes(
        mount,
        &libc::mount_attr { attr_set: libc::MOUNT_ATTR_IDMAP, attr_clr: 0, propagation: 0, userns_fd },
        0,
    )
}

/// Runs `action` with a user's file permissions. This process must be root, and have one thread.
pub(super) fn as_user<T>(
    user: Option<&Credentials>,
    action: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let Some(user) = user else { return action() };
    // SAFETY: system calls on numbers, and on a list that outlives the call.
    unsafe {
        check(libc::setgroups(user.groups.len(), user.groups.as_ptr()))?;
        check(libc::setegid(user.gid))?;
        check(libc::seteuid(user.uid))?;
    }
    let result = action();
    // SAFETY: system calls on numbers.
    unsafe {
        check(libc::seteuid(0))?;
        check(libc::setegid(0))?;
    }
    result
}

/// The paths from which the loader has loaded this program's shared libraries, including its own.
pub(super) fn loaded_libraries() -> Vec<String> {
    unsafe extern "C" fn add(
        info: *mut libc::dl_phdr_info,
        _: usize,
        paths: *mut libc::c_void,
    ) -> libc::c_int {
        // SAFETY: the loader passes a valid record with a C string, and `paths` is the vector below.
        let (name, paths) =
            unsafe { (std::ffi::CStr::from_ptr((*info).dlpi_name), &mut *paths.cast::<Vec<String>>()) };
        paths.extend(name.to_str().ok().filter(|name| name.starts_with('/')).map(str::to_owned));
        0
    }
    let mut paths = Vec::new();
    // SAFETY: the callback uses the vector only during the call.
    unsafe { libc::dl_iterate_phdr(Some(add), (&raw mut paths).cast()) };
    paths
}
