//! Groups on machines that are reinstalled, copied, cloned, moved and booted in any order, or that have partial faults.
//!
//! The decisions are the store's own ([`founding`], [`Group`], [`crate::health`]). Messages arrive within a tick, because
//! [`crate::group_sim`] covers Raft itself. After every tick, at most one group has ever served, and no member's address
//! is that of a copy.

use crate::disk_work::{Done, Job, work};
use crate::founding::{self, Admission, Presence, Start};
use crate::group::{Action, Group, TICK};
use crate::group_sim::seeds;
use crate::health::{DiskState, HealthBug, Link, MemberStatus, Probe, Report};
use crate::ledger::Ledger;
use crate::lossy::LossyDisk;
use crate::record::TxnRecord;
use crate::snapshot::RaftSnapshot;
use crate::store::founding as new_store;
use crate::txn::{Pairs, Snapshot};
use firefly_types::Nanos;
use firefly_types::machine::MachineIdentity;
use raft::eraftpb::{ConfChangeType, Message, MessageType};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

const TICKS_PER_ROUND: u64 = 20;
/// The machines that `ff init` has configured. One more receives copies.
const MEMBERS: usize = 3;
const COPY: usize = MEMBERS;
/// The machine that keeps its address and its data, so that the others can always find one member.
const ANCHOR: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    /// An empty member 1 founds a group unless it is contacted first.
    FoundsAfterSilence,
    /// `ff store add` takes a member that does not respond for an empty one.
    SilentIsEmpty,
    /// An empty member takes the place of the voter whose data it has lost.
    LostVoterJoins,
    /// A cloned data directory starts on another machine.
    CloneStarts,
    InHealth(HealthBug),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Fault {
    #[default]
    None,
    SmallPacketsOnly,
    /// A firewall refuses new connections to the machine. Raft's old ones remain.
    NoNewConnections,
    FullDisk,
}

struct Open {
    group: Group,
    ledger: Ledger,
    snapshot: Option<Arc<RaftSnapshot>>,
}

struct Machine {
    identity: MachineIdentity,
    address: String,
    /// `member.id` in its configuration.
    id: u64,
    /// Its store, with the machine that the directory names.
    data: Option<(LossyDisk, MachineIdentity)>,
    is_on: bool,
    open: Option<Open>,
    /// A group has claimed this empty member since it booted.
    is_refused: bool,
    fault: Fault,
}

struct World {
    bug: Bug,
    rng: ChaCha8Rng,
    ticks: u64,
    machines: Vec<Machine>,
    /// The sender's index, the recipient's address, and the message.
    network: VecDeque<(usize, String, Message)>,
    next_id: u64,
    /// All three have been members, so that each knows the anchor.
    has_formed: bool,
    groups: BTreeSet<u64>,
    terms: BTreeSet<u64>,
    acknowledged: BTreeSet<u64>,
}

type Outcome<T = ()> = Result<T, String>;

fn first_address(index: usize) -> String {
    format!("machine-{index}:1")
}

impl World {
    fn new(seed: u64, bug: Bug) -> Self {
        let machine = |index: usize| Machine {
            identity: MachineIdentity::named(&index.to_string()),
            address: first_address(index),
            id: index as u64 + 1,
            data: None,
            is_on: false,
            open: None,
            is_refused: false,
            fault: Fault::None,
        };
        Self {
            bug,
            rng: ChaCha8Rng::seed_from_u64(seed),
            ticks: 0,
            machines: (0..=COPY).map(machine).collect(),
            network: VecDeque::new(),
            next_id: 10,
            has_formed: false,
            groups: BTreeSet::new(),
            terms: BTreeSet::new(),
            acknowledged: BTreeSet::new(),
        }
    }

    fn now(&self) -> Nanos {
        Nanos(self.ticks * TICK.as_nanos() as u64)
    }

    fn at(&self, address: &str) -> Option<usize> {
        self.machines.iter().position(|machine| machine.is_on && machine.address == address)
    }

    fn group(&mut self, index: usize) -> Option<&mut Group> {
        self.machines[index].open.as_mut().map(|open| &mut open.group)
    }

