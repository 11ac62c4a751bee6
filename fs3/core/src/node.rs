//! One storage node: which of its targets are open, and what each is told.
//!
//! `step(event, now)` takes routing tables, answers to heartbeats, what came of opening and closing
//! targets, what their machines report, and time; it returns what to do. No thread, clock, socket or file
//! is inside; the storage server and the simulator drive the same value.
//!
//! Whether a target keeps what its folder holds is decided by [`Tenure`]. While one is being opened or
//! closed it is not reported, since nobody knows yet what to say, and no newer table is taken in.

use crate::chain::{LocalState, PublicState};
use crate::target::{self, ChainView, EndedSessions, Tenure, Verdict};
use firefly_types::{ChainId, ChainVersion, Nanos, RoutingVersion, TargetId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// What a routing table says to one node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Table {
    /// Its number.
    pub version: RoutingVersion,
    /// The node's targets.
    pub targets: Vec<Member>,
    /// Targets of the node that were taken out of their chains for good.
    pub graves: Vec<TargetId>,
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
    /// Another target has taken its place: it is to stop, upon which the manager takes it out of the chain.
    pub retiring: bool,
    /// Its folder holds nothing. Counts when the node has just started.
    pub is_empty: bool,
}

/// Why a target did not open.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenError {
    /// For people.
    pub reason: String,
    /// Its disk had no room.
    pub is_full: bool,
    /// Nothing that the folder holds can be used.
    pub is_worthless: bool,
}

/// How a target was when it was closed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Closed {
    /// Well.
    Intact,
    /// What the volume holds fails its checksums.
    Damaged(String),
    /// The disk failed.
    DiskFailed(String),
}

/// What happened.
#[derive(Clone, Debug)]
pub enum Event {
    /// A routing table has come.
    Table(Table),
    /// The manager has answered a heartbeat.
    Heard {
        /// When the heartbeat was sent: the lease runs from there.
        sent: Nanos,
        /// Length of the lease.
        lease: Duration,
        /// What the manager had published when it answered.
        published: RoutingVersion,
        /// Its word on targets whose disks are full: whether they give way.
        full: Vec<(TargetId, bool)>,
        /// Targets that do not get updates, or do not get them through, and are to stand aside.
        aside: Vec<TargetId>,
    },
    /// [`Action::Open`] has ended.
    Opened(TargetId, Result<(), OpenError>),
    /// [`Action::Close`] has ended.
    Closed(TargetId, Closed),
    /// Everything before [`Action::Confirm`] has been done.
    Confirmed,
    /// The machine of this opening has said [`target::Action::Synced`].
    Synced(TargetId, u64, ChainVersion),
    /// The machine of this opening has said [`target::Action::Offline`].
    Offline {
        /// Which target.
        target: TargetId,
        /// As given in [`Action::Open`].
        opening: u64,
        reason: String,
        /// For a reason that may pass, see [`target::Target::gave_way`].
        gave_way: bool,
    },
    /// Time passed.
    Tick,
    /// The process ends: all targets are closed, and stay so.
    Stop,
}

/// What to do, in order.
#[derive(Clone, Debug)]
pub enum Action<B> {
    /// Open the target with what its folder holds, and begin its machine. Answer: [`Event::Opened`].
    Open {
        /// Which target.
        target: TargetId,
        /// Its chain.
        chain: ChainId,
        /// Tells this opening from others.
        opening: u64,
        /// Empty the folder before, because of this.
        empties: Option<String>,
    },
    /// End the target's machine and close its files, if it is open. Answer: [`Event::Closed`].
    Close(TargetId),
    /// Remove what is left of a target.
    Bury(TargetId),
    /// A step of the target's machine.
    Tell(TargetId, target::Event<B>),
    /// Say when everything before this has been done. Answer: [`Event::Confirmed`].
    Confirm,
    /// The manager should hear of the node soon.
    Report,
    /// The target is not in use, for this reason: people may want to know.
    Idle(TargetId, String),
}

/// What the node says of a target. The rest is known to its machine and its engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// Whether it can be used.
    pub local: LocalState,
    /// The chain version under which it was filled; zero if it was not.
    pub synced_at: ChainVersion,
    /// Why it cannot be used, or nothing.
    pub reason: String,
    /// It should hold its chain's data, and its directory is empty.
    pub is_missing: bool,
}

