//! A store whose files were damaged while it was closed.

use firefly_store::{Kv, Store, StoreError, StoreOptions};
use std::fs;
use tempfile::TempDir;

async fn closed_store() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    // The second opening moves the key from the log into the tree.
    for key in [b"a marked key", b"a second key"] {
        let store = Store::open(dir.path(), StoreOptions::default()).unwrap();
        let mut txn = store.begin();
        txn.put(key, &[1; 100]);
        txn.commit().await.unwrap();
    }
    dir
}

fn is_corrupt(dir: &TempDir) -> bool {
    matches!(Store::open(dir.path(), StoreOptions::default()), Err(StoreError::Corrupt(_)))
}

#[tokio::test]
async fn empty_files_are_no_new_store() {
    let dir = closed_store().await;
    let logs = fs::read_dir(dir.path().join("log")).unwrap().map(|entry| entry.unwrap().path());
    logs.chain([dir.path().join("state.redb")]).for_each(|file| fs::write(file, "").unwrap());
    assert!(is_corrupt(&dir));
}

#[tokio::test]
async fn a_changed_key_is_served_only_on_request() {
    let dir = closed_store().await;
    let file = dir.path().join("state.redb");
    let mut bytes = fs::read(&file).unwrap();
    let places: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"a marked key")).collect();
    assert!(!places.is_empty());
    places.into_iter().for_each(|at| bytes[at + 4] ^= 1);
    fs::write(&file, bytes).unwrap();
    assert!(is_corrupt(&dir));
    fs::write(dir.path().join("unverified"), "").unwrap();
    let store = Store::open(dir.path(), StoreOptions::default()).unwrap();
    assert_eq!(store.begin().get(b"a second key").unwrap(), Some(vec![1; 100]));
}
