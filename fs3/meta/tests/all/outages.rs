//! Clients that die, or return after a long outage.

use crate::common::ROOT;
use crate::common::node::{Node, request, server, step};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_types::ErrorKind;
use fs3_core::leases::LIVENESS_TIMEOUT;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

const TIMEOUT: Duration = Duration::from_secs(30);
const RETENTION: Duration = Duration::from_secs(300);

async fn nodes() -> (Node, Node) {
    let meta = server().await;
    meta.set_client_retention(RETENTION);
    (Node::start(&meta, 1).await, Node::start(&meta, 2).await)
}

async fn outage(node: &mut Node, duration: Duration) {
    node.disconnect();
    sleep(duration).await;
    node.meta.expire_clients(TIMEOUT, |_, _| true).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_change_that_is_resent_after_the_timeout_runs_once() {
    let (mut node, other) = nodes().await;
    node.mkdir(ROOT, "lock").await;
    let mut rmdir = request!(node, UnlinkRequest { parent: ROOT, name: "lock".into(), directory: true });
    node.send::<()>(method::UNLINK, &rmdir).await;
    outage(&mut node, TIMEOUT).await;
    outage(&mut node, TIMEOUT).await;
    let lock = other.mkdir(ROOT, "lock").await;
    node.connect().await;
    rmdir.caller.as_mut().unwrap().session_epoch += 1;
    node.send::<()>(method::UNLINK, &rmdir).await;
    other.stat(lock).await;
}

#[tokio::test(start_paused = true)]
async fn unsynced_writes_and_deferred_changes_survive_until_the_retention_ends() {
    for (duration, survives) in [(TIMEOUT, true), (RETENTION, false)] {
        let (mut node, _other) = nodes().await;
        let (inode_id, session) = (node.write(ROOT, "log", 1).await.inode_id, node.delegate(ROOT).await);
        outage(&mut node, TIMEOUT).await;
        outage(&mut node, duration).await;
        node.connect().await;
        let rename = request!(
            node,
            RenameRequest { parent: ROOT, name: "log".into(), new_parent: ROOT, new_name: "old".into() }
        );
        // It was deferred before the outage.
        let time = Some(Time { seconds: 1, nanos: 0 });
        let steps = vec![BatchStep { time, ..step(method::RENAME, &rename, ROOT, session) }];
        assert_eq!(
            node.try_send(method::BATCH, &request!(node, BatchRequest { steps })).await.is_ok(),
            survives
        );
        let sync = request!(node, SyncRequest { inode_id, length: Some(2), truncate_version: Some(0) });
        node.send::<()>(method::SYNC, &sync).await;
        assert_eq!(node.stat(inode_id).await.length == 2, survives);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retained_session_keeps_no_deleted_file() {
    let (mut node, other) = nodes().await;
    let inode_id = node.write(ROOT, "f", 1).await.inode_id;
    outage(&mut node, TIMEOUT).await;
    other
        .send::<()>(method::UNLINK, &request!(other, UnlinkRequest { parent: ROOT, name: "f".into() }))
        .await;
    outage(&mut node, Duration::ZERO).await;
    let stat = other.try_send(method::GET_ATTR, &request!(other, GetAttrRequest { inode_id })).await;
    assert_eq!(stat.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test(start_paused = true)]
async fn the_times_of_a_dead_writers_file_advance_once() {
    for cause in ["snapshot", "open", "timeout"] {
        let (mut node, other) = nodes().await;
        let (inode_id, empty) =
            (node.write(ROOT, "f", 1).await.inode_id, node.write(ROOT, "empty", 0).await.inode_id);
        let times = async |id| {
            let file = other.stat(id).await;
            [file.mtime, file.ctime].map(|time| time.map(|time| (time.seconds, time.nanos)))
        };
        let (old, of_empty) = (times(inode_id).await, times(empty).await);
        outage(&mut node, 2 * LIVENESS_TIMEOUT).await;
        assert_eq!(times(inode_id).await, old, "a pause alone changes no time");
        match cause {
            "snapshot" => drop(other.snapshot(ROOT).await),
            "open" => other.send(method::OPEN, &request!(other, OpenRequest { inode_id, write: true })).await,
            _ => outage(&mut node, TIMEOUT).await,
        }
        assert!(cause == "open" || other.rounds.load(Relaxed) > 0, "{cause}: the old times stay cached");
        let (advanced, truncates) = (times(inode_id).await, other.stat(inode_id).await.truncate_version);
        assert!(advanced[0] > old[0] && advanced[1] > old[1], "{cause}");
        outage(&mut node, TIMEOUT).await;
        assert_eq!(
            other.stat(inode_id).await.truncate_version,
            truncates,
            "{cause}: another writer loses its length"
        );
        outage(&mut node, RETENTION).await;
        assert_eq!((times(inode_id).await, times(empty).await), (advanced, of_empty), "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_revalidation_does_not_wait_for_another_writer() {
    let (mut node, other) = nodes().await;
    let inode_id = node.write(ROOT, "log", 1).await.inode_id;
    // Like a client that is revalidating, it counts as alive and answers no recall.
    node.disconnect();
    for committed_only in [true, false] {
        let request = request!(other, GetAttrRequest { inode_id, committed_only });
        let reply = tokio::time::timeout(Duration::from_secs(1), other.try_send(method::GET_ATTR, &request));
        assert_eq!(matches!(reply.await, Ok(Ok(_))), committed_only);
    }
}