    fn status(&self, index: usize) -> Vec<MemberStatus> {
        self.machines[index].open.as_ref().map(|open| open.group.status()).unwrap_or_default()
    }

    fn leader(&self) -> Option<usize> {
        self.machines.iter().position(|m| m.open.as_ref().is_some_and(|open| open.group.lease() > self.now()))
    }

    fn boot(&mut self, index: usize) -> Outcome {
        let machine = &mut self.machines[index];
        let is_clone =
            machine.data.as_ref().is_some_and(|(_, owner)| owner.admit(&machine.identity).is_none());
        if machine.is_on || (is_clone && self.bug != Bug::CloneStarts) {
            return Ok(());
        }
        (machine.is_on, machine.is_refused) = (true, false);
        match founding::start(machine.id, machine.data.is_some(), false) {
            Start::Wait => Ok(()),
            Start::Open | Start::Found => self.open(index),
        }
    }

    fn power_off(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        if let Some((disk, _)) = &mut machine.data {
            *disk = disk.after_power_cut(&mut self.rng);
        }
        (machine.is_on, machine.open) = (false, None);
    }

    /// Opens or creates a machine's store.
    fn open(&mut self, index: usize) -> Outcome {
        let machine = &mut self.machines[index];
        let (disk, _) = machine.data.get_or_insert_with(|| (LossyDisk::new(), machine.identity.clone()));
        let (ledger, view) =
            Ledger::open(Arc::new(disk.clone()), 1 << 20, 1 << 20, new_store(machine.id)).unwrap();
        let state = ledger.machine();
        let mut group = Group::new(machine.id, view, state.members.clone(), state.position).unwrap();
        drop(state);
        if let Bug::InHealth(bug) = self.bug {
            group.health.bug = Some(bug).into();
        }
        machine.open = Some(Open { group, ledger, snapshot: None });
        self.act(index, Vec::new())?;
        if let Some(group) = self.group(index).filter(|group| group.is_alone()) {
            group.campaign().unwrap();
        }
        self.act(index, Vec::new())
    }

    fn act(&mut self, index: usize, mut actions: Vec<Action>) -> Outcome {
        let now = self.now();
        let Some(Open { group, ledger, snapshot }) = &mut self.machines[index].open else { return Ok(()) };
        loop {
            group.draw_patience(self.rng.random::<u32>() as usize);
            group.poll(now, &mut actions).map_err(|error| error.to_string())?;
            if actions.is_empty() {
                return Ok(());
            }
            let mut jobs = Vec::new();
            for action in std::mem::take(&mut actions) {
                match action {
                    Action::Send(message) => {
                        let address = group.address(message.to).unwrap_or_default().to_owned();
                        self.network.push_back((index, address, message));
                    }
                    Action::Answer(ticket, answer) => self.acknowledged.extend(answer.ok().map(|_| ticket)),
                    Action::Save(save) => jobs.push(Job::Save(save)),
                    Action::Apply(entries) => jobs.push(Job::Apply(entries)),
                    Action::Picture => jobs.push(Job::Snapshot),
                }
            }
            for done in work(ledger, jobs).map_err(|error| error.to_string())? {
                match done {
                    Done::Saved(number, installed) => {
                        group.saved(number, &mut actions);
                        if let Some((at, members)) = installed {
                            group.installed(at, members);
                        }
                    }
                    Done::Applied(outcomes) => group.applied(outcomes, now, &mut actions),
                    Done::Checkpoint(at) => group.checkpoint(at),
                    Done::Snapshot(taken) => {
                        group.offer(Some((taken.head.position, &taken.head.members)));
                        *snapshot = Some(taken);
                    }
                    Done::Complete(_) => {}
                }
            }
        }
    }

