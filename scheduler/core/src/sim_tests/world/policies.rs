//! The policies of the worlds.

use super::GPUS;
use crate::*;

/// The policy of a seed; some change it under way.
pub(super) fn policy(variant: u64) -> Policy {
    let quota = |user: &str, nodes, gpus| Quota { user: user.into(), nodes, gpus, ..Quota::default() };
    let mut policy = Policy {
        silent_after_ms: 2_000,
        agent_lease_ms: 10_000,
        orphan_lease_ms: 30_000,
        orphan_margin_ms: 3_000,
        start_timeout_ms: 20_000,
        restart_initial_ms: 500,
        restart_max_ms: 8_000,
        stable_after_ms: 60_000,
        max_unstable_attempts: 12,
        max_finished_jobs: 30,
        half_life_ms: 20_000,
        overdue_after_ms: 30_000,
        quantum_ms: 3_000,
        quantum_costs: 2,
        time_slice_ms: 60_000,
        suspend_grace_ms: 4_000,
        suspend_cost_ms: 1_000,
        avoid_ms: 30_000,
        strike_window_ms: 60_000,
        auto_cordon_window_ms: 20_000,
        maintenance_lead_ms: 5_000,
        exempt_priority: 4,
        max_fault_requeues: 1,
        on_node_loss: if variant % 3 == 2 { NodeLossAction::Fence } else { NodeLossAction::Wait },
        ..Policy::default()
    };
    if variant & 1 == 1 {
        policy.quotas = vec![quota("*", Some(3), Some(8)), quota("eve", Some(2), Some(3))];
    }
    if variant & 2 == 2 {
        policy.no_progress = 1;
        policy.overtake_permille = 250;
        policy.groups = [(String::new(), GroupPolicy { nodes: 0, standbys: 1 })].into();
    }
    if variant & 4 == 4 {
        policy.demotions = vec![Demotion { from: 3, to: 1, after_ms: 4_000 }];
        policy.teams = [(
            "t".to_owned(),
            Team {
                shares: 2,
                users: [("ann".to_owned(), 1), ("bob".to_owned(), 3)].into(),
                ..Team::default()
            },
        )]
        .into();
    }
    policy.max_same_step_failures = if variant % 5 == 3 { 0 } else { 3 };
    if variant % 5 == 4 {
        (policy.on_hang, policy.max_hang_restarts, policy.max_same_step_failures) =
            (HangAction::Restart, 2, 2);
    }
    if variant % 16 == 15 {
        // About four jobs, so that size evicts finished jobs long before their number does.
        policy.max_job_bytes_per_user = 10_000;
    }
    match variant / 8 % 10 {
        0 => policy.backfill = Backfill::Unreserved,
        1 => policy.backfill = Backfill::Easy,
        2 => {
            policy.backfill = Backfill::None;
            policy.order = vec![OrderBy::Overdue, OrderBy::Age];
            policy.borrow = false;
        }
        3 => policy.preset = Some(Preset::Easy),
        4 => policy.preset = Some(Preset::EasyFairShare),
        5 => policy.preset = Some(Preset::Fifo),
        6 => policy.preset = Some(Preset::Default),
        _ => {}
    }
    policy
}

pub(super) fn team_policy(variant: u64) -> Policy {
    let members = if variant.is_multiple_of(7) { ["ann", "eve"] } else { ["ann", "bob"] };
    let team = Team {
        users: members.map(|user| (user.to_owned(), 1)).into(),
        gpus: [("h100".to_owned(), GPUS), ("*".to_owned(), 3 * GPUS)].into(),
        max_time_limit_ms: Some(MAX_TIME_LIMIT_MS),
        // A world lasts only minutes, so a budget runs out by a change of the policy.
        budget_gpu_hours: Some(variant % 4),
        ..Team::default()
    };
    Policy { teams: [("t".to_owned(), team)].into(), ..policy(variant) }
}

pub(super) const MAX_TIME_LIMIT_MS: u64 = 50_000;
