//! Jobs with roles, gangs that share nodes and shares of GPUs, in the worlds that have them.

use super::{Check, GPUS, SLOTS, World};
use crate::*;
use firefly_types::JobId;
use rand::RngExt;
use std::collections::BTreeSet;

impl World {
    /// Lets a job share its nodes or a GPU, and gives it roles.
    pub(super) fn vary(&mut self, spec: &mut JobSpec) {
        if self.rng.random_bool(0.6) {
            (spec.exclusive, spec.is_shared) = (false, true);
            if self.rng.random_ratio(1, 3) {
                (spec.gpus_per_node, spec.gpu_share) = (0, self.rng.random_range(2..8) * 100);
            }
        }
        if self.rng.random_bool(0.6) {
            return;
        }
        // Small enough to fit the three nodes of one zone, in most cases.
        (spec.nodes, spec.most_nodes, spec.array, spec.array_parallel) = (1, 0, 0, 0);
        spec.role = Some(Role { name: "trainer".into(), ..Role::default() });
        for name in ["rollout", "reward"].into_iter().take(self.rng.random_range(1..=2)) {
            let gpus_per_node = self.rng.random_range(0..=GPUS);
            spec.roles.push(JobSpec {
                role: Some(Role { name: name.into(), ..Role::default() }),
                command: vec!["serve".into()],
                nodes: self.rng.random_range(1..=2),
                most_nodes: if self.rng.random_ratio(1, 4) { 3 } else { 0 },
                ranks_per_node: self.rng.random_range(1..=SLOTS / 2),
                gpus_per_node,
                gpu_share: if gpus_per_node == 0 { self.rng.random_range(0..2) * 400 } else { 0 },
                max_restarts: self.rng.random_range(0..4),
                on_node_loss: spec.on_node_loss.clone(),
                ..JobSpec::default()
            });
        }
    }

    /// The roles of a job are placed together, and hold nothing once the main role has ended.
    pub(super) fn roles_stay_together(&self, decisions: &[Decision]) -> Check {
        let is_placed = |decision: &Decision| match decision {
            Decision::Note { job, text, .. } if text.contains(" starts on ") => Some(*job),
            _ => None,
        };
        let placed = BTreeSet::<JobId>::from_iter(decisions.iter().filter_map(is_placed));
        for main in self.core.jobs().filter(|job| job.spec.role.is_some() && !job.spec.is_side_role()) {
            if placed.contains(&main.id) && !main.role_ids().all(|role| placed.contains(&role)) {
                return Err(format!("{} starts without some of its roles", main.id));
            }
            let stage = |job: &Job| job.attempt().map(|attempt| attempt.stage);
            let is_left_over = |role: &Job| matches!(stage(role), Some(Stage::Preparing | Stage::Running));
            if matches!(stage(main), Some(Stage::Ending | Stage::Ended))
                && self.core.roles(main).any(is_left_over)
            {
                return Err(format!("a role outlives {}", main.id));
            }
            if self.core.roles(main).any(|role| role.state.is_final() != main.state.is_final()) {
                return Err(format!("only some roles of {} have ended", main.id));
            }
        }
        Ok(())
    }
}
