//! Directed tests of cases that random runs rarely reach.

use super::bugs::Bug;
use super::cluster::{CHUNK_BYTES, Cluster};
use super::program::{Flags, System};
use super::{Options, run_in_simulated_time, start_node};
use crate::posix::{Call, OpenFlags, Reply};
use firefly_proto::methods::{meta as method, storage};
use fs3_client::{Credentials, Durability, OpenMode, ROOT};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

async fn call(system: &Arc<dyn System>, call: Call) -> Reply {
    system.call(&call, Flags::default()).await.expect("it succeeds")
}

async fn length(system: &Arc<dyn System>) -> u64 {
    match call(system, Call::Stat { path: "a".into() }).await {
        Reply::File(found) => found.length,
        other => panic!("{other}"),
    }
}

async fn create(system: &Arc<dyn System>, data: Vec<u8>) {
    let how = OpenFlags { create: true, ..OpenFlags::default() };
    call(system, Call::Open { path: "a".into(), fd: 1, how }).await;
    call(system, Call::Write { fd: 1, at: 0, data, durable: false }).await;
    call(system, Call::Close { fd: 1 }).await;
}

#[test]
fn a_truncating_node_sees_the_new_length_no_later_than_others() {
    for truncation in [
        Call::Truncate { path: "a".into(), length: 10 },
        Call::Open { path: "a".into(), fd: 2, how: OpenFlags { truncate: true, ..OpenFlags::default() } },
    ] {
        let seen = run_in_simulated_time(async {
            let cluster = Cluster::new(1, Options::default()).await;
            cluster.network.calm();
            let here = start_node(&cluster, 1, 1).await.system;
            let there = start_node(&cluster, 2, 0).await.system;
            create(&here, vec![1; 100]).await;
            assert_eq!([length(&here).await, length(&here).await], [100; 2]);
            for late in [method::SET_ATTR, method::OPEN] {
                cluster.network.delay_answers(late, Duration::from_secs(1));
            }
            let observe = async {
                while length(&there).await == 100 {
                    sleep(Duration::from_millis(10)).await;
                }
                length(&here).await
            };
            tokio::join!(call(&here, truncation), observe).1
        });
        assert!(seen < 100, "another program on this node still sees {seen} bytes");
    }
}

#[test]
fn a_new_metadata_server_learns_the_existing_leases() {
    let seen = |seed, bug| {
        run_in_simulated_time(async {
            let cluster = Cluster::new(seed, Options { bug, ..Options::default() }).await;
            cluster.network.calm();
            let here = start_node(&cluster, 1, 0).await.system;
            let there = start_node(&cluster, 2, 1).await.system;
            // The node that wrote the file caches its attributes. The first `stat` only refreshes its pages.
            create(&there, vec![1; 100]).await;
            assert_eq!([length(&there).await, length(&there).await], [100; 2]);
            cluster.kill_meta();
            cluster.start_meta().await;
            call(&here, Call::Truncate { path: "a".into(), length: 10 }).await;
            length(&there).await
        })
    };
    assert!((0..20).all(|seed| seen(seed, None) == 10));
    assert!(
        (0..20).any(|seed| seen(seed, Some(Bug::ForgottenLease)) == 100),
        "the injected bug was not detected"
    );
}

#[test]
fn a_recall_waits_for_a_lookup_that_the_kernel_has_not_applied() {
    let seen = |seed, bug| {
        run_in_simulated_time(async {
            let cluster = Cluster::new(seed, Options { bug, ..Options::default() }).await;
            cluster.network.calm();
            let here = start_node(&cluster, 1, 0).await.system;
            let there = start_node(&cluster, 2, 1).await.system;
            create(&here, vec![1; 100]).await;
            // The writer's leases expire, so that the lookup gets one.
            sleep(Duration::from_secs(60)).await;
            // Only every fourth request has a late thread.
            for number in 0..seed % 4 {
                let missing = Call::Stat { path: format!("missing{number}") };
                there.call(&missing, Flags::default()).await.unwrap_err();
            }
            let truncate = async {
                sleep(Duration::from_millis(2)).await;
                call(&here, Call::Truncate { path: "a".into(), length: 10 }).await
            };
            tokio::join!(length(&there), truncate);
            length(&there).await
        })
    };
    assert!((0..40).all(|seed| seen(seed, None) == 10));
    assert!(
        (0..40).any(|seed| seen(seed, Some(Bug::EarlyRecall)) == 100),
        "the injected bug was not detected"
    );
}

#[test]
fn a_late_copy_of_a_dead_metadata_leader_does_not_overwrite_newer_data() {
    let first_byte = |bug| {
        run_in_simulated_time(async {
            let cluster = Cluster::new(1, Options { bug, recovery: true, ..Options::default() }).await;
            cluster.network.calm();
            let (fs, who) = (cluster.client(1).await, Credentials::ROOT);
            let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
            let (_, original) = fs.create(&who, ROOT, b"a", 0o644, false, mode).await.unwrap();
            original.write_at(0, &[1; 8 * CHUNK_BYTES as usize], Durability::Buffered).await.unwrap();
            original.close().await.unwrap();
            fs.clone_path(&who, "/a", "/b").await.unwrap();
            let clone = fs.lookup(&who, ROOT, b"b").await.unwrap().inode_id;

            cluster.network.delay_requests(storage::UPDATE, Duration::from_secs(20));
            let write = async {
                let (_, file) = fs.open(&who, clone, mode).await.unwrap();
                file.write_at(0, &[2], Durability::Buffered).await.unwrap();
                file.close().await.unwrap();
            };
            let fail_over = async {
                sleep(Duration::from_secs(2)).await;
                cluster.kill_meta();
                cluster.network.delay_requests(storage::UPDATE, Duration::ZERO);
                cluster.start_meta().await;
            };
            tokio::join!(write, fail_over);
            sleep(Duration::from_secs(30)).await;
            let (_, file) = cluster.client(2).await.open(&who, clone, mode).await.unwrap();
            file.read_at(0, 1, true).await.unwrap()[0]
        })
    };
    assert_eq!(first_byte(None), 2);
    assert_eq!(first_byte(Some(Bug::UnfencedLeader)), 1, "the injected bug was not detected");
}

#[test]
fn deferred_creates_are_visible_to_other_nodes() {
    let made = run_in_simulated_time(async {
        let cluster = Cluster::new(1, Options::default()).await;
        cluster.network.calm();
        let here = start_node(&cluster, 1, 1).await.system;
        let there = start_node(&cluster, 2, 0).await.system;
        let length = async |path: &str| match call(&there, Call::Stat { path: path.into() }).await {
            Reply::File(found) => found.length,
            other => panic!("{path}: {other}"),
        };
        for fd in 0..60 {
            let (path, how) = (fd.to_string(), OpenFlags { create: true, ..OpenFlags::default() });
            call(&here, Call::Open { path: path.clone(), fd, how }).await;
            if fd % 2 == 0 {
                assert_eq!(length(&path).await, 0);
            }
            call(&here, Call::Write { fd, at: 0, data: vec![1; 10], durable: false }).await;
            if fd % 3 == 0 {
                assert_eq!(length(&path).await, 10);
            }
            call(&here, Call::Close { fd }).await;
            assert_eq!(length(&path).await, 10);
            sleep(Duration::from_millis(100)).await;
        }
        cluster.counts.all().get("deferred creates").copied()
    });
    assert!(made > Some(20), "{made:?} of 60");
}
