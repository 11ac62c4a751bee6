//! Backups of real stores in real directories. `tests/tests/all/bucket.rs` has a real S3 server.

use super::catalog::Listing;
use super::directory::Directory;
use super::encryption::{decrypt, encrypt, verify};
use super::file::{Head, Reader, Writer};
use super::files::Files;
use super::keeper::Source;
use super::run::{Cutoff, Progress, Run};
use super::*;
use crate::store::{Store, StoreOptions};
use crate::{Kv, Pairs, StoreError};
use firefly_types::ClusterSecret;
use firefly_types::secret::to_hex;
use proptest::prelude::*;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

type Change = (Vec<u8>, Option<Vec<u8>>);

fn directory(path: &Path) -> BackupPlace {
    BackupPlace::Folder(path.to_owned())
}

pub(super) fn secret() -> ClusterSecret {
    ClusterSecret::from_bytes([7; 32])
}

fn open(dir: &Path, backup: &Path) -> Arc<Store> {
    Store::open(dir, StoreOptions { backup: Some((directory(backup), secret())), ..StoreOptions::default() })
        .unwrap()
}

pub(super) async fn put(store: &Store, key: &[u8], value: Option<&[u8]>) {
    let mut txn = store.begin();
    match value {
        Some(value) => txn.put(key, value),
        None => txn.delete(key),
    }
    txn.commit().await.unwrap();
}

pub(super) fn all(store: &Store) -> Pairs {
    store.begin().snapshot_range(&[], &[255; 9], usize::MAX).unwrap()
}

async fn restored(backup: &Path) -> Result<Pairs, StoreError> {
    contents(Backup::find(&directory(backup))?).await
}

pub(super) async fn contents(found: Option<Backup>) -> Result<Pairs, StoreError> {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    found.ok_or(StoreError::Backup("there is none".into()))?.restore(&store, 1, &secret()).await?;
    Ok(all(&Store::open(&store, StoreOptions::default()).unwrap()))
}

fn files(backup: &Path) -> Vec<Name> {
    Listing::read(&Directory(backup.to_owned()), 0).unwrap().names
}

pub(super) async fn until(what: &str, mut is: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !is().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.expect(what);
}

#[tokio::test]
async fn a_store_comes_back_as_it_was_at_most_a_moment_before() {
    let dir = tempfile::tempdir().unwrap();
    let (live, backup) = (dir.path().join("live"), dir.path().join("backup/store"));
    let store = open(&live, &backup);
    // More than one transaction takes, and more than one file.
    for i in 0..70 {
        let mut txn = store.begin();
        (0..1000u32).for_each(|j| txn.put(&[&[i][..], &j.to_be_bytes()].concat(), &[i; 150]));
        txn.commit().await.unwrap();
    }
    put(&store, b"old", Some(b"1")).await;
    for value in [b"2".as_slice(), b"3"] {
        put(&store, b"new", Some(value)).await;
        put(&store, b"old", None).await;
        let wanted = all(&store);
        until("the backup", async || restored(&backup).await.is_ok_and(|pairs| pairs == wanted)).await;
    }
    until("verification", async || store.backup().unwrap().is_healthy()).await;
    let status = store.backup().unwrap();
    assert!(status.moment.unwrap().elapsed().unwrap() < Duration::from_secs(30) && status.why.is_none());

    // The last ones come when it is closed, and a run begins at each start.
    put(&store, b"last", Some(b"4")).await;
    let wanted = all(&store);
    drop(store);
    assert_eq!(restored(&backup).await.unwrap(), wanted);
    for _ in 0..3 {
        drop(open(&live, &backup));
    }
    let runs = files(&backup).iter().filter(|name| name.number == 0).count();
    assert_eq!((restored(&backup).await.unwrap(), runs), (wanted, 2));
    assert!(files(&backup).iter().any(|name| name.is_part), "it is more than one file takes");
}

