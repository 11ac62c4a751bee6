//! What this client may believe without asking, and the recalls that end it.
//!
//! The meta server says with each inode for how long it may be used ([`fs3_core::leases`]). Before another client's
//! change commits, it recalls the inode: this client then waits for its own reads and writes that are on their way,
//! sends and publishes what it holds, forgets, and answers. A client that cannot poll the server any more stops using
//! its caches and sending data before others go on without it. A server that takes over knows nothing of earlier leases:
//! it is told which inodes they may be on.

use crate::metaio::MetaIo;
use crate::shared::Shared;
use crate::{Credentials, FsError, world};
use firefly_proto::meta::{
    GetAttrRequest, Inode, InodeReply, Name, Recall, RecalledReply, RecalledRequest, WatchReply, WatchRequest,
};
use firefly_proto::methods::meta as method;
use firefly_types::clock::boottime;
use firefly_types::{Backoff, ErrorKind, Nanos, lock};
use fs3_core::leases::LEASE;
use futures::future::BoxFuture;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Longest time for which it matters that an inode was recalled: no question takes longer.
const REMEMBERED: Duration = Duration::from_secs(120);

/// Longest wait for the meta server before a read or write fails: that of a call with its retries.
const PATIENCE: Duration = Duration::from_secs(30);

/// Longest wait for the answer to a poll, which the server holds for a second. After one that was lost there is time for
/// another before the server goes on without this client.
const LISTENING: Duration = Duration::from_secs(2);

/// Inodes in one message to a server that takes over: it takes 64 KiB at most, and a number ten bytes.
const HELD_AT_ONCE: usize = 4096;

/// The time, of a clock that goes on while the machine is suspended: leases end then, too.
pub(crate) fn now() -> Nanos {
    if let Some(clock) = world::clock() {
        return clock();
    }
    static START: OnceLock<(Instant, Nanos)> = OnceLock::new();
    let (start, booted) = *START.get_or_init(|| (Instant::now(), boottime()));
    // The runtime's clock is ahead where tests let its time pass.
    Nanos::ZERO.after(start.elapsed().max(boottime().since(booted)))
}

/// Whoever keeps what this client says, as the kernel does above a mount.
pub trait Cache: Send + Sync + 'static {
    /// `names` do not lead to `inode` any more, and what was told of it is old. Returns when nothing of it is used.
    fn forget<'a>(&'a self, inode: u64, names: &'a [Name]) -> BoxFuture<'a, ()>;
}

/// When a question was asked. An answer is worth a lease only if the inode was not recalled since.
#[derive(Clone, Copy, Debug, Default)]
pub struct Asked {
    at: Nanos,
    recalls: u64,
}

#[derive(Default)]
struct Recalled {
    count: u64,
    /// When the last server took over: what its predecessor answers since carries no lease.
    all: u64,
    /// The newest recall of each inode, and when it was.
    inodes: HashMap<u64, (u64, Nanos)>,
}

impl Recalled {
    /// Whether the inode was recalled after the question.
    fn is_newer(&self, inode: u64, asked: Asked) -> bool {
        self.all > asked.recalls || self.inodes.get(&inode).is_some_and(|(nth, _)| *nth > asked.recalls)
    }
}

/// Inodes that leases were given on, in two halves that take turns: no lease is older than both.
#[derive(Default)]
struct Held {
    young: HashSet<u64>,
    old: HashSet<u64>,
    turned: Nanos,
}

impl Held {
    fn note(&mut self, inode: u64, now: Nanos) {
        if now.since(self.turned) >= LEASE {
            self.old = std::mem::take(&mut self.young);
            self.turned = now;
        }
        self.young.insert(inode);
    }
}

/// Leases of one client.
#[derive(Default)]
pub(crate) struct Leases {
    /// Until when the server counts on our answers, in nanoseconds. 0: not yet or no more.
    present: AtomicU64,
    renewed: Notify,
    /// How often others may have gone on without us.
    lapses: AtomicU64,
    /// Most bytes of a file whose data may lie with its inode.
    small_bytes: AtomicU32,
    recalled: RwLock<Recalled>,
    held: Mutex<Held>,
    cache: OnceLock<Arc<dyn Cache>>,
    /// The server was of the first release, or one may take its place: that knows no leases, and everything may be
    /// believed.
    is_old: OnceLock<()>,
}

