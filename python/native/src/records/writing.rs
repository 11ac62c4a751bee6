//! Atomic writing of packed sample files.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::format::{DATA, Header, ROWS, encode_page};
use super::names;
use crate::directory;
use crate::error::{Error, Kind, Result, at};

const BUFFER: usize = 1 << 20;

/// A file being written, under a temporary name until it is complete.
pub(super) struct Writer {
    path: PathBuf,
    new: PathBuf,
    data: BufWriter<File>,
    /// The index, which follows the samples. It is spooled to disk because it may not fit in
    /// memory.
    index: BufWriter<File>,
    /// The lengths and checksums of samples not yet in the index. The first is at offset `first`.
    rows: Vec<(u32, u32)>,
    first: u64,
    end: u64,
    samples: u64,
    /// Checksum of the checksums of the pages.
    pages: u32,
}

impl Writer {
    /// Creates the file `path`, or one of `parts` files in the directory `path`.
    pub(super) fn create(path: &Path, part: u64, parts: u64) -> Result<Writer> {
        let mut path = path.to_owned();
        if parts > 0 {
            fs::create_dir_all(&path).map_err(at(&path))?;
            path.push(names::part(part, parts));
        }
        if path.try_exists().map_err(at(&path))? {
            return Err(exists(&path));
        }
        // A forked process has the same random state but a different pid.
        let mut new = path.clone().into_os_string();
        new.push(format!(".{:016x}.new", RandomState::new().hash_one(std::process::id())));
        let new = PathBuf::from(new);
        // The index's spool file is unlinked as soon as it is open.
        let index = File::options().read(true).write(true).create_new(true).open(&new).map_err(at(&path))?;
        fs::remove_file(&new).map_err(at(&path))?;
        let mut data = File::create_new(&new).map_err(at(&path))?;
        data.seek(SeekFrom::Start(DATA)).map_err(at(&path))?;
        Ok(Writer {
            path,
            new,
            data: BufWriter::with_capacity(BUFFER, data),
            index: BufWriter::new(index),
            rows: Vec::with_capacity(ROWS),
            first: DATA,
            end: DATA,
            samples: 0,
            pages: 0,
        })
    }

    pub(super) fn append(&mut self, sample: &[u8]) -> Result<()> {
        let bytes = u32::try_from(sample.len()).map_err(|_| Error {
            kind: Kind::Refused,
            text: format!(
                "{}: sample {} has {} bytes, but the limit is {}: split the sample",
                self.path.display(),
                self.samples,
                sample.len(),
                u32::MAX
            ),
        })?;
        self.data.write_all(sample).map_err(at(&self.path))?;
        self.rows.push((bytes, crc32c::crc32c(sample)));
        self.end += u64::from(bytes);
        self.samples += 1;
        if self.rows.len() == ROWS { self.end_page().map_err(at(&self.path)) } else { Ok(()) }
    }

    fn end_page(&mut self) -> io::Result<()> {
        let number = (self.samples - 1) / ROWS as u64;
        let (page, check) = encode_page(number, self.first, &self.rows);
        self.pages = crc32c::crc32c_append(self.pages, &check.to_le_bytes());
        self.rows.clear();
        self.first = self.end;
        self.index.write_all(&page)
    }

    /// Syncs the file, then gives it its final name.
    pub(super) fn finish(mut self) -> Result<()> {
        self.complete().map_err(at(&self.path))?;
        // A hard link never replaces an existing file.
        fs::hard_link(&self.new, &self.path).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => exists(&self.path),
            _ => at(&self.path)(error),
        })?;
        let parent = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        directory::sync(parent.unwrap_or(Path::new(".")))
    }

    fn complete(&mut self) -> io::Result<()> {
        if !self.rows.is_empty() {
            self.end_page()?;
        }
        self.index.flush()?;
        let index = self.index.get_mut();
        index.seek(SeekFrom::Start(0))?;
        let copied = io::copy(index, &mut self.data)?;
        self.data.flush()?;
        let header = Header { samples: self.samples, index: self.end, pages: self.pages };
        let file = self.data.get_ref();
        file.write_all_at(&header.encode(), 0)?;
        // Without samples, only the header has been written.
        file.set_len(self.end + copied)?;
        file.sync_all()
    }
}

fn exists(path: &Path) -> Error {
    let text = format!("{}: exists already: remove it first, or choose another name", path.display());
    Error { kind: Kind::System(rustix::io::Errno::EXIST.raw_os_error()), text }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The temporary name is no longer needed, whether or not the file was finished.
        let _ = fs::remove_file(&self.new);
    }
}
