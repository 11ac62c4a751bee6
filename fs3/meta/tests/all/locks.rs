//! File locks: conflicts between clients, server restarts, and session expiry.

use crate::common::{self, Client, HandClock, call, kind, open};
use firefly_proto::meta::*;
use firefly_proto::methods::locks as method;
use firefly_store::{Kv, MemKv};
use firefly_types::{ClientId, ErrorKind};
use fs3_meta::{Meta, MetaError};
use std::sync::Arc;
use std::time::{Duration, Instant};

const LAST: u64 = i64::MAX as u64;

/// A client with a lock session.
struct Locker {
    client: Client,
    joins: u64,
    tenure: u64,
}

fn exclusive(first: u64, last: u64) -> FileLock {
    let mode = LockMode::Exclusive.into();
    FileLock { inode_id: 5, owner: 1, pid: 77, first, last, mode, whole: false }
}

fn unlocked(lock: &FileLock) -> FileLock {
    FileLock { mode: LockMode::Unspecified.into(), ..*lock }
}

impl Locker {
    async fn join(meta: &Arc<Meta>, id: u64) -> Self {
        let mut this = Self { client: Client::new(id, 1, 0), joins: 0, tenure: 0 };
        assert!(!this.rejoin(meta).await);
        this
    }

    /// Returns whether it may reclaim its locks.
    async fn rejoin(&mut self, meta: &Arc<Meta>) -> bool {
        self.joins += 1;
        let request = LockJoinRequest { caller: self.client.same(), number: self.joins, before: self.tenure };
        let reply: LockJoinReply = call(meta, method::JOIN, &request).await.unwrap();
        self.tenure = reply.tenure;
        reply.keeps
    }

    async fn claim(&self, meta: &Arc<Meta>, locks: Vec<FileLock>) -> bool {
        let request = LockClaimRequest { caller: self.client.same(), tenure: self.tenure, locks };
        call::<_, LockClaimReply>(meta, method::CLAIM, &request).await.unwrap().kept
    }

    fn request(&self, lock: FileLock, hold_ms: u32) -> LockRequest {
        let (caller, tenure) = (self.client.same(), self.tenure);
        LockRequest { caller, tenure, lock: Some(lock), waits: hold_ms > 0, hold_ms, cancel: false }
    }

    async fn send(&self, meta: &Arc<Meta>, request: &LockRequest) -> Result<LockAnswer, MetaError> {
        Ok(call::<_, LockReply>(meta, method::LOCK, request).await?.answer())
    }

    /// Sends a new request, which blocks for `hold_ms` unless that is 0.
    async fn ask(&mut self, meta: &Arc<Meta>, lock: FileLock, hold_ms: u32) -> LockAnswer {
        self.client.next();
        self.send(meta, &self.request(lock, hold_ms)).await.unwrap()
    }

    async fn find(&self, meta: &Arc<Meta>, lock: FileLock) -> LockFindReply {
        let (caller, tenure) = (self.client.same(), self.tenure);
        let request = LockFindRequest { caller, tenure, lock: Some(lock), hold_ms: 0 };
        call(meta, method::FIND, &request).await.unwrap()
    }
}

async fn fresh() -> (Arc<MemKv>, Arc<HandClock>, Arc<Meta>) {
    let (kv, clock) = (Arc::new(MemKv::new()), Arc::new(HandClock::default()));
    clock.set(1_000_000);
    let meta = open(kv.clone(), clock.clone()).await;
    (kv, clock, meta)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_is_woken_promptly_and_can_cancel() {
    let (_, _, meta) = fresh().await;
    let (mut a, mut b) = (Locker::join(&meta, 1).await, Locker::join(&meta, 2).await);
    assert_eq!(a.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Done);
    assert_eq!(b.ask(&meta, exclusive(9, 20), 0).await, LockAnswer::Conflict);
    assert_eq!(b.ask(&meta, exclusive(10, 20), 0).await, LockAnswer::Done);
    let found = b.find(&meta, exclusive(0, LAST)).await;
    assert_eq!((found.client_id, found.lock), (1, Some(exclusive(0, 9))));

    // A short long poll, which the client then repeats.
    assert_eq!(b.ask(&meta, exclusive(5, 5), 10).await, LockAnswer::Waits);
    let request = b.request(exclusive(5, 5), 20_000);
    let (server, begun) = (meta.clone(), Instant::now());
    let waiting = tokio::spawn(async move { (b.send(&server, &request).await.unwrap(), b) });
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!waiting.is_finished());
    assert_eq!(a.ask(&meta, unlocked(&exclusive(5, 5)), 0).await, LockAnswer::Done);
    let (answer, mut b) = waiting.await.unwrap();
    assert_eq!(answer, LockAnswer::Done);
    assert!(begun.elapsed() < Duration::from_secs(5), "woken after {:?}", begun.elapsed());

    // A cancelled request does not get the lock later.
    assert_eq!(b.ask(&meta, exclusive(6, 6), 10).await, LockAnswer::Waits);
    let cancel = LockRequest { cancel: true, ..b.request(exclusive(6, 6), 10) };
    assert_eq!(b.send(&meta, &cancel).await.unwrap(), LockAnswer::Cancelled);
    assert_eq!(a.ask(&meta, unlocked(&exclusive(0, LAST)), 0).await, LockAnswer::Done);
    assert!(a.find(&meta, exclusive(6, 6)).await.lock.is_none());
}

