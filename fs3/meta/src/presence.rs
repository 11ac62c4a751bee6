//! Recalls: before a change commits, every other client that may have in its cache what the change makes old is asked
//! to forget it. What must be asked of whom is decided in [`fs3_core::leases`]; here the questions travel and the
//! answers are awaited.

use crate::clock::Clock;
use crate::error::MetaError;
use firefly_proto::meta as wire;
use firefly_types::{ClientId, InodeId, Nanos, lock};
use fs3_core::leases::{ClaimId, LEASE, Leases, Mark, Old, PRESENCE};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a poll is held when there is nothing to recall: well below a client's limit for one answer.
const HELD: Duration = Duration::from_secs(1);

/// Longest wait for a client that is there and does not finish sending what it has written. Below a client's limit
/// for one answer, so that whoever waits asks again instead of giving up.
const PATIENCE: Duration = Duration::from_secs(2);

/// Whoever has not finished after this time is not waited for any more by those who only look: its storage does not
/// answer.
const STUCK: Duration = Duration::from_secs(10);

/// What one client is asked to do.
#[derive(Default)]
struct Mailbox {
    unanswered: Vec<(Instant, wire::Recall)>,
    came: Arc<Notify>,
}

#[derive(Default)]
struct State {
    leases: Leases,
    mailboxes: HashMap<ClientId, Mailbox>,
    /// Clients that an earlier run of this server may have given leases, and that have not said which.
    awaited: HashSet<ClientId>,
    recalls: u64,
    /// Clients of the first release, which cannot be asked anything, and when they were heard of last.
    deaf: HashMap<ClientId, Nanos>,
    /// Files of which others have voided what a silent client holds, until it is heard of again.
    passed_over: HashMap<ClientId, HashSet<InodeId>>,
}

/// Who is there, and what they were told.
pub(crate) struct Presence {
    clock: Arc<dyn Clock>,
    /// Differs after each start.
    instance: u64,
    /// Leases that an earlier run of this server gave have ended by then.
    settled: Instant,
    /// By then every client that still lives has polled.
    met: Nanos,
    state: Mutex<State>,
    /// A recall was answered, or a claim has ended.
    moved: Notify,
}

/// What can be expected of a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    /// It carries recalls out.
    Answers,
    /// It is of the first release: alive, and not to be asked.
    Deaf,
    /// It says nothing. What it has written and not published is lost.
    Gone,
}

/// What somebody is asked to do, and why that is waited for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Ask {
    client: ClientId,
    inode: InodeId,
    /// It may have written data in its memory: its lease's end is not enough.
    writes: bool,
}

