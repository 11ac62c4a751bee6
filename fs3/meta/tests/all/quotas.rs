//! Directory and user quotas.

use crate::common::{self, Client, HandClock, ROOT, call, kind};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_store::MemKv;
use firefly_types::ErrorKind;
use fs3_meta::{Meta, MetaError};
use std::sync::Arc;

impl Client {
    pub(crate) async fn limit(&mut self, meta: &Arc<Meta>, quota: Quota) -> Result<(), MetaError> {
        let request = SetQuotaRequest { caller: self.next(), quota: Some(quota), remove: false };
        call::<_, SetQuotaReply>(meta, method::SET_QUOTA, &request).await.map(drop)
    }

    pub(crate) async fn used(&self, meta: &Arc<Meta>) -> Vec<(u64, u64)> {
        let request = ListQuotasRequest { caller: self.same() };
        let reply: ListQuotasReply = call(meta, method::LIST_QUOTAS, &request).await.unwrap();
        reply.quotas.iter().map(|quota| (quota.used_inodes, quota.used_bytes)).collect()
    }

    async fn grow(&mut self, meta: &Arc<Meta>, inode_id: u64, length: u64) -> Result<Inode, MetaError> {
        self.setattr(meta, SetAttrRequest { inode_id, length: Some(length), ..Default::default() }).await
    }

    async fn file(&mut self, meta: &Arc<Meta>, dir: u64, name: &[u8]) -> Result<u64, MetaError> {
        Ok(self.create(meta, dir, name).await?.inode.unwrap().inode_id)
    }
}

fn of_dir(inode_id: u64, bytes: u64, inodes: u64) -> Quota {
    Quota { inode_id, bytes, inodes, ..Quota::default() }
}

fn of_user(uid: u32, bytes: u64, inodes: u64) -> Quota {
    Quota { uid, bytes, inodes, ..Quota::default() }
}

#[tokio::test]
async fn a_directory_quota_is_enforced() {
    let (kv, clock) = (Arc::new(MemKv::new()), Arc::new(HandClock::default()));
    let meta = common::open(kv.clone(), clock.clone()).await;
    let mut root = Client::root();
    let top = root.mkdir(&meta, ROOT, b"top").await.unwrap();
    let inner = root.mkdir(&meta, top, b"inner").await.unwrap();
    let old = root.file(&meta, inner, b"old").await.unwrap();
    root.grow(&meta, old, 600).await.unwrap();

    // Existing files are counted.
    root.limit(&meta, of_dir(top, 1000, 5)).await.unwrap();
    meta.count_for_quotas().await.unwrap();
    assert_eq!(root.used(&meta).await, [(3, 600)]);
    assert!(root.getattr(&meta, old).await.unwrap().is_limited);
    assert_eq!(kind(root.grow(&meta, old, 1001).await), ErrorKind::QuotaExceeded);
    let new = root.file(&meta, inner, b"new").await.unwrap();
    assert_eq!(kind(root.grow(&meta, new, 401).await), ErrorKind::QuotaExceeded);
    root.grow(&meta, new, 300).await.unwrap();
    // Data that is already written is accepted beyond the limit.
    let session = root.open(&meta, new, true).await.unwrap().session;
    root.close(&meta, new, session, Some(900)).await.unwrap();
    assert_eq!(root.used(&meta).await, [(4, 1500)]);
    assert_eq!(kind(root.grow(&meta, new, 901).await), ErrorKind::QuotaExceeded);
    root.grow(&meta, new, 0).await.unwrap();

    root.file(&meta, top, b"5").await.unwrap();
    assert_eq!(kind(root.file(&meta, inner, b"6").await), ErrorKind::QuotaExceeded);
    assert_eq!(kind(root.mkdir(&meta, top, b"6").await), ErrorKind::QuotaExceeded);
    let outside = root.file(&meta, ROOT, b"outside").await.unwrap();
    assert!(!root.getattr(&meta, outside).await.unwrap().is_limited);
    assert_eq!(kind(root.rename(&meta, (ROOT, b"outside"), (top, b"6"), 0).await), ErrorKind::QuotaExceeded);

    // The usage survives a restart.
    let meta = common::open(kv, clock.clone()).await;
    clock.let_readers_end();
    assert_eq!(root.used(&meta).await, [(5, 600)]);
    root.unlink(&meta, top, b"5", false).await.unwrap();
    root.grow(&meta, outside, 400).await.unwrap();
    root.rename(&meta, (ROOT, b"outside"), (top, b"in"), 0).await.unwrap();
    assert_eq!(root.used(&meta).await, [(5, 1000)]);
    root.rename(&meta, (top, b"in"), (ROOT, b"out"), 0).await.unwrap();
    assert_eq!(root.used(&meta).await, [(4, 600)]);
    // Hard links and directory moves across a quota boundary fail, so that `mv` copies.
    assert_eq!(kind(root.link(&meta, outside, top, b"link").await), ErrorKind::CrossDevice);
    assert_eq!(kind(root.rename(&meta, (top, b"inner"), (ROOT, b"x"), 0).await), ErrorKind::CrossDevice);
    root.rename(&meta, (inner, b"old"), (top, b"old"), 0).await.unwrap();
    root.rename(&meta, (ROOT, b"top"), (ROOT, b"moved"), 0).await.unwrap();

    let request = StatFsRequest { caller: root.same(), inode_id: inner };
    let shown: StatFsReply = call(&meta, method::STAT_FS, &request).await.unwrap();
    let shown = shown.quota.unwrap();
    assert_eq!((shown.inode_id, shown.bytes, shown.used_bytes, shown.inodes), (top, 1000, 600, 5));

    // Removing the quota lifts its limits.
    let quota = Some(of_dir(top, 0, 0));
    let request = SetQuotaRequest { caller: root.next(), quota, remove: true };
    call::<_, SetQuotaReply>(&meta, method::SET_QUOTA, &request).await.unwrap();
    meta.count_for_quotas().await.unwrap();
    assert!(root.used(&meta).await.is_empty());
    root.rename(&meta, (top, b"inner"), (ROOT, b"x"), 0).await.unwrap();
    root.grow(&meta, old, 1 << 40).await.unwrap();
    assert!(!root.getattr(&meta, old).await.unwrap().is_limited);
    let request = SetQuotaRequest { caller: root.next(), quota, remove: true };
    assert_eq!(kind(call::<_, SetQuotaReply>(&meta, method::SET_QUOTA, &request).await), ErrorKind::NotFound);
}

