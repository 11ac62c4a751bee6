//! The trash: listing, restore and purge.

use crate::common::{self, Client, HandClock, ROOT, call, count, garbage, kind, stored_inodes};
use firefly_control::Space;
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_store::MemKv;
use firefly_types::ErrorKind;
use fs3_meta::{Meta, MetaError};
use std::sync::Arc;

const SECOND: u64 = 1_000_000_000;
const DAY: u64 = 86_400 * SECOND;

impl Client {
    pub(crate) async fn removed(&self, meta: &Arc<Meta>, dir: u64) -> Result<Vec<KeptName>, MetaError> {
        let request = ListTrashRequest { caller: self.same(), inode_id: dir, ..Default::default() };
        Ok(call::<_, ListTrashReply>(meta, method::LIST_TRASH, &request).await?.names)
    }

    /// Restores the newest trash entry of `name` to its original place.
    pub(crate) async fn restore(&mut self, meta: &Arc<Meta>, dir: u64, name: &[u8]) -> Result<(), MetaError> {
        let kept = Client::root().removed(meta, dir).await?;
        let removed = kept.iter().find(|kept| kept.name == name).map_or(0, |kept| kept.removed);
        self.restore_as(meta, (dir, name, removed), (dir, name)).await
    }

    pub(crate) async fn restore_as(
        &mut self,
        meta: &Arc<Meta>,
        (inode_id, name, removed): (u64, &[u8], u64),
        (new_parent, new_name): (u64, &[u8]),
    ) -> Result<(), MetaError> {
        let request = RestoreRequest {
            caller: self.next(),
            inode_id,
            name: name.into(),
            removed,
            new_parent,
            new_name: new_name.into(),
        };
        for _ in 0..2 {
            // The second request is a late duplicate.
            let reply: RestoreReply = call(meta, method::RESTORE, &request).await?;
            assert!(reply.done);
        }
        Ok(())
    }

    pub(crate) async fn empty(
        &mut self,
        meta: &Arc<Meta>,
        dir: u64,
        names: Vec<KeptName>,
    ) -> Result<u64, MetaError> {
        let request = EmptyTrashRequest { caller: self.next(), inode_id: dir, names };
        Ok(call::<_, EmptyTrashReply>(meta, method::EMPTY_TRASH, &request).await?.removed)
    }
}

fn totals(inodes: u64, logical_bytes: u64) -> StatFsReply {
    StatFsReply { inodes, logical_bytes, ..Default::default() }
}

fn names(kept: &[KeptName]) -> Vec<&str> {
    kept.iter().map(|kept| std::str::from_utf8(&kept.name).unwrap()).collect()
}

/// A file system with a trash retention of one day.
async fn with_trash() -> (Arc<MemKv>, Arc<HandClock>, Arc<Meta>, Client) {
    let (kv, clock) = (Arc::new(MemKv::new()), Arc::new(HandClock::default()));
    clock.set(DAY);
    let meta = common::open(kv.clone(), clock.clone()).await;
    let mut root = Client::root();
    root.setxattr(&meta, ROOT, b"fs3.trash", b"24h", 0).await.unwrap();
    (kv, clock, meta, root)
}

async fn restart(kv: &Arc<MemKv>, clock: &Arc<HandClock>) -> Arc<Meta> {
    let meta = common::open(kv.clone(), clock.clone()).await;
    clock.let_readers_end();
    meta
}

