//! Changes of the replication factor. The factor is stored at once, and a worker adds or removes replicas.

use crate::config::MgmtdSettings;
use crate::event::{Role, Write};
use crate::moves::{Cause, Move};
use crate::planner::Planner;
use crate::state::{ChainEntry, ManagerState, Tables, Work};
use crate::workers::ManagerWorker;
use firefly_control::{Activity, Status, Worker};
use firefly_types::{ChainId, ErrorKind, TargetId, WireError};
use fs3_core::chain::PublicState;
use fs3_core::placement::MAX_REPLICAS;

impl Tables {
    /// As [`ManagerState::min_write_replicas`].
    pub fn min_write_replicas(&self, settings: &MgmtdSettings) -> u32 {
        self.tasks.min_write_replicas(self.replication, settings)
    }

    /// Why the replication factor cannot become `wanted`.
    pub(crate) fn check_replication(&self, wanted: u32) -> Result<(), String> {
        let disks = self.nodes.values().filter(|node| node.role == Role::Storage && !node.draining).count();
        let replicated = self.chains.values().filter(|entry| entry.coding.is_none()).count();
        let targets = replicated * wanted as usize + (self.chains.len() - replicated);
        let why = if !(1..=disks.min(MAX_REPLICAS)).contains(&(wanted as usize)) {
            format!("the cluster has {disks} disks; choose 1 to {}", disks.min(MAX_REPLICAS))
        } else if wanted > self.replication && targets as u64 >= crate::MAX_TARGETS {
            format!(
                "that needs {targets} targets, and the limit is {}; choose a lower factor",
                crate::MAX_TARGETS
            )
        } else {
            return Ok(());
        };
        Err(format!("cannot change the replication factor to {wanted}: {why}"))
    }
}

impl crate::Tasks {
    /// The replicas that every chain has had, while the factor is `replication`.
    pub(crate) fn complete_replication(&self, replication: u32) -> u32 {
        if self.raised_from == 0 { replication } else { self.raised_from }
    }

    fn min_write_replicas(&self, replication: u32, settings: &MgmtdSettings) -> u32 {
        settings.min_write_replicas.unwrap_or(2).min(self.complete_replication(replication))
    }

    /// Records that the factor has changed from `old` to `new`.
    pub(crate) fn change_replication(&mut self, old: u32, new: u32) {
        self.raises_replication = false;
        let complete = self.complete_replication(old);
        self.raised_from = if new > complete { complete } else { 0 };
    }
}

impl ManagerState {
    /// Serving replicas that a write needs. A higher replication factor raises it only once all chains have the replicas.
    pub fn min_write_replicas(&self) -> u32 {
        self.tasks.min_write_replicas(self.replication, &self.settings)
    }

    /// The operator's command.
    pub(crate) fn set_replication(&mut self, wanted: u32, work: &mut Work) -> Result<String, WireError> {
        self.tables()
            .check_replication(wanted)
            .map_err(|why| WireError::new(ErrorKind::InvalidArgument, why))?;
        let hosts = Planner::new(self).hosts();
        if wanted > self.replication && (2..wanted as usize).contains(&hosts) {
            let why = format!(
                "cannot change the replication factor to {wanted}: the cluster has {hosts} hosts; add hosts, or choose at most {hosts}"
            );
            return Err(WireError::new(ErrorKind::InvalidArgument, why));
        }
        self.tasks.change_replication(self.replication, wanted);
        self.replication = wanted;
        self.unchecked_standbys.extend(self.chains.keys());
        work.writes.extend([Write::Cluster, Write::Tasks]);
        work.publishes = true;
        work.note(format!("the replication factor is now {wanted}"));
        Ok(format!("the replication factor is {wanted}; `ff fs workers` shows the progress"))
    }

