//! The locks and wait queues of all files.

use super::intervals::{Intervals, Tag};
use super::{Family, File, MAX_LOCKS, Mode, Owner, Range, Ranges};
use firefly_types::ClientId;
use firefly_types::bugs::Injected;
use std::collections::{BTreeSet, HashMap, HashSet};

/// The id of a blocked request. Later requests have larger ids.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct Ticket(u64);

impl Tag for Ticket {
    const MIN: Self = Ticket(0);
}

impl Tag for Owner {
    const MIN: Self = Owner { client: ClientId(0), number: 0 };
}

/// A requested lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockSpec {
    /// The file.
    pub file: File,
    /// The lock owner.
    pub owner: Owner,
    /// The process that `F_GETLK` reports.
    pub pid: u32,
    /// The bytes to lock.
    pub range: Range,
    pub mode: Mode,
}

/// The result of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The owner holds the lock.
    Granted,
    /// Another owner holds a conflicting lock, and the request does not block.
    Conflict,
    /// Blocking would deadlock: the holder waits for the owner.
    Deadlock,
    /// The file or the client has [`MAX_LOCKS`].
    Full,
    /// The request is blocked. [`Table::take_unblocked`] reports its result.
    Blocked(Ticket),
}

/// A conflicting lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConflictingLock {
    /// Its owner.
    pub owner: Owner,
    /// The process that took it.
    pub pid: u32,
    /// Its bytes.
    pub range: Range,
    /// Its mode.
    pub mode: Mode,
}

/// The limit on locks is reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Full;

#[derive(Default)]
struct Locks {
    owners: HashMap<Owner, Held>,
    held: Intervals<Owner, Mode>,
    count: usize,
    queue: Intervals<Ticket, ()>,
}

#[derive(Default)]
struct Held {
    pid: u32,
    ranges: Ranges,
}

#[derive(Clone, Copy)]
struct Waiter {
    spec: LockSpec,
    keeps_order: bool,
}

/// One client's locks and blocked requests.
#[derive(Default)]
struct ClientLocks {
    count: usize,
    owners: BTreeSet<(File, Owner)>,
    waiting: BTreeSet<Ticket>,
}

/// See the [module](super).
#[derive(Default)]
pub struct Table {
    files: HashMap<File, Locks>,
    clients: HashMap<ClientId, ClientLocks>,
    waiters: HashMap<Ticket, Waiter>,
    /// The blocked requests of each owner.
    waits_of: HashMap<Owner, BTreeSet<Ticket>>,
    last_ticket: u64,
    unblocked: Vec<(Ticket, Verdict)>,
    /// Negative control: the model test must detect it.
    pub(super) injected_bug: Injected<InjectedBug>,
}

/// Bugs that the tests must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum InjectedBug {
    /// A request bypasses all blocked requests.
    IgnoresQueue,
    /// No request is woken when the first in the queue is cancelled.
    NoWakeOnCancel,
    /// Cycles of more than two owners are not detected.
    MissesLongCycles,
}

impl Table {
    /// Requests a lock. With `waits`, it is queued until the lock is free.
    pub fn lock(&mut self, spec: LockSpec, waits: bool) -> Verdict {
        let mut keeps_order = waits;
        if spec.file.family == Family::Flock
            && let Some(had) = self.mode_at(&spec)
            && had != spec.mode
        {
            // A flock(2) conversion is not atomic: others may get in between, but two upgraders
            // cannot deadlock. Queued requests are waiting for this owner, so it goes first.
            keeps_order = false;
            let free = !self.has_conflict(&spec);
            if !free {
                self.release(spec.file, spec.owner);
                return self.refuse_or_wait(spec, waits);
            }
        }
        if self.has_conflict(&spec) || (keeps_order && self.is_queued_behind(&spec, None)) {
            return self.refuse_or_wait(spec, waits);
        }
        match self.put(&spec, Some(spec.mode)) {
            Ok(frees) => {
                if frees {
                    self.wake(spec.file, spec.range);
                }
                Verdict::Granted
            }
            Err(Full) => Verdict::Full,
        }
    }

    fn refuse_or_wait(&mut self, spec: LockSpec, waits: bool) -> Verdict {
        if !waits {
            return Verdict::Conflict;
        }
        if spec.file.family == Family::Posix && self.would_deadlock(&spec) {
            return Verdict::Deadlock;
        }
        let usage = self.clients.entry(spec.owner.client).or_default();
        if usage.count + usage.waiting.len() >= MAX_LOCKS {
            return Verdict::Full;
        }
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        usage.waiting.insert(ticket);
        self.waits_of.entry(spec.owner).or_default().insert(ticket);
        self.files.entry(spec.file).or_default().queue.insert(spec.range, ticket, ());
        self.waiters.insert(ticket, Waiter { spec, keeps_order: true });
        Verdict::Blocked(ticket)
    }

