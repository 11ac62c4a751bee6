//! The usage report: hours, idle GPUs and cost, by any of day, user, group, job, account and GPU type.

use crate::actor::View;
use crate::goodput::GoodputSum;
use firefly_proto::scheduler as wire;
use firefly_types::JobId;
use scheduler_core::{HOUR_MS, Job, Usage};
use std::collections::BTreeMap;

#[derive(Default)]
struct Sum {
    used: Usage,
    goodput: GoodputSum,
    idle_gpu_ms: u64,
    cost: f64,
    /// A cost that left out some GPU hours would be wrong, so there is none.
    lacks_price: bool,
}

/// The usage in the requested days. With `only`, that of these jobs and their roles.
pub(crate) fn report(
    request: &wire::AccountsRequest,
    only: Option<&[JobId]>,
    view: View<'_>,
) -> wire::AccountsReply {
    let (core, policy) = (view.core, view.core.policy());
    let array = |job: JobId| core.job(job).map_or(job, |job| job.array_or_id());
    let account = Some(request.account.as_str()).filter(|name| !name.is_empty());
    let is_among = |job: JobId, only: &[JobId]| {
        [job, core.job(job).map_or(job, Job::main_role)].iter().any(|id| only.binary_search(id).is_ok())
    };
    let charges = core.charges_of(account, view.now).filter(|c| {
        (request.from_day..=request.until_day).contains(&c.day)
            && (request.user.is_empty() || c.user == request.user)
            && only.is_none_or(|only| c.job.is_some_and(|job| is_among(job, only)))
    });
    let (mut sums, mut prices) = (BTreeMap::<_, Sum>::new(), BTreeMap::new());
    for c in charges {
        let key = (
            if request.by_day { c.day } else { 0 },
            if request.by_user { c.user } else { "" },
            if request.by_group { c.group } else { "" },
            c.job.filter(|_| request.by_job).map_or(0, |job| array(job).0),
            if request.by_account { c.account } else { "" },
            if request.by_gpu_type { c.gpu_type } else { "" },
        );
        let sum = sums.entry(key).or_default();
        sum.used.add(&c.used);
        sum.goodput.add(view.goodput, &c);
        sum.idle_gpu_ms += view.goodput.idle_gpu_ms(&c);
        match *prices.entry(c.gpu_type).or_insert_with(|| policy.gpu_price(c.gpu_type)) {
            Some(price) => sum.cost += price * c.used.gpu_ms as f64 / HOUR_MS as f64,
            None => sum.lacks_price |= c.used.gpu_ms > 0 || policy.gpu_prices.is_empty(),
        }
    }
    let accounts =
        sums.into_iter().map(|((day, user, group, job_id, account, gpu_type), sum)| wire::Account {
            day,
            user: user.into(),
            group: group.into(),
            job_id,
            job_name: core.members(JobId(job_id)).next().map(|job| job.spec.name.clone()).unwrap_or_default(),
            account: account.into(),
            gpu_type: gpu_type.into(),
            gpu_ms: sum.used.gpu_ms,
            core_ms: sum.used.core_ms,
            slot_ms: sum.used.slot_ms,
            node_ms: sum.used.node_ms,
            idle_gpu_ms: sum.idle_gpu_ms,
            cost: (!sum.lacks_price).then_some(sum.cost),
            goodput: Some(sum.goodput.of_slots()),
            gpu_goodput: Some(sum.goodput.of_gpus()),
        });
    // The user role always asks for its own usage, and so sees only its own team's budget.
    let budgets = core.budgets(view.now).into_iter().filter(|(team, _)| {
        account.is_none_or(|name| name == *team)
            && (request.user.is_empty() || policy.team_of(&request.user) == *team)
    });
    let budgets = budgets.map(|(team, budget)| wire::TeamBudget {
        team: team.into(),
        used_gpu_ms: budget.used_gpu_ms,
        budget_gpu_ms: budget.limit_gpu_ms,
    });
    wire::AccountsReply { accounts: accounts.collect(), budgets: budgets.collect(), has_accounts: true }
}
