//! A store whose disk others have filled to the last block.

use firefly_store::{Kv, Store, StoreOptions};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A small file system of its own.
struct Disk(tempfile::TempDir);

impl Disk {
    /// `None` where the machine does not let us.
    fn new() -> Option<Self> {
        let disk = Self(tempfile::tempdir().unwrap());
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=64m", "none"]).arg(disk.0.path());
        let is_mounted = mount.status().is_ok_and(|status| status.success());
        if !is_mounted {
            firefly_types::testing::skip("mounting a tmpfs needs root");
        }
        is_mounted.then_some(disk)
    }

    fn store(&self) -> PathBuf {
        self.0.path().join("store")
    }

    fn fill(&self) {
        let mut file = File::create(self.0.path().join("others")).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

/// Commits that go through, of a hundred.
async fn commits(dir: &Path) -> usize {
    let Ok(store) = Store::open(dir, StoreOptions::default()) else { return 0 };
    for done in 0..100 {
        let mut txn = store.begin();
        txn.put(b"key", &[done as u8; 1000]);
        if txn.commit().await.is_err() {
            return done;
        }
    }
    100
}

#[tokio::test]
async fn removals_and_starts_go_on_in_the_reserve() {
    let Some(disk) = Disk::new() else { return };
    assert_eq!(commits(&disk.store()).await, 100);
    disk.fill();
    for _ in 0..3 {
        assert_eq!(commits(&disk.store()).await, 100);
    }
}

/// The negative control.
#[tokio::test]
async fn without_the_reserve_a_full_disk_stops_the_store() {
    let Some(disk) = Disk::new() else { return };
    assert_eq!(commits(&disk.store()).await, 100);
    fs::remove_file(disk.store().join("reserve")).unwrap();
    disk.fill();
    assert!(commits(&disk.store()).await < 100);
}
