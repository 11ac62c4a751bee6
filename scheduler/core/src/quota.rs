//! Quotas: how much a user may hold of a group at a priority, and who holds what.

use crate::amount::{Amount, WHOLE_GPU};
use crate::hardware::is_model;
use crate::job::Job;
use crate::policy::{MAX_GPU_QUOTAS, Policy, Quota, Team};
use crate::spec::JobSpec;
use std::collections::BTreeMap;

/// What is held against a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Held {
    pub(crate) nodes: u32,
    pub(crate) gpus: u32,
    /// Thousandths of GPUs.
    pub(crate) gpu_shares: u32,
    pub(crate) cores: u32,
    pub(crate) by_type: GpusByType,
}

/// The thousandths of GPUs that count against each entry of a team's `gpus`, in the order of the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GpusByType(pub(crate) [u32; MAX_GPU_QUOTAS]);

impl GpusByType {
    pub(crate) fn of(team: &Team, model: &str, thousandths: u32) -> Self {
        let mut counts = Self::default();
        for (count, gpu_type) in counts.0.iter_mut().zip(team.gpus.keys()) {
            *count = if gpu_type == "*" || is_model(gpu_type, model) { thousandths } else { 0 };
        }
        counts
    }

    fn combine(self, other: Self, combine: fn(u32, u32) -> u32) -> Self {
        Self(std::array::from_fn(|i| combine(self.0[i], other.0[i])))
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        self.combine(other, u32::saturating_add)
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        self.combine(other, u32::saturating_sub)
    }

    pub(crate) fn min_each(self, other: Self) -> Self {
        self.combine(other, u32::min)
    }

    pub(crate) fn max_each(self, other: Self) -> Self {
        self.combine(other, u32::max)
    }

    pub(crate) fn times(self, factor: u32) -> Self {
        Self(self.0.map(|count| count.saturating_mul(factor)))
    }

    /// Whether `more` fits beside this. A quota that a new policy has lowered blocks only the jobs that it concerns.
    pub(crate) fn admits(self, more: Self, team: &Team) -> bool {
        let mut entries = team.gpus.values().zip(self.plus(more).0).zip(more.0);
        entries.all(|((gpus, sum), more)| more == 0 || sum.div_ceil(WHOLE_GPU) <= *gpus)
    }
}

impl Held {
    pub(crate) fn plus(self, other: Held) -> Held {
        Held {
            nodes: self.nodes.saturating_add(other.nodes),
            gpus: self.gpus.saturating_add(other.gpus),
            gpu_shares: self.gpu_shares.saturating_add(other.gpu_shares),
            cores: self.cores.saturating_add(other.cores),
            by_type: self.by_type.plus(other.by_type),
        }
    }

    pub(crate) fn minus(self, other: Held) -> Held {
        Held {
            nodes: self.nodes.saturating_sub(other.nodes),
            gpus: self.gpus.saturating_sub(other.gpus),
            gpu_shares: self.gpu_shares.saturating_sub(other.gpu_shares),
            cores: self.cores.saturating_sub(other.cores),
            by_type: self.by_type.minus(other.by_type),
        }
    }
}

impl Quota {
    /// Whether `held` stays within it.
    pub(crate) fn allows(&self, held: Held) -> bool {
        let within = |limit: Option<u32>, n: u32| limit.is_none_or(|l| n <= l);
        let gpus = held.gpus.saturating_add(held.gpu_shares.div_ceil(WHOLE_GPU));
        within(self.nodes, held.nodes) && within(self.gpus, gpus) && within(self.cores, held.cores)
    }
}

/// Whose account a job is on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    pub(crate) user: String,
    pub(crate) group: String,
    pub(crate) priority: i32,
    pub(crate) team: String,
}

impl Owner {
    pub(crate) fn of(job: &Job) -> Self {
        let (user, group) = (job.spec.user.clone(), job.spec.group.clone());
        Self { user, group, priority: job.priority, team: job.team.clone() }
    }
}

/// The site's quotas, for look-up by owner: user, group, priority; `*` and none stand for any.
#[derive(Clone, Debug, Default)]
pub(crate) struct Limits(BTreeMap<String, BTreeMap<String, BTreeMap<Option<i32>, Quota>>>);