#[tokio::test]
async fn no_lock_is_granted_during_the_grace_period() {
    let (kv, clock, meta) = fresh().await;
    let (mut a, mut b) = (Locker::join(&meta, 1).await, Locker::join(&meta, 2).await);
    let mut c = Locker::join(&meta, 3).await;
    assert_eq!(a.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Done);
    assert_eq!(c.ask(&meta, exclusive(100, 109), 0).await, LockAnswer::Done);
    let meta = open(kv.clone(), clock.clone()).await;
    assert_eq!(a.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Stranger);
    b.rejoin(&meta).await;
    assert_eq!(b.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Waits);
    assert!(a.rejoin(&meta).await);
    assert!(a.claim(&meta, vec![exclusive(0, 9)]).await);
    assert_eq!(b.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Waits);
    clock.let_readers_end();
    assert_eq!(b.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Conflict);
    assert_eq!(b.ask(&meta, exclusive(10, 19), 0).await, LockAnswer::Done);
    // A client that returns after the grace period has lost its locks, because others may have held them
    // since.
    let meta = open(kv.clone(), clock.clone()).await;
    assert!(b.rejoin(&meta).await);
    clock.let_readers_end();
    assert_eq!(b.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Done);
    assert!(!a.rejoin(&meta).await);
    // So has a client that missed that server entirely.
    let meta = open(kv, clock).await;
    assert!(!c.rejoin(&meta).await);
}

#[tokio::test]
async fn the_locks_of_an_expired_client_cannot_be_reclaimed() {
    let (kv, clock, meta) = fresh().await;
    let (mut a, mut b) = (Locker::join(&meta, 1).await, Locker::join(&meta, 2).await);
    assert_eq!(a.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Done);
    meta.expire_locks(ClientId(1)).await.unwrap();
    assert_eq!(b.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Done);
    assert_eq!(a.ask(&meta, unlocked(&exclusive(0, 9)), 0).await, LockAnswer::Stranger);
    // This holds even if the client has not noticed before the server restarts.
    let meta = open(kv.clone(), clock.clone()).await;
    assert!(!a.rejoin(&meta).await);
    assert!(!a.claim(&meta, vec![exclusive(0, 9)]).await);
    assert!(b.rejoin(&meta).await);
    assert!(b.claim(&meta, vec![exclusive(0, 9)]).await);
}

#[tokio::test]
async fn a_restart_without_locks_has_no_grace_period() {
    let (kv, clock, meta) = fresh().await;
    let mut a = Locker::join(&meta, 1).await;
    assert_eq!(a.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Done);
    let leave = LockLeaveRequest { caller: a.client.same(), tenure: a.tenure };
    let _: LockLeaveReply = call(&meta, method::LEAVE, &leave).await.unwrap();
    let kv: Arc<dyn Kv> = kv;
    assert_eq!(common::count(kv.as_ref(), b'W'), 0);
    let meta = open(kv, clock).await;
    let mut b = Locker::join(&meta, 2).await;
    assert_eq!(b.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Done);
}

#[tokio::test]
async fn revoked_locks_stay_lost_after_the_records_are_deleted() {
    let (kv, clock, meta) = fresh().await;
    let mut a = Locker::join(&meta, 1).await;
    assert_eq!(a.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Done);
    // No client uses locks now, so no lock record is stored.
    meta.expire_locks(ClientId(1)).await.unwrap();
    let mut b = Locker::join(&meta, 2).await;
    assert_eq!(b.ask(&meta, exclusive(0, 9), 0).await, LockAnswer::Done);
    assert_eq!(b.ask(&meta, unlocked(&exclusive(0, 9)), 0).await, LockAnswer::Done);
    let meta = open(kv, clock).await;
    assert!(!a.rejoin(&meta).await);
    assert!(b.rejoin(&meta).await);
}

#[tokio::test]
async fn invalid_requests_are_rejected() {
    let (_, _, meta) = fresh().await;
    let mut a = Locker::join(&meta, 1).await;
    a.client.next();
    let bad = [
        a.request(exclusive(5, 4), 0),
        a.request(exclusive(0, LAST + 1), 0),
        a.request(exclusive(u64::MAX, u64::MAX), 0),
        LockRequest { lock: None, ..a.request(exclusive(0, 1), 0) },
        LockRequest { caller: None, ..a.request(exclusive(0, 1), 0) },
    ];
    for request in bad {
        assert_eq!(kind(a.send(&meta, &request).await), ErrorKind::InvalidArgument, "{request:?}");
    }
    let claim =
        LockClaimRequest { caller: a.client.same(), tenure: a.tenure, locks: vec![FileLock::default()] };
    assert_eq!(
        kind(call::<_, LockClaimReply>(&meta, method::CLAIM, &claim).await),
        ErrorKind::InvalidArgument
    );
    let junk = meta.handle(method::LOCK, &[0xff; 40]).await;
    assert_eq!(kind(junk), ErrorKind::InvalidArgument);
    let huge = meta.handle(method::CLAIM, &[0; 70_000]).await;
    assert_eq!(kind(huge), ErrorKind::TooLarge);
    // The server still works.
    assert_eq!(a.ask(&meta, exclusive(0, LAST), 0).await, LockAnswer::Done);
}