#[tokio::test]
async fn a_location_that_was_away_gets_what_it_has_missed() {
    let dir = tempfile::tempdir().unwrap();
    let (backup, away) = (dir.path().join("backup"), dir.path().join("away"));
    let store = open(&dir.path().join("live"), &backup);
    put(&store, b"1", Some(b"before")).await;
    let is = async |wanted: &Pairs| restored(&backup).await.is_ok_and(|pairs| pairs == *wanted);
    until("the backup", async || is(&all(&store)).await).await;
    std::fs::rename(&backup, &away).unwrap();
    std::fs::write(&backup, "no directory").unwrap();
    put(&store, b"2", Some(b"meanwhile")).await;
    until("the failure", async || store.backup().unwrap().why.is_some()).await;
    assert!(store.backup().unwrap().moment.is_some(), "it is as old as it is");
    put(&store, b"1", None).await;

    std::fs::remove_file(&backup).unwrap();
    std::fs::rename(&away, &backup).unwrap();
    until("what it has missed", async || is(&all(&store)).await).await;
    until("recovery", async || store.backup().unwrap().why.is_none()).await;
    let names = files(&backup);
    assert!(names.iter().all(|name| name.run == names[0].run), "nothing was copied twice: {names:?}");
}

/// The state after these files of a run.
pub(super) fn replay(files: &dyn Files, names: &[Name]) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut data = BTreeMap::new();
    for name in names {
        let bytes = decrypt(files.read(&name.text()).unwrap(), &secret()).unwrap();
        let mut reader = Reader::new(bytes.as_slice()).unwrap();
        while let Some((key, value)) = reader.next().unwrap() {
            match value {
                Some(value) => _ = data.insert(key, value),
                None => _ = data.remove(&key),
            }
        }
    }
    data
}

#[tokio::test]
async fn whatever_is_written_while_data_are_copied_each_whole_file_is_one_moment_of_the_store() {
    let mut wholes = 0;
    for seed in 0..20 {
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let (files, mut time) = (Directory(dir.path().join("backup")), Duration::ZERO);
        files.prepare().unwrap();
        let store = Store::open(&dir.path().join("live"), StoreOptions::default()).unwrap();
        let source: Source = store.source(secret());
        let state = || all(&store).into_iter().collect::<BTreeMap<_, _>>();
        let (mut moments, mut newest, mut run) = (vec![state()], 0, None);
        for step in 0..80 {
            // At the end there is time for everything.
            if step < 60 {
                let mut txn = store.begin();
                for _ in 0..rng.random_range(0..4) {
                    let key = [rng.random_range(0..40u8)];
                    match rng.random_bool(0.3) {
                        true => txn.delete(&key),
                        false => txn.put(&key, &vec![rng.random::<u8>(); rng.random_range(0..30)]),
                    }
                }
                txn.commit().await.unwrap();
                moments.push(state());
                if rng.random_bool(0.4) {
                    continue;
                }
            }
            // Files of a few keys each.
            let run = run.get_or_insert_with(|| Run::start(seed, 60, &source, time));
            if rng.random_bool(0.2) {
                time += Duration::from_secs(1);
            }
            let cutoff = Cutoff { moment: step, stamp: step };
            if matches!(run.advance(&source, &files, time, cutoff).unwrap(), Progress::Complete(_)) {
                wholes += 1;
                let copied =
                    replay(&files, Listing::read(&files, 0).unwrap().finished_runs().next().unwrap());
                let later = moments[newest..].iter().position(|state| *state == copied);
                newest += later.unwrap_or_else(|| panic!("seed {seed}: {copied:?} never was, or is old"));
            }
        }
        assert_eq!(moments[newest], *moments.last().unwrap(), "seed {seed}: the last changes");
    }
    assert!(wholes > 100, "{wholes}");
}

