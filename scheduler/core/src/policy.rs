//! The site's policy: which rules, in which order, and every knob with unit, default and reason.

use crate::fault_actions::{HangAction, IdleGpuAction, NodeLossAction};
use crate::hardware::is_model;
use crate::rules::{Displace, OrderBy, Preset};
use crate::text::counted;
use crate::time::{DAY_MS, HOUR_MS};
use firefly_types::Backoff;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Times, limits and rules of the scheduler.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Policy {
    /// Time without a heartbeat after which a node is shown as lost and gets no new ranks. Default:
    /// 5 s; agents report every second. With 0, a node counts as alive while it is connected, so a
    /// simulator needs no heartbeats.
    pub silent_after_ms: u64,
    /// Time without a heartbeat after which the attempts on a node are ended. Default: 60 s, so
    /// that restarting an agent ends no job.
    pub agent_lease_ms: u64,
    /// Time without contact with a scheduler after which a rank's shim kills the rank. Default: 10
    /// min. Jobs survive shorter scheduler outages.
    pub orphan_lease_ms: u64,
    /// Extra time for a shim to kill its rank after the orphan lease expires. Default: 30 s.
    pub orphan_margin_ms: u64,
    /// Action after the loss of a node, for jobs without `--on-node-loss`: wait for the orphan lease, or fence the
    /// attempt in fs3 after at most 25 s and restart. Default: wait.
    pub on_node_loss: NodeLossAction,
    /// Maximum number of a job's failures that are attributed to storage or the network, since its last reported
    /// checkpoint or 12 h of run time without one of them. Further ones count towards `max_restarts`. Default: 10.
    pub max_fault_requeues: u64,
    /// Timeout for preparing all ranks of an attempt. Default: 2 min.
    pub start_timeout_ms: u64,
    /// Delay before the first restart. It doubles with each attempt that ends before
    /// `stable_after_ms`. Default: 1 s.
    pub restart_initial_ms: u64,
    /// Maximum delay before a restart. Default: 5 min.
    pub restart_max_ms: u64,
    /// Run time after which an attempt counts as stable, which resets the restart delay. Default:
    /// 10 min.
    pub stable_after_ms: u64,
    /// Maximum number of consecutive unstable attempts that end by node failures before the job
    /// fails. These failures do not count towards `max_restarts`. Default: 20.
    pub max_unstable_attempts: u32,
    /// Retention time of finished jobs and their logs. Default: 30 days.
    pub finished_retention_ms: u64,
    /// Maximum number of finished jobs kept per user. The oldest are removed first, and an array is
    /// removed as a whole. Each job uses a few kilobytes of the scheduler's memory. Default:
    /// 10,000, the size of the largest array.
    pub max_finished_jobs: usize,
    /// Maximum number of unfinished jobs per user. All jobs of an array count until the last one ends.
    /// Default: 200,000.
    pub max_jobs_per_user: u64,
    /// Maximum size of one user's jobs in the scheduler's memory. Finished jobs are removed to stay within it,
    /// and then submissions are refused. Default: 4 GiB, enough for 100,000 jobs with a large environment each.
    pub max_job_bytes_per_user: u64,
    /// Maximum number of open connections into jobs per user: `ff job exec`, `ssh`, `forward`, and `srun` from
    /// outside the job. Default: 1,024.
    pub max_sessions_per_user: u64,
    /// Maximum number of open streams of each kind per user: job watches, logs, standard input and traces.
    /// Default: 4,096.
    pub max_streams_per_user: u64,

    /// Scheduling preset: default, easy, easy-fair-share or fifo. It sets `order`, `backfill`,
    /// `preemption` and `borrow`. Default: none, so these four keys apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preset: Option<Preset>,
    /// Rules that order the queue. The first rule that distinguishes two jobs decides. Default:
    /// overdue, priority, recovering, due, time-slice, fair-share, user-rank, age.
    pub order: Vec<OrderBy>,
    /// Backfill mode: which jobs may start ahead of a job that is waiting for nodes. Default:
    /// opportunistic.
    pub backfill: Backfill,
    /// Size limit, in thousandths of a group's nodes, for jobs that may use nodes reserved for the
    /// job at the head of the queue while that job must wait for other nodes anyway. Default: 1,
    /// which has no effect in groups of fewer than 1,000 nodes. 0 disables it.
    pub overtake_permille: u32,
    /// Preemption rules. A pending job may preempt a running job if any rule allows it. Default:
    /// opportunistic, lower-priority, overdue, due, time-slice.
    pub preemption: Vec<Displace>,
    /// Node selection strategy. Default: topology.
    pub packing: Packing,
    /// Resource limits per user, group and priority. Default: none.
    pub quotas: Vec<Quota>,
    /// Allow suspendable jobs to exceed their quota on idle capacity, where they can be preempted
    /// at any time. Default: true.
    pub borrow: bool,
    /// Node groups (partitions) by name. A group that is not listed consists of the nodes that join
    /// it.
    pub groups: BTreeMap<String, GroupPolicy>,
    /// Teams (accounts), with their members and limits. A user without a team counts as a team with one share.
    pub teams: BTreeMap<String, Team>,
    /// Maximum time limit, which jobs without a limit get. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_time_limit_ms: Option<u64>,
    /// Price of a GPU hour by GPU type. `*`: all other types.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub gpu_prices: BTreeMap<String, Price>,
    /// Half-life of past usage in fair share. Default: 1 h, so a burst in the morning no longer
    /// counts in the afternoon.
    pub half_life_ms: u64,
    /// Wait time after which a job goes ahead of all others, oldest first. This prevents
    /// starvation. Default: 24 h. 0 disables it.
    pub overdue_after_ms: u64,
    /// Minimum run time of an attempt before it can be preempted. It does not apply to
    /// opportunistic attempts. Default: 10 min.
    pub quantum_ms: u64,
    /// Minimum run time before preemption, as a multiple of the job's measured suspension cost.
    /// Default: 30, so preemption costs at most 1/30 of the time.
    pub quantum_costs: u32,
    /// First time slice of a job that uses a twentieth of its group's nodes. After it, equal jobs
    /// that have run less take their turn. Further slices end after 4, 16, 64 and 256 times as
    /// long. Slices are inversely proportional to job size. If a slice would exceed 12 hours, it
    /// lasts until the job has run longer than 99% of the jobs of its size. Otherwise, jobs on
    /// partial nodes get slices eight times as long while together they use little of the group.
    /// Default: 30 min, so small jobs are rarely preempted.
    pub time_slice_ms: u64,
    /// Jobs with at least this priority are never preempted. Default: 50.
    pub exempt_priority: i32,
    /// Maximum number of suspensions of one job per hour. A job at this limit is not preempted, and
    /// does not start opportunistically. Default: 4.
    pub suspensions_per_hour: u32,
    /// Time for a suspended job to save a checkpoint and exit. Default: 60 s.
    pub suspend_grace_ms: u32,
    /// Assumed cost of suspending a job until its own cost has been measured. Default: 20 s,
    /// because fs3 saves and loads checkpoints in seconds.
    pub suspend_cost_ms: u64,
    /// Exit code with which a rank reports that it saved a checkpoint and released its resources.
    /// Default: 85.
    pub suspended_exit_code: i32,
    /// Rules that lower the priority of long-running jobs. Default: none.
    pub demotions: Vec<Demotion>,
    /// Maximum number of running jobs that span zones. Default: 1, because few links connect zones.
    pub cross_zone_jobs: u32,
    /// Number of consecutive fast failures after which a job no longer preempts others. Default: 3.
    pub crash_loop: u32,
    /// Number of its own failures without a new checkpoint after which a job that reports steps
    /// is held. Default: 3.
    pub no_progress: u32,
    /// Number of consecutive attempts that fail at the same step after which a job is not restarted again.
    /// Default: 0, which sets no limit.
    pub max_same_step_failures: u64,
    /// Keep the PyTorch probe out of all jobs. Default: false.
    pub no_probe: bool,
    /// Action after a hang, for jobs without `--on-hang`: report or restart. Interactive jobs and jobs with
    /// `--no-requeue` are only reported. Default: report.
    pub on_hang: HangAction,
    /// Time without progress that counts as a hang, for jobs without `--hang-timeout`. Default: 0, so it is learnt
    /// from each job's steps.
    pub hang_timeout_ms: u64,
    /// Maximum number of restarts of one job after hangs, in addition to its `--max-restarts`. Default: 10.
    pub max_hang_restarts: u64,
    /// Action when all GPUs of a job stay idle, for jobs without `--on-idle-gpus`: report, notify or stop. Default:
    /// report.
    pub on_idle_gpus: IdleGpuAction,
    /// Time for which GPUs may be idle, for jobs without `--idle-gpus-timeout`. Default: 30 min. 0 disables it.
    pub idle_gpus_timeout_ms: u64,
    /// Time for which a job avoids a node whose failure ended its attempt. Default: 24 h.
    pub avoid_ms: u64,
    /// Maximum number of nodes that one job avoids. Default: 16.
    pub max_avoided_nodes: usize,
    /// Number of different jobs that must fail on a node within `strike_window_ms` to cordon it.
    /// A reboot or a lost connection does not count. Default: 3.
    pub strikes: usize,
    /// Time window for `strikes`. Default: 24 h.
    pub strike_window_ms: u64,
    /// Maximum percentage of a group's nodes (at least one node) that the scheduler cordons
    /// automatically within `auto_cordon_window_ms`. Default: 5, because more alarms suggest a
    /// faulty health check.
    pub auto_cordon_percent: u32,
    /// The same limit for the nodes of one leaf switch. Default: 20, because more alarms suggest a
    /// faulty switch.
    pub auto_cordon_leaf_percent: u32,
    /// Time window for the limits on automatic cordons. Default: 1 h.
    pub auto_cordon_window_ms: u64,
    /// Highest priority that a token with the user role can give a job. Default: 40 (very-high), so that such jobs can
    /// be preempted.
    pub max_user_priority: i32,
    /// Exceptions to `max_user_priority`, by user name. Default: none.
    pub user_priorities: BTreeMap<String, i32>,
    /// Hide other users' jobs from tokens with the user role. Default: false; they see the queue without commands,
    /// environments and paths.
    pub private_queue: bool,
    /// Program and arguments that send notifications by mail, such as `["/usr/bin/mail"]`. The scheduler appends
    /// `-s SUBJECT ADDRESS` and writes the text to standard input. Default: none; no mail is sent.
    pub mail_command: Vec<String>,
    /// Origins to which tokens with the user role can send notifications, such as `["https://hooks.example.org"]`.
    /// Default: none, so that users cannot make the scheduler call internal services.
    pub webhook_origins: Vec<String>,
    /// Time before a maintenance window from which its nodes accept no job that could overlap the
    /// window and cannot be suspended. Default: 24 h.
    pub maintenance_lead_ms: u64,
}

