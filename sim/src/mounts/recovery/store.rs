//! A metadata store in memory with a backup that the simulation controls.

use crate::mounts::bugs::Bug;
use firefly_store::{BackupStatus, Kv, MemKv, Pairs, Txn};
use firefly_types::lock;
use fs3_meta::schema::keys;
use std::sync::Mutex;
use std::time::SystemTime;

#[derive(Default)]
struct Backup {
    pairs: Pairs,
    moment: Option<SystemTime>,
}

pub(super) struct BackedUpStore {
    live: Mutex<MemKv>,
    backup: Mutex<Backup>,
    bug: Option<Bug>,
}

impl BackedUpStore {
    pub(super) fn new(bug: Option<Bug>) -> Self {
        Self { live: Mutex::default(), backup: Mutex::default(), bug }
    }

    fn range(&self, (from, to): (Vec<u8>, Vec<u8>)) -> Pairs {
        self.begin().snapshot_range(&from, &to, usize::MAX).expect("the store is in memory")
    }

    /// Copies all that is committed.
    pub(super) fn back_up(&self) {
        let pairs = self.range((Vec::new(), vec![0xff]));
        *lock(&self.backup) = Backup { pairs, moment: Some(SystemTime::now()) };
    }

    /// Replaces the store with its backup, as `ff store restore` does. The metadata server must not run.
    pub(super) async fn restore(&self) {
        let mut pairs = lock(&self.backup).pairs.clone();
        if self.bug == Some(Bug::StaleUsage) {
            pairs.extend(self.range(keys::usages()));
        }
        let restored = MemKv::new();
        let mut tx = restored.begin();
        pairs.iter().for_each(|(key, value)| tx.put(key, value));
        tx.commit().await.expect("nobody else uses the store yet");
        *lock(&self.live) = restored;
        if self.bug != Some(Bug::UnmarkedRestore) {
            fs3_meta::skip_numbers(self).await.expect("the store is in memory");
        }
    }
}

impl Kv for BackedUpStore {
    fn begin(&self) -> Txn {
        lock(&self.live).begin()
    }

    fn backup(&self) -> Option<BackupStatus> {
        let moment = match self.bug {
            Some(Bug::HiddenLag) => Some(SystemTime::now()),
            _ => lock(&self.backup).moment,
        };
        Some(BackupStatus { moment, ..BackupStatus::default() })
    }
}
