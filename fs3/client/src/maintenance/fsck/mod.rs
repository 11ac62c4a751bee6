//! The file system check: compares the metadata with the chunks on all serving replicas, in both directions, on a live cluster.
//!
//! 1. `metadata` lists all files and their versions in snapshots. Each reference from a file to a data id and generation goes into an external sort (`sorter`).
//! 2. `listing` merges the chunk lists of all targets in the same order, and `compare` joins the two streams.
//! 3. The streams are no snapshot, so the join yields only suspects. `verify` examines each again and drops those that a
//!    concurrent write, truncation, removal, clone or erasure coding explains.
//! 4. `paths` finds the paths of the affected files.
//!
//! All decisions are in the pure modules `rules`, `compare` and `verdict`. Time is linear in files and chunks. Memory holds the
//! sort buffer, one page per target, the chunk list of the largest file and the findings.

mod compare;
mod listing;
mod metadata;
mod paths;
mod report;
mod rules;
mod sorter;
#[cfg(test)]
mod tests;
mod verdict;
mod verify;

pub use report::{
    ChunkReplica, DamagedFile, FileFindings, FileName, MissingChunk, Phase, Progress, ReplicaMismatch,
    Report, UncheckedTarget,
};

use crate::{Credentials, Fs3, FsError, Orphan};
use compare::{Comparison, Suspects};
use firefly_proto::meta::DamageReply;
use firefly_types::{ChainId, lock};
use futures::future::BoxFuture;
use listing::{Listing, Storage};
use metadata::{FilePages, Metadata};
use rules::FileMap;
use sorter::Sorter;
use std::collections::BTreeSet;

/// Bytes of references that are sorted in memory. More than that go to a temporary file.
const SORT_BUFFER_BYTES: usize = 32 << 20;

/// One run of the check.
struct Check<'a> {
    metadata: Metadata<'a>,
    storage: Storage<'a>,
    progress: &'a (dyn Fn(Progress) + Sync),
    /// The inode and version of each file that was found damaged.
    damaged_versions: std::sync::Mutex<Vec<(u64, u64)>>,
}

impl Fs3 {
    /// Checks the whole file system and changes nothing; for root. Damage and unreachable storage servers are part of the report.
    ///
    /// # Errors
    /// The metadata server cannot be asked, or the temporary file in `TMPDIR` cannot be written.
    pub async fn fsck(
        &self,
        who: &Credentials,
        progress: &(dyn Fn(Progress) + Sync),
    ) -> Result<Report, FsError> {
        let check = Check::new(self, who, progress);
        let mut report = Report::default();
        let suspects = check.scan(true, &mut report).await?;
        check.verify_files(&suspects, &mut report).await?;
        check.verify_orphans(suspects.orphans, &mut report).await?;
        check.name_files(&mut report).await?;
        check.note_unchecked(&mut report);
        Ok(report)
    }

    /// As [`Fs3::fsck`], without the search for orphaned data.
    pub fn find_damage<'a>(&'a self, who: &'a Credentials) -> BoxFuture<'a, Result<Report, FsError>> {
        Box::pin(async move {
            let check = Check::new(self, who, &|_| ());
            let mut report = Report::default();
            let suspects = check.scan(true, &mut report).await?;
            check.verify_files(&suspects, &mut report).await?;
            check.name_files(&mut report).await?;
            check.note_unchecked(&mut report);
            Ok(report)
        })
    }

    /// The metadata server's list of damaged files, with the paths that `who` may see. The server examines the files in
    /// `suspects` unless it lists them already. With `check`, it brings the whole list up to date.
    pub async fn damage(
        &self,
        who: &Credentials,
        suspects: &[u64],
        check: bool,
    ) -> Result<DamageReply, FsError> {
        Metadata::new(self, who).damage(suspects, check).await
    }

    /// Data that no file refers to, and the number of those whose chunks cannot be those of one file; for root.
    ///
    /// # Errors
    /// As [`Fs3::fsck`]. Also if no replica of a chain answers, because the result would lack that chain's chunks.
    pub async fn orphans(&self, who: &Credentials) -> Result<(Vec<Orphan>, usize), FsError> {
        let check = Check::new(self, who, &|_| ());
        let mut report = Report::default();
        let suspects = check.scan(false, &mut report).await?;
        check.verify_orphans(suspects.orphans, &mut report).await?;
        check.note_unchecked(&mut report);
        report.need_all_chains()?;
        Ok((report.orphans, report.odd))
    }