    /// Replicated chains that serve, and have too few or too many members.
    fn mismatched_chains(&self) -> impl Iterator<Item = (ChainId, &ChainEntry)> {
        let is_mismatched = |entry: &ChainEntry| {
            let members = entry.chain.members.len() - usize::from(entry.moving.is_some());
            entry.coding.is_none() && !entry.is_down() && members != self.replication as usize
        };
        self.chains.iter().filter(move |(_, entry)| is_mismatched(entry)).map(|(id, entry)| (*id, entry))
    }

    /// One member of each chain that lacks replicas.
    pub(crate) fn short_chains(&self) -> impl Iterator<Item = TargetId> {
        let entries = self.mismatched_chains().map(|(_, entry)| entry);
        let short = entries.filter(|entry| entry.chain.members.len() < self.replication as usize);
        short.filter_map(|entry| entry.preferred.first().copied())
    }

    /// Asks the least useful of a chain's serving replicas to stop. That is a move whose new target is already there.
    fn retire_surplus(&mut self, id: ChainId, planner: &mut Planner, work: &mut Work) {
        let Some(entry) = self.chains.get_mut(&id) else { return };
        let rank = |target: &TargetId| {
            let replica = *planner.replicas.get(target)?;
            let disk = &planner.disks[replica.disk];
            Some((!disk.is_usable, planner.sharing_on(replica, replica.disk), disk.density(0).to_bits()))
        };
        let mut serving: Vec<TargetId> = entry.chain.in_state(PublicState::Serving).collect();
        serving.sort_by_key(rank);
        // Members that do not serve are removed first, by `trim_chains`.
        if let [to, .., from] = serving[..]
            && serving.len() == entry.chain.members.len()
        {
            entry.moving = Some(Move { to, from, cause: Cause::Drain, retiring: false });
            self.moving.insert(id);
            planner.record_removal(from);
            work.writes.insert(Write::Chain(id));
            work.publishes = true;
        }
    }
}

pub(crate) struct Replicate;

impl Worker<ManagerState> for Replicate {
    fn name(&self) -> &'static str {
        "replicate"
    }

    fn throttle(&self, state: &ManagerState) -> String {
        state.intake_throttle()
    }

    fn status(&self, state: &ManagerState) -> Status {
        let (total, factor) = (state.mismatched_chains().count() as u64, state.replication);
        if total == 0 && state.tasks.raised_from == 0 {
            return Status::idle(format!("every chain has {factor} replicas"));
        }
        let planner = Planner::new(state);
        match state.short_chains().find_map(|member| planner.addition(member).err()) {
            Some(detail) => Status { activity: Activity::Blocked, done: 0, total, detail },
            None => {
                let detail = format!("{total} chains are waiting to get {factor} replicas");
                Status { activity: Activity::Working, done: 0, total, detail }
            }
        }
    }
}

impl ManagerWorker for Replicate {
    fn work(&self, state: &mut ManagerState, planner: &mut Planner, work: &mut Work) {
        let factor = state.replication as usize;
        let idle = state.mismatched_chains().filter(|(_, entry)| entry.moving.is_none());
        let chains: Vec<_> =
            idle.map(|(id, entry)| (id, entry.preferred[0], entry.chain.members.len())).collect();
        for (id, member, members) in chains {
            if members > factor {
                state.retire_surplus(id, planner, work);
            } else if let Ok(node) = planner.addition(member)
                && state.has_intake(planner, node)
            {
                state.add_replica(planner, member, node, work);
            }
        }
        if state.tasks.raised_from == 0 {
            return;
        }
        let replicas = |entry: &ChainEntry| {
            let stays = |target: &TargetId| entry.moving.is_none_or(|moving| moving.from != *target);
            entry.chain.in_state(PublicState::Serving).filter(stays).count()
        };
        let replicated = state.chains.values().filter(|entry| entry.coding.is_none());
        let reached = replicated.map(replicas).fold(factor, usize::min) as u32;
        // Step by step, so that writes need a second replica before the third one is complete.
        if reached > state.tasks.raised_from {
            state.tasks.raised_from = if reached == state.replication { 0 } else { reached };
            work.writes.insert(Write::Tasks);
            work.publishes = true;
        }
    }
}
