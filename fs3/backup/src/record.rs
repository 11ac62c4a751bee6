//! What Firefly records about a backup.
//!
//! The record is in the `description` of the restic snapshot, where it is read without the index. restic drops that field
//! when it copies or tags a snapshot, so the top tree has the record too. Its node is a socket, which restic never restores.

use crate::limits::Limits;
use crate::{migrate, node};
use anyhow::Result;
use rustic_core::TreeId;
use rustic_core::jiff::Timestamp;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::repofile::{Metadata, Node, NodeType, SnapshotFile, StringList};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};

/// A backup records this many of its failures.
const MAX_FAILURES: usize = 100;
/// More paths are replaced by the directories above them.
const MAX_GAPS: usize = 1000;
const ATTRIBUTE: &str = "fs3.record";
/// The tag of a complete backup, and that of an incomplete one.
const STATES: [&str; 2] = ["complete", "incomplete"];

/// A file that was not backed up or restored.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Failure {
    /// Its path in fs3.
    pub path: String,
    /// The cause.
    pub error: String,
}

impl Failure {
    pub(crate) fn new(path: &Path, error: impl Display) -> Self {
        Self { path: path.display().to_string(), error: format!("{error:#}") }
    }
}

/// The paths at or below which a backup may lack files. As in [`Failure`], invalid UTF-8 is replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gaps(pub(crate) BTreeSet<PathBuf>);

impl Gaps {
    pub(crate) fn of(failures: &[Failure]) -> Self {
        Self(failures.iter().map(|failure| failure.path.clone().into()).collect())
    }

    pub(crate) fn covers(&self, path: &Path) -> bool {
        Path::new(&*path.to_string_lossy()).ancestors().any(|above| self.0.contains(above))
    }

    /// Whether a file at or below `path` may be missing.
    pub(crate) fn overlaps(&self, path: &Path) -> bool {
        let path = PathBuf::from(&*path.to_string_lossy());
        self.covers(&path) || self.0.range(path.clone()..).next().is_some_and(|gap| gap.starts_with(path))
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let both = self.0.iter().chain(&other.0).filter(|gap| self.covers(gap) && other.covers(gap));
        Self(both.cloned().collect())
    }
}

/// The identity of a snapshot. Its name is random, because a recovered cluster assigns the same IDs again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotName {
    pub(crate) id: u64,
    pub(crate) name: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The version of this format.
    pub(crate) firefly: u32,
    pub(crate) path: String,
    pub(crate) cluster: String,
    pub(crate) description: String,
    pub(crate) tags: Vec<String>,
    pub(crate) snapshot: SnapshotName,
    pub(crate) failures: Vec<Failure>,
    pub(crate) failure_count: u64,
    /// The number of earlier repairs of the repository. After another one, this backup may lack data.
    pub(crate) repairs: usize,
    pub(crate) limits: Limits,
    #[serde(default)]
    pub(crate) exclude: Vec<String>,
    /// The place among the cluster's backups, if that is above the snapshot's ID.
    #[serde(default)]
    pub(crate) sequence: u64,
    /// Only if `failures` is cut off.
    #[serde(default)]
    pub(crate) gaps: Option<Gaps>,
    /// The directory's tree as it was backed up.
    #[serde(default)]
    pub(crate) tree: Option<TreeId>,
}

impl Record {
    pub(crate) const VERSION: u32 = 1;

    pub(crate) fn with_failures(self, mut failures: Vec<Failure>) -> Self {
        failures.sort();
        let (failure_count, Gaps(mut gaps)) = (failures.len() as u64, Gaps::of(&failures));
        while gaps.len() > MAX_GAPS {
            let depth = gaps.iter().map(|gap| gap.iter().count()).max().unwrap_or(1);
            gaps = gaps.iter().map(|gap| gap.iter().take(depth - 1).collect()).collect();
        }
        let gaps = (failures.len() > MAX_FAILURES).then_some(Gaps(gaps));
        failures.truncate(MAX_FAILURES);
        Self { failures, failure_count, gaps, ..self }
    }

    pub(crate) fn gaps(&self) -> Gaps {
        match &self.gaps {
            Some(gaps) => gaps.clone(),
            None if self.failure_count > self.failures.len() as u64 => {
                Gaps([self.path.clone().into()].into())
            }
            None => Gaps::of(&self.failures),
        }
    }

