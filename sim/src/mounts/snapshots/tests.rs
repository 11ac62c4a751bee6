//! Directed tests of snapshots.

use super::{WHO, open, read_tree};
use crate::mounts::cluster::Cluster;
use crate::mounts::{Bug, Options, run_in_simulated_time};
use firefly_proto::meta::{CreateSnapshotRequest, Snapshot};
use firefly_proto::methods::{meta as method, storage};
use firefly_types::InodeId;
use fs3_client::{Durability, File, Fs3, OpenMode, ROOT};
use fs3_meta::SnapshotGuard;
use fs3_meta::schema::keys;
use futures::future::join_all;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Too long to be stored inline.
const LENGTH: usize = 20_000;

async fn start(seed: u64, without: Option<SnapshotGuard>) -> (Arc<Cluster>, Arc<Fs3>, Arc<Fs3>) {
    let options = Options { bug: without.map(Bug::Without), snapshots: true, ..Options::default() };
    let cluster = Cluster::new(seed, options).await;
    cluster.network.calm();
    let (writer, user) = (cluster.client(1).await, cluster.client(2).await);
    writer.write_all(&WHO, b"/a", &[1; LENGTH]).await.unwrap();
    (cluster, writer, user)
}

async fn take(fs: &Fs3, name: &str) -> Snapshot {
    let request = CreateSnapshotRequest { inode_id: ROOT, name: name.into(), ..Default::default() };
    fs.create_snapshot(&WHO, &request).await.unwrap()
}

async fn open_to_write(fs: &Fs3, path: &str) -> File {
    fs.open_at(&WHO, path.as_bytes(), OpenMode { write: true, ..OpenMode::default() }).await.unwrap()
}

async fn contents(fs: &Fs3, snapshot: &Snapshot) -> Vec<u8> {
    read_tree(fs, snapshot).await.unwrap().unwrap().remove("a").unwrap().unwrap().1
}

#[test]
fn a_writer_whose_session_has_expired_is_stopped_too() {
    let first_byte = |without| {
        run_in_simulated_time(async {
            let (cluster, writer, user) = start(1, without).await;
            take(&user, "earlier").await;
            let file = open_to_write(&writer, "/a").await;
            // As an expiry or a restore leaves the store.
            let mut tx = cluster.kv.begin();
            for (from, to) in [keys::sessions(InodeId(file.inode_id())), keys::all_client_sessions()] {
                tx.range(&from, &to, 10).unwrap().iter().for_each(|(key, _)| tx.delete(key));
            }
            tx.commit().await.unwrap();
            sleep(Duration::from_secs(5)).await;
            file.write_at(0, &[2], Durability::Buffered).await.unwrap();
            let snapshot = take(&user, "later").await;
            file.write_at(0, &[3], Durability::Buffered).await.unwrap();
            file.close().await.unwrap();
            contents(&user, &snapshot).await[0]
        })
    };
    assert_eq!(first_byte(None), 2);
    assert_ne!(first_byte(Some(SnapshotGuard::SessionlessWriters)), 2, "the injected bug was not detected");
}

#[test]
fn a_snapshot_has_the_deferred_changes() {
    let has_directory = |without| {
        run_in_simulated_time(async {
            let (cluster, writer, user) = start(1, without).await;
            writer.defer_changes();
            cluster.network.delay_requests(method::BATCH, Duration::from_millis(900));
            for nth in 0.. {
                writer.mkdir(&WHO, ROOT, format!("d{nth}").as_bytes(), 0o755).await.unwrap();
                if writer.uncommitted_changes() > 0 {
                    break;
                }
            }
            writer.mkdir(&WHO, ROOT, b"done", 0o755).await.unwrap();
            let snapshot = take(&user, "one").await;
            read_tree(&user, &snapshot).await.unwrap().unwrap().contains_key("done")
        })
    };
    assert!(has_directory(None));
    assert!(!has_directory(Some(SnapshotGuard::DelegationBarrier)), "the injected bug was not detected");
}

/// Reads a file in a snapshot while that is deleted and the live file is overwritten `delay` later.
fn read_during_deletion(without: Option<SnapshotGuard>, delay: Duration) -> Option<u8> {
    run_in_simulated_time(async {
        let (cluster, writer, user) = start(1, without).await;
        sleep(Duration::from_secs(5)).await;
        let snapshot = take(&user, "one").await;
        let file = open(&user, user.lookup(&WHO, snapshot.root, b"a").await.unwrap().inode_id).await.unwrap();
        for read in [storage::READ, storage::READ_BATCH] {
            cluster.network.delay_requests(read, delay + Duration::from_millis(500));
        }
        let overwrite = async {
            writer.delete_snapshot(&WHO, snapshot.id, false).await.unwrap();
            sleep(delay).await;
            open_to_write(&writer, "/a").await.write_at(0, &[2], Durability::Synced).await.unwrap();
        };
        tokio::join!(file.read_at(0, 1, true), overwrite).0.ok().map(|bytes| bytes[0])
    })
}