#[tokio::test]
async fn what_is_damaged_or_missing_is_named_and_what_is_before_it_can_be_had() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let refusal = |result: Result<Pairs, StoreError>| result.unwrap_err().to_string();
    assert_eq!(refusal(restored(&backup).await), "there is none");
    std::fs::create_dir(&backup).unwrap();
    assert_eq!(refusal(restored(&backup).await), "there is none");

    let change = |number, value: &[u8]| {
        let name = Name { run: 7, number, is_part: false };
        let mut writer = Writer::new();
        writer.put(b"key", Some(value));
        let head = Head { run: 7, number, moment: u64::from(number) };
        std::fs::write(backup.join(name.text()), writer.end(head)).unwrap();
        backup.join(name.text())
    };
    let [_, second, third] = [change(0, b"0"), change(1, b"1"), change(2, b"2")];
    // Of another run, whose data are gone.
    std::fs::write(backup.join(Name { run: 9, number: 3, is_part: false }.text()), "").unwrap();
    // The first copy of all data was cut off; and what was to come after the last change.
    std::fs::write(backup.join(Name { run: 8, number: 0, is_part: true }.text()), "").unwrap();
    std::fs::write(backup.join(Name { run: 7, number: 3, is_part: true }.text()), "").unwrap();
    assert_eq!(restored(&backup).await.unwrap(), [(b"key".to_vec(), b"2".to_vec())]);

    let whole = std::fs::read(&third).unwrap();
    for wrong in [&whole[..whole.len() - 1], &whole[..40], &[&whole[..41], &[9], &whole[42..]].concat()] {
        std::fs::write(&third, wrong).unwrap();
        assert!(refusal(restored(&backup).await).contains("7-000002.backup"));
    }
    std::fs::write(&third, [&whole[..8], &[3], &whole[9..]].concat()).unwrap();
    assert!(refusal(restored(&backup).await).contains("use the release of `ff` that wrote it"));
    std::fs::write(&third, &whole).unwrap();
    let bytes = std::fs::read(&second).unwrap();
    std::fs::remove_file(&second).unwrap();
    assert!(refusal(restored(&backup).await).contains("number 000001 of run 0000000000007 is missing"));
    std::fs::remove_file(&third).unwrap();
    assert_eq!(restored(&backup).await.unwrap(), [(b"key".to_vec(), b"0".to_vec())]);
    std::fs::write(&third, bytes).unwrap();
    std::fs::copy(&third, &second).unwrap();
    assert!(refusal(restored(&backup).await).contains("restore that name"), "it was written as the first");

    let into = dir.path().join("taken");
    std::fs::create_dir_all(into.join("log")).unwrap();
    std::fs::remove_file(&third).unwrap();
    let taken =
        Backup::find(&directory(&backup)).unwrap().unwrap().restore(&into, 1, &secret()).await.unwrap_err();
    assert!(taken.to_string().contains("is not empty"), "{taken}");
}

/// Writes a run as older releases do, without an origin file. Each file sets one key to its moment.
fn write_run(backup: &Path, run: u64, moments: &[u8]) -> Vec<std::path::PathBuf> {
    std::fs::create_dir_all(backup).unwrap();
    let write = |(number, moment): (u32, &u8)| {
        let mut writer = Writer::new();
        writer.put(b"key", Some(&[*moment]));
        let path = backup.join(Name { run, number, is_part: false }.text());
        std::fs::write(&path, writer.end(Head { run, number, moment: (*moment).into() })).unwrap();
        path
    };
    (0..).zip(moments).map(write).collect()
}

#[tokio::test]
async fn a_restore_reports_the_damaged_newer_runs_that_it_skips() {
    let dir = tempfile::tempdir().unwrap();
    let (backup, location) = (dir.path(), directory(dir.path()));
    let outcome = async |found: Result<Option<Backup>, StoreError>| {
        let found = found.unwrap();
        let skipped = found.as_ref().unwrap().skipped.join("; ");
        (contents(found).await.unwrap()[0].1[0], skipped)
    };
    let [oldest, old, new] = [(1, [1, 2, 3]), (2, [4, 5, 6]), (3, [7, 8, 9])]
        .map(|(run, moments)| write_run(backup, run, &moments));
    std::fs::remove_file(&oldest[1]).unwrap();
    assert_eq!(
        outcome(Backup::find(&location)).await,
        (9, String::new()),
        "an older run's damage is irrelevant"
    );

    std::fs::write(&new[1], "overwritten").unwrap();
    assert!(restored(backup).await.unwrap_err().to_string().contains("--skip-damaged"));
    let (state, skipped) = outcome(Backup::find_intact(&location)).await;
    assert!(state == 7 && skipped.contains("3-000001.backup"), "{state}: {skipped}");

    std::fs::remove_file(&new[0]).unwrap();
    let expected = (6, "file number 000000 of run 0000000000003 is missing".to_owned());
    assert_eq!(outcome(Backup::find(&location)).await, expected);

    // Remains of runs must not look like an unused location.
    [&oldest[0], &old[0]].into_iter().for_each(|path| std::fs::remove_file(path).unwrap());
    for found in [Backup::find(&location), Backup::find_intact(&location)] {
        assert!(found.unwrap_err().to_string().contains("has no intact state"));
    }
}

