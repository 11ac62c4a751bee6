//! The agent's and the shims' small state files. Each is replaced as a whole.
//!
//! A sync can wait for everything that any job has written to the disk, so it never lies on the path of a rank's start
//! or end. Ranks do not survive a reboot, and a reader must expect that a power cut has left their files empty.
//!
//! A file that must change even on a full disk has spare files ([`reserve`]), which are overwritten and swapped in.

use firefly_types::atomic_file::{self, Durability, Mode};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Limits the cost of reading a damaged file. JSON can take six times the bytes of a job's specification.
const MAX_BYTES: u64 = 64 << 20;
const SPARE_BYTES: usize = 4096;
/// The second takes the place of the first when that becomes the file.
const SPARES: [&str; 2] = [".spare", ".spare2"];

/// Replaces `path` by `value`. `mode` is that of a new file.
pub(crate) fn write<T: Serialize>(path: &Path, value: &T, mode: u32) -> io::Result<()> {
    replace(path, &serde_json::to_vec(value).map_err(io::Error::other)?, mode)
}

/// Like [`write`], and the result survives a power cut. Not for the agent's main loop.
pub(crate) fn write_durably<T: Serialize>(path: &Path, value: &T, mode: u32) -> io::Result<()> {
    replace_and_sync(path, &serde_json::to_vec(value).map_err(io::Error::other)?, mode, Durability::SyncAll)
}

/// Allocates the disk space for later changes of `path`. Its readers must ignore trailing spaces.
pub(crate) fn reserve(path: &Path) -> io::Result<()> {
    for suffix in SPARES {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(0o600);
        options.open(beside(path, suffix))?.write_all(&[b' '; SPARE_BYTES])?;
    }
    Ok(())
}

/// Replaces the content of `path` in one step.
pub(crate) fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace_and_sync(path, bytes, mode, Durability::Unsynced)
}

fn replace_and_sync(path: &Path, bytes: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    atomic_file::replace(path, bytes, Mode::Masked(mode), durability)
        .or_else(|error| replace_with_spare(path, bytes, mode).map_err(|_| error))
}

fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn replace_with_spare(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let [spare, next] = SPARES.map(|suffix| beside(path, suffix));
    let mut file = OpenOptions::new().write(true).custom_flags(libc::O_NOFOLLOW).open(&spare)?;
    // Truncation would give up blocks.
    let padding = usize::try_from(file.metadata()?.len()).unwrap_or(0).saturating_sub(bytes.len());
    file.write_all(&[bytes, &vec![b' '; padding]].concat())?;
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    file.sync_data()?;
    // The old file becomes the spare.
    if renameat_with(CWD, &spare, CWD, path, RenameFlags::EXCHANGE).is_err() {
        fs::rename(&spare, path)?;
        let _ = fs::rename(next, spare);
    }
    Ok(())
}

/// Reads a state file. Returns `None` if it does not exist.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let size = match fs::metadata(path) {
        Ok(meta) => meta.len(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e),
    };
    if size > MAX_BYTES {
        return Err(io::Error::other(format!("{} is too large ({size} bytes)", path.display())));
    }
    let bytes = fs::read(path)?;
    serde_json::from_slice(&bytes)
        .map(Some)
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {e}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_file_changes_repeatedly_when_no_file_can_be_created() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        fs::create_dir(beside(&path, ".new")).unwrap();
        write(&path, &1, 0o600).expect_err("there is no spare");
        reserve(&path).unwrap();
        for value in [1_000_000, 20_000, 300, 4] {
            write(&path, &value, 0o600).unwrap();
            assert_eq!(read(&path).unwrap(), Some(value));
        }
    }
}
