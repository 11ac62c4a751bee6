//! A folder to which the end of its process is a power cut: what was not synced is kept in memory only.
//! SIGKILL leaves the page cache alive, so a store that forgets a sync would lose nothing by it. For runs
//! that test managers and meta servers by killing them; [`crate::lossy::LossyDisk`] tears and mixes, too.

use crate::log::disk::{Disk, DiskFile, RealDisk};
use redb::backends::FileBackend;
use redb::{BackendError, Database, StorageBackend};
use std::collections::BTreeSet;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Unit in which changes of the database are remembered, bytes.
const PAGE: usize = 4096;

/// Keeps what was not synced from the folder.
pub(crate) struct VolatileDisk(pub(crate) RealDisk);

impl Disk for VolatileDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        self.0.read(name)
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(VolatileFile { file: self.0.create(name)?, held: Vec::new() }))
    }

    fn truncate(&self, name: &str, len: u64) -> io::Result<()> {
        self.0.truncate(name, len)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.0.sync_dir()
    }

    fn database(&self, cache_bytes: usize) -> Result<Database, redb::DatabaseError> {
        // Made and recovered as ever, and closed again.
        drop(self.0.database(cache_bytes)?);
        let file = std::fs::OpenOptions::new().read(true).write(true).open(self.0.database_path());
        let backend = VolatileBackend::new(FileBackend::new(file.map_err(redb::StorageError::from)?))
            .map_err(redb::StorageError::from)?;
        Database::builder().set_cache_size(cache_bytes).create_with_backend(backend)
    }

    fn is_short(&self) -> bool {
        self.0.is_short()
    }

    fn has_plenty(&self) -> bool {
        self.0.has_plenty()
    }

    fn release_reserve(&self) {
        self.0.release_reserve();
    }

    fn describe(&self) -> String {
        self.0.describe()
    }
}

struct VolatileFile {
    file: Box<dyn DiskFile>,
    held: Vec<u8>,
}

impl DiskFile for VolatileFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.held.extend(bytes);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.append(&self.held)?;
        self.held.clear();
        self.file.sync()
    }

    fn finish(&mut self) -> io::Result<()> {
        self.file.finish()
    }
}

#[derive(Debug)]
struct VolatileBackend {
    file: FileBackend,
    memory: Mutex<Memory>,
}

#[derive(Debug)]
struct Memory {
    bytes: Vec<u8>,
    /// Pages that differ from the file's.
    changed: BTreeSet<usize>,
}

impl VolatileBackend {
    fn new(file: FileBackend) -> io::Result<Self> {
        let mut bytes = vec![0; file.len()? as usize];
        file.read(0, &mut bytes)?;
        Ok(Self { file, memory: Mutex::new(Memory { bytes, changed: BTreeSet::new() }) })
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StorageBackend for VolatileBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.memory().bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let memory = self.memory();
        let from = memory.bytes.get(offset as usize..).and_then(|b| b.get(..out.len()));
        out.copy_from_slice(from.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.memory().bytes.resize(len as usize, 0);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let (memory, at) = (&mut *self.memory(), offset as usize);
        let to =
            memory.bytes.get_mut(at..at + data.len()).ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        to.copy_from_slice(data);
        memory.changed.extend(at / PAGE..(at + data.len()).div_ceil(PAGE));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let memory = &mut *self.memory();
        self.file.set_len(memory.bytes.len() as u64)?;
        for page in std::mem::take(&mut memory.changed) {
            let end = memory.bytes.len().min((page + 1) * PAGE);
            if let Some(bytes) = memory.bytes.get(page * PAGE..end) {
                self.file.write((page * PAGE) as u64, bytes)?;
            }
        }
        self.file.sync_data()
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kv, Store, StoreOptions};
    use std::sync::Arc;

    #[test]
    fn only_what_was_synced_reaches_the_folder() {
        let dir = tempfile::tempdir().unwrap();
        let disk = || VolatileDisk(RealDisk::open(dir.path()).unwrap());
        let mut file = disk().create("one").unwrap();
        file.append(b"kept").unwrap();
        file.sync().unwrap();
        file.append(b"lost").unwrap();
        drop(file);
        assert_eq!(disk().read("one").unwrap(), b"kept");
        disk().remove("one").unwrap();
    }

    #[tokio::test]
    async fn what_was_committed_survives_the_end_of_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let disk = VolatileDisk(RealDisk::open(dir.path()).unwrap());
            Store::open_on(Arc::new(disk), StoreOptions::default()).unwrap()
        };
        for round in 0u8..3 {
            let store = open();
            for key in 0..round {
                assert_eq!(store.begin().get(&[key]).unwrap().unwrap(), [key]);
            }
            let mut txn = store.begin();
            txn.put(&[round], &[round]);
            txn.commit().await.unwrap();
        }
    }
}