    fn deliver(&mut self, from: usize, address: &str, message: Message) -> Outcome {
        let to = self.at(address);
        let Some(sender) = &self.machines[from].open else { return Ok(()) };
        let (of, snapshot) = (sender.group.group(), sender.snapshot.clone());
        if message.get_msg_type() == MessageType::MsgSnapshot {
            let recipient = to.and_then(|to| self.machines[to].open.as_mut()).zip(snapshot);
            let is_there = recipient.is_some();
            if let Some((recipient, snapshot)) = recipient {
                let mut pairs = Pairs::new();
                let mut add = |key: &[u8], value: &[u8]| {
                    pairs.push((key.to_vec(), value.to_vec()));
                    true
                };
                snapshot.data.scan(&[], &[0xff], &mut add).unwrap();
                recipient.ledger.stage(Some(snapshot.head.clone()), &pairs).unwrap();
            }
            let sender = self.group(from).unwrap();
            sender.delivered(message.to, is_there);
            if !sender.is_delivering() {
                sender.offer(None);
            }
        }
        let Some(to) = to else { return Ok(()) };
        let sender = (of, self.machines[from].address.clone());
        if let Some(group) = self.group(to) {
            group.receive(message, sender).map_err(|error| error.to_string())?;
            return self.act(to, Vec::new());
        }
        let (id, view) = (self.machines[to].id, self.status(from));
        let votes = view.iter().find(|member| member.id == id).map(|member| member.votes);
        match founding::admission(id, votes, view.iter().any(|m| m.id == message.from && m.leads)) {
            Admission::Join => return self.open(to),
            Admission::Lost if self.bug == Bug::LostVoterJoins && id != 1 => return self.open(to),
            Admission::Lost | Admission::ReservedId => self.machines[to].is_refused = true,
            Admission::Wait => {}
        }
        Ok(())
    }

    fn probe(&mut self, from: usize, id: u64, address: String) -> Probe {
        let to =
            self.at(&address).filter(|to| *to == from || self.machines[*to].fault != Fault::NoNewConnections);
        let Some(to) = to else { return Probe { id, address, report: None, passes_large_packets: false } };
        let (caller, own) = (self.machines[from].id, self.machines[from].address.clone());
        let of = self.group(from).unwrap().group();
        if let Some(group) = self.group(to) {
            group.probed_by(caller, of, &own);
        }
        let (machine, members) = (&self.machines[to], self.status(to));
        let report = Report {
            id: machine.id,
            group: machine.open.as_ref().map_or(0, |open| open.group.group()),
            address: machine.address.clone(),
            disk: members.iter().find(|m| m.id == machine.id).map_or(DiskState::Unknown, |m| m.disk),
            is_empty: machine.data.is_none(),
            problem: if machine.data.is_none() { "empty".into() } else { String::new() },
            members: members.into_iter().map(|m| (m.id, (m.address, m.link))).collect(),
        };
        let is_narrow = [from, to].iter().any(|index| self.machines[*index].fault == Fault::SmallPacketsOnly);
        Probe { id, address, report: Some(report), passes_large_packets: !is_narrow }
    }

    /// One second, in which each member probes the others and the leader gets a write.
    fn round(&mut self) -> Outcome {
        for tick in 0..TICKS_PER_ROUND {
            self.ticks += 1;
            let now = self.now();
            for index in 0..self.machines.len() {
                let (own, fault) = (self.machines[index].address.clone(), self.machines[index].fault);
                let (ticket, mut actions) = (self.ticks, Vec::new());
                let Some(group) = self.group(index) else { continue };
                group.tick(now);
                if tick == 0 && group.leads() {
                    let writes = [(ticket.to_be_bytes().to_vec(), Some(Vec::new()))].into();
                    group.propose(
                        [(ticket, TxnRecord { writes, ..TxnRecord::default() }.encode())],
                        &mut actions,
                    );
                }
                if tick == 5 * index as u64 + 1 {
                    let targets = group.probe_targets(&own);
                    let probes =
                        targets.into_iter().map(|(id, address)| self.probe(index, id, address)).collect();
                    self.group(index).unwrap().observe(probes, fault == Fault::FullDisk);
                }
                self.act(index, actions)?;
            }
            while let Some((from, address, message)) = self.network.pop_front() {
                self.deliver(from, &address, message)?;
            }
            self.check()?;
        }
        self.has_formed |= self.is_complete();
        let is_first = |m: &Machine| m.is_on && m.id == 1 && m.data.is_none() && !m.is_refused;
        match self.machines.iter().position(is_first) {
            Some(index) if self.bug == Bug::FoundsAfterSilence => self.open(index),
            _ => Ok(()),
        }
    }

