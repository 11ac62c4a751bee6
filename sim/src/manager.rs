//! The manager: the real state machine over its stored records, and a driver that dies and pauses.

use crate::bugs::Bug;
use crate::network::End;
use crate::world::{Happens, World};
use firefly_store::{Kv, MemKv};
use firefly_types::{ClusterId, Nanos, NodeId, RoutingVersion, WireError};
use fs3_core::chain::{Chain, PublicState};
use fs3_mgmtd::{ChainEntry, Event, ManagerState, MgmtdSettings, Reply, Tables, bootstrap, persist};
use rand::RngExt;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Who follows the routing table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Reader {
    Node(usize),
    Client(usize),
}

impl Reader {
    fn end(self) -> End {
        match self {
            Self::Node(node) => End::Node(node),
            Self::Client(_) => End::Clients,
        }
    }
}

/// When a manager dies while it decides.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Moment {
    BeforeDurable,
    AfterDurable,
}

pub(crate) struct Manager {
    pub(crate) settings: MgmtdSettings,
    kv: MemKv,
    /// `None` while it is down.
    pub(crate) state: Option<ManagerState>,
    bug: Option<Bug>,
    /// World time at which its clock began, without the time in which it stood still.
    began: Nanos,
    pub(crate) away_until: Nanos,
    /// It dies with the next decision that changes something.
    pub(crate) dies: Option<Moment>,
    pub(crate) life: u64,
    /// What everybody may know.
    pub(crate) published: Rc<Tables>,
    /// Readers who wait for something newer.
    parked: Vec<Reader>,
    /// Last arrival from each node: a connection keeps its order.
    arrivals: BTreeMap<usize, Nanos>,
    asks: BTreeMap<Reader, u64>,
    /// The last promotion that the tail before and many clients heard of late.
    late_at: Nanos,
    pub(crate) chain_changes: u64,
}

/// The result of a future that never waits: the store in memory.
fn at_once<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => unreachable!("an in-memory store never blocks"),
    }
}

impl Manager {
    pub(crate) fn new(settings: MgmtdSettings, bug: Option<Bug>) -> Self {
        let mut manager = Self {
            settings,
            kv: MemKv::new(),
            state: None,
            bug,
            began: Nanos::ZERO,
            away_until: Nanos::ZERO,
            dies: None,
            life: 0,
            published: Rc::default(),
            parked: Vec::new(),
            arrivals: BTreeMap::new(),
            asks: BTreeMap::new(),
            late_at: Nanos::ZERO,
            chain_changes: 0,
        };
        manager.start(Nanos::ZERO);
        manager
    }

    /// Nothing lives but what was written.
    fn start(&mut self, now: Nanos) {
        let tables = self.stored();
        self.began = now;
        let mut state = ManagerState::new(self.settings.clone(), tables, self.clock(now));
        if let Some(Bug::Manager(plant)) = self.bug {
            state.plant(Some(plant));
        }
        self.published = Rc::new(state.tables());
        self.state = Some(state);
    }

    /// What is durable.
    pub(crate) fn stored(&self) -> Tables {
        let first = || bootstrap::first_tables(&self.settings);
        let load = persist::load_or_create(&self.kv, ClusterId(1), &self.settings, first);
        at_once(load).expect("the manager can read its own records")
    }

    pub(crate) fn clock(&self, now: Nanos) -> Nanos {
        Nanos(1).after(now.since(self.began))
    }

    fn persist(&self, state: &ManagerState, writes: &[fs3_mgmtd::Write]) {
        let mut txn = self.kv.begin();
        persist::write(state, writes, &mut txn).expect("a store in memory does not fail");
        at_once(txn.commit()).expect("nobody else writes");
    }
}

impl World {
    /// Sends something to the manager, behind what was sent before.
    pub(crate) fn tell_manager(&mut self, node: usize, delay: Duration, what: Happens) {
        let last = self.manager.arrivals.entry(node).or_default();
        let arrives = self.now.after(delay).max(*last);
        *last = arrives;
        let delay = arrives.since(self.now);
        self.at(delay, what);
    }

    /// One decision, durable before anybody learns of it. `None` if the manager is not there or dies.
    pub(crate) fn decide(&mut self, event: Event) -> Option<Result<Reply, WireError>> {
        let now = self.manager.clock(self.now);
        let mut state = self.manager.state.take()?;
        let decisions = state.step(event, now);
        let is_decision = |write: &fs3_mgmtd::Write| !matches!(write, fs3_mgmtd::Write::Progress(_));
        let dies = self.manager.dies.take_if(|_| decisions.writes.iter().any(is_decision));
        if dies != Some(Moment::BeforeDurable) && !decisions.writes.is_empty() {
            self.manager.persist(&state, &decisions.writes);
        }
        for note in &decisions.notes {
            self.trace(None, || format!("manager: {note}"));
        }
        let publishes =
            decisions.publishes && (dies.is_none() || self.manager.bug == Some(Bug::PublishFirst));
        if publishes {
            self.publish(Rc::new(state.tables()));
        } else if !decisions.publishes && decisions.writes.iter().any(is_decision) {
            self.check_published(&state.tables());
        }
        if dies.is_some() {
            self.reach("managers that crash during a decision");
            self.manager_dies();
            return None;
        }
        self.manager.state = Some(state);
        Some(decisions.reply)
    }

