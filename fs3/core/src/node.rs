//! The state machine of a storage node: which targets are open, and which events each receives.
//!
//! `step(event, now)` takes routing tables, heartbeat replies, the results of opening and closing
//! targets, the targets' reports, and time. It returns the actions to execute. It has no thread,
//! clock, socket or file, so the storage server and the simulator run the same code.
//!
//! [`Tenure`] decides whether a target keeps the data in its directory. While a target is being
//! opened or closed, its state is unknown: it is not reported, and no newer table is applied.

use crate::chain::{LocalState, PublicState};
use crate::target::{self, ChainView, EndedSessions, Tenure, Verdict};
use firefly_types::{ChainId, ChainVersion, Nanos, RoutingVersion, TargetId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The part of a routing table that concerns one node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Table {
    /// The table's version.
    pub version: RoutingVersion,
    /// The node's targets.
    pub targets: Vec<Member>,
    /// Targets of the node that were permanently removed from their chains.
    pub removed: Vec<TargetId>,
    /// Sessions whose requests are refused.
    pub ended: EndedSessions,
}

/// A target of the node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    pub target: TargetId,
    /// Its state in its chain.
    pub state: PublicState,
    /// That chain.
    pub chain: ChainView,
    /// Another target has replaced it. It must stop, and the manager then removes it from the
    /// chain.
    pub retiring: bool,
    /// Its directory is empty. This matters only when the node has just started.
    pub is_empty: bool,
}

/// Why a target did not open.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenError {
    /// A message for operators.
    pub reason: String,
    /// Its disk is full.
    pub is_full: bool,
    /// The data in its directory are unusable.
    pub is_unusable: bool,
}

/// The condition of a target when it was closed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Closed {
    /// No fault was detected.
    Intact,
    /// Its data fail their checksums.
    Damaged(String),
    /// The disk failed.
    DiskFailed(String),
}

/// An input of the state machine.
#[derive(Clone, Debug)]
pub enum Event {
    /// A routing table has arrived.
    Table(Table),
    /// The manager has replied to a heartbeat.
    HeartbeatReply {
        /// When the heartbeat was sent: the lease runs from there.
        sent: Nanos,
        /// Length of the lease.
        lease: Duration,
        /// The manager's newest table version at the time of the reply.
        published: RoutingVersion,
        /// For each target with a full disk, whether it must go offline.
        full: Vec<(TargetId, bool)>,
        /// Targets that must go offline because they cannot receive or forward updates.
        isolated: Vec<TargetId>,
    },
    /// [`Action::Open`] has completed.
    Opened(TargetId, Result<(), OpenError>),
    /// [`Action::Close`] has completed.
    Closed(TargetId, Closed),
    /// All actions before [`Action::Confirm`] have been executed.
    Confirmed,
    /// The target, in this opening, has emitted [`target::Action::Synced`].
    Synced(TargetId, u64, ChainVersion),
    /// The target, in this opening, has emitted [`target::Action::Offline`].
    Offline {
        /// Which target.
        target: TargetId,
        /// As given in [`Action::Open`].
        opening: u64,
        reason: String,
        /// The cause may be temporary: see [`target::Target::gave_way`].
        is_temporary: bool,
    },
    /// Time passed.
    Tick,
    /// The process is exiting: all targets are closed permanently.
    Stop,
}

/// An output of the state machine. Actions are executed in order.
#[derive(Clone, Debug)]
pub enum Action<B> {
    /// Open the target's directory and start its state machine. Result: [`Event::Opened`].
    Open {
        /// Which target.
        target: TargetId,
        /// Its chain.
        chain: ChainId,
        /// Distinguishes this opening from others.
        opening: u64,
        /// Wipe the directory first, for this reason.
        wipe_reason: Option<String>,
    },
    /// Stop the target's state machine and close its files, if it is open. Result:
    /// [`Event::Closed`].
    Close(TargetId),
    /// Delete the files of a removed target.
    Delete(TargetId),
    /// Pass an event to the target's state machine.
    Send(TargetId, target::Event<B>),
    /// Report when all earlier actions have been executed. Result: [`Event::Confirmed`].
    Confirm,
    /// Send a heartbeat soon.
    Report,
    /// Log that the target is not in use, for this reason.
    Unavailable(TargetId, String),
}

