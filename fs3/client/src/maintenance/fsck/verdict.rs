//! The rules by which a suspect becomes a finding. Pure.

use super::report::{FileFindings, ReplicaMismatch};
use super::rules::{Coverage, FileMap, Stored, by_chunk, differs};
use firefly_proto::meta::ListedFile;
use firefly_types::ChunkId;
use std::collections::BTreeSet;

/// How often a file that keeps changing is examined.
const MAX_ROUNDS: u32 = 4;

/// One examination: the file's record, then its chunks, then its record again.
pub(super) struct Round<'a> {
    pub(super) before: &'a ListedFile,
    pub(super) stored: &'a [Stored],
    pub(super) coverage: &'a Coverage,
    pub(super) after: &'a ListedFile,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Clean,
    Confirmed(FileFindings),
    /// Another round is needed.
    Repeat,
    /// The file changed in every round, in a way that could explain what is missing.
    Busy,
}

/// The examination of one suspect file.
#[derive(Default)]
pub(super) struct FileTrial {
    rounds: u32,
    /// Chunks that were missing in every round. Lost chunks do not come back, whereas those that a race hid do.
    persistent: Option<BTreeSet<ChunkId>>,
    /// A truncation or a punched hole may have removed chunks during a round.
    may_have_shrunk: bool,
}

impl FileTrial {
    pub(super) fn judge(&mut self, round: &Round<'_>) -> Verdict {
        let findings = inspect(round.before, round.stored, round.coverage);
        if findings.is_clean() {
            return Verdict::Clean;
        }
        let (Some(before), Some(after)) = (&round.before.inode, &round.after.inode) else {
            return Verdict::Busy;
        };
        let is_unchanged = before.version == after.version && round.before.has_tail == round.after.has_tail;
        let has_writer = round.before.has_writer || round.after.has_writer;
        // The server found an error in the record within one snapshot, so no race explains it.
        if findings.metadata_error.is_some() || (is_unchanged && !has_writer) {
            return Verdict::Confirmed(findings);
        }
        self.rounds += 1;
        self.may_have_shrunk |= before.truncate_version != after.truncate_version;
        let missing: BTreeSet<ChunkId> = findings.first_missing.iter().map(|missing| missing.chunk).collect();
        let persistent = self.persistent.get_or_insert_with(|| missing.clone());
        persistent.retain(|chunk| missing.contains(chunk));
        if self.rounds < MAX_ROUNDS {
            return Verdict::Repeat;
        }
        let degraded_stripes = if is_unchanged { findings.degraded_stripes } else { 0 };
        match persistent.is_empty() {
            true if degraded_stripes == 0 => Verdict::Clean,
            true => {
                let incomplete = findings.incomplete;
                Verdict::Confirmed(FileFindings { degraded_stripes, incomplete, ..FileFindings::default() })
            }
            false if self.may_have_shrunk => Verdict::Busy,
            false => Verdict::Confirmed(FileFindings { excess_bytes: 0, degraded_stripes, ..findings }),
        }
    }
}

/// Everything that is wrong with a file. `stored` has the listed replicas of all its data.
pub(super) fn inspect(file: &ListedFile, stored: &[Stored], coverage: &Coverage) -> FileFindings {
    let mut findings = FileFindings::default();
    match FileMap::new(file) {
        _ if !file.damage.is_empty() => findings.metadata_error = Some(file.damage.clone()),
        Err(error) => findings.metadata_error = Some(error.to_string()),
        Ok(map) => map.data().into_iter().for_each(|data| map.check(data, stored, coverage, &mut findings)),
    }
    findings
}

/// The chunks of one chain that differ, given two listings and the chunks that had no pending update on any replica in between.
///
/// An update commits at the tail first. Until it has committed at the head as well, it is pending there. So replicas that differ
/// before and after a moment without a pending update, and did not change, really differ. The result names no files yet.
pub(super) fn confirm_mismatch(
    first: &[Stored],
    idle: &BTreeSet<ChunkId>,
    second: &[Stored],
    coverage: &Coverage,
) -> Option<ReplicaMismatch> {
    let is_unchanged = |replicas: &&[Stored]| {
        let start = first.partition_point(|other| other.chunk < replicas[0].chunk);
        by_chunk(&first[start..]).next() == Some(*replicas)
    };
    let differing = || by_chunk(second).filter(|replicas| differs(replicas, coverage)).filter(is_unchanged);
    let example = differing().find(|replicas| idle.contains(&replicas[0].chunk))?;
    let Stored { chunk, chain, .. } = example[0];
    let state_on =
        |target| example.iter().find(|replica| replica.target == target).map(|replica| replica.state);
    let replicas = coverage.get(&chain)?.iter().map(|target| (*target, state_on(*target))).collect();
    Some(ReplicaMismatch { files: Vec::new(), chain, chunks: differing().count() as u64, chunk, replicas })
}
