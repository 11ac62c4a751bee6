//! The detection of competing histories. Each recovery starts a branch, and the newest backup may be on one that was
//! abandoned.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The backup from which a cluster was recovered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BranchPoint {
    pub(crate) backup: String,
    pub(crate) cluster: String,
    pub(crate) time_ms: u64,
    /// If it was not recorded, the dates decide.
    pub(crate) sequence: Option<u64>,
}

impl BranchPoint {
    /// Whether a backup of the same cluster is this one, or an older one.
    pub(crate) fn includes(&self, sequence: u64, time_ms: u64) -> bool {
        self.sequence.map_or(time_ms <= self.time_ms, |own| sequence <= own)
    }
}

/// The backups of one cluster.
pub(crate) struct Branch {
    pub(crate) newest_ms: u64,
    pub(crate) newest_sequence: u64,
    pub(crate) source: Option<BranchPoint>,
}

/// The other clusters that may have data which the cluster `head` lacks.
pub(crate) fn competitors<'a>(branches: &BTreeMap<&'a str, Branch>, head: &str) -> Vec<&'a str> {
    let (mut ancestors, mut cluster, mut first_branch_ms) = (BTreeMap::new(), head, None);
    while let Some(source) = branches.get(cluster).and_then(|branch| branch.source.as_ref())
        && ancestors.insert(source.cluster.as_str(), source).is_none()
    {
        (cluster, first_branch_ms) = (source.cluster.as_str(), Some(source.time_ms));
    }
    let competes = |cluster: &str, branch: &Branch| match ancestors.get(cluster) {
        Some(source) => !source.includes(branch.newest_sequence, branch.newest_ms),
        // Only the dates tell that a side branch had ended before this one began.
        None => cluster != head && Some(branch.newest_ms) > first_branch_ms,
    };
    branches
        .iter()
        .filter(|(cluster, branch)| competes(cluster, branch))
        .map(|(cluster, _)| *cluster)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each cluster has its newest backup's time, and its source's cluster and time. The last cluster is the newest.
    fn competing(clusters: &[(&str, u64, &str, u64)]) -> String {
        let point = |&(_, _, cluster, time_ms): &(&str, u64, &str, u64)| {
            (time_ms > 0).then(|| BranchPoint {
                backup: String::new(),
                cluster: cluster.into(),
                time_ms,
                sequence: None,
            })
        };
        let points: Vec<_> = clusters.iter().map(point).collect();
        let branches = (clusters.iter().zip(&points)).map(|(cluster, point)| {
            (cluster.0, Branch { newest_ms: cluster.1, newest_sequence: 0, source: point.clone() })
        });
        competitors(&branches.collect(), clusters[clusters.len() - 1].0).concat()
    }

    #[test]
    fn the_dates_do_not_decide_between_a_cluster_and_its_successor() {
        let winners = |original_ms, original_sequence| {
            let source =
                BranchPoint { backup: String::new(), cluster: "a".into(), time_ms: 50, sequence: Some(7) };
            let original =
                Branch { newest_ms: original_ms, newest_sequence: original_sequence, source: None };
            let successor = Branch { newest_ms: 10, newest_sequence: 1, source: Some(source) };
            let branches = BTreeMap::from([("a", original), ("b", successor)]);
            ["a", "b"].map(|head| competitors(&branches, head).is_empty())
        };
        assert_eq!([winners(50, 7), winners(5, 8)], [[false, true], [false, false]]);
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