/// What may start past a job that waits for nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Backfill {
    /// Nothing of its group: first come, first served.
    None,
    /// What runs on nodes that it does not wait for.
    Unreserved,
    /// Also what ends, by its declared time limit, before the nodes that it waits for are free.
    Easy,
    /// Also what gives way on demand, and, where the order has [`OrderBy::Due`], what ends in time.
    Opportunistic,
}

/// How nodes are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Packing {
    /// As near together as possible, keeping the largest holes whole.
    Topology,
    /// By number.
    FirstFit,
}

/// One limit. Of several that match, the one that names most (user before group before priority)
/// counts; of equals the last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Quota {
    /// User that the quota applies to. `*`: each user.
    pub user: String,
    /// Node group that the quota applies to. `*`: each group.
    pub group: String,
    /// Priority that the quota applies to. Default: each priority.
    pub priority: Option<i32>,
    /// Maximum number of nodes in use at once by multi-node and exclusive jobs.
    pub nodes: Option<u32>,
    /// Maximum number of GPUs in use at once, including those of whole nodes.
    pub gpus: Option<u32>,
    /// Maximum number of cores in use at once, including those of whole nodes.
    pub cores: Option<u32>,
}

impl Default for Quota {
    fn default() -> Self {
        Self { user: "*".into(), group: "*".into(), priority: None, nodes: None, gpus: None, cores: None }
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [("node", self.nodes), ("GPU", self.gpus), ("core", self.cores)];
        let named: Vec<String> =
            parts.into_iter().filter_map(|(what, n)| n.map(|n| counted(n, what))).collect();
        f.write_str(&if named.is_empty() { "unlimited".into() } else { named.join(", ") })
    }
}

