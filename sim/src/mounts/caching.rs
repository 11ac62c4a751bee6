//! Directed tests of the metadata cache and of deferred changes.

use super::bugs::Bug;
use super::cluster::Cluster;
use super::program::{Flags, System};
use super::{Options, run_in_simulated_time, start_node};
use crate::posix::{Call, Errno, OpenFlags, Reply};
use firefly_proto::methods::{meta as method, storage};
use firefly_types::ErrorKind;
use fs3_client::{Credentials, Durability, Fs3, FsError, OpenMode, ROOT, SetAttr, SetTime, Time};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const ADMIN: &Credentials = &Credentials::ROOT;
pub(super) const WRITE: OpenMode = OpenMode { write: true, read: true, execute: false, truncate: false };

/// After this time, an inode that another node changed gets leases again, and a new server knows all readers.
pub(super) const QUIET: Duration = Duration::from_secs(11);

pub(super) struct Setup {
    pub(super) cluster: Arc<Cluster>,
    pub(super) a: Arc<Fs3>,
    pub(super) b: Arc<Fs3>,
}

pub(super) fn run<T>(seed: u64, bug: Option<Bug>, test: impl AsyncFnOnce(&Setup) -> T) -> T {
    run_in_simulated_time(async {
        let cluster = Cluster::new(seed, Options { bug, ..Options::default() }).await;
        cluster.network.calm();
        let (a, b) = (cluster.client(1).await, cluster.client(2).await);
        test(&Setup { cluster, a, b }).await
    })
}

impl Setup {
    pub(super) fn count(&self, what: &str) -> u64 {
        self.cluster.counts.all().get(what).copied().unwrap_or(0)
    }

    pub(super) async fn requests(&self, work: impl Future<Output = ()>) -> u64 {
        let before = self.count("metadata requests");
        work.await;
        self.count("metadata requests") - before
    }

    /// Gives client `a` a delegation for the root directory that it may use for everything.
    pub(super) async fn delegate(&self) {
        self.a.defer_changes();
        for _ in 0..30 {
            put(&self.a, ROOT, "scratch", b"").await;
            self.a.unlink(ADMIN, ROOT, b"scratch", false).await.unwrap();
            sleep(Duration::from_millis(200)).await;
        }
    }
}

pub(super) async fn put(fs: &Fs3, dir: u64, name: &str, data: &[u8]) -> u64 {
    let (attr, file) = fs.create(ADMIN, dir, name.as_bytes(), 0o644, false, WRITE).await.unwrap();
    file.write_at(0, data, Durability::Buffered).await.unwrap();
    file.close().await.unwrap();
    attr.inode_id
}

pub(super) async fn get(fs: &Fs3, who: &Credentials, path: &str) -> Result<Vec<u8>, FsError> {
    let id = fs.resolve(who, path.as_bytes(), true).await?.inode_id;
    let (_, file) = fs.open(who, id, OpenMode::default()).await?;
    let data = file.read_at(0, 1 << 20, false).await?.to_vec();
    file.close().await.map(|()| data)
}

pub(super) async fn names(fs: &Fs3, dir: u64) -> Vec<String> {
    let entries = fs.list_inode(ADMIN, dir).await.unwrap();
    entries.into_iter().map(|entry| String::from_utf8(entry.name).unwrap()).collect()
}