/// The node's report on a target. Its state machine and engine supply the other fields.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// Whether it can be used.
    pub local: LocalState,
    /// The chain version at which its resync completed; zero if there was none.
    pub synced_at: ChainVersion,
    /// Why it cannot be used; otherwise empty.
    pub reason: String,
    /// It should hold its chain's data, but its directory is empty.
    pub is_missing: bool,
}

/// The reason of a target with [`Report::is_missing`].
const MISSING: &str = "its directory is empty although it has served: mount its disk, or see `ff status`";

struct Slot {
    tenure: Tenure,
    state: State,
    /// Its chain in the newest table.
    chain: ChainView,
    /// It was asked to stop serving.
    retired: bool,
    /// The manager has taken it out of service, or its chain has no serving target.
    is_out: bool,
    /// When it is reopened after going offline for a temporary cause.
    retry: RetryBackoff,
    /// The number of its newest opening. The next two fields describe that opening: its resync, why
    /// it went offline, and whether the cause may be temporary.
    opening: u64,
    synced_at: ChainVersion,
    offline: Option<(String, bool)>,
}

enum State {
    /// `is_full`: it could not be opened because its disk was full.
    Unavailable {
        reason: String,
        is_full: bool,
    },
    /// Its files are being closed.
    Closing(AfterClose),
    /// Its files are being opened. `may_empty`: its chain has continued without it and will resync
    /// it.
    Opening {
        may_empty: bool,
    },
    Open,
}

enum AfterClose {
    Unavailable(String),
    Forget,
    Open { may_empty: bool },
}

#[derive(Clone, Copy)]
struct RetryBackoff {
    pause: Duration,
    at: Option<Nanos>,
}

impl Slot {
    fn new(chain: ChainView, pause: Duration) -> Self {
        Self {
            tenure: Tenure::default(),
            state: State::Unavailable { reason: "it has not been opened".into(), is_full: false },
            chain,
            retired: false,
            is_out: false,
            retry: RetryBackoff { pause, at: None },
            opening: 0,
            synced_at: ChainVersion::default(),
            offline: None,
        }
    }

    fn is_in_transition(&self) -> bool {
        matches!(self.state, State::Closing(_) | State::Opening { .. })
    }

    fn is_missing(&self) -> bool {
        matches!(&self.state, State::Unavailable { reason, .. } if reason == MISSING)
    }

    /// Whether it is offline for a cause that may be temporary.
    fn is_temporarily_offline(&self) -> bool {
        match self.state {
            State::Open => self.offline.as_ref().is_some_and(|(_, is_temporary)| *is_temporary),
            State::Unavailable { is_full, .. } => is_full,
            State::Closing(_) | State::Opening { .. } => false,
        }
    }
}

/// The state machine of one storage node.
pub struct Node<B> {
    /// The initial delay before a temporarily offline target is reopened. It doubles each time.
    /// Once it exceeds the manager's timeout for lost targets, the target is rebuilt elsewhere.
    pause: Duration,
    /// The table that all targets have applied.
    version: RoutingVersion,
    /// The table that is being applied, and whether its confirmation was requested.
    pending_table: Option<(RoutingVersion, bool)>,
    lease_until: Nanos,
    /// The manager has granted a lease, so the node's table reflects this start. Until then, targets get no
    /// chain: one on a rolled-back disk would resync its successor with outdated data.
    is_registered: bool,
    ended: Arc<EndedSessions>,
    slots: BTreeMap<TargetId, Slot>,
    openings: u64,
    now: Nanos,
    actions: Vec<Action<B>>,
}

