//! Shared data and disk space: the last holder needs no copy, and erasure coding leaves data with several holders alone.

use crate::clones::{CHUNK, Fixture};
use crate::common::{ROOT, count, kind};
use firefly_types::ErrorKind;
use std::sync::atomic::Ordering::Relaxed;

impl Fixture {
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
    let mut fixture = Fixture::new().await;
    let id = fixture.cloned().await;
    fixture.chains.fails.store(true, Relaxed);
    assert_eq!(kind(fixture.write(id, 0, b"new").await), ErrorKind::NoSpace, "the clone needs the old bytes");
    fixture.remove("copy").await;
    fixture.chains.fails.store(true, Relaxed);
    fixture.truncate(id, 2 * CHUNK as u64 + 5).await.unwrap();
    fixture.write(id, 0, b"new").await.unwrap();
    assert!(fixture.chains.fails.load(Relaxed), "nothing was copied");
    fixture.work().await;
    assert_eq!(fixture.read(id).await, [&b"new"[..], &[b'a'; 2 * CHUNK + 2]].concat());
    assert_eq!(fixture.chunk_count(), 3);
}

#[tokio::test]
async fn a_last_holder_with_chunks_of_its_own_is_overwritten_on_full_disks() {
    let mut fixture = Fixture::new().await;
    let id = fixture.cloned().await;
    let mut text = vec![b'a'; 4 * CHUNK];
    text.extend([b'b'; CHUNK]);
    fixture.write(id, 4 * CHUNK, &[b'b'; CHUNK]).await.unwrap();
    fixture.remove("copy").await;
    for at in [7, 4 * CHUNK + 7, CHUNK] {
        fixture.chains.fails.store(true, Relaxed);
        fixture.write(id, at, b"new").await.unwrap();
        text[at..at + 3].copy_from_slice(b"new");
        fixture.work().await;
        assert_eq!(fixture.read(id).await, text);
    }
    fixture.remove("file").await;
    fixture.work().await;
    assert!(fixture.is_empty());
}

#[tokio::test]
async fn data_are_not_changed_in_place_while_the_backup_has_another_holder() {
    for is_backed_up in [false, true] {
        let (mut fixture, store) = Fixture::with_backup().await;
        let id = fixture.cloned().await;
        fixture.back_up(&store);
        fixture.remove("copy").await;
        if is_backed_up {
            fixture.back_up(&store);
        }
        fixture.write(id, 0, b"new").await.unwrap();
        assert_eq!(fixture.chunk_count(), if is_backed_up { 4 } else { 5 });
    }
}

#[tokio::test]
async fn erasure_coding_skips_clones_until_one_is_left() {
    let mut fixture = Fixture::new().await;
    let id = fixture.cloned().await;
    fixture.code().await;
    fixture.work().await;
    assert_eq!((fixture.chunk_count(), count(&*fixture.kv, b'O')), (4, 0));
    fixture.remove("copy").await;
    fixture.work().await;
    assert_eq!(fixture.meta.code_files(&*fixture.chains, std::time::Duration::ZERO).await.unwrap().coded, 1);
    fixture.work().await;
    assert_eq!((fixture.chunk_count(), fixture.read(id).await), (6, vec![b'a'; 4 * CHUNK]));
}
