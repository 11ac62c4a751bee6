//! Clones: isolation between files that share data, and the release of their chunks.

use crate::common::{self, Client, HandClock, ROOT, call, count, kind, small, stored_small};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_store::{Kv, MemKv};
use firefly_types::{ChainId, DataId, ErrorKind, Generation, WireError};
use fs3_core::coding::{CODED, Coded};
use fs3_core::shares::{Data, Share, Shares, Span};
use fs3_meta::garbage::ChunkRemover;
use fs3_meta::layout::ClusterLayout;
use fs3_meta::schema::FileLayout;
use fs3_meta::{CodingPass, Meta, MetaError};
use futures::future::BoxFuture;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(crate) const CHUNK: usize = 4096;

/// In-memory storage, in which a copy can fail halfway.
#[derive(Default)]
pub(crate) struct Chains {
    pub(crate) chunks: Mutex<BTreeMap<(u64, u32, u32), Vec<u8>>>,
    pub(crate) fails: AtomicBool,
    pub(crate) hangs: AtomicBool,
}

impl Chains {
    fn keep(&self, keeps: impl Fn((u64, u32), u32) -> bool) -> u64 {
        let mut chunks = self.chunks.lock().unwrap();
        let before = chunks.len();
        chunks.retain(|(data, generation, index), _| keeps((*data, *generation), *index));
        (before - chunks.len()) as u64
    }
}

impl ChunkRemover for Chains {
    fn remove<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        _: &'a FileLayout,
    ) -> BoxFuture<'a, Result<u64, String>> {
        let removed = self.keep(|of, _| of != (data.0, generation.0));
        Box::pin(async move { Ok(removed) })
    }

    fn cut<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        _: &'a FileLayout,
        length: u64,
    ) -> BoxFuture<'a, Result<(), WireError>> {
        let (of, last) = ((data.0, generation.0), (length as usize / CHUNK) as u32);
        self.keep(|data, index| data != of || index <= last);
        if let Some(chunk) = self.chunks.lock().unwrap().get_mut(&(of.0, of.1, last)) {
            chunk.truncate(length as usize % CHUNK);
        }
        Box::pin(async { Ok(()) })
    }

    fn copy<'a>(
        &'a self,
        from: &'a Share,
        _: Option<&'a Arc<Coded>>,
        to: Data,
        _: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), WireError>> {
        let fails = self.fails.swap(false, Relaxed);
        let mut chunks = self.chunks.lock().unwrap();
        for index in from.span.0..=from.span.1 {
            let key = |(data, generation): Data| (data.0, generation.0, index);
            if let Some(chunk) = chunks.get(&key(from.data)).cloned() {
                chunks.insert(key(to), chunk);
            }
            if fails {
                let full = WireError::new(ErrorKind::NoSpace, "the disk is full");
                return Box::pin(async { Err(full) });
            }
        }
        Box::pin(async { Ok(()) })
    }

    /// Parity chunks are empty here. Other tests cover reconstruction.
    fn encode<'a>(
        &'a self,
        from: &'a Shares,
        _holes: &'a fs3_core::sparse::HoleMap,
        _: &'a FileLayout,
        to: DataId,
        coded: &'a Coded,
        _slot: tokio::sync::SemaphorePermit<'a>,
    ) -> BoxFuture<'a, Result<(), String>> {
        let mut chunks = self.chunks.lock().unwrap();
        let places =
            (0..coded.scheme().width()).flat_map(|place| coded.stripes().map(move |stripe| (stripe, place)));
        for (stripe, place) in places {
            let shard = coded.shard(stripe, place);
            let data = from.find(shard.index).filter(|_| place < coded.scheme().data() as usize);
            let chunk = data.and_then(|(data, of)| chunks.get(&(data.0, of.0, shard.index)).cloned());
            if shard.bytes > 0 {
                chunks.insert((to.0, CODED.0, shard.index), chunk.unwrap_or_default());
            }
        }
        if self.hangs.load(Relaxed) {
            return Box::pin(std::future::pending());
        }
        let done = if self.fails.swap(false, Relaxed) { Err("the disk is full".into()) } else { Ok(()) };
        Box::pin(async { done })
    }

    fn remove_some<'a>(
        &'a self,
        (data, generation): Data,
        span: Span,
        _: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), String>> {
        self.keep(|of, index| of != (data.0, generation.0) || !(span.0..=span.1).contains(&index));
        Box::pin(async { Ok(()) })
    }

    fn write<'a>(
        &'a self,
        _: DataId,
        _: Generation,
        _: &'a FileLayout,
        _: &'a [u8],
    ) -> BoxFuture<'a, Result<(), WireError>> {
        unreachable!("no small file moves here")
    }
}