/// The reason of a target with [`Report::is_missing`].
const MISSING: &str = "its directory is empty although it has served: mount its disk, or see `ff status`";

struct Slot {
    tenure: Tenure,
    state: State,
    /// Its chain by the newest table.
    chain: ChainView,
    /// It was asked to stop serving.
    retired: bool,
    /// The manager has taken it out of its chain, or the chain has nobody left.
    is_out: bool,
    /// When it tries again after it has given way, and how long it waits next time.
    room: Room,
    /// Of its newest opening: the number, what it was filled under, why its machine has stopped, and whether
    /// that may pass.
    opening: u64,
    synced_at: ChainVersion,
    offline: Option<(String, bool)>,
}

enum State {
    /// `is_full`: its disk had no room when it was to be opened.
    Shut {
        reason: String,
        is_full: bool,
    },
    /// Files are being closed, and then comes this.
    Closing(Then),
    /// Files are being opened. `may_empty`: its chain has gone on without it and fills it.
    Opening {
        may_empty: bool,
    },
    Open,
}

enum Then {
    Shut(String),
    Forget,
    Open { may_empty: bool },
}

#[derive(Clone, Copy)]
struct Room {
    pause: Duration,
    at: Option<Nanos>,
}

impl Slot {
    fn new(chain: ChainView, pause: Duration) -> Self {
        Self {
            tenure: Tenure::default(),
            state: State::Shut { reason: "it has not been opened".into(), is_full: false },
            chain,
            retired: false,
            is_out: false,
            room: Room { pause, at: None },
            opening: 0,
            synced_at: ChainVersion::default(),
            offline: None,
        }
    }

    fn is_moving(&self) -> bool {
        matches!(self.state, State::Closing(_) | State::Opening { .. })
    }

    fn is_missing(&self) -> bool {
        matches!(&self.state, State::Shut { reason, .. } if reason == MISSING)
    }

    /// Whether it is out for a reason that may pass.
    fn gave_way(&self) -> bool {
        match self.state {
            State::Open => self.offline.as_ref().is_some_and(|(_, gave_way)| *gave_way),
            State::Shut { is_full, .. } => is_full,
            State::Closing(_) | State::Opening { .. } => false,
        }
    }
}

/// The node.
pub struct Node<B> {
    /// How long a target that gave way stays out before it is opened anew. Doubled each time: when that is
    /// longer than the manager waits for a lost target, it has it rebuilt elsewhere.
    pause: Duration,
    /// The table that all targets act on.
    version: RoutingVersion,
    /// The table that is being taken in, and whether the driver was asked to confirm it.
    coming: Option<(RoutingVersion, bool)>,
    lease_until: Nanos,
    ended: Arc<EndedSessions>,
    slots: BTreeMap<TargetId, Slot>,
    openings: u64,
    now: Nanos,
    actions: Vec<Action<B>>,
}

impl<B> Node<B> {
    /// A node that has just started: it knows nothing and serves nothing.
    pub fn new(pause: Duration) -> Self {
        Self {
            pause,
            version: RoutingVersion::default(),
            coming: None,
            lease_until: Nanos::ZERO,
            ended: Arc::default(),
            slots: BTreeMap::new(),
            openings: 0,
            now: Nanos::ZERO,
            actions: Vec::new(),
        }
    }