#[test]
fn an_unchanged_tree_costs_few_requests_once_and_none_later() {
    run(1, None, async |setup| {
        let Setup { a, b, .. } = setup;
        let dir = a.mkdir(ADMIN, ROOT, b"lib", 0o755).await.unwrap().inode_id;
        a.symlink(ADMIN, ROOT, b"link", b"lib").await.unwrap();
        for nth in 0..100 {
            put(a, dir, &nth.to_string(), &[nth; 100]).await;
        }
        sleep(QUIET).await;
        let user = Credentials::user(1000, 1000);
        let import = async || {
            assert_eq!(names(b, dir).await.len(), 100);
            for nth in 0..100 {
                assert_eq!(get(b, &user, &format!("/link/{nth}")).await.unwrap(), [nth; 100]);
                assert_eq!(
                    get(b, &user, &format!("/lib/{nth}.so")).await.unwrap_err().kind(),
                    ErrorKind::NotFound
                );
            }
        };
        let first = setup.requests(import()).await;
        assert!(first <= 8, "{first} requests");
        sleep(Duration::from_secs(600)).await;
        // The client's own changes elsewhere keep the cache.
        let log = b.create(ADMIN, ROOT, b"log", 0o644, true, WRITE).await.unwrap().1;
        b.getattr(ROOT).await.unwrap();
        assert_eq!(setup.requests(import()).await, 0);
        log.close().await.unwrap();

        put(a, dir, "7", b"new").await;
        put(a, dir, "7.so", b"added").await;
        assert_eq!(&get(b, &user, "/lib/7").await.unwrap()[..4], b"new\x07");
        assert_eq!(get(b, &user, "/lib/7.so").await.unwrap(), b"added");
    });
}

#[test]
fn a_reopened_log_takes_one_request_per_line_and_loses_no_line_of_another_node() {
    run(1, None, async |setup| {
        let Setup { a, b, .. } = setup;
        let id = put(a, ROOT, "log", b"").await;
        let append = async |fs: &Fs3, lines: std::ops::Range<u8>| {
            for line in lines {
                assert_eq!(fs.getattr(id).await.unwrap().length, u64::from(line));
                let (_, file) = fs.open(ADMIN, id, WRITE).await.unwrap();
                file.append(&[line], Durability::Buffered).await.unwrap();
                file.flush().await.unwrap();
                file.close().await.unwrap();
            }
        };
        sleep(QUIET).await;
        let requests = setup.requests(append(a, 0..100)).await;
        assert!(requests <= 110, "{requests} requests");
        let refused = a.open(&Credentials::user(1000, 1000), id, WRITE).await.err().unwrap();
        assert_eq!(refused.kind(), ErrorKind::AccessDenied);
        for (first, fs) in (100..200).step_by(2).zip([a, b].into_iter().cycle()) {
            append(fs, first..first + 2).await;
        }
        assert_eq!(get(a, ADMIN, "/log").await.unwrap(), Vec::from_iter(0..200));
        // No session remains to keep the file.
        b.unlink(ADMIN, ROOT, b"log", false).await.unwrap();
        sleep(QUIET * 6).await;
        assert_eq!(b.getattr(id).await.unwrap_err().kind(), ErrorKind::NotFound);
    });
}

#[test]
fn relaxed_close_adds_no_requests_to_a_reopened_log() {
    run(1, None, async |setup| {
        let Setup { cluster, a, b } = setup;
        let id = put(a, ROOT, "log", b"").await;
        let append = async |line: u8| {
            assert_eq!(a.getattr(id).await.unwrap().length, u64::from(line));
            let (_, file) = a.open(ADMIN, id, WRITE).await.unwrap();
            file.append(&[line], Durability::Buffered).await.unwrap();
            let started = Instant::now();
            file.start_flush().await.unwrap();
            let wait = started.elapsed();
            // As in a mount, the next open does not wait for the close.
            drop(file);
            sleep(Duration::from_millis(1)).await;
            wait
        };
        sleep(QUIET).await;
        cluster.network.delay_requests(method::SYNC, Duration::from_millis(20));
        assert_eq!(append(0).await, Duration::ZERO, "a single append waits for its commit");
        let lines = async {
            for line in 1..100 {
                append(line).await;
            }
        };
        let requests = setup.requests(lines).await;
        assert!(requests <= 120, "{requests} requests");
        assert_eq!(get(b, ADMIN, "/log").await.unwrap(), Vec::from_iter(0..100));
    });
}

