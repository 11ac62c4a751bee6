//! Deletion and adoption of orphaned data: the server checks every claim of a client.

use crate::clones::{CHUNK, Fixture};
use crate::common::{self, Client, ROOT, call, count, kind};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_types::{ErrorKind, Nanos};
use fs3_meta::MetaError;
use fs3_meta::clock::Clock;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

type Data = (u64, u32);

fn layout() -> Option<Layout> {
    Some(Layout { chunk_bytes: CHUNK as u32, chains: vec![1, 2] })
}

impl Fixture {
    pub(crate) async fn discard(&self, data: &[Data], rescan: bool) -> Result<DiscardReply, MetaError> {
        let candidate =
            |&(data_id, generation): &Data| OrphanedData { data_id, generation, layout: layout() };
        let candidates = data.iter().map(candidate).collect();
        call(&self.meta, method::DISCARD, &DiscardRequest { caller: self.client.same(), candidates, rescan })
            .await
    }

    pub(crate) async fn adopt(
        &mut self,
        inode_id: u64,
        (data_id, generation): Data,
    ) -> Result<(), MetaError> {
        let (caller, length) = (self.client.next(), CHUNK as u64);
        let request = AdoptRequest { caller, inode_id, data_id, generation, length, layout: layout() };
        call::<_, InodeReply>(&self.meta, method::ADOPT, &request).await.map(drop)
    }

    pub(crate) async fn fill(&mut self, inode_id: u64, from: u64) {
        let request = FillRequest { caller: self.client.next(), inode_id, from, at: 0, length: u64::MAX };
        call::<_, InodeReply>(&self.meta, method::FILL, &request).await.unwrap();
    }

    /// The file's unshared data.
    pub(crate) async fn own(&self, id: u64) -> Data {
        let inode = self.client.getattr(&self.meta, id).await.unwrap();
        (inode.data_id, inode.generation)
    }

    /// All data on storage.
    pub(crate) fn stored(&self) -> Vec<Data> {
        let all: BTreeSet<Data> =
            self.chains.chunks.lock().unwrap().keys().map(|key| (key.0, key.1)).collect();
        all.into_iter().collect()
    }

    /// Stores a chunk that no file refers to.
    fn store_orphan(&self, data: Data) -> Data {
        self.chains.chunks.lock().unwrap().insert((data.0, data.1, 0), vec![b'o'; CHUNK]);
        data
    }

    /// An orphan with a data id that no file has.
    async fn orphan(&mut self) -> Data {
        let id = self.make("gone", b"").await;
        let data = self.own(id).await;
        self.client.unlink(&self.meta.clone(), ROOT, b"gone", false).await.unwrap();
        self.work().await;
        self.store_orphan(data)
    }
}

/// Proposes all data on storage for deletion. Returns whether each kind of file is intact: plain, in the trash, cloned, coded.
async fn intact_after_discarding_everything(checks: bool) -> [bool; 4] {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    let text = vec![b'a'; 4 * CHUNK];
    let coded = fixture.make("coded", &text).await;
    fixture.code().await;
    fixture.work().await;
    let orphan = fixture.orphan().await;
    let [plain, trashed] = [fixture.make("plain", &text).await, fixture.make("trashed", &text).await];
    let original = fixture.make("original", &text).await;
    let clone = fixture.clone(ROOT, &[(original, "clone")]).await.unwrap()[0];
    fixture.client.setxattr(&meta, ROOT, b"fs3.trash", b"1h", 0).await.unwrap();
    fixture.client.unlink(&meta, ROOT, b"trashed", false).await.unwrap();
    if !checks {
        meta.switch_off_orphan_check();
    }
    let reply = fixture.discard(&fixture.stored(), true).await.unwrap();
    fixture.work().await;
    assert!(!fixture.stored().contains(&orphan));
    if checks {
        assert_eq!(reply, DiscardReply { pending: false, in_use: 4, chunks: 1 });
    }
    let mut intact = [false; 4];
    for (intact, id) in intact.iter_mut().zip([plain, trashed, clone, coded]) {
        *intact = fixture.read(id).await == text;
    }
    intact
}

#[tokio::test]
async fn only_data_without_any_reference_are_deleted() {
    assert_eq!(intact_after_discarding_everything(true).await, [true; 4]);
    // Without the census, only the holder records protect data.
    assert_eq!(intact_after_discarding_everything(false).await, [false, false, true, true]);
}

#[tokio::test]
async fn data_that_get_a_reference_after_the_scan_are_kept() {
    let mut fixture = Fixture::new().await;
    let rewritten = fixture.make("rewritten", b"old").await;
    let (old, orphan) = (fixture.own(rewritten).await, fixture.orphan().await);
    fixture.discard(&[], true).await.unwrap();

    let new = fixture.make("new", b"new").await;
    fixture.truncate(rewritten, 0).await.unwrap();
    fixture.write(rewritten, 0, b"again").await.unwrap();
    assert_ne!(fixture.own(rewritten).await.0, old.0, "a sealed id gets no further generation");
    let found = fixture.make("found", b"").await;
    fixture.adopt(found, orphan).await.unwrap();

    assert_eq!(fixture.discard(&fixture.stored(), false).await.unwrap().in_use, 3);
    fixture.work().await;
    assert_eq!(
        (fixture.read(new).await, fixture.read(rewritten).await),
        (b"new".to_vec(), b"again".to_vec())
    );
    assert_eq!(fixture.read(found).await, [b'o'; CHUNK]);
}

