//! The policies that a run compares. All are configurations of the one core: what differs between
//! two columns of a report is what a site could write into its own configuration.

use crate::cluster::Cluster;
use scheduler_core::{Displace, OrderBy, Policy, Preset};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A policy by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Named {
    /// The `fifo` preset.
    Fifo,
    /// The `easy` preset.
    Easy,
    /// The `easy-fair-share` preset.
    EasyFairShare,
    /// The `default` preset, whatever rules the site has.
    Default,
    /// Least attained service first, after Tiresias; gives way as ours does.
    Las,
    /// Shortest remaining time first, with the true times: nobody can have this one.
    Oracle,
    /// The site's own policy.
    Ours,
}

impl Named {
    /// The policies that are compared by default, in the order of reports.
    pub const ALL: [Named; 5] = [Named::Fifo, Named::Easy, Named::Las, Named::Oracle, Named::Ours];

    /// For people.
    pub fn label(self) -> &'static str {
        match self {
            Named::Fifo => "FIFO",
            Named::Easy => "EASY backfill",
            Named::EasyFairShare => "EASY with fair share",
            Named::Default => "default preset",
            Named::Las => "least attained service",
            Named::Oracle => "shortest remaining (oracle)",
            Named::Ours => "Firefly",
        }
    }

    /// Its configuration on top of a site's own (quotas, teams, groups, times).
    pub fn on(self, site: &Policy) -> Policy {
        let without_preemption = |preset: Preset| {
            let mut policy = preset.apply(site.clone());
            // Standbys would mostly be idle, because no preemptible job can use them meanwhile.
            policy.groups.values_mut().for_each(|group| group.standbys = 0);
            policy
        };
        let first = |rule, site: &Policy| Policy {
            order: vec![OrderBy::Overdue, rule, OrderBy::Age],
            preemption: vec![Displace::Opportunistic, Displace::Overdue],
            preset: None,
            ..site.clone()
        };
        match self {
            Named::Fifo => without_preemption(Preset::Fifo),
            Named::Easy => without_preemption(Preset::Easy),
            Named::EasyFairShare => without_preemption(Preset::EasyFairShare),
            Named::Default => Preset::Default.apply(site.clone()),
            Named::Las => first(OrderBy::Attained, site),
            Named::Oracle => first(OrderBy::Shortest, site),
            Named::Ours => site.clone(),
        }
    }
}

impl std::str::FromStr for Named {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let all = [
            ("fifo", Named::Fifo),
            ("easy", Named::Easy),
            ("easy-fair-share", Named::EasyFairShare),
            ("default", Named::Default),
            ("las", Named::Las),
            ("oracle", Named::Oracle),
            ("ours", Named::Ours),
        ];
        let found = all.iter().find(|(n, _)| *n == name).map(|(_, p)| *p);
        found.ok_or_else(|| {
            format!("unknown policy {name:?}: use default, easy, easy-fair-share, fifo, las, oracle or ours")
        })
    }
}

/// The site of a simulation: the core's defaults, without the silence that the simulation does not
/// play (`world.rs` says what it does instead), and with the size of each pool: who asks for more is refused.
pub(crate) fn site(mut policy: Policy, cluster: &Cluster) -> Policy {
    const CENTURY_MS: u64 = 100 * 365 * 86_400_000;
    let mut sizes: BTreeMap<&str, u32> = BTreeMap::new();
    for machine in &cluster.machines {
        *sizes.entry(&machine.group).or_default() += 1;
    }
    for (name, nodes) in sizes {
        let group = policy.groups.entry(name.to_owned()).or_default();
        group.nodes = group.nodes.max(nodes);
    }
    Policy { silent_after_ms: CENTURY_MS, agent_lease_ms: CENTURY_MS, max_finished_jobs: 1, ..policy }
}
