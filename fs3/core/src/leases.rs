//! The metadata server's table of inode leases.
//!
//! An active client may cache an inode's attributes, directory entries and data for [`LEASE`].
//! Before another client's change commits, the server *claims* the inode: it grants no new leases
//! on it and recalls the existing ones. So at the commit, no cache holds stale state.
//!
//! Pure: the caller supplies the time, sends the recalls and waits for the acknowledgements.
//!
//! * A reply that was read before a claim began never carries a lease, even if it is sent after the
//!   claim. Each request takes a [`Mark`] first.
//! * An inode that another client has just changed gets no lease either. When nodes alternate,
//!   recalls would cost more than caching saves.
//! * After a recall of attributes and data, a client may keep its directory entries for the inode
//!   until its lease ends. Only the client knows which they are, so removing an entry recalls from
//!   all such clients.
//! * Leases and changes are kept in two rotating segments. So nothing needs a timer, and memory is
//!   bounded by the requests of two lease periods.

use firefly_types::{ClientId, InodeId, Nanos};
use std::collections::HashMap;
use std::time::Duration;

/// How long a client may cache a reply, counted from when it sent the request.
pub const LEASE: Duration = Duration::from_millis(1500);

/// A client that has not polled for this long expires: the server stops waiting for its
/// acknowledgements. By then the client has stopped using its caches and sending data, because it
/// counts from sending a poll and the server from its arrival. It revalidates everything when it
/// returns.
pub const LIVENESS_TIMEOUT: Duration = Duration::from_secs(5);

/// A position in the sequence of changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Mark(u64);

/// The id of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ClaimId(u64);

/// The newest change of an inode.
#[derive(Clone, Copy, Debug)]
struct LastChange {
    by: ClientId,
    at: Mark,
}

/// The cached state that a change invalidates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Invalidation {
    /// Attributes and data.
    Inode,
    /// Also a directory entry of the inode.
    Entry,
}

#[derive(Clone, Copy, Debug)]
struct Holder {
    client: ClientId,
    /// Attributes and data were recalled, so it caches only directory entries.
    names_only: bool,
}

#[derive(Debug, Default)]
struct Segment {
    held: HashMap<InodeId, Vec<Holder>>,
    changed: HashMap<InodeId, LastChange>,
}

/// An inode with changes in progress.
#[derive(Debug, Default)]
struct Claimed {
    by: Vec<ClaimId>,
    /// Several changes overlapped, so the reply of one may already be stale.
    is_contended: bool,
    /// The claim that blocks other clients' I/O on the file.
    exclusive: Option<ClaimId>,
}

/// Leases, claims and active clients.
#[derive(Debug, Default)]
pub struct Leases {
    young: Segment,
    old: Segment,
    rotated_at: Nanos,
    change_count: u64,
    claims: u64,
    claimed: HashMap<InodeId, Claimed>,
    /// When each client expires.
    active: HashMap<ClientId, Nanos>,
}

impl Leases {
    /// An empty table for a server that starts at `now`.
    pub fn new(now: Nanos) -> Self {
        Self { rotated_at: now, ..Self::default() }
    }

    fn rotate(&mut self, now: Nanos) {
        let since = now.since(self.rotated_at);
        if since >= LEASE {
            self.old = std::mem::take(&mut self.young);
            if since >= 2 * LEASE {
                self.old = Segment::default();
            }
            self.rotated_at = now;
        }
    }

    /// Records a poll, which keeps the client active.
    pub fn poll(&mut self, client: ClientId, now: Nanos) {
        self.active.insert(client, now.after(LIVENESS_TIMEOUT));
    }

    /// Whether the client is active, and so acknowledges recalls.
    pub fn is_active(&self, client: ClientId, now: Nanos) -> bool {
        self.active.get(&client).is_some_and(|until| now < *until)
    }

    /// Whether any other client is active. If not, nothing can be cached elsewhere.
    pub fn has_others(&self, client: ClientId, now: Nanos) -> bool {
        self.active.iter().any(|(other, until)| *other != client && now < *until)
    }

    /// All active clients, sorted.
    pub fn active_clients(&self, now: Nanos) -> Vec<ClientId> {
        let active = self.active.iter().filter(|(_, until)| now < **until);
        let mut clients: Vec<ClientId> = active.map(|(client, _)| *client).collect();
        clients.sort_unstable();
        clients
    }

    /// Removes a client that has shut down or expired.
    pub fn leave(&mut self, client: ClientId) {
        self.active.remove(&client);
    }