#[tokio::test]
async fn a_user_quota_is_enforced() {
    let (kv, meta) = common::in_memory().await;
    let (mut root, mut ann) = (Client::root(), Client::new(2, 1, 1000));
    for name in [b"a", b"b"] {
        let file = ann.file(&meta, ROOT, name).await.unwrap();
        ann.grow(&meta, file, 100).await.unwrap();
    }
    root.limit(&meta, of_user(1000, 250, 3)).await.unwrap();
    meta.count_for_quotas().await.unwrap();
    assert_eq!(ann.used(&meta).await, [(2, 200)]);
    assert!(Client::new(3, 1, 1001).used(&meta).await.is_empty());
    let file = ann.file(&meta, ROOT, b"c").await.unwrap();
    assert_eq!(kind(ann.file(&meta, ROOT, b"d").await), ErrorKind::QuotaExceeded);
    assert_eq!(kind(ann.grow(&meta, file, 51).await), ErrorKind::QuotaExceeded);
    assert!(ann.getattr(&meta, file).await.unwrap().is_limited);
    // A change of owner moves the usage.
    let theirs = root.file(&meta, ROOT, b"e").await.unwrap();
    let give = |inode_id, uid| SetAttrRequest { inode_id, uid: Some(uid), ..Default::default() };
    assert_eq!(kind(root.setattr(&meta, give(theirs, 1000)).await), ErrorKind::QuotaExceeded);
    root.setattr(&meta, give(file, 0)).await.unwrap();
    root.setattr(&meta, give(theirs, 1000)).await.unwrap();
    assert_eq!(ann.used(&meta).await, [(3, 200)]);
    // A limit below the usage deletes nothing, but prevents growth.
    root.limit(&meta, of_user(1000, 50, 0)).await.unwrap();
    assert_eq!(kind(ann.grow(&meta, theirs, 1).await), ErrorKind::QuotaExceeded);
    ann.unlink(&meta, ROOT, b"a", false).await.unwrap();
    assert_eq!(ann.used(&meta).await, [(2, 100)]);
    let meta = common::open(kv, Arc::default()).await;
    assert_eq!(ann.used(&meta).await, [(2, 100)]);
}

#[tokio::test]
async fn quotas_need_root_and_valid_limits() {
    let (_, meta) = common::in_memory().await;
    let (mut root, mut ann) = (Client::root(), Client::new(2, 1, 1000));
    assert_eq!(kind(ann.limit(&meta, of_user(1000, 0, 1)).await), ErrorKind::PermissionDenied);
    assert_eq!(kind(root.limit(&meta, of_user(0, 1, 1)).await), ErrorKind::InvalidArgument);
    assert_eq!(kind(root.limit(&meta, of_user(1, 0, 0)).await), ErrorKind::InvalidArgument);
    assert_eq!(kind(root.limit(&meta, of_dir(99, 1, 0)).await), ErrorKind::NotFound);
    let file = root.file(&meta, ROOT, b"file").await.unwrap();
    assert_eq!(kind(root.limit(&meta, of_dir(file, 1, 0)).await), ErrorKind::NotDirectory);
    root.limit(&meta, of_user(1, u64::MAX, u64::MAX)).await.unwrap();
}
