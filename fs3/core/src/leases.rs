//! The metadata server's table of inode leases.
//!
//! An active client may cache an inode's attributes, directory entries and data for [`LEASE`].
//! Before another client's change commits, the server *claims* the inode: it grants no new leases
//! on it and recalls the existing ones. So at the commit, no cache holds stale state.
//!
//! Pure: the caller supplies the time, sends the recalls and waits for the acknowledgements.
//!
//! * A reply that was read before a claim began never carries a lease, even if it is sent after the
//!   claim. Each request takes a [`Mark`] first.
//! * An inode that another client has just changed gets no lease either. When nodes alternate,
//!   recalls would cost more than caching saves.
//! * After a recall of attributes and data, a client may keep its directory entries for the inode
//!   until its lease ends. Only the client knows which they are, so removing an entry recalls from
//!   all such clients.
//! * A client may have its leases renewed by its polls ([`crate::renewed_leases`]). A poll's reply
//!   carries the pending recalls, so a recalled lease still ends within [`LEASE`].
//! * Other leases, and changes, are kept in two rotating segments. So nothing needs a timer, and their
//!   memory is bounded by the requests of two lease periods.
//!
//! Requests share no lock. An inode's leases and claims are in one shard, whose lock orders its grants and
//! changes. A client's liveness is in another shard, which is locked second, and the renewed leases are locked last.

use crate::renewed_leases::{Generations, Limits, RenewedLeases};
use crate::shards::Shards;
use firefly_types::{ClientId, InodeId, Nanos, lock};
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// How long a client may cache a reply, counted from when it sent the request.
pub const LEASE: Duration = Duration::from_millis(1500);

/// A client that has not polled for this long expires: the server stops waiting for its
/// acknowledgements. By then the client has stopped using its caches and sending data, because it
/// counts from sending a poll and the server from its arrival. It revalidates everything when it
/// returns.
pub const LIVENESS_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest outage after which a mount continues without a loss. Clients must not resend a change for longer.
pub const CLIENT_RETENTION: Duration = Duration::from_hours(24);

/// The server deletes a staging slot that no file has taken after this time.
pub const STAGING_TIMEOUT: Duration = Duration::from_secs(30);

const INODE_SHARDS: usize = 64;
/// Fewer, because [`Leases::has_others`] may have to visit them all.
const CLIENT_SHARDS: usize = 16;

/// A position in the sequence of changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Mark(u64);

/// The id of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ClaimId(u64);

/// The newest change of an inode.
#[derive(Clone, Copy, Debug)]
struct LastChange {
    /// `None`: no client is known to have committed one.
    by: Option<ClientId>,
    at: Mark,
}

/// The cached state that a change invalidates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Invalidation {
    /// Attributes and data.
    Inode,
    /// Also a directory entry of the inode.
    Entry,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cached {
    Everything,
    /// Attributes and data were recalled.
    NamesOnly,
}

#[derive(Debug, Default)]
struct Segment {
    held: HashMap<InodeId, BTreeMap<ClientId, Cached>>,
    changed: HashMap<InodeId, LastChange>,
    /// The client that may have cached entries of a directory. `None`: several.
    visitors: HashMap<InodeId, Option<ClientId>>,
    /// The number of changes when the segment began.
    first_change: u64,
}

impl Segment {
    fn is_empty(&self) -> bool {
        self.held.is_empty() && self.changed.is_empty() && self.visitors.is_empty()
    }
}

/// An inode with changes in progress.
#[derive(Debug, Default)]
struct Claimed {
    by: Vec<ClaimId>,
    /// Several changes overlapped, so the reply of one may already be stale.
    is_contended: bool,
    /// The claim that blocks other clients' I/O on the file.
    exclusive: Option<ClaimId>,
}

/// The leases and claims of some inodes.
#[derive(Debug, Default)]
struct InodeShard {
    young: Segment,
    old: Segment,
    claimed: HashMap<InodeId, Claimed>,
}

impl InodeShard {
    /// Whether a reply that was read after `since` is still current, and a lease on it is worth its recall.
    fn may_grant(&self, client: ClientId, inode: InodeId, since: Mark) -> bool {
        // A reply that is older than both segments may have missed a change.
        if self.claimed.contains_key(&inode) || since.0 < self.old.first_change {
            return false;
        }
        self.last_change(inode).is_none_or(|last| last.at <= since && last.by.is_none_or(|by| by == client))
    }