    /// Calls `each` with the path of every file that may have data on one of these chains, in order; for root. Files in the trash
    /// and open files without a name are included and marked so. Asks only the metadata server.
    pub async fn files_on_chains(
        &self,
        who: &Credentials,
        chains: &[ChainId],
        mut each: impl FnMut(String),
    ) -> Result<(), FsError> {
        let metadata = Metadata::new(self, who);
        let chains: BTreeSet<ChainId> = chains.iter().copied().collect();
        let (mut pages, mut inodes) = (FilePages::new(false), BTreeSet::new());
        while let Some(page) = pages.next(&metadata).await? {
            // The placement of a file with a damaged record is unknown, so it may be affected.
            let is_affected =
                |file: &&_| FileMap::new(file).map_or(true, |map| !map.chains().is_disjoint(&chains));
            inodes.extend(page.files.iter().filter(is_affected).map(rules::inode_of));
        }
        let names = paths::find(&metadata, &inodes).await?;
        let mut names: Vec<String> = names.values().map(FileName::to_string).collect();
        names.sort_unstable();
        names.into_iter().for_each(&mut each);
        Ok(())
    }
}

impl<'a> Check<'a> {
    fn new(fs: &'a Fs3, who: &'a Credentials, progress: &'a (dyn Fn(Progress) + Sync)) -> Self {
        Self {
            metadata: Metadata::new(fs, who),
            storage: Storage::new(&fs.shared.io),
            progress,
            damaged_versions: Default::default(),
        }
    }

    /// Lists all files, then all chunks, and joins them. In this order a chunk that a file needs was durable before it is looked
    /// for, so ordinary writers cause no suspects of missing data.
    async fn scan(&self, check_inline: bool, report: &mut Report) -> Result<Suspects, FsError> {
        let (mut sorter, mut suspects) = (Sorter::new(SORT_BUFFER_BYTES), Suspects::default());
        let (mut pages, mut done) = (FilePages::new(check_inline), 0);
        let (total, mut chains) = (self.metadata.inode_count().await?, BTreeSet::new());
        while let Some(page) = pages.next(&self.metadata).await? {
            done += u64::from(page.inodes);
            report.files += page.files.len() as u64;
            for file in page.files {
                if !file.damage.is_empty() {
                    suspects.files.insert(rules::inode_of(&file));
                }
                for (data, reference) in compare::references(file) {
                    chains.extend(rules::named_chains(&reference));
                    sorter.push(data, &reference)?;
                }
            }
            (self.progress)(Progress { phase: Phase::Metadata, done, total: total.max(done) });
        }
        let total = sorter.len();
        let mut comparison = Comparison::new(sorter.finish()?, suspects);
        chains.extend(self.storage.all_chains());
        let mut listing = Listing::new(&self.storage, chains, 0..=u64::MAX);
        while let Some(batch) = listing.next().await {
            comparison.advance(&batch)?;
            (self.progress)(Progress { phase: Phase::Storage, done: comparison.references, total });
        }
        report.chunks = comparison.chunks;
        Ok(comparison.suspects)
    }

    async fn name_files(&self, report: &mut Report) -> Result<(), FsError> {
        let inodes: BTreeSet<u64> = report.names_mut().map(|name| name.inode_id).collect();
        (self.progress)(Progress { phase: Phase::Paths, done: 0, total: inodes.len() as u64 });
        let names = paths::find(&self.metadata, &inodes).await?;
        for name in report.names_mut() {
            if let Some(found) = names.get(&name.inode_id) {
                name.clone_from(found);
            }
        }
        report.damaged_files.sort_by(|a, b| a.name.cmp(&b.name));
        self.drop_repaired(report).await
    }

    fn note_unchecked(&self, report: &mut Report) {
        let skipped = lock(&self.storage.skipped);
        report.unchecked_targets = skipped.targets.values().cloned().collect();
        report.unchecked_chains = skipped.chains.iter().copied().collect();
    }
}
