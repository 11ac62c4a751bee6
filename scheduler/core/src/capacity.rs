//! The index of free capacity: which nodes in service have what left, by kind and place.
//!
//! Kept up to date node by node ([`Capacity::set`]), never rebuilt. Nodes of one kind ([`Kind`])
//! form a pool; a request looks at the few pools that match and at their leaves, not at nodes.

use crate::amount::Amount;
use crate::node::{Node, Place};
use crate::spec::JobSpec;
use firefly_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What nodes have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Kind {
    pub(crate) group: String,
    pub(crate) full: Amount,
}

/// For whom a node is kept: a search that may use one kind may use those above it, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kept {
    /// For nobody.
    Open,
    /// For the head of a group.
    Held,
    /// For a job behind it, until others have left.
    Claimed,
}

impl Kept {
    pub(crate) const ALL: [Kept; 3] = [Kept::Open, Kept::Held, Kept::Claimed];
}

/// A place with a number: numbers are ordered as the names are, so that whoever keeps nodes by place need
/// not compare names.
#[derive(Clone, Debug)]
pub(crate) struct Site {
    number: u64,
    place: Arc<Place>,
}

impl Site {
    pub(crate) fn new(number: u64, place: Arc<Place>) -> Self {
        Self { number, place }
    }
}

impl std::ops::Deref for Site {
    type Target = Place;

    fn deref(&self) -> &Place {
        &self.place
    }
}

impl PartialEq for Site {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for Site {}

impl PartialOrd for Site {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Site {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.number.cmp(&other.number)
    }
}

/// Idle nodes by place.
pub(crate) type Idle<'a> = BTreeMap<&'a Site, Vec<NodeId>>;

/// Where a node in service stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Standing {
    pub(crate) kind: Arc<Kind>,
    pub(crate) site: Site,
    pub(crate) free: Amount,
    pub(crate) idle: bool,
    pub(crate) kept: Kept,
    /// Ranks that nobody knows are on it: it does not come free when jobs leave.
    pub(crate) strays: bool,
    /// Index of its pool.
    pool: usize,
    /// Of what the node says about itself: kind and place are those of this description.
    described: u64,
}

/// Free nodes of one kind, kept for the same.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Shelf {
    /// Nodes with nothing on them, by place.
    idle: BTreeMap<Site, BTreeSet<NodeId>>,
    /// So many are they.
    idle_nodes: usize,
    /// Nodes with anything left, by what is left.
    by_free: BTreeMap<Amount, BTreeSet<NodeId>>,
}

impl Shelf {
    /// The nodes that have so much left, those with the least first.
    fn with_room<'a>(&'a self, each: &'a Amount) -> impl Iterator<Item = (&'a Amount, &'a BTreeSet<NodeId>)> {
        // Ordered by accelerators, then slots: nothing before `from` can have room.
        let from = Amount { gpus: each.gpus, slots: each.slots, ..ANYTHING };
        self.by_free.range(from..).filter(|(free, _)| each.fits(free))
    }
}

/// Nodes of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pool {
    kind: Arc<Kind>,
    /// By [`Kept`].
    shelves: [Shelf; 3],
    /// Nodes in service, busy or not, by zone.
    in_service: BTreeMap<String, usize>,
}

/// The index.
#[derive(Clone, Debug, Default)]
pub(crate) struct Capacity {
    pools: Vec<Pool>,
    /// The pools of each group in the order of kinds, so that a search looks at no other.
    by_group: BTreeMap<String, Vec<usize>>,
    nodes: BTreeMap<NodeId, Standing>,
    /// Of nodes that were in service, with their numbers.
    sites: BTreeMap<Arc<Place>, u64>,
    /// Grows whenever something may fit that did not fit before.
    pub(crate) generation: u64,
    /// Grows whenever a node comes into service or leaves it.
    pub(crate) changes: u64,
}

/// Every node has so much.
const ANYTHING: Amount = Amount { gpus: 0, slots: 0, cores: 0, memory_bytes: 0, tmp_bytes: 0, gpu_share: 0 };

/// Between the numbers of places that come in order: room for 40 others that each come right before the last.
const APART: u64 = 1 << 40;

