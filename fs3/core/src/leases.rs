//! What clients may have in their caches, as the meta server keeps it.
//!
//! A client that answers recalls may use what it is told of an inode (attributes, the names that lead to it, its
//! data) for [`LEASE`] without asking again. Before somebody else's change of the inode commits, the server *claims*
//! the inode: from then on nobody gets a lease on it, and every client that has one is asked to forget. So at the
//! moment of the commit no cache holds what the change makes old.
//!
//! Pure: the caller brings the time, sends the recalls and waits for their answers.
//!
//! * An answer that was read before a claim began never carries a lease, also if it is sent after the claim has ended:
//!   each question takes a [`Mark`] first.
//! * An inode that another client changed a moment ago carries no lease either. Where nodes take turns, recalls would
//!   cost more than they save.
//! * A client that has forgotten attributes and data may go on using names that lead to the inode, until its lease ends:
//!   which ones only it knows. Whoever takes a name away asks all that may have it.
//! * Leases and changes are kept in two halves that take turns, so nothing needs a timer of its own, and memory is
//!   bounded by what is asked for in twice the time.

use firefly_types::{ClientId, InodeId, Nanos};
use std::collections::HashMap;
use std::time::Duration;

/// How long a client may use what it was told, counted from when it asked.
pub const LEASE: Duration = Duration::from_millis(1500);

/// A client that was silent for so long has lapsed: the server goes on without its answers, and the client has
/// stopped using its caches and sending data by then. Counted by the server from the arrival of a poll and by the
/// client from its sending, so the client knows first, and looks at everything again when it is back.
pub const PRESENCE: Duration = Duration::from_secs(5);

/// A moment between claims.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Mark(u64);

/// Number of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ClaimId(u64);

/// The newest change of an inode.
#[derive(Clone, Copy, Debug)]
struct Changed {
    by: ClientId,
    at: Mark,
}

/// What a change makes old in the caches of other clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Old {
    /// Attributes and data.
    Inode,
    /// Also a name that leads to the inode.
    Name,
}

#[derive(Clone, Copy, Debug)]
struct Holder {
    client: ClientId,
    /// It has only names of the inode: it was asked to forget the rest.
    names_only: bool,
}

#[derive(Debug, Default)]
struct Half {
    held: HashMap<InodeId, Vec<Holder>>,
    changed: HashMap<InodeId, Changed>,
}

/// An inode that changes are under way on.
#[derive(Debug, Default)]
struct Claimed {
    by: Vec<ClaimId>,
    /// Several changes have overlapped: what one of them answers may be older than another.
    crowded: bool,
    /// The one that keeps others from reading and writing the file's data.
    exclusive: Option<ClaimId>,
}

/// Leases, claims and who is present.
#[derive(Debug, Default)]
pub struct Leases {
    young: Half,
    old: Half,
    turned: Nanos,
    moments: u64,
    claims: u64,
    claimed: HashMap<InodeId, Claimed>,
    /// Until when each client counts as present.
    present: HashMap<ClientId, Nanos>,
}

impl Leases {
    /// A server that starts at `now`.
    pub fn new(now: Nanos) -> Self {
        Self { turned: now, ..Self::default() }
    }

    fn turn(&mut self, now: Nanos) {
        let since = now.since(self.turned);
        if since >= LEASE {
            self.old = std::mem::take(&mut self.young);
            if since >= 2 * LEASE {
                self.old = Half::default();
            }
            self.turned = now;
        }
    }

    /// The client polls.
    pub fn poll(&mut self, client: ClientId, now: Nanos) {
        self.present.insert(client, now.after(PRESENCE));
    }

    /// Whether the client answers recalls.
    pub fn is_present(&self, client: ClientId, now: Nanos) -> bool {
        self.present.get(&client).is_some_and(|until| now < *until)
    }

    /// Whether any other client answers recalls. If not, nothing can be cached elsewhere.
    pub fn has_others(&self, client: ClientId, now: Nanos) -> bool {
        self.present.iter().any(|(other, until)| *other != client && now < *until)
    }

    /// All clients that answer recalls, in order.
    pub fn present(&self, now: Nanos) -> Vec<ClientId> {
        let present = self.present.iter().filter(|(_, until)| now < **until);
        let mut clients: Vec<ClientId> = present.map(|(client, _)| *client).collect();
        clients.sort_unstable();
        clients
    }

    /// The client has ended, or others go on without its answers.
    pub fn leave(&mut self, client: ClientId) {
        self.present.remove(&client);
    }

    /// To be taken before an answer is read from the store.
    pub fn mark(&self) -> Mark {
        Mark(self.moments)
    }

    /// Gives `client` a lease on what it is about to be told of `inode`, if that may be: the answer was read after
    /// `since`.
    pub fn grant(&mut self, client: ClientId, inode: InodeId, since: Mark, now: Nanos) -> bool {
        self.turn(now);
        if self.claimed.contains_key(&inode) || !self.is_present(client, now) {
            return false;
        }
        let changed = self.young.changed.get(&inode).or_else(|| self.old.changed.get(&inode));
        if changed.is_some_and(|changed| changed.at > since || changed.by != client) {
            return false;
        }
        let held = self.young.held.entry(inode).or_default();
        match held.iter_mut().find(|holder| holder.client == client) {
            Some(holder) => holder.names_only = false,
            None => held.push(Holder { client, names_only: false }),
        }
        true
    }

