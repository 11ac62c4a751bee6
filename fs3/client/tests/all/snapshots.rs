//! Open files of a deleted snapshot, whose view numbers a later snapshot reuses.

use crate::fakes::Cluster;
use firefly_proto::meta::ByteRanges;
use firefly_types::{ErrorKind, InodeId};
use fs3_client::{Credentials, Inode, OpenMode};
use fs3_core::snapshots::View;

const ME: Credentials = Credentials::ROOT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_file_never_reads_the_next_snapshot_in_its_slot() {
    let cluster = Cluster::start().await;
    let (fs, view) = (cluster.connect().await, View::Snapshot(1).of(InodeId(5)).0);
    let take_snapshot = async |snapshot_id: u64, contents: &str| {
        fs.write_all(&ME, contents.as_bytes(), contents.as_bytes()).await.unwrap();
        let live = fs.resolve(&ME, contents.as_bytes(), true).await.unwrap();
        let hole_map = Some(ByteRanges::default());
        let inode = Inode { inode_id: view, snapshot_id, version: snapshot_id, hole_map, ..live };
        cluster.meta.state.lock().unwrap().inodes.insert(view, inode);
        fs.open(&ME, view, OpenMode::default()).await.unwrap().1
    };
    let old = take_snapshot(1, "first").await;
    assert_eq!(&*old.read_at(0, 100, true).await.unwrap(), b"first");

    cluster.storage.state.lock().unwrap().chunks.clear();
    cluster.meta.state.lock().unwrap().inodes.remove(&view);
    let error = old.read_at(0, 100, true).await.err().unwrap();
    assert!(error.to_string().contains("its snapshot was deleted"), "{error}");

    let new = take_snapshot(2, "the second").await;
    assert_eq!(&*new.read_at(0, 100, true).await.unwrap(), b"the second");
    assert_eq!(fs.getattr(view).await.unwrap().snapshot_id, 2);
    assert_eq!(old.read_at(0, 100, true).await.err().map(|error| error.kind()), Some(ErrorKind::Stale));
}
