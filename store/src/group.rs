//! The raft group as one member takes part in it, without threads, clocks, disks and sockets: what happens goes in, what
//! is to be done comes out ([`Action`]). The store's thread drives it, and so does the simulation in `tests`.

use crate::StoreError;
use crate::health::{Decisions, Health, MemberStatus, Probe};
use crate::machine::{Applied, Outcomes, Position};
use crate::members::{Introduction, MAX_MEMBERS, Members};
use crate::retention::{Retention, acquired_index};
use crate::view::View;
use firefly_types::Nanos;
use firefly_types::bugs::Injected;
use protobuf::Message as _;
use raft::eraftpb::{
    ConfChange, ConfChangeType, ConfChangeV2, Entry, EntryType, HardState, Message, MessageType,
};
use raft::{CAMPAIGN_TRANSFER, Config, ProgressState, RawNode, SnapshotStatus, StateRole, Storage as _};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Time between two calls of [`Group::tick`], at least.
pub(crate) const TICK: Duration = Duration::from_millis(50);
/// Ticks between the leader's heartbeats.
const HEARTBEAT: usize = 2;
/// Ticks without a word from the leader after which a member wants to lead, at least; at most twice as many.
const ELECTION: usize = 10;
/// For so long after it has sent a heartbeat that a majority answered, nobody else can have become leader: members
/// refuse their votes for ELECTION ticks after they have heard it, of which the first may be nearly over. The rest is
/// for clocks that differ.
const LEASE: Duration = Duration::from_millis(400);

/// Bytes of committed entries that a member which does not lead gathers at most before it applies them.
const GATHERS: usize = 1 << 20;

/// Ticks after which a write is stuck, and not merely slow: five seconds.
const STUCK_DISK: usize = 100;
/// Ticks after which a leader that obtains no lease steps down: five seconds.
const MAX_UNLEASED_TICKS: usize = 100;
/// Ticks between two complaints about the same address: five minutes.
const COMPLAINS: usize = 6000;

const _: () = assert!(LEASE.as_millis() < (ELECTION as u128 - 1) * TICK.as_millis());

/// What is to become durable before anybody hears of it.
#[derive(Debug)]
pub(crate) struct Save {
    pub(crate) number: u64,
    pub(crate) entries: Vec<Entry>,
    pub(crate) hard_state: Option<HardState>,
    /// The picture that has come takes the place of the data.
    pub(crate) installs: Option<Position>,
}

/// An entry that a majority has.
#[derive(Debug)]
pub(crate) struct Committed {
    pub(crate) position: Position,
    pub(crate) change: Change,
}

#[derive(Debug)]
pub(crate) enum Change {
    /// A new leader's first entry.
    Nothing,
    Transaction(Vec<u8>),
    Members(Members),
}

pub(crate) fn changes_members(entries: &[Committed]) -> bool {
    entries.iter().any(|entry| matches!(entry.change, Change::Members(_)))
}

/// Names a proposal in [`Action::Answer`].
pub(crate) type Ticket = u64;

/// What the driver has to do, in this order.
#[derive(Debug)]
pub(crate) enum Action {
    /// It may be lost. After one with a picture, [`Group::delivered`].
    Send(Message),
    /// Then [`Group::saved`].
    Save(Save),
    /// Then [`Group::applied`].
    Apply(Vec<Committed>),
    /// A member lags behind the log in memory. Take a picture of the store, then [`Group::offer`].
    Picture,
    /// A proposal's fate: the version that it was committed as.
    Answer(Ticket, Result<u64, StoreError>),
}

/// What raft made known before it is durable, and what others may hear only after that.
struct Unsaved {
    number: u64,
    tick: usize,
    is_saved: bool,
    messages: Vec<Message>,
}

/// Committed entries that are not applied yet. Only who leads is asked for data; the others apply what has come every tick,
/// and have their disk for the log meanwhile.
#[derive(Default)]
struct Later {
    entries: Vec<Committed>,
    bytes: usize,
    is_due: bool,
}

