//! The rules of teams: membership, the maximum time limit, GPU quotas by type, and budgets.
//!
//! A job belongs to its user's team. Until the job ends, that follows the policy. Past usage keeps its account.

use crate::amount::WHOLE_GPU;
use crate::hardware::is_model;
use crate::job::{Job, JobState};
use crate::node::NodeInfo;
use crate::policy::{Policy, Team};
use crate::quota::{GpusByType, Held, Ledger, Owner, least_held};
use crate::refusal::Refusal;
use crate::spec::JobSpec;
use crate::state::{Core, Out, planted, reached};
use crate::text::duration;
use crate::time::{DAY_MS, HOUR_MS, Now};
use crate::timers::Timer;
use firefly_types::{JobId, Nanos, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A check of the budgets reads every job, so all starts within this time share one.
const MIN_BUDGET_INTERVAL_MS: u64 = 1_000;

/// The state of one team's budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    pub used_gpu_ms: u64,
    pub limit_gpu_ms: u64,
}

impl Policy {
    /// The name of a user's team. Empty: the user has none.
    pub fn team_of(&self, user: &str) -> &str {
        self.teams.iter().find(|(_, team)| team.users.contains_key(user)).map_or("", |(name, _)| name)
    }

    /// The longest time limit that a user's jobs may have.
    pub fn max_time_limit_of(&self, user: &str) -> Option<u64> {
        self.teams.get(self.team_of(user)).and_then(|team| team.max_time_limit_ms).or(self.max_time_limit_ms)
    }

    /// The GPU types in quotas and prices that match none of these models, which suggests a typing error.
    pub fn unknown_gpu_types(&self, models: &[&str]) -> BTreeSet<&String> {
        let named = self.teams.values().flat_map(|team| team.gpus.keys()).chain(self.gpu_prices.keys());
        named.filter(|name| *name != "*" && !models.iter().any(|model| is_model(name, model))).collect()
    }

    /// Refuses the account of a team to anybody but its members. Other account names are free.
    pub(crate) fn check_account(&self, spec: &JobSpec) -> Result<(), Refusal> {
        let account = spec.account_label();
        let is_named = |name: &String| name.eq_ignore_ascii_case(account);
        if self.teams.keys().any(is_named) && !self.team_of(&spec.user).eq_ignore_ascii_case(account) {
            return Err(Refusal::Invalid(format!(
                "cannot charge the job to the account {account:?}: {} is not a member of that team; omit the account, \
                 or ask an administrator",
                spec.user
            )));
        }
        Ok(())
    }

    /// Refuses a time limit above the user's maximum. A limit of 0 is unlimited.
    pub(crate) fn check_time_limit(&self, spec: &JobSpec) -> Result<(), Refusal> {
        match self.max_time_limit_of(&spec.user) {
            Some(max) if !(1..=max).contains(&spec.time_limit_ms) => Err(Refusal::Invalid(format!(
                "the job's time limit exceeds the maximum of {} for {}: request less, or ask an operator",
                duration(max),
                spec.user
            ))),
            _ => Ok(()),
        }
    }
}

impl Core {
    /// Checks a submission against the rules of teams, and gives it the maximum time limit if it has none.
    pub(crate) fn apply_team_rules(&self, spec: &mut JobSpec) -> Result<(), Refusal> {
        self.policy.check_account(spec)?;
        if !planted!(self, MaxTimeLimitIgnored) {
            if spec.time_limit_ms == 0 {
                spec.time_limit_ms = self.policy.max_time_limit_of(&spec.user).unwrap_or(0);
            }
            self.policy.check_time_limit(spec)?;
        }
        Ok(())
    }

    /// Gives the unfinished jobs the teams of a new policy. Returns the jobs that have changed.
    pub(crate) fn assign_teams(&mut self, now: Now) -> Vec<JobId> {
        let members = self.policy.teams.iter();
        let teams = BTreeMap::from_iter(members.flat_map(|(name, t)| t.users.keys().map(move |u| (u, name))));
        let team = |job: &Job| teams.get(&job.spec.user).map_or("", |name| name.as_str());
        // A finished job can still hold a lost node, which counts against the same quotas as its user's other jobs.
        let is_live = |job: &Job| !job.state.is_final() || self.active.contains(&job.id);
        let moved = self.jobs.values().filter(|job| is_live(job) && job.team != team(job));
        let changed = Vec::from_iter(moved.map(|job| job.id));
        for id in &changed {
            let Some(job) = self.jobs.get_mut(id) else { continue };
            job.change_team(team(job), now.unix_ms);
            job.version += 1;
        }
        self.ledger = Ledger::default();
        for job in self.active.iter().filter_map(|id| self.jobs.get(id)) {
            self.ledger.charge(Owner::of(job), job.entitled_held(&self.policy));
        }
        self.check_budgets_in(0, now);
        changed
    }