impl<B> Node<B> {
    /// A node that has just started, with no routing table and no open targets.
    pub fn new(pause: Duration) -> Self {
        Self {
            pause,
            version: RoutingVersion::default(),
            pending_table: None,
            lease_until: Nanos::ZERO,
            is_registered: false,
            ended: Arc::default(),
            slots: BTreeMap::new(),
            openings: 0,
            now: Nanos::ZERO,
            actions: Vec::new(),
        }
    }

    /// Handles an event and returns the resulting actions.
    pub fn step(&mut self, event: Event, now: Nanos) -> Vec<Action<B>> {
        self.now = now.max(self.now);
        match event {
            Event::Table(table) => self.on_table(table),
            Event::HeartbeatReply { sent, lease, published, full, isolated } => {
                for (target, gives_way) in full {
                    self.send_event(target, target::Event::Room { gives_way });
                }
                for target in isolated {
                    self.send_event(target, target::Event::Aside);
                }
                // Accept the lease only with the manager's current table. A process that has just
                // started may hold an older one, in which offline targets still serve. The newer
                // table is in flight and triggers the next heartbeat.
                if self.version >= published {
                    let until = sent.after(lease).max(self.lease_until);
                    self.lease_until = until;
                    self.broadcast(|| target::Event::Lease(until));
                    if !lease.is_zero() && !std::mem::replace(&mut self.is_registered, true) {
                        let targets: Vec<TargetId> = self.slots.keys().copied().collect();
                        targets.into_iter().for_each(|target| self.send_chain(target));
                    }
                }
            }
            Event::Opened(target, result) => self.on_opened(target, result),
            Event::Closed(target, how) => self.on_closed(target, how),
            Event::Confirmed => {
                if let Some((version, _)) = self.pending_table.take() {
                    self.version = version;
                    self.actions.push(Action::Report);
                }
            }
            Event::Synced(target, opening, version) => {
                if let Some(slot) = self.opened(target, opening) {
                    slot.synced_at = version;
                    self.actions.push(Action::Report);
                }
            }
            Event::Offline { target, opening, reason, is_temporary } => {
                if let Some(slot) = self.opened(target, opening) {
                    slot.offline = Some((reason, is_temporary));
                    self.actions.push(Action::Report);
                }
            }
            Event::Tick => self.reopen_after_backoff(),
            Event::Stop => {
                // A table that is never confirmed blocks all later ones.
                self.pending_table = Some((self.version, true));
                for target in self.slots.keys().copied().collect::<Vec<_>>() {
                    self.close(target, AfterClose::Forget);
                }
            }
        }
        self.confirm_table();
        std::mem::take(&mut self.actions)
    }

    /// The target, if this is its newest opening.
    fn opened(&mut self, target: TargetId, opening: u64) -> Option<&mut Slot> {
        self.slots.get_mut(&target).filter(|slot| slot.opening == opening)
    }

    fn send_event(&mut self, target: TargetId, event: target::Event<B>) {
        if self.slots.get(&target).is_some_and(|slot| matches!(slot.state, State::Open)) {
            self.actions.push(Action::Send(target, event));
        }
    }

    fn broadcast(&mut self, event: impl Fn() -> target::Event<B>) {
        let open = self.slots.iter().filter(|(_, slot)| matches!(slot.state, State::Open));
        self.actions.extend(open.map(|(target, _)| Action::Send(*target, event())));
    }

    /// Confirms the table once all targets have applied it. The manager interprets a heartbeat's
    /// reports by the table version that it names.
    fn confirm_table(&mut self) {
        if let Some((_, is_requested @ false)) = &mut self.pending_table
            && !self.slots.values().any(Slot::is_in_transition)
        {
            *is_requested = true;
            self.actions.push(Action::Confirm);
        }
    }

    fn on_table(&mut self, table: Table) {
        // A table that arrives during a transition is fetched again, because the reported version
        // stays the same.
        if table.version <= self.version
            || self.pending_table.is_some()
            || self.slots.values().any(Slot::is_in_transition)
        {
            return;
        }
        self.pending_table = Some((table.version, false));
        if *self.ended != table.ended {
            let ended = Arc::new(table.ended);
            self.ended = Arc::clone(&ended);
            self.broadcast(|| target::Event::Sessions(Arc::clone(&ended)));
        }
        let gone = self.slots.keys().filter(|t| !table.targets.iter().any(|m| m.target == **t));
        for target in gone.copied().collect::<Vec<_>>() {
            self.close(target, AfterClose::Forget);
        }
        for member in table.targets {
            self.apply_member(member);
        }
        self.actions.extend(table.removed.into_iter().map(Action::Delete));
    }