impl Later {
    fn add(&mut self, entry: Committed) {
        match &entry.change {
            Change::Nothing => {}
            Change::Transaction(data) => self.bytes += data.len(),
            // It has to be durable soon who the members are.
            Change::Members(_) => self.is_due = true,
        }
        self.is_due |= self.bytes >= GATHERS;
        self.entries.push(entry);
    }
}

/// Checkpoints of which the log stays for members that lag: with those of [`StoreOptions`](crate::StoreOptions), 32 MiB.
const KEPT: usize = 8;

/// Ticks of silence after which the log is no longer kept for a member, or a snapshot for nobody: ten seconds.
const RETENTION_TIMEOUT: usize = 200;

/// Bugs that the simulation must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedBug {
    /// The log is compacted although a member that is catching up needs it.
    EarlyCompaction,
    /// A leader takes leases again after a leadership transfer has timed out.
    LeaseAfterTransfer,
    /// A leader stays although its round trips are longer than a lease.
    LeadWithoutLease,
}

pub(crate) struct Group {
    id: u64,
    raft: RawNode<View>,
    members: Members,
    unsaved: VecDeque<Unsaved>,
    /// Proposals under way, by their entries.
    waiting: VecDeque<(Position, Ticket)>,
    applied: Position,
    later: Later,
    lease: Nanos,
    ticks: usize,
    /// Ticks for which this leader has had no lease.
    unleased_ticks: usize,
    /// Where members answer that this one has not been told of: it is new itself.
    heard: BTreeMap<u64, String>,
    /// Verified new addresses that the log does not have yet.
    moved: BTreeMap<u64, String>,
    pub(crate) health: Health,
    /// In which tick each member last answered. Its own requests do not show that it receives anything.
    heard_at: BTreeMap<u64, usize>,
    /// In which tick something was last said of who is at an address and does not belong there.
    complained: BTreeMap<String, usize>,
    /// Where the last checkpoints stand: members that lag by less need no picture.
    checkpoints: [Position; KEPT],
    retention: Retention,
    /// The tick in which a snapshot was last offered.
    snapshot_offered_at: usize,
    /// The term in which this member sent `MsgTimeoutNow`. See [`Group::end_failed_transfer`].
    transfer_term: Option<u64>,
    pub(crate) bug: Injected<InjectedBug>,
}

impl Group {
    /// From what [`crate::ledger::Ledger::open`] found.
    pub(crate) fn new(id: u64, view: View, members: Members, applied: Position) -> Result<Self, StoreError> {
        let config = Config {
            max_size_per_msg: 1 << 20,
            applied: applied.applied,
            // Batches are limited by the driver; replay must not build one giant batch either.
            max_committed_size_per_ready: 16 << 20,
            election_tick: ELECTION,
            heartbeat_tick: HEARTBEAT,
            check_quorum: true,
            pre_vote: true,
            // The others hear with the next entry or heartbeat what is committed, and make many commits one piece of
            // work: they are a tenth of a second behind at most, which a new leader makes up for first.
            skip_bcast_commit: true,
            ..Config::new(id)
        };
        let raft = RawNode::new(&config, view, &logger())
            .map_err(|e| StoreError::Corrupt(format!("Raft rejects the recovered state: {e}")))?;
        let checkpoints = [applied; KEPT];
        let (unsaved, waiting, heard) = (VecDeque::new(), VecDeque::new(), BTreeMap::new());
        Ok(Self {
            id,
            raft,
            members,
            unsaved,
            waiting,
            applied,
            later: Later::default(),
            lease: Nanos(0),
            ticks: 0,
            unleased_ticks: 0,
            heard,
            moved: BTreeMap::new(),
            health: Health::new(id),
            heard_at: BTreeMap::new(),
            complained: BTreeMap::new(),
            checkpoints,
            retention: Retention::default(),
            snapshot_offered_at: 0,
            transfer_term: None,
            bug: Injected::NONE,
        })
    }

    /// There is nobody else.
    pub(crate) fn is_alone(&self) -> bool {
        self.members.is_alone(self.id)
    }

