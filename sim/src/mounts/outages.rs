//! Directed tests of mounts that are cut off for longer than every timeout.

use super::caching::{self, ADMIN, Setup, get, put};
use super::program::{Flags, LockCall, System};
use super::start_node;
use crate::posix::{Call, Errno, OpenFlags, Reply};
use fs3_client::ROOT;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const NODE: u32 = 3;
const LOCK: LockCall = LockCall { takes: true, waits: false, is_record: false };
const IO_ERROR: Result<Reply, Errno> = Err(Errno(5));

/// The server keeps a silent client's state for as long as in production.
fn run(seed: u64, test: impl AsyncFnOnce(&Setup)) {
    caching::run(seed, None, async |setup| {
        setup.cluster.running_meta().set_client_retention(seconds(24 * 3600));
        tokio::time::timeout(seconds(4000), test(setup)).await.expect("the mount waits for ever");
    });
}

async fn call(mount: &dyn System, call: Call) -> Result<Reply, Errno> {
    mount.call(&call, Flags::default()).await
}

async fn open(mount: &dyn System, fd: u64) {
    let how = OpenFlags { create: true, ..OpenFlags::default() };
    call(mount, Call::Open { path: fd.to_string(), fd, how }).await.unwrap();
}

fn write(fd: u64, at: u64, data: &[u8]) -> Call {
    Call::Write { fd, at, data: data.to_vec(), durable: false }
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

#[test]
fn programs_wait_through_an_outage_and_lose_neither_writes_nor_locks() {
    for (seed, outage) in [(0, 60), (1, 60), (2, 600), (3, 600), (4, 3600)] {
        run(seed, async |Setup { cluster, a, .. }| {
            let node = start_node(cluster, NODE, 1).await;
            let mount = &*node.system;
            // A log, a log under a lock, and a series of new files.
            let program = async |kind: u64| {
                open(mount, kind).await;
                if kind == 1 {
                    mount.lock(kind, LOCK).await.unwrap();
                }
                for step in 0..20 {
                    call(mount, write(kind, step * 1000, &[7; 1000])).await.unwrap();
                    if kind == 2 {
                        open(mount, 100 + step).await;
                        call(mount, Call::Close { fd: 100 + step }).await.unwrap();
                    }
                    sleep(Duration::from_millis(200)).await;
                }
                call(mount, Call::Close { fd: kind }).await.unwrap();
            };
            let cut = async {
                sleep(seconds(2)).await;
                cluster.network.cut(NODE);
                sleep(seconds(30)).await;
                let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
                let before = tasks();
                sleep(seconds(outage - 30)).await;
                assert!(tasks() < before + 20, "tasks pile up: {before}, then {}", tasks());
                assert!(node.fs.longest_wait().unwrap().duration >= seconds(outage - 1));
                cluster.network.join(NODE);
                // This manager reports the end of a session only at its next renewal.
                sleep(seconds(10)).await;
                assert_eq!((node.fs.is_connected(), node.fs.longest_wait()), (true, None));
            };
            tokio::join!(join_all((0..3).map(program)), cut);
            for path in ["/0", "/1", "/2"] {
                assert!(get(a, ADMIN, path).await.unwrap() == [7; 20_000], "seed {seed}: {path}");
            }
        });
    }
}

#[test]
fn an_overwrite_that_has_waited_fails_only_if_another_node_took_the_file() {
    // It starts under the lease, between the lease's end and the client's expiry, or after both.
    for (seed, delay) in (0..8).flat_map(|seed| [0, 2, 8].map(|delay| (seed, delay))) {
        let truncates = seed >= 4;
        run(seed, async |Setup { cluster, a, .. }| {
            let mount = &*start_node(cluster, NODE, 1).await.system;
            for fd in [1, 2] {
                put(a, ROOT, &fd.to_string(), b"one").await;
                open(mount, fd).await;
            }
            cluster.network.cut(NODE);
            let overwrite = async |fd| {
                sleep(seconds(delay)).await;
                let change = if truncates { Call::SetLength { fd, length: 2 } } else { write(fd, 0, b"two") };
                call(mount, change).await.and(call(mount, Call::Close { fd }).await)
            };
            let take_over = async {
                sleep(seconds(if seed % 3 == 0 { 50 } else { 12 })).await;
                put(a, ROOT, "1", b"new").await;
                get(a, ADMIN, "/2").await.unwrap();
                cluster.network.join(NODE);
            };
            let (taken, read, ()) = tokio::join!(overwrite(1), overwrite(2), take_over);
            assert_eq!((taken, read), (IO_ERROR, Ok(Reply::Done)), "seed {seed}, delay {delay}");
            assert_eq!(
                [get(a, ADMIN, "/1").await.unwrap(), get(a, ADMIN, "/2").await.unwrap()],
                [&b"new"[..], if truncates { &b"on"[..] } else { b"two" }]
            );
        });
    }
}

#[test]
fn a_lock_is_lost_when_another_node_wants_it() {
    run(1, async |Setup { cluster, .. }| {
        let (mount, other) =
            (start_node(cluster, NODE, 1).await.system, start_node(cluster, 4, 1).await.system);
        tokio::join!(open(&*mount, 1), open(&*other, 1));
        mount.lock(1, LOCK).await.unwrap();
        cluster.network.cut(NODE);
        assert!(other.lock(1, LOCK).await.is_err());
        sleep(seconds(60)).await;
        other.lock(1, LOCK).await.unwrap();
        cluster.network.join(NODE);
        assert_eq!(call(&*mount, write(1, 0, b"late")).await, IO_ERROR);
    });
}

#[test]
fn the_first_node_to_return_from_a_shared_outage_waits_for_the_others() {
    // The last one is too late, which is the negative control.
    for (seed, lag) in [(0, 1), (1, 1), (2, 1), (3, 1), (0, 12)] {
        run(seed, async |Setup { cluster, a, .. }| {
            let (late, first) =
                (start_node(cluster, NODE, 1).await.system, start_node(cluster, 4, 1).await.system);
            put(a, ROOT, "2", b"old").await;
            tokio::join!(open(&*late, 1), open(&*first, 1), open(&*late, 2));
            late.lock(1, LOCK).await.unwrap();
            [NODE, 4].into_iter().for_each(|node| cluster.network.cut(node));
            let network = async {
                sleep(seconds(12)).await;
                cluster.network.join(4);
                sleep(seconds(lag)).await;
                cluster.network.join(NODE);
            };
            let overwrite = async {
                call(&*late, write(2, 0, b"new")).await.and(call(&*late, Call::Close { fd: 2 }).await)
            };
            let (written, stolen, ..) =
                tokio::join!(overwrite, first.lock(1, LOCK), open(&*first, 2), network);
            assert_eq!((written.is_ok(), stolen.is_ok()), (lag < 5, false), "seed {seed}");
            assert_eq!(call(&*late, write(1, 0, b"locked")).await, Ok(Reply::Done));
        });
    }
}

#[test]
fn a_library_keeps_its_deadline_and_can_set_another() {
    run(1, async |Setup { cluster, a, .. }| {
        cluster.network.cut(1);
        for timeout in [30, 100] {
            let start = Instant::now();
            a.mkdir(ADMIN, ROOT, b"new", 0o755).await.unwrap_err();
            assert!(start.elapsed().abs_diff(seconds(timeout)) < seconds(4));
            a.set_timeout(seconds(100));
        }
    });
}

#[test]
fn the_synced_overwrite_of_a_dead_writer_has_changed_the_times() {
    run(1, async |Setup { cluster, a, b }| {
        let id = put(a, ROOT, "data", &[1; 20_000]).await;
        let (_, file) = a.open(ADMIN, id, caching::WRITE).await.unwrap();
        let overwrite = async || file.write_at(0, b"new", fs3_client::Durability::DataSynced).await.unwrap();
        overwrite().await;
        let before = b.getattr(id).await.unwrap();
        overwrite().await;
        cluster.network.cut(1);
        let after = b.getattr(id).await.unwrap();
        assert!(after.mtime != before.mtime && after.ctime != before.ctime);
    });
}