pub(crate) struct Fixture {
    pub(crate) kv: Arc<MemKv>,
    pub(crate) clock: Arc<HandClock>,
    pub(crate) chains: Arc<Chains>,
    pub(crate) meta: Arc<Meta>,
    pub(crate) client: Client,
}

impl Fixture {
    pub(crate) async fn new() -> Self {
        let (kv, clock, chains) = (Arc::new(MemKv::new()), Arc::default(), Arc::default());
        let meta = start(&kv, &clock, &chains).await;
        Self { kv, clock, chains, meta, client: Client::root() }
    }

    pub(crate) async fn restart(&mut self) {
        self.meta = start(&self.kv, &self.clock, &self.chains).await;
        self.clock.let_readers_end();
    }

    pub(crate) async fn get_attr(&self, inode_id: u64, own: Option<Chunks>) -> Result<Inode, MetaError> {
        let (caller, read_only) = (self.client.same(), own.is_none());
        let request =
            GetAttrRequest { caller, inode_id, settled: true, read_only, own, ..Default::default() };
        Ok(call::<_, InodeReply>(&self.meta, method::GET_ATTR, &request).await?.inode.unwrap())
    }

    pub(crate) async fn clone(
        &mut self,
        parent: u64,
        originals: &[(u64, &str)],
    ) -> Result<Vec<u64>, MetaError> {
        let original =
            |(inode_id, name): &(u64, &str)| Original { inode_id: *inode_id, name: (*name).into() };
        let originals = originals.iter().map(original).collect();
        let request = CloneRequest { caller: self.client.next(), parent, originals };
        Ok(call::<_, CloneReply>(&self.meta, method::CLONE, &request).await?.inode_ids)
    }

    pub(crate) async fn make(&mut self, name: &str, bytes: &[u8]) -> u64 {
        let made = self.client.create(&self.meta, ROOT, name.as_bytes()).await.unwrap();
        let id = made.inode.unwrap().inode_id;
        if !bytes.is_empty() {
            self.write(id, 0, bytes).await.unwrap();
        }
        id
    }

    /// Writes as a client does.
    pub(crate) async fn write(&mut self, id: u64, at: usize, bytes: &[u8]) -> Result<(), MetaError> {
        let end = at + bytes.len();
        let (first, last) = ((at / CHUNK) as u32, ((end - 1) / CHUNK) as u32);
        let own = Chunks { first, last, empty: false };
        let inode = self.get_attr(id, Some(own)).await?;
        for (nth, byte) in bytes.iter().enumerate() {
            let (index, place) = ((at + nth) / CHUNK, (at + nth) % CHUNK);
            let mut chunks = self.chains.chunks.lock().unwrap();
            let chunk = chunks.entry((inode.data_id, inode.generation, index as u32)).or_default();
            chunk.resize(chunk.len().max(place + 1), 0);
            chunk[place] = *byte;
        }
        let (caller, length) = (self.client.next(), Some(end as u64));
        let filled = Some(ByteRanges { bounds: vec![at as u64, end as u64] });
        let request = SyncRequest { caller, inode_id: id, length, filled, ..Default::default() };
        call::<_, InodeReply>(&self.meta, method::SYNC, &request).await.map(drop)
    }

