//! Lease recalls and client liveness. Before a change commits, every other client that may have cached the
//! affected state must drop it. [`fs3_core::leases`] decides whom to recall. This module delivers the recalls
//! and waits for the acknowledgements.

use super::brief_opens::BriefOpens;
use super::directory_users::DirectoryUsers;
use crate::clock::Clock;
use crate::error::MetaError;
use crate::schema::Stamp;
use firefly_proto::{meta as wire, meta_compat};
use firefly_types::{ClientId, InodeId, Nanos, lock};
use fs3_core::leases::{ClaimId, Invalidation, LEASE, LIVENESS_TIMEOUT, Leases, Mark};
use fs3_core::snapshots::View;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The client id of the server's own transactions.
pub(crate) const SERVER: ClientId = ClientId(0);

/// How long a poll is held open when there is nothing to recall. Well below a client's request timeout.
const POLL_TIME: Duration = Duration::from_secs(1);

/// Longest wait for a live client to flush its writes. Below a client's request timeout, so that the waiting
/// client retries instead of failing.
const RECALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Lookups stop waiting for a client that has not flushed after this long, because its storage is not
/// responding.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Limit on the recalls in one reply, which must fit in a frame header.
const MAX_RECALL_BYTES: usize = 256 << 10;

/// After a change of more inodes, its client clears the whole cache.
const MAX_TRAILER_INODES: usize = 8192;

/// The pending recalls of one client.
#[derive(Default)]
struct Mailbox {
    unacknowledged: BTreeMap<u64, (Instant, wire::Recall)>,
    arrived: Arc<Notify>,
    acknowledged: Arc<Notify>,
}

/// Polls and recalls lock this. Other requests normally need only [`Recaller::leases`].
#[derive(Default)]
struct State {
    mailboxes: HashMap<ClientId, Mailbox>,
    /// Clients that may hold leases from an earlier server and have not reported them yet.
    awaited: HashSet<ClientId>,
    recalls: u64,
    /// For each unresponsive client, the files on which its buffered writes were fenced. Cleared when it
    /// returns.
    fenced: HashMap<ClientId, HashSet<InodeId>>,
    /// The clients that are not [`Standing::Current`] although they may be alive.
    standings: HashMap<ClientId, Standing>,
}

/// The live clients, their leases and their pending recalls.
pub(crate) struct Recaller {
    clock: Arc<dyn Clock>,
    /// Differs after each start.
    instance: u64,
    /// The time by which all leases from an earlier server have expired.
    settled: Instant,
    /// The time by which every live client has polled.
    all_polled_by: Nanos,
    leases: Leases,
    state: Mutex<State>,
    /// Signalled when a client has reported its leases or a claim ends.
    changed: Notify,
    brief_opens: BriefOpens,
    directory_users: DirectoryUsers,
    /// The clients that may have renewed leases on the inodes of each snapshot, by its slot.
    snapshot_readers: Mutex<HashMap<u16, BTreeSet<ClientId>>>,
}

/// A granted lease. The default is none.
#[derive(Clone, Copy, Default)]
pub(crate) struct Lease {
    pub(crate) millis: u32,
    /// 0: polls do not renew it.
    pub(crate) generation: u64,
}

impl Lease {
    pub(crate) fn add_to(self, inode: &mut wire::Inode) {
        (inode.lease_ms, inode.lease_generation) = (self.millis, self.generation);
    }
}

/// The liveness of a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Liveness {
    /// It responds to recalls.
    Alive,
    /// It is unresponsive. Its uncommitted writes are lost.
    Dead,
}

/// What has happened to a client since its last new delegation. Before it asks for another, it has sent all changes
/// that it deferred before it became unresponsive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    /// Other clients have always waited for it.
    Current,
    /// Other clients may have proceeded without it.
    Late,
    /// One of its deferred changes was refused for that reason.
    Fenced,
}

