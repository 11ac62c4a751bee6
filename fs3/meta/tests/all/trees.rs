//! Recursive removal of directories.

use crate::common::{self, Client, HandClock, ROOT, call, count, garbage, in_memory, kind, stored_inodes};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_store::MemKv;
use firefly_types::ErrorKind;
use fs3_meta::{Meta, MetaError};
use std::collections::BTreeSet;
use std::sync::Arc;

async fn remove(meta: &Arc<Meta>, client: &mut Client, parent: u64, name: &[u8]) -> Result<u64, MetaError> {
    let request = RemoveTreeRequest { caller: client.next(), parent, name: name.to_vec() };
    Ok(call::<_, RemoveTreeReply>(meta, method::REMOVE_TREE, &request).await?.removed)
}

/// Creates three levels of directories with ten files each. Returns the directories and the files' data.
async fn create_tree(meta: &Arc<Meta>, client: &mut Client, name: &[u8]) -> (Vec<u64>, BTreeSet<(u64, u32)>) {
    let (mut dirs, mut data) = (vec![client.mkdir(meta, ROOT, name).await.unwrap()], BTreeSet::new());
    for depth in 0..3 {
        let dir = dirs[depth];
        for file in 0..10 {
            let made = client.create(meta, dir, format!("f{file}").as_bytes()).await.unwrap();
            data.insert((made.inode.unwrap().data_id, 0));
        }
        dirs.push(client.mkdir(meta, dir, b"deeper").await.unwrap());
    }
    (dirs, data)
}

#[tokio::test]
async fn a_tree_is_detached_at_once_and_deleted_even_after_a_restart() {
    let (kv, clock) = (Arc::new(MemKv::new()), Arc::new(HandClock::default()));
    let meta = common::open(kv.clone(), clock.clone()).await;
    let (mut root, other) = (Client::root(), Client::new(2, 1, 0));
    let before = stored_inodes(kv.as_ref());
    let (dirs, mut data) = create_tree(&meta, &mut root, b"tree").await;
    // One file has a hard link outside the tree, and one is open.
    let linked = root.lookup(&meta, dirs[1], b"f3").await.unwrap();
    root.link(&meta, linked.inode_id, ROOT, b"outside").await.unwrap();
    let open = root.lookup(&meta, dirs[2], b"f4").await.unwrap();
    let session = root.open(&meta, open.inode_id, true).await.unwrap().session;

    let request = RemoveTreeRequest { caller: root.next(), parent: ROOT, name: b"tree".to_vec() };
    for _ in 0..2 {
        // The second request is a late duplicate.
        let reply: RemoveTreeReply = call(&meta, method::REMOVE_TREE, &request).await.unwrap();
        assert_eq!(reply.removed, 34);
    }
    assert_eq!(kind(other.lookup(&meta, ROOT, b"tree").await), ErrorKind::NotFound);
    assert_eq!(kind(root.create(&meta, dirs[0], b"late").await), ErrorKind::NotFound);
    assert_eq!(kind(remove(&meta, &mut root, ROOT, b"tree").await), ErrorKind::NotFound);
    assert_eq!(kind(remove(&meta, &mut root, ROOT, b"outside").await), ErrorKind::NotDirectory);

    let meta = common::open(kv.clone(), clock.clone()).await;
    clock.let_readers_end();
    assert_eq!(meta.delete_condemned().await.unwrap(), 31, "two files are still there");
    assert_eq!(meta.delete_condemned().await.unwrap(), 0);
    assert_eq!(root.getattr(&meta, linked.inode_id).await.unwrap().nlink, 1);
    assert_eq!(root.getattr(&meta, open.inode_id).await.unwrap().nlink, 0);
    data.remove(&(linked.data_id, 0));
    root.close(&meta, open.inode_id, session, None).await.unwrap();
    assert_eq!(garbage(kv.as_ref()), data);
    root.unlink(&meta, ROOT, b"outside", false).await.unwrap();
    assert_eq!(
        (stored_inodes(kv.as_ref()), count(kv.as_ref(), b'D'), count(kv.as_ref(), b'Z')),
        (before, 0, 0)
    );
    assert_eq!(root.statfs(&meta).await, StatFsReply { inodes: 1, ..Default::default() });
}

#[tokio::test]
async fn recursive_removal_needs_permission_for_every_entry() {
    let (_, meta) = in_memory().await;
    let (mut root, mut user) = (Client::root(), Client::new(2, 1, 1000));
    let (own, _) = create_tree(&meta, &mut user, b"own").await;
    let mode = |inode_id, mode| SetAttrRequest { inode_id, mode: Some(mode), ..Default::default() };
    // Another user's file can be removed from one's own directory, but not from that user's directory.
    root.create(&meta, own[2], b"theirs").await.unwrap();
    let theirs = root.mkdir(&meta, own[1], b"theirs").await.unwrap();
    assert_eq!(remove(&meta, &mut root, own[1], b"theirs").await.unwrap(), 1);
    let theirs_too = root.mkdir(&meta, own[1], b"theirs").await.unwrap();
    assert_ne!(theirs, theirs_too);
    root.create(&meta, theirs_too, b"file").await.unwrap();
    assert_eq!(kind(remove(&meta, &mut user, ROOT, b"own").await), ErrorKind::AccessDenied);
    assert_eq!(user.names(&meta, own[0], 0).await.unwrap().len(), 11, "nothing is removed");
    root.unlink(&meta, theirs_too, b"file", false).await.unwrap();
    // In another user's sticky directory, only one's own files can be removed.
    let sticky = root.mkdir(&meta, own[1], b"sticky").await.unwrap();
    root.setattr(&meta, mode(sticky, 0o1777)).await.unwrap();
    root.create(&meta, sticky, b"file").await.unwrap();
    assert_eq!(kind(remove(&meta, &mut user, ROOT, b"own").await), ErrorKind::PermissionDenied);
    root.unlink(&meta, sticky, b"file", false).await.unwrap();
    user.create(&meta, sticky, b"file").await.unwrap();
    assert_eq!(remove(&meta, &mut user, ROOT, b"own").await.unwrap(), 38);
    // The parent's permissions govern the tree's own entry.
    root.mkdir(&meta, ROOT, b"closed").await.unwrap();
    let closed = root.lookup(&meta, ROOT, b"closed").await.unwrap().inode_id;
    root.mkdir(&meta, closed, b"empty").await.unwrap();
    assert_eq!(kind(remove(&meta, &mut user, closed, b"empty").await), ErrorKind::AccessDenied);
}