    fn last_change(&self, inode: InodeId) -> Option<LastChange> {
        self.young.changed.get(&inode).or_else(|| self.old.changed.get(&inode)).copied()
    }

    fn hold(&mut self, client: ClientId, inode: InodeId, cached: Cached) {
        self.young.held.entry(inode).or_default().insert(client, cached);
    }

    /// The holders of leases that polls do not renew.
    fn timed_holders(&self, inode: InodeId) -> impl Iterator<Item = (&ClientId, &Cached)> {
        [&self.young, &self.old].into_iter().filter_map(move |segment| segment.held.get(&inode)).flatten()
    }

    fn visit(&mut self, client: ClientId, dir: InodeId) {
        let visitor = self.young.visitors.entry(dir).or_insert(Some(client));
        visitor.take_if(|visitor| *visitor != client);
    }
}

/// The liveness of some clients.
#[derive(Debug, Default)]
struct ClientShard {
    /// When each client expires.
    active: HashMap<ClientId, Nanos>,
    /// The latest time that any caller has supplied. A caller's own may be older, because it reads the clock before it
    /// gets the lock. A poll must not find a client active after a change has skipped it as expired.
    now: Nanos,
}

impl ClientShard {
    fn is_active(&self, client: ClientId) -> bool {
        self.active.get(&client).is_some_and(|until| self.now < *until)
    }

    fn active_at(&mut self, now: Nanos) -> impl Iterator<Item = ClientId> {
        self.now = self.now.max(now);
        self.active.iter().filter(|(_, until)| self.now < **until).map(|(client, _)| *client)
    }
}

/// Leases, claims and active clients. Any number of threads may use it at once.
#[derive(Debug, Default)]
pub struct Leases {
    inodes: Shards<InodeShard, INODE_SHARDS>,
    clients: Shards<ClientShard, CLIENT_SHARDS>,
    renewed: RenewedLeases,
    /// In [`Nanos`]. It advances when all shards have rotated.
    rotated_at: AtomicU64,
    rotation: Mutex<()>,
    change_count: AtomicU64,
    claims: AtomicU64,
}

impl Leases {
    /// An empty table for a server that starts at `now`.
    pub fn new(now: Nanos) -> Self {
        Self { rotated_at: now.0.into(), ..Self::default() }
    }

    /// As [`Leases::new`], for a server with this much memory.
    pub fn for_memory(now: Nanos, bytes: u64) -> Self {
        Self { renewed: RenewedLeases::new(Limits::for_memory(bytes)), ..Self::new(now) }
    }

    /// Call it with no shard locked.
    fn rotate(&self, now: Nanos) {
        let due = || Some(Nanos(self.rotated_at.load(SeqCst))).filter(|last| now.since(*last) >= LEASE);
        let Some(_rotation) = due().map(|_| lock(&self.rotation)) else { return };
        let Some(last) = due() else { return };
        let is_all_expired = now.since(last) >= 2 * LEASE;
        for mut shard in self.inodes.each_from(0) {
            let first_change = self.change_count.load(SeqCst);
            if shard.young.is_empty() && shard.old.is_empty() {
                let previous = std::mem::replace(&mut shard.young.first_change, first_change);
                shard.old.first_change = if is_all_expired { first_change } else { previous };
                continue;
            }
            let empty = || Segment { first_change, ..Segment::default() };
            let young = std::mem::replace(&mut shard.young, empty());
            let _freed_without_lock =
                std::mem::replace(&mut shard.old, if is_all_expired { empty() } else { young });
            drop(shard);
        }
        for mut shard in self.clients.each_from(0) {
            shard.now = shard.now.max(now);
            let now = shard.now;
            let mut expired: Vec<_> = shard.active.extract_if(|_, until| now >= *until).collect();
            expired.sort_unstable();
            expired.into_iter().for_each(|(client, _)| self.renewed.remove_client(client, now));
        }
        self.rotated_at.store(if is_all_expired { now } else { last.after(LEASE) }.0, SeqCst);
    }