impl Presence {
    /// `awaited`: clients that an earlier run of this server may have given leases.
    pub(crate) fn new(clock: Arc<dyn Clock>, is_new: bool, awaited: HashSet<ClientId>) -> Arc<Self> {
        let (now, instance) = (clock.monotonic(), clock.tick());
        let state = State { leases: Leases::new(now), awaited, ..State::default() };
        Arc::new(Self {
            clock,
            instance,
            settled: Instant::now() + LEASE,
            met: if is_new { now } else { now.after(PRESENCE) },
            state: Mutex::new(state),
            moved: Notify::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Waits until the leases of an earlier run have ended or are known.
    pub(crate) async fn settled(&self) {
        while Instant::now() < self.settled {
            let moved = self.moved.notified();
            if self.lock().awaited.is_empty() {
                return;
            }
            // Both mean the same: look again.
            let _ = tokio::time::timeout_at(self.settled, moved).await;
        }
    }

    /// Whether the client has no leases, whichever run may have given it some.
    pub(crate) fn is_absent(&self, client: ClientId) -> bool {
        Instant::now() >= self.settled && !self.lock().leases.is_present(client, self.clock.monotonic())
    }

    /// To be taken before an answer is read from the store.
    pub(crate) fn mark(&self) -> Mark {
        self.lock().leases.mark()
    }

    /// Whether another client may have something in its cache or its write buffer.
    pub(crate) fn has_others(&self, client: ClientId) -> bool {
        let now = self.clock.monotonic();
        now < self.met || self.lock().leases.has_others(client, now)
    }

    /// A client of the first release has sent a request.
    pub(crate) fn heard(&self, client: ClientId) {
        let now = self.clock.monotonic();
        self.lock().deaf.insert(client, now);
    }

    /// What can be expected of the client.
    pub(crate) fn standing(&self, client: ClientId) -> Standing {
        let now = self.clock.monotonic();
        let state = self.lock();
        if state.leases.is_present(client, now) {
            Standing::Answers
        } else if state.deaf.get(&client).is_some_and(|heard| now.since(*heard) < PRESENCE) {
            Standing::Deaf
        } else if now < self.met {
            Standing::Answers
        } else {
            Standing::Gone
        }
    }

    /// The lease on what `client` is told of `inode`, in milliseconds.
    pub(crate) fn grant(&self, client: ClientId, inode: InodeId, since: Mark) -> u32 {
        let granted = self.lock().leases.grant(client, inode, since, self.clock.monotonic());
        if granted { LEASE.as_millis() as u32 } else { 0 }
    }

    /// A client is there.
    pub(crate) fn poll(&self, client: ClientId, poll: &wire::WatchRequest) {
        let (mut state, now) = (self.lock(), self.clock.monotonic());
        if !state.leases.is_present(client, now) {
            state.passed_over.remove(&client);
        }
        state.leases.poll(client, now);
        if poll.instance == self.instance {
            let held: Vec<InodeId> = poll.held.iter().copied().map(InodeId).collect();
            state.leases.inherit(client, &held, now);
            if !poll.more && state.awaited.remove(&client) {
                drop(state);
                self.moved.notify_waiters();
            }
        }
    }

    /// What a client that polls is asked to do.
    pub(crate) async fn recalls(&self, client: ClientId, poll: &wire::WatchRequest) -> wire::WatchReply {
        let (instance, presence_ms) = (self.instance, PRESENCE.as_millis() as u32);
        if poll.instance != instance || poll.more {
            return wire::WatchReply { instance, presence_ms, ..Default::default() };
        }
        let deadline = Instant::now() + HELD;
        let came = self.lock().mailboxes.entry(client).or_default().came.clone();
        loop {
            let notified = came.notified();
            let recalls: Vec<wire::Recall> = {
                let state = self.lock();
                let unanswered = state.mailboxes.get(&client).map(|mailbox| &mailbox.unanswered);
                let recalls = unanswered.into_iter().flatten().map(|(_, recall)| recall);
                recalls.filter(|recall| recall.id > poll.received).cloned().collect()
            };
            if !recalls.is_empty() || Instant::now() >= deadline {
                return wire::WatchReply { instance, presence_ms, recalls, ..Default::default() };
            }
            let _ = tokio::time::timeout_at(deadline, notified).await;
        }
    }

    /// The client has carried recalls out.
    pub(crate) fn recalled(&self, client: ClientId, ids: &[u64]) {
        let mut state = self.lock();
        let Some(mailbox) = state.mailboxes.get_mut(&client) else { return };
        let mut forgotten = Vec::new();
        mailbox.unanswered.retain(|(_, recall)| {
            let done = ids.contains(&recall.id);
            if done && !recall.look {
                forgotten.push(InodeId(recall.inode_id));
            }
            !done
        });
        for inode in forgotten {
            state.leases.forgotten(client, inode);
        }
        drop(state);
        self.moved.notify_waiters();
    }

    /// The client has ended in an orderly way.
    pub(crate) fn leave(&self, client: ClientId) {
        let mut state = self.lock();
        state.leases.leave(client);
        state.mailboxes.remove(&client);
        state.awaited.remove(&client);
        drop(state);
        self.moved.notify_waiters();
    }

    fn send(&self, ask: &Ask, recall: wire::Recall) -> u64 {
        let mut state = self.lock();
        state.recalls += 1;
        // Never 0, which is what a client has received at first; and larger than those of an earlier run.
        let id = self.instance + state.recalls;
        let mailbox = state.mailboxes.entry(ask.client).or_default();
        mailbox.unanswered.push((Instant::now(), wire::Recall { id, inode_id: ask.inode.0, ..recall }));
        mailbox.came.notify_waiters();
        mailbox.came.notify_one();
        id
    }

    fn is_answered(&self, client: ClientId, id: u64) -> bool {
        let state = self.lock();
        !state.mailboxes.get(&client).is_some_and(|m| m.unanswered.iter().any(|(_, recall)| recall.id == id))
    }

    /// Asks, and waits until that is done or need not be any more. False if a client that is there has not finished.
    async fn ask(
        &self,
        asks: &[Ask],
        kind: &wire::Recall,
        names: &HashMap<InodeId, Vec<wire::Name>>,
    ) -> bool {
        let recall = |ask: &Ask| wire::Recall {
            names: names.get(&ask.inode).cloned().unwrap_or_default(),
            ..kind.clone()
        };
        let sent: Vec<(u64, &Ask)> = asks.iter().map(|ask| (self.send(ask, recall(ask)), ask)).collect();
        let begun = Instant::now();
        for (id, ask) in sent {
            loop {
                let moved = self.moved.notified();
                tokio::pin!(moved);
                moved.as_mut().enable();
                if self.is_answered(ask.client, id) {
                    break;
                }
                let gone = self.standing(ask.client) != Standing::Answers;
                // Nobody has got a lease since the claim, so a reader's last one ends by itself.
                if gone || (!ask.writes && begun.elapsed() >= LEASE) {
                    let mut state = self.lock();
                    if gone {
                        tracing::warn!(client = %ask.client, inode = %ask.inode, "a client did not respond to a recall: revoking its leases");
                        state.leases.leave(ask.client);
                        state.mailboxes.remove(&ask.client);
                    } else if !kind.look {
                        state.leases.forgotten(ask.client, ask.inode);
                    }
                    break;
                }
                if begun.elapsed() >= PATIENCE {
                    return false;
                }
                let _ = tokio::time::timeout(Duration::from_millis(50), moved).await;
            }
        }
        true
    }

    /// Whether the client is gone, and others have not yet gone on without what it may hold of the file.
    pub(crate) fn has_left(&self, client: ClientId, inode: InodeId) -> bool {
        let is_void =
            |state: &State| state.passed_over.get(&client).is_some_and(|files| files.contains(&inode));
        self.standing(client) == Standing::Gone && !is_void(&self.lock())
    }

    /// Whether the client has not finished for very long with what it was asked about the file.
    fn is_stuck(&self, ask: &Ask) -> bool {
        let state = self.lock();
        let unanswered = state.mailboxes.get(&ask.client).map(|mailbox| &mailbox.unanswered);
        let of_file = |recall: &wire::Recall| recall.inode_id == ask.inode.0;
        unanswered.into_iter().flatten().any(|(since, recall)| of_file(recall) && since.elapsed() >= STUCK)
    }

    /// Has others publish what they have written to files. One that takes very long is not waited for: who looks at a
    /// file shall not hang because the storage of another node does not answer. False: ask again.
    pub(crate) async fn look(&self, writers: &[(ClientId, wire::Inode)]) -> bool {
        let ask = |(client, inode): &(ClientId, wire::Inode)| Ask {
            client: *client,
            inode: InodeId(inode.inode_id),
            writes: true,
        };
        let asks: Vec<Ask> = writers.iter().map(ask).collect();
        let (stuck, asks): (Vec<Ask>, Vec<Ask>) = asks.into_iter().partition(|ask| self.is_stuck(ask));
        if !stuck.is_empty() {
            tracing::debug!(?stuck, "not waiting for these stalled clients to flush");
        }
        self.ask(&asks, &wire::Recall { look: true, ..Default::default() }, &HashMap::new()).await
    }

    /// The clients that answer recalls.
    pub(crate) fn clients(&self) -> Vec<ClientId> {
        self.lock().leases.present(self.clock.monotonic())
    }

    /// Makes all clients return their unused reservations. False: some are still flushing, so ask again.
    ///
    /// Clients without a reservation are asked too: their deferred unlinks and closes may free quota. Clients of 6c8025c
    /// see a recall of inode 0, and answer at once.
    pub(crate) async fn recall_quotas(&self, quotas: wire::QuotaRecall) -> bool {
        let asks = self.clients().into_iter().map(|client| Ask { client, inode: InodeId(0), writes: true });
        let asks: Vec<Ask> = asks.filter(|ask| !self.is_stuck(ask)).collect();
        let recall = wire::Recall { look: true, quotas: Some(quotas), ..Default::default() };
        self.ask(&asks, &recall, &HashMap::new()).await
    }

    /// Waits until nobody keeps others from the data of `inode`; false if that takes too long for one call.
    pub(crate) async fn wait_for_data(&self, inode: InodeId) -> bool {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let moved = self.moved.notified();
            if !self.lock().leases.is_data_claimed(inode) {
                return true;
            }
            if tokio::time::timeout_at(deadline, moved).await.is_err() {
                return false;
            }
        }
    }

    /// A change of `client` begins.
    pub(crate) fn claim(self: &Arc<Self>, client: ClientId) -> Claim {
        let id = self.lock().leases.begin();
        Claim {
            presence: self.clone(),
            id,
            by: client,
            inodes: Vec::new(),
            asks: Vec::new(),
            stopped: Vec::new(),
            passed_over: Vec::new(),
            names: HashMap::new(),
            unnamed: HashMap::new(),
            data: Vec::new(),
            busy: None,
        }
    }
}

/// The inodes that a running change touches. Until this is dropped nobody gets a lease on them.
pub(crate) struct Claim {
    presence: Arc<Presence>,
    id: ClaimId,
    by: ClientId,
    inodes: Vec<InodeId>,
    /// Whom to ask before the change may commit.
    asks: Vec<Ask>,
    /// Writers that have done what they were asked.
    stopped: Vec<(ClientId, InodeId)>,
    /// Writers that are gone: what they hold is void once the change commits.
    passed_over: Vec<(ClientId, InodeId)>,
    names: HashMap<InodeId, Vec<wire::Name>>,
    /// How many of an inode's names each client has forgotten.
    unnamed: HashMap<(ClientId, InodeId), usize>,
    /// Files whose data is ours alone.
    data: Vec<InodeId>,
    /// Somebody else keeps others from this file's data.
    busy: Option<InodeId>,
}

impl Claim {
    fn note(&mut self, ask: Ask) {
        match self.asks.iter_mut().find(|a| a.client == ask.client && a.inode == ask.inode) {
            Some(asked) => asked.writes |= ask.writes,
            None => self.asks.push(ask),
        }
    }

    pub(crate) fn client(&self) -> ClientId {
        self.by
    }

    /// The change is going to alter `inode`.
    pub(crate) fn touch(&mut self, inode: InodeId) {
        if !self.inodes.contains(&inode) {
            self.inodes.push(inode);
        }
        let now = self.presence.clock.monotonic();
        let holders = self.presence.lock().leases.claim(self.id, self.by, inode, Old::Inode, now);
        for client in holders {
            self.note(Ask { client, inode, writes: false });
        }
    }

    /// `name` in `parent` is not going to lead to `inode` any more.
    pub(crate) fn unname(&mut self, parent: InodeId, name: &[u8], inode: InodeId) {
        let names = self.names.entry(inode).or_default();
        let known = names.iter().position(|known| known.parent == parent.0 && known.name == name);
        let nth = known.unwrap_or_else(|| {
            names.push(wire::Name { parent: parent.0, name: name.to_vec() });
            names.len() - 1
        });
        self.touch(inode);
        let now = self.presence.clock.monotonic();
        let holders = self.presence.lock().leases.claim(self.id, self.by, inode, Old::Name, now);
        for client in holders {
            if self.unnamed.get(&(client, inode)).is_none_or(|forgotten| *forgotten <= nth) {
                self.note(Ask { client, inode, writes: false });
            }
        }
    }

    /// Another client had a name of `inode` in its cache.
    pub(crate) fn was_known(&self, inode: InodeId) -> bool {
        self.unnamed.keys().any(|(_, known)| *known == inode)
    }

    /// `client` has the file open for writing: it is to send and publish what it holds of it, and to look again before
    /// it goes on. Returns what can be expected of it.
    pub(crate) fn stop(&mut self, client: ClientId, inode: InodeId) -> Standing {
        let standing = self.presence.standing(client);
        if standing == Standing::Answers && !self.stopped.contains(&(client, inode)) {
            self.note(Ask { client, inode, writes: true });
        }
        standing
    }

    /// The change voids what a client that is gone holds of the file. False: that is so already, and the client was not
    /// heard of since.
    pub(crate) fn pass_over(&mut self, client: ClientId, inode: InodeId) -> bool {
        let known = self.presence.lock().passed_over.get(&client).is_some_and(|files| files.contains(&inode));
        if !known {
            self.passed_over.push((client, inode));
        }
        !known
    }

    /// A transaction that has passed clients over has committed.
    pub(crate) fn passed_over(&mut self) {
        let (mut state, now) = (self.presence.lock(), self.presence.clock.monotonic());
        for (client, inode) in self.passed_over.drain(..) {
            // One that is back may have written since.
            if !state.leases.is_present(client, now) {
                state.passed_over.entry(client).or_default().insert(inode);
            }
        }
    }

    /// Keeps others from the file's data until the change has ended.
    pub(crate) fn take_data(&mut self, inode: InodeId) {
        self.touch(inode);
        if self.data.contains(&inode) {
            return;
        }
        if self.presence.lock().leases.claim_data(self.id, inode) {
            self.data.push(inode);
            // Whoever stopped before may have gone on since.
            self.stopped.retain(|(_, stopped)| *stopped != inode);
        } else {
            self.busy = Some(inode);
        }
    }

    /// Somebody else keeps others from a file that the change needs. Whoever needs several and took more meanwhile could wait
    /// for one that waits for those.
    pub(crate) fn is_busy(&self) -> bool {
        self.busy.is_some()
    }

    /// An error if others must do something before the change may commit; [`Claim::settle`] waits for it.
    pub(crate) fn check(&self) -> Result<(), MetaError> {
        if self.asks.is_empty() && self.busy.is_none() { Ok(()) } else { Err(MetaError::Recalling) }
    }

    /// Has others do what the change waits for.
    pub(crate) async fn settle(&mut self) -> Result<(), MetaError> {
        let late =
            |what| MetaError::Unavailable(format!("another node is still {what} this file: try again"));
        let asks = std::mem::take(&mut self.asks);
        if let Some(inode) = self.busy.take() {
            // Whoever stops now could go on before the data is ours.
            return if self.presence.wait_for_data(inode).await { Ok(()) } else { Err(late("changing")) };
        }
        if !self.presence.ask(&asks, &wire::Recall::default(), &self.names).await {
            return Err(late("flushing its writes to"));
        }
        for ask in &asks {
            let names = self.names.get(&ask.inode).map_or(0, Vec::len);
            self.unnamed.insert((ask.client, ask.inode), names);
        }
        self.stopped.extend(asks.iter().filter(|ask| ask.writes).map(|ask| (ask.client, ask.inode)));
        Ok(())
    }

    /// The change has committed, and its client is about to be told the new state of `told`: for how many milliseconds
    /// it may use that.
    pub(crate) fn committed(mut self, told: Option<InodeId>) -> u32 {
        if self.end(true, told) { LEASE.as_millis() as u32 } else { 0 }
    }

    fn end(&mut self, committed: bool, told: Option<InodeId>) -> bool {
        let (now, inodes) = (self.presence.clock.monotonic(), std::mem::take(&mut self.inodes));
        if inodes.is_empty() {
            return false;
        }
        if committed {
            self.passed_over();
        }
        let granted = self.presence.lock().leases.end(self.id, self.by, &inodes, committed, told, now);
        self.presence.moved.notify_waiters();
        granted
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.end(false, None);
    }
}
