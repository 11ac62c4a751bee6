//! Access to a backup location as a tree of objects, for backups other than the store's own.

use super::bucket::{Bucket, Retry};
use super::directory::Directory;
use super::files::{Files, MAX_FILE_BYTES};
use super::location::BackupPlace;
use super::mounts::require_mounted;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Longer ranges are read in several requests, because a response is limited to [`MAX_FILE_BYTES`].
const MAX_REQUEST_BYTES: u64 = MAX_FILE_BYTES / 2;

/// The objects in a directory or a bucket. A name is a relative path. All calls block.
///
/// `NotFound` means that the location was reached and the object is not there.
pub struct ObjectStore(Storage);

enum Storage {
    Directory(PathBuf),
    Bucket(Box<Bucket>),
}

fn create_directory(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !parent.exists() {
        create_directory(parent)?;
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => File::open(parent)?.sync_all(),
    }
}

fn list_tree(root: &Path, directory: &str, objects: &mut Vec<(String, u64)>) -> io::Result<()> {
    let entries = match fs::read_dir(root.join(directory)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = format!("{directory}/{}", entry.file_name().to_string_lossy());
        match fs::metadata(entry.path()) {
            Ok(metadata) if metadata.is_dir() => list_tree(root, &name, objects)?,
            Ok(metadata) => objects.push((name, metadata.len())),
            // Another process has renamed or removed it.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl ObjectStore {
    /// The suffix of a file that is being written, or whose writer was killed.
    pub const UNFINISHED: &str = ".new";

    /// `s3_access` is the text of a credentials file. It replaces all other sources of credentials.
    ///
    /// # Errors
    /// If the directory is below a configured mount point on which nothing is mounted.
    pub fn open(place: &BackupPlace, s3_access: Option<String>) -> io::Result<Self> {
        Ok(Self(match place {
            BackupPlace::Folder(path) => {
                require_mounted(path)?;
                Storage::Directory(path.clone())
            }
            BackupPlace::Bucket { name, prefix, keys } => {
                let bucket = Bucket::new(name.clone(), prefix, keys.clone(), Retry::RESTORE);
                Storage::Bucket(Box::new(bucket.with_access(s3_access)))
            }
        }))
    }

    /// The names and sizes of the objects at any depth below `directory`, in any order.
    pub fn list(&self, directory: &str) -> io::Result<Vec<(String, u64)>> {
        match &self.0 {
            Storage::Directory(root) => {
                let mut objects = Vec::new();
                list_tree(root, directory, &mut objects).map(|()| objects)
            }
            Storage::Bucket(bucket) => bucket.list_tree(directory),
        }
    }

    /// Reads a whole object.
    pub fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        self.read_range(name, 0, u64::MAX)
    }

    /// Reads `length` bytes, or fewer at the end of the object.
    pub fn read_range(&self, name: &str, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        match &self.0 {
            Storage::Directory(root) => {
                let mut file = File::open(root.join(name))?;
                bytes.reserve(length.min(file.metadata()?.len()) as usize);
                file.seek(SeekFrom::Start(offset))?;
                file.take(length).read_to_end(&mut bytes)?;
            }
            Storage::Bucket(bucket) => {
                while let wanted @ 1.. = (length - bytes.len() as u64).min(MAX_REQUEST_BYTES) {
                    let part = bucket.read_range(name, offset + bytes.len() as u64, wanted)?;
                    bytes.extend_from_slice(&part);
                    if part.len() as u64 != wanted {
                        break;
                    }
                }
            }
        }
        Ok(bytes)
    }

    /// Creates an object atomically and durably, with the directories above it.
    pub fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        match &self.0 {
            Storage::Directory(root) => {
                if let Some(directory) = root.join(name).parent().filter(|directory| !directory.exists()) {
                    create_directory(directory)?;
                }
                let (directory, name) = name.rsplit_once('/').unwrap_or(("", name));
                Directory(root.join(directory)).write(name, bytes)
            }
            Storage::Bucket(bucket) => bucket.write(name, bytes),
        }
    }

    /// Removes an object, if it exists.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        let removed = match &self.0 {
            Storage::Directory(root) => fs::remove_file(root.join(name)),
            Storage::Bucket(bucket) => bucket.remove(name),
        };
        removed.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
    }
}