#[tokio::test]
async fn a_backup_that_a_late_mount_covers_is_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("mount/role");
    let store = open(&dir.path().join("live"), &backup);
    put(&store, b"1", Some(b"on the local disk")).await;
    until("the backup", async || restored(&backup).await.is_ok_and(|pairs| pairs == all(&store))).await;
    std::fs::rename(dir.path().join("mount"), dir.path().join("covered")).unwrap();
    put(&store, b"2", Some(b"after the mount")).await;
    until("a new run", async || restored(&backup).await.is_ok_and(|pairs| pairs == all(&store))).await;
    until("a healthy status", async || store.backup().unwrap().is_healthy()).await;
}

#[tokio::test]
async fn a_store_that_started_empty_does_not_displace_a_backup_but_a_restored_one_continues_it() {
    let dir = tempfile::tempdir().unwrap();
    let (backup, path) = (dir.path().join("backup"), |name: &str| dir.path().join(name));
    let is_refused = async |name: &str| {
        let before = files(&backup);
        let store = open(&path(name), &backup);
        put(&store, b"key", Some(b"impostor")).await;
        until("the refusal", async || {
            store.backup().unwrap().why.is_some_and(|why| why.contains("other data"))
        })
        .await;
        assert_eq!(store.backup().unwrap().moment, None);
        drop(store);
        assert_eq!(files(&backup), before);
    };
    write_run(&backup, 1, &[1]);
    is_refused("empty").await;
    for (name, value) in [("restored", b"2"), ("restored again", b"3")] {
        Backup::find(&directory(&backup)).unwrap().unwrap().restore(&path(name), 1, &secret()).await.unwrap();
        put(&open(&path(name), &backup), b"key", Some(value)).await;
        assert_eq!(restored(&backup).await.unwrap(), [(b"key".to_vec(), value.to_vec())]);
    }
    Store::keep_only(&path("restored again"), 1).unwrap();
    put(&open(&path("restored again"), &backup), b"key", Some(b"recovered")).await;
    // Also after a restart, when the store no longer knows that it started empty.
    is_refused("empty").await;
    assert_eq!(restored(&backup).await.unwrap(), [(b"key".to_vec(), b"recovered".to_vec())]);
}

#[tokio::test]
async fn only_the_cluster_secret_reveals_the_contents() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let has_marker = || {
        let contents =
            files(&backup).into_iter().map(|name| std::fs::read(backup.join(name.text())).unwrap());
        contents.flatten().collect::<Vec<u8>>().windows(3).any(|bytes| bytes == b"key")
    };
    // The negative control is a run of an earlier release.
    write_run(&backup, 1, &[1]);
    assert!(has_marker());
    std::fs::remove_dir_all(&backup).unwrap();

    let store = open(&dir.path().join("live"), &backup);
    put(&store, b"key", Some(b"key")).await;
    drop(store);
    assert!(!has_marker());
    assert_eq!(restored(&backup).await.unwrap(), [(b"key".to_vec(), b"key".to_vec())]);
    let (found, other) = (Backup::find(&directory(&backup)).unwrap().unwrap(), ClusterSecret::generate());
    let refusal = found.restore(&dir.path().join("other"), 1, &other).await.unwrap_err().to_string();
    assert!(refusal.contains("another cluster secret"), "{refusal}");
}

#[test]
fn an_encrypted_file_has_golden_bytes_and_every_change_of_it_is_detected() {
    let (mut writer, head) = (Writer::new(), Head { run: 0x1122, number: 3, moment: 0x4455 });
    writer.put(b"a", Some(b"bc"));
    let clear = writer.end(head);
    let file = encrypt(&clear, &secret(), [9; 32]);
    let wanted = [
        "46464241434b5550",                   // magic
        "0200000003000000",                   // version, number
        "22110000000000005544000000000000",   // run, moment
        &"09".repeat(32),                     // salt
        "2206f1037dbfb20f828cd6c58857ddd819", // the changes, their end and their checksum
        "0c2ea0ce3ff4673b7ef202bd8d053329",   // tag
        "2a98708e",                           // checksum
    ];
    assert_eq!(to_hex(&file), wanted.concat());
    assert_eq!((verify(&file).unwrap(), decrypt(file.clone(), &secret())), (head, Some(clear)));
    for at in 0..file.len() {
        let mut altered = file.clone();
        altered[at] ^= 1;
        assert!(verify(&altered).is_err() && verify(&file[..at]).is_err(), "byte {at}");
        // A matching checksum does not help.
        let (rest, crc) = altered.split_last_chunk_mut().unwrap();
        *crc = crc32c::crc32c(rest).to_le_bytes();
        assert!(altered == file || verify(&altered).is_err() || decrypt(altered, &secret()).is_none());
    }
}

