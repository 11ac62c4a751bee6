//! Tests of the lock table against a bytewise model, and of its documented guarantees.

use super::table::InjectedBug;
use super::*;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};

const BYTES: u64 = 12;

fn owner(client: u64, number: u64) -> Owner {
    Owner { client: ClientId(client), number }
}

fn records(inode: u64) -> File {
    File { inode: InodeId(inode), family: Family::Posix }
}

fn whole(inode: u64) -> File {
    File { inode: InodeId(inode), family: Family::Flock }
}

fn spec(file: File, owner: Owner, first: u64, last: u64, mode: Mode) -> LockSpec {
    LockSpec { file, owner, pid: owner.number as u32 + 100, range: Range::new(first, last).unwrap(), mode }
}

/// The holders of every byte, and the wait queue as a list.
#[derive(Default)]
struct Model {
    held: BTreeMap<(File, u64, Owner), Mode>,
    queue: Vec<(usize, LockSpec, bool)>,
    asked: usize,
    granted: Vec<usize>,
}

fn bytes(range: Range) -> impl Iterator<Item = u64> {
    range.first..=range.last.min(BYTES)
}

impl Model {
    fn blockers(&self, spec: &LockSpec) -> BTreeSet<Owner> {
        let conflicts = |((file, byte, owner), mode): (&(File, u64, Owner), &Mode)| {
            let hits = *file == spec.file && bytes(spec.range).any(|b| b == *byte);
            (hits && *owner != spec.owner && mode.conflicts(spec.mode)).then_some(*owner)
        };
        self.held.iter().filter_map(conflicts).collect()
    }

    fn is_behind(&self, spec: &LockSpec, mine: usize) -> bool {
        self.queue.iter().any(|(number, other, _)| {
            *number < mine
                && other.file == spec.file
                && other.owner != spec.owner
                && other.mode.conflicts(spec.mode)
                && bytes(other.range).any(|byte| bytes(spec.range).any(|mine| mine == byte))
                && !self.blockers(other).contains(&spec.owner)
        })
    }

    fn would_deadlock(&self, spec: &LockSpec) -> bool {
        let mut reached = self.blockers(spec);
        loop {
            let waiting = self.queue.iter().filter(|(_, w, _)| w.file.family == Family::Posix);
            let next: BTreeSet<Owner> = waiting
                .filter(|(_, w, _)| reached.contains(&w.owner))
                .flat_map(|(_, w, _)| self.blockers(w))
                .chain(reached.iter().copied())
                .collect();
            if next == reached {
                return reached.contains(&spec.owner);
            }
            reached = next;
        }
    }

    fn set(&mut self, spec: &LockSpec, mode: Option<Mode>) {
        for byte in bytes(spec.range) {
            match mode {
                Some(mode) => self.held.insert((spec.file, byte, spec.owner), mode),
                None => self.held.remove(&(spec.file, byte, spec.owner)),
            };
        }
    }

    fn serve(&mut self) {
        let mut at = 0;
        while at < self.queue.len() {
            let (number, spec, keeps_order) = self.queue[at];
            if self.blockers(&spec).is_empty() && !(keeps_order && self.is_behind(&spec, number)) {
                self.queue.remove(at);
                self.set(&spec, Some(spec.mode));
                self.granted.push(number);
                at = 0;
            } else {
                at += 1;
            }
        }
    }

    fn lock(&mut self, spec: LockSpec, waits: bool) -> Outcome {
        self.asked += 1;
        let had = self.held.get(&(spec.file, 0, spec.owner)).copied();
        let converts = spec.file.family == Family::Flock && had.is_some_and(|had| had != spec.mode);
        if self.blockers(&spec).is_empty() && (!waits || converts || !self.is_behind(&spec, usize::MAX)) {
            self.set(&spec, Some(spec.mode));
            self.serve();
            return Outcome::Granted;
        }
        if converts {
            self.set(&spec, None);
            self.serve();
        }
        if !waits {
            return Outcome::Conflict;
        }
        if spec.file.family == Family::Posix && self.would_deadlock(&spec) {
            return Outcome::Deadlock;
        }
        self.queue.push((self.asked, spec, true));
        Outcome::Blocked
    }
}