    fn rotated_shard(&self, inode: InodeId, now: Nanos) -> MutexGuard<'_, InodeShard> {
        self.rotate(now);
        self.inodes.lock(inode.0)
    }

    fn client_shard(&self, client: ClientId, now: Nanos) -> MutexGuard<'_, ClientShard> {
        let mut shard = self.clients.lock(client.0);
        shard.now = shard.now.max(now);
        shard
    }

    /// Calls `then` with the time if the client is active. The client cannot expire or leave meanwhile.
    fn if_active<T>(&self, client: ClientId, now: Nanos, then: impl FnOnce(Nanos) -> T) -> Option<T> {
        let shard = self.client_shard(client, now);
        shard.is_active(client).then(|| then(shard.now))
    }

    /// Records a poll, which keeps the client active. Returns whether it was active before.
    pub fn poll(&self, client: ClientId, now: Nanos) -> bool {
        self.rotate(now);
        let mut shard = self.client_shard(client, now);
        let (was_active, now) = (shard.is_active(client), shard.now);
        if !was_active {
            // Changes have not recalled its leases.
            self.renewed.remove_client(client, now);
        }
        shard.active.insert(client, now.after(LIVENESS_TIMEOUT));
        drop(shard);
        self.renewed.trim(client, now);
        was_active
    }

    /// The generations of leases that a reply to the client's poll may renew, if it carries all pending recalls.
    pub fn generations(&self, client: ClientId, now: Nanos) -> Option<Generations> {
        self.if_active(client, now, |_| self.renewed.generations(client))
    }

    /// Whether the client is active, and so acknowledges recalls.
    pub fn is_active(&self, client: ClientId, now: Nanos) -> bool {
        self.client_shard(client, now).is_active(client)
    }

    /// Whether any other client is active. If not, nothing can be cached elsewhere.
    pub fn has_others(&self, client: ClientId, now: Nanos) -> bool {
        self.clients.each_from(client.0).any(|mut shard| shard.active_at(now).any(|other| other != client))
    }

    /// All active clients, sorted.
    pub fn active_clients(&self, now: Nanos) -> Vec<ClientId> {
        let mut clients = Vec::new();
        self.clients.each_from(0).for_each(|mut shard| clients.extend(shard.active_at(now)));
        clients.sort_unstable();
        clients
    }

    /// Removes a client that has shut down or expired.
    pub fn leave(&self, client: ClientId, now: Nanos) {
        let mut shard = self.client_shard(client, now);
        shard.active.remove(&client);
        self.renewed.remove_client(client, shard.now);
    }

    /// Stops renewing the leases that the client has now, so that they end within [`LEASE`].
    pub fn end_renewal(&self, client: ClientId, now: Nanos) {
        self.if_active(client, now, |now| self.renewed.remove_client(client, now));
    }

    /// Call it before reading a reply from the store.
    pub fn mark(&self) -> Mark {
        Mark(self.change_count.load(SeqCst))
    }

    /// Grants `client` a lease on `inode` if that is safe for a reply that was read after `since`.
    pub fn grant(&self, client: ClientId, inode: InodeId, since: Mark, now: Nanos) -> bool {
        let mut shard = self.rotated_shard(inode, now);
        let may_grant = shard.may_grant(client, inode, since) && self.is_active(client, now);
        if may_grant {
            shard.hold(client, inode, Cached::Everything);
        }
        may_grant
    }

    /// As [`Leases::grant`], for a lease that polls renew. Returns its generation, which is 0 if the table is
    /// full and the lease is not renewed.
    pub fn grant_renewed(&self, client: ClientId, inode: InodeId, since: Mark, now: Nanos) -> Option<u64> {
        let mut shard = self.rotated_shard(inode, now);
        if !shard.may_grant(client, inode, since) {
            return None;
        }
        let generation = self.if_active(client, now, |now| self.renewed.grant(client, inode, now))?;
        if generation.is_none() {
            shard.hold(client, inode, Cached::Everything);
        }
        Some(generation.unwrap_or(0))
    }

    /// Records the lease on an inode that the client created under a delegation. Call it before the commit,
    /// after which others can find the inode. False: the client has expired.
    pub fn grant_to_creator(&self, client: ClientId, inode: InodeId, now: Nanos) -> bool {
        self.if_active(client, now, |now| self.renewed.insert(client, inode, now)).is_some()
    }

    /// Records leases that a previous leader may have granted to `client`.
    pub fn inherit(&self, client: ClientId, inodes: &[InodeId], now: Nanos) {
        for inode in inodes {
            self.rotated_shard(*inode, now).hold(client, *inode, Cached::Everything);
        }
    }

    /// Records that the client may cache entries of the directory for the next lease period. Call it before
    /// reading them.
    pub fn visit(&self, client: ClientId, dir: InodeId, now: Nanos) {
        self.rotated_shard(dir, now).visit(client, dir);
    }

    /// Whether another client may have cached entries of the directory without a lease on it.
    pub fn has_other_visitors(&self, client: ClientId, dir: InodeId) -> bool {
        let is_other = |segment: &Segment| segment.visitors.get(&dir).is_some_and(|one| *one != Some(client));
        let shard = self.inodes.lock(dir.0);
        is_other(&shard.young) || is_other(&shard.old)
    }

    /// Whether another client may hold a lease on the inode.
    pub fn has_other_holders(&self, client: ClientId, inode: InodeId) -> bool {
        let shard = self.inodes.lock(inode.0);
        let timed = shard.timed_holders(inode).map(|(holder, _)| *holder);
        timed.chain(self.renewed.holders(inode)).any(|holder| holder != client)
    }

    /// Starts a change.
    pub fn begin(&self) -> ClaimId {
        ClaimId(self.claims.fetch_add(1, SeqCst) + 1)
    }

    /// Adds `inode` to a change, blocking new leases until [`Leases::end`]. Returns the other
    /// clients whose leases must be recalled.
    pub fn claim(
        &self,
        claim: ClaimId,
        by: ClientId,
        inode: InodeId,
        invalidation: Invalidation,
        now: Nanos,
    ) -> Vec<ClientId> {
        let mut shard = self.rotated_shard(inode, now);
        shard.visit(by, inode);
        let claimed = shard.claimed.entry(inode).or_default();
        if !claimed.by.contains(&claim) {
            claimed.is_contended |= !claimed.by.is_empty();
            claimed.by.push(claim);
        }
        let is_affected = |cached| invalidation == Invalidation::Entry || cached == Cached::Everything;
        let timed = shard.timed_holders(inode).filter(|(_, cached)| is_affected(**cached));
        let mut holders: Vec<ClientId> =
            timed.map(|(client, _)| *client).chain(self.renewed.holders(inode)).collect();
        drop(shard);
        holders.sort_unstable();
        holders.dedup();
        // A lease ends at the latest when its client expires.
        holders.retain(|client| *client != by && self.is_active(*client, now));
        holders
    }

    /// Also blocks other clients' I/O on the file until [`Leases::end`]. False: another claim does
    /// so already; retry when it ends.
    pub fn claim_data(&self, claim: ClaimId, inode: InodeId) -> bool {
        let mut shard = self.inodes.lock(inode.0);
        let claimed = shard.claimed.entry(inode).or_default();
        if claimed.exclusive.is_some_and(|other| other != claim) {
            if claimed.by.is_empty() {
                shard.claimed.remove(&inode);
            }
            return false;
        }
        claimed.exclusive = Some(claim);
        true
    }

    /// Whether a claim blocks I/O on the file.
    pub fn is_data_claimed(&self, inode: InodeId) -> bool {
        self.inodes.lock(inode.0).claimed.get(&inode).is_some_and(|claimed| claimed.exclusive.is_some())
    }

    /// Records that the client has invalidated the inode's attributes and data, or that its lease
    /// has run out. The inode must be claimed: otherwise the client may have a newer lease by now.
    pub fn invalidated(&self, client: ClientId, inode: InodeId, now: Nanos) {
        let shard = &mut *self.rotated_shard(inode, now);
        shard.visit(client, inode);
        for segment in [&mut shard.young, &mut shard.old] {
            if let Some(cached) = segment.held.get_mut(&inode).and_then(|holders| holders.get_mut(&client)) {
                *cached = Cached::NamesOnly;
            }
        }
        if self.renewed.remove(client, inode) {
            shard.hold(client, inode, Cached::NamesOnly);
        }
    }

    /// Ends a change by `by`, which modified `inodes` if `committed`. Returns whether `by` gets a
    /// lease on `replied`, the inode in its reply.
    pub fn end(
        &self,
        claim: ClaimId,
        by: ClientId,
        inodes: &[InodeId],
        committed: bool,
        replied: Option<InodeId>,
        now: Nanos,
    ) -> bool {
        self.rotate(now);
        // Each inode stays claimed until its shard has the change, so later marks need not wait for that.
        let mark = Mark(self.change_count.fetch_add(1, SeqCst) + 1);
        let mut granted = false;
        for inode in inodes {
            let mut shard = self.inodes.lock(inode.0);
            // A change that ends otherwise may have committed some of its steps.
            let by =
                if committed { Some(by) } else { shard.young.changed.get(inode).and_then(|last| last.by) };
            // A change with a later mark may have got the lock first.
            let at = shard.last_change(*inode).map_or(mark, |last| last.at.max(mark));
            shard.young.changed.insert(*inode, LastChange { by, at });
            if let Some(claimed) = shard.claimed.get_mut(inode) {
                granted |= committed && replied == Some(*inode) && !claimed.is_contended;
                claimed.by.retain(|c| *c != claim);
                if claimed.exclusive == Some(claim) {
                    claimed.exclusive = None;
                }
                if claimed.by.is_empty() && claimed.exclusive.is_none() {
                    shard.claimed.remove(inode);
                }
            }
        }
        granted && replied.is_some_and(|inode| self.grant(by, inode, mark, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    const A: ClientId = ClientId(1);
    const B: ClientId = ClientId(2);
    const FILE: InodeId = InodeId(7);

    fn at(ms: u64) -> Nanos {
        Nanos::ZERO.after(Duration::from_millis(ms))
    }

    fn both_active() -> Leases {
        let leases = Leases::new(at(0));
        leases.poll(A, at(0));
        leases.poll(B, at(0));
        leases
    }

    #[test]
    fn a_claim_recalls_other_holders_and_blocks_new_leases() {
        let leases = both_active();
        let mark = leases.mark();
        assert!(leases.grant(A, FILE, mark, at(1)) && leases.grant(B, FILE, mark, at(1)));
        let change = leases.begin();
        assert_eq!(leases.claim(change, A, FILE, Invalidation::Inode, at(2)), [B]);
        assert!(!leases.grant(B, FILE, leases.mark(), at(2)), "the inode is about to change");
        leases.invalidated(B, FILE, at(2));
        assert!(leases.claim(change, A, FILE, Invalidation::Inode, at(3)).is_empty());
        assert_eq!(leases.claim(change, A, FILE, Invalidation::Entry, at(3)), [B], "it may still have names");
        let before = leases.mark();
        assert!(leases.end(change, A, &[FILE], true, Some(FILE), at(4)));
        assert!(!leases.grant(A, FILE, before, at(5)), "read before the change");
        assert!(leases.grant(A, FILE, leases.mark(), at(5)));
        assert!(!leases.grant(B, FILE, leases.mark(), at(5)), "another node changed it a moment ago");
        assert!(leases.grant(B, FILE, leases.mark(), at(5 + 2 * LEASE.as_millis() as u64)));
    }

    /// Both clients poll every second from `from` to `to`.
    fn keep_polling(leases: &Leases, from: u64, to: u64) {
        for second in from..=to {
            leases.poll(A, at(second * 1000));
            leases.poll(B, at(second * 1000));
        }
    }

    #[test]
    fn a_renewed_lease_is_recalled_however_old_it_is() {
        let leases = both_active();
        let generation = leases.grant_renewed(B, FILE, leases.mark(), at(0)).unwrap();
        keep_polling(&leases, 1, 100);
        assert!(leases.generations(B, at(100_000)).unwrap().oldest <= generation);
        assert!(!leases.has_other_visitors(A, FILE));
        let change = leases.begin();
        assert_eq!(leases.claim(change, A, FILE, Invalidation::Inode, at(100_000)), [B]);
        leases.invalidated(B, FILE, at(100_000));
        assert!(leases.has_other_visitors(A, FILE), "its kernel may still have entries");
        assert_eq!(leases.claim(change, A, FILE, Invalidation::Entry, at(100_000)), [B]);
        keep_polling(&leases, 101, 104);
        assert!(leases.claim(change, A, FILE, Invalidation::Entry, at(104_000)).is_empty());
    }

    #[test]
    fn leases_from_before_an_expiry_are_not_renewed() {
        let leases = both_active();
        let generation = leases.grant_renewed(B, FILE, leases.mark(), at(0)).unwrap();
        leases.poll(A, at(4900));
        leases.poll(B, at(5000));
        assert!(leases.generations(B, at(5000)).unwrap().oldest > generation);
    }

    #[test]
    fn a_reply_from_before_any_change_gets_no_lease() {
        for (committed, delay) in [(false, 0), (true, 10)] {
            let leases = both_active();
            let (before, change) = (leases.mark(), leases.begin());
            leases.claim(change, A, FILE, Invalidation::Inode, at(0));
            leases.end(change, A, &[FILE], committed, None, at(0));
            keep_polling(&leases, 0, delay);
            assert_eq!(leases.grant_renewed(B, FILE, before, at(delay * 1000)), None);
            assert!(leases.grant_renewed(B, FILE, leases.mark(), at(delay * 1000)).is_some());
        }
    }

    #[test]
    fn an_expired_client_gets_no_lease() {
        let leases = both_active();
        let late = Nanos::ZERO.after(LIVENESS_TIMEOUT);
        assert!(!leases.grant(A, FILE, leases.mark(), late));
        leases.poll(A, late);
        assert!(leases.grant(A, FILE, leases.mark(), late));
    }

    #[test]
    fn a_poll_that_read_the_clock_before_an_expiry_does_not_undo_it() {
        let leases = both_active();
        let generation = leases.grant_renewed(B, FILE, leases.mark(), at(0)).unwrap();
        leases.poll(A, at(4900));
        assert!(leases.claim(leases.begin(), A, FILE, Invalidation::Inode, at(5000)).is_empty());
        assert!(!leases.poll(B, at(4999)));
        assert!(leases.generations(B, at(4999)).unwrap().oldest > generation);
    }

    #[test]
    fn requests_do_not_wait_for_the_shards_of_other_inodes_and_clients() {
        let leases = both_active();
        let _held = (leases.inodes.lock(FILE.0), leases.clients.lock(B.0), lock(&leases.rotation));
        let (other, change) = (InodeId(8), leases.begin());
        assert!(leases.grant_renewed(A, other, leases.mark(), at(1)).is_some());
        leases.claim(change, A, other, Invalidation::Entry, at(1));
        assert!(leases.end(change, A, &[other], true, Some(other), at(1)));
    }

    /// Threads change two files together, while another thread caches them. A lease on a stale version must be known
    /// to the table as recalled.
    #[test]
    fn concurrent_changes_recall_every_lease_on_an_older_version() {
        let (leases, files) = (both_active(), [FILE, InodeId(8)]);
        // Each file's version, and the version that A has cached. The lock stands for the order of reply and recall.
        let (versions, cached) = ([0, 0].map(AtomicU64::new), [None, None].map(Mutex::new));
        let change = || {
            let claim = leases.begin();
            for (file, cached) in files.iter().zip(&cached) {
                if leases.claim(claim, B, *file, Invalidation::Inode, at(0)).contains(&A) {
                    *lock(cached) = None;
                    leases.invalidated(A, *file, at(0));
                }
            }
            for (version, cached) in versions.iter().zip(&cached) {
                version.fetch_add(1, SeqCst);
                assert_eq!(*lock(cached), None);
            }
            // As uncommitted, so that A may get a lease again at once.
            leases.end(claim, B, &files, false, None, at(0));
            std::thread::yield_now();
        };
        std::thread::scope(|scope| {
            let writers = [(); 2].map(|()| scope.spawn(|| (0..300).for_each(|_| change())));
            for file in (0..2).cycle().take_while(|_| !writers.iter().all(|writer| writer.is_finished())) {
                let (mark, version) = (leases.mark(), versions[file].load(SeqCst));
                std::thread::yield_now();
                let mut cached = lock(&cached[file]);
                if leases.grant_renewed(A, files[file], mark, at(0)).is_some() {
                    assert_eq!(version, versions[file].load(SeqCst));
                    *cached = Some(version);
                }
            }
        });
    }

    #[test]
    fn data_claims_are_exclusive() {
        let leases = both_active();
        let (one, two) = (leases.begin(), leases.begin());
        assert!(leases.claim_data(one, FILE) && leases.claim_data(one, FILE));
        assert!(!leases.claim_data(two, FILE));
        leases.end(one, A, &[FILE], false, None, at(1));
        assert!(!leases.is_data_claimed(FILE) && leases.claim_data(two, FILE));
        leases.end(two, B, &[FILE], false, None, at(1));
        assert!(leases.inodes.lock(FILE.0).claimed.is_empty());
    }

    /// Interleaves caching clients and changes at random. After a commit, no other client's cache
    /// may be stale. Each file has three versioned parts: its attributes (0) and two directory
    /// entries (1 and 2).
    #[test]
    fn no_cache_is_stale_after_a_commit() {
        for seed in 0..200 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let leases = Leases::new(at(0));
            let clients = [A, B, ClientId(3)];
            let (mut now, mut version) = (0, [[0_u64; 3]; 3]);
            let mut polled = HashMap::new();
            let (lease, timeout) = (LEASE.as_millis() as u64, LIVENESS_TIMEOUT.as_millis() as u64);
            // Client, file, part, version and expiry of each cached item.
            let mut cached: Vec<(ClientId, usize, usize, u64, u64)> = Vec::new();
            let mut requests: Vec<(ClientId, usize, usize, [u64; 3], Mark, u64)> = Vec::new();
            let mut changing: Vec<(ClaimId, ClientId, usize, usize)> = Vec::new();
            let mut commits = 0;
            for _ in 0..400 {
                now += rng.random_range(0..200);
                let (client, file) = (clients[rng.random_range(0..3)], rng.random_range(0..3_usize));
                let part = rng.random_range(0..3_usize);
                let old = if part == 0 { Invalidation::Inode } else { Invalidation::Entry };
                let id = InodeId(file as u64 + 1);
                match rng.random_range(0..6) {
                    0 => {
                        leases.poll(client, at(now));
                        polled.insert(client, now);
                    }
                    1 => requests.push((client, file, part, version[file], leases.mark(), now)),
                    2 | 3 if !requests.is_empty() => {
                        let (client, file, part, seen, mark, asked) = requests.swap_remove(0);
                        if leases.grant(client, InodeId(file as u64 + 1), mark, at(now)) {
                            let until = (asked + lease).min(polled[&client] + timeout);
                            cached.extend([0, part].map(|part| (client, file, part, seen[part], until)));
                        }
                    }
                    4 => {
                        let claim = leases.begin();
                        leases.claim(claim, client, id, old, at(now));
                        changing.push((claim, client, file, part));
                    }
                    _ if !changing.is_empty() => {
                        let (claim, by, file, part) = changing.swap_remove(0);
                        let (id, old) = (
                            InodeId(file as u64 + 1),
                            if part == 0 { Invalidation::Inode } else { Invalidation::Entry },
                        );
                        for holder in leases.claim(claim, by, id, old, at(now)) {
                            cached
                                .retain(|(c, f, p, ..)| (*c, *f) != (holder, file) || ![0, part].contains(p));
                            leases.invalidated(holder, id, at(now));
                        }
                        version[file][0] += 1;
                        version[file][part] += 1;
                        cached.retain(|(c, f, ..)| (*c, *f) != (by, file));
                        if leases.end(claim, by, &[id], true, Some(id), at(now)) {
                            let until = (now + lease).min(polled[&by] + timeout);
                            cached.push((by, file, 0, version[file][0], until));
                        }
                        commits += 1;
                    }
                    _ => {}
                }
                for (client, file, part, seen, until) in &cached {
                    assert!(
                        now >= *until || *seen == version[*file][*part],
                        "seed {seed}: {client} has part {part} of {file} as it was at {seen}"
                    );
                }
            }
            assert!(commits > 10, "seed {seed}");
        }
    }
}
