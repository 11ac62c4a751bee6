//! File systems in files on the node's disk, which bound what a job can write: `--tmp` and a container's writable layer.

use rustix::fs::statvfs;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The last 1/n of the disk is kept for the node's services.
const RESERVED_DIVISOR: u64 = 10;

/// The disk space of a file system, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Space {
    pub(crate) total: u64,
    pub(crate) free: u64,
}

impl Space {
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        let disk = statvfs(path)?;
        Ok(Self { total: disk.f_blocks * disk.f_frsize, free: disk.f_bavail * disk.f_frsize })
    }

    /// The free space without the services' reserve.
    pub(crate) fn spare(self) -> u64 {
        self.free.saturating_sub(self.total / RESERVED_DIVISOR)
    }
}

/// The path of an installed program. A service's `PATH` may lack the directories of system programs.
pub(crate) fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    dirs.map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// The reason why this node cannot create such file systems, if there is one.
pub(crate) fn unsupported_reason() -> Option<&'static str> {
    if find_program("mkfs.ext4").is_none() {
        return Some("mkfs.ext4 is not installed");
    }
    (!Path::new("/dev/loop-control").exists()).then_some("loop devices are not available")
}

/// Creates an ext4 file system in a file that contains only zeros. `options` are further ones of mkfs.ext4.
pub(crate) fn format(file: &Path, options: &[&str]) -> io::Result<()> {
    let mut command = Command::new(find_program("mkfs.ext4").unwrap_or_else(|| "mkfs.ext4".into()));
    // No journal, spare superblocks or table initialisation: the data need not survive a crash.
    command.args(["-q", "-F", "-m", "0", "-O", "^has_journal,^resize_inode,sparse_super2"]);
    run(command.args(["-E", "lazy_itable_init=1,nodiscard,num_backup_sb=0"]).args(options).arg(file))
}

/// Runs a system program. The error contains the first line of its standard error.
pub(crate) fn run(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    let name = Path::new(command.get_program()).file_name().map(OsStr::to_string_lossy).unwrap_or_default();
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!(
        "{name}: {}",
        stderr.lines().next().unwrap_or("failed without an error message")
    )))
}
