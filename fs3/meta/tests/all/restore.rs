//! Restores from a lagging backup: the data that it refers to are kept, and nothing from the lost time comes back.

use crate::clones::{CHUNK, Fixture, start};
use crate::common::{ROOT, count};
use firefly_control::Space;
use firefly_store::{BackupStatus, Kv, MemKv, Pairs, Txn};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const SECOND: u64 = 1_000_000_000;

/// A store whose backup is taken by hand.
pub(crate) struct BackedUp {
    kv: Arc<MemKv>,
    moment: Mutex<Option<SystemTime>>,
}

impl Kv for BackedUp {
    fn begin(&self) -> Txn {
        self.kv.begin()
    }

    fn backup(&self) -> Option<BackupStatus> {
        Some(BackupStatus { moment: *self.moment.lock().unwrap(), ..BackupStatus::default() })
    }
}

impl Fixture {
    pub(crate) async fn with_backup() -> (Self, Arc<BackedUp>) {
        let mut fixture = Self::new().await;
        let store = Arc::new(BackedUp { kv: fixture.kv.clone(), moment: Mutex::default() });
        fixture.meta = start(&store, &fixture.clock, &fixture.chains).await;
        fixture.wait(10);
        (fixture, store)
    }

    fn wait(&self, seconds: u64) {
        self.clock.set(self.clock.now() + seconds * SECOND);
    }

    pub(crate) fn back_up(&self, store: &BackedUp) -> Pairs {
        self.wait(10);
        *store.moment.lock().unwrap() = Some(UNIX_EPOCH + Duration::from_nanos(self.clock.now()));
        self.kv.begin().snapshot_range(b"m", b"n", 60_000).unwrap()
    }

    /// Without `is_marked`, the store is not told that it was restored.
    pub(crate) async fn restore(&mut self, backup: &Pairs, is_marked: bool) {
        self.kv = Arc::new(MemKv::new());
        let mut tx = self.kv.begin();
        backup.iter().for_each(|(key, value)| tx.put(key, value));
        tx.commit().await.unwrap();
        if is_marked {
            fs3_meta::skip_numbers(&*self.kv).await.unwrap();
        }
        self.restart().await;
        self.wait(10);
    }

    pub(crate) async fn remove(&mut self, name: &str) {
        self.client.unlink(&self.meta.clone(), ROOT, name.as_bytes(), false).await.unwrap();
    }
}

/// After the backup, one file is deleted, one rewritten, one erasure-coded, and the last holder of some shared chunks is
/// deleted. Returns which of them are intact after a restore. `limit` runs before the garbage worker.
async fn intact_after_a_lag(limit: impl Fn(&Fixture)) -> [bool; 4] {
    let (mut fixture, store) = Fixture::with_backup().await;
    let text = vec![b'a'; 4 * CHUNK];
    let mut files = [0; 4];
    for (id, name) in files.iter_mut().zip(["deleted", "rewritten", "coded", "original"]) {
        *id = fixture.make(name, &text).await;
    }
    let short = fixture.clone(ROOT, &[(files[3], "short")]).await.unwrap()[0];
    // The backup contains this drop of the same chunks, which must not take them along.
    fixture.truncate(short, CHUNK as u64).await.unwrap();
    let backup = fixture.back_up(&store);
    fixture.remove("deleted").await;
    fixture.truncate(files[1], 0).await.unwrap();
    fixture.remove("original").await;
    assert_eq!(fixture.code().await.failed, 0);
    fixture.wait(3600);
    limit(&fixture);
    fixture.work().await;
    fixture.restore(&backup, true).await;
    let mut intact = [false; 4];
    for (intact, id) in intact.iter_mut().zip(files) {
        *intact = fixture.read(id).await == text;
    }
    intact
}

#[tokio::test]
async fn data_that_the_backup_refers_to_are_kept_within_the_limits() {
    assert_eq!(
        intact_after_a_lag(|fixture| fixture.meta.set_disk_space(Space { used: 80, free: 20 })).await,
        [true; 4]
    );
    assert_eq!(
        intact_after_a_lag(|fixture| fixture.meta.set_disk_space(Space { used: 95, free: 5 })).await,
        [false; 4]
    );
    assert_eq!(
        intact_after_a_lag(|fixture| fixture.meta.set_backup_retention(Duration::from_secs(600))).await,
        [false; 4]
    );
}

