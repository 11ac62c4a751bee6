//! Requests beside a slow one.

use crate::common::ROOT;
use crate::common::node::{Node, request, server};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use futures::FutureExt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

#[tokio::test(start_paused = true)]
async fn a_retry_waits_for_the_running_request() {
    let meta = server().await;
    let (slow, node) = (Node::start(&meta, 1).await, Node::start(&meta, 2).await);
    slow.write(ROOT, "f", 0).await;
    slow.max_rounds.store(0, Relaxed);
    let unlink = request!(node, UnlinkRequest { parent: ROOT, name: "f".into() });
    let retry = async {
        sleep(Duration::from_millis(100)).await;
        node.send::<()>(method::UNLINK, &unlink).await;
    };
    tokio::join!(node.send::<()>(method::UNLINK, &unlink), retry);
    assert_eq!(slow.rounds.load(Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_pauses_only_its_own_tree() {
    let meta = server().await;
    let (slow, node, admin) =
        (Node::start(&meta, 1).await, Node::start(&meta, 2).await, Node::start(&meta, 3).await);
    let (inside, outside) = (node.mkdir(ROOT, "inside").await, node.mkdir(ROOT, "outside").await);
    let (below, inode_id) =
        (node.mkdir(inside, "below").await, node.write(outside, "linked", 0).await.inode_id);
    node.send::<()>(
        method::LINK,
        &request!(node, LinkRequest { inode_id, parent: below, name: "link".into() }),
    )
    .await;
    slow.write(inside, "f", 0).await;
    // It flushes, but does not stop.
    slow.max_rounds.store(1, Relaxed);
    let others = async {
        while slow.rounds.load(Relaxed) < 2 {
            sleep(Duration::from_millis(1)).await;
        }
        assert!(node.write(outside, "f", 1).now_or_never().is_some());
        assert!(node.write(below, "f", 1).now_or_never().is_none());
        let open = request!(node, OpenRequest { inode_id, write: true });
        assert!(node.try_send(method::OPEN, &open).now_or_never().is_none());
        let rename = request!(
            node,
            RenameRequest { parent: outside, name: "f".into(), new_parent: below, new_name: "f".into() }
        );
        assert!(node.try_send(method::RENAME, &rename).now_or_never().is_none());
    };
    tokio::select! {
        _ = admin.snapshot(inside) => panic!("the snapshot did not wait for the writer"),
        () = others => {}
    }
}
