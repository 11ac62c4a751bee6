//! The locks of all files, and who waits for them.

use super::intervals::{Intervals, Tag};
use super::{Family, File, MOST_LOCKS, Mode, Owner, Range, Ranges};
use firefly_types::ClientId;
use std::collections::{BTreeSet, HashMap, HashSet};

/// A request that waits. Later ones have larger numbers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct Ticket(u64);

impl Tag for Ticket {
    const LEAST: Self = Ticket(0);
}

impl Tag for Owner {
    const LEAST: Self = Owner { client: ClientId(0), number: 0 };
}

/// A lock that somebody wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Want {
    /// On what.
    pub file: File,
    /// For whom.
    pub owner: Owner,
    /// The process, for others to see.
    pub pid: u32,
    /// Which bytes.
    pub range: Range,
    pub mode: Mode,
}

/// What came of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The owner has the lock.
    Granted,
    /// Somebody else has one that conflicts, and the request does not wait.
    Conflict,
    /// Waiting would never end: the holder waits for the owner.
    Deadlock,
    /// The file or the client has [`MOST_LOCKS`].
    Full,
    /// It waits: [`Table::settled`] will say what came of it.
    Waits(Ticket),
}

/// A lock that is in the way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Found {
    /// Whose it is.
    pub owner: Owner,
    /// The process that took it.
    pub pid: u32,
    /// Its bytes.
    pub range: Range,
    /// Its mode.
    pub mode: Mode,
}

/// No room for another lock.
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
    want: Want,
    is_patient: bool,
}

/// What one client has.
#[derive(Default)]
struct Share {
    count: usize,
    owners: BTreeSet<(File, Owner)>,
    waiting: BTreeSet<Ticket>,
}

/// See the [module](super).
#[derive(Default)]
pub struct Table {
    files: HashMap<File, Locks>,
    clients: HashMap<ClientId, Share>,
    waiters: HashMap<Ticket, Waiter>,
    /// The requests of each owner that wait.
    waits_of: HashMap<Owner, BTreeSet<Ticket>>,
    last_ticket: u64,
    settled: Vec<(Ticket, Verdict)>,
    /// Negative control: the model must find it.
    #[cfg(test)]
    pub(super) planted: Option<Planted>,
}

/// Mistakes for the tests to find.
#[cfg(test)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Planted {
    /// A request passes everybody who waits.
    PassesQueue,
    /// Nobody is served when one who was first gives up.
    SleepsThroughCancel,
    /// No circle is found that has more than two owners.
    SeesShortCircles,
}

impl Table {
    /// Asks for a lock. `waits`: until it is free.
    pub fn lock(&mut self, want: Want, waits: bool) -> Verdict {
        let mut is_patient = waits;
        if want.file.family == Family::Whole
            && let Some(had) = self.mode_at(&want)
            && had != want.mode
        {
            // As flock(2) does it: others may come between, but two who both want more do not wait for
            // each other for ever. Who waits already waits for this owner, who therefore goes first.
            is_patient = false;
            let free = !self.is_taken(&want);
            if !free {
                self.release(want.file, want.owner);
                return self.refuse_or_wait(want, waits);
            }
        }
        if self.is_taken(&want) || (is_patient && self.is_behind(&want, None)) {
            return self.refuse_or_wait(want, waits);
        }
        match self.put(&want, Some(want.mode)) {
            Ok(frees) => {
                if frees {
                    self.wake(want.file, want.range);
                }
                Verdict::Granted
            }
            Err(Full) => Verdict::Full,
        }
    }

    fn refuse_or_wait(&mut self, want: Want, waits: bool) -> Verdict {
        if !waits {
            return Verdict::Conflict;
        }
        if want.file.family == Family::Records && self.closes_circle(&want) {
            return Verdict::Deadlock;
        }
        let share = self.clients.entry(want.owner.client).or_default();
        if share.count + share.waiting.len() >= MOST_LOCKS {
            return Verdict::Full;
        }
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        share.waiting.insert(ticket);
        self.waits_of.entry(want.owner).or_default().insert(ticket);
        self.files.entry(want.file).or_default().queue.insert(want.range, ticket, ());
        self.waiters.insert(ticket, Waiter { want, is_patient: true });
        Verdict::Waits(ticket)
    }

    /// Gives up what the owner has of these bytes. Full: what is left would be one lock too many.
    pub fn unlock(&mut self, file: File, owner: Owner, range: Range) -> Result<(), Full> {
        let want = Want { file, owner, pid: 0, range, mode: Mode::Shared };
        if self.put(&want, None)? {
            self.wake(file, range);
        }
        Ok(())
    }

