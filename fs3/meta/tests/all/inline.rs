//! Inline data, and its move to chunks.

use crate::common::{Client, ROOT, call, garbage, kind, open, small, stored_small};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_store::{Kv, MemKv, Txn};
use firefly_types::{DataId, ErrorKind, Generation};
use fs3_meta::garbage::ChunkRemover;
use fs3_meta::limits::MAX_SMALL;
use fs3_meta::schema::FileLayout;
use fs3_meta::{Meta, MetaError};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

/// In-memory chunk storage, which can reject writes.
#[derive(Default)]
struct Chains {
    files: Mutex<BTreeMap<(u64, u32), Vec<u8>>>,
    failure: Mutex<Option<ErrorKind>>,
}

impl ChunkRemover for Chains {
    fn remove<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        _: &'a FileLayout,
    ) -> BoxFuture<'a, Result<u64, String>> {
        let removed = self.files.lock().unwrap().remove(&(data.0, generation.0));
        Box::pin(async move { Ok(removed.map_or(0, |_| 1)) })
    }

    fn cut<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        _: &'a FileLayout,
        length: u64,
    ) -> BoxFuture<'a, Result<(), firefly_types::WireError>> {
        if let Some(bytes) = self.files.lock().unwrap().get_mut(&(data.0, generation.0)) {
            bytes.truncate(length as usize);
        }
        Box::pin(async { Ok(()) })
    }

    fn write<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        _: &'a FileLayout,
        bytes: &'a [u8],
    ) -> BoxFuture<'a, Result<(), firefly_types::WireError>> {
        let failure = *self.failure.lock().unwrap();
        // A failed write may have stored part of its data.
        let some = if failure.is_some() { &bytes[..bytes.len() / 2] } else { bytes };
        let before = self.files.lock().unwrap().insert((data.0, generation.0), some.to_vec());
        assert!(before.is_none_or(|bytes| bytes.is_empty()), "there was something");
        Box::pin(async move {
            failure.map_or(Ok(()), |kind| Err(firefly_types::WireError::new(kind, "injected")))
        })
    }
}

/// A store that can be told to have disk space for metadata only.
#[derive(Default)]
struct Filling(MemKv, AtomicBool);

impl Kv for Filling {
    fn begin(&self) -> Txn {
        self.0.begin()
    }

    fn has_plenty(&self) -> bool {
        !self.1.load(Relaxed)
    }
}

struct Fixture {
    kv: Arc<Filling>,
    chains: Arc<Chains>,
    meta: Arc<Meta>,
    client: Client,
}

impl Fixture {
    async fn new() -> Self {
        let (kv, chains) = (Arc::new(Filling::default()), Arc::new(Chains::default()));
        let meta = open(kv.clone(), Arc::default()).await;
        meta.set_chunk_store(chains.clone());
        Self { kv, chains, meta, client: Client::root() }
    }

    async fn make(&mut self, name: &[u8]) -> (Inode, u64) {
        let request = CreateRequest {
            caller: self.client.next(),
            parent: ROOT,
            name: name.to_vec(),
            kind: InodeKind::File as i32,
            mode: 0o644,
            open_write: true,
            ..Default::default()
        };
        let reply: CreateReply = call(&self.meta, method::CREATE, &request).await.unwrap();
        (reply.inode.unwrap(), reply.session)
    }

    async fn sync(&mut self, inode_id: u64, data: &[u8]) -> Result<Inode, MetaError> {
        let small = Some(small(data));
        let request = SyncRequest { caller: self.client.next(), inode_id, small, ..Default::default() };
        Ok(call::<_, InodeReply>(&self.meta, method::SYNC, &request).await?.inode.unwrap())
    }

    async fn small(&mut self, name: &[u8], data: &[u8]) -> Inode {
        let (inode, session) = self.make(name).await;
        let request = CloseRequest {
            caller: self.client.next(),
            inode_id: inode.inode_id,
            session,
            small: Some(small(data)),
            ..Default::default()
        };
        call::<_, CloseReply>(&self.meta, method::CLOSE, &request).await.unwrap().inode.unwrap()
    }