    pub(crate) async fn read(&self, id: u64) -> Vec<u8> {
        let inode = self.get_attr(id, None).await.unwrap();
        let (mut bytes, chunks) = (vec![0; inode.length as usize], self.chains.chunks.lock().unwrap());
        for (index, part) in bytes.chunks_mut(CHUNK).enumerate() {
            let index = index as u32;
            let share = inode.shares.iter().find(|share| (share.first..=share.last).contains(&index));
            let own = (inode.data_id, inode.generation);
            let data = share.map_or(own, |share| (share.data_id, share.generation));
            if let Some(chunk) = chunks.get(&(data.0, data.1, index)) {
                let len = chunk.len().min(part.len());
                part[..len].copy_from_slice(&chunk[..len]);
            }
        }
        bytes
    }

    pub(crate) async fn truncate(&mut self, inode_id: u64, length: u64) -> Result<(), MetaError> {
        let request = SetAttrRequest { inode_id, length: Some(length), ..Default::default() };
        self.client.setattr(&self.meta, request).await.map(drop)
    }

    pub(crate) async fn work(&self) {
        let chains = &*self.chains;
        self.meta.delete_condemned().await.unwrap();
        self.meta.remove_dropped(chains, Duration::ZERO).await.unwrap();
        self.meta.collect_garbage(chains, Duration::ZERO).await.unwrap();
    }

    /// The data ids that files refer to, or that are being deleted or encoded.
    async fn known(&self) -> BTreeSet<u64> {
        let mut known: BTreeSet<u64> = common::garbage(&*self.kv).iter().map(|(data, _)| *data).collect();
        for inode in self.listed_files(0).await.into_iter().filter_map(|file| file.inode) {
            known.extend(inode.shares.iter().map(|share| share.data_id).chain([inode.data_id]));
        }
        let (from, to) = fs3_meta::schema::keys::all_coded();
        let coded = self.kv.begin().range(&from, &to, 60_000).unwrap();
        known.extend(coded.iter().map(|(key, _)| fs3_meta::schema::keys::coded_data(key).unwrap().0));
        known
    }

    /// Encodes all eligible files with the scheme 2+1.
    pub(crate) async fn code(&mut self) -> CodingPass {
        let meta = self.meta.clone();
        self.client.setxattr(&meta, ROOT, b"fs3.coding", b"2+1", 0).await.unwrap();
        // The first pass queues the files.
        meta.code_files(&*self.chains, Duration::ZERO).await.unwrap();
        meta.code_files(&*self.chains, Duration::ZERO).await.unwrap()
    }

    /// Whether no chunk or record of deleted files remains.
    pub(crate) fn is_empty(&self) -> bool {
        let left = b"GHYO".map(|tag| count(&*self.kv, tag));
        left == [0; 4] && self.chains.chunks.lock().unwrap().is_empty()
    }
}

pub(crate) async fn start(
    kv: &Arc<impl firefly_store::Kv>,
    clock: &Arc<HandClock>,
    chains: &Arc<Chains>,
) -> Arc<Meta> {
    let meta = common::open(kv.clone(), clock.clone()).await;
    let groups = [[3, 4, 5], [6, 7, 8]].map(|chains| chains.map(ChainId).to_vec());
    meta.set_layout(ClusterLayout {
        chunk_bytes: CHUNK as u32,
        stripe_chains: vec![1, 2],
        copies: 2,
        groups: (1..).zip(groups).map(|(group, chains)| (("2+1".parse().unwrap(), group), chains)).collect(),
        ..ClusterLayout::default()
    });
    meta.set_chunk_store(chains.clone());
    meta
}

