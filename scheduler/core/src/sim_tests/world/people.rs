//! What users and operators do.

use super::policies::{MAX_TIME_LIMIT_MS, policy, team_policy};
use super::{Check, GPUS, NODES, SLOTS, World};
use crate::*;
use firefly_types::{AttemptEpoch, JobId, NodeId};
use rand::RngExt;

const USERS: [&str; 3] = ["ann", "bob", "eve"];

impl World {
    pub(super) fn submit(&mut self) -> Check {
        let whole = self.rng.random_bool(0.5);
        let nodes = if whole && !self.calm() { self.rng.random_range(1..=NODES) } else { 1 };
        let elastic = whole && (self.calm() || self.rng.random_ratio(1, 3));
        let most_nodes =
            if elastic { self.rng.random_range(nodes..=if self.calm() { 3 } else { NODES + 2 }) } else { 0 };
        let suspendable = self.rng.random_bool(0.7);
        let limited = self.rng.random_bool(0.3);
        let array = if self.rng.random_ratio(1, 8) { self.rng.random_range(2..5) } else { 0 };
        let mut spec = JobSpec {
            name: "job".into(),
            command: vec!["true".into()],
            user: USERS[self.rng.random_range(0..USERS.len())].into(),
            nodes,
            most_nodes,
            ranks_per_node: self.rng.random_range(1..=SLOTS),
            gpus_per_node: self.rng.random_range(0..=GPUS),
            exclusive: whole,
            priority: self.rng.random_range(0..5),
            max_restarts: self.rng.random_range(0..3),
            suspendable,
            one_zone: self.rng.random_bool(0.3),
            time_limit_ms: if limited { self.rng.random_range(6_000..60_000) } else { 0 },
            progress_timeout_ms: if self.rng.random_ratio(1, 6) { 5_000 } else { 0 },
            array,
            array_parallel: array.min(2),
            ..JobSpec::default()
        };
        if spec.max_restarts == 1 && spec.priority % 2 == 1 && nodes < NODES {
            spec.container =
                Some(Box::new(crate::Container { digest: "sha256:0".into(), ..Default::default() }));
        }
        if self.rng.random_ratio(1, 6)
            && let Some(job) = self.pick_job()
        {
            let after = if self.rng.random_bool(0.5) { After::Success } else { After::End };
            let failure = after == After::End && job.0 % 4 == 0;
            let starts = after == After::End && job.0 % 4 == 1;
            let start_delay_ms = starts.then(|| self.rng.random_range(0..2) * 3_000);
            let corresponding = after == After::Success && job.0 % 2 == 0;
            spec.after =
                vec![Dependency { job, after, only: job.0 % 3 == 0, failure, start_delay_ms, corresponding }];
            if let Some(other) = self.pick_job().filter(|other| other.0 % 2 == 0) {
                spec.after.push(Dependency::on(other, After::Success));
                spec.any_dependency = self.rng.random_bool(0.5);
            }
        }
        spec.no_requeue = self.rng.random_ratio(1, 10);
        if self.variant % 5 == 3 && spec.suspendable && !spec.no_requeue {
            spec.on_hang = "restart".into();
        }
        spec.on_node_loss = ["", "fence", "wait"][spec.priority as usize % 3].into();
        if self.has_roles {
            self.vary(&mut spec);
        }
        // Some submits repeat an earlier key, as a client does that has seen no answer.
        let key = format!("k{}", self.rng.random_range(0..200));
        let is_limited = self.has_teams && self.policy.team_of(&spec.user) == "t";
        let next = JobId(self.core.next_job);
        // Most gangs could not get a single model.
        spec.hardware.is_mixed = self.has_teams;
        spec.roles.iter_mut().for_each(|role| role.hardware.is_mixed = self.has_teams);
        let answer = self.step(Event::Submit { spec, key: key.clone() }, true)?;
        let limit = self.core.job(next).map(|job| job.spec.time_limit_ms).filter(|_| is_limited);
        if limit.is_some_and(|ms| !(1..=MAX_TIME_LIMIT_MS).contains(&ms)) {
            return Err(format!("{next} exceeds the maximum time limit: {limit:?}"));
        }
        if let Some(Answer::Job(id)) = answer {
            let known = *self.keys.entry(key.clone()).or_insert(id);
            if known != id && self.core.job(known).is_some() {
                return Err(format!("{key} gave {known} and then {id}"));
            }
            self.keys.insert(key, id);
        }
        // Whether or not the answer came, what is durable exists.
        for job in self.core.jobs() {
            self.specs.entry(job.id).or_insert_with(|| JobSpec::clone(&job.spec));
        }
        Ok(())
    }

