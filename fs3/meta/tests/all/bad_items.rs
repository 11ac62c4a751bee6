//! One bad item does not hold up the others of a background worker. In each test, the bad item is the first.

use crate::clones::{CHUNK, Chains, Fixture};
use crate::common::{self, Client, HandClock, ROOT, call, count, id, kind, stored_inodes};
use firefly_proto::meta::{RemoveTreeReply, RemoveTreeRequest};
use firefly_proto::methods::meta as method;
use firefly_store::{Kv, MemKv, transact};
use firefly_types::{ChainId, DataId, ErrorKind, Generation, WireError};
use fs3_chunks::Rebuilt;
use fs3_core::coding::Coded;
use fs3_meta::garbage::ChunkRemover;
use fs3_meta::schema::{FileLayout, keys};
use fs3_meta::{Meta, MetaError};
use futures::future::BoxFuture;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

async fn put(kv: &dyn Kv, key: &[u8], value: &[u8]) {
    let put = transact(kv, |tx| {
        tx.put(key, value);
        Ok::<_, MetaError>(())
    });
    put.await.unwrap();
}

async fn corrupt(kv: &dyn Kv, key: &[u8]) {
    put(kv, key, &[0xff]).await;
}

async fn open() -> (Arc<MemKv>, Arc<HandClock>, Arc<Meta>, Client) {
    let (kv, clock) = (Arc::new(MemKv::new()), Arc::new(HandClock::default()));
    (kv.clone(), clock.clone(), common::open(kv, clock).await, Client::root())
}

/// Returns the inode number of a new file.
async fn create(meta: &Arc<Meta>, client: &mut Client, dir: u64, name: &[u8]) -> u64 {
    client.create(meta, dir, name).await.unwrap().inode.unwrap().inode_id
}

#[tokio::test]
async fn garbage_is_collected() {
    let (kv, clock, meta, mut root) = open().await;
    corrupt(&*kv, &keys::garbage(DataId(0), Generation(0))).await;
    create(&meta, &mut root, ROOT, b"file").await;
    clock.let_readers_end();
    root.unlink(&meta, ROOT, b"file", false).await.unwrap();
    assert_eq!(count(&*kv, b'G'), 2);
    clock.let_readers_end();
    assert_eq!(kind(meta.collect_garbage(&Chains::default(), Duration::ZERO).await), ErrorKind::Corrupt);
    assert_eq!(count(&*kv, b'G'), 1);
}

#[tokio::test]
async fn removed_trees_are_deleted() {
    let (kv, clock, meta, mut root) = open().await;
    let mut files = Vec::new();
    for name in [b"a", b"b"] {
        let dir = root.mkdir(&meta, ROOT, name).await.unwrap();
        files.push(create(&meta, &mut root, dir, b"file").await);
        let request = RemoveTreeRequest { caller: root.next(), parent: ROOT, name: name.to_vec() };
        call::<_, RemoveTreeReply>(&meta, method::REMOVE_TREE, &request).await.unwrap();
    }
    corrupt(&*kv, &keys::inode(id(files[0]))).await;
    clock.let_readers_end();
    assert_eq!(kind(meta.delete_condemned().await), ErrorKind::Corrupt);
    assert!(!stored_inodes(&*kv).contains(&files[1]));
}

#[tokio::test]
async fn the_trash_expires() {
    let (kv, clock, meta, mut root) = open().await;
    root.setxattr(&meta, ROOT, b"fs3.trash", b"1s", 0).await.unwrap();
    let mut files = Vec::new();
    for name in [b"a", b"b"] {
        files.push(create(&meta, &mut root, ROOT, name).await);
        root.unlink(&meta, ROOT, name, false).await.unwrap();
    }
    corrupt(&*kv, &keys::inode(id(files[0]))).await;
    clock.let_readers_end();
    clock.set(clock.now() + 60_000_000_000);
    assert_eq!(kind(meta.expire_trash().await), ErrorKind::Corrupt);
    assert!(!stored_inodes(&*kv).contains(&files[1]));
}

#[tokio::test]
async fn settings_are_inherited() {
    let (kv, _, meta, mut root) = open().await;
    for number in 0..40u8 {
        let dir = root.mkdir(&meta, ROOT, format!("d{number}").as_bytes()).await.unwrap();
        corrupt(&*kv, &keys::inherited(id(dir))).await;
    }
    let last = root.mkdir(&meta, ROOT, b"last").await.unwrap();
    let moved = root.mkdir(&meta, ROOT, b"moved").await.unwrap();
    root.mkdir(&meta, moved, b"inner").await.unwrap();
    root.setxattr(&meta, last, b"fs3.trash", b"1d", 0).await.unwrap();
    root.rename(&meta, (ROOT, b"moved"), (last, b"moved"), 0).await.unwrap();
    assert!(count(&*kv, b's') > 40);
    while meta.push_settings_down().await.is_ok_and(|done| done > 0) {}
    assert_eq!(count(&*kv, b's'), 40);
}

/// Storage on which the first rebuild fails, or finds a lost stripe.
struct FirstIsBad {
    is_lost: bool,
    calls: AtomicU64,
}

impl ChunkRemover for FirstIsBad {
    fn remove<'a>(
        &'a self,
        _: DataId,
        _: Generation,
        _: &'a FileLayout,
    ) -> BoxFuture<'a, Result<u64, String>> {
        unreachable!("a rebuild removes nothing")
    }

    fn cut<'a>(
        &'a self,
        _: DataId,
        _: Generation,
        _: &'a FileLayout,
        _: u64,
    ) -> BoxFuture<'a, Result<(), WireError>> {
        unreachable!("a rebuild truncates nothing")
    }

    fn write<'a>(
        &'a self,
        _: DataId,
        _: Generation,
        _: &'a FileLayout,
        _: &'a [u8],
    ) -> BoxFuture<'a, Result<(), WireError>> {
        unreachable!("a rebuild writes no replicas")
    }

    fn refill<'a>(
        &'a self,
        _: DataId,
        _: &'a Coded,
        _: ChainId,
        _: Range<u32>,
    ) -> BoxFuture<'a, Result<Rebuilt, String>> {
        Box::pin(std::future::ready(match self.calls.fetch_add(1, Relaxed) {
            0 if self.is_lost => Ok(Rebuilt { written: 0, lost: 1 }),
            0 => Err("a server is down".into()),
            _ => Ok(Rebuilt { written: 1, lost: 0 }),
        }))
    }
}

#[tokio::test]
async fn the_stripes_of_several_pages_of_files_are_rebuilt() {
    let mut fixture = Fixture::new().await;
    let file = fixture.make("file", &[1; 2 * CHUNK]).await;
    fixture.code().await;
    let coded = fixture.coded(file).await.1.remove(0);
    let record = fixture.kv.begin().get(&keys::coded(DataId(coded.data_id))).unwrap().unwrap();
    corrupt(&*fixture.kv, &keys::coded(DataId(0))).await;
    for number in 1..600 {
        put(&*fixture.kv, &keys::coded(DataId(coded.data_id + number)), &record).await;
    }
    for (is_lost, expected) in [(true, Some(Rebuilt { written: 599, lost: 1 })), (false, None)] {
        let chunks = FirstIsBad { is_lost, calls: AtomicU64::new(0) };
        assert_eq!(fixture.meta.refill(&chunks, ChainId(coded.chains[0])).await.ok(), expected);
        assert_eq!(chunks.calls.into_inner(), 600);
    }
}