    /// A server before this one may have given `client` leases on these inodes.
    pub fn inherit(&mut self, client: ClientId, inodes: &[InodeId], now: Nanos) {
        if inodes.is_empty() {
            return;
        }
        self.turn(now);
        for inode in inodes {
            let held = self.young.held.entry(*inode).or_default();
            held.retain(|holder| holder.client != client);
            held.push(Holder { client, names_only: false });
        }
    }

    /// A change begins.
    pub fn begin(&mut self) -> ClaimId {
        self.claims += 1;
        ClaimId(self.claims)
    }

    /// The change is going to touch `inode`: nobody gets a lease on it until [`Leases::end`]. Returns the other
    /// clients that may have in their caches what gets old.
    pub fn claim(
        &mut self,
        claim: ClaimId,
        by: ClientId,
        inode: InodeId,
        old: Old,
        now: Nanos,
    ) -> Vec<ClientId> {
        self.turn(now);
        // A lease ends with its client's presence at the latest.
        let is_present = |client: &ClientId| self.present.get(client).is_some_and(|until| now < *until);
        let claimed = self.claimed.entry(inode).or_default();
        if !claimed.by.contains(&claim) {
            claimed.crowded |= !claimed.by.is_empty();
            claimed.by.push(claim);
        }
        let mut holders: Vec<ClientId> = Vec::new();
        for half in [&self.young, &self.old] {
            for Holder { client, names_only } in half.held.get(&inode).into_iter().flatten() {
                let has_it = old == Old::Name || !names_only;
                if has_it && *client != by && is_present(client) && !holders.contains(client) {
                    holders.push(*client);
                }
            }
        }
        holders
    }

    /// Also keeps others from reading and writing the file's data until [`Leases::end`]. False if somebody else does
    /// so already: try again when that has ended.
    pub fn claim_data(&mut self, claim: ClaimId, inode: InodeId) -> bool {
        let claimed = self.claimed.entry(inode).or_default();
        if claimed.exclusive.is_some_and(|other| other != claim) {
            if claimed.by.is_empty() {
                self.claimed.remove(&inode);
            }
            return false;
        }
        claimed.exclusive = Some(claim);
        true
    }

    /// Whether somebody keeps others from the file's data.
    pub fn is_data_claimed(&self, inode: InodeId) -> bool {
        self.claimed.get(&inode).is_some_and(|claimed| claimed.exclusive.is_some())
    }

    /// The client has forgotten attributes and data of the inode, or its lease has run out.
    pub fn forgotten(&mut self, client: ClientId, inode: InodeId) {
        for half in [&mut self.young, &mut self.old] {
            for holder in half.held.get_mut(&inode).into_iter().flatten() {
                holder.names_only |= holder.client == client;
            }
        }
    }