/// The server reuses a listing that it has just sent to another client.
#[test]
fn a_listing_is_current_and_recalled_when_another_client_has_just_read_it() {
    for change in ["none", "create", "truncate", "write", "write before"] {
        run(1, None, async |Setup { cluster, a, b }| {
            let third = cluster.client(3).await;
            let dir = a.mkdir(ADMIN, ROOT, b"dir", 0o700).await.unwrap().inode_id;
            let id = put(a, dir, "file", b"123").await;
            let lengths = async |fs: &Fs3| {
                let mut lengths = Vec::new();
                for entry in fs.list_inode(ADMIN, dir).await.unwrap() {
                    lengths.push(fs.getattr(entry.inode_id).await.unwrap().length);
                }
                lengths
            };
            let open = async || b.open(ADMIN, id, WRITE).await.unwrap().1;
            let mut writer = if change == "write before" { Some(open().await) } else { None };
            sleep(QUIET).await;
            assert_eq!(lengths(b).await, [3]);
            let refused = third.list_inode(&Credentials::user(1000, 1000), dir).await.unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::AccessDenied);
            let to = |length| SetAttr { length: Some(length), ..SetAttr::default() };
            // The reader itself makes the first two changes, so they do not deny it a new lease.
            let expected = match change {
                "create" => {
                    put(&third, dir, "new", b"1").await;
                    vec![3, 1]
                }
                "truncate" => vec![third.setattr(ADMIN, id, &to(2)).await.unwrap().length],
                "none" => vec![3],
                _ => {
                    if writer.is_none() {
                        writer = Some(open().await);
                    }
                    writer.as_ref().unwrap().write_at(3, b"4", Durability::Buffered).await.unwrap();
                    vec![4]
                }
            };
            assert_eq!(lengths(&third).await, expected, "{change}");
            a.setattr(ADMIN, id, &to(1)).await.unwrap();
            assert_eq!(lengths(&third).await[0], 1, "{change}");
        });
    }
}

#[test]
fn the_cache_grants_no_more_than_the_server() {
    run(1, None, async |Setup { a, b, .. }| {
        let dir = a.mkdir(ADMIN, ROOT, b"private", 0o700).await.unwrap().inode_id;
        put(a, dir, "file", b"x").await;
        let secret = put(a, ROOT, "secret", b"x").await;
        a.setattr(ADMIN, secret, &SetAttr { mode: Some(0o600), ..SetAttr::default() }).await.unwrap();
        sleep(QUIET).await;
        for path in ["/private/file", "/private/absent", "/secret"] {
            let _cached = get(b, ADMIN, path).await;
            let refused = get(b, &Credentials::user(1000, 1000), path).await.unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::AccessDenied, "{path}");
        }
    });
}

#[test]
fn a_client_that_stops_answering_delays_a_change_briefly_and_reads_nothing_stale() {
    for (seed, pause) in (0..12).zip([0, 1, 4, 20].into_iter().cycle()) {
        run(seed, None, async |Setup { cluster, a, b }| {
            let id = put(a, ROOT, "file", b"old").await;
            sleep(QUIET).await;
            get(b, ADMIN, "/file").await.unwrap();
            sleep(QUIET + Duration::from_millis(seed * 170)).await;
            cluster.network.cut(2);
            sleep(Duration::from_secs(pause)).await;
            let began = Instant::now();
            a.setattr(ADMIN, id, &SetAttr { length: Some(1), ..SetAttr::default() }).await.unwrap();
            assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
            let rejoin = async {
                sleep(Duration::from_secs(1)).await;
                cluster.network.join(2);
            };
            assert_eq!(tokio::join!(get(b, ADMIN, "/file"), rejoin).0.unwrap(), b"o");
            sleep(QUIET).await;
            assert_eq!(get(b, ADMIN, "/file").await.unwrap(), b"o");
        });
    }
}

#[test]
fn a_new_server_renews_no_lease_of_the_old_one() {
    run(1, None, async |Setup { cluster, a, b }| {
        put(a, ROOT, "file", b"old").await;
        sleep(QUIET).await;
        get(b, ADMIN, "/file").await.unwrap();
        sleep(QUIET).await;
        cluster.kill_meta();
        cluster.start_meta().await;
        sleep(QUIET).await;
        put(a, ROOT, "file", b"new").await;
        assert_eq!(get(b, ADMIN, "/file").await.unwrap(), b"new");
    });
}