/// A pool of nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GroupPolicy {
    /// Number of nodes in the complete group. Larger jobs are rejected. 0: the number of nodes that
    /// have joined.
    pub nodes: u32,
    /// Number of idle nodes reserved for jobs that restart after a failure. Only preemptible jobs
    /// may use them meanwhile.
    pub standbys: u32,
}

/// A team of users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Team {
    /// The team's share of the cluster, relative to other teams.
    pub shares: u32,
    /// The team's users, each with a share relative to the other members.
    pub users: BTreeMap<String, u32>,
    /// Maximum number of GPUs in use at once, by GPU type. `*`: all types together.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub gpus: BTreeMap<String, u32>,
    /// Replaces the policy's `max_time_limit_ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_time_limit_ms: Option<u64>,
    /// GPU hours that the team may use. Default: unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub budget_gpu_hours: Option<u64>,
    /// Number of most recent days that count towards the budget. Default: all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub budget_days: Option<u32>,
}

/// The maximum number of entries in a team's `gpus`.
pub(crate) const MAX_GPU_QUOTAS: usize = 8;

/// A price, in any currency.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Price(pub f64);

// `Policy::validate` refuses NaN.
impl Eq for Price {}

impl Default for Team {
    fn default() -> Self {
        Self {
            shares: 1,
            users: BTreeMap::new(),
            gpus: BTreeMap::new(),
            max_time_limit_ms: None,
            budget_gpu_hours: None,
            budget_days: None,
        }
    }
}

