//! Directed tests of staged data, private files, deferred renames, and prefetched listings and delegations.

use super::bugs::Bug;
use super::caching::{ADMIN, QUIET, Setup, WRITE, get, names, put, run};
use super::cluster::CHUNK_BYTES;
use super::storage::CHAINS;
use firefly_proto::methods::{meta as method, storage};
use fs3_client::{Durability, Fs3, Orphan, ROOT, SetAttr, SetTime, Time};
use fs3_core::layout::Layout;
use fs3_core::leases::STAGING_TIMEOUT;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const STAGED: &str = "creates with staged data";
const SECOND: Duration = Duration::from_secs(1);

async fn mkdir(fs: &Fs3, parent: u64, name: &str) -> u64 {
    fs.mkdir(ADMIN, parent, name.as_bytes(), 0o755).await.unwrap().inode_id
}

fn chmod(mode: u32) -> SetAttr {
    SetAttr { mode: Some(mode), ..SetAttr::default() }
}

/// Runs a test without inline data, in which client `a` has a delegation for the root directory and staging slots.
fn with_slots<T>(bug: Option<Bug>, test: impl AsyncFnOnce(&Setup) -> T) -> T {
    run(1, bug, async |setup| {
        setup.cluster.running_meta().set_inline_limit(0);
        setup.delegate().await;
        put(&setup.a, ROOT, "first", b"x").await;
        sleep(SECOND / 5).await;
        test(setup).await
    })
}

#[test]
fn a_file_on_the_chains_takes_one_commit() {
    with_slots(None, async |setup| {
        // A second commit would time out.
        for late in [method::SYNC, method::CLOSE] {
            setup.cluster.network.delay_requests(late, 100 * SECOND);
        }
        for nth in 0..100 {
            put(&setup.a, ROOT, &nth.to_string(), &[nth; 3000]).await;
        }
        setup.cluster.network.cut(1);
        sleep(2 * STAGING_TIMEOUT).await;
        for nth in 0..100 {
            assert_eq!(get(&setup.b, ADMIN, &format!("/{nth}")).await.unwrap(), [nth; 3000]);
        }
    });
}

#[test]
fn a_delayed_writer_takes_one_commit_unless_a_later_file_waits() {
    for (is_relaxed, staged) in [(true, 2), (false, 1)] {
        with_slots(None, async |setup| {
            setup.cluster.network.make_fast();
            let (_, slow) = setup.a.create(ADMIN, ROOT, b"slow", 0o644, true, WRITE).await.unwrap();
            let (_, fast) = setup.a.create(ADMIN, ROOT, b"fast", 0o644, true, WRITE).await.unwrap();
            fast.write_at(0, b"fast", Durability::Buffered).await.unwrap();
            fast.start_flush().await.unwrap();
            sleep(SECOND / 50).await;
            if !is_relaxed {
                let began = Instant::now();
                fast.fsync().await.unwrap();
                assert!(began.elapsed() < SECOND / 20, "{:?}", began.elapsed());
            }
            slow.write_at(0, b"slow", Durability::Buffered).await.unwrap();
            slow.close().await.unwrap();
            assert_eq!(get(&setup.b, ADMIN, "/slow").await.unwrap(), b"slow");
            assert_eq!(setup.count(STAGED), staged);
        });
    }
}

#[test]
fn a_write_during_the_commit_of_staged_data_is_kept() {
    with_slots(None, async |setup| {
        let (_, file) = setup.a.create(ADMIN, ROOT, b"file", 0o644, true, WRITE).await.unwrap();
        file.write_at(0, b"old", Durability::Buffered).await.unwrap();
        setup.cluster.network.delay_requests(method::BATCH, SECOND);
        file.start_flush().await.unwrap();
        sleep(SECOND / 2).await;
        file.write_at(1, b"ther", Durability::Buffered).await.unwrap();
        file.close().await.unwrap();
        assert_eq!(setup.count(STAGED), 1);
        assert_eq!(get(&setup.b, ADMIN, "/file").await.unwrap(), b"other");
    });
}