impl Asked {
    /// Whether something that has happened at `moment` may have come after the question.
    pub(crate) fn is_before(self, moment: Nanos) -> bool {
        self.at <= moment
    }
}

impl Leases {
    /// To be taken before a question is sent.
    pub(crate) fn ask(&self) -> Asked {
        let recalls = self.recalled.read().unwrap_or_else(PoisonError::into_inner).count;
        Asked { at: now(), recalls }
    }

    pub(crate) fn is_old(&self) -> bool {
        self.is_old.get().is_some()
    }

    fn present_until(&self) -> Nanos {
        Nanos(self.present.load(Ordering::Acquire))
    }

    /// Whether the server counts on our answers: only then may we use caches and send data.
    pub(crate) fn is_present(&self) -> bool {
        self.is_old() || now() < self.present_until()
    }

    /// Waits for that.
    pub(crate) async fn present(&self) -> Result<(), FsError> {
        let begun = Instant::now();
        loop {
            let renewed = self.renewed.notified();
            if self.is_present() {
                return Ok(());
            }
            if tokio::time::timeout_at(begun + PATIENCE, renewed).await.is_err() {
                return Err(FsError::NoServer {
                    what: "reading or writing a file".into(),
                    missing: "the metadata server does not respond".into(),
                });
            }
        }
    }

    /// A number that is good for [`Leases::has_stayed`].
    pub(crate) fn lapses(&self) -> u64 {
        self.lapses.load(Ordering::Acquire)
    }

    /// Whether the server has counted on our answers ever since.
    pub(crate) fn has_stayed(&self, since: u64) -> bool {
        self.is_present() && self.lapses() == since
    }

    /// Waits until the server does not count on our answers any more.
    pub(crate) async fn lapsed(&self) {
        if self.is_old() {
            std::future::pending::<()>().await;
        }
        while self.is_present() {
            tokio::time::sleep(self.present_until().since(now()).max(Duration::from_millis(1))).await;
        }
    }

    fn believed_until(&self, recalled: &Recalled, inode: &Inode, asked: Asked) -> Nanos {
        if self.is_old() {
            return Nanos(u64::MAX);
        }
        if inode.lease_ms == 0 || recalled.is_newer(inode.inode_id, asked) {
            return Nanos::ZERO;
        }
        lock(&self.held).note(inode.inode_id, now());
        asked.at.after(Duration::from_millis(inode.lease_ms.into())).min(self.present_until())
    }

    /// Inodes that there may be leases on. What was asked before and is answered later brings none.
    pub(crate) fn all_held(&self) -> Vec<u64> {
        let mut recalled = self.recalled.write().unwrap_or_else(PoisonError::into_inner);
        recalled.count += 1;
        recalled.all = recalled.count;
        let held = lock(&self.held);
        held.young.union(&held.old).copied().collect()
    }

    /// The process before this one may have had leases on these inodes.
    pub(crate) fn inherit(&self, inodes: &[u64]) {
        let (mut held, now) = (lock(&self.held), now());
        inodes.iter().for_each(|inode| held.note(*inode, now));
    }

