//! Lease recalls: a client's cached state is invalidated before another client's change commits.

use crate::common::OPEN_ROOT;
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_store::MemKv;
use firefly_types::costs::Costs;
use fs3_core::leases::LIVENESS_TIMEOUT;
use fs3_meta::clock::WallClock;
use fs3_meta::layout::ClusterLayout;
use fs3_meta::{Meta, MetaError};
use prost::Message;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// A client that acknowledges and records its recalls.
struct Client {
    id: u64,
    meta: Arc<Meta>,
    sequence: AtomicU64,
    recalls: Arc<Mutex<Vec<Recall>>>,
    /// It keeps polling, but acknowledges nothing.
    is_stalled: Arc<AtomicBool>,
    watcher: AbortHandle,
}

async fn call<R: Message + Default>(
    meta: &Meta,
    number: u16,
    request: &impl Message,
) -> Result<R, MetaError> {
    Ok(R::decode(meta.handle(number, &request.encode_to_vec()).await?.as_slice()).unwrap())
}

fn caller(id: u64, sequence: u64) -> Option<Caller> {
    Some(Caller {
        client_id: id,
        session_epoch: 1,
        channel: 1,
        sequence,
        ..firefly_proto::meta_compat::caller()
    })
}

impl Client {
    async fn start(meta: &Arc<Meta>, id: u64) -> Self {
        let recalls = Arc::new(Mutex::new(Vec::new()));
        let first: WatchReply =
            call(meta, method::WATCH, &WatchRequest { caller: caller(id, 0), ..Default::default() })
                .await
                .unwrap();
        let (recalled, server, instance) = (recalls.clone(), meta.clone(), first.instance);
        let is_stalled = Arc::new(AtomicBool::new(false));
        let skips_replies = is_stalled.clone();
        let watcher = tokio::spawn(async move {
            let mut received = instance;
            loop {
                let request =
                    WatchRequest { caller: caller(id, 0), received, instance, ..Default::default() };
                let reply: WatchReply = call(&server, method::WATCH, &request).await.unwrap();
                let ids: Vec<u64> = reply.recalls.iter().map(|recall| recall.id).collect();
                received = received.max(ids.iter().copied().max().unwrap_or(0));
                recalled.lock().unwrap().extend(reply.recalls);
                if skips_replies.load(Ordering::Relaxed) {
                    continue;
                }
                let done = RecalledRequest { open: Vec::new(), caller: caller(id, 0), ids };
                let _: RecalledReply = call(&server, method::RECALLED, &done).await.unwrap();
            }
        });
        Self {
            id,
            meta: meta.clone(),
            sequence: AtomicU64::new(1),
            recalls,
            is_stalled,
            watcher: watcher.abort_handle(),
        }
    }

    fn next(&self) -> Option<Caller> {
        caller(self.id, self.sequence.fetch_add(1, Ordering::Relaxed))
    }

    async fn create(&self, name: &str, open_write: bool) -> CreateReply {
        let (kind, name) = (InodeKind::File.into(), name.into());
        let request = CreateRequest {
            caller: self.next(),
            parent: 1,
            name,
            kind,
            mode: 0o644,
            open_write,
            ..Default::default()
        };
        call(&self.meta, method::CREATE, &request).await.unwrap()
    }

    async fn lookup(&self, name: &str) -> Result<Inode, MetaError> {
        let request = LookupRequest { caller: caller(self.id, 0), parent: 1, name: name.into() };
        Ok(call::<InodeReply>(&self.meta, method::LOOKUP, &request).await?.inode.unwrap())
    }

    async fn open(&self, inode_id: u64, write: bool, truncate: bool) -> Result<OpenReply, MetaError> {
        let request = OpenRequest { caller: self.next(), inode_id, write, truncate, ..Default::default() };
        call(&self.meta, method::OPEN, &request).await
    }

    async fn sync(&self, inode_id: u64, length: u64, release: bool) -> Result<InodeReply, MetaError> {
        let (length, truncate_version) = (Some(length), Some(0));
        let request = SyncRequest {
            caller: self.next(),
            inode_id,
            length,
            truncate_version,
            release,
            hold_serial: 1,
            ..Default::default()
        };
        call(&self.meta, method::SYNC, &request).await
    }