#[tokio::test]
async fn an_adoption_through_another_server_invalidates_the_scan() {
    let mut fixture = Fixture::new().await;
    let (orphan, found) = (fixture.orphan().await, fixture.make("found", b"").await);
    fixture.discard(&[], true).await.unwrap();
    let first = fixture.meta.clone();
    fixture.restart().await;
    fixture.adopt(found, orphan).await.unwrap();
    fixture.meta = first;
    assert_eq!(fixture.discard(&[orphan], false).await.unwrap().in_use, 1);
    assert_eq!(fixture.read(found).await, [b'o'; CHUNK]);
}

#[tokio::test]
async fn other_generations_of_a_file_are_orphans() {
    let mut fixture = Fixture::new().await;
    let file = fixture.make("file", b"text").await;
    let id = fixture.own(file).await.0;
    let (next, later) = (fixture.store_orphan((id, 1)), fixture.store_orphan((id, 2)));
    assert_eq!(fixture.discard(&[(id, 0), later], true).await.unwrap().chunks, 1);
    assert_eq!(fixture.read(file).await, b"text");

    // The file must not run into the generation that another file has adopted.
    let found = fixture.make("found", b"").await;
    fixture.adopt(found, next).await.unwrap();
    fixture.truncate(file, 0).await.unwrap();
    fixture.write(file, 0, b"new").await.unwrap();
    assert_eq!(fixture.read(found).await, [b'o'; CHUNK]);
}

#[tokio::test]
async fn data_that_are_being_encoded_are_kept() {
    let mut fixture = Fixture::new().await;
    fixture.make("file", &[1; 4 * CHUNK]).await;
    let (meta, chains) = (fixture.meta.clone(), fixture.chains.clone());
    fixture.client.setxattr(&meta, ROOT, b"fs3.coding", b"2+1", 0).await.unwrap();
    meta.code_files(&*chains, Duration::from_secs(3600)).await.unwrap();
    chains.hangs.store(true, Relaxed);
    assert!(
        tokio::time::timeout(Duration::from_millis(50), meta.code_files(&*chains, Duration::ZERO))
            .await
            .is_err()
    );
    assert_eq!(fixture.discard(&fixture.stored(), true).await.unwrap().in_use, 2);
    assert_eq!((fixture.stored().len(), count(&*fixture.kv, b'O')), (2, 1));
}

#[tokio::test]
async fn only_orphans_are_adopted() {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    let (orphan, deleted) = (fixture.orphan().await, fixture.orphan().await);
    let [live, removed] = [fixture.make("live", b"text").await, fixture.make("removed", b"text").await];
    let (live, removed) = (fixture.own(live).await, fixture.own(removed).await);
    fixture.client.unlink(&meta, ROOT, b"removed", false).await.unwrap();
    let [one, two] = [fixture.make("one", b"").await, fixture.make("two", b"").await];
    fixture.discard(&[deleted], true).await.unwrap();
    for refused in [deleted, live, removed, (u64::MAX, 0)] {
        assert_eq!(kind(fixture.adopt(one, refused).await), ErrorKind::InvalidArgument, "{refused:?}");
    }
    fixture.adopt(one, orphan).await.unwrap();
    assert_eq!(kind(fixture.adopt(two, orphan).await), ErrorKind::InvalidArgument);
    meta.switch_off_orphan_check();
    fixture.adopt(two, live).await.unwrap();

    fixture.client = Client::new(2, 1, 1000);
    assert_eq!(kind(fixture.discard(&[orphan], true).await), ErrorKind::PermissionDenied);
    assert_eq!(kind(fixture.adopt(two, orphan).await), ErrorKind::PermissionDenied);
}

/// Fills the namespace with clones of an empty file.
async fn add_files(fixture: &mut Fixture, count: usize) {
    let empty = fixture.make("empty", b"").await;
    let names: Vec<String> = (0..count).map(|nth| nth.to_string()).collect();
    for names in names.chunks(500) {
        let originals: Vec<(u64, &str)> = names.iter().map(|name| (empty, name.as_str())).collect();
        fixture.clone(ROOT, &originals).await.unwrap();
    }
}

/// Each reading is a second later, as if the store were very slow.
#[derive(Default)]
struct SlowClock(AtomicU64);

impl Clock for SlowClock {
    fn tick(&self) -> u64 {
        self.0.fetch_add(1_000_000_000, Relaxed)
    }

    fn monotonic(&self) -> Nanos {
        Nanos(self.tick())
    }
}

#[tokio::test]
async fn a_long_scan_resumes_on_its_snapshot() {
    let mut fixture = Fixture::new().await;
    let best = fixture.make("best", b"").await;
    add_files(&mut fixture, 2100).await;
    let (orphan, latest) = (fixture.orphan().await, fixture.make("latest", &[7; CHUNK]).await);
    let candidates = [orphan, fixture.own(latest).await];
    let fast = fixture.meta.clone();
    let slow = fs3_meta::Meta::open(fixture.kv.clone(), Arc::new(SlowClock::default()), common::OPEN_ROOT);
    let slow = slow.await.unwrap();
    slow.set_chunk_store(fixture.chains.clone());
    fixture.meta = slow.clone();
    assert!(fixture.discard(&candidates, true).await.unwrap().pending);

    fixture.meta = fast;
    fixture.fill(best, latest).await;
    fixture.client.unlink(&fixture.meta.clone(), ROOT, b"latest", false).await.unwrap();
    fixture.meta = slow;
    assert!(fixture.discard(&candidates, true).await.unwrap().pending);
    let reply = fixture.discard(&candidates, true).await.unwrap();
    assert_eq!(reply, DiscardReply { pending: false, in_use: 1, chunks: 1 });
}