    /// Somebody does something with a job.
    pub(super) fn person(&mut self) -> Check {
        let Some(job) = self.pick_job().map(|job| self.core.main_role(job)) else { return Ok(()) };
        let reason = "because".to_owned();
        match self.rng.random_range(0..10) {
            8 => {
                let epoch = self.core.job(job).map_or(AttemptEpoch(0), Job::epoch);
                self.books.requeue_asked = Some(job);
                let answer = self.step(Event::Requeue { job, reason, hold: false }, true)?;
                self.books.requeue_asked = None;
                if answer == Some(Answer::Job(job)) {
                    self.books.requeue_promised.insert(job, epoch);
                }
            }
            9 => {
                let time_limit_ms = Some(self.rng.random_range(6_000..60_000));
                let update =
                    JobUpdate { time_limit_ms, is_privileged: job.0 % 2 == 0, ..JobUpdate::default() };
                self.step(Event::Update { job, update: Box::new(update) }, true)?;
            }
            0..2 => {
                if self.step(Event::Stop { job, reason }, true)? == Some(Answer::Job(job)) {
                    self.books.stop_promised.insert(job);
                }
            }
            2 => {
                if self.step(Event::Hold { job, reason }, true)? == Some(Answer::Job(job)) {
                    let epoch = self.core.job(job).map_or(AttemptEpoch(0), Job::epoch);
                    self.books.held.insert(job, epoch);
                }
            }
            3 => {
                if self.step(Event::Suspend { job, reason }, true)? == Some(Answer::Job(job)) {
                    self.see("suspensions by people");
                    let epoch = self.core.job(job).map_or(AttemptEpoch(0), Job::epoch);
                    self.books.held.insert(job, epoch);
                }
            }
            4..6 => {
                let held: Vec<JobId> = self.core.jobs().filter(|j| j.hold.is_some()).map(|j| j.id).collect();
                for job in held {
                    // Whether or not the answer comes: from here on it may start.
                    self.books.held.remove(&job);
                    self.step(Event::Resume { job }, true)?;
                }
            }
            6 => {
                let priority = self.rng.random_range(0..4);
                self.step(Event::SetPriority { job, priority }, true)?;
            }
            _ => {
                let rank = self.rng.random_range(-3..3);
                self.step(Event::SetUserRank { job, rank }, true)?;
            }
        }
        Ok(())
    }

    /// Somebody does something with the site.
    pub(super) fn operator(&mut self, id: NodeId) -> Check {
        match self.rng.random_range(0..10) {
            0..3 => {
                let cordon = self.rng.random_bool(0.3);
                self.step(Event::Cordon { node: id, cordon, reason: "test".into() }, true)?;
            }
            3..7 => {
                const FAULTS: [Fault; 4] = [Fault::Gpu, Fault::Network, Fault::Storage, Fault::Host];
                let fault = FAULTS[self.rng.random_range(0..FAULTS.len())];
                let critical = self.rng.random_bool(0.4);
                let evidence = "Xid 79".to_owned();
                self.see("faults of nodes");
                self.step(Event::Health { node: id, fault, critical, evidence }, true)?;
            }
            7 => {
                let from = self.now.unix_ms + self.rng.random_range(0..8_000);
                self.windows += 1;
                let window = Maintenance {
                    team: if self.has_teams && !self.windows.is_multiple_of(4) { "t" } else { "" }.into(),
                    id: self.windows % 3,
                    nodes: [id, NodeId(1 + id.0 % NODES)].into(),
                    from_unix_ms: from,
                    until_unix_ms: from + 6_000,
                    reason: "fans".into(),
                };
                if self.core.node(id).is_some() {
                    self.step(Event::Maintain(window), true)?;
                }
            }
            8 => {
                let known = self.windows % 3;
                self.step(Event::CancelMaintenance { id: known }, true)?;
                if self.step(Event::RemoveNode { node: id }, true)? == Some(Answer::Node(id)) {
                    self.see("removed nodes");
                }
            }
            _ => {
                self.variant = self.rng.random_range(0..1_000);
                self.see("changed policies");
                let policy = if self.has_teams { team_policy(self.variant) } else { policy(self.variant) };
                self.step(Event::Configure(Box::new(policy)), true)?;
            }
        }
        Ok(())
    }
}