    /// Takes in what happened and returns what to do.
    pub fn step(&mut self, event: Event, now: Nanos) -> Vec<Action<B>> {
        self.now = now.max(self.now);
        match event {
            Event::Table(table) => self.on_table(table),
            Event::Heard { sent, lease, published, full, aside } => {
                for (target, gives_way) in full {
                    self.tell(target, target::Event::Room { gives_way });
                }
                for target in aside {
                    self.tell(target, target::Event::Aside);
                }
                // Only on what the manager has published so far: a process that has just started may hold an
                // older table, in which targets serve that are out by now. The newer table is on its way
                // and brings the next heartbeat.
                if self.version >= published {
                    let until = sent.after(lease).max(self.lease_until);
                    self.lease_until = until;
                    self.tell_all(|| target::Event::Lease(until));
                }
            }
            Event::Opened(target, result) => self.on_opened(target, result),
            Event::Closed(target, how) => self.on_closed(target, how),
            Event::Confirmed => {
                if let Some((version, _)) = self.coming.take() {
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
            Event::Offline { target, opening, reason, gave_way } => {
                if let Some(slot) = self.opened(target, opening) {
                    slot.offline = Some((reason, gave_way));
                    self.actions.push(Action::Report);
                }
            }
            Event::Tick => self.look_for_room(),
            Event::Stop => {
                // No table follows one that is never confirmed.
                self.coming = Some((self.version, true));
                for target in self.slots.keys().copied().collect::<Vec<_>>() {
                    self.close(target, Then::Forget);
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

    fn tell(&mut self, target: TargetId, event: target::Event<B>) {
        if self.slots.get(&target).is_some_and(|slot| matches!(slot.state, State::Open)) {
            self.actions.push(Action::Tell(target, event));
        }
    }

    fn tell_all(&mut self, event: impl Fn() -> target::Event<B>) {
        let open = self.slots.iter().filter(|(_, slot)| matches!(slot.state, State::Open));
        self.actions.extend(open.map(|(target, _)| Action::Tell(*target, event())));
    }

    /// The table counts when all targets act on it: a heartbeat that names it says so, and the manager
    /// believes reports accordingly.
    fn confirm_table(&mut self) {
        if let Some((_, is_asked @ false)) = &mut self.coming
            && !self.slots.values().any(Slot::is_moving)
        {
            *is_asked = true;
            self.actions.push(Action::Confirm);
        }
    }

    fn on_table(&mut self, table: Table) {
        // One that comes while targets are opened and closed is asked for again, since the version stays.
        if table.version <= self.version || self.coming.is_some() || self.slots.values().any(Slot::is_moving)
        {
            return;
        }
        self.coming = Some((table.version, false));
        if *self.ended != table.ended {
            let ended = Arc::new(table.ended);
            self.ended = Arc::clone(&ended);
            self.tell_all(|| target::Event::Sessions(Arc::clone(&ended)));
        }
        let gone = self.slots.keys().filter(|t| !table.targets.iter().any(|m| m.target == **t));
        for target in gone.copied().collect::<Vec<_>>() {
            self.close(target, Then::Forget);
        }
        for member in table.targets {
            self.settle(member);
        }
        self.actions.extend(table.graves.into_iter().map(Action::Bury));
    }

    fn settle(&mut self, member: Member) {
        let Member { target, state, chain, retiring, is_empty } = member;
        let (version, pause) = (chain.version, self.pause);
        let slot = self.slots.entry(target).or_insert_with(|| Slot::new(chain.clone(), pause));
        if retiring {
            if !std::mem::replace(&mut slot.retired, true) {
                self.close(target, Then::Shut("it was replaced by another target".into()));
            }
            return;
        }
        if slot.retired {
            // The chain has lost the others and wants it back. As at a start of the process: the folder
            // holds what it held.
            *slot = Slot::new(chain.clone(), pause);
        }
        slot.chain = chain;
        let verdict = slot.tenure.settle(state, version, is_empty);
        slot.is_out = matches!(state, PublicState::Offline | PublicState::LastSrv);
        match state {
            PublicState::Serving => slot.room = Room { pause, at: None },
            // Those that it gave way to are gone: the chain needs it as it is.
            PublicState::LastSrv => slot.room.at = Some(Nanos::ZERO),
            _ => {}
        }
        match verdict {
            // One that gave way returns when things may have changed.
            Verdict::Reopen if slot.gave_way() => self.tell_chain(target),
            // Its directory is back, or an operator has given up its data.
            Verdict::Keep if slot.is_missing() && !is_empty => self.open(target, false, None),
            Verdict::Keep => self.tell_chain(target),
            Verdict::Open => self.open(target, false, None),
            Verdict::Reopen => self.close(target, Then::Open { may_empty: true }),
            Verdict::Hold => {
                let why = "it must be marked offline in its chain before it can resync";
                self.close(target, Then::Shut(why.into()));
            }
            Verdict::Lost => self.shut(target, MISSING.into(), false),
        }
    }

    fn tell_chain(&mut self, target: TargetId) {
        let Some(slot) = self.slots.get(&target) else { return };
        if slot.tenure.follows(slot.chain.version) {
            let view = slot.chain.clone();
            self.tell(target, target::Event::Chain(view));
        }
    }

    fn shut(&mut self, target: TargetId, reason: String, is_full: bool) {
        if let Some(slot) = self.slots.get_mut(&target) {
            slot.state = State::Shut { reason: reason.clone(), is_full };
            self.actions.push(Action::Idle(target, reason));
        }
    }

    fn close(&mut self, target: TargetId, then: Then) {
        if let Some(slot) = self.slots.get_mut(&target) {
            slot.state = State::Closing(then);
            self.actions.push(Action::Close(target));
        }
    }

    fn on_closed(&mut self, target: TargetId, how: Closed) {
        let Some(Slot { state: State::Closing(then), .. }) = self.slots.get_mut(&target) else { return };
        match (std::mem::replace(then, Then::Forget), how) {
            (Then::Shut(reason), _) => self.shut(target, reason, false),
            (Then::Forget, _) => _ = self.slots.remove(&target),
            (Then::Open { may_empty }, Closed::Intact) => self.open(target, may_empty, None),
            (Then::Open { may_empty: true }, Closed::Damaged(why)) => self.open(target, false, Some(why)),
            // Never again on this disk, until somebody looks at it and starts the node anew.
            (Then::Open { .. }, Closed::Damaged(why) | Closed::DiskFailed(why)) => {
                self.shut(target, why, false);
            }
        }
    }

    fn open(&mut self, target: TargetId, may_empty: bool, empties: Option<String>) {
        self.openings += 1;
        let opening = self.openings;
        if let Some(slot) = self.slots.get_mut(&target) {
            slot.state = State::Opening { may_empty };
            (slot.opening, slot.synced_at, slot.offline) = (opening, ChainVersion::default(), None);
            self.actions.push(Action::Open { target, chain: slot.chain.id, opening, empties });
        }
    }

    fn on_opened(&mut self, target: TargetId, result: Result<(), OpenError>) {
        let Some(slot) = self.slots.get_mut(&target) else { return };
        let State::Opening { may_empty } = slot.state else { return };
        match result {
            Ok(()) => {
                slot.state = State::Open;
                let ended = Arc::clone(&self.ended);
                self.tell(target, target::Event::Sessions(ended));
                self.tell(target, target::Event::Lease(self.lease_until));
                self.tell_chain(target);
            }
            Err(error) if error.is_worthless && may_empty => self.open(target, false, Some(error.reason)),
            Err(error) => self.shut(target, error.reason, error.is_full),
        }
    }

    /// Opens targets anew that gave way and have waited: the manager hears that they are back, and their
    /// chains fill them with what they still lack. Not before the manager has taken them out: it would not
    /// notice that they have begun anew.
    fn look_for_room(&mut self) {
        let now = self.now;
        let mut due = Vec::new();
        for (target, slot) in self.slots.iter_mut().filter(|(_, slot)| slot.is_out && slot.gave_way()) {
            let room = &mut slot.room;
            if now >= *room.at.get_or_insert(now.after(room.pause)) {
                *room = Room { pause: room.pause.saturating_mul(2), at: None };
                due.push(*target);
            }
        }
        for target in due {
            self.close(target, Then::Open { may_empty: false });
            self.actions.push(Action::Report);
        }
    }

    /// The table that all targets act on.
    pub fn version(&self) -> RoutingVersion {
        self.version
    }

    /// Until when requests may be served.
    pub fn lease_until(&self) -> Nanos {
        self.lease_until
    }

    /// Why a target of the node is not open; `None` if it is no target of the node.
    pub fn why_shut(&self, target: TargetId) -> Option<&str> {
        self.slots.get(&target).map(|slot| match &slot.state {
            State::Shut { reason, .. } => reason,
            _ => "it is being opened or closed",
        })
    }

    /// Whether the target is out for a reason that may pass.
    pub fn gave_way(&self, target: TargetId) -> bool {
        self.slots.get(&target).is_some_and(Slot::gave_way)
    }

    /// Whether the manager may be about to restart the target's chain, and so needs its [`target::Watermarks`]. Without a
    /// lease the node cannot know that the chain still serves.
    pub fn needs_watermarks(&self, target: TargetId, now: Nanos) -> bool {
        now >= self.lease_until || self.slots.get(&target).is_some_and(|slot| slot.chain.serving.is_empty())
    }

    /// What the next heartbeat says of the targets. It also names [`Self::version`] of the same moment.
    pub fn reports(&self) -> BTreeMap<TargetId, Report> {
        let report = |(target, slot): (&TargetId, &Slot)| {
            let (synced_at, offline) = match &slot.state {
                State::Open => (slot.synced_at, slot.offline.as_ref().map(|(why, _)| why)),
                State::Shut { reason, .. } => (ChainVersion::default(), Some(reason)),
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
