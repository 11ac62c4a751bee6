//! The detection of competing histories. Each recovery starts a branch, and the newest backup may be on one that only a
//! rehearsal used.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The backup from which a cluster was recovered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BranchPoint {
    pub(crate) backup: String,
    pub(crate) cluster: String,
    pub(crate) time_ms: u64,
}

/// The backups of one cluster.
pub(crate) struct Branch<'a> {
    pub(crate) newest_ms: u64,
    pub(crate) source: Option<&'a BranchPoint>,
}

/// The other clusters that may have data which the cluster `newest` lacks.
pub(crate) fn competitors<'a>(branches: &BTreeMap<&'a str, Branch<'a>>, newest: &'a str) -> Vec<&'a str> {
    // The time up to which `newest` has the data of each ancestor.
    let mut inherited = BTreeMap::from([(newest, u64::MAX)]);
    let (mut cluster, mut first_branch_ms) = (newest, 0);
    while let Some(source) = branches.get(cluster).and_then(|branch| branch.source)
        && !inherited.contains_key(source.cluster.as_str())
    {
        (cluster, first_branch_ms) = (source.cluster.as_str(), source.time_ms);
        inherited.insert(cluster, source.time_ms);
    }
    let limit = |cluster: &str| inherited.get(cluster).copied().unwrap_or(first_branch_ms);
    let newer = branches.iter().filter(|(cluster, branch)| branch.newest_ms > limit(cluster));
    newer.map(|(cluster, _)| *cluster).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each cluster has its newest backup's time, and its source's cluster and time. The last cluster is the newest.
    fn competing(clusters: &[(&str, u64, &str, u64)]) -> String {
        let point = |&(_, _, cluster, time_ms): &(&str, u64, &str, u64)| {
            (time_ms > 0).then(|| BranchPoint { backup: String::new(), cluster: cluster.into(), time_ms })
        };
        let points: Vec<_> = clusters.iter().map(point).collect();
        let branches = (clusters.iter().zip(&points))
            .map(|(cluster, point)| (cluster.0, Branch { newest_ms: cluster.1, source: point.as_ref() }));
        competitors(&branches.collect(), clusters[clusters.len() - 1].0).concat()
    }

    #[test]
    fn only_a_history_without_competing_branches_has_a_default_backup() {
        assert_eq!(competing(&[("a", 2, "", 0), ("b", 3, "a", 2), ("c", 4, "b", 3)]), "");
        assert_eq!(competing(&[("a", 2, "", 0), ("b", 3, "a", 1)]), "a");
        assert_eq!(competing(&[("a", 2, "", 0), ("b", 3, "a", 1), ("c", 4, "b", 3)]), "a");
        assert_eq!(competing(&[("a", 1, "", 0), ("b", 2, "a", 1), ("c", 3, "a", 1)]), "b");
        // The original continued after a rehearsal, and was then recovered from its newest backup.
        assert_eq!(competing(&[("b", 2, "a", 1), ("a", 3, "", 0)]), "b");
        assert_eq!(competing(&[("b", 2, "a", 1), ("a", 3, "", 0), ("c", 4, "a", 3)]), "");
    }
}