    /// This member leads, and has applied whatever its predecessors have committed.
    pub(crate) fn leads(&self) -> bool {
        self.raft.raft.state == StateRole::Leader && self.applied.term == self.raft.raft.term
    }

    /// The member that leads, as far as this one knows; 0: none.
    pub(crate) fn leader(&self) -> u64 {
        self.raft.raft.leader_id
    }

    /// Until when nobody else can lead. What this member knows is the newest as long.
    pub(crate) fn lease(&self) -> Nanos {
        match self.leads() {
            true if self.members.decides(self.id) => Nanos(u64::MAX),
            true if self.transfer_term != Some(self.raft.raft.term) => self.lease,
            _ => Nanos(0),
        }
    }

    pub(crate) fn group(&self) -> u64 {
        self.members.group
    }

    pub(crate) fn address(&self, id: u64) -> Option<&str> {
        self.moved.get(&id).or(self.members.addresses.get(&id)).or(self.heard.get(&id)).map(String::as_str)
    }

    /// The members and addresses to probe next.
    pub(crate) fn probe_targets(&mut self, own_address: &str) -> Vec<(u64, String)> {
        let members = self.status();
        self.health.targets(&members, own_address)
    }

    /// Member `id` of group `of`, which advertises `address`, has probed this one.
    pub(crate) fn probed_by(&mut self, id: u64, of: u64, address: &str) {
        if !self.is_stranger(of) {
            let known = self.address(id).unwrap_or_default().to_owned();
            self.health.called(id, address, &known);
        }
    }

    /// Takes in a round of probes: follows members that have moved, and hands over to a sounder member.
    pub(crate) fn observe(&mut self, probes: Vec<Probe>, is_disk_full: bool) {
        let members = self.status();
        let Decisions { moves, successor } =
            self.health.observe(self.group(), &members, probes, is_disk_full);
        for (id, address) in moves {
            tracing::info!(id, address, "a member of the group has a new address");
            self.moved.insert(id, address);
        }
        if let Some(to) = successor.filter(|_| self.leads() && !self.is_handing_over()) {
            tracing::warn!(
                to,
                is_disk_full,
                "transferring leadership to a member with a better disk or network"
            );
            return self.give_way(to);
        }
        self.moved.retain(|id, address| self.members.addresses.get(id) != Some(address));
        if let Some((member, address)) =
            members.iter().find_map(|m| Some((m, self.moved.get(&m.id)?.clone())))
        {
            let kind = if member.votes { ConfChangeType::AddNode } else { ConfChangeType::AddLearnerNode };
            // Refused on a follower, and during another change. The next round tries again.
            let _ = self.change(kind, member.id, address);
        }
    }

    /// Wants to lead at once.
    pub(crate) fn campaign(&mut self) -> Result<(), StoreError> {
        self.raft.campaign().map_err(|e| StoreError::Failed(format!("raft: {e}")))
    }

    /// Time passes: once per [`TICK`], and never sooner than that after the last.
    pub(crate) fn tick(&mut self, now: Nanos) {
        self.ticks += 1;
        self.step_down_without_lease(now);
        let queued = self.raft.raft.msgs.len();
        self.raft.tick();
        self.later.is_due = true;
        if self.raft.raft.heartbeat_elapsed() == 0 {
            // A lease request is a round of heartbeats too, so it replaces the round of this tick.
            let heartbeats = queued..self.raft.raft.msgs.len();
            self.ask_for_lease(now);
            if self.raft.raft.msgs.len() > heartbeats.end {
                self.raft.raft.msgs.drain(heartbeats);
            }
        }
    }