    async fn look(&self, wanted: GetAttrRequest) -> Result<Inode, MetaError> {
        let request = GetAttrRequest { caller: self.client.same(), ..wanted };
        Ok(call::<_, InodeReply>(&self.meta, method::GET_ATTR, &request).await?.inode.unwrap())
    }

    fn on_chains(&self, inode: &Inode) -> Option<Vec<u8>> {
        self.chains.files.lock().unwrap().get(&(inode.data_id, inode.generation)).cloned()
    }
}

fn held(inode: Option<Inode>) -> Option<Vec<u8>> {
    inode?.small.map(|small| small.data)
}

#[tokio::test]
async fn inline_data_is_returned_with_the_inode() {
    let mut fixture = Fixture::new().await;
    let inode = fixture.small(b"a", b"text").await;
    assert_eq!((inode.length, inode.is_small, inode.small), (4, true, None));
    let (id, meta) = (inode.inode_id, fixture.meta.clone());
    let wanted = GetAttrRequest { inode_id: id, ..Default::default() };
    assert_eq!(held(Some(fixture.look(wanted.clone()).await.unwrap())), None, "for stat they are not read");
    let with = GetAttrRequest { with_small: true, ..wanted.clone() };
    assert_eq!(held(Some(fixture.look(with).await.unwrap())).unwrap(), b"text");
    let settled = GetAttrRequest { settled: true, ..wanted };
    assert_eq!(held(Some(fixture.look(settled).await.unwrap())).unwrap(), b"text");
    for (write, brief) in [(false, true), (false, false), (true, false)] {
        let caller = fixture.client.next();
        let request = OpenRequest { caller, inode_id: id, write, brief, ..Default::default() };
        let reply: OpenReply = call(&meta, method::OPEN, &request).await.unwrap();
        assert_eq!(held(reply.inode).unwrap(), b"text", "write {write}, brief {brief}");
        if brief {
            continue;
        }
        // A repeated reply omits the data, which would otherwise be stored twice.
        let again: OpenReply = call(&meta, method::OPEN, &request).await.unwrap();
        assert_eq!((again.session, held(again.inode)), (reply.session, None));
        fixture.client.close(&meta, id, reply.session, None).await.unwrap();
    }
    fixture.small(b"b", b"more").await;
    fixture.client.unlink(&meta, ROOT, b"b", false).await.unwrap();
    assert_eq!(stored_small(&*fixture.kv).len(), 2, "the removal has not waited for them");
    assert_eq!((meta.collect_small().await.unwrap(), meta.collect_small().await.unwrap()), (1, 0));
    assert_eq!(stored_small(&*fixture.kv), [(id, b"text".to_vec())].into());
    assert!(garbage(&*fixture.kv).is_empty(), "it had nothing on its chains");
}

#[tokio::test]
async fn growing_files_move_to_chunks_and_shrinking_ones_stay_inline() {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    let inode = fixture.small(b"a", b"some text").await;
    let id = inode.inode_id;
    let set = |length| SetAttrRequest { inode_id: id, length: Some(length), ..Default::default() };
    let cut = fixture.client.setattr(&meta, set(4)).await.unwrap();
    assert!(cut.is_small && cut.length == 4);
    assert_eq!(stored_small(&*fixture.kv)[&id], b"some");
    let longer = fixture.client.setattr(&meta, set(100)).await.unwrap();
    assert!(!longer.is_small && longer.has_holes && longer.length == 100);
    assert_eq!((fixture.on_chains(&inode).unwrap(), stored_small(&*fixture.kv).len()), (b"some".to_vec(), 0));
    assert_eq!(kind(fixture.sync(id, &[1; 200]).await), ErrorKind::Unsupported, "it is stored in chunks");

    let inode = fixture.small(b"b", b"text").await;
    let wanted = GetAttrRequest { inode_id: inode.inode_id, on_chains: true, ..Default::default() };
    let moved = fixture.look(wanted).await.unwrap();
    assert!(!moved.is_small && moved.length == 4 && moved.version > inode.version);
    assert_eq!(fixture.on_chains(&inode).unwrap(), b"text");

    // After a truncation to 0, the file can be inline again.
    let set = SetAttrRequest { inode_id: id, length: Some(0), ..Default::default() };
    fixture.client.setattr(&meta, set).await.unwrap();
    assert!(fixture.sync(id, b"new").await.unwrap().is_small);
}