impl Limits {
    pub(crate) fn new(quotas: &[Quota]) -> Self {
        let mut all = Self::default();
        for quota in quotas {
            let groups = all.0.entry(quota.user.clone()).or_default();
            groups.entry(quota.group.clone()).or_default().insert(quota.priority, quota.clone());
        }
        all
    }

    /// The limit that counts for this owner.
    pub(crate) fn of(&self, owner: &Owner) -> Option<&Quota> {
        let groups = [owner.user.as_str(), "*"].into_iter().filter_map(|user| self.0.get(user));
        let priorities =
            groups.flat_map(|g| [owner.group.as_str(), "*"].into_iter().filter_map(|o| g.get(o)));
        priorities.flat_map(|p| [Some(owner.priority), None].into_iter().filter_map(|o| p.get(&o))).next()
    }
}

/// What every owner holds; who holds nothing is not in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ledger(BTreeMap<Owner, Held>);

impl Ledger {
    pub(crate) fn held(&self, owner: &Owner) -> Held {
        self.0.get(owner).copied().unwrap_or_default()
    }

    pub(crate) fn charge(&mut self, owner: Owner, more: Held) {
        if more != Held::default() {
            let sum = self.0.entry(owner).or_default();
            *sum = sum.plus(more);
        }
    }

    pub(crate) fn release(&mut self, owner: &Owner, less: Held) {
        if let Some(sum) = self.0.get_mut(owner) {
            *sum = sum.minus(less);
            if *sum == Held::default() {
                self.0.remove(owner);
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Owner, &Held)> {
        self.0.iter()
    }
}

/// The least that a job holds against its quota, whatever nodes it gets.
pub(crate) fn least_held(spec: &JobSpec) -> Held {
    let n = spec.nodes;
    Held {
        nodes: if spec.is_gang() { n } else { 0 },
        gpus: spec.gpus_per_node.saturating_mul(n),
        gpu_shares: spec.gpu_share.saturating_mul(n),
        cores: spec.cores_per_node.saturating_mul(n),
        by_type: GpusByType::default(),
    }
}

/// What a seat with GPUs of this `model` counts against the quotas of the job's user and team.
pub(crate) fn held_by_seat(amount: &Amount, model: &str, job: &Job, policy: &Policy) -> Held {
    let by_type = |team| GpusByType::of(team, model, amount.gpus * WHOLE_GPU + amount.partial_gpu());
    Held {
        by_type: policy.gpu_quotas(&job.team).map(by_type).unwrap_or_default(),
        nodes: job.spec.is_gang().into(),
        gpus: amount.gpus,
        gpu_shares: amount.partial_gpu(),
        cores: amount.cores,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_limit_counts() {
        let quotas = [
            Quota { nodes: Some(1), ..Quota::default() },
            Quota { user: "a".into(), nodes: Some(2), ..Quota::default() },
            Quota { group: "g".into(), nodes: Some(3), ..Quota::default() },
            Quota { group: "g".into(), priority: Some(5), nodes: Some(4), ..Quota::default() },
            Quota { user: "a".into(), group: "g".into(), nodes: Some(5), ..Quota::default() },
            Quota { user: "a".into(), group: "g".into(), nodes: Some(6), ..Quota::default() },
        ];
        let nodes = |user: &str, group: &str, priority| {
            let owner = Owner { user: user.into(), group: group.into(), priority, team: String::new() };
            Limits::new(&quotas).of(&owner).and_then(|q| q.nodes)
        };
        assert_eq!(nodes("b", "h", 0), Some(1));
        assert_eq!(nodes("a", "h", 0), Some(2));
        assert_eq!(nodes("b", "g", 0), Some(3));
        assert_eq!(nodes("b", "g", 5), Some(4));
        assert_eq!(nodes("a", "g", 5), Some(6), "a user's own limit is stronger; of equals the last");
        let other = Owner { user: "z".into(), group: String::new(), priority: 0, team: String::new() };
        assert_eq!(Limits::new(&quotas[1..2]).of(&other), None);
    }

    #[test]
    fn each_dimension_is_a_limit_of_its_own() {
        let quota = Quota { nodes: Some(2), gpus: Some(16), ..Quota::default() };
        assert!(quota.allows(Held { nodes: 2, gpus: 16, cores: 9_999, ..Held::default() }));
        assert!(!quota.allows(Held { nodes: 3, gpus: 0, ..Held::default() }));
        assert!(!quota.allows(Held { nodes: 0, gpus: 17, ..Held::default() }));
    }
}