impl Capacity {
    /// Takes over a node's new standing. Whether it came into service with that, or left it.
    pub(crate) fn set(&mut self, id: NodeId, node: Option<&Node>) -> bool {
        let new = node.filter(|n| n.in_service()).map(|n| self.standing_of(id, n));
        let old = self.nodes.get(&id);
        if old == new.as_ref() {
            return false;
        }
        let moves = old.is_none() || new.is_none();
        self.changes += u64::from(moves);
        let worse = match (old, &new) {
            // Where a zone grows too small for a gang, the gang may span several.
            (_, None) | (None, Some(_)) => false,
            (Some(o), Some(n)) => {
                // What is left of a standby that is in use already is open to all.
                let broken_into = o.idle && !n.idle && n.free != Amount::default();
                let less = n.free.fits(&o.free) && n.idle <= o.idle && !broken_into;
                // Whoever waited for it and got all of it leaves nothing to others.
                let gone = !n.idle && n.free == Amount::default();
                // A waiting gang cannot plan with a node until its stray ranks are gone.
                o.pool == n.pool && less && (n.kept >= o.kept || gone) && n.strays >= o.strays
            }
        };
        self.generation += u64::from(!worse);
        let old = match new.clone() {
            Some(new) => self.nodes.insert(id, new),
            None => self.nodes.remove(&id),
        };
        // Mostly only what is on it has changed, or who waits for it: a plan for a gang changes hundreds.
        let stays =
            old.as_ref().zip(new.as_ref()).is_some_and(|(o, n)| (o.pool, &o.site) == (n.pool, &n.site));
        for (standing, comes) in [(old, false), (new, true)] {
            if let Some(standing) = standing {
                self.shelve(id, &standing, comes, !stays);
            }
        }
        moves
    }

    /// Puts a node where it belongs, or takes it away. `moves`: it is counted, too.
    fn shelve(&mut self, id: NodeId, standing: &Standing, comes: bool, moves: bool) {
        let Some(pool) = self.pools.get_mut(standing.pool) else { return };
        if moves {
            count(&mut pool.in_service, &standing.site.zone, comes);
        }
        let shelf = &mut pool.shelves[standing.kept as usize];
        if standing.free != Amount::default() {
            change(&mut shelf.by_free, &standing.free, id, comes);
        }
        if standing.idle {
            change(&mut shelf.idle, &standing.site, id, comes);
            shelf.idle_nodes = if comes { shelf.idle_nodes + 1 } else { shelf.idle_nodes - 1 };
        }
    }

    /// Of a node in service. What seldom changes is known from before.
    fn standing_of(&mut self, id: NodeId, node: &Node) -> Standing {
        let (kind, site, pool) = match self.nodes.get(&id).filter(|old| old.described == node.described) {
            Some(old) => (old.kind.clone(), old.site.clone(), old.pool),
            None => {
                let pool = self.pool_of(node);
                (self.pools[pool].kind.clone(), self.site(&node.record.info.place), pool)
            }
        };
        let kept = match (node.claimed_by, node.held_for) {
            (Some(_), _) => Kept::Claimed,
            (None, Some(_)) => Kept::Held,
            (None, None) => Kept::Open,
        };
        let (free, idle, strays) = (node.free(), node.idle(), !node.strays.is_empty());
        Standing { kind, site, free, idle, kept, strays, pool, described: node.described }
    }

    /// The pool of nodes like this one. Pools stay: sites have few kinds of nodes.
    fn pool_of(&mut self, node: &Node) -> usize {
        let info = &node.record.info;
        let kind = Kind { group: info.group.clone(), full: info.amount() };
        let of_group = self.by_group.entry(info.group.clone()).or_default();
        if let Some(known) = of_group.iter().find(|p| *self.pools[**p].kind == kind) {
            return *known;
        }
        let new = self.pools.len();
        // In the order of kinds, so that who came first decides nothing.
        let at = of_group.partition_point(|p| *self.pools[*p].kind < kind);
        of_group.insert(at, new);
        let (shelves, in_service) = Default::default();
        self.pools.push(Pool { kind: Arc::new(kind), shelves, in_service });
        new
    }

