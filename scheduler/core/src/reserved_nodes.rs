//! Nodes that are reserved for a team: a maintenance window that closes its nodes only to the jobs of others.

use crate::event::Maintenance;
use crate::job::{EndCause, Job, Stage};
use crate::refusal::Refusal;
use crate::spec::JobSpec;
use crate::state::{Core, Out, reached};
use crate::time::Now;
use firefly_types::{JobId, NodeId};
use std::collections::BTreeSet;

impl Maintenance {
    /// Whether the job may run on the window's nodes.
    pub(crate) fn admits(&self, job: &Job) -> bool {
        !self.team.is_empty() && self.team == job.team
    }
}

impl Core {
    /// The current and future reservations of a team.
    pub(crate) fn reservations_of<'a>(&'a self, team: &'a str) -> impl Iterator<Item = &'a Maintenance> {
        self.windows.values().filter(move |window| !team.is_empty() && window.team == team)
    }

    /// Refuses a reservation whose nodes nobody could use.
    pub(crate) fn check_new_reservation(&self, new: &Maintenance) -> Result<(), Refusal> {
        let refuse = |why| Err(Refusal::Invalid(format!("cannot reserve nodes for {:?}: {why}", new.team)));
        if !self.policy.teams.contains_key(&new.team) {
            return refuse("the policy has no such team; add it to [scheduler.policy.teams]".into());
        }
        let conflicts = |old: &&Maintenance| {
            let is_other_team = !old.team.is_empty() && old.team != new.team;
            let overlaps = old.from_unix_ms < new.until_unix_ms && new.from_unix_ms < old.until_unix_ms;
            old.id != new.id && is_other_team && overlaps && !old.nodes.is_disjoint(&new.nodes)
        };
        self.windows.values().find(conflicts).map_or(Ok(()), |Maintenance { id, team, .. }| {
            refuse(format!("window {id} reserves some of them for {team} at that time; choose other nodes"))
        })
    }

    /// Refuses a job that could never run in the reservation that it names.
    pub(crate) fn check_reservation(&self, spec: &JobSpec) -> Result<(), Refusal> {
        let name = &spec.reservation;
        let reserved = BTreeSet::from_iter(self.reservations_of(name).flat_map(|window| &window.nodes));
        let usable = || {
            let nodes = self.large_nodes(spec).filter(|node| reserved.contains(&node.record.id));
            nodes.filter(|node| spec.wants(node)).count()
        };
        let what = if name.is_empty() {
            return Ok(());
        } else if reserved.is_empty() {
            format!("no reservation {name:?}: `ff node maintenance ls` lists the reservations by team")
        } else if self.policy.team_of(&spec.user) != name {
            format!("cannot use the reservation {name:?}: {} is not a member of that team", spec.user)
        } else if usable() < spec.nodes as usize {
            format!("the reservation {name:?} has too few suitable nodes in the job's group: request less")
        } else {
            return Ok(());
        };
        Err(Refusal::Invalid(what))
    }

    /// The nodes outside a team's current reservations. `None`: it has none.
    pub(crate) fn nodes_not_reserved_for(&self, team: &str, now: Now) -> Option<BTreeSet<NodeId>> {
        let open = self.reservations_of(team).filter(|window| window.from_unix_ms <= now.unix_ms);
        let inside = BTreeSet::from_iter(open.flat_map(|window| &window.nodes));
        (!inside.is_empty())
            .then(|| self.nodes.keys().filter(|node| !inside.contains(node)).copied().collect())
    }

    /// Suspends the jobs of others on the nodes of a reservation that has begun. Those that cannot save finish first.
    pub(crate) fn begin_reservation(&mut self, window: &Maintenance, now: Now, out: &mut Out) {
        reached!(self, "reservations for teams");
        let nodes = window.nodes.iter().filter_map(|node| self.nodes.get(node));
        for id in BTreeSet::<JobId>::from_iter(nodes.flat_map(|node| node.jobs())) {
            let Some(job) = self.jobs.get(&id).filter(|job| job.spec.suspendable && !window.admits(job))
            else {
                continue;
            };
            let reason = format!("its nodes are reserved for the team {}", window.team);
            match job.attempt().map(|attempt| attempt.stage) {
                Some(Stage::Preparing) => {
                    self.begin_end(self.main_role(id), EndCause::Suspended, reason, now, out);
                }
                _ => self.suspend(id, reason, false, now, out),
            }
        }
    }
}