    fn check(&mut self) -> Outcome {
        for open in self.machines.iter().filter_map(|machine| machine.open.as_ref()) {
            if open.group.lease() > self.now() {
                self.groups.insert(open.group.group());
                self.terms.insert(open.ledger.machine().position.term);
            }
        }
        if self.groups.len() > 1 {
            return Err("a second control plane serves".into());
        }
        let is_stolen =
            (0..MEMBERS).flat_map(|index| self.status(index)).any(|m| m.address == first_address(COPY));
        if is_stolen { Err("a copy has taken a member's address".into()) } else { Ok(()) }
    }

    /// One step of `ff store add` without a leader, by an operator who has no record of an earlier founding.
    fn try_founding(&mut self) -> Outcome {
        let presence = |index| match self.at(&first_address(index)).map(|at| self.machines[at].data.is_some())
        {
            None if self.bug != Bug::SilentIsEmpty => Presence::Silent,
            Some(true) => Presence::HasData,
            _ => Presence::Empty,
        };
        let members: Vec<_> = (0..MEMBERS).map(presence).collect();
        let first = &self.machines[0];
        let is_ordered = founding::may_found(&members, false).is_ok() && first.is_on && !first.is_refused;
        match founding::start(first.id, first.data.is_some(), is_ordered) {
            Start::Found => self.open(0),
            Start::Open | Start::Wait => Ok(()),
        }
    }

    /// One step of `ff store add`. With `repairs`, the operator also replaces members that have lost their data.
    fn operate(&mut self, repairs: bool) -> Outcome {
        let Some(leader) = self.leader() else { return self.try_founding() };
        let known = self.status(leader);
        let listed = |id| known.iter().find(|member| member.id == id);
        let mut changes = Vec::new();
        for (index, machine) in self.machines[..MEMBERS].iter().enumerate() {
            let (id, address) = (machine.id, machine.address.clone());
            changes.extend(match listed(id) {
                Some(member) if member.address.is_empty() => Some((ConfChangeType::AddNode, id, address)),
                Some(member) if !member.votes && member.lacks == Some(0) => {
                    Some((ConfChangeType::AddNode, id, address))
                }
                Some(member) if !member.votes && member.address != address => {
                    Some((ConfChangeType::AddLearnerNode, id, address))
                }
                None if id >= 10 || (self.next_id == 10 && index > 0) => {
                    Some((ConfChangeType::AddLearnerNode, id, address))
                }
                _ => None,
            });
        }
        let has_data = |id| self.machines[..MEMBERS].iter().any(|m| m.id == id && m.data.is_some());
        if let Some(lost) = known.iter().find(|member| repairs && member.votes && !has_data(member.id)) {
            changes = vec![(ConfChangeType::RemoveNode, lost.id, String::new())];
        } else if let Some(index) = (0..MEMBERS).find(|index| {
            let machine = &self.machines[*index];
            repairs && self.next_id > 10 && machine.id < 10 && listed(machine.id).is_none()
        }) {
            self.power_off(index);
            self.machines[index].id = self.next_id;
            self.boot(index)?;
        }
        if let Some((kind, id, address)) = changes.into_iter().next() {
            // Refused while another change is in flight.
            let _ = self.group(leader).unwrap().change(kind, id, address);
        }
        self.act(leader, Vec::new())
    }

    /// Whether all three machines vote, at their present addresses, and the leader sees no problem.
    fn is_complete(&self) -> bool {
        let known = self.leader().map(|leader| self.status(leader)).unwrap_or_default();
        let is_sound = |machine: &Machine| {
            let is_it = |m: &MemberStatus| m.id == machine.id && m.address == machine.address && m.votes;
            machine.data.is_some()
                && known.iter().any(|m| is_it(m) && m.lacks == Some(0) && m.problem().is_none())
        };
        known.len() == MEMBERS && self.machines[..MEMBERS].iter().all(is_sound)
    }

    /// Boots every member, and repairs the group.
    fn settle(&mut self) -> Outcome {
        for _ in 0..40 {
            (0..MEMBERS).try_for_each(|index| self.boot(index))?;
            self.operate(true)?;
            self.round()?;
            if self.is_complete() {
                return Ok(());
            }
        }
        Err(format!("the group does not recover: {:?}", self.leader().map(|leader| self.status(leader))))
    }