/// Runs random requests on the table and the model, and describes the first difference.
fn first_difference(seed: u64, injected_bug: Option<InjectedBug>) -> Option<String> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut table = Table::default();
    table.injected_bug = injected_bug.into();
    let mut model = Model::default();
    let mut tickets: BTreeMap<Ticket, usize> = BTreeMap::new();
    let owners: Vec<Owner> = (1..=2).flat_map(|client| (1..=3).map(move |n| owner(client, n))).collect();
    let files = [records(1), records(2), whole(1)];
    for step in 0..300 {
        let file = files[rng.random_range(0..files.len())];
        let who = owners[rng.random_range(0..owners.len())];
        let (a, b) = (rng.random_range(0..BYTES), rng.random_range(0..BYTES));
        let mode = if rng.random_bool(0.5) { Mode::Shared } else { Mode::Exclusive };
        let mut wanted = spec(file, who, a.min(b), a.max(b), mode);
        if file.family == Family::Flock || rng.random_bool(0.1) {
            wanted.range = Range::ALL;
        }
        let waiting: Vec<(Ticket, usize)> =
            tickets.iter().map(|(ticket, number)| (*ticket, *number)).collect();
        let some_waiter = (!waiting.is_empty()).then(|| waiting[rng.random_range(0..waiting.len())]);
        match rng.random_range(0..100) {
            0..50 => {
                // Skip owners that are already blocked on this file. If another thread of such an
                // owner gets a lock, the blocked request may bypass the queue, but the table does
                // not check for that at once as the model does.
                if model.queue.iter().any(|(_, w, _)| (w.file, w.owner) == (file, who)) {
                    continue;
                }
                let waits = rng.random_bool(0.7);
                let (mine, theirs) = (table.lock(wanted, waits), model.lock(wanted, waits));
                if Outcome::from(mine) != theirs {
                    return Some(format!(
                        "step {step}: {wanted:?} {waits}: {mine:?}, the model says {theirs:?}"
                    ));
                }
                if let Verdict::Blocked(ticket) = mine {
                    tickets.insert(ticket, model.asked);
                }
            }
            50..85 => {
                table.unlock(file, who, wanted.range).unwrap();
                model.set(&wanted, None);
                model.serve();
            }
            85..92 => {
                if let Some((ticket, number)) = some_waiter {
                    assert!(table.cancel(ticket));
                    tickets.remove(&ticket);
                    model.queue.retain(|(waiting, _, _)| *waiting != number);
                    model.serve();
                }
            }
            92..97 => {
                if let Some((ticket, number)) = some_waiter {
                    table.expedite(ticket);
                    model.queue.iter_mut().filter(|w| w.0 == number).for_each(|w| w.2 = false);
                    model.serve();
                }
            }
            _ => {
                table.release_client(who.client);
                tickets.retain(|_, number| {
                    !model
                        .queue
                        .iter()
                        .any(|(waiting, w, _)| waiting == number && w.owner.client == who.client)
                });
                model.held.retain(|(_, _, owner), _| owner.client != who.client);
                model.queue.retain(|(_, w, _)| w.owner.client != who.client);
                model.serve();
            }
        }
        let mut mine: Vec<usize> =
            table.take_unblocked().iter().filter_map(|(ticket, _)| tickets.remove(ticket)).collect();
        let mut theirs = std::mem::take(&mut model.granted);
        mine.sort_unstable();
        theirs.sort_unstable();
        if mine != theirs {
            return Some(format!("step {step}: {mine:?} get their locks, the model says {theirs:?}"));
        }
        for file in files {
            for who in &owners {
                let ranges = table.held(file, *who).cloned().unwrap_or_default();
                let all: Vec<(Range, Mode)> = ranges.iter().collect();
                for pair in all.windows(2) {
                    let apart = pair[0].0.last + 1 < pair[1].0.first;
                    assert!(pair[0].0.last < pair[1].0.first && (apart || pair[0].1 != pair[1].1), "{all:?}");
                }
                for byte in 0..=BYTES {
                    let mine =
                        all.iter().find(|(r, _)| r.first <= byte && byte <= r.last).map(|(_, mode)| *mode);
                    let theirs = model.held.get(&(file, byte, *who)).copied();
                    if mine != theirs {
                        return Some(format!(
                            "step {step}: {who:?} has {mine:?} of byte {byte}, not {theirs:?}"
                        ));
                    }
                }
                let probe = spec(file, *who, a.min(b), a.max(b), mode);
                if table.find(&probe).is_some() == model.blockers(&probe).is_empty() {
                    return Some(format!("step {step}: F_GETLK for {probe:?}"));
                }
            }
        }
    }
    for client in 1..=2 {
        table.release_client(ClientId(client));
        assert_eq!(table.locks_of(ClientId(client)), 0);
    }
    assert!(table.is_empty(), "released clients left state behind");
    None
}