#[tokio::test]
async fn a_clone_and_its_original_are_independent() {
    let mut fixture = Fixture::new().await;
    let text = vec![b'a'; 3 * CHUNK + 5];
    let one = fixture.make("one", &text).await;
    let stored = fixture.chains.chunks.lock().unwrap().len();
    let two = fixture.clone(ROOT, &[(one, "two")]).await.unwrap()[0];
    assert_eq!((fixture.read(one).await, fixture.read(two).await), (text.clone(), text.clone()));
    assert_eq!(fixture.chains.chunks.lock().unwrap().len(), stored, "nothing was copied");

    fixture.write(two, CHUNK + 7, b"two").await.unwrap();
    assert_eq!(fixture.read(one).await, text);
    assert_eq!(fixture.chains.chunks.lock().unwrap().len(), stored + 1, "one chunk was");
    fixture.write(one, 3 * CHUNK + 5, b"more").await.unwrap();
    assert_eq!(fixture.read(one).await, [&text[..], b"more"].concat());
    assert_eq!(fixture.read(two).await.len(), text.len());

    // Truncated bytes do not reappear.
    fixture.truncate(one, CHUNK as u64 + 3).await.unwrap();
    fixture.truncate(one, 3 * CHUNK as u64).await.unwrap();
    let mut cut = text[..CHUNK + 3].to_vec();
    cut.resize(3 * CHUNK, 0);
    assert_eq!(fixture.read(one).await, cut);
    let mut other = text.clone();
    other[CHUNK + 7..CHUNK + 10].copy_from_slice(b"two");
    assert_eq!(fixture.read(two).await, other);

    fixture.client.unlink(&fixture.meta.clone(), ROOT, b"one", false).await.unwrap();
    fixture.work().await;
    assert_eq!(fixture.read(two).await, other);
    assert_eq!(fixture.chains.chunks.lock().unwrap().len(), 4, "what only the other one needed is gone");
    fixture.client.unlink(&fixture.meta.clone(), ROOT, b"two", false).await.unwrap();
    fixture.work().await;
    assert!(fixture.is_empty());
}

/// Files are written, cloned, encoded, truncated and deleted at random. Copies fail halfway, and the server
/// restarts occasionally.
#[tokio::test]
async fn random_operations_keep_contents_and_leak_no_chunks() {
    for seed in 0..40 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut fixture = Fixture::new().await;
        // Name, inode and content.
        let mut files: Vec<(String, u64, Vec<u8>)> = Vec::new();
        for nth in 0..150 {
            let name = format!("f{nth}");
            let which = if files.is_empty() { 0 } else { rng.random_range(0..files.len()) };
            match rng.random_range(0..20) {
                _ if files.is_empty() => {
                    let bytes = vec![b'0'; rng.random_range(0..6 * CHUNK)];
                    let id = fixture.make(&name, &bytes).await;
                    files.push((name, id, bytes));
                }
                0..5 if files.len() < 8 => {
                    let (_, id, bytes) = files[which].clone();
                    let copy = fixture.clone(ROOT, &[(id, &name)]).await.unwrap()[0];
                    files.push((name, copy, bytes));
                }
                0..13 => {
                    let (_, id, bytes) = &mut files[which];
                    let at = rng.random_range(0..=bytes.len() + CHUNK);
                    let new = vec![nth as u8; [3, 3, 3, CHUNK, 2 * CHUNK][rng.random_range(0..5)]];
                    if rng.random_bool(0.1) {
                        fixture.chains.fails.store(true, Relaxed);
                    }
                    let mut written = fixture.write(*id, at, &new).await;
                    if written.is_err() {
                        assert_eq!(kind(written), ErrorKind::NoSpace);
                        written = fixture.write(*id, at, &new).await;
                    }
                    written.unwrap();
                    fixture.chains.fails.store(false, Relaxed);
                    bytes.resize(bytes.len().max(at + new.len()), 0);
                    bytes[at..at + new.len()].copy_from_slice(&new);
                }
                13..15 => {
                    let (_, id, bytes) = &mut files[which];
                    let length = rng.random_range(0..=bytes.len() + CHUNK);
                    fixture.truncate(*id, length as u64).await.unwrap();
                    bytes.resize(length, 0);
                }
                15 => {
                    let (_, id, bytes) = &mut files[which];
                    let first = rng.random_range(0..6);
                    let holes = Chunks { first, last: first + 1, empty: true };
                    let inode = fixture.get_attr(*id, Some(holes)).await.unwrap();
                    // The client then removes the chunks.
                    let of = (inode.data_id, inode.generation);
                    fixture.chains.keep(|data, index| data != of || !(first..first + 2).contains(&index));
                    let (from, to) = (first as usize * CHUNK, (first as usize + 2) * CHUNK);
                    let end = bytes.len().min(to);
                    bytes.get_mut(from..end).unwrap_or_default().fill(0);
                }
                16 => {
                    let (name, ..) = files.swap_remove(which);
                    let meta = fixture.meta.clone();
                    fixture.client.unlink(&meta, ROOT, name.as_bytes(), false).await.unwrap();
                }
                17 => fixture.restart().await,
                18 => drop(fixture.code().await),
                _ => fixture.work().await,
            }
            let (known, chains) = (fixture.known().await, fixture.chains.clone());
            let is_known = chains.chunks.lock().unwrap().keys().all(|(data, ..)| known.contains(data));
            assert!(is_known, "seed {seed}, step {nth}: live data could be mistaken for orphans");
            for (name, id, bytes) in &files {
                assert!(
                    fixture.read(*id).await == *bytes,
                    "seed {seed}, step {nth}: {name} has wrong contents"
                );
            }
        }
        for (name, ..) in files {
            fixture.client.unlink(&fixture.meta.clone(), ROOT, name.as_bytes(), false).await.unwrap();
        }
        fixture.work().await;
        assert!(fixture.is_empty(), "seed {seed}: {:?}", fixture.chains.chunks.lock().unwrap().keys());
    }
}