#[test]
fn a_file_that_was_opened_from_the_cache_outlives_its_name() {
    let read = |is_own_removal, bug| {
        run(1, bug, async |setup| {
            let Setup { a, b, .. } = setup;
            let id = put(a, ROOT, "file", &[7; 30_000]).await;
            sleep(QUIET).await;
            b.lookup(ADMIN, ROOT, b"file").await.unwrap();
            let (_, file) = b.open_cached(ADMIN, id, OpenMode::default()).unwrap();
            if is_own_removal { b } else { a }.unlink(ADMIN, ROOT, b"file", false).await.unwrap();
            sleep(Duration::from_secs(60)).await;
            file.read_at(0, 1 << 20, false).await.map(|data| data.to_vec()).ok()
        })
    };
    for is_own_removal in [false, true] {
        assert_eq!(read(is_own_removal, None), Some(vec![7; 30_000]));
        assert_eq!(read(is_own_removal, Some(Bug::UnknownReader)), None, "the injected bug was not detected");
    }
}

#[test]
fn a_change_whose_client_gave_up_does_not_leave_its_cache_stale() {
    run(1, None, async |Setup { cluster, a, .. }| {
        let id = put(a, ROOT, "file", b"x").await;
        sleep(QUIET).await;
        cluster.network.delay_requests(method::SET_ATTR, Duration::from_secs(60));
        a.setattr(ADMIN, id, &SetAttr { mode: Some(0o600), ..SetAttr::default() }).await.unwrap_err();
        assert_eq!(a.getattr(id).await.unwrap().mode, 0o644);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(a.getattr(id).await.unwrap().mode, 0o600);
    });
}

#[test]
fn a_removal_is_not_deferred_while_another_kernel_has_the_name() {
    let stat = async |system: &Arc<dyn System>| {
        system.call(&Call::Stat { path: "a".into() }, Flags::default()).await
    };
    let seen = |seed, bug| {
        run(seed, bug, async |Setup { cluster, a, .. }| {
            let mount = start_node(cluster, 3, 1).await.system;
            for name in ["a", "b", "c", "d"] {
                put(a, ROOT, name, b"x").await;
            }
            sleep(QUIET).await;
            a.defer_changes();
            stat(&mount).await.unwrap();
            for name in ["b", "c", "d", "a"] {
                a.unlink(ADMIN, ROOT, name.as_bytes(), false).await.unwrap();
            }
            stat(&mount).await.err()
        })
    };
    assert!((0..20).all(|seed| seen(seed, None) == Some(Errno::NOENT)));
    assert!(
        (0..20).any(|seed| seen(seed, Some(Bug::EarlyRemoval)).is_none()),
        "the injected bug was not detected"
    );
}

/// Extracts a tree as tar does. Files of more than 16 KiB go to the chains.
async fn untar(fs: &Fs3, parent: u64, depth: u32, time: Time) {
    let old = SetAttr { mtime: Some(SetTime::At(time)), mode: Some(0o550), ..SetAttr::default() };
    let dir = fs.mkdir(ADMIN, parent, b"dir", 0o700).await.unwrap().inode_id;
    fs.symlink(ADMIN, dir, b"link", b"small").await.unwrap();
    for (name, length) in [("small", 100), ("large", 20_000)] {
        let (attr, file) = fs.create(ADMIN, dir, name.as_bytes(), 0o600, true, WRITE).await.unwrap();
        file.write_at(0, &vec![1; length], Durability::Buffered).await.unwrap();
        fs.setattr(ADMIN, attr.inode_id, &old).await.unwrap();
        file.start_flush().await.unwrap();
    }
    if depth > 1 {
        Box::pin(untar(fs, dir, depth - 1, time)).await;
    }
    fs.setattr(ADMIN, dir, &old).await.unwrap();
}

