//! Leases that last until they are recalled, because each poll of their client renews all of them.
//!
//! Clients never return a lease. Instead, each lease belongs to a *generation* of its client, and a poll
//! renews only the two newest. The server bounds the table by starting new generations.
//!
//! A client's shard is locked first. The holders and the retired generations are locked inside it, or alone.

use crate::shards::Shards;
use firefly_types::{ClientId, InodeId, Nanos, lock};
use std::collections::{HashMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// A retired generation is still recalled for this long. That covers its last renewal, and the time that a
/// client takes to open a session for a file that it opened under the lease.
pub const RETENTION: Duration = Duration::from_secs(7);

/// Each shard has its own lock. Shards also keep the pause of a growing hash table short.
const SHARDS: usize = 64;

const LEASE_BYTES: u64 = 24;

/// An inode's entry takes as much memory as this many leases.
const INODE_WEIGHT: usize = 3;

/// Leases that one poll removes at most.
const MAX_PURGE: usize = 32_768;

/// Bounds of the table.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Leases in one generation.
    pub generation: usize,
    /// The table's size, in units of one lease.
    pub size: usize,
}

impl Limits {
    /// The bounds for a server with this much memory: 1/128 of it, and at least 288 MiB. Even the smallest generation
    /// holds ImageNet, because a shuffled epoch would ask again for each file whose lease has ended.
    pub fn for_memory(bytes: u64) -> Self {
        let size = usize::try_from(bytes / 128 / LEASE_BYTES).unwrap_or(0).max(12 << 20);
        Self { generation: size / 8, size }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::for_memory(0)
    }
}

/// A client's generations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Generations {
    /// Older leases are no longer renewed.
    pub oldest: u64,
    /// No later lease has a lower number.
    pub newest: u64,
}

#[derive(Debug)]
struct Generation {
    number: u64,
    /// May include inodes that were recalled, or that moved to a newer generation.
    inodes: Vec<InodeId>,
}

#[derive(Debug)]
struct Client {
    young: Generation,
    old: Generation,
}

/// The holders of an inode with their generations, sorted.
type Holders = Vec<(ClientId, u64)>;

/// The table.
#[derive(Debug, Default)]
pub struct RenewedLeases {
    limits: Limits,
    holders: Shards<HashMap<InodeId, Holders>, SHARDS>,
    clients: Shards<HashMap<ClientId, Client>, SHARDS>,
    /// In the order of their retirement.
    retired: Mutex<VecDeque<(Nanos, ClientId, Generation)>>,
    last_generation: AtomicU64,
    client_count: AtomicUsize,
    inodes: AtomicUsize,
    live_leases: AtomicUsize,
    retired_leases: AtomicUsize,
}

fn position(holders: &Holders, client: ClientId) -> Result<usize, usize> {
    holders.binary_search_by_key(&client, |(holder, _)| *holder)
}

impl RenewedLeases {
    /// An empty table.
    pub fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// The size that [`Limits::size`] bounds. Concurrent grants may exceed that by one lease each.
    pub fn size(&self) -> usize {
        self.live_leases.load(Relaxed)
            + self.retired_leases.load(Relaxed)
            + INODE_WEIGHT * self.inodes.load(Relaxed)
    }

    fn new_generation(&self) -> Generation {
        Generation { number: self.last_generation.fetch_add(1, Relaxed) + 1, inodes: Vec::new() }
    }

    fn with_client<T>(&self, client: ClientId, change: impl FnOnce(&mut Client) -> T) -> T {
        change(self.clients.lock(client.0).entry(client).or_insert_with(|| {
            self.client_count.fetch_add(1, Relaxed);
            let old = self.new_generation();
            Client { young: self.new_generation(), old }
        }))
    }

    /// The generations that a poll of the client renews.
    pub fn generations(&self, client: ClientId) -> Generations {
        self.with_client(client, |known| Generations { oldest: known.old.number, newest: known.young.number })
    }

    /// Records a lease and returns its generation. `None`: the table is full.
    pub fn grant(&self, client: ClientId, inode: InodeId, now: Nanos) -> Option<u64> {
        if self.size() + 1 + INODE_WEIGHT > self.limits.size {
            return None;
        }
        Some(self.insert(client, inode, now))
    }

    /// Records a lease that the client relies on already, even if the table is full. The next polls make up
    /// for the excess.
    pub fn insert(&self, client: ClientId, inode: InodeId, now: Nanos) -> u64 {
        self.with_client(client, |known| {
            if known.young.inodes.len() >= self.limits.generation {
                self.rotate(client, known, now);
            }
            let (number, mut shard) = (known.young.number, self.holders.lock(inode.0));
            let holders = shard.entry(inode).or_insert_with(|| {
                self.inodes.fetch_add(1, Relaxed);
                Vec::with_capacity(1)
            });
            match position(holders, client) {
                Ok(at) if holders[at].1 == number => return number,
                Ok(at) => holders[at].1 = number,
                Err(at) => holders.insert(at, (client, number)),
            }
            known.young.inodes.push(inode);
            self.live_leases.fetch_add(1, Relaxed);
            number
        })
    }

    /// The clients that may hold a lease on the inode.
    pub fn holders(&self, inode: InodeId) -> impl Iterator<Item = ClientId> + use<> {
        let holders = self.holders.lock(inode.0).get(&inode).cloned();
        holders.into_iter().flatten().map(|(client, _)| client)
    }

    /// Removes a recalled lease. Returns whether it existed.
    pub fn remove(&self, client: ClientId, inode: InodeId) -> bool {
        self.remove_up_to(client, inode, u64::MAX)
    }