#[test]
fn a_file_whose_slot_has_expired_is_written_again() {
    let contents = |bug| {
        with_slots(bug, async |setup| {
            // The create arrives after the slot's deletion, and before the client gives up.
            setup.delegate().await;
            setup.cluster.network.delay_requests(method::BATCH, 100 * SECOND);
            let recover = async {
                sleep(STAGING_TIMEOUT - 6 * SECOND).await;
                setup.cluster.running_meta().expire_staging_slots().await.unwrap();
                setup.cluster.network.delay_requests(method::BATCH, Duration::ZERO);
            };
            tokio::join!(put(&setup.a, ROOT, "file", b"data"), recover);
            sleep(STAGING_TIMEOUT).await;
            get(&setup.b, ADMIN, "/file").await.unwrap()
        })
    };
    assert_eq!(contents(None), b"data");
    assert_eq!(contents(Some(Bug::ExpiredSlot)), b"", "the injected bug was not detected");
}

#[test]
fn slow_storage_does_not_block_the_journal() {
    with_slots(None, async |Setup { cluster, a, b }| {
        cluster.network.delay_requests(storage::UPDATE, 100 * SECOND);
        let other_change = async {
            sleep(SECOND / 10).await;
            mkdir(a, ROOT, "dir").await;
            assert_eq!(names(b, ROOT).await, ["dir", "file", "first"]);
            cluster.network.delay_requests(storage::UPDATE, Duration::ZERO);
        };
        tokio::join!(put(a, ROOT, "file", b"data"), other_change);
        assert_eq!(get(b, ADMIN, "/file").await.unwrap(), b"data");
    });
}

#[test]
fn the_staged_data_of_a_crashed_client_are_deleted() {
    with_slots(None, async |Setup { cluster, a, .. }| {
        let before = cluster.storage.chunks();
        let (_, file) = a.create(ADMIN, ROOT, b"file", 0o644, true, WRITE).await.unwrap();
        file.write_at(0, b"data", Durability::Buffered).await.unwrap();
        cluster.network.delay_requests(method::BATCH, 1000 * SECOND);
        file.start_flush().await.unwrap();
        sleep(SECOND).await;
        cluster.network.cut(1);
        assert_eq!(cluster.storage.chunks().len(), before.len() + 1);
        sleep(2 * STAGING_TIMEOUT).await;
        assert_eq!(cluster.storage.chunks(), before);
    });
}

#[test]
fn gc_keeps_staged_data() {
    let contents = |bug| {
        with_slots(bug, async |Setup { cluster, a, b }| {
            cluster.network.delay_requests(method::BATCH, 2 * SECOND);
            let gc = async {
                sleep(SECOND / 2).await;
                let layout = Layout::new(CHUNK_BYTES, CHAINS.to_vec()).unwrap();
                let orphan = |(data, generation, _): (u64, u32, u32)| Orphan {
                    data: data.into(),
                    generation: generation.into(),
                    length: 0,
                    bytes: 0,
                    layout: layout.clone(),
                };
                assert!(
                    b.discard(&Vec::from_iter(cluster.storage.chunks().into_iter().map(orphan)))
                        .await
                        .1
                        .is_none()
                );
            };
            tokio::join!(put(a, ROOT, "file", b"data"), gc);
            get(b, ADMIN, "/file").await.ok()
        })
    };
    assert_eq!(contents(None).unwrap(), b"data");
    assert_eq!(contents(Some(Bug::UncheckedGc)), None, "the injected bug was not detected");
}