#[test]
fn a_tree_is_written_in_one_batch_and_other_nodes_see_it_at_once() {
    for seed in 0..10 {
        run(seed, None, async |setup| {
            let (Setup { a, b, .. }, time) = (setup, Time { seconds: 1000, nanos: 7 });
            setup.delegate().await;
            let (batches, began) = (setup.count("batches"), Instant::now());
            untar(a, ROOT, 10, time).await;
            assert_eq!(began.elapsed(), Duration::ZERO, "an operation waited for the server");
            let mut path = String::new();
            for depth in 1..=10 {
                path += "/dir";
                for (name, length) in [("", None), ("/link", Some(100)), ("/large", Some(20_000))] {
                    let path = format!("{path}{name}");
                    for fs in [b, a] {
                        let attr = fs.resolve(ADMIN, path.as_bytes(), true).await.unwrap();
                        let links = if length.is_some() { 1 } else { 2 + u32::from(depth < 10) };
                        assert_eq!((attr.mode, attr.mtime, attr.nlink), (0o550, Some(time), links), "{path}");
                        assert_eq!(get(fs, ADMIN, &path).await.ok(), length.map(|length| vec![1; length]));
                    }
                }
            }
            assert!(setup.count("batches") - batches <= 2);
            a.sync_directories().await.unwrap();
        });
    }
}

#[test]
fn concurrent_writers_in_one_directory_defer_their_creates() {
    for seed in 0..5 {
        run(seed, None, async |setup| {
            setup.a.defer_changes();
            let writer = async |writer| {
                for nth in 0..50 {
                    put(&setup.a, ROOT, &format!("{writer}-{nth}"), b"x").await;
                }
            };
            futures::future::join_all((0..16).map(writer)).await;
            let deferred = setup.count("deferred creates") + setup.count("creates with staged data");
            assert!(deferred >= 600, "seed {seed}: {deferred} of 800");
            assert_eq!(names(&setup.b, ROOT).await.len(), 800);
        });
    }
}

#[test]
fn a_crashed_client_leaves_a_prefix_of_its_changes() {
    let mut lengths = Vec::new();
    for seed in 0..20 {
        run(seed, None, async |setup| {
            setup.delegate().await;
            let Setup { cluster, a, b } = setup;
            let dir = a.mkdir(ADMIN, ROOT, b"dir", 0o755).await.unwrap().inode_id;
            a.sync_directories().await.unwrap();
            let expected: Vec<String> = (0..60).map(|nth| format!("{nth:02}")).collect();
            for (nth, name) in (0..).zip(&expected) {
                if nth == 3 * seed {
                    cluster.network.cut(1);
                }
                a.mkdir(ADMIN, dir, name.as_bytes(), 0o755).await.unwrap();
                sleep(Duration::from_millis(2)).await;
            }
            let found = names(b, dir).await;
            assert_eq!(found, expected[..found.len()]);
            lengths.push(found.len());
        });
    }
    assert!(lengths.iter().any(|length| (1..60).contains(length)), "{lengths:?}");
}

#[test]
fn a_late_rename_does_not_replace_another_nodes_file_and_is_reported() {
    run(1, None, async |setup| {
        let Setup { cluster, a, b } = setup;
        put(a, ROOT, "tmp", b"first").await;
        setup.delegate().await;
        a.rename(ADMIN, (ROOT, b"tmp"), (ROOT, b"result"), 0).await.unwrap();
        assert_eq!(a.uncommitted_changes(), 1);
        cluster.network.cut(1);
        put(b, ROOT, "result", b"second").await;
        cluster.network.join(1);
        let lost = a.sync_directories().await.unwrap_err().to_string();
        assert!(lost.contains("the rename of \"tmp\" to \"result\""), "{lost}");
        a.sync_directories().await.unwrap();
        for fs in [a, b] {
            assert_eq!(get(fs, ADMIN, "/result").await.unwrap(), b"second");
            assert_eq!(get(fs, ADMIN, "/tmp").await.unwrap(), b"first");
        }
    });
}

#[test]
fn a_write_in_flight_during_a_pause_does_not_overwrite_another_nodes_data() {
    let contents = |durability, bug| {
        run(1, bug, async |Setup { cluster, a, b }| {
            let id = put(a, ROOT, "file", &[0; 20_000]).await;
            let (_, file) = a.open(ADMIN, id, WRITE).await.unwrap();
            // As if it waited in the paused process or in its socket.
            cluster.network.delay_requests(storage::UPDATE, Duration::from_secs(10));
            let rewrite = async {
                sleep(Duration::from_millis(100)).await;
                cluster.network.stop(1);
                cluster.network.delay_requests(storage::UPDATE, Duration::ZERO);
                put(b, ROOT, "file", &[2; 20_000]).await;
                sleep(QUIET).await;
                cluster.network.resume(1);
            };
            let write = async { file.write_at(0, &[1; 100], durability).await.and(file.fsync().await) };
            tokio::join!(write, rewrite).0.unwrap_err();
            get(&*cluster.client(3).await, ADMIN, "/file").await.unwrap()
        })
    };
    for durability in [Durability::Buffered, Durability::Direct] {
        assert!(contents(durability, None) == [2; 20_000]);
        assert_eq!(
            contents(durability, Some(Bug::UnfencedWriter))[0],
            1,
            "the injected bug was not detected"
        );
    }
}