    /// If replies take longer than a lease, the leader can serve nothing. Its heartbeats would still prevent the election
    /// of a member with a faster link.
    fn step_down_without_lease(&mut self, now: Nanos) {
        let is_unleased = self.leads() && self.lease() <= now && !self.bug.is(InjectedBug::LeadWithoutLease);
        self.unleased_ticks = if is_unleased { self.unleased_ticks + 1 } else { 0 };
        if self.unleased_ticks >= MAX_UNLEASED_TICKS {
            tracing::warn!(
                "the store's leader steps down: the other members take over {LEASE:?} to reply; check the load of this machine and its link"
            );
            let raft = &mut self.raft.raft;
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
    }

    fn ask_for_lease(&mut self, now: Nanos) {
        let raft = &self.raft.raft;
        if raft.state == StateRole::Leader && raft.lead_transferee.is_none() && !self.members.decides(self.id)
        {
            self.raft.read_index(now.0.to_le_bytes().to_vec());
        }
    }

    /// A member of group `of` says something, and answers at `address`.
    pub(crate) fn receive(
        &mut self,
        message: Message,
        (of, address): (u64, String),
    ) -> Result<(), StoreError> {
        if self.is_stranger(of) {
            if self.complains(&address) {
                tracing::error!(
                    "the server at {address} lists this server as a member of its group, but the directory \
                     here holds the data of another group: to join that group, remove this member there, \
                     empty the directory and add the member with a new id"
                );
            }
            return Ok(());
        }
        if message.to != self.id {
            if self.complains(&address) {
                tracing::error!(
                    "the server at {address} expects member {} here, but this is member {}: correct \
                     `member.id`, or this member's address on the other members",
                    message.to,
                    self.id
                );
            }
            return Ok(());
        }
        // A message may come from a new address before any probe does.
        self.health.hint(message.from, &address);
        if !self.members.addresses.contains_key(&message.from) && self.heard.len() < 2 * MAX_MEMBERS {
            self.heard.insert(message.from, address);
        }
        if matches!(
            message.get_msg_type(),
            MessageType::MsgAppendResponse
                | MessageType::MsgHeartbeatResponse
                | MessageType::MsgRequestVoteResponse
                | MessageType::MsgRequestPreVoteResponse
        ) {
            self.heard_at.insert(message.from, self.ticks);
        }
        let is_vote =
            matches!(message.get_msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        // Every voter has acknowledged an entry, so one with an empty log has lost its data and would vote for anybody.
        if is_vote && self.raft.raft.raft_log.last_index() == 0 {
            return Ok(());
        }
        // Before it was started this member may have heard a leader, who counts on its silence; not so one that hands over.
        if is_vote && self.ticks < ELECTION && message.context != CAMPAIGN_TRANSFER {
            return Ok(());
        }
        // Raft would stop the process.
        if message.get_msg_type() == MessageType::MsgHeartbeat
            && message.commit > self.raft.raft.raft_log.last_index()
        {
            return Err(StoreError::Member(format!(
                "member {} has lost log entries that it had acknowledged: remove it from the group, empty \
                 its directory and add it again",
                self.id
            )));
        }
        match self.raft.step(message) {
            // It was removed, or has not heard of the sender yet.
            Ok(()) | Err(raft::Error::StepPeerNotFound) => Ok(()),
            Err(error) => {
                tracing::debug!(%error, "ignoring a Raft message");
                Ok(())
            }
        }
    }

    /// Whether who says that it is of group `of` is of another one. A new member has not heard yet which group it is in.
    fn is_stranger(&self, of: u64) -> bool {
        of != self.members.group && ![of, self.members.group].contains(&0)
    }

    /// Whether to say again what is wrong with who is at `address`: it speaks many times a second.
    fn complains(&mut self, address: &str) -> bool {
        let now = self.ticks;
        let is_due = self.complained.get(address).is_none_or(|tick| now - tick >= COMPLAINS);
        if is_due && self.complained.len() < MAX_MEMBERS {
            self.complained.insert(address.to_owned(), now);
        }
        is_due
    }

    /// Proposes transactions; their fate comes as [`Action::Answer`].
    pub(crate) fn propose(
        &mut self,
        proposals: impl IntoIterator<Item = (Ticket, Vec<u8>)>,
        actions: &mut Vec<Action>,
    ) {
        let (mut tickets, mut message) = (Vec::new(), Message::default());
        for (ticket, data) in proposals {
            tickets.push(ticket);
            message.entries.push(Entry { data, ..Entry::default() });
        }
        if tickets.is_empty() {
            return;
        }
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.id;
        // A follower would pass them on, and nobody would hear of their fate.
        let is_taken = self.raft.raft.state == StateRole::Leader && self.raft.step(message).is_ok();
        if !is_taken {
            actions.extend(tickets.into_iter().map(|t| Action::Answer(t, Err(StoreError::NotLeading))));
            return;
        }
        let term = self.raft.raft.term;
        let first = self.raft.raft.raft_log.last_index() + 1 - tickets.len() as u64;
        let entries = (first..).zip(tickets);
        self.waiting.extend(entries.map(|(applied, ticket)| (Position { applied, term }, ticket)));
    }

    /// Adds a member, gives one a say, moves it or removes it.
    pub(crate) fn change(
        &mut self,
        kind: ConfChangeType,
        id: u64,
        address: String,
    ) -> Result<(), StoreError> {
        let who = Introduction { group: self.members.group, id, address };
        who.check(&self.members)?;
        // Raft drops a change while another one is not applied yet.
        if !self.leads() || self.raft.raft.has_pending_conf() {
            return Err(StoreError::NotLeading);
        }
        let mut change = ConfChange::default();
        change.set_change_type(kind);
        change.node_id = who.id;
        change.context = who.encode();
        self.raft.propose_conf_change(Vec::new(), change).map_err(|_| StoreError::NotLeading)
    }

    /// Another member shall lead. Until it does, nobody answers.
    pub(crate) fn give_way(&mut self, to: u64) {
        self.lease = Nanos(0);
        self.raft.transfer_leader(to);
    }

    /// Transfers the leadership to the soundest member that responds. False if there is none.
    pub(crate) fn hand_over(&mut self) -> bool {
        self.successor(|_| true).map(|to| self.give_way(to)).is_some()
    }

    /// As [`Group::hand_over`], because a write is slow. Another member's fault may be worse than that.
    pub(crate) fn leave_slow_disk(&mut self) -> bool {
        self.health.note_slow_disk();
        let is_stuck = self.waits_for_disk() >= STUCK_DISK;
        let successor = self.successor(|member| member.problem().is_none());
        successor.filter(|_| self.health.begin_handover(is_stuck)).map(|to| self.give_way(to)).is_some()
    }

    fn successor(&self, is_fit: fn(&MemberStatus) -> bool) -> Option<u64> {
        if !self.leads() || self.is_handing_over() {
            return None;
        }
        let others = self.status().into_iter().filter(|m| m.id != self.id && m.votes && m.responds);
        others.filter(is_fit).min_by_key(|m| (m.problem().is_some(), m.lacks)).map(|m| m.id)
    }

    /// A member can win an election while it is being removed. Raft would let it lead on, and panic at the next commit.
    fn step_down_if_removed(&mut self) {
        let raft = &mut self.raft.raft;
        if raft.state == StateRole::Leader && !self.members.state.voters.contains(&self.id) {
            self.lease = Nanos(0);
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
    }

    /// `MsgTimeoutNow` permits one election, for the next term, that ignores leases. The message or that election's vote
    /// requests can arrive long after raft has given the transfer up. So the leader never holds a lease again in this term,
    /// and uses the permission up by running that election itself.
    fn end_failed_transfer(&mut self) {
        let raft = &mut self.raft.raft;
        let has_failed = raft.state == StateRole::Leader && raft.lead_transferee.is_none();
        if self.transfer_term != Some(raft.term) || !has_failed {
            return;
        }
        (self.transfer_term, self.lease) = (None, Nanos(0));
        // Nobody else can win an election without the only voter.
        if !self.members.decides(self.id) {
            tracing::warn!("the leadership transfer did not finish; this member runs for leader again");
            raft.become_follower(raft.term, raft::INVALID_ID);
            let mut message = Message { from: self.id, to: self.id, term: raft.term, ..Message::default() };
            message.set_msg_type(MessageType::MsgTimeoutNow);
            // If raft refuses, the election timeout starts an ordinary election.
            let _ = raft.step(message);
        }
    }

    pub(crate) fn is_handing_over(&self) -> bool {
        self.raft.raft.state == StateRole::Leader && self.raft.raft.lead_transferee.is_some()
    }

    /// Ticks since the oldest save that is not durable was handed out.
    pub(crate) fn waits_for_disk(&self) -> usize {
        self.unsaved.front().map_or(0, |unsaved| self.ticks - unsaved.tick)
    }

    fn is_heard(&self, id: u64) -> bool {
        self.heard_at.get(&id).is_some_and(|tick| self.ticks - tick <= ELECTION)
    }

    pub(crate) fn status(&self) -> Vec<MemberStatus> {
        let (raft, state) = (&self.raft.raft, &self.members.state);
        let last = raft.raft_log.last_index();
        let status = |id: &u64, votes| {
            let progress = raft.prs().get(*id).filter(|_| raft.state == StateRole::Leader);
            let (responds, link) = (*id == self.id || self.is_heard(*id), self.health.link(*id));
            MemberStatus {
                id: *id,
                address: self.address(*id).unwrap_or_default().to_owned(),
                votes,
                leads: raft.leader_id == *id,
                lacks: progress.map(|p| last - p.matched.min(last)),
                answers: progress.map(|_| responds && !link.is_bad()),
                responds,
                link,
                disk: self.health.disk(*id),
                // It is a round old, and a member that responds has its store again.
                notice: if responds { String::new() } else { self.health.notice(*id) },
                has_answered: progress.is_some_and(|p| p.matched > 0),
            }
        };
        let voters = state.voters.iter().map(|id| status(id, true));
        voters.chain(state.learners.iter().map(|id| status(id, false))).collect()
    }

    /// A save is durable.
    pub(crate) fn saved(&mut self, number: u64, actions: &mut Vec<Action>) {
        for unsaved in self.unsaved.iter_mut().take_while(|u| u.number <= number) {
            unsaved.is_saved = true;
        }
        while self.unsaved.front().is_some_and(|u| u.is_saved) {
            let Some(saved) = self.unsaved.pop_front() else { break };
            self.raft.on_persist_ready(saved.number);
            actions.extend(saved.messages.into_iter().map(Action::Send));
        }
    }

    /// Entries are in the state machine.
    pub(crate) fn applied(&mut self, outcomes: Outcomes, now: Nanos, actions: &mut Vec<Action>) {
        let has_led = self.leads();
        for (position, outcome) in outcomes {
            self.applied = position;
            while self.waiting.front().is_some_and(|(proposed, _)| proposed.applied <= position.applied) {
                let Some((proposed, ticket)) = self.waiting.pop_front() else { break };
                let answer = match outcome {
                    // Another leader's entry has taken its place.
                    _ if proposed != position => Err(StoreError::NotLeading),
                    Applied::Committed => Ok(position.applied),
                    Applied::Conflict => Err(StoreError::Conflict),
                    Applied::Nothing => Err(StoreError::NotLeading),
                };
                actions.push(Action::Answer(ticket, answer));
            }
        }
        self.raft.advance_apply_to(self.applied.applied);
        if self.leads() && !has_led {
            self.ask_for_lease(now);
        }
    }

    /// The state machine is durable up to there.
    pub(crate) fn checkpoint(&mut self, at: Position) {
        self.checkpoints.rotate_left(1);
        self.checkpoints[KEPT - 1] = at;
        let wanted = if self.is_alone() { at } else { self.checkpoints[0] };
        // A snapshot that nobody fetches would keep the log from being compacted.
        if !self.is_delivering() && self.ticks - self.snapshot_offered_at > RETENTION_TIMEOUT
            || self.is_alone()
        {
            self.offer(None);
        }
        let slowest = self.slowest_responsive_member().filter(|_| !self.bug.is(InjectedBug::EarlyCompaction));
        // The limit does not apply during a transfer: the view keeps everything after the snapshot anyway.
        let log_bytes = if self.is_delivering() { 0 } else { self.raft.store().bytes() };
        let view = self.raft.mut_store();
        let index = self.retention.compaction_index(wanted.applied, slowest, log_bytes);
        view.compact(view.term(index).map_or(wanted, |term| Position { applied: index, term }));
    }

    /// The lowest index from which a member that still responds can catch up without another snapshot.
    fn slowest_responsive_member(&self) -> Option<u64> {
        let raft = Some(&self.raft.raft).filter(|raft| raft.state == StateRole::Leader)?;
        let responds = |id| self.heard_at.get(id).is_some_and(|tick| self.ticks - tick <= RETENTION_TIMEOUT);
        let members = raft.prs().iter().filter(|(id, _)| responds(*id));
        let indices = members.map(|(_, progress)| acquired_index(progress));
        indices.filter(|index| index + 1 >= raft.raft_log.first_index()).min()
    }

    /// Whether the snapshot of [`Group::offer`] is still needed.
    pub(crate) fn offers_snapshot(&self) -> bool {
        self.raft.store().offered.is_some()
    }

    /// A picture of the store is at hand; `None`: not any more.
    pub(crate) fn offer(&mut self, picture: Option<(Position, &Members)>) {
        self.snapshot_offered_at = self.ticks;
        self.raft.mut_store().offered = picture.map(|(at, members)| (at, members.state.clone()));
    }

    /// A member has got a picture, or has not.
    pub(crate) fn delivered(&mut self, to: u64, is_there: bool) {
        let status = if is_there { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raft.report_snapshot(to, status);
        if is_there {
            self.retention.snapshot_delivered(self.raft.store().bytes());
        }
    }

    /// Whether a picture is on its way to a member.
    pub(crate) fn is_delivering(&self) -> bool {
        self.raft.raft.prs().iter().any(|(_, progress)| progress.state == ProgressState::Snapshot)
    }

    /// What has to be done by now.
    pub(crate) fn poll(&mut self, now: Nanos, actions: &mut Vec<Action>) -> Result<(), StoreError> {
        let is_transfer = |message: &Message| message.get_msg_type() == MessageType::MsgTimeoutNow;
        if let Some(message) = self.raft.raft.msgs.iter().rfind(|message| is_transfer(message)) {
            self.transfer_term = Some(message.term);
        }
        self.transfer_term.take_if(|_| self.bug.is(InjectedBug::LeaseAfterTransfer));
        self.end_failed_transfer();
        while self.raft.has_ready() {
            let mut ready = self.raft.ready();
            actions.extend(ready.take_messages().into_iter().map(Action::Send));
            for read in ready.take_read_states() {
                let asked =
                    read.request_ctx.try_into().map_or(Nanos(0), |bytes| Nanos(u64::from_le_bytes(bytes)));
                // Whoever is to lead next does not wait for a lease to end.
                if self.raft.raft.lead_transferee.is_none() {
                    self.lease = self.lease.max(asked.after(LEASE));
                }
            }
            let number = ready.number();
            let must_save = ready.must_sync();
            let (committed, mut messages) = (ready.take_committed_entries(), ready.take_persisted_messages());
            // They tell of nothing that must be durable, and the leader counts the time until they come.
            let prompt = messages.extract_if(.., |m| m.get_msg_type() == MessageType::MsgHeartbeatResponse);
            actions.extend(prompt.map(Action::Send));

            let metadata = ready.snapshot().get_metadata();
            let installs = (metadata.index > 0).then(|| {
                (Position { applied: metadata.index, term: metadata.term }, metadata.get_conf_state().clone())
            });
            let view = self.raft.mut_store();
            if let Some((at, members)) = &installs {
                view.restart(*at, members.clone());
                // The picture has them.
                self.later = Later::default();
            }
            view.append(ready.entries());
            if let Some(state) = ready.hs() {
                view.hard_state = state.clone();
            }
            let save = must_save.then(|| Save {
                number,
                entries: ready.entries().clone(),
                hard_state: ready.hs().cloned(),
                installs: installs.map(|(at, _)| at),
            });
            self.raft.advance_append_async(ready);
            let waits = save.is_some() || !self.unsaved.is_empty();
            actions.extend(save.map(Action::Save));
            if waits {
                self.unsaved.push_back(Unsaved { number, tick: self.ticks, is_saved: !must_save, messages });
            } else {
                self.raft.on_persist_ready(number);
                actions.extend(messages.into_iter().map(Action::Send));
            }
            self.hand_out(committed, now)?;
        }
        if !self.later.entries.is_empty() && (self.later.is_due || self.raft.raft.state == StateRole::Leader)
        {
            actions.push(Action::Apply(std::mem::take(&mut self.later).entries));
        }
        if self.raft.store().take_snapshot_request() {
            actions.push(Action::Picture);
        }
        if self.raft.raft.state != StateRole::Leader {
            // Whether they count is decided elsewhere.
            let lost = self.waiting.drain(..);
            actions.extend(lost.map(|(_, ticket)| Action::Answer(ticket, Err(StoreError::NotLeading))));
        }
        Ok(())
    }

    fn hand_out(&mut self, entries: Vec<Entry>, now: Nanos) -> Result<(), StoreError> {
        for mut entry in entries {
            let position = Position { applied: entry.index, term: entry.term };
            let change = match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => Change::Nothing,
                EntryType::EntryNormal => Change::Transaction(std::mem::take(&mut entry.data)),
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    Change::Members(self.take_in(&entry, now)?)
                }
            };
            self.later.add(Committed { position, change });
        }
        Ok(())
    }

    /// The membership changes.
    fn take_in(&mut self, entry: &Entry, now: Nanos) -> Result<Members, StoreError> {
        let unreadable = || {
            StoreError::Corrupt(format!("cannot decode the membership change in log entry {}", entry.index))
        };
        let has_decided = self.members.decides(self.id);
        let (changed, context) = if entry.get_entry_type() == EntryType::EntryConfChange {
            let mut change = ConfChange::default();
            change.merge_from_bytes(&entry.data).map_err(|_| unreadable())?;
            (self.raft.apply_conf_change(&change), change.context)
        } else {
            let mut change = ConfChangeV2::default();
            change.merge_from_bytes(&entry.data).map_err(|_| unreadable())?;
            (self.raft.apply_conf_change(&change), change.context)
        };
        self.members.state = changed.map_err(|_| unreadable())?;
        self.raft.mut_store().members = self.members.state.clone();
        self.step_down_if_removed();
        if let Some(who) = Introduction::decode(&context) {
            self.members.group = who.group;
            self.moved.remove(&who.id);
            match who.address.is_empty() {
                true => drop(self.members.addresses.remove(&who.id)),
                false => drop(self.members.addresses.insert(who.id, who.address)),
            }
        }
        if has_decided && !self.members.decides(self.id) {
            // Until now nobody else could lead, and whoever is new needs this member's vote.
            self.lease = now.after(LEASE);
            self.ask_for_lease(now);
        }
        Ok(self.members.clone())
    }

    /// How long it waits for a leader comes from a seed, and not from the system.
    #[cfg(test)]
    pub(crate) fn draw_patience(&mut self, seed: usize) {
        self.raft.raft.set_randomized_election_timeout(ELECTION + seed % ELECTION);
    }

    /// The members as a picture that was installed tells.
    pub(crate) fn installed(&mut self, at: Position, members: Members) {
        (self.applied, self.members) = (at, members);
        self.checkpoints = [at; KEPT];
        self.raft.advance_apply_to(at.applied);
    }
}

/// raft logs through slog; its lines go to `tracing`.
fn logger() -> slog::Logger {
    struct ToTracing;
    impl slog::Drain for ToTracing {
        type Ok = ();
        type Err = slog::Never;

        fn log(&self, record: &slog::Record<'_>, _: &slog::OwnedKVList) -> Result<(), slog::Never> {
            match record.level() {
                slog::Level::Critical | slog::Level::Error => {
                    tracing::error!(target: "raft", "{}", record.msg())
                }
                slog::Level::Warning => tracing::warn!(target: "raft", "{}", record.msg()),
                _ => tracing::debug!(target: "raft", "{}", record.msg()),
            }
            Ok(())
        }
    }
    slog::Logger::root(ToTracing, slog::o!())
}