#[test]
fn attributes_and_renames_of_closed_files_wait_for_nothing() {
    with_slots(None, async |Setup { a, b, .. }| {
        let (from, to) = (mkdir(a, ROOT, "from").await, mkdir(a, ROOT, "tmp").await);
        let (id, began) = (put(a, from, "part", b"data").await, Instant::now());
        a.setattr(ADMIN, id, &chmod(0o400)).await.unwrap();
        assert_eq!(a.lookup(ADMIN, from, b"part").await.unwrap().mode, 0o400);
        a.rename(ADMIN, (from, b"part"), (to, b"file"), 0).await.unwrap();
        a.rename(ADMIN, (ROOT, b"tmp"), (ROOT, b"to"), 0).await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO, "an operation waited for the server");
        for fs in [b, a] {
            assert_eq!(fs.lookup(ADMIN, to, b"file").await.unwrap().mode, 0o400);
            assert_eq!(get(fs, ADMIN, "/to/file").await.unwrap(), b"data");
            assert!(names(fs, from).await.is_empty());
            assert_eq!(fs.getattr(ROOT).await.unwrap().nlink, 4);
        }
    });
}

#[test]
fn only_a_truncation_that_changes_the_length_commits_a_new_file() {
    with_slots(None, async |Setup { a, b, .. }| {
        let ((attr, file), began) =
            (a.create(ADMIN, ROOT, b"file", 0o644, true, WRITE).await.unwrap(), Instant::now());
        let truncate = |length| SetAttr { length: Some(length), opened: true, ..SetAttr::default() };
        a.setattr(ADMIN, attr.inode_id, &truncate(0)).await.unwrap();
        file.write_at(0, b"data", Durability::Buffered).await.unwrap();
        a.setattr(ADMIN, attr.inode_id, &truncate(4)).await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO, "an operation waited for the server");
        a.setattr(ADMIN, attr.inode_id, &truncate(2)).await.unwrap();
        assert_eq!(get(b, ADMIN, "/file").await.unwrap(), b"da");
    });
}

#[test]
fn attributes_of_a_file_that_another_node_knows_are_not_deferred() {
    let mode = |bug| {
        with_slots(bug, async |Setup { cluster, a, b }| {
            let id = put(a, ROOT, "file", b"data").await;
            b.lookup(ADMIN, ROOT, b"file").await.unwrap();
            cluster.network.delay_requests(method::BATCH, SECOND);
            a.setattr(ADMIN, id, &chmod(0o400)).await.unwrap();
            b.getattr(id).await.unwrap().mode
        })
    };
    assert_eq!(mode(None), 0o400);
    assert_eq!(mode(Some(Bug::HiddenObserver)), 0o644, "the injected bug was not detected");
}

/// The POSIX history checker does not model modes and times.
#[test]
fn both_nodes_always_see_the_last_mode_time_and_size() {
    let mut deferred = 0;
    for seed in 0..40 {
        deferred += run(seed, None, async |setup| {
            let (Setup { cluster, a, b }, mut rng) = (setup, ChaCha8Rng::seed_from_u64(seed));
            cluster.running_meta().set_inline_limit(seed as usize % 3);
            setup.delegate().await;
            for nth in 0..20 {
                let dir = mkdir(a, ROOT, &nth.to_string()).await;
                // Both nodes use the root directory, so the new one inherits no delegation.
                put(a, dir, "first", b"").await;
                let (attr, file) = a.create(ADMIN, dir, b"file", 0o644, true, WRITE).await.unwrap();
                let (id, mut mode, mut mtime, mut length) = (attr.inode_id, attr.mode, None, 0);
                let mut is_known_to_b = false;
                for step in 1..25 {
                    let is_b = rng.random_bool(0.04);
                    if is_b && !std::mem::replace(&mut is_known_to_b, true) {
                        b.resolve(ADMIN, format!("/{nth}/file").as_bytes(), true).await.unwrap();
                    }
                    let fs = if is_b { b } else { a };
                    match rng.random_range(0..11) {
                        0 => {
                            (length, mtime) =
                                (file.append(b"x", Durability::Buffered).await.unwrap() + 1, None)
                        }
                        1 => file.start_flush().await.unwrap(),
                        2 => file.flush().await.unwrap(),
                        3 => sleep(Duration::from_millis(rng.random_range(0..8))).await,
                        4 | 5 => {
                            mode = step;
                            fs.setattr(ADMIN, id, &chmod(mode)).await.unwrap();
                        }
                        6 | 7 => {
                            mtime = Some(Time { seconds: step.into(), nanos: 0 });
                            let change = SetAttr { mtime: mtime.map(SetTime::At), ..SetAttr::default() };
                            fs.setattr(ADMIN, id, &change).await.unwrap();
                        }
                        _ => {
                            let seen = fs.getattr(id).await.unwrap();
                            let seen = (seen.mode, seen.mtime.filter(|time| time.seconds < 25), seen.length);
                            assert_eq!(seen, (mode, mtime, length), "seed {seed}, file {nth}, step {step}");
                        }
                    }
                }
                let seen = b.resolve(ADMIN, format!("/{nth}/file").as_bytes(), true).await.unwrap();
                let seen = (seen.mode, seen.mtime.filter(|time| time.seconds < 25), seen.length);
                assert_eq!(seen, (mode, mtime, length), "seed {seed}, file {nth}");
            }
            setup.count("deferred attribute changes of files")
        });
    }
    assert!(deferred > 100, "only {deferred} changes were deferred");
}