    /// Gives a finished job that runs again its user's current team.
    pub(crate) fn rejoin_team(&mut self, id: JobId, now: Now) {
        for role in self.jobs.get(&id).map(Job::role_ids).into_iter().flatten() {
            let Some(job) = self.jobs.get_mut(&role) else { continue };
            self.ledger.release(&Owner::of(job), job.entitled_held(&self.policy));
            job.change_team(self.policy.team_of(&job.spec.user), now.unix_ms);
            self.ledger.charge(Owner::of(job), job.entitled_held(&self.policy));
        }
    }

    /// The nodes that a job could get, whether or not they are free.
    fn candidates<'a>(&'a self, spec: &'a JobSpec) -> impl Iterator<Item = (NodeId, &'a NodeInfo)> {
        let nodes = self.large_nodes(spec).filter(|node| spec.wants(node));
        nodes.map(|node| (node.record.id, &node.record.info))
    }

    /// The candidates, grouped by what each counts against the team's quotas.
    fn gpu_demands(&self, spec: &JobSpec, team: &Team) -> Vec<(GpusByType, Vec<NodeId>)> {
        let mut kinds: BTreeMap<_, Vec<NodeId>> = BTreeMap::new();
        for (id, info) in self.candidates(spec) {
            let amount = if spec.whole() { info.amount() } else { spec.request() };
            let thousandths = amount.gpus * WHOLE_GPU + amount.partial_gpu();
            kinds.entry((thousandths, info.gpu_type.as_str())).or_default().push(id);
        }
        kinds.into_iter().map(|((n, model), nodes)| (GpusByType::of(team, model, n), nodes)).collect()
    }

    /// The least that a job holds against its user's and its team's quotas, whichever nodes it gets.
    pub(crate) fn least_held_in(&self, team: &str, spec: &JobSpec) -> Held {
        let demands = self.policy.gpu_quotas(team).map(|team| self.gpu_demands(spec, team));
        let least = demands.into_iter().flatten().map(|(each, _)| each).reduce(GpusByType::min_each);
        Held { by_type: least.unwrap_or_default().times(spec.nodes), ..least_held(spec) }
    }

    /// The nodes that a job must leave out to stay within its team's quotas, so that it takes another GPU type instead.
    /// The team holds `held`, and the job's other roles may add up to `siblings`.
    fn beyond_gpu_quota(
        &self,
        spec: &JobSpec,
        team: &Team,
        held: GpusByType,
        siblings: GpusByType,
    ) -> BTreeSet<NodeId> {
        let demands = self.gpu_demands(spec, team);
        let beyond = |held: GpusByType, nodes| {
            let beyond = demands.iter().filter(|(each, _)| !held.admits(each.times(nodes), team));
            BTreeSet::from_iter(beyond.flat_map(|(_, nodes)| nodes).copied())
        };
        // Any placement on the nodes that this leaves is within the quotas.
        let safe = beyond(held.plus(siblings), spec.nodes);
        let candidates: usize = demands.iter().map(|(_, nodes)| nodes.len()).sum();
        if candidates - safe.len() >= spec.nodes as usize {
            return safe;
        }
        beyond(held, if self.gpu_choices(spec).is_empty() { 1 } else { spec.nodes })
    }

    /// The nodes whose GPU type the job's team has used up.
    pub(crate) fn over_quota_nodes(&self, job: &Job) -> BTreeSet<NodeId> {
        let team = self.policy.gpu_quotas(&job.team).filter(|_| !planted!(self, GpuQuotaIgnored));
        let Some(team) = team else { return BTreeSet::new() };
        let own = self.roles(job).map(|role| role.entitled_held(&self.policy).by_type);
        let held = own.fold(self.held_by_team(job.id, &job.team), GpusByType::minus);
        // An earlier role may take any GPU type that it accepts, and a later one gets what it cannot do without.
        let siblings = self.roles(job).filter(|role| role.id != job.id).filter_map(|role| {
            let demands = self.gpu_demands(&role.spec, team).into_iter();
            let demands = demands.map(|(each, _)| each.times(role.spec.nodes));
            let bound = if role.id < job.id { GpusByType::max_each } else { GpusByType::min_each };
            demands.filter(|all| held.admits(*all, team)).reduce(bound)
        });
        self.beyond_gpu_quota(&job.spec, team, held, siblings.fold(GpusByType::default(), GpusByType::plus))
    }

    /// Refuses a job that exceeds its team's GPU quotas on every kind of node.
    pub(crate) fn check_gpu_quota(&self, spec: &JobSpec, least: GpusByType) -> Result<(), Refusal> {
        let name = self.policy.team_of(&spec.user);
        let Some(team) = self.policy.gpu_quotas(name) else { return Ok(()) };
        let beyond = self.beyond_gpu_quota(spec, team, GpusByType::default(), GpusByType::default());
        let has_no_node = !beyond.is_empty() && self.candidates(spec).all(|(id, _)| beyond.contains(&id));
        if has_no_node || !GpusByType::default().admits(least, team) {
            let quotas =
                team.gpus.iter().map(|(gpu_type, gpus)| format!("{gpus} of {}", type_name(gpu_type)));
            return Err(Refusal::BeyondQuota {
                wanted: "too many GPUs".into(),
                owner: format!("the team {name}"),
                most: Vec::from_iter(quotas).join(", "),
            });
        }
        Ok(())
    }

    /// The budgets by team, with the usage up to now.
    pub fn budgets(&self, now: Now) -> BTreeMap<&str, Budget> {
        let today = now.unix_ms / DAY_MS;
        let mut budgets = BTreeMap::new();
        for (name, team) in &self.policy.teams {
            let Some(hours) = team.budget_gpu_hours else { continue };
            let first_day = team.budget_days.map_or(0, |days| (today + 1).saturating_sub(days.into()));
            let charges =
                self.charges_of(Some(name), now).filter(|charge| u64::from(charge.day) >= first_day);
            let used_gpu_ms = charges.map(|charge| charge.used.gpu_ms).sum();
            budgets
                .insert(name.as_str(), Budget { used_gpu_ms, limit_gpu_ms: hours.saturating_mul(HOUR_MS) });
        }
        budgets
    }

    /// Whether a job needs GPUs while its team's budget is used up.
    pub(crate) fn lacks_budget(&self, job: &Job) -> bool {
        let needs_gpus = |role: &Job| {
            let has_gpus = || self.candidates(&role.spec).any(|(_, info)| info.gpus > 0);
            role.spec.gpus_per_node + role.spec.gpu_share > 0 || (role.spec.whole() && has_gpus())
        };
        self.over_budget.contains(&job.team) && self.roles(job).any(needs_gpus)
    }

    /// A job has started, so its team's budget may run out sooner.
    pub(crate) fn watch_budget(&mut self, id: JobId, now: Now) {
        let team = self.jobs.get(&id).and_then(|job| self.policy.teams.get(&job.team));
        if team.is_some_and(|team| team.budget_gpu_hours.is_some()) {
            self.check_budgets_in(MIN_BUDGET_INTERVAL_MS, now);
        }
    }

    fn check_budgets_in(&mut self, ms: u64, now: Now) {
        let at = now.mono.after(Duration::from_millis(ms));
        let is_needed =
            !self.over_budget.is_empty() || self.policy.teams.values().any(|t| t.budget_gpu_hours.is_some());
        if is_needed && self.next_budget_check.is_none_or(|next| at < next) {
            self.next_budget_check = Some(at);
            self.timers.set(at, Timer::Budgets);
        }
    }

    /// Finds the teams whose budgets are used up, and suspends those of their jobs that lose nothing by it.
    pub(crate) fn check_budgets(&mut self, due: Nanos, now: Now, out: &mut Out) {
        if self.next_budget_check.take_if(|next| *next == due).is_none() {
            return;
        }
        let mut gpus: BTreeMap<&str, u64> = BTreeMap::new();
        for job in self.active.iter().filter_map(|id| self.jobs.get(id)) {
            let seats = job.attempt().into_iter().flat_map(|attempt| attempt.seats_held());
            *gpus.entry(&job.team).or_default() +=
                seats.map(|seat| u64::from(seat.amount.gpus + seat.amount.partial_gpu().min(1))).sum::<u64>();
        }
        // The oldest day of a budget's period drops out at midnight.
        let (mut over, mut next_ms) = (BTreeSet::new(), DAY_MS - now.unix_ms % DAY_MS);
        for (team, budget) in self.budgets(now) {
            let left_ms = budget.limit_gpu_ms.saturating_sub(budget.used_gpu_ms);
            if left_ms == 0 && !planted!(self, BudgetIgnored) {
                over.insert(team.to_owned());
            } else if let Some(ms) = gpus.get(team).and_then(|gpus| left_ms.checked_div(*gpus)) {
                next_ms = next_ms.min(ms);
            }
        }
        if std::mem::replace(&mut self.over_budget, over) != self.over_budget {
            self.drop_reservations(|_| true);
            self.forget_tries();
        }
        for id in self.active.clone() {
            let Some(job) = self.jobs.get(&id).filter(|job| job.spec.suspendable && self.lacks_budget(job))
            else {
                continue;
            };
            // A job that is still starting cannot be suspended yet.
            if job.state == JobState::Starting {
                next_ms = 0;
            }
            let reason = format!("the team {} has used up its budget of GPU hours", job.team);
            reached!(self, "suspensions for budgets");
            self.suspend(id, reason, false, now, out);
        }
        self.check_budgets_in(next_ms.max(MIN_BUDGET_INTERVAL_MS), now);
    }
}

/// A key of a team's `gpus`, for a sentence.
pub(crate) fn type_name(gpu_type: &str) -> String {
    if gpu_type == "*" { "all GPU types".into() } else { format!("the GPU type {gpu_type}") }
}