    /// Readers get a table only when its version changes.
    fn check_published(&mut self, now: &Tables) {
        let shown = |entry: &ChainEntry| (entry.chain.clone(), entry.preferred.clone(), entry.moving);
        let known = Rc::clone(&self.manager.published);
        let mut entries = known.chains.values().zip(now.chains.values());
        if known.routing_version == now.routing_version
            && let Some((_, new)) = entries.find(|(old, new)| shown(old) != shown(new))
        {
            self.truth.fail("every change of a chain is published", None, format!("{new:?}"));
        }
    }

    fn publish(&mut self, table: Rc<Tables>) {
        let old = std::mem::replace(&mut self.manager.published, Rc::clone(&table));
        if table.routing_version <= old.routing_version {
            let detail = format!("{} after {}", table.routing_version, old.routing_version);
            self.truth.fail("routing versions grow", None, detail);
        }
        for (id, entry) in &table.chains {
            let Some(before) = old.chains.get(id) else { continue };
            if entry.moving.is_some_and(|m| m.cause == fs3_mgmtd::Cause::EarlyRebuild)
                && before.moving.is_none()
            {
                self.reach("early rebuilds");
            }
            if before.chain != entry.chain {
                self.manager.chain_changes += 1;
                self.changed.insert(*id, self.now);
                self.watch_chain(&before.chain, &entry.chain);
                self.watch_replicas(&before.chain, &entry.chain);
                self.promoted(&table, &before.chain, &entry.chain);
            }
        }
        for reader in std::mem::take(&mut self.manager.parked) {
            self.send_table(reader);
        }
    }

    /// A target that was filled serves now. Now and then the one that filled it hears neither of that nor
    /// of what became of its last updates there.
    fn promoted(&mut self, table: &Tables, old: &Chain, new: &Chain) {
        let filled = old.in_state(PublicState::Syncing).next();
        let Some(filled) = filled.filter(|t| new.state_of(*t) == Some(PublicState::Serving)) else { return };
        let Some(tail) = old.in_state(PublicState::Serving).last() else { return };
        // Not one after the other: what is cut off is filled and promoted again.
        let is_rested = self.now.since(self.manager.late_at) > Duration::from_millis(100);
        // What is under way there may have been handed over.
        let is_busy = |r: &&mut crate::node::Replica| r.machine.busy_chunks() > 0;
        let owner = Self::owner(table, tail);
        let is_busy = owner.and_then(|n| self.nodes[n].replica(tail).filter(is_busy)).is_some();
        let is_safe = !self.is_calm && self.damaged.is_empty() && is_rested && is_busy;
        let ends = (Self::owner(table, filled), Self::owner(table, tail));
        if let (true, (Some(filled), Some(tail))) = (is_safe, ends) {
            self.cut(Some(End::Node(filled)), Some(End::Node(tail)), false, 60_000);
            self.cut(Some(End::Manager), Some(End::Node(tail)), false, 60_000);
            self.manager.late_at = self.now;
            self.reach("promotions that the previous tail learns of late");
        }
    }

    fn watch_chain(&mut self, old: &Chain, new: &Chain) {
        if let Err(rule) = new.check() {
            self.truth.fail("chains obey their rules", None, format!("{rule}: {new:?}"));
        }
        if new.version <= old.version {
            self.truth.fail("chain versions grow", None, format!("{new:?} after {old:?}"));
        }
        let count = |chain: &Chain, state| chain.in_state(state).count();
        let whole = |chain: &Chain| count(chain, PublicState::Serving) == chain.members.len();
        if new.members.len() > old.members.len() {
            self.reach("moves begun");
        } else if new.members.len() < old.members.len() {
            self.reach("moves ended");
        } else if whole(old) && whole(new) {
            self.reach("rotations");
        }
        if !old.is_new() && count(old, PublicState::LastSrv) > 0 && count(new, PublicState::Serving) > 1 {
            self.reach("complete targets that came back together");
        }
    }

    /// Its process ends; it starts again after a while.
    pub(crate) fn manager_dies(&mut self) {
        self.manager.state = None;
        self.manager.dies = None;
        self.manager.life += 1;
        self.manager.parked.clear();
        self.trace(None, || "the manager crashes".into());
        let delay = self.micros(2000, 250_000);
        self.at(delay, Happens::ManagerStarts);
    }