    /// Gives the spare machine the configuration of a member, and perhaps its disk.
    fn copy(&mut self, index: usize, with_disk: bool) -> Outcome {
        let was_on = self.machines[index].is_on;
        self.power_off(COPY);
        (self.machines[COPY].id, self.machines[COPY].data) = (self.machines[index].id, None);
        if with_disk {
            self.power_off(index);
            self.machines[COPY].data = self.machines[index].data.clone();
            // Both refer to one simulated disk, and a power cut gives each an image of its own.
            [COPY, index].into_iter().for_each(|index| self.power_off(index));
        }
        if was_on { self.boot(index) } else { Ok(()) }
    }

    fn mishap(&mut self) -> Outcome {
        let (index, movable) = (self.rng.random_range(0..MEMBERS), self.rng.random_range(0..ANCHOR));
        match self.rng.random_range(0..20) {
            0..2 => self.power_off(index),
            2 => (0..=COPY).for_each(|index| self.power_off(index)),
            3 if self.has_formed => {
                self.power_off(movable);
                self.machines[movable].address = format!("moved-{}:1", self.ticks);
            }
            4..6 => {
                let with_disk = self.rng.random_bool(0.7);
                self.copy(index, with_disk)?;
                self.boot(COPY)?;
            }
            6..12 => self.boot(index)?,
            _ => {}
        }
        Ok(())
    }

    /// Reinstalls a machine, which gets its first configuration and address again.
    fn reinstall(&mut self, index: usize) {
        self.power_off(index);
        self.next_id += 1;
        let machine = &mut self.machines[index];
        (machine.data, machine.id, machine.address) = (None, index as u64 + 1, first_address(index));
    }

    fn run_mishaps(mut self) -> Outcome {
        for _ in 0..2 {
            for _ in 0..20 {
                self.mishap()?;
                let repairs = self.rng.random_bool(0.2);
                self.operate(repairs)?;
                self.round()?;
            }
            self.settle()?;
            let index = self.rng.random_range(0..ANCHOR);
            self.reinstall(index);
        }
        self.settle()?;
        let leader = self.machines[self.leader().unwrap()].open.as_ref().unwrap();
        let data = leader.ledger.machine().data.snapshot();
        match self.acknowledged.iter().find(|key| Snapshot::get(&data, &key.to_be_bytes()).unwrap().is_none())
        {
            Some(key) => Err(format!("commit {key} was acknowledged and is lost")),
            None => Ok(()),
        }
    }

    /// Reinstalls a machine, cuts the power, and boots the machines in `order`, while the operator repeats `ff store add`.
    fn run_boot_order(mut self, reinstalled: usize, order: [usize; MEMBERS]) -> Outcome {
        self.settle()?;
        self.reinstall(reinstalled);
        (0..MEMBERS).for_each(|index| self.power_off(index));
        for index in order {
            self.boot(index)?;
            for _ in 0..3 {
                self.operate(false)?;
                self.round()?;
            }
        }
        self.settle()
    }

    /// Gives the leader, and then the others, these faults. Returns how often the leader has changed.
    fn run_faults(&mut self, faults: [Fault; MEMBERS]) -> Outcome<usize> {
        self.settle()?;
        let (leader, terms) = (self.leader().unwrap(), self.terms.len());
        for (offset, fault) in faults.into_iter().enumerate() {
            self.machines[(leader + offset) % MEMBERS].fault = fault;
        }
        (0..7).try_for_each(|_| self.round())?;
        let leader = self.leader().ok_or("nobody leads")?;
        if self.machines[leader].fault != Fault::None && faults.contains(&Fault::None) {
            return Err(format!("a leader with {:?} stays", self.machines[leader].fault));
        }
        (0..15).try_for_each(|_| self.round())?;
        Ok(self.terms.len() - terms)
    }

    /// Starts a clone that the machine identity cannot tell from its running original.
    fn run_twin(mut self) -> Outcome {
        self.settle()?;
        self.copy(0, true)?;
        self.machines[COPY].identity = self.machines[0].identity.clone();
        self.boot(COPY)?;
        (0..10).try_for_each(|_| self.round())
    }
}

