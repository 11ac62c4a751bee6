//! Shared data and disk space: the last holder needs no copy, and erasure coding leaves data with several holders alone.

use crate::clones::{CHUNK, World};
use crate::common::{ROOT, count, kind};
use firefly_types::ErrorKind;
use std::sync::atomic::Ordering::Relaxed;

impl World {
    fn chunk_count(&self) -> usize {
        self.chains.chunks.lock().unwrap().len()
    }

    /// A file of four chunks with a clone named `copy`.
    async fn cloned(&mut self) -> u64 {
        let id = self.make("file", &[b'a'; 4 * CHUNK]).await;
        self.clone(ROOT, &[(id, "copy")]).await.unwrap();
        id
    }
}

#[tokio::test]
async fn the_last_holder_is_shortened_and_overwritten_on_full_disks() {
    let mut world = World::new().await;
    let id = world.cloned().await;
    world.chains.fails.store(true, Relaxed);
    assert_eq!(kind(world.write(id, 0, b"new").await), ErrorKind::NoSpace, "the clone needs the old bytes");
    world.remove("copy").await;
    world.chains.fails.store(true, Relaxed);
    world.cut(id, 2 * CHUNK as u64 + 5).await.unwrap();
    world.write(id, 0, b"new").await.unwrap();
    assert!(world.chains.fails.load(Relaxed), "nothing was copied");
    world.work().await;
    assert_eq!(world.read(id).await, [&b"new"[..], &[b'a'; 2 * CHUNK + 2]].concat());
    assert_eq!(world.chunk_count(), 3);
}

#[tokio::test]
async fn a_last_holder_with_chunks_of_its_own_is_overwritten_on_full_disks() {
    let mut world = World::new().await;
    let id = world.cloned().await;
    let mut text = vec![b'a'; 4 * CHUNK];
    text.extend([b'b'; CHUNK]);
    world.write(id, 4 * CHUNK, &[b'b'; CHUNK]).await.unwrap();
    world.remove("copy").await;
    for at in [7, 4 * CHUNK + 7, CHUNK] {
        world.chains.fails.store(true, Relaxed);
        world.write(id, at, b"new").await.unwrap();
        text[at..at + 3].copy_from_slice(b"new");
        world.work().await;
        assert_eq!(world.read(id).await, text);
    }
    world.remove("file").await;
    world.work().await;
    assert!(world.is_empty());
}

#[tokio::test]
async fn data_are_not_changed_in_place_while_the_backup_has_another_holder() {
    for is_backed_up in [false, true] {
        let (mut world, store) = World::with_backup().await;
        let id = world.cloned().await;
        world.back_up(&store);
        world.remove("copy").await;
        if is_backed_up {
            world.back_up(&store);
        }
        world.write(id, 0, b"new").await.unwrap();
        assert_eq!(world.chunk_count(), if is_backed_up { 4 } else { 5 });
    }
}

#[tokio::test]
async fn erasure_coding_skips_clones_until_one_is_left() {
    let mut world = World::new().await;
    let id = world.cloned().await;
    world.code().await;
    world.work().await;
    assert_eq!((world.chunk_count(), count(&*world.kv, b'O')), (4, 0));
    world.remove("copy").await;
    world.work().await;
    assert_eq!(world.meta.code_files(&*world.chains, std::time::Duration::ZERO).await.unwrap().coded, 1);
    world.work().await;
    assert_eq!((world.chunk_count(), world.read(id).await), (6, vec![b'a'; 4 * CHUNK]));
}