    /// The nodes of the top tree. The last one is the directory, so the record sorts first.
    pub(crate) fn top_tree(&self, directory: Node) -> Result<Vec<Node>> {
        let name =
            ["!firefly-record", "\u{1}"].into_iter().find(|name| *directory.name() > **name).unwrap_or("\0");
        let meta = Metadata { mode: Some(node::SOCKET_BIT), ..Metadata::default() };
        let mut socket = Node::new_node(name.as_ref(), NodeType::Socket, meta);
        node::push_xattr(&mut socket, ATTRIBUTE.into(), serde_json::to_vec(self)?);
        Ok(vec![socket, directory])
    }

    pub(crate) fn to_file(&self, tree: TreeId, time: Timestamp) -> Result<SnapshotFile> {
        let (mut paths, mut tags, is_incomplete) =
            (StringList::default(), StringList::default(), self.failure_count > 0);
        paths.add(self.path.clone());
        self.tags.iter().for_each(|tag| tags.add(tag.clone()));
        tags.add(STATES[usize::from(is_incomplete)].into());
        Ok(SnapshotFile {
            time: time.to_zoned(TimeZone::UTC),
            program_version: concat!("firefly ", env!("CARGO_PKG_VERSION")).into(),
            // restic's retention groups by host. So it keeps each cluster's complete backups apart from all others.
            hostname: format!("firefly-{}{}", self.cluster, if is_incomplete { "-incomplete" } else { "" }),
            description: Some(serde_json::to_string(self)?),
            tree,
            paths,
            tags,
            ..SnapshotFile::default()
        })
    }

    fn parse(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok().filter(|record: &Self| record.firefly == Self::VERSION)
    }

    /// The record of a restic snapshot. `top_tree` is called only if restic has rewritten that. `None`: another program
    /// made it.
    pub(crate) fn read<N: AsRef<Vec<Node>>>(
        file: &SnapshotFile,
        top_tree: impl FnOnce() -> Result<N>,
    ) -> Result<Option<Self>> {
        if let Some(record) = file.description.as_ref().and_then(|json| Self::parse(json.as_bytes())) {
            return Ok(Some(record));
        }
        let path = file.paths.iter().next().cloned().unwrap_or_default();
        let tags = file.tags.iter().filter(|tag| !STATES.contains(&tag.as_str())).cloned().collect();
        let lacking = |cause| vec![Failure::new(Path::new(&path), cause)];
        if let Some(is_complete) = migrate::was_complete(file) {
            let failures =
                if is_complete { Vec::new() } else { lacking("restic has dropped the list of its failures") };
            return Ok(Some(Self { path, tags, ..Self::default() }.with_failures(failures)));
        }
        let host = &file.hostname;
        let nodes = match top_tree() {
            Err(_) if !host.starts_with("firefly-") => return Ok(None),
            nodes => nodes?,
        };
        let (first, last) = (nodes.as_ref().first(), nodes.as_ref().last());
        let record = match first.and_then(|node| node::xattr(node, ATTRIBUTE)).and_then(Self::parse) {
            Some(stored) => stored,
            None if host.starts_with("firefly-") && file.tags.iter().any(|tag| STATES.contains(&&**tag)) => {
                Self { path: path.clone(), ..Self::default() }
            }
            None => return Ok(None),
        };
        let record = Self { tags, ..record };
        if record.tree.is_some() && record.tree == last.and_then(|node| node.subtree) {
            return Ok(Some(record));
        }
        let cause = "restic has rewritten its directories, so files may be missing or truncated";
        Ok(Some(record.with_failures(lacking(cause))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gaps_cover_every_failure_and_little_else() {
        let failures: Vec<_> =
            (0..3000).map(|n| Failure::new(format!("/a/{}/{n}", n % 7).as_ref(), "lost")).collect();
        let record = Record { path: "/".into(), ..Record::default() }.with_failures(failures.clone());
        let gaps = record.gaps();
        assert!(failures.iter().all(|failure| gaps.covers(failure.path.as_ref())));
        assert_eq!(
            ["/a", "/a/1/x", "/a/7", "/a/10"].map(|path| gaps.overlaps(path.as_ref())),
            [true, true, false, false]
        );
        assert!(Record { gaps: None, ..record }.gaps().covers("/b".as_ref()));
    }
}