    async fn unlink(&self, name: &str) {
        let request = UnlinkRequest { caller: self.next(), parent: 1, name: name.into(), directory: false };
        let _: UnlinkReply = call(&self.meta, method::UNLINK, &request).await.unwrap();
    }

    async fn link(&self, inode_id: u64, name: &str) {
        let request = LinkRequest { caller: self.next(), inode_id, parent: 1, name: name.into() };
        let _: InodeReply = call(&self.meta, method::LINK, &request).await.unwrap();
    }

    async fn rename(&self, name: &str, new_name: &str) {
        let (name, new_name) = (name.into(), new_name.into());
        let request = RenameRequest {
            caller: self.next(),
            parent: 1,
            name,
            new_parent: 1,
            new_name,
            ..Default::default()
        };
        let _: RenameReply = call(&self.meta, method::RENAME, &request).await.unwrap();
    }

    fn take_recalls(&self) -> Vec<Recall> {
        std::mem::take(&mut self.recalls.lock().unwrap())
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

async fn server() -> Arc<Meta> {
    server_on(Arc::new(MemKv::new())).await
}

async fn server_on(kv: Arc<MemKv>) -> Arc<Meta> {
    let meta = Meta::open(kv, Arc::new(WallClock::default()), OPEN_ROOT).await.unwrap();
    meta.set_layout(ClusterLayout {
        chunk_bytes: 1 << 20,
        stripe_chains: vec![1, 2, 3],
        ..Default::default()
    });
    meta
}

/// Longer than the time for which a change blocks new leases.
const QUIET: Duration = Duration::from_millis(3100);

#[tokio::test]
async fn leases_are_recalled_before_a_change_returns() {
    let meta = server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    let file = a.create("f", false).await.inode.unwrap();
    assert!(file.lease_ms > 0, "its creator gets a lease");
    assert_eq!(b.lookup("f").await.unwrap().lease_ms, 0, "it has just been changed elsewhere");
    tokio::time::sleep(QUIET).await;
    assert!(b.lookup("f").await.unwrap().lease_ms > 0 && a.lookup("f").await.unwrap().lease_ms > 0);
    a.unlink("f").await;
    let recalled = b.take_recalls();
    let recall =
        recalled.iter().find(|recall| recall.inode_id == file.inode_id).expect("b had a lease on it");
    assert_eq!(recall.names, [Name { parent: 1, name: b"f".to_vec() }]);
    assert!(a.take_recalls().iter().all(|recall| recall.inode_id != file.inode_id), "a did it itself");
    b.lookup("f").await.unwrap_err();
}

#[tokio::test]
async fn a_name_is_recalled_even_after_the_attributes_were() {
    let meta = server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    let file = a.create("f", false).await.inode.unwrap().inode_id;
    tokio::time::sleep(QUIET).await;
    assert!(b.lookup("f").await.unwrap().lease_ms > 0);
    let names = |recalled: Vec<Recall>| -> Vec<Vec<u8>> {
        let of_file = recalled.into_iter().filter(|recall| recall.inode_id == file);
        of_file.flat_map(|recall| recall.names).map(|name| name.name).collect()
    };
    a.link(file, "g").await;
    let recalled = b.take_recalls();
    assert!(
        recalled.iter().any(|recall| recall.inode_id == file),
        "its link count has changed: {recalled:?}"
    );
    assert!(names(recalled).is_empty(), "f still leads to it");
    a.rename("f", "h").await;
    assert_eq!(names(b.take_recalls()), [b"f"]);
}

#[tokio::test]
async fn a_replaced_file_can_be_opened_after_a_recent_lookup() {
    let meta = server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    for (name, is_found) in [("unseen", false), ("seen", true)] {
        let old = a.create(name, false).await.inode.unwrap().inode_id;
        a.create("new", false).await;
        if is_found {
            assert_eq!(b.lookup(name).await.unwrap().inode_id, old);
        }
        a.rename("new", name).await;
        assert_eq!(b.open(old, false, false).await.is_ok(), is_found, "{name}");
    }
}

#[tokio::test]
async fn recalls_arrive_after_a_server_whose_clock_was_ahead() {
    let meta = server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    let file = b.create("f", false).await.inode.unwrap().inode_id;
    b.watcher.abort();
    let (instance, received) = (u64::MAX / 2, u64::MAX / 2);
    let mut known = WatchRequest { caller: caller(b.id, 0), instance, received, ..Default::default() };
    let recalled = async {
        loop {
            let reply: WatchReply = call(&meta, method::WATCH, &known).await.unwrap();
            if let Some(recall) = reply.recalls.first() {
                return recall.inode_id;
            }
            (known.instance, known.received) = (reply.instance, known.received.min(reply.instance));
        }
    };
    let recalled = tokio::time::timeout(Duration::from_secs(20), recalled);
    let (recalled, ()) = tokio::join!(recalled, a.unlink("f"));
    assert_eq!(recalled, Ok(file));
}

#[tokio::test]
async fn a_single_client_gets_no_recalls() {
    let meta = server().await;
    let a = Client::start(&meta, 1).await;
    let file = a.create("f", true).await.inode.unwrap().inode_id;
    for length in 1..20 {
        assert!(a.sync(file, length, false).await.unwrap().inode.unwrap().lease_ms > 0);
        assert!(a.lookup("f").await.unwrap().lease_ms > 0);
    }
    a.open(file, true, false).await.unwrap();
    a.unlink("f").await;
    assert_eq!(a.take_recalls(), []);
}

#[tokio::test]
async fn a_lookup_flushes_the_writer_on_another_client() {
    let meta = server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    let file = a.create("f", true).await.inode.unwrap().inode_id;
    assert_eq!(b.lookup("f").await.unwrap().lease_ms, 0, "a may write at any time");
    let recalled = a.take_recalls();
    assert!(recalled.len() == 1 && recalled[0].look && recalled[0].inode_id == file, "{recalled:?}");
    // With a second writer, a must write through to storage from now on.
    assert_eq!(b.open(file, true, false).await.unwrap().inode.unwrap().lease_ms, 0);
    let recalled = a.take_recalls();
    assert!(recalled.iter().any(|recall| !recall.look && recall.inode_id == file), "{recalled:?}");
    assert_eq!(a.lookup("f").await.unwrap().lease_ms, 0);
}

#[tokio::test]
async fn a_delegation_is_recalled_before_other_clients_read_or_change() {
    let meta = server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    for name in ["x", "y", "z"] {
        a.create(name, false).await;
    }
    let hold = HoldNamesRequest { caller: a.next(), inode_id: 1, prefetch: Vec::new() };
    let held: HoldNamesReply = call(&meta, method::HOLD_NAMES, &hold).await.unwrap();
    assert!(held.wait_ms > 0, "b may still have cached entries");
    let remove = async |name: &str| {
        let unlink = UnlinkRequest { caller: a.next(), parent: 1, name: name.into(), directory: false };
        let steps = vec![crate::common::node::step(method::UNLINK, &unlink, 1, held.session)];
        call::<BatchReply>(&meta, method::BATCH, &BatchRequest { caller: a.next(), steps }).await
    };
    remove("x").await.unwrap();
    b.lookup("x").await.unwrap_err();
    a.take_recalls();
    let wanted = |recalled: &[Recall], look| recalled.iter().any(|r| r.inode_id == 1 && r.look == look);
    assert_eq!(b.lookup("y").await.unwrap().lease_ms, 0, "a may remove it at any time");
    let recalled = a.take_recalls();
    assert!(wanted(&recalled, true) && !wanted(&recalled, false), "{recalled:?}");
    b.create("x", false).await;
    assert!(wanted(&a.take_recalls(), false), "only a knows whether it exists");

    // Others proceed without an unresponsive client, and its deferred operations become invalid.
    a.watcher.abort();
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(6) {
        let _ = b.lookup("y").await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    b.unlink("y").await;
    b.create("y", false).await;
    assert_eq!(remove("y").await.unwrap_err().kind(), firefly_types::ErrorKind::PermissionDenied);
    b.lookup("y").await.unwrap();
}

#[tokio::test]
async fn a_change_of_the_default_acl_recalls_the_delegation() {
    let meta = server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    let hold = HoldNamesRequest { caller: a.next(), inode_id: 1, prefetch: Vec::new() };
    let _: HoldNamesReply = call(&meta, method::HOLD_NAMES, &hold).await.unwrap();
    // The lease of a on the directory itself has expired.
    tokio::time::sleep(Duration::from_secs(2)).await;
    a.take_recalls();
    // Version 2: the owner, the group and others.
    let entries = [(1u16, 7u16), (4, 5), (0x20, 0)];
    let entries = entries.iter().flat_map(|(tag, may)| [*tag, *may, u16::MAX, u16::MAX]);
    let value = [2u32.to_le_bytes().to_vec(), entries.flat_map(u16::to_le_bytes).collect()].concat();
    let name = b"system.posix_acl_default".to_vec();
    let set = SetXattrRequest { caller: b.next(), inode_id: 1, name: name.clone(), value, flags: 0 };
    let _: XattrReply = call(&meta, method::SET_XATTR, &set).await.unwrap();
    let is_stopped = |recalled: &[Recall]| recalled.iter().any(|recall| recall.inode_id == 1 && !recall.look);
    let recalled = a.take_recalls();
    assert!(is_stopped(&recalled), "{recalled:?}");
    let remove = RemoveXattrRequest { caller: b.next(), inode_id: 1, name };
    let _: XattrReply = call(&meta, method::REMOVE_XATTR, &remove).await.unwrap();
    let recalled = a.take_recalls();
    assert!(is_stopped(&recalled), "{recalled:?}");
}

#[tokio::test]
async fn appends_are_serialised() {
    let meta = server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    let file = a.create("f", true).await.inode.unwrap().inode_id;
    b.open(file, true, false).await.unwrap();
    let hold = move |id| HoldRequest { caller: caller(id, 0), inode_id: file, serial: 1 };
    let _: InodeReply = call(&meta, method::HOLD, &hold(1)).await.unwrap();
    let other = {
        let meta = meta.clone();
        tokio::spawn(async move { call::<InodeReply>(&meta, method::HOLD, &hold(2)).await })
    };
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!other.is_finished(), "b waits for a");
    a.sync(file, 10, true).await.unwrap();
    assert_eq!(other.await.unwrap().unwrap().inode.unwrap().length, 10, "b sees what a has appended");
    // A retry after a lost reply gets the same hold.
    let _: InodeReply = call(&meta, method::HOLD, &hold(2)).await.unwrap();
    b.sync(file, 20, true).await.unwrap();
    a.open(file, true, true).await.unwrap();
}

#[tokio::test]
async fn late_duplicates_neither_start_nor_end_a_hold() {
    let meta = server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    let inode_id = a.create("f", true).await.inode.unwrap().inode_id;
    b.open(inode_id, true, false).await.unwrap();
    let hold = |client, serial| {
        let (meta, request) = (meta.clone(), HoldRequest { caller: caller(client, 0), inode_id, serial });
        tokio::spawn(async move { call::<InodeReply>(&meta, method::HOLD, &request).await })
    };
    let release = async |client: &Client, hold_serial| {
        let request =
            SyncRequest { caller: client.next(), inode_id, release: true, hold_serial, ..Default::default() };
        call::<InodeReply>(&meta, method::SYNC, &request).await.unwrap();
    };
    hold(1, 7).await.unwrap().unwrap();
    release(&a, 7).await;
    assert!(hold(1, 7).await.unwrap().is_err(), "a request that arrives after its release");

    hold(1, 8).await.unwrap().unwrap();
    let waiting = hold(2, 1);
    release(&a, 7).await;
    assert!(hold(1, 7).await.unwrap().is_err());
    hold(1, 8).await.unwrap().expect("a retry gets the same hold");
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!waiting.is_finished(), "none of these has ended hold 8");
    release(&a, 8).await;
    waiting.await.unwrap().unwrap();
    release(&b, 1).await;
}

#[tokio::test(start_paused = true)]
async fn readers_of_a_file_add_no_work_to_each_other_and_hide_no_dead_writer() {
    let meta = crate::common::node::server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    let file = a.create("f", false).await.inode.unwrap().inode_id;
    let mut steps = Vec::new();
    for _ in 0..600 {
        let start = Costs::now();
        b.lookup("f").await.unwrap();
        b.open(file, false, false).await.unwrap();
        steps.push(Costs::since(start).allocations);
    }
    let (early, late) = (steps[10..20].iter().min().unwrap(), steps[590..].iter().min().unwrap());
    assert!(*late < 2 * early, "{early} allocations with 10 readers, and {late} with 590");

    // The bytes that the writer may have left beyond the file's end must be cut before anybody extends it.
    let opened = a.open(file, true, false).await.unwrap().inode.unwrap();
    a.watcher.abort();
    tokio::time::sleep(2 * LIVENESS_TIMEOUT).await;
    let request =
        GetAttrRequest { caller: caller(2, 0), inode_id: file, settled: true, ..Default::default() };
    let settled = call::<InodeReply>(&meta, method::GET_ATTR, &request).await.unwrap().inode.unwrap();
    assert!(settled.truncate_version > opened.truncate_version, "the writer was not fenced");
}

#[tokio::test(start_paused = true)]
async fn only_a_lookup_passes_a_writer_that_cannot_flush() {
    let meta = crate::common::node::server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    let inode_id = a.create("f", true).await.inode.unwrap().inode_id;
    a.is_stalled.store(true, Ordering::Relaxed);
    while b.lookup("f").await.is_err() {}
    let found = b.lookup("f").await.unwrap();
    assert!(found.shared && found.lease_ms == 0);
    let stat = GetAttrRequest { caller: caller(2, 0), inode_id, ..Default::default() };
    for request in [stat.clone(), GetAttrRequest { settled: true, read_only: true, ..stat }] {
        let error = call::<InodeReply>(&meta, method::GET_ATTR, &request).await.unwrap_err();
        assert!(error.kind().is_retryable(), "{error}");
    }
}

#[tokio::test]
async fn an_unresponsive_writer_is_fenced_after_its_timeout() {
    let meta = server().await;
    let (a, b) = (Client::start(&meta, 1).await, Client::start(&meta, 2).await);
    let file = a.create("f", true).await.inode.unwrap().inode_id;
    let length = b.lookup("f").await.unwrap().length;
    a.watcher.abort();
    let begun = Instant::now();
    let opened = loop {
        match b.open(file, true, false).await {
            Ok(opened) => break opened.inode.unwrap(),
            Err(error) => {
                assert!(error.kind().is_retryable() && begun.elapsed() < Duration::from_secs(10), "{error}")
            }
        }
    };
    assert!(begun.elapsed() > Duration::from_secs(3), "not before its time: {:?}", begun.elapsed());
    // The fenced client's length is ignored, because the file may have been truncated since.
    let late = a.sync(file, 100, false).await.unwrap().inode.unwrap();
    assert_eq!((late.length, late.truncate_version), (length, opened.truncate_version));
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_waits_only_for_unreported_leases() {
    let kv = Arc::new(MemKv::new());
    for (name, reports) in [("told", true), ("untold", false)] {
        let before = server_on(kv.clone()).await;
        let (a, b) = (Client::start(&before, 1).await, Client::start(&before, 2).await);
        a.sequence.store(if reports { 1 } else { 100 }, Ordering::Relaxed);
        let file = a.create(name, false).await.inode.unwrap().inode_id;
        drop((a, b));

        let (began, meta) = (Instant::now(), server_on(kv.clone()).await);
        let a = Client::start(&meta, 1).await;
        a.sequence.store(if reports { 50 } else { 150 }, Ordering::Relaxed);
        let mut b = None;
        if reports {
            let first: WatchReply =
                call(&meta, method::WATCH, &WatchRequest { caller: caller(2, 0), ..Default::default() })
                    .await
                    .unwrap();
            let (instance, held) = (first.instance, vec![file]);
            let report =
                WatchRequest { caller: caller(2, 0), instance, held, more: true, ..Default::default() };
            let _: WatchReply = call(&meta, method::WATCH, &report).await.unwrap();
            b = Some(Client::start(&meta, 2).await);
        }
        a.unlink(name).await;
        assert_eq!(began.elapsed() < Duration::from_secs(1), reports, "{:?}", began.elapsed());
        if let Some(b) = b {
            assert!(
                b.take_recalls().iter().any(|recall| recall.inode_id == file),
                "the new leader did not inherit the lease"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_does_not_wait_for_clients_that_left() {
    let kv = Arc::new(MemKv::new());
    let before = server_on(kv.clone()).await;
    let (a, b) = (Client::start(&before, 1).await, Client::start(&before, 2).await);
    a.create("file", false).await;
    drop((a, b));
    let leaving = WatchRequest { caller: caller(2, 0), leaving: true, ..Default::default() };
    let _: WatchReply = call(&before, method::WATCH, &leaving).await.unwrap();

    let (began, meta) = (Instant::now(), server_on(kv.clone()).await);
    let a = Client::start(&meta, 1).await;
    a.sequence.store(50, Ordering::Relaxed);
    a.unlink("file").await;
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
}