#[tokio::test]
async fn a_clone_has_the_attributes_of_its_original() {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    let dir = fixture.client.mkdir(&meta, ROOT, b"dir").await.unwrap();
    let file = fixture.make("file", b"text").await;
    fixture.client.setxattr(&meta, file, b"user.note", b"of root", 0).await.unwrap();
    let change = SetAttrRequest {
        inode_id: file,
        mode: Some(0o4755),
        uid: Some(7),
        gid: Some(8),
        mtime: Some(Time { seconds: 5, nanos: 6 }),
        ..Default::default()
    };
    // A change of owner clears the set-user-id bit.
    fixture.client.setattr(&meta, SetAttrRequest { mode: None, ..change.clone() }).await.unwrap();
    fixture.client.setattr(&meta, SetAttrRequest { uid: None, gid: None, ..change }).await.unwrap();
    let before = fixture.client.statfs(&meta).await;
    let copies = fixture.clone(dir, &[(file, "a"), (dir, "b"), (12_345, "c")]).await.unwrap();
    assert_eq!(copies[2], 0, "there is no such inode");
    let copy = fixture.client.getattr(&meta, copies[0]).await.unwrap();
    let told = |inode: &Inode| (inode.mode, inode.uid, inode.gid, inode.mtime, inode.length, inode.nlink);
    assert_eq!(told(&copy), (0o4755, 7, 8, Some(Time { seconds: 5, nanos: 6 }), 4, 1));
    assert_eq!(fixture.client.getxattr(&meta, copies[0], b"user.note").await.unwrap(), b"of root");
    let inner = fixture.client.getattr(&meta, copies[1]).await.unwrap();
    assert_eq!((inner.kind(), inner.parent, inner.nlink), (InodeKind::Directory, dir, 2));
    assert_eq!(fixture.client.getattr(&meta, dir).await.unwrap().nlink, 3);
    let after = fixture.client.statfs(&meta).await;
    assert_eq!((after.inodes, after.logical_bytes), (before.inodes + 2, before.logical_bytes + 4));

    // Another user's clone belongs to that user.
    let mut user = Client::new(2, 1, 1000);
    std::mem::swap(&mut user, &mut fixture.client);
    let copy = fixture.clone(ROOT, &[(file, "theirs")]).await.unwrap()[0];
    let copy = fixture.client.getattr(&meta, copy).await.unwrap();
    assert_eq!((copy.mode, copy.uid, copy.gid), (0o755, 1000, 1000));
}