    pub(crate) fn telling(&self) -> Telling<'_> {
        Telling { leases: self, recalled: self.recalled.read().unwrap_or_else(PoisonError::into_inner) }
    }

    /// Whether the inode was recalled since.
    pub(crate) fn is_recalled(&self, inode: u64, asked: Asked) -> bool {
        self.recalled.read().unwrap_or_else(PoisonError::into_inner).is_newer(inode, asked)
    }

    pub(crate) fn set_cache(&self, cache: Arc<dyn Cache>) {
        // Set once, by whoever connected this client.
        let _ = self.cache.set(cache);
    }

    /// Answers to questions that were asked before carry no lease on the inode.
    pub(crate) fn recall(&self, inode: u64) {
        let (mut recalled, now) = (self.recalled.write().unwrap_or_else(PoisonError::into_inner), now());
        recalled.count += 1;
        let nth = recalled.count;
        recalled.inodes.insert(inode, (nth, now));
        if recalled.inodes.len().is_power_of_two() {
            recalled.inodes.retain(|_, (_, at)| now.since(*at) < REMEMBERED);
        }
    }

    /// The server has answered a poll that was sent at `asked`.
    fn renew(&self, asked: Nanos, reply: &WatchReply) {
        self.small_bytes.store(reply.small_bytes, Ordering::Relaxed);
        let until = asked.after(Duration::from_millis(reply.presence_ms.into()));
        self.present.store(until.0, Ordering::Release);
        self.renewed.notify_waiters();
    }

    /// Most bytes of a file whose data may lie with its inode from now on.
    pub(crate) fn small_bytes(&self) -> u64 {
        self.small_bytes.load(Ordering::Relaxed).into()
    }
}

/// Somebody is passing answers on.
pub struct Telling<'a> {
    leases: &'a Leases,
    recalled: RwLockReadGuard<'a, Recalled>,
}

impl Telling<'_> {
    /// What an answer allows, to who has had the lease `before`.
    pub(crate) fn lease(&self, inode: &Inode, asked: Asked, answer: Answer, before: Lease) -> Lease {
        if self.recalled.is_newer(inode.inode_id, asked) {
            return Lease::default();
        }
        let direct = if answer == Answer::Settled { asked.at.after(DIRECT) } else { Nanos::ZERO };
        let is_clean = answer != Answer::Look || before.is_writable();
        Lease { cached: self.leases.believed_until(&self.recalled, inode, asked), direct, is_clean }
    }

    /// For how long `inode`, the answer to a question asked at `asked`, may be believed.
    pub fn left(&self, inode: &Inode, asked: Asked) -> Duration {
        self.leases.believed_until(&self.recalled, inode, asked).since(now())
    }
}

/// Recalls that were carried out and not reported yet.
#[derive(Default)]
struct Done {
    ids: Mutex<Vec<u64>>,
    more: Notify,
}