    /// Gives up everything that the owner has of the file.
    pub fn release(&mut self, file: File, owner: Owner) {
        // Never too many: none is left.
        let _ = self.unlock(file, owner, Range::ALL);
    }

    /// The request does not wait any more. False: it did not.
    pub fn cancel(&mut self, ticket: Ticket) -> bool {
        let Some(waiter) = self.leave_queue(ticket) else { return false };
        #[cfg(test)]
        if self.planted == Some(Planted::SleepsThroughCancel) {
            return true;
        }
        self.wake(waiter.want.file, waiter.want.range);
        true
    }

    /// The request has stood behind others for long enough: it passes them if the lock is free.
    pub fn hurry(&mut self, ticket: Ticket) {
        let Some(waiter) = self.waiters.get_mut(&ticket) else { return };
        waiter.is_patient = false;
        let want = waiter.want;
        if !self.is_taken(&want) && self.settle(ticket) {
            self.wake(want.file, want.range);
        }
    }

    /// Everything of the client goes: what it has and what it waits for.
    pub fn release_client(&mut self, client: ClientId) {
        let Some(share) = self.clients.get(&client) else { return };
        let (owners, waiting) = (share.owners.clone(), share.waiting.clone());
        let mut files = BTreeSet::new();
        for ticket in waiting {
            files.extend(self.leave_queue(ticket).map(|waiter| waiter.want.file));
        }
        for (file, owner) in owners {
            // Never too many: none is left.
            let all = Want { file, owner, pid: 0, range: Range::ALL, mode: Mode::Shared };
            let _ = self.put(&all, None);
            files.insert(file);
        }
        // All at once, so that whoever came first is served first.
        for file in files {
            self.wake(file, Range::ALL);
        }
    }

    /// A lock that keeps this one from being granted now: the one that begins first.
    pub fn find(&self, want: &Want) -> Option<Found> {
        let locks = self.files.get(&want.file)?;
        let (range, owner, mode) =
            conflicts(locks, want).min_by_key(|(range, owner, _)| (range.first, *owner))?;
        Some(Found { owner, pid: locks.owners.get(&owner).map_or(0, |held| held.pid), range, mode })
    }

    /// What became of requests that waited, since the last call.
    pub fn settled(&mut self) -> Vec<(Ticket, Verdict)> {
        std::mem::take(&mut self.settled)
    }

    /// How many locks the client has.
    pub fn locks_of(&self, client: ClientId) -> usize {
        self.clients.get(&client).map_or(0, |share| share.count)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let left = [self.files.len(), self.clients.len(), self.waiters.len(), self.waits_of.len()];
        left == [0; 4]
    }

    /// What the owner has of the file.
    pub fn held(&self, file: File, owner: Owner) -> Option<&Ranges> {
        Some(&self.files.get(&file)?.owners.get(&owner)?.ranges)
    }

    fn mode_at(&self, want: &Want) -> Option<Mode> {
        self.held(want.file, want.owner)?.iter().next().map(|(_, mode)| mode)
    }

    /// Whether somebody else has a lock that conflicts.
    fn is_taken(&self, want: &Want) -> bool {
        self.files.get(&want.file).is_some_and(|locks| conflicts(locks, want).next().is_some())
    }

    /// Whether somebody came before who waits for a lock that conflicts.
    fn is_behind(&self, want: &Want, mine: Option<Ticket>) -> bool {
        #[cfg(test)]
        if self.planted == Some(Planted::PassesQueue) {
            return false;
        }
        let Some(locks) = self.files.get(&want.file) else { return false };
        let own = locks.owners.get(&want.owner);
        locks.queue.overlapping(want.range).any(|(_, ticket, ())| {
            let Some(Waiter { want: other, .. }) = self.waiters.get(&ticket) else { return false };
            mine.is_none_or(|mine| ticket < mine)
                && other.owner != want.owner
                && other.mode.conflicts(want.mode)
                // To stand behind somebody who waits for us would be a circle.
                && !own.is_some_and(|own| own.ranges.any_conflict(other.range, other.mode))
        })
    }