#[test]
fn the_table_matches_a_bytewise_model() {
    for seed in 0..150 {
        if let Some(difference) = first_difference(seed, None) {
            panic!("seed {seed}, {difference}");
        }
    }
}

#[test]
fn the_model_finds_injected_bugs() {
    for injected_bug in
        [InjectedBug::IgnoresQueue, InjectedBug::NoWakeOnCancel, InjectedBug::MissesLongCycles]
    {
        let found = (0..150).any(|seed| first_difference(seed, Some(injected_bug)).is_some());
        assert!(found, "{injected_bug:?} was not found");
    }
}

/// The number of overlapping readers that are served before a blocked writer.
fn readers_before_writer(injected_bug: Option<InjectedBug>) -> Option<u64> {
    let mut table = Table::default();
    table.injected_bug = injected_bug.into();
    let reader = |n| spec(whole(1), owner(1, n), 0, LAST_BYTE, Mode::Shared);
    assert_eq!(table.lock(reader(1), true), Verdict::Granted);
    let Verdict::Blocked(writer) =
        table.lock(spec(whole(1), owner(2, 1), 0, LAST_BYTE, Mode::Exclusive), true)
    else {
        panic!("the writer must wait");
    };
    for n in 2..1000 {
        table.lock(reader(n), true);
        table.release(whole(1), owner(1, n - 1));
        if table.take_unblocked().contains(&(writer, Verdict::Granted)) {
            return Some(n - 1);
        }
    }
    None
}

#[test]
fn overlapping_readers_do_not_starve_a_writer() {
    assert_eq!(readers_before_writer(None), Some(1));
    assert_eq!(
        readers_before_writer(Some(InjectedBug::IgnoresQueue)),
        None,
        "the control does not starve it"
    );
}

#[test]
fn an_expedited_request_takes_a_free_shared_lock() {
    let mut table = Table::default();
    let reader = |n| spec(whole(1), owner(1, n), 0, LAST_BYTE, Mode::Shared);
    table.lock(reader(1), true);
    table.lock(spec(whole(1), owner(2, 1), 0, LAST_BYTE, Mode::Exclusive), true);
    // A child whose parent holds the lock and waits for the child.
    let Verdict::Blocked(child) = table.lock(reader(2), true) else { panic!("behind the writer") };
    assert_eq!(table.take_unblocked(), []);
    table.expedite(child);
    assert_eq!(table.take_unblocked(), [(child, Verdict::Granted)]);
}