#[tokio::test]
async fn a_failed_move_leaves_the_file_unchanged() {
    let mut fixture = Fixture::new().await;
    let inode = fixture.small(b"a", b"some text").await;
    let wanted = GetAttrRequest { inode_id: inode.inode_id, on_chains: true, ..Default::default() };
    // A mount retries only an outage.
    for failure in [ErrorKind::NoSpace, ErrorKind::Corrupt, ErrorKind::Unavailable] {
        *fixture.chains.failure.lock().unwrap() = Some(failure);
        assert_eq!(kind(fixture.look(wanted.clone()).await), failure);
    }
    assert_eq!(stored_small(&*fixture.kv)[&inode.inode_id], b"some text");
    // The partially written chunk stays invisible, even if the file is shorter by then.
    assert_eq!(fixture.on_chains(&inode).unwrap(), b"some");
    let set = SetAttrRequest { inode_id: inode.inode_id, length: Some(2), ..Default::default() };
    fixture.client.setattr(&fixture.meta.clone(), set).await.unwrap();
    *fixture.chains.failure.lock().unwrap() = None;
    fixture.look(wanted).await.unwrap();
    assert_eq!(fixture.on_chains(&inode).unwrap(), b"so");
}

#[tokio::test]
async fn a_nearly_full_store_accepts_no_new_inline_files() {
    let mut fixture = Fixture::new().await;
    let old = fixture.small(b"a", b"text").await.inode_id;
    let (new, _) = fixture.make(b"b").await;
    let watch = async |fixture: &Fixture| {
        let request = WatchRequest { caller: fixture.client.same(), ..Default::default() };
        call::<_, WatchReply>(&fixture.meta, method::WATCH, &request).await.unwrap().small_bytes
    };
    assert_eq!(watch(&fixture).await, MAX_SMALL as u32);
    fixture.kv.1.store(true, Relaxed);
    assert_eq!(watch(&fixture).await, 0);
    assert_eq!(kind(fixture.sync(new.inode_id, b"text").await), ErrorKind::Unsupported);
    assert!(fixture.sync(old, b"other text").await.unwrap().is_small, "this one is there already");
    fixture.kv.1.store(false, Relaxed);
    assert!(fixture.sync(new.inode_id, b"text").await.unwrap().is_small);
}

#[tokio::test]
async fn no_new_files_are_stored_inline_while_the_budget_is_spent() {
    let mut fixture = Fixture::new().await;
    fixture.meta.set_inline_budget(2500).await.unwrap();
    let mut files = Vec::new();
    for name in [b"a", b"b", b"c"] {
        files.push(fixture.small(name, &[7; 1000]).await.inode_id);
    }
    let (new, _) = fixture.make(b"d").await;
    assert_eq!(kind(fixture.sync(new.inode_id, b"text").await), ErrorKind::Unsupported);
    // The count after a restart agrees.
    fixture.meta = open(fixture.kv.clone(), Arc::default()).await;
    fixture.meta.set_inline_budget(2500).await.unwrap();
    assert_eq!(kind(fixture.sync(new.inode_id, b"text").await), ErrorKind::Unsupported);

    let truncate = SetAttrRequest { inode_id: files[0], length: Some(4), ..Default::default() };
    assert!(fixture.client.setattr(&fixture.meta.clone(), truncate).await.unwrap().is_small);
    fixture.meta.set_inline_budget(2500).await.unwrap();
    assert!(fixture.sync(new.inode_id, b"text").await.unwrap().is_small);
}