    /// Releases the owner's locks on a range. Fails if splitting a lock would exceed the limit.
    pub fn unlock(&mut self, file: File, owner: Owner, range: Range) -> Result<(), Full> {
        let spec = LockSpec { file, owner, pid: 0, range, mode: Mode::Shared };
        if self.put(&spec, None)? {
            self.wake(file, range);
        }
        Ok(())
    }

    /// Releases all of the owner's locks on the file.
    pub fn release(&mut self, file: File, owner: Owner) {
        // This cannot fail, because no lock is split.
        let _ = self.unlock(file, owner, Range::ALL);
    }

    /// Cancels a blocked request. False: it was not blocked.
    pub fn cancel(&mut self, ticket: Ticket) -> bool {
        let Some(waiter) = self.leave_queue(ticket) else { return false };
        if self.injected_bug.is(InjectedBug::NoWakeOnCancel) {
            return true;
        }
        self.wake(waiter.spec.file, waiter.spec.range);
        true
    }

    /// Lets a request bypass the queue whenever its lock is free.
    pub fn expedite(&mut self, ticket: Ticket) {
        let Some(waiter) = self.waiters.get_mut(&ticket) else { return };
        waiter.keeps_order = false;
        let spec = waiter.spec;
        if !self.has_conflict(&spec) && self.grant_waiter(ticket) {
            self.wake(spec.file, spec.range);
        }
    }

    /// Releases all of the client's locks and cancels its blocked requests.
    pub fn release_client(&mut self, client: ClientId) {
        let Some(usage) = self.clients.get(&client) else { return };
        let (owners, waiting) = (usage.owners.clone(), usage.waiting.clone());
        let mut files = BTreeSet::new();
        for ticket in waiting {
            files.extend(self.leave_queue(ticket).map(|waiter| waiter.spec.file));
        }
        for (file, owner) in owners {
            // This cannot fail, because no lock is split.
            let all = LockSpec { file, owner, pid: 0, range: Range::ALL, mode: Mode::Shared };
            let _ = self.put(&all, None);
            files.insert(file);
        }
        // Wake only after all releases, to preserve the order of arrival.
        for file in files {
            self.wake(file, Range::ALL);
        }
    }

    /// The conflicting lock with the lowest offset.
    pub fn find(&self, spec: &LockSpec) -> Option<ConflictingLock> {
        let locks = self.files.get(&spec.file)?;
        let (range, owner, mode) =
            conflicts(locks, spec).min_by_key(|(range, owner, _)| (range.first, *owner))?;
        Some(ConflictingLock { owner, pid: locks.owners.get(&owner).map_or(0, |held| held.pid), range, mode })
    }

    /// The results of the requests that were unblocked since the last call.
    pub fn take_unblocked(&mut self) -> Vec<(Ticket, Verdict)> {
        std::mem::take(&mut self.unblocked)
    }

    /// How many locks the client has.
    pub fn locks_of(&self, client: ClientId) -> usize {
        self.clients.get(&client).map_or(0, |usage| usage.count)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let left = [self.files.len(), self.clients.len(), self.waiters.len(), self.waits_of.len()];
        left == [0; 4]
    }

    /// The owner's locks on the file.
    pub fn held(&self, file: File, owner: Owner) -> Option<&Ranges> {
        Some(&self.files.get(&file)?.owners.get(&owner)?.ranges)
    }

    fn mode_at(&self, spec: &LockSpec) -> Option<Mode> {
        self.held(spec.file, spec.owner)?.iter().next().map(|(_, mode)| mode)
    }

    /// Whether another owner holds a conflicting lock.
    fn has_conflict(&self, spec: &LockSpec) -> bool {
        self.files.get(&spec.file).is_some_and(|locks| conflicts(locks, spec).next().is_some())
    }

    /// Whether an earlier blocked request conflicts with this one.
    fn is_queued_behind(&self, spec: &LockSpec, mine: Option<Ticket>) -> bool {
        if self.injected_bug.is(InjectedBug::IgnoresQueue) {
            return false;
        }
        let Some(locks) = self.files.get(&spec.file) else { return false };
        let own = locks.owners.get(&spec.owner);
        locks.queue.overlapping(spec.range).any(|(_, ticket, ())| {
            let Some(Waiter { spec: other, .. }) = self.waiters.get(&ticket) else { return false };
            mine.is_none_or(|mine| ticket < mine)
                && other.owner != spec.owner
                && other.mode.conflicts(spec.mode)
                // Queueing behind a request that waits for this owner would deadlock.
                && !own.is_some_and(|own| own.ranges.any_conflict(other.range, other.mode))
        })
    }

    /// Whether blocking would create a cycle of waiting owners.
    fn would_deadlock(&self, spec: &LockSpec) -> bool {
        let mut seen = HashSet::new();
        let mut to_follow = vec![*spec];
        while let Some(next) = to_follow.pop() {
            if self.injected_bug.is(InjectedBug::MissesLongCycles) && seen.len() > 1 {
                return false;
            }
            let Some(locks) = self.files.get(&next.file) else { continue };
            for (_, holder, _) in conflicts(locks, &next) {
                if holder == spec.owner {
                    return true;
                }
                if seen.insert(holder) {
                    let waits = self.waits_of.get(&holder).into_iter().flatten();
                    let specs = waits.filter_map(|ticket| self.waiters.get(ticket)).map(|waiter| waiter.spec);
                    to_follow.extend(specs.filter(|spec| spec.file.family == Family::Posix));
                }
            }
        }
        false
    }

