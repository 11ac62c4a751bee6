//! Chains in which updates do not get from one server to the next, though both are heard here: the path between
//! them is broken. One of the two is asked to stand aside, as in `full`: it stops serving, says so, and the
//! chain goes on as after any failure.
//!
//! It is the one that does not serve yet; else the one whose server `reachability` blames. If it blames neither, the
//! successor's disk hangs. Then it is the one with stalls
//! with more servers, and of equals the successor.

use crate::event::TargetStatus;
use crate::state::ManagerState;
use firefly_types::{NodeId, TargetId};
use fs3_core::chain::PublicState;
use std::collections::{BTreeMap, BTreeSet};

/// Notes which targets a node's targets cannot get updates through to.
pub(crate) fn note_stalls(
    stalls: &mut BTreeMap<TargetId, TargetId>,
    targets: &BTreeMap<TargetId, TargetStatus>,
) {
    for (target, status) in targets {
        match status.stalled_by {
            Some(next) => _ = stalls.insert(*target, next),
            None => _ = stalls.remove(target),
        }
    }
}

impl ManagerState {
    /// The node's targets that are to stand aside.
    pub(crate) fn judge_stalls(&self, node: NodeId) -> Vec<TargetId> {
        let owner = |target: &TargetId| {
            let (owner, _) = self.owners.get(target)?;
            self.nodes.get(owner).is_some_and(|node| node.alive).then_some(*owner)
        };
        let pairs: Vec<[(TargetId, NodeId); 2]> = self
            .stalls
            .iter()
            .filter_map(|(from, to)| Some([(*from, owner(from)?), (*to, owner(to)?)]))
            .collect();
        let troubles = |node: NodeId| {
            let both_ways = pairs.iter().flat_map(|[(_, a), (_, b)]| [(*a, *b), (*b, *a)]);
            let others = both_ways.filter(|(one, _)| *one == node).map(|(_, other)| other);
            others.collect::<BTreeSet<_>>().len()
        };
        let serves = |target: TargetId| {
            let chain = self.owners.get(&target).and_then(|(_, chain)| self.chain(*chain));
            chain.and_then(|chain| chain.state_of(target)) == Some(PublicState::Serving)
        };
        let is_blamed = |node: NodeId| self.reachability.blamed.contains(&self.nodes[&node].address);
        let suspicion = |node: NodeId| (is_blamed(node), troubles(node));
        let goes = pairs.iter().map(|[from, to]| match serves(to.0) && suspicion(from.1) > suspicion(to.1) {
            true => from,
            false => to,
        });
        goes.filter(|(_, owner)| *owner == node).map(|(target, _)| *target).collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::event::{Event, Reply};
    use crate::state_tests::Bench;
    use firefly_types::TargetId;

    #[test]
    fn of_two_servers_that_lost_each_other_the_one_with_more_trouble_stands_aside() {
        let mut bench = Bench::running();
        let tables = bench.state.tables();
        let node = |target: TargetId| tables.owners[&target].0.0;
        // Who is asked to go, as each node hears it, if these report that they cannot reach their successors.
        let mut judged = |stalled: &[TargetId]| {
            let mut aside = Vec::new();
            for _ in 0..2 {
                aside.clear();
                for id in [3, 4, 5] {
                    let mut beat = bench.heartbeat(id, 1);
                    for (target, status) in &mut beat.targets {
                        let (_, chain) = tables.owners[target];
                        let next = tables.chains[&chain].chain.members[1].target;
                        status.stalled_by = stalled.contains(target).then_some(next);
                    }
                    match bench.step(Event::Heartbeat(beat)).reply {
                        Ok(Reply::Lease { aside: more, .. }) => aside.extend(more),
                        other => panic!("{other:?}"),
                    }
                }
            }
            aside
        };
        assert_eq!(judged(&[]), []);
        let pairs: Vec<[TargetId; 2]> =
            tables.chains.values().map(|e| [e.chain.members[0].target, e.chain.members[1].target]).collect();
        for [head, tail] in &pairs {
            assert_eq!(judged(&[*head]), [*tail], "one path is broken: the head stays");
        }
        // A head that reaches nobody, though others reach them.
        let lonely = pairs.iter().find(|[head, tail]| {
            pairs.iter().any(|[h, t]| node(*h) == node(*head) && node(*t) != node(*tail))
        });
        let lonely = node(lonely.expect("a node leads chains to both others")[0]);
        let heads: Vec<TargetId> =
            pairs.iter().map(|[head, _]| *head).filter(|h| node(*h) == lonely).collect();
        assert_eq!(judged(&heads), heads);
    }
}