#[tokio::test]
async fn a_deleted_file_is_restored_unchanged() {
    let (kv, clock, meta, mut root) = with_trash().await;
    let file = root.create(&meta, ROOT, b"a").await.unwrap().inode.unwrap();
    root.setxattr(&meta, file.inode_id, b"user.x", b"y", 0).await.unwrap();
    root.link(&meta, file.inode_id, ROOT, b"b").await.unwrap();
    for name in [b"a", b"b"] {
        root.unlink(&meta, ROOT, name, false).await.unwrap();
    }
    assert_eq!(kind(root.lookup(&meta, ROOT, b"a").await), ErrorKind::NotFound);
    assert_eq!(root.getattr(&meta, file.inode_id).await.unwrap().nlink, 0);

    let meta = restart(&kv, &clock).await;
    assert_eq!(names(&root.removed(&meta, ROOT).await.unwrap()), ["b", "a"], "newest first");
    root.restore(&meta, ROOT, b"a").await.unwrap();
    let back = root.lookup(&meta, ROOT, b"a").await.unwrap();
    assert_eq!((back.inode_id, back.data_id, back.nlink), (file.inode_id, file.data_id, 1));
    assert_eq!(root.getxattr(&meta, file.inode_id, b"user.x").await.unwrap(), b"y");
    assert_eq!(kind(root.restore(&meta, ROOT, b"a").await), ErrorKind::NotFound, "it is not there any more");

    // A name that exists again is not replaced.
    root.create(&meta, ROOT, b"b").await.unwrap();
    assert_eq!(kind(root.restore(&meta, ROOT, b"b").await), ErrorKind::AlreadyExists);
    let removed = root.removed(&meta, ROOT).await.unwrap()[0].removed;
    root.restore_as(&meta, (ROOT, b"b", removed), (ROOT, b"c")).await.unwrap();
    assert_eq!(root.lookup(&meta, ROOT, b"c").await.unwrap().nlink, 2);
    assert_eq!((count(kv.as_ref(), b'S'), garbage(kv.as_ref()).len()), (0, 0));

    // A file that a rename replaces does not go to the trash.
    root.rename(&meta, (ROOT, b"b"), (ROOT, b"a"), 0).await.unwrap();
    assert!(root.removed(&meta, ROOT).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_tree_deleted_entry_by_entry_is_restored_completely() {
    let (kv, clock, meta, mut root) = with_trash().await;
    let mut user = Client::new(2, 1, 1000);
    let top = user.mkdir(&meta, ROOT, b"top").await.unwrap();
    let inner = user.mkdir(&meta, top, b"inner").await.unwrap();
    for (dir, name) in [(top, b"old"), (top, b"one"), (inner, b"two"), (inner, b"old")] {
        user.create(&meta, dir, name).await.unwrap();
    }
    let many = 600;
    for n in 0..many {
        user.create(&meta, inner, format!("{n}").as_bytes()).await.unwrap();
    }
    let pass = |seconds| clock.set(clock.now() + seconds * SECOND);
    // Deleted separately, some time earlier.
    user.unlink(&meta, top, b"old", false).await.unwrap();
    pass(100);
    // A slow `rm -r`, without any long pause.
    user.unlink(&meta, top, b"one", false).await.unwrap();
    for n in 0..many {
        pass(1);
        user.unlink(&meta, inner, format!("{n}").as_bytes(), false).await.unwrap();
    }
    // Recreated and deleted again meanwhile: the newest entry wins.
    user.unlink(&meta, inner, b"two", false).await.unwrap();
    let newest = user.create(&meta, inner, b"two").await.unwrap().inode.unwrap();
    user.unlink(&meta, inner, b"two", false).await.unwrap();
    user.unlink(&meta, inner, b"old", false).await.unwrap();
    // The owners of the contents do not matter.
    root.mkdir(&meta, top, b"theirs").await.unwrap();
    user.unlink(&meta, top, b"theirs", true).await.unwrap();
    user.unlink(&meta, top, b"inner", true).await.unwrap();
    user.unlink(&meta, ROOT, b"top", true).await.unwrap();
    assert_eq!(kind(user.create(&meta, top, b"late").await), ErrorKind::NotFound);

    let meta = restart(&kv, &clock).await;
    assert_eq!(names(&user.removed(&meta, ROOT).await.unwrap()), ["top"]);
    user.restore(&meta, ROOT, b"top").await.unwrap();
    let listed = |found: Vec<(Vec<u8>, u64)>| found.into_iter().map(|(name, _)| name).collect::<Vec<_>>();
    assert_eq!(listed(user.names(&meta, top, 0).await.unwrap()), [&b"inner"[..], b"one", b"theirs"]);
    assert_eq!(user.names(&meta, inner, 0).await.unwrap().len(), many + 2);
    assert_eq!(user.lookup(&meta, inner, b"two").await.unwrap().inode_id, newest.inode_id);
    assert_eq!(user.lookup(&meta, inner, b"..").await.unwrap().inode_id, top);
    assert_eq!(user.getattr(&meta, top).await.unwrap().nlink, 4);
    assert_eq!(names(&user.removed(&meta, top).await.unwrap()), ["old"], "removed by itself");
    assert_eq!(names(&user.removed(&meta, inner).await.unwrap()), ["two"], "the one before");
    user.restore(&meta, top, b"old").await.unwrap();
    // Removed in one request, as by `ff fs rm -r`.
    let request = RemoveTreeRequest { caller: root.next(), parent: ROOT, name: b"top".into() };
    let _: RemoveTreeReply = call(&meta, method::REMOVE_TREE, &request).await.unwrap();
    assert_eq!(meta.delete_condemned().await.unwrap(), 0);
    // A directory cannot be restored into itself, even by a caller who is still inside it.
    let removed = root.removed(&meta, ROOT).await.unwrap()[0].removed;
    let into_itself = root.restore_as(&meta, (ROOT, b"top", removed), (inner, b"x")).await;
    assert_eq!(kind(into_itself), ErrorKind::NotFound);
    user.restore(&meta, ROOT, b"top").await.unwrap();
    assert_eq!(user.names(&meta, inner, 0).await.unwrap().len(), many + 2);
    assert_eq!(user.names(&meta, top, 0).await.unwrap().len(), 4);
}

#[tokio::test]
async fn the_trash_is_purged_on_expiry_on_request_and_on_full_disks() {
    let (kv, clock, meta, mut root) = with_trash().await;
    let before = stored_inodes(kv.as_ref());
    let fill = async |root: &mut Client| {
        let dir = root.mkdir(&meta, ROOT, b"dir").await.unwrap();
        let file = root.create(&meta, dir, b"file").await.unwrap().inode.unwrap();
        let session = root.open(&meta, file.inode_id, true).await.unwrap().session;
        root.close(&meta, file.inode_id, session, Some(1000)).await.unwrap();
        root.unlink(&meta, dir, b"file", false).await.unwrap();
        root.unlink(&meta, ROOT, b"dir", true).await.unwrap();
        (file.data_id, 0)
    };
    let nothing_left = async |root: &Client| {
        meta.delete_condemned().await.unwrap();
        assert_eq!(stored_inodes(kv.as_ref()), before);
        for tag in *b"UVSDZ" {
            assert_eq!(count(kv.as_ref(), tag), 0, "keys m{}", tag as char);
        }
        assert_eq!(count(kv.as_ref(), b'T'), 1);
        assert_eq!(root.statfs(&meta).await, totals(1, 0));
    };
    let first = fill(&mut root).await;
    assert_eq!(root.statfs(&meta).await, totals(3, 1000), "it still uses space");
    assert_eq!(meta.expire_trash().await.unwrap(), 0);
    assert!(garbage(kv.as_ref()).is_empty());
    clock.set(clock.now() + DAY);
    assert_eq!(meta.expire_trash().await.unwrap(), 2);
    assert_eq!(garbage(kv.as_ref()), [first].into());
    nothing_left(&root).await;

    // A manual purge of the directory includes its own trash.
    let second = fill(&mut root).await;
    let kept = root.removed(&meta, ROOT).await.unwrap();
    assert_eq!(root.empty(&meta, ROOT, kept.clone()).await.unwrap(), 1);
    assert_eq!(root.empty(&meta, ROOT, kept).await.unwrap(), 0);
    nothing_left(&root).await;
    assert_eq!(garbage(kv.as_ref()), [first, second].into());

    // On nearly full disks, the oldest entries are purged until enough space is free.
    for _ in 0..3 {
        fill(&mut root).await;
    }
    let disks = |free| Space { used: 50_000 - free, free };
    assert!(!meta.free_trash_space(disks(5000)).await.unwrap());
    assert!(meta.free_trash_space(disks(3500)).await.unwrap());
    assert_eq!(root.statfs(&meta).await.logical_bytes, 1000);
    assert!(meta.free_trash_space(disks(0)).await.unwrap());
    nothing_left(&root).await;
    assert!(!meta.free_trash_space(disks(0)).await.unwrap(), "the trash is empty");

    // With the trash off, a directory is kept only as long as the entries that were already in its trash.
    root.mkdir(&meta, ROOT, b"dir").await.unwrap();
    let dir = root.lookup(&meta, ROOT, b"dir").await.unwrap().inode_id;
    root.create(&meta, dir, b"file").await.unwrap();
    root.unlink(&meta, dir, b"file", false).await.unwrap();
    for id in [ROOT, dir] {
        root.removexattr(&meta, id, b"fs3.trash").await.unwrap();
    }
    clock.set(clock.now() + DAY / 2);
    root.unlink(&meta, ROOT, b"dir", true).await.unwrap();
    assert_eq!(meta.expire_trash().await.unwrap(), 0);
    clock.set(clock.now() + DAY / 2 + SECOND);
    assert_eq!(meta.expire_trash().await.unwrap(), 2);
    nothing_left(&root).await;
}

#[tokio::test]
async fn users_list_and_restore_only_their_own_entries() {
    let (_, _, meta, mut root) = with_trash().await;
    let (mut ann, mut bob) = (Client::new(2, 1, 1000), Client::new(3, 1, 1001));
    let shared = root.mkdir(&meta, ROOT, b"shared").await.unwrap();
    let mode = SetAttrRequest { inode_id: shared, mode: Some(0o777), ..Default::default() };
    root.setattr(&meta, mode).await.unwrap();
    let own = ann.mkdir(&meta, shared, b"own").await.unwrap();
    ann.create(&meta, shared, b"ann").await.unwrap();
    bob.create(&meta, shared, b"bob").await.unwrap();
    root.create(&meta, own, b"root").await.unwrap();
    for (dir, name) in [(shared, &b"ann"[..]), (shared, b"bob"), (own, b"root")] {
        root.unlink(&meta, dir, name, false).await.unwrap();
    }
    assert_eq!(names(&ann.removed(&meta, shared).await.unwrap()), ["ann"]);
    assert_eq!(names(&ann.removed(&meta, own).await.unwrap()), ["root"], "it was in her directory");
    assert_eq!(names(&root.removed(&meta, shared).await.unwrap()), ["bob", "ann"]);
    assert_eq!(kind(bob.restore(&meta, shared, b"ann").await), ErrorKind::PermissionDenied);
    let kept = root.removed(&meta, shared).await.unwrap();
    assert_eq!(kind(bob.empty(&meta, shared, kept).await), ErrorKind::PermissionDenied);
    assert_eq!(kind(bob.empty(&meta, 0, vec![]).await), ErrorKind::PermissionDenied);
    ann.restore(&meta, shared, b"ann").await.unwrap();
    // A restore needs permission to create entries in the destination.
    let removed = root.removed(&meta, shared).await.unwrap()[0].removed;
    let moved = bob.restore_as(&meta, (shared, b"bob", removed), (own, b"bob")).await;
    assert_eq!(kind(moved), ErrorKind::AccessDenied);
    bob.restore(&meta, shared, b"bob").await.unwrap();
    // Only the owner of a directory may change its settings.
    let set = bob.setxattr(&meta, own, b"fs3.trash", b"7d", 0).await;
    assert_eq!(kind(set), ErrorKind::PermissionDenied);
    ann.setxattr(&meta, own, b"fs3.trash", b"7d", 0).await.unwrap();
    assert_eq!(bob.getxattr(&meta, own, b"fs3.trash").await.unwrap(), b"7d");
    for bad in [&b"7 days"[..], b"", b"-1d", b"1e9d", b"\xff"] {
        assert_eq!(kind(ann.setxattr(&meta, own, b"fs3.trash", bad, 0).await), ErrorKind::InvalidArgument);
    }
}