#[test]
fn a_writer_whose_sessions_have_expired_does_not_commit_data_that_were_removed() {
    run(1, None, async |Setup { cluster, a, b }| {
        let id = put(a, ROOT, "file", &[1; 20_480]).await;
        let (_, file) = a.open(ADMIN, id, WRITE).await.unwrap();
        // Whole chunks go to storage at once, and their length follows later.
        cluster.network.delay_requests(method::SYNC, Duration::from_secs(1000));
        file.append(&[2; 8192], Durability::Buffered).await.unwrap();
        sleep(Duration::from_millis(200)).await;
        cluster.network.stop(1);
        sleep(Duration::from_secs(90)).await;
        cluster.network.delay_requests(method::SYNC, Duration::ZERO);
        cluster.network.resume(1);
        sleep(QUIET).await;
        file.close().await.unwrap_err();
        assert!(get(b, ADMIN, "/file").await.unwrap() == [1; 20_480]);
    });
}

#[test]
fn an_append_whose_hold_ends_during_a_pause_does_not_overwrite_another_nodes() {
    for seed in 0..4 {
        run(seed, None, async |Setup { cluster, a, b }| {
            let id = put(a, ROOT, "log", &[0; 20_000]).await;
            let (first, second) =
                (a.open(ADMIN, id, WRITE).await.unwrap().1, b.open(ADMIN, id, WRITE).await.unwrap().1);
            cluster.network.delay_answers(method::HOLD, Duration::from_secs(1));
            let overtake = async {
                sleep(Duration::from_millis(700)).await;
                cluster.network.stop(1);
                second.append(b"b", Durability::Synced).await.unwrap();
                cluster.network.resume(1);
            };
            let (appended, ()) = tokio::join!(first.append(b"a", Durability::Direct), overtake);
            appended.unwrap();
            assert_eq!(&get(b, ADMIN, "/log").await.unwrap()[20_000..], b"ba", "seed {seed}");
        });
    }
}

#[test]
fn another_node_sees_a_removal_at_once_through_a_hard_link_or_an_open_file() {
    let is_current = |bug, is_linked: bool, change: &str| {
        run(1, bug, async |setup| {
            let Setup { a, b, .. } = setup;
            let (id, _) = (put(a, ROOT, "file", b"x").await, put(a, ROOT, "other", b"y").await);
            put(a, ROOT, "unshared", b"z").await;
            let dir = a.mkdir(ADMIN, ROOT, b"dir", 0o755).await.unwrap().inode_id;
            let _open = match is_linked {
                true => a.link(ADMIN, id, dir, b"link").await.map(|_| None).unwrap(),
                false => Some(b.open(ADMIN, id, OpenMode { write: false, ..WRITE }).await.unwrap()),
            };
            setup.delegate().await;
            a.unlink(ADMIN, ROOT, b"unshared", false).await.unwrap();
            assert_eq!(a.uncommitted_changes(), 1);
            let before = b.getattr(id).await.unwrap();
            match change {
                "unlink" => a.unlink(ADMIN, ROOT, b"file", false).await.unwrap(),
                "replace" => a.rename(ADMIN, (ROOT, b"other"), (ROOT, b"file"), 0).await.unwrap(),
                _ => a.rename(ADMIN, (ROOT, b"file"), (ROOT, b"moved"), 0).await.unwrap(),
            }
            let after = b.getattr(id).await.unwrap();
            after.ctime != before.ctime && after.nlink == before.nlink - u32::from(change != "rename")
        })
    };
    for (is_linked, change) in [true, false]
        .into_iter()
        .flat_map(|is_linked| ["unlink", "replace", "rename"].map(|change| (is_linked, change)))
    {
        assert!(is_current(None, is_linked, change), "{change}, linked: {is_linked}");
        assert!(
            !is_current(Some(Bug::SharedRemoval), is_linked, change),
            "the injected bug was not detected"
        );
    }
}

