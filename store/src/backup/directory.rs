//! A backup location in a directory, typically on NFS.

use super::files::{Entry, Files, MAX_FILE_BYTES};
use super::mounts::require_mounted;
use firefly_types::atomic_file::{self, Durability, Mode};
use rustix::fs::{Advice, fadvise};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

pub(super) struct Directory(pub(super) PathBuf);

impl Directory {
    pub(super) fn entries(&self) -> io::Result<fs::ReadDir> {
        require_mounted(&self.0)?;
        fs::read_dir(&self.0)
    }
}

impl Files for Directory {
    fn describe(&self) -> String {
        self.0.display().to_string()
    }

    fn prepare(&self) -> io::Result<()> {
        require_mounted(&self.0)?;
        // Private, because a backup contains the environments of jobs and the names of files.
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        for entry in fs::read_dir(&self.0)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "new") {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    fn list(&self, after: &str) -> io::Result<Vec<Entry>> {
        let entries = match self.entries() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut listed = Vec::new();
        for entry in entries {
            let entry = entry?;
            let Some(name) = entry.file_name().into_string().ok().filter(|name| name.as_str() > after) else {
                continue;
            };
            // If `stat` fails, reading the file reports the cause.
            listed
                .push(Entry { name, bytes: fs::metadata(entry.path()).ok().map(|metadata| metadata.len()) });
        }
        Ok(listed)
    }

    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        atomic_file::replace(&self.0.join(name), bytes, Mode::PRIVATE, Durability::SyncAll)
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let file = File::open(self.0.join(name))?;
        // Verification must read what is stored, not this machine's page cache. The advice is optional.
        let _ = fadvise(&file, 0, None, Advice::DontNeed);
        let mut bytes = Vec::new();
        file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.0.join(name))
    }
}