    fn remove_up_to(&self, client: ClientId, inode: InodeId, generation: u64) -> bool {
        let mut shard = self.holders.lock(inode.0);
        let Some(holders) = shard.get_mut(&inode) else { return false };
        let Some(at) = position(holders, client).ok().filter(|at| holders[*at].1 <= generation) else {
            return false;
        };
        holders.remove(at);
        if holders.is_empty() {
            shard.remove(&inode);
            self.inodes.fetch_sub(1, Relaxed);
        } else if holders.len() * 4 < holders.capacity() {
            holders.shrink_to_fit();
        }
        true
    }

    /// Stops renewing all leases of a client that has left or expired.
    pub fn remove_client(&self, client: ClientId, now: Nanos) {
        if let Some(Client { young, old }) = self.clients.lock(client.0).remove(&client) {
            self.client_count.fetch_sub(1, Relaxed);
            self.retire(client, old, now);
            self.retire(client, young, now);
        }
    }

    fn retire(&self, client: ClientId, generation: Generation, now: Nanos) {
        if !generation.inodes.is_empty() {
            self.retired_leases.fetch_add(generation.inodes.len(), Relaxed);
            self.live_leases.fetch_sub(generation.inodes.len(), Relaxed);
            lock(&self.retired).push_back((now.after(RETENTION), client, generation));
        }
    }

    fn rotate(&self, client: ClientId, Client { young, old }: &mut Client, now: Nanos) {
        let retired = std::mem::replace(old, std::mem::replace(young, self.new_generation()));
        self.retire(client, retired, now);
    }

    /// Frees memory; call it for each poll. A nearly full table takes leases from the clients that have most.
    pub fn trim(&self, client: ClientId, now: Nanos) {
        let remaining = self.size().saturating_sub((1 + INODE_WEIGHT) * self.retired_leases.load(Relaxed));
        let average = self.live_leases.load(Relaxed) / self.client_count.load(Relaxed).max(1);
        if remaining > self.limits.size / 4 * 3
            && let Some(known) = self.clients.lock(client.0).get_mut(&client)
            && known.young.inodes.len() + known.old.inodes.len() >= average
        {
            self.rotate(client, known, now);
        }
        for _ in 0..MAX_PURGE {
            let mut retired = lock(&self.retired);
            let Some((_, holder, generation)) = retired.front_mut().filter(|(due, ..)| *due <= now) else {
                return;
            };
            let (holder, number) = (*holder, generation.number);
            match generation.inodes.pop() {
                Some(inode) => {
                    drop(retired);
                    self.retired_leases.fetch_sub(1, Relaxed);
                    self.remove_up_to(holder, inode, number);
                }
                None => drop(retired.pop_front()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    const LIMITS: Limits = Limits { generation: 20, size: 400 };

    fn at(ms: u64) -> Nanos {
        Nanos::ZERO.after(Duration::from_millis(ms))
    }

    #[test]
    fn a_client_keeps_its_leases_on_imagenet() {
        let (table, client) = (RenewedLeases::default(), ClientId(1));
        let first = table.grant(client, InodeId(0), at(0)).unwrap();
        assert!((1..1_300_000).all(|id| table.grant(client, InodeId(id), at(0)).is_some()));
        table.trim(client, at(0));
        assert!(table.generations(client).oldest <= first);
    }

    #[test]
    fn a_scanning_client_does_not_displace_the_leases_of_another() {
        let (table, quiet, scanning) = (RenewedLeases::new(LIMITS), ClientId(1), ClientId(2));
        let generation = table.grant(quiet, InodeId(1), at(0)).unwrap();
        for nth in 0..10_000 {
            table.grant(scanning, InodeId(2 + nth), at(nth * 10));
            table.trim(scanning, at(nth * 10));
            table.trim(quiet, at(nth * 10));
            assert!(table.size() <= LIMITS.size);
        }
        assert!(table.generations(quiet).oldest <= generation);
        assert_eq!(table.holders(InodeId(1)).collect::<Vec<_>>(), [quiet]);
    }

    #[test]
    fn a_lease_is_recalled_until_long_after_its_last_renewal() {
        let mut retired = 0;
        for seed in 0..50 {
            let (mut rng, table) = (ChaCha8Rng::seed_from_u64(seed), RenewedLeases::new(LIMITS));
            // Each lease's generation, and when it was last granted or renewed.
            let mut held: HashMap<(ClientId, InodeId), (u64, Nanos)> = HashMap::new();
            for step in 0..2000 {
                let (client, now) = (ClientId(rng.random_range(0..4)), at(step * 50));
                let inode = InodeId(rng.random_range(0..200));
                match rng.random_range(0..100) {
                    0 => table.remove_client(client, now),
                    1..10 => {
                        table.remove(client, inode);
                        held.remove(&(client, inode));
                    }
                    10..30 => {
                        table.trim(client, now);
                        let oldest = table.generations(client).oldest;
                        for (_, lease) in
                            held.iter_mut().filter(|(key, lease)| key.0 == client && lease.0 >= oldest)
                        {
                            lease.1 = now;
                        }
                    }
                    _ => held.extend(
                        table.grant(client, inode, now).map(|number| ((client, inode), (number, now))),
                    ),
                }
                assert!(table.size() <= LIMITS.size);
                held.retain(|(client, inode), (_, renewed)| {
                    let is_known = table.holders(*inode).any(|holder| holder == *client);
                    assert!(is_known || now.since(*renewed) >= RETENTION, "seed {seed}, step {step}");
                    retired += usize::from(!is_known);
                    is_known
                });
            }
            (0..4).for_each(|client| table.remove_client(ClientId(client), at(100_000)));
            table.trim(ClientId(0), at(200_000));
            assert_eq!(table.size(), 0);
        }
        assert!(retired > 1000, "only {retired} leases were retired");
    }
}
