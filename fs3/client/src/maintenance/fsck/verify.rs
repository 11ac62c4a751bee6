//! The second examination of each suspect: the requests whose replies `verdict` judges.

use super::Check;
use super::compare::Suspects;
use super::listing::Listing;
use super::metadata::FilePages;
use super::report::{DamagedFile, FileName, Phase, Progress, ReplicaMismatch, Report};
use super::rules::{Coverage, FileMap, Stored, by_chunk, differs};
use super::verdict::{FileTrial, Round, Verdict, confirm_mismatch};
use crate::FsError;
use crate::maintenance::orphans::reconstruct;
use crate::parallel::all;
use firefly_proto::meta::ListedFile;
use firefly_types::{ChainId, DataId, Generation, lock};
use fs3_core::shares::Data;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::time::Duration;

/// Suspects between two reports of progress.
const BATCH: usize = 256;

/// Pause before a changing file is examined again, so that the rounds do not all see one step of one operation.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Differing chunks of one data id and chain that are probed for pending updates.
const MAX_PROBES: usize = 8;

enum Outcome {
    Clean,
    Damaged(DamagedFile),
    Busy(u64),
    Mismatch(ReplicaMismatch),
}

impl Check<'_> {
    /// Verifies the suspect files and replicas.
    pub(super) async fn verify_files(&self, suspects: &Suspects, report: &mut Report) -> Result<(), FsError> {
        let (mut files, mut replicas) = (suspects.files.iter(), suspects.replicas.iter());
        let (mut done, total) = (0, (files.len() + replicas.len()) as u64);
        while done < total {
            (self.progress)(Progress { phase: Phase::Verification, done, total });
            let mut work: Vec<BoxFuture<'_, Result<Outcome, FsError>>> = Vec::new();
            for id in files.by_ref().take(BATCH) {
                work.push(Box::pin(self.verify_file(*id, suspects.oversized.contains(id))));
            }
            for ((data, chain), inodes) in replicas.by_ref().take(BATCH) {
                work.push(Box::pin(async move { Ok(self.verify_replicas(*data, *chain, inodes).await) }));
            }
            done += work.len() as u64;
            for outcome in all(work).await {
                match outcome? {
                    Outcome::Clean => {}
                    Outcome::Damaged(file) => report.damaged_files.push(file),
                    Outcome::Busy(id) => report.busy_files.push(FileName::unresolved(id)),
                    Outcome::Mismatch(mismatch) => report.mismatches.push(mismatch),
                }
            }
        }
        report.mismatches.sort_by_key(|mismatch| mismatch.chunk);
        Ok(())
    }

    /// Drops the damaged files that were rewritten or deleted while their paths were looked up.
    pub(super) async fn drop_repaired(&self, report: &mut Report) -> Result<(), FsError> {
        let (damaged, mut repaired) = (std::mem::take(&mut *lock(&self.damaged_versions)), BTreeSet::new());
        for files in damaged.chunks(BATCH) {
            let check = |&(id, version): &(u64, u64)| -> BoxFuture<'_, Result<Option<u64>, FsError>> {
                Box::pin(async move {
                    let now = self.metadata.file(id).await?.and_then(|file| file.inode);
                    let has_changed = now.is_none_or(|inode| inode.version != version);
                    Ok((has_changed && matches!(self.verify_file(id, false).await?, Outcome::Clean))
                        .then_some(id))
                })
            };
            for id in all(files.iter().map(check).collect::<Vec<_>>()).await {
                repaired.extend(id?);
            }
        }
        report.damaged_files.retain(|file| !repaired.contains(&file.name.inode_id));
        Ok(())
    }

    async fn verify_file(&self, id: u64, is_oversized: bool) -> Result<Outcome, FsError> {
        let mut trial = FileTrial::default();
        loop {
            let Some(before) = self.metadata.file(id).await? else { return Ok(Outcome::Clean) };
            let (stored, coverage) = self.chunks_of(&before, is_oversized).await;
            let Some(after) = self.metadata.file(id).await? else { return Ok(Outcome::Clean) };
            match trial.judge(&Round { before: &before, stored: &stored, coverage: &coverage, after: &after })
            {
                Verdict::Clean => return Ok(Outcome::Clean),
                Verdict::Busy => return Ok(Outcome::Busy(id)),
                Verdict::Repeat => tokio::time::sleep(ROUND_PAUSE).await,
                Verdict::Confirmed(findings) => {
                    let (length, version) =
                        before.inode.map_or((0, 0), |inode| (inode.length, inode.version));
                    lock(&self.damaged_versions).push((id, version));
                    let name = FileName::unresolved(id);
                    return Ok(Outcome::Damaged(DamagedFile { name, length, findings }));
                }
            }
        }
    }

    /// The replicas of all data of a file. Most files use few chains of their layout, so the others are asked only if needed.
    async fn chunks_of(&self, file: &ListedFile, is_oversized: bool) -> (Vec<Stored>, Coverage) {
        let (mut stored, mut coverage, mut unlisted) = (Vec::new(), Coverage::new(), BTreeSet::new());
        let Ok(map) = FileMap::new(file) else { return (stored, coverage) };
        let used = map.chains();
        for data in map.data() {
            let possible = map.possible_chains(data).iter().copied();
            let chains: BTreeSet<ChainId> =
                possible.filter(|chain| is_oversized || used.contains(chain)).collect();
            let (found, covered) = self.storage.list(data, chains.clone()).await;
            unlisted.extend(chains.into_iter().filter(|chain| !covered.contains_key(chain)));
            stored.extend(found);
            coverage.extend(covered);
        }
        // A chain that failed for one of the data says nothing about the file.
        coverage.retain(|chain, _| !unlisted.contains(chain));
        (stored, coverage)
    }

    async fn verify_replicas(&self, data: Data, chain: ChainId, inodes: &[u64]) -> Outcome {
        let (first, coverage) = self.storage.list(data, [chain].into()).await;
        let differing = by_chunk(&first).filter(|replicas| differs(replicas, &coverage));
        let candidates: Vec<_> = differing.map(|replicas| replicas[0].chunk).take(MAX_PROBES).collect();
        let mut idle = BTreeSet::new();
        for chunk in candidates {
            if self.storage.is_idle(chunk, chain, &coverage).await {
                idle.insert(chunk);
            }
        }
        if idle.is_empty() {
            return Outcome::Clean;
        }
        let (second, covered) = self.storage.list(data, [chain].into()).await;
        let files = inodes.iter().copied().map(FileName::unresolved).collect();
        match confirm_mismatch(&first, &idle, &second, &covered).filter(|_| covered == coverage) {
            Some(mismatch) => Outcome::Mismatch(ReplicaMismatch { files, ..mismatch }),
            None => Outcome::Clean,
        }
    }

    /// Verifies data for which the scan found no reference.
    ///
    /// Data move forward through these states: a file's own, shared, queued for deletion, deleted. They have their first
    /// reference before a chunk is written. The steps look for the states in the same order, so data that move on during one step
    /// are found by the next. The exception is the last holder of shared data, which can take them back as its own. The listing of
    /// files finds those in either state.
    pub(super) async fn verify_orphans(
        &self,
        mut suspects: BTreeSet<Data>,
        report: &mut Report,
    ) -> Result<(), FsError> {
        let total = suspects.len() as u64;
        // Not needed for the proof, but it often saves the second listing of all files.
        self.metadata.remove_referenced(&mut suspects).await?;
        let mut pages = FilePages::new(false);
        while !suspects.is_empty()
            && let Some(page) = pages.next(&self.metadata).await?
        {
            for inode in page.files.iter().filter_map(|file| file.inode.as_ref()) {
                suspects.remove(&(DataId(inode.data_id), Generation(inode.generation)));
                for share in &inode.shares {
                    suspects.remove(&(DataId(share.data_id), Generation(share.generation)));
                }
            }
            (self.progress)(Progress {
                phase: Phase::Verification,
                done: total - suspects.len() as u64,
                total,
            });
        }
        self.metadata.remove_referenced(&mut suspects).await?;
        let (Some(first), Some(last)) = (suspects.first(), suspects.last()) else { return Ok(()) };
        let mut listing =
            Listing::new(&self.storage, self.storage.all_chains(), first.0.get()..=last.0.get());
        let chunk_bytes = self.storage.default_chunk_bytes();
        while let Some(batch) = listing.next().await {
            for stored in batch.stored.chunk_by(|a, b| a.data() == b.data()) {
                if !suspects.contains(&stored[0].data()) {
                    continue;
                }
                let longest =
                    by_chunk(stored).filter_map(|replicas| replicas.iter().max_by_key(|r| r.state.length));
                let found =
                    longest.map(|chunk| (chunk.chunk.index, chunk.chain, chunk.state.length)).collect();
                match reconstruct(stored[0].data(), found, chunk_bytes) {
                    Some(orphan) => report.orphans.push(orphan),
                    None => report.odd += 1,
                }
            }
        }
        Ok(())
    }
}