/// A recall to send to one client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PendingRecall {
    client: ClientId,
    inode: InodeId,
    /// The client may have dirty data, so the expiry of its lease is not enough.
    writes: bool,
}

impl Recaller {
    /// `awaited` are the clients that may hold leases from an earlier server.
    pub(crate) fn new(clock: Arc<dyn Clock>, is_new: bool, awaited: HashSet<ClientId>) -> Arc<Self> {
        let (now, instance) = (clock.monotonic(), clock.tick());
        let state = State { awaited, ..State::default() };
        Arc::new(Self {
            directory_users: DirectoryUsers::new(&*clock, is_new),
            clock,
            instance,
            settled: Instant::now() + LEASE,
            all_polled_by: if is_new { now } else { now.after(LIVENESS_TIMEOUT) },
            leases: Leases::for_memory(now, firefly_types::memory::usable_bytes()),
            state: Mutex::new(state),
            changed: Notify::new(),
            brief_opens: BriefOpens::default(),
            snapshot_readers: Mutex::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Waits until the leases from an earlier server have expired or been reported.
    pub(crate) async fn settled(&self) {
        while Instant::now() < self.settled {
            let changed = self.changed.notified();
            if self.lock().awaited.is_empty() {
                return;
            }
            // Check again after a wake-up or a timeout.
            let _ = tokio::time::timeout_at(self.settled, changed).await;
        }
    }

    /// Whether the client has no leases from this or any earlier server.
    pub(crate) fn is_absent(&self, client: ClientId) -> bool {
        Instant::now() >= self.settled && !self.leases.is_active(client, self.clock.monotonic())
    }

    /// Whether the client has polled this server within the liveness timeout.
    pub(crate) fn is_polling(&self, client: ClientId) -> bool {
        self.leases.is_active(client, self.clock.monotonic())
    }

    /// Take this before reading a reply from the store.
    pub(crate) fn mark(&self) -> Mark {
        self.leases.mark()
    }

    /// Whether another client may have cached or buffered data.
    pub(crate) fn has_others(&self, client: ClientId) -> bool {
        let now = self.clock.monotonic();
        now < self.all_polled_by || self.leases.has_others(client, now)
    }

    /// The liveness of the client.
    pub(crate) fn liveness(&self, client: ClientId) -> Liveness {
        let now = self.clock.monotonic();
        if self.leases.is_active(client, now) || now < self.all_polled_by {
            Liveness::Alive
        } else {
            Liveness::Dead
        }
    }

    /// Grants a lease on an inode that no other client writes.
    pub(crate) fn grant(&self, client: ClientId, id: InodeId, since: Mark) -> Lease {
        self.grant_renewed(client, [id], since).unwrap_or_default()
    }

    /// Grants leases that the client's polls renew. Returns one that holds for all inodes, or `None` if any was
    /// refused.
    pub(crate) fn grant_renewed(
        &self,
        client: ClientId,
        inodes: impl IntoIterator<Item = InodeId>,
        since: Mark,
    ) -> Option<Lease> {
        let now = self.clock.monotonic();
        let mut generation = u64::MAX;
        for id in inodes {
            match View::split(id).0 {
                View::Live => {}
                View::Snapshot(slot) => {
                    lock(&self.snapshot_readers).entry(slot).or_default().insert(client);
                }
                // Taking a snapshot would have to recall the list of every directory in the tree.
                View::Listing => return None,
            }
            generation = generation.min(self.leases.grant_renewed(client, id, since, now)?);
        }
        Some(Lease { millis: LEASE.as_millis() as u32, generation })
    }

    /// Lets the leases on a deleted snapshot expire. Its readers lose their other leases too, which is cheaper than a recall
    /// for each inode.
    pub(crate) fn end_snapshot_leases(&self, slot: u16) {
        let readers = lock(&self.snapshot_readers).remove(&slot).unwrap_or_default();
        readers.into_iter().for_each(|client| self.leases.end_renewal(client, self.clock.monotonic()));
    }

    /// Records that the client is about to read entries of the directory.
    pub(crate) fn visit(&self, client: ClientId, dir: InodeId) {
        self.leases.visit(client, dir, self.clock.monotonic());
        self.directory_users.record(client, dir, &*self.clock);
    }

    /// Whether no other client has ever used the directory.
    pub(crate) fn is_private(&self, client: ClientId, dir: &wire::Inode) -> bool {
        let created = dir.btime.and_then(|time| Stamp::from_wire(time).ok());
        created.is_some_and(|created| self.directory_users.is_private(client, InodeId(dir.inode_id), created))
    }

    /// Whether no other client has cached entries of a directory that was just delegated to `client`.
    pub(crate) fn is_unvisited(&self, client: ClientId, dir: InodeId) -> bool {
        self.clock.monotonic() >= self.all_polled_by && !self.leases.has_other_visitors(client, dir)
    }

    /// Records a client's poll.
    pub(crate) fn poll(&self, client: ClientId, poll: &wire::WatchRequest) {
        let (mut state, now) = (self.lock(), self.clock.monotonic());
        if !self.leases.poll(client, now) {
            state.fenced.remove(&client);
            if now >= self.all_polled_by {
                state.standings.entry(client).or_insert(Standing::Late);
            }
        }
        if poll.instance == self.instance {
            let held: Vec<InodeId> = poll.held.iter().copied().map(InodeId).collect();
            self.leases.inherit(client, &held, now);
            if !poll.more && state.awaited.remove(&client) {
                drop(state);
                self.changed.notify_waiters();
            }
        }
    }

    /// Waits for recalls for a polling client, and returns them.
    pub(crate) async fn recalls(&self, client: ClientId, poll: &wire::WatchRequest) -> wire::WatchReply {
        let (instance, presence_ms) = (self.instance, LIVENESS_TIMEOUT.as_millis() as u32);
        let mut reply = wire::WatchReply { instance, presence_ms, ..meta_compat::watch_reply() };
        let (began, is_held) = (self.clock.monotonic(), poll.instance == instance && !poll.more);
        let deadline = Instant::now() + POLL_TIME;
        let arrived = self.lock().mailboxes.entry(client).or_default().arrived.clone();
        loop {
            let notified = arrived.notified();
            {
                let (state, now) = (self.lock(), self.clock.monotonic());
                let generations = self.leases.generations(client, now);
                reply.generation = generations.map_or(0, |generations| generations.newest);
                if !is_held {
                    return reply;
                }
                let mailbox = state.mailboxes.get(&client);
                let new = mailbox
                    .into_iter()
                    .flat_map(|m| m.unacknowledged.range(poll.received.saturating_add(1)..));
                let mut bytes = 0;
                for (_, (_, recall)) in new {
                    if bytes > MAX_RECALL_BYTES {
                        return reply;
                    }
                    bytes += recall.encoded_len();
                    reply.recalls.push(recall.clone());
                }
                if !reply.recalls.is_empty() || Instant::now() >= deadline {
                    // A later recall is sent after `now`, so the lease ends before that recall times out.
                    let lease_ms = (now.since(began) + LEASE).as_millis() as u32;
                    reply.renewal = generations
                        .map(|generations| wire::Renewal { lease_ms, oldest_generation: generations.oldest });
                    return reply;
                }
            }
            let _ = tokio::time::timeout_at(deadline, notified).await;
        }
    }

    /// Records that the client has completed these recalls.
    pub(crate) fn recalled(&self, client: ClientId, ids: &[u64]) {
        if let Some(mailbox) = self.lock().mailboxes.get_mut(&client) {
            ids.iter().for_each(|id| drop(mailbox.unacknowledged.remove(id)));
            mailbox.acknowledged.notify_waiters();
        }
    }

    /// Records that the client has shut down cleanly.
    pub(crate) fn leave(&self, client: ClientId) {
        let mut state = self.lock();
        self.leases.leave(client, self.clock.monotonic());
        if let Some(mailbox) = state.mailboxes.remove(&client) {
            mailbox.acknowledged.notify_waiters();
        }
        state.awaited.remove(&client);
        state.standings.remove(&client);
        drop(state);
        self.changed.notify_waiters();
    }

    /// Queues a recall. Returns its id, and the signal for the client's acknowledgements.
    fn send(&self, pending: &PendingRecall, recall: wire::Recall) -> (u64, Arc<Notify>) {
        let mut state = self.lock();
        state.recalls += 1;
        // The id is never 0, a client's initial value, and exceeds all ids of an earlier server.
        let id = self.instance + state.recalls;
        let mailbox = state.mailboxes.entry(pending.client).or_default();
        let recall = wire::Recall { id, inode_id: pending.inode.0, ..recall };
        mailbox.unacknowledged.insert(id, (Instant::now(), recall));
        mailbox.arrived.notify_waiters();
        mailbox.arrived.notify_one();
        (id, mailbox.acknowledged.clone())
    }

    /// Whether the recall is still pending. `None`: its mailbox was removed, so nobody knows whether it was handled.
    fn is_pending(&self, client: ClientId, id: u64, acknowledged: &Arc<Notify>) -> Option<bool> {
        let state = self.lock();
        let mailbox = state.mailboxes.get(&client).filter(|m| Arc::ptr_eq(&m.acknowledged, acknowledged))?;
        Some(mailbox.unacknowledged.contains_key(&id))
    }

    /// Sends recalls and waits until they are acknowledged or no longer needed. Returns the inodes whose
    /// recall was not acknowledged, or `None` if a live writer has not finished in time.
    async fn recall_and_wait(
        &self,
        to_recall: &[PendingRecall],
        kind: &wire::Recall,
        names: &HashMap<InodeId, Vec<wire::Name>>,
    ) -> Option<BTreeSet<InodeId>> {
        let recall = |pending: &PendingRecall| wire::Recall {
            names: names.get(&pending.inode).cloned().unwrap_or_default(),
            ..kind.clone()
        };
        let sent: Vec<_> =
            to_recall.iter().map(|pending| (self.send(pending, recall(pending)), pending)).collect();
        let (started, mut unacknowledged) = (Instant::now(), Vec::new());
        for ((id, acknowledged), pending) in sent {
            loop {
                let changed = acknowledged.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                match self.is_pending(pending.client, id, &acknowledged) {
                    Some(true) => {}
                    Some(false) => break,
                    None => break unacknowledged.push(pending.inode),
                }
                let gone = self.liveness(pending.client) != Liveness::Alive;
                // No lease has been granted or renewed since the recall, so a reader's has expired by now.
                if gone || (!pending.writes && started.elapsed() >= LEASE) {
                    if gone {
                        tracing::warn!(client = %pending.client, inode = %pending.inode, "a client did not respond to a recall: revoking its leases");
                        let mut state = self.lock();
                        self.leases.leave(pending.client, self.clock.monotonic());
                        state.mailboxes.remove(&pending.client);
                    }
                    unacknowledged.push(pending.inode);
                    break;
                }
                if started.elapsed() >= RECALL_TIMEOUT {
                    return None;
                }
                let _ = tokio::time::timeout(Duration::from_millis(50), changed).await;
            }
        }
        Some(unacknowledged.into_iter().collect())
    }

    /// Whether the client is dead and its writes to the file have not been fenced yet.
    pub(crate) fn has_left(&self, client: ClientId, inode: InodeId) -> bool {
        self.liveness(client) == Liveness::Dead && !self.is_fenced(client, inode)
    }

    /// Whether the client's writes to the file were fenced, and it has not returned since.
    pub(crate) fn is_fenced(&self, client: ClientId, inode: InodeId) -> bool {
        self.lock().fenced.get(&client).is_some_and(|files| files.contains(&inode))
    }

    /// Whether a recall of this file has been pending at the client for [`STALL_TIMEOUT`].
    fn is_stalled(&self, pending: &PendingRecall) -> bool {
        let state = self.lock();
        let unacknowledged = state.mailboxes.get(&pending.client).map(|m| m.unacknowledged.values());
        let of_file = |recall: &wire::Recall| recall.inode_id == pending.inode.0;
        unacknowledged
            .into_iter()
            .flatten()
            .any(|(since, recall)| of_file(recall) && since.elapsed() >= STALL_TIMEOUT)
    }

    /// Makes other clients flush their writes to these files, and their deferred changes in these directories. If the
    /// caller `has_synced`, they also drop their mapped pages. Returns false if the caller must retry. Unless it
    /// `skips_stalled` writers of files, it must retry until those have flushed.
    pub(crate) async fn flush_writers(
        &self,
        writers: &[(ClientId, wire::Inode)],
        skips_stalled: bool,
        has_synced: bool,
    ) -> bool {
        let is_directory = |inode: &wire::Inode| inode.kind() == wire::InodeKind::Directory;
        let pending = |(client, inode): &(ClientId, wire::Inode)| {
            let pending = PendingRecall { client: *client, inode: InodeId(inode.inode_id), writes: true };
            (is_directory(inode) || !self.is_stalled(&pending)).then_some(pending)
        };
        let to_recall: Vec<PendingRecall> = writers.iter().filter_map(pending).collect();
        // Each retry of each waiting program would otherwise add a recall to the stalled client's queue.
        if to_recall.len() < writers.len() && !skips_stalled {
            return false;
        }
        let look = wire::Recall { look: true, has_synced, ..Default::default() };
        self.recall_and_wait(&to_recall, &look, &HashMap::new()).await.is_some_and(|unacknowledged| {
            !writers
                .iter()
                .any(|(_, inode)| is_directory(inode) && unacknowledged.contains(&InodeId(inode.inode_id)))
        })
    }

    /// The clients that respond to recalls.
    pub(crate) fn clients(&self) -> Vec<ClientId> {
        self.leases.active_clients(self.clock.monotonic())
    }

    /// Makes all clients return their unused reservations. False: some are still flushing, so ask again.
    ///
    /// Clients without a reservation are asked too: their deferred unlinks and closes may free quota.
    pub(crate) async fn recall_quotas(&self, quotas: wire::QuotaRecall) -> bool {
        let to_recall = self.clients().into_iter().map(|client| PendingRecall {
            client,
            inode: InodeId(0),
            writes: true,
        });
        let to_recall: Vec<PendingRecall> = to_recall.filter(|pending| !self.is_stalled(pending)).collect();
        let recall = wire::Recall { look: true, quotas: Some(quotas), ..Default::default() };
        self.recall_and_wait(&to_recall, &recall, &HashMap::new()).await.is_some()
    }

    /// Waits until no client has exclusive access to the data of `inode`. Returns false on timeout.
    pub(crate) async fn wait_for_data(&self, inode: InodeId) -> bool {
        let deadline = Instant::now() + RECALL_TIMEOUT;
        loop {
            let changed = self.changed.notified();
            if !self.leases.is_data_claimed(inode) {
                return true;
            }
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                return false;
            }
        }
    }

    /// Starts a change on behalf of `client`.
    pub(crate) fn claim(self: &Arc<Self>, client: ClientId) -> Claim {
        let id = self.leases.begin();
        Claim {
            recaller: self.clone(),
            id,
            by: client,
            inodes: BTreeSet::new(),
            to_recall: BTreeMap::new(),
            unacknowledged: HashSet::new(),
            stopped: BTreeMap::new(),
            fenced: Vec::new(),
            revoked: BTreeMap::new(),
            delegations: Vec::new(),
            names: HashMap::new(),
            unnamed: HashMap::new(),
            data: BTreeSet::new(),
            busy: None,
        }
    }
}

/// The inodes that a running change touches. No lease on them is granted until this is dropped.
pub(crate) struct Claim {
    recaller: Arc<Recaller>,
    id: ClaimId,
    by: ClientId,
    inodes: BTreeSet<InodeId>,
    /// The recalls that must complete before the change can commit, with [`PendingRecall::writes`].
    to_recall: BTreeMap<(InodeId, ClientId), bool>,
    /// Inodes whose recall timed out at some client.
    unacknowledged: HashSet<InodeId>,
    /// Writers that have flushed and stopped.
    stopped: BTreeMap<InodeId, Vec<ClientId>>,
    /// Dead writers, whose buffered writes are fenced once the change commits.
    fenced: Vec<(ClientId, InodeId)>,
    /// Dead writers whose requests in flight storage must refuse before the change commits, and whether it does.
    revoked: BTreeMap<ClientId, bool>,
    /// The holder, directory and session of each delegation that must be revoked before the change runs again.
    delegations: Vec<(ClientId, InodeId, u64)>,
    names: HashMap<InodeId, Vec<wire::Name>>,
    /// How many of an inode's names each client has invalidated.
    unnamed: HashMap<InodeId, HashMap<ClientId, usize>>,
    /// Files to whose data this change has exclusive access.
    data: BTreeSet<InodeId>,
    /// A file to whose data another change has exclusive access.
    busy: Option<InodeId>,
}

impl Claim {
    fn note(&mut self, pending: PendingRecall) {
        *self.to_recall.entry((pending.inode, pending.client)).or_default() |= pending.writes;
    }

    pub(crate) fn client(&self) -> ClientId {
        self.by
    }

    /// The inodes that the change has touched.
    pub(crate) fn inodes(&self) -> Vec<InodeId> {
        self.inodes.iter().copied().collect()
    }

    /// The standing of the client that makes the change.
    pub(crate) fn standing(&self) -> Standing {
        // In this order, because a poll between the two makes a dead client alive and late.
        let is_dead = self.recaller.liveness(self.by) == Liveness::Dead;
        let stored = self.recaller.lock().standings.get(&self.by).copied();
        stored.unwrap_or(if is_dead { Standing::Late } else { Standing::Current })
    }

    pub(crate) fn set_standing(&self, standing: Standing) {
        match standing {
            Standing::Current => self.recaller.lock().standings.remove(&self.by),
            _ => self.recaller.lock().standings.insert(self.by, standing),
        };
    }

    /// Records that the client uses the directory.
    pub(crate) fn note_use(&self, dir: InodeId) {
        if self.by != SERVER {
            self.recaller.directory_users.record(self.by, dir, &*self.recaller.clock);
        }
    }

    /// Declares that the change will modify `inode`.
    pub(crate) fn touch(&mut self, inode: InodeId) {
        self.inodes.insert(inode);
        let now = self.recaller.clock.monotonic();
        let holders = self.recaller.leases.claim(self.id, self.by, inode, Invalidation::Inode, now);
        for client in holders {
            self.note(PendingRecall { client, inode, writes: false });
        }
    }

    /// Declares that the change will remove the entry `name` in `parent`, which refers to `inode`.
    pub(crate) fn unname(&mut self, parent: InodeId, name: &[u8], inode: InodeId) {
        let names = self.names.entry(inode).or_default();
        let known = names.iter().position(|known| known.parent == parent.0 && known.name == name);
        let nth = known.unwrap_or_else(|| {
            names.push(wire::Name { parent: parent.0, name: name.to_vec() });
            names.len() - 1
        });
        self.touch(inode);
        let now = self.recaller.clock.monotonic();
        let holders = self.recaller.leases.claim(self.id, self.by, inode, Invalidation::Entry, now);
        for client in holders {
            let forgotten = self.unnamed.get(&inode).and_then(|clients| clients.get(&client));
            if forgotten.is_none_or(|forgotten| *forgotten <= nth) {
                self.note(PendingRecall { client, inode, writes: false });
            }
        }
    }

    /// Whether a change of `inode` would recall another client's lease.
    pub(crate) fn has_other_holders(&self, inode: InodeId) -> bool {
        self.recaller.leases.has_other_holders(self.by, inode)
    }

    /// Whether another client had cached a name of `inode`.
    pub(crate) fn was_known(&self, inode: InodeId) -> bool {
        self.unnamed.contains_key(&inode)
    }

    pub(crate) fn liveness(&self, client: ClientId) -> Liveness {
        self.recaller.liveness(client)
    }

    /// Records that the client, which has an access key, has the file open without a session.
    pub(crate) fn note_opened(&self, inode: InodeId) {
        self.recaller.brief_opens.add(self.by, inode, self.recaller.clock.monotonic());
    }

    /// Whether a client with an access key has recently had the file open without a session.
    pub(crate) fn was_opened_by(&self, client: ClientId, inode: InodeId) -> bool {
        self.recaller.brief_opens.contains(client, inode, self.recaller.clock.monotonic())
    }

    /// Whether a client that did not acknowledge its recall may have opened the file under its lease.
    pub(crate) fn may_be_open(&self, inode: InodeId) -> bool {
        self.unacknowledged.contains(&inode)
    }

    /// Gives the client a lease on an inode that it created under a delegation. Returns its duration in
    /// milliseconds, or 0.
    pub(crate) fn grant_to_creator(&self, inode: InodeId) -> u32 {
        let now = self.recaller.clock.monotonic();
        let granted = self.recaller.leases.grant_to_creator(self.by, inode, now);
        if granted { LEASE.as_millis() as u32 } else { 0 }
    }

    /// The inodes that the change has touched, for the client's own cache.
    pub(crate) fn trailer(&self) -> wire::ChangeTrailer {
        let inode_ids = || self.inodes.iter().map(|inode| inode.0).collect();
        let touched =
            (self.inodes.len() <= MAX_TRAILER_INODES).then(|| wire::TouchedInodes { inode_ids: inode_ids() });
        wire::ChangeTrailer { touched }
    }

    /// Requests that `client`, which has the file open for writing, flush its writes and revalidate before it
    /// continues. Returns its liveness.
    pub(crate) fn stop(&mut self, client: ClientId, inode: InodeId) -> Liveness {
        let liveness = self.recaller.liveness(client);
        if liveness == Liveness::Alive && !self.has_stopped(client, inode) {
            self.note(PendingRecall { client, inode, writes: true });
        }
        liveness
    }

    pub(crate) fn has_stopped(&self, client: ClientId, inode: InodeId) -> bool {
        self.stopped.get(&inode).is_some_and(|clients| clients.contains(&client))
    }

    /// Declares that the change fences a dead client's writes to the file. Returns false if they are already
    /// fenced and the client has not returned since.
    pub(crate) fn fence(&mut self, client: ClientId, inode: InodeId) -> bool {
        let known = self.recaller.lock().fenced.get(&client).map(|files| files.contains(&inode));
        if known.is_none() {
            self.revoked.entry(client).or_default();
        }
        let known = known == Some(true);
        if !known {
            self.fenced.push((client, inode));
        }
        !known
    }

    /// The clients whose storage sessions must be revoked before the change runs again.
    pub(crate) fn take_revocations(&mut self) -> Vec<ClientId> {
        let pending = self
            .revoked
            .iter_mut()
            .filter_map(|(client, done)| (!std::mem::replace(done, true)).then_some(*client));
        pending.collect()
    }

    /// Requests the revocation of an unresponsive client's delegation.
    pub(crate) fn revoke_delegation(&mut self, delegation: (ClientId, InodeId, u64)) {
        self.delegations.push(delegation);
    }

    pub(crate) fn take_delegations(&mut self) -> Vec<(ClientId, InodeId, u64)> {
        std::mem::take(&mut self.delegations)
    }

    /// Records that a transaction that fenced writers has committed.
    pub(crate) fn fenced(&mut self) {
        if self.fenced.is_empty() {
            return;
        }
        let (mut state, now) = (self.recaller.lock(), self.recaller.clock.monotonic());
        for (client, inode) in self.fenced.drain(..) {
            // A client that has returned may have written since.
            if !self.recaller.leases.is_active(client, now) {
                state.fenced.entry(client).or_default().insert(inode);
            }
        }
    }

    /// Takes exclusive access to the file's data until the change ends.
    pub(crate) fn take_data(&mut self, inode: InodeId) {
        self.touch(inode);
        if self.data.contains(&inode) {
            return;
        }
        if self.recaller.leases.claim_data(self.id, inode) {
            self.data.insert(inode);
            // Writers that stopped earlier may have resumed since.
            self.stopped.remove(&inode);
        } else {
            self.busy = Some(inode);
        }
    }

    /// Whether another change has exclusive access to a file that this one needs. Taking more files in that
    /// state could deadlock.
    pub(crate) fn is_busy(&self) -> bool {
        self.busy.is_some()
    }

    /// Fails if recalls are needed before the change can commit. [`Claim::settle`] performs them.
    pub(crate) fn check(&self) -> Result<(), MetaError> {
        let has_revoked = self.delegations.is_empty() && self.revoked.values().all(|done| *done);
        let is_settled = self.to_recall.is_empty() && self.busy.is_none() && has_revoked;
        if is_settled { Ok(()) } else { Err(MetaError::Recalling) }
    }

    /// Performs the recalls that the change is waiting for.
    pub(crate) async fn settle(&mut self) -> Result<(), MetaError> {
        let late =
            |what| MetaError::Unavailable(format!("another node is still {what} this file: try again"));
        let to_recall: Vec<PendingRecall> = std::mem::take(&mut self.to_recall)
            .into_iter()
            .map(|((inode, client), writes)| PendingRecall { client, inode, writes })
            .collect();
        if let Some(inode) = self.busy.take() {
            // Writers that are stopped now could resume before this change has the data.
            return if self.recaller.wait_for_data(inode).await { Ok(()) } else { Err(late("changing")) };
        }
        let kind = wire::Recall { is_internal: self.by == SERVER, ..Default::default() };
        let unacknowledged = self.recaller.recall_and_wait(&to_recall, &kind, &self.names).await;
        let unacknowledged = unacknowledged.ok_or_else(|| late("flushing its writes to"))?;
        self.unacknowledged.extend(&unacknowledged);
        for pending in &to_recall {
            // A writer that was only stopped may have got a new lease since the recall.
            if self.inodes.contains(&pending.inode) {
                let now = self.recaller.clock.monotonic();
                self.recaller.leases.invalidated(pending.client, pending.inode, now);
            }
            let names = self.names.get(&pending.inode).map_or(0, Vec::len);
            self.unnamed.entry(pending.inode).or_default().insert(pending.client, names);
        }
        // A writer that did not answer may be back before the change runs again, with all that it had buffered.
        let has_stopped =
            |pending: &&PendingRecall| pending.writes && !unacknowledged.contains(&pending.inode);
        for pending in to_recall.iter().filter(has_stopped) {
            self.stopped.entry(pending.inode).or_default().push(pending.client);
        }
        Ok(())
    }

    /// Ends a committed change whose reply contains the new state of `returned`. Returns the lease on that inode
    /// in milliseconds.
    pub(crate) fn committed(mut self, returned: Option<InodeId>) -> u32 {
        if self.end(true, returned) { LEASE.as_millis() as u32 } else { 0 }
    }

    fn end(&mut self, committed: bool, returned: Option<InodeId>) -> bool {
        if self.inodes.is_empty() {
            return false;
        }
        let (now, inodes) =
            (self.recaller.clock.monotonic(), Vec::from_iter(std::mem::take(&mut self.inodes)));
        if committed {
            self.fenced();
        }
        let granted = self.recaller.leases.end(self.id, self.by, &inodes, committed, returned, now);
        self.recaller.changed.notify_waiters();
        granted
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.end(false, None);
    }
}
