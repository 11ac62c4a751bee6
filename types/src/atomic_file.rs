//! Atomic replacement of a file: a reader sees either the old content or the new content.
//!
//! The content is written to a new file beside the target, which is then renamed. So the result belongs to this
//! process's user, and a symbolic link at either name is replaced, never followed.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// The state of a replaced file after a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Nothing is synced. The file may be old, new or empty.
    Unsynced,
    /// The file is synced before the rename. It is either old or new.
    SyncFile,
    /// The directory is also synced, after the rename. The file is new.
    SyncAll,
}

/// The permissions of the new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// These bits without those of the umask.
    Masked(u32),
    /// These bits, whatever the umask is.
    Exact(u32),
}

impl Mode {
    /// The mode that `std::fs::write` uses.
    pub const DEFAULT: Self = Self::Masked(0o666);
    /// Access for the owner only.
    pub const PRIVATE: Self = Self::Masked(0o600);
}

/// Creates or replaces a file that has one writer at a time. A crash can leave `<path>.new` until the next call.
pub fn replace(path: &Path, bytes: impl AsRef<[u8]>, mode: Mode, durability: Durability) -> io::Result<()> {
    replace_through("new", path, bytes.as_ref(), mode, durability)
}

/// Like [`replace`], for a file or directory with other writers. The temporary name is unique, so no later call removes
/// a file that a crash has left.
pub fn replace_shared(
    path: &Path,
    bytes: impl AsRef<[u8]>,
    mode: Mode,
    durability: Durability,
) -> io::Result<()> {
    // Forked processes draw the same random numbers.
    let extension = format!("{}-{:x}.new", std::process::id(), rand::random::<u64>());
    replace_through(&extension, path, bytes.as_ref(), mode, durability)
}

fn replace_through(
    extension: &str,
    path: &Path,
    bytes: &[u8],
    mode: Mode,
    durability: Durability,
) -> io::Result<()> {
    // Without a file name, no extension could be added.
    path.file_name().ok_or(io::ErrorKind::InvalidFilename)?;
    let temporary = path.with_added_extension(extension);
    // On a full disk, a partial file would keep the last free space.
    write_new(&temporary, bytes, mode, durability)
        .and_then(|()| fs::rename(&temporary, path))
        .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    if durability == Durability::SyncAll {
        File::open(path.with_file_name("."))?.sync_all()?;
    }
    Ok(())
}

fn write_new(path: &Path, bytes: &[u8], mode: Mode, durability: Durability) -> io::Result<()> {
    let (Mode::Masked(bits) | Mode::Exact(bits)) = mode;
    let create = || File::options().write(true).create_new(true).mode(bits).open(path);
    let mut file = match create() {
        // An existing file could have another mode or owner, or be a link.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let _ = fs::remove_file(path);
            create()?
        }
        created => created?,
    };
    file.write_all(bytes)?;
    if mode == Mode::Exact(bits) {
        file.set_permissions(Permissions::from_mode(bits))?;
    }
    if durability == Durability::Unsynced { Ok(()) } else { file.sync_all() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_and_mode_replace_those_of_the_old_file_and_of_a_leftover() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.toml");
        for (text, mode, bits, durability) in [
            ("first", Mode::Exact(0o666), 0o666, Durability::Unsynced),
            ("2", Mode::PRIVATE, 0o600, Durability::SyncFile),
            ("", Mode::Exact(0o100_640), 0o640, Durability::SyncAll),
        ] {
            fs::write(dir.path().join("a.toml.new"), "left by a crash").unwrap();
            replace(&path, text, mode, durability).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o7777, bits);
            assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        }
    }

    #[test]
    fn symbolic_links_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let [path, temporary, other] = ["a", "a.new", "other"].map(|name| dir.path().join(name));
        for link in [&path, &temporary] {
            std::os::unix::fs::symlink(&other, link).unwrap();
        }
        replace(&path, "new", Mode::DEFAULT, Durability::Unsynced).unwrap();
        assert!(path.is_file() && !other.exists());
    }

    #[test]
    fn a_failure_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();
        replace(&path, "new", Mode::DEFAULT, Durability::Unsynced).unwrap_err();
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn concurrent_writers_never_expose_a_partial_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = &dir.path().join("a");
        std::thread::scope(|scope| {
            for byte in 0..4 {
                scope.spawn(move || {
                    for _ in 0..20 {
                        replace_shared(path, [byte; 100], Mode::DEFAULT, Durability::Unsynced).unwrap();
                        let read = fs::read(path).unwrap();
                        assert_eq!(read, [read[0]; 100]);
                    }
                });
            }
        });
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