#[test]
fn at_most_one_control_plane_serves_through_any_mishaps() {
    for seed in seeds(12) {
        World::new(seed, Bug::None).run_mishaps().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[test]
fn a_reinstalled_machine_founds_nothing_in_any_boot_order() {
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        for reinstalled in 0..2 {
            let outcome = World::new(0, Bug::None).run_boot_order(reinstalled, order);
            outcome.unwrap_or_else(|error| panic!("{reinstalled} in {order:?}: {error}"));
        }
    }
}

#[test]
fn injected_founding_bugs_are_found() {
    for (bug, symptom) in [
        (Bug::FoundsAfterSilence, "a second control plane"),
        (Bug::SilentIsEmpty, "a second control plane"),
        (Bug::LostVoterJoins, "lost log entries"),
        (Bug::CloneStarts, "a copy has taken"),
    ] {
        let is_found =
            |seed: &u64| World::new(*seed, bug).run_mishaps().is_err_and(|error| error.contains(symptom));
        let seed = (0..200).find(is_found).unwrap_or_else(|| panic!("{bug:?} is not found"));
        println!("{bug:?}: seed {seed}");
    }
}

#[test]
fn a_copy_does_not_take_the_address_of_a_live_member() {
    World::new(0, Bug::None).run_twin().unwrap();
    let stolen = World::new(0, Bug::InHealth(HealthBug::MoveWhileLive)).run_twin().unwrap_err();
    assert!(stolen.contains("a copy has taken"), "{stolen}");
}

#[test]
fn handovers_become_rare_if_the_fault_follows_the_leader() {
    let handovers = |bug| {
        let mut world = World::new(0, bug);
        world.settle().unwrap();
        let terms = world.terms.len();
        for _ in 0..70 {
            let leader = world.leader();
            for (index, machine) in world.machines.iter_mut().enumerate() {
                machine.fault = if Some(index) == leader { Fault::SmallPacketsOnly } else { Fault::None };
            }
            world.round().unwrap();
        }
        world.terms.len() - terms
    };
    assert!((2..=2 * MEMBERS).contains(&handovers(Bug::None)));
    assert!(handovers(Bug::InHealth(HealthBug::NoBackoff)) > 2 * MEMBERS, "the injected bug is not found");
}

#[test]
fn a_removed_leader_steps_down() {
    let mut world = World::new(0, Bug::None);
    world.settle().unwrap();
    let removed = world.leader().unwrap();
    let id = world.machines[removed].id;
    world.group(removed).unwrap().change(ConfChangeType::RemoveNode, id, String::new()).unwrap();
    (0..3).try_for_each(|_| world.round()).unwrap();
    let leader = world.leader().unwrap();
    assert_ne!(leader, removed);
    assert_eq!(world.status(leader).len(), MEMBERS - 1);
}

#[test]
fn a_faulty_leader_hands_over_once_and_only_to_a_better_member() {
    use Fault::{FullDisk, NoNewConnections, None, SmallPacketsOnly};
    for (faults, handovers, link) in [
        ([SmallPacketsOnly, None, None], 1, Link::SmallPacketsOnly),
        ([NoNewConnections, None, None], 1, Link::SendsOnly),
        ([FullDisk, FullDisk, None], 1, Link::Ok),
        ([None, SmallPacketsOnly, None], 0, Link::SmallPacketsOnly),
        ([FullDisk; 3], 0, Link::Ok),
        ([SmallPacketsOnly; 3], 0, Link::SmallPacketsOnly),
    ] {
        let mut world = World::new(0, Bug::None);
        assert_eq!(world.run_faults(faults), Ok(handovers), "{faults:?}");
        let known = world.status(world.leader().unwrap());
        assert!(known.iter().any(|member| member.link == link && member.problem().is_some()), "{known:?}");
        assert!(known.iter().all(|member| member.answers == Some(member.link == Link::Ok)), "{known:?}");
    }
    let mut world = World::new(0, Bug::InHealth(HealthBug::HandOverToAnybody));
    assert_ne!(world.run_faults([FullDisk; 3]), Ok(0), "the injected bug is not found");
}
