//! Erasure coding: which files are encoded and when, and the release of their chunks.

use crate::clones::{CHUNK, Fixture};
use crate::common::{ROOT, count, kind};
use firefly_proto::meta::{Chunks, Coded, SetAttrRequest};
use firefly_types::ErrorKind;
use fs3_core::coding::CODED;
use fs3_meta::CodingPass;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const CODING: &[u8] = b"fs3.coding";

impl Fixture {
    /// The number of the file's encoded chunks, and their placements.
    pub(crate) async fn coded(&self, id: u64) -> (u32, Vec<Coded>) {
        let inode = self.get_attr(id, None).await.unwrap();
        let coded = inode.shares.iter().filter(|share| share.generation == CODED.0);
        (coded.map(|share| share.last - share.first + 1).sum(), inode.coded)
    }
}

#[tokio::test]
async fn a_file_is_not_encoded_until_its_output_fits_on_the_disks() {
    let mut fixture = Fixture::new().await;
    let file = fixture.make("large", &vec![7; 6 * CHUNK]).await;
    let chunks = fixture.chains.chunks.lock().unwrap().len();
    fixture.meta.set_free_space(0, CHUNK as u64);
    let pass = fixture.code().await;
    assert!(pass.failed == 1 && pass.why.contains("disk space"), "{pass:?}");
    assert_eq!(fixture.chains.chunks.lock().unwrap().len(), chunks);
    fixture.meta.set_free_space(0, 9 * CHUNK as u64);
    fixture.code().await;
    assert_eq!(fixture.coded(file).await.0, 6);
}

#[tokio::test]
async fn cold_files_are_encoded_if_that_saves_space() {
    let mut fixture = Fixture::new().await;
    let text: Vec<u8> = (0..5 * CHUNK + 7).map(|n| (n / 100) as u8).collect();
    let old = fixture.make("old", &text).await;
    let pass = fixture.code().await;
    assert_eq!((pass.waiting, pass.failed, fixture.coded(old).await.0), (0, 0, 6));
    assert_eq!(fixture.read(old).await, text);
    let coded = fixture.coded(old).await.1;
    assert_eq!((coded.len(), coded[0].length, coded[0].chains.len()), (1, text.len() as u64, 6));

    // A new file in the directory, during and after the write.
    let meta = fixture.meta.clone();
    let new = fixture.make("new", &text).await;
    let open = fixture.client.open(&meta, new, true).await.unwrap();
    let chains = fixture.chains.clone();
    let pass = meta.code_files(&*chains, Duration::ZERO).await.unwrap();
    assert_eq!((pass.waiting, fixture.coded(new).await.0), (1, 0));
    fixture.client.close(&meta, new, open.session, None).await.unwrap();
    assert_eq!(meta.code_files(&*chains, Duration::from_secs(3600)).await.unwrap().waiting, 1);
    let pass = meta.code_files(&*chains, Duration::ZERO).await.unwrap();
    assert_eq!((pass.coded, pass.bytes), (1, text.len() as u64));
    assert_eq!(meta.code_files(&*chains, Duration::ZERO).await.unwrap(), CodingPass::default());

    // One chunk with its parity takes as much space as two replicas. An extended file has a hole.
    let short = fixture.make("short", &text[..CHUNK]).await;
    let sparse = fixture.make("sparse", &text).await;
    fixture.truncate(sparse, 20 * CHUNK as u64).await.unwrap();
    fixture.code().await;
    assert_eq!((fixture.coded(short).await.0, fixture.coded(sparse).await.0), (0, 0));

    // The replicas are deleted.
    fixture.work().await;
    let of_old = fixture.chains.chunks.lock().unwrap().keys().filter(|key| key.0 == coded[0].data_id).count();
    assert_eq!(of_old, 6 + 3, "data and parity");
    fixture.client.unlink(&meta, ROOT, b"sparse", false).await.unwrap();
    for name in [&b"old"[..], b"new", b"short"] {
        fixture.client.unlink(&meta, ROOT, name, false).await.unwrap();
    }
    fixture.work().await;
    assert!(fixture.is_empty());
}

#[tokio::test]
async fn later_writes_are_stored_next_to_the_encoded_chunks() {
    let mut fixture = Fixture::new().await;
    let mut text = vec![b'a'; 8 * CHUNK];
    let id = fixture.make("file", &text).await;
    fixture.code().await;
    fixture.write(id, 3 * CHUNK + 5, b"new").await.unwrap();
    text[3 * CHUNK + 5..3 * CHUNK + 8].copy_from_slice(b"new");
    assert_eq!((fixture.read(id).await, fixture.coded(id).await.0), (text.clone(), 7));
    let copy = fixture.clone(ROOT, &[(id, "copy")]).await.unwrap()[0];
    // After an append, only the new range is encoded.
    fixture.write(id, 8 * CHUNK, &[b'b'; 4 * CHUNK]).await.unwrap();
    fixture.code().await;
    let (chunks, coded) = fixture.coded(id).await;
    assert_eq!((chunks, coded.len()), (11, 2));
    assert_eq!(coded.iter().map(|coded| coded.first).collect::<Vec<_>>(), [0, 8]);
    assert_eq!(fixture.read(copy).await, text);

    // Both files share the encoded chunks, which are deleted with the last of them.
    fixture.client.unlink(&fixture.meta.clone(), ROOT, b"file", false).await.unwrap();
    fixture.work().await;
    assert_eq!(fixture.read(copy).await, text);
    let own = Chunks { first: 0, last: 20, empty: false };
    fixture.get_attr(copy, Some(own)).await.unwrap();
    assert_eq!((fixture.read(copy).await, fixture.coded(copy).await), (text, (0, Vec::new())));
    fixture.client.unlink(&fixture.meta.clone(), ROOT, b"copy", false).await.unwrap();
    fixture.work().await;
    assert!(fixture.is_empty());
}