/// A demotion rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Demotion {
    /// Priority of the jobs that this rule applies to.
    pub from: i32,
    /// Priority that these jobs are lowered to.
    pub to: i32,
    /// Run time after which the priority is lowered.
    pub after_ms: u64,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            silent_after_ms: 5_000,
            agent_lease_ms: 60_000,
            orphan_lease_ms: 600_000,
            orphan_margin_ms: 30_000,
            on_node_loss: NodeLossAction::Wait,
            max_fault_requeues: 10,
            start_timeout_ms: 120_000,
            restart_initial_ms: 1_000,
            restart_max_ms: 300_000,
            stable_after_ms: 600_000,
            max_unstable_attempts: 20,
            finished_retention_ms: 30 * DAY_MS,
            max_finished_jobs: 10_000,
            max_jobs_per_user: 200_000,
            max_job_bytes_per_user: 4 << 30,
            max_sessions_per_user: 1_024,
            max_streams_per_user: 4_096,
            preset: None,
            order: vec![
                OrderBy::Overdue,
                OrderBy::Priority,
                OrderBy::Recovering,
                OrderBy::Due,
                OrderBy::TimeSlice,
                OrderBy::FairShare,
                OrderBy::UserRank,
                OrderBy::Age,
            ],
            backfill: Backfill::Opportunistic,
            overtake_permille: 1,
            preemption: vec![
                Displace::Opportunistic,
                Displace::LowerPriority,
                Displace::Overdue,
                Displace::Due,
                Displace::TimeSlice,
            ],
            packing: Packing::Topology,
            quotas: Vec::new(),
            borrow: true,
            groups: BTreeMap::new(),
            teams: BTreeMap::new(),
            max_time_limit_ms: None,
            gpu_prices: BTreeMap::new(),
            half_life_ms: HOUR_MS,
            overdue_after_ms: 24 * HOUR_MS,
            quantum_ms: HOUR_MS / 6,
            quantum_costs: 30,
            time_slice_ms: HOUR_MS / 2,
            exempt_priority: 50,
            suspensions_per_hour: 4,
            suspend_grace_ms: 60_000,
            suspend_cost_ms: 20_000,
            suspended_exit_code: 85,
            demotions: Vec::new(),
            cross_zone_jobs: 1,
            crash_loop: 3,
            no_progress: 3,
            max_same_step_failures: 0,
            no_probe: false,
            on_hang: HangAction::Report,
            hang_timeout_ms: 0,
            max_hang_restarts: 10,
            on_idle_gpus: IdleGpuAction::Report,
            idle_gpus_timeout_ms: 1_800_000,
            avoid_ms: 24 * HOUR_MS,
            max_avoided_nodes: 16,
            strikes: 3,
            strike_window_ms: 24 * HOUR_MS,
            auto_cordon_percent: 5,
            auto_cordon_leaf_percent: 20,
            max_user_priority: 40,
            user_priorities: BTreeMap::new(),
            private_queue: false,
            mail_command: Vec::new(),
            webhook_origins: Vec::new(),
            auto_cordon_window_ms: HOUR_MS,
            maintenance_lead_ms: 24 * HOUR_MS,
        }
    }
}