#[test]
fn a_reader_of_a_deleted_snapshot_never_gets_later_data() {
    assert_eq!(read_during_deletion(None, Duration::ZERO), Some(1));
    assert_eq!(read_during_deletion(None, Duration::from_millis(4200)), None);
    let found = read_during_deletion(Some(SnapshotGuard::LateRelease), Duration::ZERO);
    assert_eq!(found, Some(2), "the injected bug was not detected");
}

#[test]
fn a_punch_that_waits_behind_the_barrier_does_not_change_the_snapshot() {
    run_in_simulated_time(async {
        let (cluster, writer, user) = start(1, None).await;
        let file = open_to_write(&writer, "/a").await;
        cluster.network.delay_requests(storage::UPDATE, Duration::from_millis(30));
        let is_done = Cell::new(false);
        let punches = (0..4).map(async |nth| {
            for at in (nth..LENGTH as u64).step_by(4).take_while(|_| !is_done.get()) {
                file.zero_range(at, 1, true).await.unwrap();
            }
        });
        let snapshots = async {
            let mut taken = Vec::new();
            for nth in 0..6 {
                let snapshot = take(&user, &nth.to_string()).await;
                taken.push((contents(&user, &snapshot).await, snapshot));
            }
            is_done.set(true);
            taken
        };
        for (first, snapshot) in tokio::join!(join_all(punches), snapshots).1 {
            assert!(contents(&*cluster.client(3).await, &snapshot).await == first, "{snapshot:?}");
        }
    });
}

/// Creates directories with a few files, ever deeper, and then starts again at the top.
async fn extract(fs: &Fs3, top: u64, step: &Cell<u64>) {
    let mut directory = fs.mkdir(&WHO, top, step.get().to_string().as_bytes(), 0o755).await.unwrap().inode_id;
    for _ in 0..3 {
        let mode = OpenMode { write: true, ..OpenMode::default() };
        let (_, file) = fs.create(&WHO, directory, b"file", 0o644, true, mode).await.unwrap();
        file.write_at(0, b"data", Durability::Buffered).await.unwrap();
        file.close().await.unwrap();
        directory = fs.mkdir(&WHO, directory, b"below", 0o755).await.unwrap().inode_id;
    }
}

#[test]
fn sixteen_busy_clients_neither_starve_the_barrier_nor_are_starved() {
    run_in_simulated_time(async {
        let (cluster, _writer, user) = start(1, None).await;
        for request in [method::CREATE_SNAPSHOT, method::HOLD, method::SYNC, method::WATCH, method::RECALLED]
        {
            cluster.network.delay_requests(request, Duration::from_millis(1));
            cluster.network.delay_answers(request, Duration::from_millis(1));
        }
        let is_done = Cell::new(false);
        let clients = (0..16).map(async |nth| {
            let (fs, step) = (cluster.client(10 + nth).await, Cell::new(0));
            fs.defer_changes();
            let top = fs.create_dirs(&WHO, format!("/{nth}").as_bytes(), 0o755).await.unwrap().inode_id;
            let own = join_all(
                (0..4)
                    .map(async |file| fs.create_at(&WHO, format!("/{nth}/f{file}").as_bytes(), 0o644).await),
            );
            let (own, shared) = (own.await, open_to_write(&fs, "/a").await);
            while !is_done.get() {
                let file = own[step.get() as usize % own.len()].as_ref().unwrap();
                match nth % 4 {
                    0 => extract(&fs, top, &step).await,
                    1 => drop(shared.append(b"line", Durability::Buffered).await.unwrap()),
                    2 => {
                        file.write_at(step.get() % 8 * 3000, &[7; 5000], Durability::Buffered).await.unwrap()
                    }
                    _ => drop(fs.clone_path(&WHO, "/a", &format!("/{nth}/{}", step.get())).await.unwrap()),
                }
                step.set(step.get() + 1);
                sleep(Duration::from_millis(100)).await;
            }
            step.get()
        });
        let snapshots = async {
            for nth in 0..3 {
                sleep(Duration::from_millis(700)).await;
                let began = Instant::now();
                take(&user, &nth.to_string()).await;
                // A deadlock ends after 10 s, with the timeout of a recall.
                assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
            }
            is_done.set(true);
        };
        assert!(tokio::join!(join_all(clients), snapshots).0.iter().all(|steps| *steps > 0));
    });
}