    /// The number of a place: between those of its neighbours.
    fn site(&mut self, place: &Place) -> Site {
        if let Some((place, number)) = self.sites.get_key_value(place) {
            return Site::new(*number, place.clone());
        }
        let before = self.sites.range::<Place, _>(..place).next_back().map(|(_, n)| *n);
        let after = self.sites.range::<Place, _>(place..).next().map(|(_, n)| *n);
        let number = match (before, after) {
            (None, None) => 1 << 63,
            (Some(before), None) => before + APART,
            (None, Some(after)) => after - APART,
            (Some(before), Some(after)) => before + (after - before) / 2,
        };
        let place = Arc::new(place.clone());
        self.sites.insert(place.clone(), number);
        if Some(number) == before {
            self.number_anew();
        }
        Site::new(self.sites[&place], place)
    }

    /// Where two neighbours have no number between them, all get new ones.
    fn number_anew(&mut self) {
        for (i, number) in self.sites.values_mut().enumerate() {
            *number = (1 << 63) + i as u64 * APART;
        }
        for pool in &mut self.pools {
            (pool.shelves, pool.in_service) = Default::default();
        }
        for (id, mut standing) in std::mem::take(&mut self.nodes) {
            standing.site.number = self.sites[&standing.site.place];
            self.shelve(id, &standing, true, true);
            self.nodes.insert(id, standing);
        }
    }

    /// What is known of a node in service.
    pub(crate) fn standing(&self, id: NodeId) -> Option<&Standing> {
        self.nodes.get(&id)
    }

    fn pools<'a>(&'a self, group: &str, each: &'a Amount) -> impl Iterator<Item = &'a Pool> {
        let of_group = self.by_group.get(group).into_iter().flatten().filter_map(|p| self.pools.get(*p));
        of_group.filter(move |pool| each.fits(&pool.kind.full))
    }

    fn shelves<'a>(&'a self, group: &str, each: &'a Amount, reach: Kept) -> impl Iterator<Item = &'a Shelf> {
        self.pools(group, each).flat_map(move |pool| pool.shelves.iter().take(1 + reach as usize))
    }