impl Policy {
    /// Why this policy makes no sense, if so.
    pub fn validate(&self) -> Result<(), String> {
        if let Some(preset) = self.preset {
            preset.check_conflicts(self)?;
        }
        let mut seen = std::collections::BTreeSet::new();
        if let Some(twice) = self.order.iter().find(|piece| !seen.insert(format!("{piece:?}"))) {
            return Err(format!("`order` lists the rule {twice:?} twice: remove one"));
        }
        if self.order.len() > crate::rules::MOST_PIECES {
            return Err(format!("`order` can have at most {} rules", crate::rules::MOST_PIECES));
        }
        if self.half_life_ms < 1_000 {
            return Err("`half_life_ms` must be at least 1000".into());
        }
        crate::fault_actions::validate_fault_timeout("`hang_timeout_ms`", self.hang_timeout_ms)?;
        crate::fault_actions::validate_fault_timeout("`idle_gpus_timeout_ms`", self.idle_gpus_timeout_ms)?;
        for (name, team) in &self.teams {
            if team.shares == 0 || team.users.values().any(|s| *s == 0) {
                return Err(format!(
                    "team {name:?} has a share of 0: remove the entry, or set it to at least 1"
                ));
            }
            if name.is_empty() || team.gpus.len() > MAX_GPU_QUOTAS {
                return Err(format!("team {name:?} needs a name and at most {MAX_GPU_QUOTAS} GPU quotas"));
            }
            if team.max_time_limit_ms == Some(0) || team.budget_days == Some(0) {
                return Err(format!(
                    "team {name:?} has 0 for `max_time_limit_ms` or `budget_days`: omit the key"
                ));
            }
        }
        if self.max_time_limit_ms == Some(0) {
            return Err("`max_time_limit_ms` cannot be 0: omit it to allow any time limit".into());
        }
        if self.gpu_prices.values().any(|price| !(price.0.is_finite() && price.0 >= 0.0)) {
            return Err("`gpu_prices` must be numbers of at least 0".into());
        }
        for rule in &self.demotions {
            if rule.to >= rule.from {
                return Err(format!(
                    "invalid demotion from priority {} to {}: `to` must be lower than `from`",
                    rule.from, rule.to
                ));
            }
        }
        let mut users = std::collections::BTreeSet::new();
        for user in self.teams.values().flat_map(|t| t.users.keys()) {
            if !users.insert(user) {
                return Err(format!("user {user:?} is in two teams"));
            }
        }
        Ok(())
    }

    /// The price of an hour of a GPU model. The longest name that matches applies.
    pub fn gpu_price(&self, model: &str) -> Option<f64> {
        let prices = self.gpu_prices.iter().filter(|(name, _)| *name == "*" || is_model(name, model));
        prices.max_by_key(|(name, _)| name.len()).map(|(_, price)| price.0)
    }

    /// A team, if it has GPU quotas.
    pub(crate) fn gpu_quotas(&self, team: &str) -> Option<&Team> {
        self.teams.get(team).filter(|team| !team.gpus.is_empty())
    }

    /// Delay before the restart that follows `unstable` unstable attempts in a row.
    pub(crate) fn restart_delay(&self, unstable: u32) -> Duration {
        let backoff = Backoff {
            first: Duration::from_millis(self.restart_initial_ms),
            most: Duration::from_millis(self.restart_max_ms),
            total: Duration::MAX,
        };
        backoff.delay(unstable.max(1), Duration::ZERO, 1.0).unwrap_or(backoff.most)
    }

    /// Silence after which the ranks of a lost node are over by their own lease.
    pub(crate) fn fence(&self) -> Duration {
        Duration::from_millis(self.orphan_lease_ms.saturating_add(self.orphan_margin_ms))
    }

    /// Nodes of the group that are kept free for recoveries.
    pub(crate) fn standbys(&self, group: &str) -> u32 {
        self.groups.get(group).map_or(0, |g| g.standbys)
    }
}