    fn apply_member(&mut self, member: Member) {
        let Member { target, state, chain, retiring, is_empty } = member;
        let (version, pause) = (chain.version, self.pause);
        let slot = self.slots.entry(target).or_insert_with(|| Slot::new(chain.clone(), pause));
        if retiring {
            if !std::mem::replace(&mut slot.retired, true) {
                self.close(target, AfterClose::Unavailable("it was replaced by another target".into()));
            }
            return;
        }
        if slot.retired {
            // The chain has lost its other targets and needs this one back. Its directory is
            // unchanged, as after a restart.
            *slot = Slot::new(chain.clone(), pause);
        }
        slot.chain = chain;
        let verdict = slot.tenure.settle(state, version, is_empty);
        slot.is_out = matches!(state, PublicState::Offline | PublicState::LastSrv);
        match state {
            PublicState::Serving => slot.retry = RetryBackoff { pause, at: None },
            // The other replicas are gone, so the chain needs it at once.
            PublicState::LastSrv => slot.retry.at = Some(Nanos::ZERO),
            _ => {}
        }
        match verdict {
            // A temporarily offline target is reopened only after its backoff.
            Verdict::Reopen if slot.is_temporarily_offline() => self.send_chain(target),
            // Its directory is back, or an operator has given up its data.
            Verdict::Keep if slot.is_missing() && !is_empty => self.open(target, false, None),
            Verdict::Keep => self.send_chain(target),
            Verdict::Open => self.open(target, false, None),
            Verdict::Reopen => self.close(target, AfterClose::Open { may_empty: true }),
            Verdict::Hold => {
                let why = "it must be marked offline in its chain before it can resync";
                self.close(target, AfterClose::Unavailable(why.into()));
            }
            Verdict::Lost => self.mark_unavailable(target, MISSING.into(), false),
        }
    }

    fn send_chain(&mut self, target: TargetId) {
        let Some(slot) = self.slots.get(&target) else { return };
        if self.is_registered && slot.tenure.follows(slot.chain.version) {
            let view = slot.chain.clone();
            self.send_event(target, target::Event::Chain(view));
        }
    }

    fn mark_unavailable(&mut self, target: TargetId, reason: String, is_full: bool) {
        if let Some(slot) = self.slots.get_mut(&target) {
            slot.state = State::Unavailable { reason: reason.clone(), is_full };
            self.actions.push(Action::Unavailable(target, reason));
        }
    }

    fn close(&mut self, target: TargetId, then: AfterClose) {
        if let Some(slot) = self.slots.get_mut(&target) {
            slot.state = State::Closing(then);
            self.actions.push(Action::Close(target));
        }
    }

    fn on_closed(&mut self, target: TargetId, how: Closed) {
        let Some(Slot { state: State::Closing(then), .. }) = self.slots.get_mut(&target) else { return };
        match (std::mem::replace(then, AfterClose::Forget), how) {
            (AfterClose::Unavailable(reason), _) => self.mark_unavailable(target, reason, false),
            (AfterClose::Forget, _) => _ = self.slots.remove(&target),
            (AfterClose::Open { may_empty }, Closed::Intact) => self.open(target, may_empty, None),
            (AfterClose::Open { may_empty: true }, Closed::Damaged(why)) => {
                self.open(target, false, Some(why))
            }
            // The disk is not used again until an operator checks it and restarts the node.
            (AfterClose::Open { .. }, Closed::Damaged(why) | Closed::DiskFailed(why)) => {
                self.mark_unavailable(target, why, false);
            }
        }
    }