    /// The change of `by` has ended; if `committed`, the inodes are different now. `told` is one whose new state `by`
    /// is about to be told: true if it comes with a lease.
    pub fn end(
        &mut self,
        claim: ClaimId,
        by: ClientId,
        inodes: &[InodeId],
        committed: bool,
        told: Option<InodeId>,
        now: Nanos,
    ) -> bool {
        self.turn(now);
        self.moments += 1;
        let mut granted = false;
        for inode in inodes {
            if committed {
                self.young.changed.insert(*inode, Changed { by, at: Mark(self.moments) });
            }
            if let Some(claimed) = self.claimed.get_mut(inode) {
                granted |= committed && told == Some(*inode) && !claimed.crowded;
                claimed.by.retain(|c| *c != claim);
                if claimed.exclusive == Some(claim) {
                    claimed.exclusive = None;
                }
                if claimed.by.is_empty() && claimed.exclusive.is_none() {
                    self.claimed.remove(inode);
                }
            }
        }
        granted && told.is_some_and(|inode| self.grant(by, inode, Mark(self.moments), now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    const A: ClientId = ClientId(1);
    const B: ClientId = ClientId(2);
    const FILE: InodeId = InodeId(7);

    fn at(ms: u64) -> Nanos {
        Nanos::ZERO.after(Duration::from_millis(ms))
    }

    fn both_present() -> Leases {
        let mut leases = Leases::new(at(0));
        leases.poll(A, at(0));
        leases.poll(B, at(0));
        leases
    }

    #[test]
    fn a_change_finds_every_other_holder_and_keeps_new_ones_out() {
        let mut leases = both_present();
        let mark = leases.mark();
        assert!(leases.grant(A, FILE, mark, at(1)) && leases.grant(B, FILE, mark, at(1)));
        let change = leases.begin();
        assert_eq!(leases.claim(change, A, FILE, Old::Inode, at(2)), [B]);
        assert!(!leases.grant(B, FILE, leases.mark(), at(2)), "the inode is about to change");
        leases.forgotten(B, FILE);
        assert!(leases.claim(change, A, FILE, Old::Inode, at(3)).is_empty());
        assert_eq!(leases.claim(change, A, FILE, Old::Name, at(3)), [B], "it may still have names");
        let before = leases.mark();
        assert!(leases.end(change, A, &[FILE], true, Some(FILE), at(4)));
        assert!(!leases.grant(A, FILE, before, at(5)), "read before the change");
        assert!(leases.grant(A, FILE, leases.mark(), at(5)));
        assert!(!leases.grant(B, FILE, leases.mark(), at(5)), "another node changed it a moment ago");
        assert!(leases.grant(B, FILE, leases.mark(), at(5 + 2 * LEASE.as_millis() as u64)));
    }

    #[test]
    fn the_silent_get_no_lease() {
        let mut leases = both_present();
        let late = Nanos::ZERO.after(PRESENCE);
        assert!(!leases.grant(A, FILE, leases.mark(), late));
        leases.poll(A, late);
        assert!(leases.grant(A, FILE, leases.mark(), late));
    }

    #[test]
    fn one_at_a_time_keeps_others_from_the_data() {
        let mut leases = both_present();
        let (one, two) = (leases.begin(), leases.begin());
        assert!(leases.claim_data(one, FILE) && leases.claim_data(one, FILE));
        assert!(!leases.claim_data(two, FILE));
        leases.end(one, A, &[FILE], false, None, at(1));
        assert!(!leases.is_data_claimed(FILE) && leases.claim_data(two, FILE));
        leases.end(two, B, &[FILE], false, None, at(1));
        assert!(leases.claimed.is_empty());
    }

    /// Clients that cache what they are told, and changes by steps of any order: after a commit no other client's cache
    /// holds what is old. Each file has two names; what counts as version 0 is the file, 1 and 2 are where they lead.
    #[test]
    fn no_cache_is_old_after_a_commit() {
        for seed in 0..200 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut leases = Leases::new(at(0));
            let clients = [A, B, ClientId(3)];
            let (mut now, mut version) = (0, [[0_u64; 3]; 3]);
            let mut polled = HashMap::new();
            let (lease, presence) = (LEASE.as_millis() as u64, PRESENCE.as_millis() as u64);
            // What is cached: client, file, part, version and until when.
            let mut cached: Vec<(ClientId, usize, usize, u64, u64)> = Vec::new();
            let mut asking: Vec<(ClientId, usize, usize, [u64; 3], Mark, u64)> = Vec::new();
            let mut changing: Vec<(ClaimId, ClientId, usize, usize)> = Vec::new();
            let mut commits = 0;
            for _ in 0..400 {
                now += rng.random_range(0..200);
                let (client, file) = (clients[rng.random_range(0..3)], rng.random_range(0..3_usize));
                let part = rng.random_range(0..3_usize);
                let old = if part == 0 { Old::Inode } else { Old::Name };
                let id = InodeId(file as u64 + 1);
                match rng.random_range(0..6) {
                    0 => {
                        leases.poll(client, at(now));
                        polled.insert(client, now);
                    }
                    1 => asking.push((client, file, part, version[file], leases.mark(), now)),
                    2 | 3 if !asking.is_empty() => {
                        let (client, file, part, seen, mark, asked) = asking.swap_remove(0);
                        if leases.grant(client, InodeId(file as u64 + 1), mark, at(now)) {
                            let until = (asked + lease).min(polled[&client] + presence);
                            cached.extend([0, part].map(|part| (client, file, part, seen[part], until)));
                        }
                    }
                    4 => {
                        let claim = leases.begin();
                        leases.claim(claim, client, id, old, at(now));
                        changing.push((claim, client, file, part));
                    }
                    _ if !changing.is_empty() => {
                        let (claim, by, file, part) = changing.swap_remove(0);
                        let (id, old) =
                            (InodeId(file as u64 + 1), if part == 0 { Old::Inode } else { Old::Name });
                        for holder in leases.claim(claim, by, id, old, at(now)) {
                            cached
                                .retain(|(c, f, p, ..)| (*c, *f) != (holder, file) || ![0, part].contains(p));
                            leases.forgotten(holder, id);
                        }
                        version[file][0] += 1;
                        version[file][part] += 1;
                        cached.retain(|(c, f, ..)| (*c, *f) != (by, file));
                        if leases.end(claim, by, &[id], true, Some(id), at(now)) {
                            let until = (now + lease).min(polled[&by] + presence);
                            cached.push((by, file, 0, version[file][0], until));
                        }
                        commits += 1;
                    }
                    _ => {}
                }
                for (client, file, part, seen, until) in &cached {
                    assert!(
                        now >= *until || *seen == version[*file][*part],
                        "seed {seed}: {client} has part {part} of {file} as it was at {seen}"
                    );
                }
            }
            assert!(commits > 10, "seed {seed}");
        }
    }
}