#[tokio::test]
async fn a_clone_gives_the_rights_of_a_group_to_no_other_group() {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    let inode_id = fixture.make("file", b"text").await;
    let change =
        SetAttrRequest { inode_id, mode: Some(0o660), uid: Some(7), gid: Some(8), ..Default::default() };
    fixture.client.setattr(&meta, change).await.unwrap();
    for (id, uid, groups, expected) in [(2, 1000, vec![8], (0o660, 8)), (3, 7, vec![], (0o600, 7))] {
        fixture.client = Client::new(id, 1, uid);
        fixture.client.caller.groups = groups;
        let copy = fixture.clone(ROOT, &[(inode_id, &uid.to_string())]).await.unwrap()[0];
        let copy = fixture.client.getattr(&meta, copy).await.unwrap();
        assert_eq!((copy.mode, copy.gid), expected);
    }
}

#[tokio::test]
async fn inline_data_is_copied() {
    let mut fixture = Fixture::new().await;
    let id = fixture.make("a", b"").await;
    let caller = fixture.client.next();
    let request = SyncRequest { caller, inode_id: id, small: Some(small(b"text")), ..Default::default() };
    call::<_, InodeReply>(&fixture.meta, method::SYNC, &request).await.unwrap();
    let copy = fixture.clone(ROOT, &[(id, "b")]).await.unwrap()[0];
    assert_eq!(stored_small(&*fixture.kv), [(id, b"text".to_vec()), (copy, b"text".to_vec())].into());
}

#[tokio::test]
async fn invalid_clones_are_rejected() {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    let file = fixture.make("file", &[1; 2 * CHUNK]).await;
    assert_eq!(kind(fixture.clone(ROOT, &[(file, "file")]).await), ErrorKind::AlreadyExists);
    assert_eq!(kind(fixture.clone(file, &[(file, "a")]).await), ErrorKind::NotDirectory);
    assert_eq!(kind(fixture.clone(ROOT, &[(file, "..")]).await), ErrorKind::InvalidArgument);
    assert_eq!(kind(fixture.clone(ROOT, &vec![(file, "a"); 1025]).await), ErrorKind::TooLarge);
    let private = SetAttrRequest { inode_id: file, mode: Some(0o600), ..Default::default() };
    fixture.client.setattr(&meta, private).await.unwrap();
    let mut user = Client::new(2, 1, 1000);
    std::mem::swap(&mut user, &mut fixture.client);
    assert_eq!(kind(fixture.clone(ROOT, &[(file, "a")]).await), ErrorKind::AccessDenied);
    std::mem::swap(&mut user, &mut fixture.client);
    fixture.clone(ROOT, &[(file, "a")]).await.unwrap();
}

#[tokio::test]
async fn ranges_are_cloned_in_steps() {
    let mut fixture = Fixture::new().await;
    let text: Vec<u8> = (0..4 * CHUNK + 9).map(|n| (n / 100) as u8).collect();
    let (from, to) = (fixture.make("from", &text).await, fixture.make("to", b"").await);
    let fill = async |fixture: &mut Fixture, at: usize, length: usize| {
        let (caller, at, length) = (fixture.client.next(), at as u64, length as u64);
        let request = FillRequest { caller, inode_id: to, from, at, length };
        Ok::<_, MetaError>(
            call::<_, InodeReply>(&fixture.meta, method::FILL, &request).await?.inode.unwrap().length,
        )
    };
    assert_eq!(kind(fill(&mut fixture, CHUNK, CHUNK).await), ErrorKind::Unsupported, "it does not end there");
    assert_eq!(kind(fill(&mut fixture, 0, CHUNK - 1).await), ErrorKind::Unsupported, "no complete chunk");
    assert_eq!(fill(&mut fixture, 0, 2 * CHUNK + 5).await.unwrap(), 2 * CHUNK as u64);
    assert_eq!(fixture.read(to).await, text[..2 * CHUNK]);
    assert_eq!(fill(&mut fixture, 2 * CHUNK, usize::MAX).await.unwrap(), text.len() as u64);
    assert_eq!(fixture.read(to).await, text);
    assert_eq!(fixture.get_attr(to, None).await.unwrap().shares.len(), 1);
    fixture.write(from, 0, b"other").await.unwrap();
    assert_eq!(fixture.read(to).await, text);
}