#[test]
fn two_flock_upgrades_do_not_deadlock() {
    let mut table = Table::default();
    let one = |n, mode| spec(whole(1), owner(n, 1), 0, LAST_BYTE, mode);
    table.lock(one(1, Mode::Shared), true);
    table.lock(one(2, Mode::Shared), true);
    let Verdict::Blocked(first) = table.lock(one(1, Mode::Exclusive), true) else { panic!("must wait") };
    // The first has released its shared lock, so the second gets the exclusive one.
    assert_eq!(table.lock(one(2, Mode::Exclusive), true), Verdict::Granted);
    table.release(whole(1), owner(2, 1));
    assert_eq!(table.take_unblocked(), [(first, Verdict::Granted)]);
}

#[test]
fn locks_are_limited_per_client_and_per_file() {
    let mut table = Table::default();
    let single = |client, n: u64| spec(records(client), owner(client, 1), 2 * n, 2 * n, Mode::Exclusive);
    for n in 0..MAX_LOCKS as u64 {
        assert_eq!(table.lock(single(1, n), false), Verdict::Granted);
    }
    let last = MAX_LOCKS as u64;
    assert_eq!(table.lock(single(1, last), false), Verdict::Full);
    assert_eq!(table.lock(spec(records(9), owner(1, 7), 0, 0, Mode::Shared), false), Verdict::Full);
    // Other clients have their own limit, but this file's is reached.
    assert_eq!(table.lock(single(2, last), false), Verdict::Granted);
    let guest = spec(records(1), owner(2, 1), 2 * last, 2 * last, Mode::Exclusive);
    assert_eq!(table.lock(guest, false), Verdict::Full);
    // A lock that merges ranges lowers the count.
    assert_eq!(table.lock(spec(records(1), owner(1, 1), 0, 100, Mode::Exclusive), false), Verdict::Granted);
    assert_eq!(table.lock(guest, false), Verdict::Granted);
    assert_eq!(table.locks_of(ClientId(1)), MAX_LOCKS - 50);
}

/// The time of the fastest batch of 100 requests, to exclude other load on the machine.
fn fastest_batch(table: &mut Table, from: u64) -> std::time::Duration {
    let batch = |first: u64| {
        let start = std::time::Instant::now();
        for n in first..first + 100 {
            // Every owner has one shared lock; each overlaps a few others.
            table.lock(spec(records(1), owner(n / 1000, n), 10 * n, 10 * n + 25, Mode::Shared), true);
        }
        start.elapsed()
    };
    (from..from + 2000).step_by(100).map(batch).min().unwrap()
}

#[test]
fn request_cost_is_independent_of_the_table_size() {
    let mut table = Table::default();
    let few = fastest_batch(&mut table, 0);
    for from in (2000..96_000).step_by(2000) {
        fastest_batch(&mut table, from);
    }
    let many = fastest_batch(&mut table, 96_000);
    // A linear scan would take fifty times as long.
    assert!(many < few * 10, "{few:?} with few locks, {many:?} with many");
}

fn request_id(sequence: u64) -> RequestId {
    RequestId { channel: 1, sequence }
}

fn survivor() -> ReclaimBounds {
    ReclaimBounds { since: 1, revoked: 0 }
}