    pub(crate) fn manager_starts(&mut self) {
        if self.manager.state.is_some() {
            return;
        }
        let known = Rc::clone(&self.manager.published);
        self.manager.start(self.now);
        let found = Rc::clone(&self.manager.published);
        // Log positions are stored lazily.
        let decided = |tables: &Tables| -> Vec<ChainEntry> {
            let without_progress = |entry: &ChainEntry| {
                let mut entry = entry.clone();
                entry.replicas.progress.clear();
                entry
            };
            tables.chains.values().map(without_progress).collect()
        };
        if found.routing_version < known.routing_version
            || (found.routing_version == known.routing_version && decided(&found) != decided(&known))
        {
            let changed = decided(&known).into_iter().zip(decided(&found)).find(|(old, new)| old != new);
            let detail = format!(
                "{} was published, {} is stored: {changed:?}",
                known.routing_version, found.routing_version
            );
            self.truth.fail("the manager's published state survives its crash", None, detail);
        }
        for (before, entry) in known.chains.values().zip(found.chains.values()) {
            if before.chain != entry.chain {
                self.watch_replicas(&before.chain, &entry.chain);
            }
        }
        if known.chains.values().any(|c| c.chain.in_state(PublicState::Serving).next().is_some()) {
            self.reach("takeovers by a new manager");
        }
        self.trace(None, || "a manager starts".into());
        let life = self.manager.life;
        self.at(Duration::ZERO, Happens::ManagerTick { life });
    }

    /// It stands still, and its clock may or may not.
    pub(crate) fn manager_pauses(&mut self, pause: Duration, clock_stops: bool) {
        self.manager.away_until = self.now.after(pause);
        if clock_stops {
            self.manager.began = self.manager.began.after(pause);
        }
        self.reach("managers paused");
        self.trace(None, || format!("the manager is paused for {pause:?}"));
    }

    // ---- readers of the routing table ----

    /// Asks for a newer table than the reader has; the answer may take until there is one.
    pub(crate) fn ask_for_table(&mut self, reader: Reader) {
        let ask = self.manager.asks.entry(reader).or_default();
        *ask += 1;
        let ask = *ask;
        for delay in self.transit(reader.end(), End::Manager).into_iter().take(1) {
            self.at(delay, Happens::Ask { reader });
        }
        self.at(Duration::from_millis(150), Happens::AskTimeout { reader, ask });
    }

    pub(crate) fn ask_timeout(&mut self, reader: Reader, ask: u64) {
        if self.manager.asks.get(&reader) == Some(&ask) {
            self.ask_for_table(reader);
        }
    }

    pub(crate) fn asked(&mut self, reader: Reader) {
        if self.manager.state.is_none() {
            return;
        }
        if self.known_to(reader) < self.manager.published.routing_version {
            self.send_table(reader);
        } else if !self.manager.parked.contains(&reader) {
            self.manager.parked.push(reader);
        }
    }

    fn known_to(&self, reader: Reader) -> RoutingVersion {
        match reader {
            Reader::Node(node) => self.nodes[node].core.version(),
            Reader::Client(client) => self.clients[client].table.routing_version,
        }
    }

    fn send_table(&mut self, reader: Reader) {
        let table = Rc::clone(&self.manager.published);
        // Large, and read when there is time for it.
        let is_slow = self.manager.late_at == self.now && matches!(reader, Reader::Client(_));
        let slow = if is_slow { 0.5 } else { 0.1 };
        let slowest = if self.rng.random_bool(slow) && !self.is_calm { 50_000 } else { 500 };
        let read = self.micros(50, slowest);
        for delay in self.transit(End::Manager, reader.end()).into_iter().take(1) {
            self.at(delay + read, Happens::Table { reader, table: Rc::clone(&table) });
        }
    }

    pub(crate) fn has_table(&mut self, reader: Reader, table: &Rc<Tables>) {
        match reader {
            Reader::Node(node) if self.nodes[node].is_up => self.node_reads(node, table),
            Reader::Node(_) => return,
            Reader::Client(client) => self.client_reads(client, table),
        }
        self.ask_for_table(reader);
    }

    /// Whoever serves a target is serving by what was published last.
    pub(crate) fn check_fence(&mut self, target: firefly_types::TargetId) {
        let published = &self.manager.published;
        let chain = published.owners.get(&target).and_then(|(_, chain)| published.chains.get(chain));
        let state = chain.and_then(|c| c.chain.state_of(target));
        if state != Some(PublicState::Serving) {
            let detail = format!("{target} serves, the newest table says {state:?}");
            self.truth.fail("a replaced target does not serve", None, detail);
        }
    }

    /// Index of the node that holds a target by this table.
    pub(crate) fn owner(table: &Tables, target: firefly_types::TargetId) -> Option<usize> {
        table.owners.get(&target).map(|(NodeId(owner), _)| *owner as usize - 1)
    }
}