    fn open(&mut self, target: TargetId, may_empty: bool, wipe_reason: Option<String>) {
        self.openings += 1;
        let opening = self.openings;
        if let Some(slot) = self.slots.get_mut(&target) {
            slot.state = State::Opening { may_empty };
            (slot.opening, slot.synced_at, slot.offline) = (opening, ChainVersion::default(), None);
            self.actions.push(Action::Open { target, chain: slot.chain.id, opening, wipe_reason });
        }
    }

    fn on_opened(&mut self, target: TargetId, result: Result<(), OpenError>) {
        let Some(slot) = self.slots.get_mut(&target) else { return };
        let State::Opening { may_empty } = slot.state else { return };
        match result {
            Ok(()) => {
                slot.state = State::Open;
                let ended = Arc::clone(&self.ended);
                self.send_event(target, target::Event::Sessions(ended));
                self.send_event(target, target::Event::Lease(self.lease_until));
                self.send_chain(target);
            }
            Err(error) if error.is_unusable && may_empty => self.open(target, false, Some(error.reason)),
            Err(error) => self.mark_unavailable(target, error.reason, error.is_full),
        }
    }

    /// Reopens temporarily offline targets after their backoff, so that their chains resync them.
    /// It waits until the manager has taken them out of service, because the manager would
    /// otherwise miss their restart.
    fn reopen_after_backoff(&mut self) {
        let now = self.now;
        let mut due = Vec::new();
        for (target, slot) in
            self.slots.iter_mut().filter(|(_, slot)| slot.is_out && slot.is_temporarily_offline())
        {
            let retry = &mut slot.retry;
            if now >= *retry.at.get_or_insert(now.after(retry.pause)) {
                *retry = RetryBackoff { pause: retry.pause.saturating_mul(2), at: None };
                due.push(*target);
            }
        }
        for target in due {
            self.close(target, AfterClose::Open { may_empty: false });
            self.actions.push(Action::Report);
        }
    }

    /// The table that all targets have applied.
    pub fn version(&self) -> RoutingVersion {
        self.version
    }

    /// Until when requests may be served.
    pub fn lease_until(&self) -> Nanos {
        self.lease_until
    }

    /// Why a target of the node is not open; `None` if the node has no such target.
    pub fn unavailable_reason(&self, target: TargetId) -> Option<&str> {
        self.slots.get(&target).map(|slot| match &slot.state {
            State::Unavailable { reason, .. } => reason,
            _ => "it is being opened or closed",
        })
    }

    /// Whether the target is offline for a cause that may be temporary.
    pub fn is_temporarily_offline(&self, target: TargetId) -> bool {
        self.slots.get(&target).is_some_and(Slot::is_temporarily_offline)
    }

    /// Whether the manager may be about to restart the target's chain, and so needs its [`target::Watermarks`]. Without a
    /// lease the node cannot know that the chain still serves.
    pub fn needs_watermarks(&self, target: TargetId, now: Nanos) -> bool {
        now >= self.lease_until || self.slots.get(&target).is_some_and(|slot| slot.chain.serving.is_empty())
    }

    /// The target reports for the next heartbeat, which must also carry the current
    /// [`Self::version`].
    pub fn reports(&self) -> BTreeMap<TargetId, Report> {
        let report = |(target, slot): (&TargetId, &Slot)| {
            let (synced_at, offline) = match &slot.state {
                State::Open => (slot.synced_at, slot.offline.as_ref().map(|(why, _)| why)),
                State::Unavailable { reason, .. } => (ChainVersion::default(), Some(reason)),
                State::Closing(_) | State::Opening { .. } => return None,
            };
            let is_filled = slot.tenure.is_complete() || synced_at != ChainVersion::default();
            let local = match offline {
                Some(_) => LocalState::Offline,
                None if is_filled => LocalState::UpToDate,
                None => LocalState::Online,
            };
            let reason = offline.cloned().unwrap_or_default();
            Some((*target, Report { local, synced_at, reason, is_missing: slot.is_missing() }))
        };
        self.slots.iter().filter_map(report).collect()
    }
}

#[cfg(test)]
mod tests;