#[test]
fn a_late_unlink_does_not_change_a_file_that_another_node_has_seen_through_a_hard_link() {
    let outcome = |bug| {
        run(1, Some(bug), async |setup| {
            let Setup { cluster, a, b } = setup;
            let (id, dir) =
                (put(a, ROOT, "file", b"x").await, a.mkdir(ADMIN, ROOT, b"dir", 0o755).await.unwrap());
            a.link(ADMIN, id, dir.inode_id, b"link").await.unwrap();
            setup.delegate().await;
            a.unlink(ADMIN, ROOT, b"file", false).await.unwrap();
            assert_eq!(a.uncommitted_changes(), 1);
            cluster.network.cut(1);
            sleep(QUIET).await;
            assert_eq!(b.lookup(ADMIN, dir.inode_id, b"link").await.unwrap().nlink, 2);
            cluster.network.join(1);
            (a.sync_directories().await.is_ok(), b.getattr(id).await.unwrap().nlink)
        })
    };
    assert_eq!(outcome(Bug::SharedRemoval), (false, 2));
    assert_eq!(outcome(Bug::LateRemoval), (true, 1), "the injected bug was not detected");
}

#[test]
fn a_sync_of_a_file_commits_its_rename() {
    run(1, None, async |setup| {
        let id = put(&setup.a, ROOT, "tmp", b"x").await;
        setup.delegate().await;
        let (_, file) = setup.a.open(ADMIN, id, WRITE).await.unwrap();
        setup.a.rename(ADMIN, (ROOT, b"tmp"), (ROOT, b"result"), 0).await.unwrap();
        assert_eq!(setup.a.uncommitted_changes(), 1);
        file.fsync().await.unwrap();
        assert_eq!(setup.a.uncommitted_changes(), 0);
    });
}

#[test]
fn a_batch_whose_requests_time_out_runs_once() {
    run(1, None, async |setup| {
        let Setup { cluster, a, b } = setup;
        put(a, ROOT, "one", b"1").await;
        put(a, ROOT, "two", b"2").await;
        setup.delegate().await;
        cluster.network.delay_requests(method::BATCH, Duration::from_secs(10));
        for (from, to) in [("one", "tmp"), ("two", "one"), ("tmp", "two")] {
            a.rename(ADMIN, (ROOT, from.as_bytes()), (ROOT, to.as_bytes()), 0).await.unwrap();
        }
        assert_eq!(a.uncommitted_changes(), 3);
        a.sync_directories().await.unwrap_err();
        cluster.network.delay_requests(method::BATCH, Duration::ZERO);
        a.sync_directories().await.unwrap();
        sleep(QUIET).await;
        assert_eq!(get(b, ADMIN, "/one").await.unwrap(), b"2");
    });
}

#[test]
fn a_relaxed_close_waits_for_nothing_and_a_rename_waits_for_the_data() {
    run(1, None, async |Setup { cluster, b, .. }| {
        let mount = start_node(cluster, 3, 3).await;
        let call = async |call| mount.system.call(&call, Flags::default()).await.unwrap();
        call(Call::Open { path: "a".into(), fd: 1, how: OpenFlags { create: true, ..OpenFlags::default() } })
            .await;
        call(Call::Write { fd: 1, at: 0, data: vec![1; 10], durable: false }).await;
        for late in [method::SYNC, method::CLOSE] {
            cluster.network.delay_requests(late, Duration::from_secs(1));
        }
        call(Call::Close { fd: 1 }).await;
        assert_eq!(mount.fs.uncommitted_changes(), 1);
        assert_eq!(call(Call::Rename { from: "a".into(), to: "b".into() }).await, Reply::Done);
        cluster.network.cut(3);
        assert_eq!(get(b, ADMIN, "/b").await.unwrap(), [1; 10]);
    });
}