    /// Whether one that the owner would wait for waits for the owner.
    fn closes_circle(&self, want: &Want) -> bool {
        let mut seen = HashSet::new();
        let mut to_follow = vec![*want];
        while let Some(next) = to_follow.pop() {
            #[cfg(test)]
            if self.planted == Some(Planted::SeesShortCircles) && seen.len() > 1 {
                return false;
            }
            let Some(locks) = self.files.get(&next.file) else { continue };
            for (_, holder, _) in conflicts(locks, &next) {
                if holder == want.owner {
                    return true;
                }
                if seen.insert(holder) {
                    let waits = self.waits_of.get(&holder).into_iter().flatten();
                    let wants = waits.filter_map(|ticket| self.waiters.get(ticket)).map(|waiter| waiter.want);
                    to_follow.extend(wants.filter(|want| want.file.family == Family::Records));
                }
            }
        }
        false
    }

    /// Writes down what the owner has from now on. Says whether others may get in by that.
    fn put(&mut self, want: &Want, mode: Option<Mode>) -> Result<bool, Full> {
        let Want { file, owner, pid, range, .. } = *want;
        let locks = self.files.entry(file).or_default();
        let held = locks.owners.entry(owner).or_default();
        let change = held.ranges.change(range, mode);
        let share = self.clients.entry(owner.client).or_default();
        let (more, less) = (change.added.len(), change.removed.len());
        let most = locks.count.max(share.count);
        let fits = more <= less || most + more - less <= MOST_LOCKS;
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
            locks.count = locks.count + more - less;
            share.count = share.count + more - less;
        }
        if held.ranges.is_empty() {
            locks.owners.remove(&owner);
            share.owners.remove(&(file, owner));
        } else {
            share.owners.insert((file, owner));
        }
        self.tidy(file, owner.client);
        if fits { Ok(frees) } else { Err(Full) }
    }

    fn tidy(&mut self, file: File, client: ClientId) {
        if self.files.get(&file).is_some_and(|locks| locks.owners.is_empty() && locks.queue.is_empty()) {
            self.files.remove(&file);
        }
        if self.clients.get(&client).is_some_and(|s| s.owners.is_empty() && s.waiting.is_empty()) {
            self.clients.remove(&client);
        }
    }

    fn leave_queue(&mut self, ticket: Ticket) -> Option<Waiter> {
        let waiter = self.waiters.remove(&ticket)?;
        let Want { file, owner, range, .. } = waiter.want;
        if let Some(locks) = self.files.get_mut(&file) {
            locks.queue.remove(range, ticket);
        }
        if let Some(share) = self.clients.get_mut(&owner.client) {
            share.waiting.remove(&ticket);
        }
        if let Some(waits) = self.waits_of.get_mut(&owner) {
            waits.remove(&ticket);
            if waits.is_empty() {
                self.waits_of.remove(&owner);
            }
        }
        self.tidy(file, owner.client);
        Some(waiter)
    }

    /// Takes a request out of the queue and gives it the lock, which is free. Says whether others may get in
    /// by that: the owner had more before.
    fn settle(&mut self, ticket: Ticket) -> bool {
        let Some(Waiter { want, .. }) = self.leave_queue(ticket) else { return false };
        let (verdict, frees) = match self.put(&want, Some(want.mode)) {
            Ok(frees) => (Verdict::Granted, frees),
            Err(Full) => (Verdict::Full, true),
        };
        self.settled.push((ticket, verdict));
        frees
    }

    /// Some of these bytes are free, or somebody does not wait for them any more: serves who waits, in
    /// the order of arrival.
    fn wake(&mut self, file: File, range: Range) {
        let mut freed = vec![range];
        while let Some(range) = freed.pop() {
            let Some(locks) = self.files.get(&file) else { return };
            let mut tickets: Vec<Ticket> =
                locks.queue.overlapping(range).map(|(_, ticket, ())| ticket).collect();
            tickets.sort_unstable();
            // Who has got all of it alone: nobody else needs to be looked at.
            let mut alone = None;
            for ticket in tickets {
                let Some(Waiter { want, is_patient }) = self.waiters.get(&ticket).copied() else { continue };
                if alone.is_some_and(|owner| owner != want.owner)
                    || self.is_taken(&want)
                    || (is_patient && self.is_behind(&want, Some(ticket)))
                {
                    continue;
                }
                if self.settle(ticket) {
                    // Somebody who came earlier may get in now: begins anew, there first.
                    freed.extend([range, want.range]);
                    break;
                }
                if want.mode == Mode::Exclusive && want.range.covers(range) {
                    alone = Some(want.owner);
                }
            }
        }
    }
}

/// Locks of others that keep this one from being granted.
fn conflicts<'a>(locks: &'a Locks, want: &Want) -> impl Iterator<Item = (Range, Owner, Mode)> + use<'a> {
    let (owner, mode) = (want.owner, want.mode);
    locks.held.overlapping(want.range).filter(move |(_, other, held)| *other != owner && held.conflicts(mode))
}