#[test]
fn golden_bytes() {
    let origin = OriginName { run: 0x1122, origin: 0xabc };
    let text = "0000000004386-00000abc.origin";
    assert_eq!(
        (origin.text().as_str(), OriginName::parse(text), Name::parse(text)),
        (text, Some(origin), None)
    );
    let mut writer = Writer::new();
    writer.put(b"a", Some(b"bc"));
    writer.put(b"d", None);
    let bytes = writer.end(Head { run: 0x1122, number: 3, moment: 0x4455 });
    let hex: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
    let wanted = [
        "46464241434b5550",                 // magic
        "0100000003000000",                 // version, number
        "22110000000000005544000000000000", // run, moment
        "010100000061020000006263",         // put
        "020100000064",                     // remove
        "00",
    ];
    let crc: String =
        crc32c::crc32c(&bytes[..bytes.len() - 4]).to_le_bytes().map(|b| format!("{b:02x}")).concat();
    assert_eq!(hex, wanted.concat() + &crc);
    for (is_part, text) in [(false, "0000000004386-000003.backup"), (true, "0000000004386-000003.part")] {
        let name = Name { run: 0x1122, number: 3, is_part };
        assert_eq!((name.text().as_str(), Name::parse(text)), (text, Some(name)));
    }
    for other in ["new", "4386-3.backup", "0000000004386-000003.backup~", "0000000004386-.backup"] {
        assert_eq!(Name::parse(other), None, "{other}");
    }
}

#[test]
fn locations_are_directories_or_buckets_and_mistakes_are_explained() {
    let location = |text: &str| text.parse::<BackupPlace>();
    assert_eq!(location("/a b").unwrap().join("c"), BackupPlace::Folder("/a b/c".into()));
    for (text, inside) in
        [("s3://abc", "s3://abc/x"), ("s3://abc/", "s3://abc/x"), ("s3://a-b.c/d/e/", "s3://a-b.c/d/e/x")]
    {
        assert_eq!(location(text).unwrap().join("x").to_string(), inside);
    }
    for wrong in [
        "",
        "s3://",
        "s3:///x",
        "s3://a_b c/x",
        "s3://abc/../x",
        "s3://abc//x",
        "https://host/abc",
        "gs://abc",
    ] {
        let refusal = location(wrong).unwrap_err().to_string();
        assert!(refusal.contains("is not a valid backup location"), "{refusal}");
    }
}

proptest! {
    #[test]
    fn files_round_trip_and_cut_ones_are_refused(
        changes in proptest::collection::vec(("[a-c]{1,3}", proptest::option::of("[a-z]{0,5}")), 0..9),
        cut in any::<proptest::sample::Index>(),
    ) {
        let changes: Vec<Change> =
            changes.into_iter().map(|(key, value)| (key.into_bytes(), value.map(String::into_bytes))).collect();
        let mut writer = Writer::new();
        changes.iter().for_each(|(key, value)| writer.put(key, value.as_deref()));
        let bytes = writer.end(Head { run: 1, number: 2, moment: 3 });
        let read = |bytes: &[u8]| -> std::io::Result<Vec<Change>> {
            let mut reader = Reader::new(bytes)?;
            std::iter::from_fn(|| reader.next().transpose()).collect()
        };
        prop_assert_eq!(read(&bytes).unwrap(), changes);
        prop_assert!(read(&bytes[..cut.index(bytes.len())]).is_err());
    }

    #[test]
    fn any_bytes_are_read_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..99)) {
        let start = Writer::new().end(Head { run: 1, number: 2, moment: 3 });
        for bytes in [bytes.clone(), [&start[..32], &bytes].concat()] {
            if let Ok(mut reader) = Reader::new(bytes.as_slice()) {
                while let Ok(Some(_)) = reader.next() {}
            }
        }
    }
}