impl Shared {
    /// Polls the meta server once, so that leases hold from the beginning.
    pub(crate) async fn begin_watching(&self) -> Result<u64, FsError> {
        if !self.options.leases {
            let _ = self.leases.is_old.set(());
            return Ok(0);
        }
        let asked = now();
        match poll(&self.meta, WatchRequest::default()).await {
            Ok(reply) => {
                self.take_limits(&reply);
                self.leases.renew(asked, &reply);
                Ok(reply.instance)
            }
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                self.meta.answers_nothing();
                let _ = self.leases.is_old.set(());
                Ok(0)
            }
            Err(error) => Err(error),
        }
    }

    fn take_limits(&self, reply: &WatchReply) {
        self.reservations.set_has_quotas(reply.has_quotas);
        self.space_grant.renew(reply);
    }

    /// Others need not wait for our answers any more. If the meta server is lost in this moment, the next one hears it.
    pub(crate) async fn stop_watching(&self) {
        let leaving = poll(&self.meta, WatchRequest { leaving: true, ..Default::default() });
        if !self.leases.is_old() && !matches!(tokio::time::timeout(LISTENING, leaving).await, Ok(Ok(_))) {
            tracing::debug!("cannot notify the metadata server of this client's shutdown");
        }
    }

    /// Tells the server that has taken over what its predecessor let us believe.
    async fn tell_held(&self, instance: u64) -> Result<(), FsError> {
        for held in self.leases.all_held().chunks(HELD_AT_ONCE) {
            let held = held.to_vec();
            let told = WatchRequest { instance, held, more: true, ..Default::default() };
            // Should yet another one answer, the next poll shows it.
            poll(&self.meta, told).await?;
        }
        Ok(())
    }

    /// Carries recalls out until `stop`. `instance`: the server that leases are from.
    pub(crate) async fn watch(shared: Weak<Self>, mut instance: u64, stop: CancellationToken) {
        // The client ends when nobody else holds it.
        let meta = match shared.upgrade() {
            Some(shared) if !shared.leases.is_old() => shared.meta.clone(),
            _ => return,
        };
        let done = Arc::new(Done::default());
        tokio::spawn(report(meta.clone(), done.clone(), stop.clone()));
        let (mut failures, mut received, mut is_writing) = (0, instance, false);
        loop {
            let asked = now();
            let request = WatchRequest { instance, received, is_writing, ..Default::default() };
            let reply = tokio::select! {
                reply = poll(&meta, request) => reply,
                () = stop.cancelled() => return,
            };
            let Some(shared) = shared.upgrade() else { return };
            let reply = match reply {
                Ok(reply) => reply,
                Err(error) => {
                    failures += 1;
                    tracing::debug!(%error, "cannot poll for lease recalls");
                    let delay = Backoff::CLUSTER.delay(failures, Duration::ZERO, rand::random());
                    drop(shared);
                    tokio::time::sleep(delay.unwrap_or(Backoff::CLUSTER.most)).await;
                    continue;
                }
            };
            failures = 0;
            is_writing = shared.space_grant.was_used();
            shared.take_limits(&reply);
            if !shared.leases.is_present() || reply.instance != instance {
                shared.reset_reservations();
            }
            if !shared.leases.is_present() {
                tracing::warn!("the session with the metadata server expired; revalidating all open files");
                if !shared.return_after_lapse().await {
                    continue;
                }
            }
            if reply.instance != instance {
                match shared.tell_held(reply.instance).await {
                    // Its recalls have numbers from there on.
                    Ok(()) => (instance, received) = (reply.instance, reply.instance),
                    Err(error) => {
                        tracing::debug!(%error, "cannot reclaim leases from the new metadata server")
                    }
                }
            }
            for recall in &reply.recalls {
                received = received.max(recall.id);
                let (shared, done, recall) = (shared.clone(), done.clone(), recall.clone());
                tokio::spawn(async move {
                    shared.carry_out(&recall).await;
                    lock(&done.ids).push(recall.id);
                    done.more.notify_one();
                });
            }
            shared.leases.renew(asked, &reply);
        }
    }

    async fn carry_out(self: &Arc<Self>, recall: &Recall) {
        let _awake = self.meta.gate.read().await;
        if let Some(quotas) = &recall.quotas {
            return self.answer_quota_recall(quotas).await;
        }
        if recall.look {
            self.meta.names.finish(recall.inode_id).await;
            self.meta.closings.finish(recall.inode_id).await;
            if let Some(open) = self.find(recall.inode_id)
                && let Err(error) = open.flush().await
            {
                tracing::warn!(inode = recall.inode_id, %error, "cannot flush the file for another node that reads it");
            }
            return;
        }
        // In this order: who opens the file at this moment either finds that it was recalled or is found.
        self.leases.recall(recall.inode_id);
        self.meta.names.stop(self, recall.inode_id).await;
        self.meta.closings.finish(recall.inode_id).await;
        if let Some(open) = self.find(recall.inode_id) {
            open.stop().await;
        }
        if let Some(cache) = self.leases.cache.get() {
            cache.forget(recall.inode_id, &recall.names).await;
        }
    }

    /// Others may have changed files that we have written to and not published: that data is void. False if that cannot
    /// be found out now.
    async fn return_after_lapse(&self) -> bool {
        self.leases.lapses.fetch_add(1, Ordering::AcqRel);
        for open in self.all_open() {
            self.leases.recall(open.id);
            open.state().lease = Lease::default();
            // A pending create is sent before the next write, and succeeds if the name is still free.
            if open.is_unborn() || !open.has_dirty() {
                continue;
            }
            match self.look_at(open.id, false).await {
                Ok(attr) => open.learn(&attr),
                Err(error) if error.kind() == ErrorKind::NotFound => open.give_up(None),
                Err(error) => {
                    tracing::warn!(inode = open.id, %error, "cannot revalidate a file with buffered writes after the session expired; retrying");
                    return false;
                }
            }
        }
        true
    }

    /// Attributes from the server. `settled`: for reading or writing the file.
    pub(crate) async fn look_at(&self, inode_id: u64, settled: bool) -> Result<Inode, FsError> {
        self.look_with(GetAttrRequest { inode_id, settled, ..GetAttrRequest::default() }).await
    }

    /// As [`Shared::look_at`], with what else is wanted.
    pub(crate) async fn look_with(&self, wanted: GetAttrRequest) -> Result<Inode, FsError> {
        let inode_id = wanted.inode_id;
        let what = format!("reading attributes of inode {inode_id}");
        let reply: InodeReply = self
            .meta
            .ask(&what, method::GET_ATTR, &Credentials::ROOT, |caller| GetAttrRequest {
                caller: Some(caller),
                ..wanted
            })
            .await?;
        reply.inode.ok_or_else(|| FsError::protocol(&what, "the reply has no inode"))
    }
}