#[tokio::test]
async fn a_deferred_create_includes_its_inline_data() {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    let numbers = async |client: &Client| {
        let request = NumbersRequest { caller: client.same() };
        call::<_, NumbersReply>(&meta, method::NUMBERS, &request).await.unwrap()
    };
    let (some, others) = (numbers(&fixture.client).await, numbers(&fixture.client).await);
    assert!(some.inode_id + some.count <= others.inode_id && some.session + some.count <= others.session);
    let time = |seconds| Some(Time { seconds, nanos: 5 });
    let mut ask = async |name: &[u8], nth: u64, data: Option<&[u8]>| -> Result<Inode, MetaError> {
        let request = NewFileRequest {
            caller: fixture.client.next(),
            parent: ROOT,
            name: name.to_vec(),
            mode: 0o640,
            asked_mode: 0o666,
            inode_id: some.inode_id + nth,
            session: some.session + nth,
            chunk_bytes: 1 << 16,
            made: time(100),
            mtime: time(200),
            small: data.map(small),
            reserved: false,
            ..NewFileRequest::default()
        };
        Ok(call::<_, CreateReply>(&meta, method::NEW_FILE, &request).await?.inode.unwrap())
    };
    let made = ask(b"a", 0, Some(b"text")).await.unwrap();
    assert_eq!((made.inode_id, made.length, made.mode, made.is_small), (some.inode_id, 4, 0o640, true));
    assert_eq!(
        (made.btime, made.atime, made.mtime, made.ctime),
        (time(100), time(100), time(200), time(200))
    );
    assert!(made.data_id > 0 && made.layout.as_ref().unwrap().chunk_bytes == 1 << 16);
    let empty = ask(b"b", 1, None).await.unwrap();
    assert!(empty.length == 0 && !empty.is_small && empty.data_id != made.data_id);
    assert_eq!(kind(ask(b"a", 2, Some(b"other")).await), ErrorKind::AlreadyExists);
    assert_eq!(kind(ask(b"c", 0, None).await), ErrorKind::InvalidArgument, "the number is taken");
    assert_eq!(stored_small(&*fixture.kv), [(made.inode_id, b"text".to_vec())].into());
    let totals = fixture.client.statfs(&meta).await;
    assert_eq!((totals.inodes, totals.logical_bytes), (3, 4));
    // Its creator has it open, so it survives the unlink.
    fixture.client.unlink(&meta, ROOT, b"a", false).await.unwrap();
    meta.collect_small().await.unwrap();
    assert_eq!(stored_small(&*fixture.kv).len(), 1);
    fixture.client.close(&meta, made.inode_id, some.session, None).await.unwrap();
    meta.collect_small().await.unwrap();
    assert!(stored_small(&*fixture.kv).is_empty());
}

#[tokio::test]
async fn invalid_inline_data_is_rejected() {
    let mut fixture = Fixture::new().await;
    let id = fixture.small(b"a", b"text").await.inode_id;
    assert_eq!(kind(fixture.sync(id, b"").await), ErrorKind::InvalidArgument);
    assert_eq!(
        kind(fixture.sync(id, b"tex").await),
        ErrorKind::InvalidArgument,
        "only a truncation shortens a file"
    );
    assert_eq!(kind(fixture.sync(id, &[1; MAX_SMALL + 1]).await), ErrorKind::TooLarge);
    fixture.sync(id, &[1; MAX_SMALL]).await.unwrap();
    let damaged = Small { crc32c: 1, ..small(b"more text") };
    let caller = fixture.client.next();
    let request = SyncRequest { caller, inode_id: id, small: Some(damaged), ..Default::default() };
    let refused: Result<InodeReply, _> = call(&fixture.meta, method::SYNC, &request).await;
    assert_eq!(kind(refused), ErrorKind::Unavailable, "it is to be sent again");
}
