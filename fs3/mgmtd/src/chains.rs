//! Chains as they follow from what is known about targets.

use crate::event::{TargetStatus, Write};
use crate::progress::Defect;
use crate::state::{ManagerState, Work};
use firefly_types::{ChainId, TargetId};
use fs3_core::chain::{Chain, PublicState, Report, next_chain, start_chain};

/// A chain waits this many times longer for a replica whose server is opening its targets. Only that replica could show
/// that the first one to return has lost recent writes.
const OPENING_WAIT_FACTOR: u32 = 8;

impl ManagerState {
    pub(crate) fn advance_chains(&mut self, work: &mut Work) {
        for id in std::mem::take(&mut self.dirty) {
            let Some(entry) = self.chains.get(&id) else { continue };
            let chain = &entry.chain;
            let next = if chain.is_new() {
                let all_up = chain.members.iter().all(|m| self.is_up(m.target));
                if !all_up && self.now < self.bootstraps_until {
                    // Looked at again with the next tick.
                    work.later.insert(id);
                    continue;
                }
                let next = start_chain(chain, |t| self.report(t));
                if next.is_none() {
                    work.later.insert(id);
                }
                next
            } else if self.waits_for_reunion(id) {
                work.later.insert(id);
                continue;
            } else {
                next_chain(&self.chains[&id].chain, |t| self.report(t))
            };
            let Some(mut next) = next else { continue };
            if self.chains[&id].is_down() {
                self.compare_peers(&mut next, work);
                // A target that was left out as outdated can be resynced now.
                work.later.insert(id);
            }
            let entry = self.chains.get_mut(&id).filter(|entry| entry.is_doubtful);
            if let Some(entry) = entry.filter(|_| next.in_state(PublicState::Serving).next().is_some()) {
                (entry.is_doubtful, entry.backup_next_target) = (false, 0);
                next = next.led_by_one();
                // After a restore, nothing proves that the others hold every acknowledged write.
                let leader = next.complete().next();
                entry.replicas.progress.retain(|target, _| Some(*target) == leader);
            }
            self.adopt(next, work);
        }
        self.dirty.append(&mut work.later);
    }

    /// Nobody serves the chain, and of those who served last some have come back and others may be
    /// about to: together they go on without copying anything.
    fn waits_for_reunion(&mut self, id: ChainId) -> bool {
        let complete: Vec<TargetId> = self.chains[&id].chain.in_state(PublicState::LastSrv).collect();
        let back = complete.iter().filter(|t| self.is_up(**t)).count();
        if back == 0 || back == complete.len() {
            self.reunions.remove(&id);
            return false;
        }
        let since = *self.reunions.entry(id).or_insert(self.now);
        let factor = if complete.iter().any(|t| self.is_opening(*t)) { OPENING_WAIT_FACTOR } else { 1 };
        let limit = match back == 1 && self.awaits_witness(id, &complete) {
            true => crate::config::ms(self.timing.rebuild_after_ms),
            false => crate::config::ms(self.timing.replica_wait_ms) * factor,
        };
        let waits = self.now.since(since) < limit;
        if !waits {
            self.reunions.remove(&id);
        }
        waits
    }

    /// Whether a replica that is back alone waits long for a second one of `last`, which served last. Only a comparison shows
    /// that its disk has lost the final writes before the outage, and it could acknowledge no writes alone.
    fn awaits_witness(&self, id: ChainId, last: &[TargetId]) -> bool {
        // With two replicas, the loss of one machine would block reads. After a recovery, the others are known to be gone.
        last.len().min(self.replication as usize) > 2
            && self.write_quorum(id) > 1
            && !self.chains[&id].is_doubtful
            && last.iter().any(|target| self.current_status(*target).is_none())
    }

    /// Whether the target's server sends heartbeats, but has not reported the target since it started.
    fn is_opening(&self, target: TargetId) -> bool {
        let contact = self.owners.get(&target).and_then(|(owner, _)| self.contacts.get(owner));
        contact.is_some_and(|contact| {
            let is_running =
                contact.has_heartbeat && self.now.since(contact.heard) <= self.timing.dead_after();
            is_running && !contact.targets.contains_key(&target)
        })
    }

    pub(crate) fn is_up(&self, target: TargetId) -> bool {
        self.report(target).local != Report::SILENT.local
    }

    /// The target's last report, if it comes from the running process that the table names.
    pub(crate) fn current_status(&self, target: TargetId) -> Option<&TargetStatus> {
        let (owner, _) = self.owners.get(&target)?;
        let (node, contact) = (self.nodes.get(owner)?, self.contacts.get(owner)?);
        contact.targets.get(&target).filter(|_| node.alive && node.incarnation == contact.incarnation)
    }

    pub(crate) fn state_of(&self, target: TargetId) -> Option<PublicState> {
        self.chain(self.owners.get(&target)?.1)?.state_of(target)
    }

    /// The defect of a target that its chain counts as complete. Other targets are resynced anyway.
    pub(crate) fn disqualification(&self, target: TargetId) -> Option<Defect> {
        let is_complete = matches!(self.state_of(target), Some(PublicState::Serving | PublicState::LastSrv));
        self.defect(target).filter(|_| is_complete)
    }

    /// What counts as known about a target now.
    pub(crate) fn report(&self, target: TargetId) -> Report {
        let is_locked_out = || self.owners.get(&target).is_some_and(|(node, _)| self.is_locked_out(*node));
        let status = self.current_status(target).filter(|_| {
            self.disqualification(target).is_none() && !is_locked_out() && !self.is_excluded(target)
        });
        status.map_or(Report::SILENT, |status| Report { local: status.local, synced_at: status.synced_at })
    }

    pub(crate) fn adopt(&mut self, next: Chain, work: &mut Work) {
        debug_assert_eq!(next.check(), Ok(()));
        let id = next.id;
        let Some(entry) = self.chains.get_mut(&id) else { return };
        for target in entry.chain.in_state(PublicState::Serving) {
            if next.state_of(target) != Some(PublicState::Serving)
                && let Some((owner, _)) = self.owners.get(&target)
            {
                work.fenced.insert(*owner);
            }
        }
        // They spoke of other neighbours.
        next.members.iter().for_each(|member| _ = self.stalls.remove(&member.target));
        work.note(format!("{id} {} -> {}", show(&entry.chain), show(&next)));
        for member in &next.members {
            if entry.is_out(member.state) {
                self.out_since.entry(member.target).or_insert(self.now);
            } else {
                self.out_since.remove(&member.target);
            }
        }
        entry.track_replicas(&next);
        self.unchecked_standbys.push(id);
        entry.chain = next;
        let serving: Vec<TargetId> = entry.chain.in_state(PublicState::Serving).collect();
        if !serving.is_empty() {
            self.down_since.remove(&id);
        }
        serving.into_iter().for_each(|target| self.record_progress(target, work));
        work.writes.insert(Write::Chain(id));
        work.publishes = true;
    }
}

fn show(chain: &Chain) -> String {
    let member = |m: &fs3_core::chain::Member| format!("{} {:?}", m.target, m.state).to_lowercase();
    let members: Vec<_> = chain.members.iter().map(member).collect();
    format!("{}: {}", chain.version, members.join(", "))
}
