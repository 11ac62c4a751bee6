//! The seam between the store and the file system: everything durable goes through [`Disk`], so
//! that tests can put a disk under it that loses and tears what was not synced
//! ([`crate::lossy::LossyDisk`]).

use crate::room::{self, Room};
use redb::Database;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The verification reads the whole database, which would delay the start of a larger one for minutes.
const MAX_VERIFIED_BYTES: u64 = 1 << 30;
/// A file with this name lets a store with a corrupt page start.
const UNVERIFIED: &str = "unverified";

/// Bytes of zeros that are written behind the end of a log file when it has reached those before. Where frames replace them,
/// fdatasync has no new length and no new blocks to record, and takes half the time.
const AHEAD: usize = 256 << 10;
/// A frame of more bytes would use them up too soon.
const SHORT_FRAME: usize = AHEAD / 4;

/// A folder of log files plus the state machine's database.
pub trait Disk: Send + Sync + 'static {
    /// Names of all log files, in any order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// The whole content of a log file.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;
    /// Makes an empty log file. Its name is durable after [`Disk::sync_dir`].
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Shortens a log file and syncs it.
    fn truncate(&self, name: &str, len: u64) -> io::Result<()>;
    /// Removes a log file; durable after [`Disk::sync_dir`].
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes creations and removals durable.
    fn sync_dir(&self) -> io::Result<()>;
    /// Opens or creates the state machine's database with a page cache of `cache_bytes`.
    fn database(&self, cache_bytes: usize) -> Result<Database, redb::DatabaseError>;
    /// Whether too little room is left for additions.
    fn is_short(&self) -> bool {
        false
    }
    /// Whether there is room for what could lie elsewhere.
    fn has_plenty(&self) -> bool {
        true
    }
    /// Frees what was kept for a full disk, if it is full. Called before each write.
    fn release_reserve(&self) {}
    /// For messages.
    fn describe(&self) -> String;
}

/// A log file that grows. Until it is finished, zeros may follow what was appended.
pub trait DiskFile: Send {
    /// Adds at the end.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Makes everything appended durable (fdatasync).
    fn sync(&mut self) -> io::Result<()>;
    /// Nothing more is appended: the file ends where that does, durably.
    fn finish(&mut self) -> io::Result<()>;
}

/// A folder of a real file system.
pub struct RealDisk {
    dir: PathBuf,
    room: Arc<Room>,
}

impl RealDisk {
    /// Uses `dir`, made if it is not there.
    pub fn open(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir.join("log"))?;
        keep_private(dir)?;
        let room = Arc::new(Room::of(dir));
        room.release();
        room::keep(dir)?;
        // The folders' own names must survive too.
        File::open(dir)?.sync_all()?;
        if let Some(parent) = dir.parent().filter(|p| !p.as_os_str().is_empty()) {
            File::open(parent)?.sync_all()?;
        }
        Ok(Self { dir: dir.to_owned(), room })
    }

    pub(crate) fn database_path(&self) -> PathBuf {
        self.dir.join("state.redb")
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.dir.join("log").join(name)
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(self.dir.join("log"))? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(self.log_path(name))?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new().write(true).create_new(true).open(self.log_path(name))?;
        Ok(Box::new(RealFile { file, end: 0, written: 0, room: self.room.clone() }))
    }

    fn truncate(&self, name: &str, len: u64) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(self.log_path(name))?;
        file.set_len(len)?;
        file.sync_all()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.log_path(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        File::open(self.dir.join("log"))?.sync_all()
    }

    fn database(&self, cache_bytes: usize) -> Result<Database, redb::DatabaseError> {
        let path = self.database_path();
        if !path.exists() {
            // A database that a crash left half made cannot be opened, so it is made under
            // another name and renamed when whole.
            let new = self.dir.join("state.redb.new");
            let io = redb::StorageError::from;
            if new.exists() {
                std::fs::remove_file(&new).map_err(io)?;
            }
            drop(Database::create(&new)?);
            File::open(&new).and_then(|f| f.sync_all()).map_err(io)?;
            std::fs::rename(&new, &path).map_err(io)?;
            File::open(&self.dir).and_then(|d| d.sync_all()).map_err(io)?;
        }
        // The file got its name when it was complete, so an empty one has lost its contents.
        let bytes = path.metadata().map_err(redb::StorageError::from)?.len();
        if bytes == 0 {
            return Err(redb::StorageError::Corrupted("state.redb is empty".into()).into());
        }
        let mut database = Database::builder().set_cache_size(cache_bytes).open(path)?;
        // redb's reads verify no checksums.
        if bytes <= MAX_VERIFIED_BYTES && !self.dir.join(UNVERIFIED).exists() {
            database.check_integrity().map_err(|error| match error {
                redb::DatabaseError::Storage(redb::StorageError::Corrupted(_)) => {
                    let marker = self.dir.join(UNVERIFIED);
                    let (marker, cause) = (marker.display(), "a page of state.redb fails its checksum");
                    let text =
                        format!("{cause} (to save the rest of an only copy, create the file {marker})");
                    redb::StorageError::Corrupted(text).into()
                }
                other => other,
            })?;
        }
        Ok(database)
    }

    fn is_short(&self) -> bool {
        self.room.is_short()
    }

    fn has_plenty(&self) -> bool {
        self.room.has_plenty()
    }

    fn release_reserve(&self) {
        self.room.release();
    }

    fn describe(&self) -> String {
        self.dir.display().to_string()
    }
}

/// The environments of jobs and the names of files are in there: other users of the machine shall not look. Folders of
/// releases before let them in.
fn keep_private(dir: &Path) -> io::Result<()> {
    let mut permissions = std::fs::metadata(dir)?.permissions();
    if permissions.mode() & 0o077 != 0 {
        permissions.set_mode(permissions.mode() & !0o077);
        if let Err(error) = std::fs::set_permissions(dir, permissions) {
            tracing::warn!(dir = %dir.display(), %error, "other users of this machine can read the store");
        }
    }
    Ok(())
}

struct RealFile {
    file: File,
    /// Of what was appended.
    end: u64,
    /// Of the zeros behind that.
    written: u64,
    room: Arc<Room>,
}

impl DiskFile for RealFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.end)?;
        self.end += bytes.len() as u64;
        if self.end > self.written && bytes.len() <= SHORT_FRAME && self.room.has_plenty() {
            self.written = self.end + AHEAD as u64;
            if let Err(error) = self.file.write_all_at(&vec![0; AHEAD], self.end) {
                tracing::debug!(%error, "cannot preallocate the log; it grows with each frame");
            }
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn finish(&mut self) -> io::Result<()> {
        if self.written <= self.end {
            return Ok(());
        }
        self.file.set_len(self.end)?;
        self.file.sync_all()
    }
}

impl Drop for RealFile {
    fn drop(&mut self) {
        if self.written > self.end {
            // Otherwise the next start cuts the zeros off.
            let _ = self.file.set_len(self.end);
        }
    }
}
