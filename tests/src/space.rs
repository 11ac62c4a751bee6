//! Clusters on small dedicated file systems, and writers that fill them.

use crate::{Ran, eventually, ff, observe, ran, tell_logs};
use firefly_local::LocalCluster;
use fs3_mount::MountProcess;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Bytes in a mebibyte.
pub const MIB: u64 = 1 << 20;
/// A write that takes longer has hung, even on a busy machine.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

fn run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// An ext4 file system on a loop device.
pub struct Disk(tempfile::TempDir);

impl Disk {
    /// Creates and mounts one. `quotas` enables user quotas.
    pub fn new(bytes: u64, quotas: bool) -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        fs::create_dir(disk.path()).unwrap();
        disk.format(bytes, quotas);
        disk
    }

    fn format(&self, bytes: u64, quotas: bool) {
        let image = self.0.path().join("image");
        File::create(&image).unwrap().set_len(bytes).unwrap();
        // No reserved blocks, because the servers run as root and could use them.
        let mut make = Command::new("mkfs.ext4");
        make.args(["-q", "-m", "0"]).args(if quotas { &["-O", "quota"][..] } else { &[] });
        run(make.arg(&image));
        let options = if quotas { "loop,usrquota" } else { "loop" };
        run(Command::new("mount").args(["-o", options]).arg(&image).arg(self.path()));
    }

    /// Makes all further writes fail, as after an error of the device.
    pub fn fail(&self) {
        run(Command::new("mount").args(["-o", "remount,abort"]).arg(self.path()));
    }

    /// Detaches the file system, although it may be in use.
    pub fn detach(&self) {
        run(Command::new("umount").arg("-l").arg(self.path()));
        fs::remove_file(self.0.path().join("image")).unwrap();
    }

    /// Mounts an empty file system in the place of the detached one.
    pub fn attach_new(&self, bytes: u64) {
        self.format(bytes, false);
    }

    /// The directory.
    pub fn path(&self) -> PathBuf {
        self.0.path().join("disk")
    }

    /// As [`df`].
    pub fn usage(&self) -> (u64, u64) {
        df(&self.path())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}

/// The used and the available bytes of a file system.
pub fn df(path: &Path) -> (u64, u64) {
    let path = std::ffi::CString::new(path.to_str().unwrap()).unwrap();
    // SAFETY: zeros are a valid statvfs, the kernel fills it, and the path ends with a NUL.
    let now = unsafe {
        let mut now: libc::statvfs = std::mem::zeroed();
        assert_eq!(libc::statvfs(path.as_ptr(), &mut now), 0, "{}", io::Error::last_os_error());
        now
    };
    observe(((now.f_blocks - now.f_bfree) * now.f_frsize, now.f_bavail * now.f_frsize))
}

/// Calls lseek(2). The error is the errno.
pub fn seek(file: &File, from: u64, whence: i32) -> Result<u64, i32> {
    // SAFETY: lseek takes no pointers.
    let found = unsafe { libc::lseek(file.as_raw_fd(), from as i64, whence) };
    if found < 0 { Err(io::Error::last_os_error().raw_os_error().unwrap()) } else { Ok(found as u64) }
}

/// A cluster as `ff up` makes it, with one mount.
pub struct SmallCluster {
    /// The directory.
    pub state: PathBuf,
    mount: Option<MountProcess>,
    /// The disk that holds all state.
    pub disk: Disk,
    /// The uid of the servers.
    user: u32,
}

impl SmallCluster {
    /// Starts a cluster on a new disk of this size.
    pub fn new(bytes: u64) -> Self {
        Self::on(Disk::new(bytes, false), 0)
    }

    /// Starts a cluster whose servers run as `user`.
    pub fn on(disk: Disk, user: u32) -> Self {
        std::os::unix::fs::chown(disk.path(), Some(user), Some(user)).unwrap();
        fs::set_permissions(disk.0.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let mut up = Self { state: disk.path().join("state"), mount: None, disk, user };
        up.ff(&["up", "--port-base", "0", "--agents", "1"]).ok();
        up.remount();
        eventually("a file can be written", || fs::write(up.at().join("keep"), "kept").is_ok());
        up
    }

    /// Runs `ff` as the servers' user.
    pub fn ff(&self, args: &[&str]) -> Ran {
        let mut command = Command::new(ff());
        command.arg("--state").arg(&self.state).args(args);
        if self.user != 0 {
            command.uid(self.user).gid(self.user).env("HOME", self.disk.path());
        }
        ran(command)
    }

    /// The mount point.
    pub fn at(&self) -> PathBuf {
        self.disk.0.path().join("mnt")
    }

    fn remount(&mut self) {
        self.mount = Some(MountProcess::start(&ff(), &self.state, &self.at()).expect("the mount"));
    }

    /// Runs `ff down` and `ff up`, and checks that an earlier file survives.
    pub fn restart(&mut self) {
        self.mount.take().unwrap().unmount().unwrap();
        self.ff(&["down"]).ok();
        self.ff(&["up"]).ok();
        self.remount();
        let keep = self.at().join("keep");
        eventually("the file from before the restart is readable", || {
            fs::read(&keep).is_ok_and(|text| text == b"kept")
        });
    }
}

impl Drop for SmallCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tell_logs(&LocalCluster::at(&self.state));
        }
        self.mount = None;
        let _ = LocalCluster::at(&self.state).stop(Duration::from_secs(5), |_| ());
    }
}

/// ENOSPC or EDQUOT.
fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Writes until the file system is full. Returns the bytes written.
pub fn fill(path: &Path) -> u64 {
    let (mut file, block, mut written) = (File::create(path).unwrap(), vec![7; 1 << 20], 0);
    loop {
        let started = Instant::now();
        let result = file.write_all(&block).and_then(|()| match written % (16 * MIB) {
            0 => file.sync_data(),
            _ => Ok(()),
        });
        assert!(started.elapsed() < WRITE_TIMEOUT, "a write stalled for {:?}", started.elapsed());
        match result {
            Ok(()) => written += MIB,
            Err(error) => {
                assert!(is_full(&error), "{error}");
                return written;
            }
        }
        assert!(written < 2048 * MIB, "more was written than the disk can hold");
    }
}