    /// Nodes in service that are large enough, by zone.
    pub(crate) fn large_enough<'a>(&'a self, group: &'a str, each: &'a Amount) -> BTreeMap<&'a str, usize> {
        let mut zones = BTreeMap::new();
        for pool in self.pools(group, each) {
            for (zone, n) in &pool.in_service {
                *zones.entry(zone.as_str()).or_default() += n;
            }
        }
        zones
    }

    /// All nodes in service, by what they have.
    pub(crate) fn in_service<'a>(&'a self, group: &'a str) -> impl Iterator<Item = (&'a Amount, usize)> {
        self.pools(group, &ANYTHING).map(|pool| (&pool.kind.full, pool.in_service.values().sum()))
    }

    /// The nodes that have so much left, in sets of nodes with equal free resources.
    pub(crate) fn with_room<'a>(
        &'a self,
        group: &str,
        each: &'a Amount,
        reach: Kept,
    ) -> impl Iterator<Item = &'a BTreeSet<NodeId>> {
        self.shelves(group, each, reach).flat_map(|shelf| shelf.with_room(each)).map(|(_, nodes)| nodes)
    }

    /// The number of nodes that could take a seat now: a whole one if `whole`.
    pub(crate) fn available(&self, group: &str, each: &Amount, whole: bool, reach: Kept) -> usize {
        match whole {
            true => self.idle(group, each, reach),
            false => self.with_room(group, each, reach).map(BTreeSet::len).sum(),
        }
    }

    /// The same nodes by place, without those to avoid. Those with the least left come first.
    pub(crate) fn places<'a>(
        &'a self,
        spec: &'a JobSpec,
        each: &'a Amount,
        reach: Kept,
        avoid: &BTreeSet<NodeId>,
    ) -> Idle<'a> {
        let mut places = self.idle_places(&spec.group, each, reach, avoid);
        if spec.whole() {
            return places;
        }
        let is_used = |pool: &'a Pool| {
            let shelves = pool.shelves.iter().take(1 + reach as usize);
            shelves.flat_map(|shelf| shelf.with_room(each)).filter(|(free, _)| **free != pool.kind.full)
        };
        let mut used = Vec::from_iter(self.pools(&spec.group, each).flat_map(is_used));
        used.sort_by_key(|(free, _)| *free);
        for node in used.into_iter().flat_map(|(_, nodes)| nodes).rev().filter(|node| !avoid.contains(node)) {
            if let Some(standing) = self.standing(*node) {
                places.entry(&standing.site).or_default().insert(0, *node);
            }
        }
        places
    }

    /// Idle nodes that are large enough.
    pub(crate) fn idle(&self, group: &str, each: &Amount, reach: Kept) -> usize {
        self.shelves(group, each, reach).map(|s| s.idle_nodes).sum()
    }

    /// The same by place, without those to avoid.
    pub(crate) fn idle_places<'a>(
        &'a self,
        group: &'a str,
        each: &'a Amount,
        reach: Kept,
        avoid: &BTreeSet<NodeId>,
    ) -> Idle<'a> {
        let mut places = Idle::new();
        for shelf in self.shelves(group, each, reach) {
            for (place, nodes) in &shelf.idle {
                let all = places.entry(place).or_default();
                all.extend(nodes.iter().filter(|n| !avoid.contains(n)));
            }
        }
        places.retain(|_, nodes| !nodes.is_empty());
        places
    }

    /// The node with the least left that has room, for a job that shares one.
    pub(crate) fn room(
        &self,
        group: &str,
        each: &Amount,
        reach: Kept,
        avoid: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let mut best: Option<(Amount, NodeId)> = None;
        for shelf in self.shelves(group, each, reach) {
            let found = shelf
                .with_room(each)
                .flat_map(|(free, nodes)| nodes.iter().map(|n| (*free, *n)))
                .find(|(_, n)| !avoid.contains(n));
            best = match (best, found) {
                (Some(a), Some(b)) => Some(a.min(b)),
                (a, b) => a.or(b),
            };
        }
        best.map(|(_, node)| node)
    }

    /// Whether the index is what a look at all nodes gives.
    pub(crate) fn check<'a>(&self, nodes: impl Iterator<Item = &'a Node>) -> Result<(), String> {
        // With the same numbers of pools and places.
        let mut fresh = Capacity { nodes: BTreeMap::new(), ..self.clone() };
        for pool in &mut fresh.pools {
            (pool.shelves, pool.in_service) = Default::default();
        }
        for node in nodes {
            fresh.set(node.record.id, Some(node));
        }
        if self.nodes != fresh.nodes || self.pools != fresh.pools {
            return Err("the index of free capacity is not what the nodes say".into());
        }
        Ok(())
    }
}

fn count(zones: &mut BTreeMap<String, usize>, zone: &str, more: bool) {
    match zones.get_mut(zone) {
        Some(n) if more => *n += 1,
        Some(n) => {
            *n -= 1;
            if *n == 0 {
                zones.remove(zone);
            }
        }
        None => {
            zones.insert(zone.to_owned(), usize::from(more));
        }
    }
}

fn change<K: Ord + Clone>(map: &mut BTreeMap<K, BTreeSet<NodeId>>, key: &K, id: NodeId, comes: bool) {
    if comes {
        map.entry(key.clone()).or_default().insert(id);
    } else if let Some(set) = map.get_mut(key) {
        set.remove(&id);
        if set.is_empty() {
            map.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn places_are_numbered_in_the_order_of_their_names(
            // Each between two others, mostly: numbers run out.
            names in prop::collection::vec((0..3u8, 0..200u8), 1..300),
            falling: bool,
        ) {
            let mut capacity = Capacity::default();
            let place = |(zone, leaf): (u8, u8)| Place {
                zone: zone.to_string(),
                leaf: format!("{:03}", if falling { 200 - leaf } else { leaf }),
                ..Place::default()
            };
            let falling = (0..100).map(|n| (1, n)).chain(names);
            for name in [(0, 0), (2, 0)].into_iter().chain(falling) {
                let site = capacity.site(&place(name));
                prop_assert_eq!(&*site, &place(name));
                let numbers: Vec<u64> = capacity.sites.values().copied().collect();
                prop_assert!(numbers.is_sorted_by(|a, b| a < b));
            }
        }
    }
}