#[test]
fn duplicate_requests_take_effect_once() {
    let mut server = LockServer::new(100, false);
    let a = server.join(ClientId(1), 1, 0, 101, survivor()).unwrap().session;
    let b = server.join(ClientId(2), 1, 0, 102, survivor()).unwrap().session;
    let exclusive = |client| spec(records(1), owner(client, 1), 0, 9, Mode::Exclusive);
    let lock = |client| Operation::Lock { spec: exclusive(client), waits: true };
    let unlock = |client| Operation::Unlock { file: records(1), owner: owner(client, 1), range: Range::ALL };
    assert_eq!(server.execute(ClientId(1), a, request_id(1), lock(1)), Ok(Outcome::Granted));
    assert_eq!(server.execute(ClientId(2), b, request_id(1), lock(2)), Ok(Outcome::Blocked));
    assert_eq!(server.execute(ClientId(2), b, request_id(1), lock(2)), Ok(Outcome::Blocked));
    assert_eq!(server.execute(ClientId(1), a, request_id(2), unlock(1)), Ok(Outcome::Granted));
    // A late duplicate has no effect.
    assert_eq!(server.execute(ClientId(1), a, request_id(1), lock(1)), Err(Rejection::Stale));
    assert_eq!(server.take_unblocked(), [(ClientId(2), 1)]);
    assert_eq!(server.execute(ClientId(2), b, request_id(1), lock(2)), Ok(Outcome::Granted));
    assert_eq!(server.locks_of(ClientId(2)), 1);
    // A request that is cancelled before it arrives is not executed.
    assert_eq!(server.cancel(ClientId(1), a, request_id(3)), Ok(Outcome::Cancelled));
    assert_eq!(server.execute(ClientId(1), a, request_id(3), lock(1)), Ok(Outcome::Cancelled));
    // A cancellation after the grant reports that the lock is held.
    assert_eq!(server.cancel(ClientId(2), b, request_id(1)), Ok(Outcome::Granted));
    server.end_session(ClientId(2));
    assert_eq!(server.execute(ClientId(1), a, request_id(4), lock(1)), Ok(Outcome::Granted));
    assert_eq!(server.execute(ClientId(2), b, request_id(2), lock(2)), Err(Rejection::UnknownSession));
}

#[test]
fn only_unexpired_sessions_reclaim_locks_after_a_restart() {
    let exclusive = |client| spec(records(1), owner(client, 1), 0, 9, Mode::Exclusive);
    let mut server = LockServer::new(200, true);
    let may_reclaim = |server: &mut LockServer, client, before, bounds| {
        server.join(ClientId(client), 1, before, 200 + client, bounds).unwrap().may_reclaim
    };
    assert!(may_reclaim(&mut server, 1, 150, ReclaimBounds { since: 100, revoked: 0 }));
    // Revoked by the previous server; known only to an older one; without locks.
    assert!(!may_reclaim(&mut server, 2, 150, ReclaimBounds { since: 100, revoked: 150 }));
    assert!(!may_reclaim(&mut server, 3, 50, ReclaimBounds { since: 100, revoked: 0 }));
    assert!(!may_reclaim(&mut server, 4, 0, ReclaimBounds { since: 0, revoked: 0 }));
    assert_eq!(server.reclaim(ClientId(2), 202, &[exclusive(2)]), Err(Rejection::Stale));
    let operation = |client| Operation::Lock { spec: exclusive(client), waits: false };
    assert_eq!(server.execute(ClientId(3), 203, request_id(1), operation(3)), Err(Rejection::Recovering));
    assert_eq!(server.reclaim(ClientId(1), 201, &[exclusive(1)]), Ok(true));
    // A repeated reclaim does not undo an unlock.
    let unlock = Operation::Unlock { file: records(1), owner: owner(1, 1), range: Range::new(0, 4).unwrap() };
    assert_eq!(server.execute(ClientId(1), 201, request_id(1), unlock), Ok(Outcome::Granted));
    assert_eq!(server.reclaim(ClientId(1), 201, &[exclusive(1)]), Err(Rejection::Stale));
    assert!(may_reclaim(&mut server, 5, 151, ReclaimBounds { since: 100, revoked: 0 }));
    server.end_grace_period();
    assert_eq!(server.execute(ClientId(3), 203, request_id(1), operation(3)), Ok(Outcome::Conflict));
    // After the grace period, another client may have held the lock.
    assert_eq!(
        server.reclaim(ClientId(5), 205, &[spec(records(2), owner(5, 1), 0, 0, Mode::Shared)]),
        Ok(false)
    );
    assert_eq!(server.execute(ClientId(5), 205, request_id(1), operation(5)), Err(Rejection::UnknownSession));
}

#[test]
fn invalid_ranges_are_rejected() {
    assert_eq!(Range::new(5, 4), None);
    assert_eq!(Range::new(0, LAST_BYTE + 1), None);
    assert_eq!(Range::new(u64::MAX, u64::MAX), None);
    assert_eq!(Range::new(0, LAST_BYTE), Some(Range::ALL));
}
