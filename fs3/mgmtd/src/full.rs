//! Full disks: whether a chain goes on without the copy that has no room for a write.
//!
//! Nobody is taken out here. The target is told with its lease that it may give way; it stops serving,
//! reports itself offline with the reason, and the chain goes on as after any failure. The word is not
//! durable and need not be: it follows from what is known now, and is given again with the next heartbeat.

use crate::event::TargetStatus;
use crate::state::{ManagerState, Plant};
use firefly_types::{Nanos, NodeId, TargetId};
use fs3_core::chain::PublicState;
use std::collections::BTreeMap;

/// A copy has room if this part of its capacity is free beyond what the full one has left. Copies hold the
/// same, so equal disks are full together, and then nothing is won by having fewer of them.
const ROOM: u64 = 16;

/// Notes since when the targets of a node are full.
pub(crate) fn note_full(
    since: &mut BTreeMap<TargetId, Nanos>,
    targets: &BTreeMap<TargetId, TargetStatus>,
    now: Nanos,
) {
    for (target, status) in targets {
        match status.is_full {
            true => _ = since.entry(*target).or_insert(now),
            false => _ = since.remove(target),
        }
    }
}

impl ManagerState {
    /// What a node's full targets are to do: give way, or stay and refuse writes. Not said yet of a
    /// target whose fellows have not been heard since it was full: they may be as full.
    pub(crate) fn judge_full(&self, node: NodeId) -> Vec<(TargetId, bool)> {
        let Some(contact) = self.contacts.get(&node) else { return Vec::new() };
        let full = contact.targets.iter().filter(|(_, status)| status.is_full);
        full.filter_map(|(target, status)| Some((*target, self.gives_way(*target, status)?))).collect()
    }

    fn gives_way(&self, target: TargetId, status: &TargetStatus) -> Option<bool> {
        let since = *self.full_since.get(&target)?;
        let (_, chain) = self.owners.get(&target)?;
        let serving: Vec<TargetId> = self.chain(*chain)?.in_state(PublicState::Serving).collect();
        if !serving.contains(&target) || self.plant.is(Plant::KeepFull) {
            return Some(false);
        }
        let left = status.capacity_bytes.saturating_sub(status.used_bytes);
        let mut with_room = 0;
        for other in serving.into_iter().filter(|t| *t != target) {
            let (owner, _) = self.owners.get(&other)?;
            // Its node has not spoken of it since this manager began: that is no answer.
            let other = self.target_status(other)?;
            if other.is_full {
                continue;
            }
            if self.contacts.get(owner).is_none_or(|contact| contact.heard < since) {
                return None;
            }
            let free = other.capacity_bytes.saturating_sub(other.used_bytes);
            with_room += u32::from(free > left.saturating_add(other.capacity_bytes / ROOM));
        }
        Some(with_room >= self.min_write_replicas().max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::{Event, Reply};
    use crate::state_tests::Bench;
    use crate::{MgmtdSettings, bootstrap};
    use firefly_types::ChainId;
    use fs3_core::chain::LocalState;
    use std::time::Duration;

    /// Three nodes, each in four of six chains of two, that need so many copies for writes.
    fn bench(min_write_replicas: u32) -> Bench {
        let mut settings = MgmtdSettings::new(vec![NodeId(3), NodeId(4), NodeId(5)]);
        settings.min_write_replicas = Some(min_write_replicas);
        let tables = bootstrap::first_tables(&settings).unwrap();
        let now = Nanos(1);
        let mut bench = Bench { state: ManagerState::new(settings.clone(), tables, now), settings, now };
        [3, 4, 5].iter().for_each(|node| _ = bench.beat(*node, 1));
        bench
    }

    /// The node's targets have used so much of 1000, and are full or not. What it is told of the one in
    /// chain 1, which lies on n3 and n4.
    fn says(bench: &mut Bench, node: u32, used_bytes: u64, is_full: bool) -> Option<bool> {
        bench.now = bench.now.after(Duration::from_millis(1));
        let mut beat = bench.heartbeat(node, 1);
        for status in beat.targets.values_mut() {
            (status.used_bytes, status.capacity_bytes, status.is_full) = (used_bytes, 1000, is_full);
        }
        let Reply::Lease { full, .. } = bench.step(Event::Heartbeat(beat)).reply.unwrap() else { panic!() };
        let in_first = |t: &TargetId| bench.state.owners[t].1 == ChainId(1);
        full.into_iter().find(|(t, _)| in_first(t)).map(|(_, gives_way)| gives_way)
    }

    #[test]
    fn a_full_copy_gives_way_if_enough_others_have_room() {
        let mut cluster = bench(1);
        says(&mut cluster, 4, 500, false);
        assert_eq!(says(&mut cluster, 3, 990, true), None, "n4 may have filled up as well");
        says(&mut cluster, 4, 500, false);
        assert_eq!(says(&mut cluster, 3, 990, true), Some(true));
        assert_eq!(says(&mut cluster, 3, 990, false), None, "it has room again");
        // It does as it was told, and says so: the chain goes on without it.
        let mut beat = cluster.heartbeat(3, 1);
        beat.targets.values_mut().for_each(|status| status.local = LocalState::Offline);
        cluster.step(Event::Heartbeat(beat)).reply.unwrap();
        assert_eq!(cluster.states(1), [PublicState::Serving, PublicState::Offline]);
        assert_eq!(says(&mut cluster, 4, 999, true), Some(false), "the last one stays");
    }

    #[test]
    fn a_new_manager_waits_for_the_other_copies_before_it_says_that_one_stays() {
        let mut cluster = bench(1);
        cluster.state = ManagerState::new(cluster.settings.clone(), cluster.state.tables(), cluster.now);
        assert_eq!(says(&mut cluster, 3, 990, true), None);
        says(&mut cluster, 4, 500, false);
        assert_eq!(says(&mut cluster, 3, 990, true), Some(true));
    }

    #[test]
    fn copies_that_are_full_together_all_stay() {
        let mut cluster = bench(1);
        says(&mut cluster, 3, 990, true);
        assert_eq!(says(&mut cluster, 4, 980, true), Some(false));
        assert_eq!(says(&mut cluster, 3, 990, true), Some(false));
        // Nearly full is no better.
        says(&mut cluster, 4, 950, false);
        assert_eq!(says(&mut cluster, 3, 990, true), Some(false));
        let mut cluster = bench(2);
        says(&mut cluster, 3, 990, true);
        says(&mut cluster, 4, 10, false);
        assert_eq!(says(&mut cluster, 3, 990, true), Some(false), "writes need both");
    }
}