/// A hundred directories with one file each.
async fn tree(fs: &Fs3) -> Vec<(String, u64)> {
    let mut dirs = Vec::new();
    for name in (0..100).map(|nth| format!("{nth:02}")) {
        let dir = mkdir(fs, ROOT, &name).await;
        put(fs, dir, "file", b"").await;
        dirs.push((name, dir));
    }
    sleep(QUIET).await;
    dirs
}

#[test]
fn a_walk_and_a_recursive_delete_take_few_requests_and_leave_other_caches_alone() {
    run(1, None, async |setup| {
        let Setup { a, b, .. } = setup;
        let dirs = tree(b).await;
        let walk = async {
            for (name, _) in &dirs {
                a.resolve(ADMIN, format!("/{name}/file").as_bytes(), true).await.unwrap();
            }
        };
        let requests = setup.requests(walk).await;
        assert!(requests <= 10, "{requests} requests");

        let list_last = async || assert_eq!(names(b, dirs[99].1).await, ["file"]);
        list_last().await;
        // Otherwise removals in the root directory would wait for the other node's names to expire.
        mkdir(a, ROOT, "new").await;
        sleep(QUIET).await;
        names(a, ROOT).await;
        a.defer_changes();
        let delete = async {
            for (name, dir) in &dirs[..99] {
                a.unlink(ADMIN, *dir, b"file", false).await.unwrap();
                a.unlink(ADMIN, ROOT, name.as_bytes(), true).await.unwrap();
            }
            a.sync_directories().await.unwrap();
        };
        let requests = setup.requests(delete).await;
        assert!(requests <= 40, "{requests} requests");
        assert_eq!(setup.requests(list_last()).await, 0);
        assert_eq!(names(b, ROOT).await, ["99", "new"]);
    });
}

#[test]
fn a_prefetch_omits_a_directory_that_is_delegated_to_another_node() {
    let is_found = |bug| {
        run(1, bug, async |Setup { cluster, a, b }| {
            let dirs = tree(a).await;
            cluster.network.delay_requests(method::BATCH, SECOND);
            a.defer_changes();
            for name in ["a", "b", "c", "d"] {
                mkdir(a, dirs[2].1, name).await;
            }
            for path in ["/00/file", "/01/file"] {
                b.resolve(ADMIN, path.as_bytes(), true).await.unwrap();
            }
            assert!(a.uncommitted_changes() > 0);
            b.resolve(ADMIN, b"/02/d", true).await.is_ok()
        })
    };
    assert!(is_found(None));
    assert!(!is_found(Some(Bug::DelegatedPrefetch)), "the injected bug was not detected");
}