    /// Applies a lock or unlock. Returns whether that may unblock other requests.
    fn put(&mut self, spec: &LockSpec, mode: Option<Mode>) -> Result<bool, Full> {
        let LockSpec { file, owner, pid, range, .. } = *spec;
        let locks = self.files.entry(file).or_default();
        let held = locks.owners.entry(owner).or_default();
        let change = held.ranges.change(range, mode);
        let usage = self.clients.entry(owner.client).or_default();
        let (added, removed) = (change.added.len(), change.removed.len());
        let count = locks.count.max(usage.count);
        let fits = added <= removed || count + added - removed <= MAX_LOCKS;
        let frees = change.removed.iter().any(|(_, had)| mode.is_none_or(|mode| mode < *had));
        if fits {
            held.ranges.apply(&change);
            if mode.is_some() {
                held.pid = pid;
            }
            for (range, _) in &change.removed {
                locks.held.remove(*range, owner);
            }
            for (range, mode) in &change.added {
                locks.held.insert(*range, owner, *mode);
            }
            locks.count = locks.count + added - removed;
            usage.count = usage.count + added - removed;
        }
        if held.ranges.is_empty() {
            locks.owners.remove(&owner);
            usage.owners.remove(&(file, owner));
        } else {
            usage.owners.insert((file, owner));
        }
        self.remove_if_empty(file, owner.client);
        if fits { Ok(frees) } else { Err(Full) }
    }

    fn remove_if_empty(&mut self, file: File, client: ClientId) {
        if self.files.get(&file).is_some_and(|locks| locks.owners.is_empty() && locks.queue.is_empty()) {
            self.files.remove(&file);
        }
        if self.clients.get(&client).is_some_and(|s| s.owners.is_empty() && s.waiting.is_empty()) {
            self.clients.remove(&client);
        }
    }

    fn leave_queue(&mut self, ticket: Ticket) -> Option<Waiter> {
        let waiter = self.waiters.remove(&ticket)?;
        let LockSpec { file, owner, range, .. } = waiter.spec;
        if let Some(locks) = self.files.get_mut(&file) {
            locks.queue.remove(range, ticket);
        }
        if let Some(usage) = self.clients.get_mut(&owner.client) {
            usage.waiting.remove(&ticket);
        }
        if let Some(waits) = self.waits_of.get_mut(&owner) {
            waits.remove(&ticket);
            if waits.is_empty() {
                self.waits_of.remove(&owner);
            }
        }
        self.remove_if_empty(file, owner.client);
        Some(waiter)
    }

    /// Dequeues a request and grants its lock, which is free. Returns whether that may unblock
    /// others, as after a downgrade.
    fn grant_waiter(&mut self, ticket: Ticket) -> bool {
        let Some(Waiter { spec, .. }) = self.leave_queue(ticket) else { return false };
        let (verdict, frees) = match self.put(&spec, Some(spec.mode)) {
            Ok(frees) => (Verdict::Granted, frees),
            Err(Full) => (Verdict::Full, true),
        };
        self.unblocked.push((ticket, verdict));
        frees
    }

    /// Grants blocked requests in order of arrival, after an unlock or a cancellation in this
    /// range.
    fn wake(&mut self, file: File, range: Range) {
        let mut freed = vec![range];
        while let Some(range) = freed.pop() {
            let Some(locks) = self.files.get(&file) else { return };
            let mut tickets: Vec<Ticket> =
                locks.queue.overlapping(range).map(|(_, ticket, ())| ticket).collect();
            tickets.sort_unstable();
            // Once an owner holds the whole range exclusively, other owners need no check.
            let mut exclusive_owner = None;
            for ticket in tickets {
                let Some(Waiter { spec, keeps_order }) = self.waiters.get(&ticket).copied() else { continue };
                if exclusive_owner.is_some_and(|owner| owner != spec.owner)
                    || self.has_conflict(&spec)
                    || (keeps_order && self.is_queued_behind(&spec, Some(ticket)))
                {
                    continue;
                }
                if self.grant_waiter(ticket) {
                    // An earlier request may be unblocked now, so restart with that range.
                    freed.extend([range, spec.range]);
                    break;
                }
                if spec.mode == Mode::Exclusive && spec.range.covers(range) {
                    exclusive_owner = Some(spec.owner);
                }
            }
        }
    }
}

/// Locks of others that keep this one from being granted.
fn conflicts<'a>(locks: &'a Locks, spec: &LockSpec) -> impl Iterator<Item = (Range, Owner, Mode)> + use<'a> {
    let (owner, mode) = (spec.owner, spec.mode);
    locks.held.overlapping(spec.range).filter(move |(_, other, held)| *other != owner && held.conflicts(mode))
}
