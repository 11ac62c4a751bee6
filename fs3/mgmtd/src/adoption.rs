//! Targets that servers hold and the manager does not know, because it was restored from an older backup.
//!
//! A target that has served has a label that names its chain. The manager adopts it without a command in two cases: its
//! chain is unknown, or it is newer than the backup and its chain has not restarted since the restore. An
//! adopted target is an additional member. Surplus members are removed once enough others serve.

use crate::coding::Coding;
use crate::event::{UnknownTarget, Write};
use crate::state::{ChainEntry, ManagerState, Work};
use firefly_types::{ChainId, ChainVersion, ErrorKind, NodeId, TargetId, WireError};
use fs3_core::chain::{Chain, Member, PublicState, add_member, remove_member};

impl ChainEntry {
    /// Whether an unknown target may hold writes that the members lack. One that is older than the backup had left the
    /// chain by then: it is a leftover on a disk that came back, and must never replace a member.
    fn may_have_lost(&self, target: TargetId) -> bool {
        self.is_doubtful && target.0 >= self.backup_next_target
    }
}

impl ManagerState {
    /// All unknown targets of running servers.
    pub fn unknown_targets(&self) -> impl Iterator<Item = (NodeId, UnknownTarget)> + '_ {
        let alive = self.contacts.iter().filter(|(id, _)| self.nodes.get(id).is_some_and(|node| node.alive));
        let reported = alive.flat_map(|(id, contact)| contact.unknown.iter().map(|found| (*id, *found)));
        reported.filter(|(node, found)| self.is_unknown(*node, found.target))
    }

    /// The server's report may be older than the current table.
    fn is_unknown(&self, node: NodeId, target: TargetId) -> bool {
        self.owners.get(&target).is_none_or(|(owner, _)| *owner != node)
            && self.graves.get(&target).is_none_or(|(owner, _)| *owner != node)
    }

    /// Adopts the node's unknown targets that need no decision by an operator.
    pub(crate) fn adopt_reported(&mut self, node: NodeId, work: &mut Work) {
        let reported = self.contacts.get(&node).map(|contact| contact.unknown.clone()).unwrap_or_default();
        for found in reported {
            let is_undisputed =
                |id| self.chains.get(&id).is_none_or(|entry| entry.may_have_lost(found.target));
            if self.is_unknown(node, found.target) && found.chain.is_some_and(is_undisputed) {
                // A target that cannot be adopted stays in the report.
                let _ = self.add_unknown(node, found, work);
            }
        }
    }

    /// The operator's command.
    pub(crate) fn adopt_target(&mut self, target: TargetId, work: &mut Work) -> Result<String, WireError> {
        let refusal = |kind, why: &str| WireError::new(kind, format!("cannot adopt {target}: {why}"));
        let found = self.unknown_targets().find(|(_, found)| found.target == target);
        let (node, found) = found.ok_or_else(|| {
            refusal(
                ErrorKind::NotFound,
                "no server reports it as unknown; `ff status` lists the unknown targets",
            )
        })?;
        let id = self.add_unknown(node, found, work).map_err(|why| refusal(ErrorKind::Conflict, &why))?;
        Ok(format!(
            "{target} on {node} is a member of chain {id}; `ff fs chain promote {id}` restarts the chain"
        ))
    }

    fn add_unknown(
        &mut self,
        node: NodeId,
        found: UnknownTarget,
        work: &mut Work,
    ) -> Result<ChainId, String> {
        let UnknownTarget { target, chain, coding } = found;
        let id = chain.ok_or("it has no label that names its chain")?;
        if self.owners.contains_key(&target) || self.graves.contains_key(&target) {
            return Err(format!("another server has a target with that id; remove its directory on {node}"));
        }
        if self.owners.len() as u64 >= crate::MAX_TARGETS {
            return Err(format!("the cluster is limited to {} targets", crate::MAX_TARGETS));
        }
        let next = match self.chains.get_mut(&id) {
            Some(entry) if entry.coding.map(|known| (known.group, known.scheme)) != coding => {
                return Err(format!("chain {id} now has another erasure-coding group or scheme"));
            }
            Some(entry) => {
                let next = add_member(&entry.chain, target).filter(|_| entry.is_down());
                let mut next = next.ok_or(format!(
                    "chain {id} serves without it; run `ff fs fsck`, then remove the target's directory on {node}"
                ))?;
                if entry.may_have_lost(target) {
                    // It has served since the backup, so it is as good a candidate as those that served before.
                    next.members.pop();
                    // Newest first: the successor of an erasure-coding target begins empty, so their watermarks
                    // cannot be compared, and the order decides.
                    let is_newer = |m: &&Member| m.state == PublicState::LastSrv && m.target > target;
                    let place = next.members.iter().take_while(is_newer).count();
                    next.members.insert(place, Member { target, state: PublicState::LastSrv });
                }
                // The backup does not say whether the target's rebuild had finished.
                entry.coding.iter_mut().for_each(|coding| coding.refilling = true);
                entry.preferred.push(target);
                next
            }
            None => {
                let coding = coding.map(|(group, scheme)| Coding { group, scheme, refilling: true });
                // The other replicas of a chain that was added after the backup are adopted as they are reported.
                let entry =
                    ChainEntry { is_doubtful: coding.is_none(), ..ChainEntry::new(id, vec![target], coding) };
                self.chains.insert(id, entry);
                // A restore raises the routing version past every chain version that was published before.
                Chain { version: ChainVersion(self.routing_version.0 + 1), ..Chain::new(id, &[target]) }
            }
        };
        self.owners.insert(target, (node, id));
        self.next_target = self.next_target.max(target.0.saturating_add(1));
        work.writes.insert(Write::Counters);
        work.note(format!("{id}: adopted the unknown target {target} on {node}"));
        self.adopt(next, work);
        self.dirty.insert(id);
        Ok(id)
    }

    /// Removes one surplus member from each chain that has more than it needs.
    pub(crate) fn trim_chains(&mut self, work: &mut Work) {
        let has_surplus = |(id, entry): &(&ChainId, &ChainEntry)| {
            entry.moving.is_none() && entry.chain.members.len() > self.copies(**id)
        };
        for id in self.chains.iter().filter(has_surplus).map(|(id, _)| *id).collect::<Vec<_>>() {
            let chain = &self.chains[&id].chain;
            let node_of = |target: TargetId| self.owners.get(&target).map(|(node, _)| *node);
            let serving: Vec<_> = chain.in_state(PublicState::Serving).map(node_of).collect();
            let is_surplus =
                |t: &TargetId| serving.len() >= self.copies(id) || serving.contains(&node_of(*t));
            let surplus = chain.members.iter().rev().map(|member| member.target).filter(is_surplus);
            let Some((target, next)) = surplus.filter_map(|t| Some((t, remove_member(chain, t)?))).next()
            else {
                continue;
            };
            if let Some(entry) = self.chains.get_mut(&id) {
                entry.preferred.retain(|t| *t != target);
            }
            self.bury(target, work);
            self.adopt(next, work);
            self.dirty.insert(id);
        }
    }
}