#[tokio::test]
async fn an_interrupted_encoding_leaks_nothing() {
    let mut fixture = Fixture::new().await;
    let id = fixture.make("file", &[1; 4 * CHUNK]).await;
    let (meta, chains) = (fixture.meta.clone(), fixture.chains.clone());
    fixture.client.setxattr(&meta, ROOT, CODING, b"2+1", 0).await.unwrap();
    chains.fails.store(true, Relaxed);
    let pass = meta.code_files(&*chains, Duration::ZERO).await.unwrap();
    assert_eq!((pass.failed, pass.coded, pass.why.contains("the disk is full")), (1, 0, true));

    // The server stops in the middle of the next attempt.
    chains.hangs.store(true, Relaxed);
    let never = tokio::time::timeout(Duration::from_millis(50), meta.code_files(&*chains, Duration::ZERO));
    assert!(never.await.is_err());
    fixture.restart().await;
    assert_eq!(count(&*fixture.kv, b'O'), 1);
    let stored = fixture.stored();
    let reply = fixture.discard(&stored, true).await.unwrap();
    assert!(reply.in_use >= 2 && fixture.stored() == stored, "data that are being encoded are not orphaned");
    fixture.meta.drop_unfinished().await.unwrap();
    assert_eq!(count(&*fixture.kv, b'O'), 0);
    fixture.work().await;
    assert_eq!(fixture.chains.chunks.lock().unwrap().len(), 4);
    assert_eq!(fixture.read(id).await, [1; 4 * CHUNK]);

    chains.hangs.store(false, Relaxed);
    assert_eq!(fixture.meta.code_files(&*chains, Duration::ZERO).await.unwrap().coded, 1);
    fixture.restart().await;
    fixture.meta.drop_unfinished().await.unwrap();
    assert_eq!((fixture.coded(id).await.0, fixture.read(id).await), (4, vec![1; 4 * CHUNK]));
}

#[tokio::test]
async fn only_schemes_with_chains_can_be_set() {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    for wrong in [&b"6+2"[..], b"2+9", b"two", b"\xff"] {
        assert_eq!(
            kind(fixture.client.setxattr(&meta, ROOT, CODING, wrong, 0).await),
            ErrorKind::InvalidArgument
        );
    }
    fixture.client.setxattr(&meta, ROOT, CODING, b"2+1", 0).await.unwrap();
    let inner = fixture.client.mkdir(&meta, ROOT, b"dir").await.unwrap();
    assert_eq!(fixture.client.getxattr(&meta, inner, CODING).await.unwrap(), b"2+1");
    // The layout and the scheme are independent.
    fixture.client.setxattr(&meta, inner, b"fs3.layout", b"stripe=1", 0).await.unwrap();
    assert_eq!(fixture.client.getxattr(&meta, inner, CODING).await.unwrap(), b"2+1");
    fixture.client.removexattr(&meta, inner, CODING).await.unwrap();
    assert_eq!(fixture.client.getxattr(&meta, inner, b"fs3.layout").await.unwrap(), b"stripe=1");

    // Turning erasure coding off leaves encoded data as it is.
    let id = fixture.make("file", &[1; 4 * CHUNK]).await;
    fixture.code().await;
    fixture.client.removexattr(&meta, ROOT, CODING).await.unwrap();
    let mode = SetAttrRequest { inode_id: id, mode: Some(0o600), ..Default::default() };
    fixture.client.setattr(&meta, mode).await.unwrap();
    let chains = fixture.chains.clone();
    meta.code_files(&*chains, Duration::ZERO).await.unwrap();
    fixture.write(id, 4 * CHUNK, &[1; 4 * CHUNK]).await.unwrap();
    assert_eq!(meta.code_files(&*chains, Duration::ZERO).await.unwrap(), CodingPass::default());
    assert_eq!(fixture.coded(id).await.0, 4);
}

#[tokio::test]
async fn a_file_that_was_sized_first_is_encoded_once_its_last_hole_is_filled() {
    let (mut fixture, length) = (Fixture::new().await, 4 * CHUNK as u64);
    let inode_id = fixture.make("file", b"").await;
    fixture.truncate(inode_id, length).await.unwrap();
    for (end, has_holes, chunks) in [(4 * CHUNK - 1, true, 0), (4 * CHUNK, false, 4)] {
        fixture.write(inode_id, 0, &vec![7; end]).await.unwrap();
        let inode = fixture.get_attr(inode_id, None).await.unwrap();
        fixture.code().await;
        assert_eq!((inode.has_holes, fixture.coded(inode_id).await.0), (has_holes, chunks));
    }
}