#[tokio::test]
async fn retained_data_are_reported_and_freed_when_the_backup_catches_up() {
    let (mut fixture, store) = Fixture::with_backup().await;
    fixture.make("file", b"text").await;
    fixture.remove("file").await;
    fixture.wait(60);
    fixture.work().await;
    assert!(fixture.meta.retention_notice().unwrap().contains("1 deletions"));
    assert!(!fixture.is_empty(), "a backup of unknown age may refer to anything");
    fixture.back_up(&store);
    fixture.work().await;
    assert!(fixture.is_empty() && fixture.meta.retention_notice().is_none());
}

/// Returns which files show bytes of the lost time in a new hole: rewritten, appended to, appended to as the last holder
/// of shared data, and a clone of an appended file.
async fn stale_after_a_restore(is_marked: bool) -> [bool; 4] {
    let (mut fixture, store) = Fixture::with_backup().await;
    let mut files = [0; 4];
    for (id, name) in files.iter_mut().zip(["rewritten", "appended", "shared", "original"]) {
        *id = fixture.make(name, b"aaaa").await;
    }
    fixture.clone(ROOT, &[(files[2], "copy")]).await.unwrap();
    fixture.remove("copy").await;
    let backup = fixture.back_up(&store);
    fixture.truncate(files[0], 0).await.unwrap();
    for id in files {
        fixture.write(id, 4, &[b'b'; 2 * CHUNK]).await.unwrap();
    }
    fixture.restore(&backup, is_marked).await;
    fixture.truncate(files[0], 0).await.unwrap();
    files[3] = fixture.clone(ROOT, &[(files[3], "clone")]).await.unwrap()[0];
    let mut stale = [false; 4];
    for (stale, id) in stale.iter_mut().zip(files) {
        fixture.truncate(id, 3 * CHUNK as u64).await.unwrap();
        *stale = fixture.read(id).await.contains(&b'b');
    }
    assert_eq!(fixture.read(files[3]).await[..4], *b"aaaa");
    for name in ["rewritten", "appended", "shared", "original", "clone"] {
        fixture.remove(name).await;
    }
    assert_eq!(count(&*fixture.kv, b'a'), 0);
    stale
}

#[tokio::test]
async fn bytes_of_the_lost_time_never_appear_in_holes() {
    assert_eq!(stale_after_a_restore(true).await, [false; 4]);
    assert_eq!(stale_after_a_restore(false).await, [true; 4]);
}

/// Restores one backup twice. Returns how many inode numbers, data and sessions were used more than once.
async fn reused_ids(is_marked: bool) -> usize {
    let (mut fixture, store) = Fixture::with_backup().await;
    let old = fixture.make("old", b"text").await;
    let backup = fixture.back_up(&store);
    let mut used = Vec::new();
    for _ in 0..3 {
        let new = fixture.make("new", b"").await;
        fixture.truncate(old, 0).await.unwrap();
        let session = fixture.client.open(&fixture.meta.clone(), new, true).await.unwrap().session;
        used.extend([("inode", (new, 0)), ("session", (session, 0))]);
        used.extend([("data", fixture.own(new).await), ("data", fixture.own(old).await)]);
        fixture.restore(&backup, is_marked).await;
    }
    used.len() - used.iter().collect::<BTreeSet<_>>().len()
}

#[tokio::test]
async fn no_id_is_used_twice_after_two_restores_from_one_backup() {
    assert_eq!((reused_ids(true).await, reused_ids(false).await), (0, 5));
}

#[tokio::test]
async fn a_restored_file_has_a_higher_version_than_any_that_was_lost() {
    for is_marked in [true, false] {
        let (mut fixture, store) = Fixture::with_backup().await;
        let id = fixture.make("f", &[b'a'; 2 * CHUNK]).await;
        let backup = fixture.back_up(&store);
        fixture.truncate(id, CHUNK as u64).await.unwrap();
        let lost = fixture.client.getattr(&fixture.meta, id).await.unwrap().version;
        fixture.restore(&backup, is_marked).await;
        let restored = fixture.client.getattr(&fixture.meta, id).await.unwrap().version;
        assert_eq!(restored > lost, is_marked, "{restored} after {lost}");
    }
}
