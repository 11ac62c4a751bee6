//! Restoring a store from its backup.

use super::BackupPlace;
use super::bucket::Retry;
use super::catalog::{Catalog, Listing, Selection, State};
use super::encryption::decrypt;
use super::file::Reader;
use super::files::{Files, ReadError, read_checked};
use crate::store::{Store, StoreOptions};
use crate::{Kv, MAX_TXN_BYTES, MAX_TXN_OPS, StoreError};
use firefly_types::ClusterSecret;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Half of what a transaction may hold, so that one more pair always fits.
const STEP_OPS: usize = MAX_TXN_OPS / 2;
const STEP_BYTES: usize = MAX_TXN_BYTES / 2;

/// The newest state that a backup location can restore.
#[derive(Clone, Debug)]
pub struct Backup {
    location: BackupPlace,
    state: State,
    origin: Option<u32>,
    /// It contains everything that was committed before this time.
    pub moment: SystemTime,
    /// The defects because of which newer files are not used. Show them to the operator.
    pub skipped: Vec<String>,
}

fn damaged(files: &dyn Files, why: &str) -> StoreError {
    StoreError::Backup(format!(
        "the backup in {} is damaged: {why}. Put an intact copy of the file there, or go back to the newest \
         intact state with `ff store restore --skip-damaged`",
        files.describe()
    ))
}

/// Selects the state to restore. With `skip_damaged`, reads all of its files and falls back past any damage.
pub(super) fn locate(files: &dyn Files, skip_damaged: bool) -> Result<(Selection, Listing), StoreError> {
    let (listing, mut catalog) = (Listing::read(files, 0)?, Catalog::default());
    let mut selection = catalog.select(files, &listing)?;
    let mut already_read = BTreeSet::new();
    while skip_damaged && let Some(state) = &selection.newest {
        let mut damage = None;
        for name in state.names.iter().filter(|name| already_read.insert(**name)) {
            match read_checked(files, *name) {
                Ok(_) => continue,
                Err(ReadError::Damaged(why)) => damage = Some((*name, why)),
                Err(ReadError::Unavailable(error)) => return Err(error),
            }
            break;
        }
        let Some((name, why)) = damage else { break };
        catalog.note_damage(name, why);
        selection = catalog.select(files, &listing)?;
    }
    match (&selection.newest, selection.skipped.first()) {
        // Not "no backup": the role must not start empty.
        (None, Some(skipped)) => Err(StoreError::Backup(format!(
            "the backup in {} has no intact state: {}. Put an intact copy of the file there; in a versioned bucket, \
             remove its delete marker",
            files.describe(),
            skipped.why
        ))),
        _ => match selection.skipped.iter().find(|skipped| skipped.blocks_restore && !skip_damaged) {
            Some(skipped) => Err(damaged(files, &skipped.why)),
            None => Ok((selection, listing)),
        },
    }
}

impl Backup {
    /// Finds the backup in a location that [`StoreOptions::backup`] has named.
    ///
    /// # Errors
    /// If the newest run is damaged, if only remains of runs are there, or if the location is unavailable.
    pub fn find(location: &BackupPlace) -> Result<Option<Self>, StoreError> {
        Self::find_with(location, false)
    }

    /// Like [`Backup::find`], but reads every file and falls back to the newest state before any damage.
    ///
    /// # Errors
    /// If no state is intact, or if the location is unavailable.
    pub fn find_intact(location: &BackupPlace) -> Result<Option<Self>, StoreError> {
        Self::find_with(location, true)
    }

    fn find_with(location: &BackupPlace, skip_damaged: bool) -> Result<Option<Self>, StoreError> {
        let (Selection { newest, skipped }, listing) = locate(&*location.open(Retry::RESTORE), skip_damaged)?;
        Ok(newest.map(|state| Self {
            location: location.clone(),
            // A run of an older release has none. The restored store must still be able to supersede later runs.
            origin: listing.origins.get(&state.run).or(listing.origins.values().last()).copied(),
            moment: UNIX_EPOCH + Duration::from_millis(state.moment),
            skipped: skipped.into_iter().map(|skipped| skipped.why).collect(),
            state,
        }))
    }

    /// Creates a store from it in `dir`, which must be empty or missing, as member `id` of a new group.
    ///
    /// # Errors
    /// If a file is damaged or has another secret, the location is unavailable, or the disk fails. Then `dir` must be
    /// discarded.
    pub async fn restore(&self, dir: &Path, id: u64, secret: &ClusterSecret) -> Result<(), StoreError> {
        if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(StoreError::Backup(format!("{} is not empty: move it away first", dir.display())));
        }
        let store = Store::found(dir, StoreOptions::default(), id, self.origin.unwrap_or_else(rand::random))?;
        let (backup, secret, runtime) = (self.clone(), secret.clone(), tokio::runtime::Handle::current());
        // Reading blocks, and so does closing, which writes a checkpoint.
        let restored = tokio::task::spawn_blocking(move || {
            let files = backup.location.open(Retry::RESTORE);
            // Listing again establishes contact, after which downloads are retried for minutes.
            Listing::read(&*files, backup.state.run)?;
            backup.state.names.iter().try_for_each(|name| match read_checked(&*files, *name) {
                Ok(file) => match decrypt(file.bytes, &secret) {
                    Some(clear) => runtime.block_on(apply(&clear, &store)),
                    None => Err(StoreError::Backup(format!(
                        "cannot decrypt {} in {}: it was written with another cluster secret, or was altered. Use the \
                         secret of the cluster that wrote the backup; its recovery file has a copy",
                        name.text(),
                        files.describe()
                    ))),
                },
                Err(ReadError::Damaged(why)) => Err(damaged(&*files, &why)),
                Err(ReadError::Unavailable(error)) => Err(error),
            })
        });
        restored.await.map_err(|error| StoreError::Failed(error.to_string()))?
    }
}

async fn apply(file: &[u8], store: &Store) -> Result<(), StoreError> {
    let undecodable = |error| StoreError::io("decoding a backup file", error);
    let mut reader = Reader::new(file).map_err(undecodable)?;
    let (mut txn, mut ops, mut bytes) = (store.begin(), 0, 0);
    while let Some((key, value)) = reader.next().map_err(undecodable)? {
        ops += 1;
        bytes += key.len() + value.as_ref().map_or(0, Vec::len);
        match value {
            Some(value) => txn.put(&key, &value),
            None => txn.delete(&key),
        }
        if ops == STEP_OPS || bytes >= STEP_BYTES {
            std::mem::replace(&mut txn, store.begin()).commit().await?;
            (ops, bytes) = (0, 0);
        }
    }
    txn.commit().await?;
    Ok(())
}