    /// Call it before reading a reply from the store.
    pub fn mark(&self) -> Mark {
        Mark(self.change_count)
    }

    /// Grants `client` a lease on `inode` if that is safe for a reply that was read after `since`.
    pub fn grant(&mut self, client: ClientId, inode: InodeId, since: Mark, now: Nanos) -> bool {
        self.rotate(now);
        if self.claimed.contains_key(&inode) || !self.is_active(client, now) {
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

    /// Records leases that a previous leader may have granted to `client`.
    pub fn inherit(&mut self, client: ClientId, inodes: &[InodeId], now: Nanos) {
        if inodes.is_empty() {
            return;
        }
        self.rotate(now);
        for inode in inodes {
            let held = self.young.held.entry(*inode).or_default();
            held.retain(|holder| holder.client != client);
            held.push(Holder { client, names_only: false });
        }
    }

    /// Starts a change.
    pub fn begin(&mut self) -> ClaimId {
        self.claims += 1;
        ClaimId(self.claims)
    }

    /// Adds `inode` to a change, blocking new leases until [`Leases::end`]. Returns the other
    /// clients whose leases must be recalled.
    pub fn claim(
        &mut self,
        claim: ClaimId,
        by: ClientId,
        inode: InodeId,
        invalidation: Invalidation,
        now: Nanos,
    ) -> Vec<ClientId> {
        self.rotate(now);
        // A lease ends at the latest when its client expires.
        let is_active = |client: &ClientId| self.active.get(client).is_some_and(|until| now < *until);
        let claimed = self.claimed.entry(inode).or_default();
        if !claimed.by.contains(&claim) {
            claimed.is_contended |= !claimed.by.is_empty();
            claimed.by.push(claim);
        }
        let mut holders: Vec<ClientId> = Vec::new();
        for segment in [&self.young, &self.old] {
            for Holder { client, names_only } in segment.held.get(&inode).into_iter().flatten() {
                let has_it = invalidation == Invalidation::Entry || !names_only;
                if has_it && *client != by && is_active(client) && !holders.contains(client) {
                    holders.push(*client);
                }
            }
        }
        holders
    }

    /// Also blocks other clients' I/O on the file until [`Leases::end`]. False: another claim does
    /// so already; retry when it ends.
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

    /// Whether a claim blocks I/O on the file.
    pub fn is_data_claimed(&self, inode: InodeId) -> bool {
        self.claimed.get(&inode).is_some_and(|claimed| claimed.exclusive.is_some())
    }

    /// Records that the client has invalidated the inode's attributes and data, or that its lease
    /// has run out.
    pub fn invalidated(&mut self, client: ClientId, inode: InodeId) {
        for segment in [&mut self.young, &mut self.old] {
            for holder in segment.held.get_mut(&inode).into_iter().flatten() {
                holder.names_only |= holder.client == client;
            }
        }
    }

    /// Ends a change by `by`, which modified `inodes` if `committed`. Returns whether `by` gets a
    /// lease on `replied`, the inode in its reply.
    pub fn end(
        &mut self,
        claim: ClaimId,
        by: ClientId,
        inodes: &[InodeId],
        committed: bool,
        replied: Option<InodeId>,
        now: Nanos,
    ) -> bool {
        self.rotate(now);
        self.change_count += 1;
        let mut granted = false;
        for inode in inodes {
            if committed {
                self.young.changed.insert(*inode, LastChange { by, at: Mark(self.change_count) });
            }
            if let Some(claimed) = self.claimed.get_mut(inode) {
                granted |= committed && replied == Some(*inode) && !claimed.is_contended;
                claimed.by.retain(|c| *c != claim);
                if claimed.exclusive == Some(claim) {
                    claimed.exclusive = None;
                }
                if claimed.by.is_empty() && claimed.exclusive.is_none() {
                    self.claimed.remove(inode);
                }
            }
        }
        granted && replied.is_some_and(|inode| self.grant(by, inode, Mark(self.change_count), now))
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

    fn both_active() -> Leases {
        let mut leases = Leases::new(at(0));
        leases.poll(A, at(0));
        leases.poll(B, at(0));
        leases
    }

    #[test]
    fn a_claim_recalls_other_holders_and_blocks_new_leases() {
        let mut leases = both_active();
        let mark = leases.mark();
        assert!(leases.grant(A, FILE, mark, at(1)) && leases.grant(B, FILE, mark, at(1)));
        let change = leases.begin();
        assert_eq!(leases.claim(change, A, FILE, Invalidation::Inode, at(2)), [B]);
        assert!(!leases.grant(B, FILE, leases.mark(), at(2)), "the inode is about to change");
        leases.invalidated(B, FILE);
        assert!(leases.claim(change, A, FILE, Invalidation::Inode, at(3)).is_empty());
        assert_eq!(leases.claim(change, A, FILE, Invalidation::Entry, at(3)), [B], "it may still have names");
        let before = leases.mark();
        assert!(leases.end(change, A, &[FILE], true, Some(FILE), at(4)));
        assert!(!leases.grant(A, FILE, before, at(5)), "read before the change");
        assert!(leases.grant(A, FILE, leases.mark(), at(5)));
        assert!(!leases.grant(B, FILE, leases.mark(), at(5)), "another node changed it a moment ago");
        assert!(leases.grant(B, FILE, leases.mark(), at(5 + 2 * LEASE.as_millis() as u64)));
    }

    #[test]
    fn an_expired_client_gets_no_lease() {
        let mut leases = both_active();
        let late = Nanos::ZERO.after(LIVENESS_TIMEOUT);
        assert!(!leases.grant(A, FILE, leases.mark(), late));
        leases.poll(A, late);
        assert!(leases.grant(A, FILE, leases.mark(), late));
    }

    #[test]
    fn data_claims_are_exclusive() {
        let mut leases = both_active();
        let (one, two) = (leases.begin(), leases.begin());
        assert!(leases.claim_data(one, FILE) && leases.claim_data(one, FILE));
        assert!(!leases.claim_data(two, FILE));
        leases.end(one, A, &[FILE], false, None, at(1));
        assert!(!leases.is_data_claimed(FILE) && leases.claim_data(two, FILE));
        leases.end(two, B, &[FILE], false, None, at(1));
        assert!(leases.claimed.is_empty());
    }

    /// Interleaves caching clients and changes at random. After a commit, no other client's cache
    /// may be stale. Each file has three versioned parts: its attributes (0) and two directory
    /// entries (1 and 2).
    #[test]
    fn no_cache_is_stale_after_a_commit() {
        for seed in 0..200 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut leases = Leases::new(at(0));
            let clients = [A, B, ClientId(3)];
            let (mut now, mut version) = (0, [[0_u64; 3]; 3]);
            let mut polled = HashMap::new();
            let (lease, timeout) = (LEASE.as_millis() as u64, LIVENESS_TIMEOUT.as_millis() as u64);
            // Client, file, part, version and expiry of each cached item.
            let mut cached: Vec<(ClientId, usize, usize, u64, u64)> = Vec::new();
            let mut requests: Vec<(ClientId, usize, usize, [u64; 3], Mark, u64)> = Vec::new();
            let mut changing: Vec<(ClaimId, ClientId, usize, usize)> = Vec::new();
            let mut commits = 0;
            for _ in 0..400 {
                now += rng.random_range(0..200);
                let (client, file) = (clients[rng.random_range(0..3)], rng.random_range(0..3_usize));
                let part = rng.random_range(0..3_usize);
                let old = if part == 0 { Invalidation::Inode } else { Invalidation::Entry };
                let id = InodeId(file as u64 + 1);
                match rng.random_range(0..6) {
                    0 => {
                        leases.poll(client, at(now));
                        polled.insert(client, now);
                    }
                    1 => requests.push((client, file, part, version[file], leases.mark(), now)),
                    2 | 3 if !requests.is_empty() => {
                        let (client, file, part, seen, mark, asked) = requests.swap_remove(0);
                        if leases.grant(client, InodeId(file as u64 + 1), mark, at(now)) {
                            let until = (asked + lease).min(polled[&client] + timeout);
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
                        let (id, old) = (
                            InodeId(file as u64 + 1),
                            if part == 0 { Invalidation::Inode } else { Invalidation::Entry },
                        );
                        for holder in leases.claim(claim, by, id, old, at(now)) {
                            cached
                                .retain(|(c, f, p, ..)| (*c, *f) != (holder, file) || ![0, part].contains(p));
                            leases.invalidated(holder, id);
                        }
                        version[file][0] += 1;
                        version[file][part] += 1;
                        cached.retain(|(c, f, ..)| (*c, *f) != (by, file));
                        if leases.end(claim, by, &[id], true, Some(id), at(now)) {
                            let until = (now + lease).min(polled[&by] + timeout);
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