async fn poll(meta: &MetaIo, request: WatchRequest) -> Result<WatchReply, FsError> {
    let request = |caller| WatchRequest { caller: Some(caller), ..request.clone() };
    meta.ask_within(LISTENING, "polling for lease recalls", method::WATCH, &Credentials::ROOT, request).await
}

/// Tells the server what was carried out, as much as there is at once.
async fn report(meta: Arc<MetaIo>, done: Arc<Done>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = done.more.notified() => {}
            () = stop.cancelled() => return,
        }
        let ids = std::mem::take(&mut *lock(&done.ids));
        let request = |caller| RecalledRequest { caller: Some(caller), ids: ids.clone() };
        let told: Result<RecalledReply, _> =
            meta.ask("acknowledging lease recalls", method::RECALLED, &Credentials::ROOT, request).await;
        if let Err(error) = told {
            tracing::warn!(%error, "cannot acknowledge lease recalls to the metadata server");
        }
    }
}

/// What an open file's handles may do without asking.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Lease {
    /// Attributes and data may be kept, and written data buffered, until then.
    cached: Nanos,
    /// Others write the file, too. Until then writes may go to storage without asking again.
    direct: Nanos,
    /// Nothing lies on storage beyond the file's end, and nobody has been able to write since: it may be made longer.
    is_clean: bool,
}

/// What an answer says of a file beside its attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Answer {
    /// Nothing: it came to who looks at the file.
    Look,
    /// It was made ready to be written.
    Ready,
    /// The same, and nobody was cutting it, or the answer would have been recalled since: any other may be of the
    /// moment before a truncation.
    Settled,
}

impl Answer {
    /// Of opening a file. Only who makes or cuts it knows that nobody else is cutting it.
    pub(crate) fn of_open(is_new: bool, write: bool) -> Self {
        match (is_new, write) {
            (true, _) => Self::Settled,
            (false, true) => Self::Ready,
            (false, false) => Self::Look,
        }
    }
}

/// For how long a client that is not alone goes on without looking whether it is alone again.
const DIRECT: Duration = Duration::from_secs(1);

impl Lease {
    pub(crate) fn is_cached(&self) -> bool {
        self.cached.0 == u64::MAX || now() < self.cached
    }

    /// Whether written data may be buffered.
    pub(crate) fn is_writable(&self) -> bool {
        self.is_clean && self.is_cached()
    }

    /// On a file that no server knows: there is nobody to take it back.
    pub(crate) fn alone() -> Self {
        Self { cached: Nanos(u64::MAX), direct: Nanos::ZERO, is_clean: true }
    }

    /// The server knows the file now. If it has not said how long this counts, it does not.
    pub(crate) fn lives_on(&mut self) {
        if self.cached.0 == u64::MAX {
            *self = Self::default();
        }
    }

    pub(crate) fn is_direct(&self) -> bool {
        now() < self.direct
    }
}
