//! The merge join of the files' references with the stored chunks, both sorted by data id and generation. Pure.

use super::report::FileFindings;
use super::rules::{Coverage, FileMap, Stored, by_chunk, differs, inode_of};
use crate::FsError;
use firefly_proto::meta::{Inode, ListedFile, Share};
use firefly_types::{ChainId, DataId, Generation};
use fs3_core::shares::Data;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;

/// One data id and generation, and a file's record reduced to what concerns those data.
pub(super) type Reference = (Data, ListedFile);

/// One reference for the file's own data and one for each shared data.
pub(super) fn references(mut file: ListedFile) -> Vec<Reference> {
    let Some(inode) = &mut file.inode else { return Vec::new() };
    let own = (DataId(inode.data_id), Generation(inode.generation));
    if let Some(layout) = &mut inode.layout {
        // Most files use only the first of many chains, and the sort is as large as its records.
        let chunks = inode.length.div_ceil(layout.chunk_bytes.max(1).into()).max(1);
        layout.chains.truncate(usize::try_from(chunks).unwrap_or(usize::MAX));
    }
    let mut shared: BTreeMap<Data, Vec<Share>> = BTreeMap::new();
    for share in &inode.shares {
        shared.entry((DataId(share.data_id), Generation(share.generation))).or_default().push(*share);
    }
    let mut references = Vec::with_capacity(shared.len() + 1);
    if !shared.is_empty() {
        let bare = Inode { shares: Vec::new(), coded: Vec::new(), ..inode.clone() };
        for (data, shares) in shared {
            let coded = inode.coded.iter().filter(|coded| coded.data_id == data.0.get()).cloned().collect();
            let inode = Some(Inode { shares, coded, ..bare.clone() });
            references.push((data, ListedFile { inode, ..ListedFile::default() }));
        }
    }
    references.push((own, file));
    references
}

/// All listed replicas of a range of data ids. Consecutive batches cover consecutive ranges.
pub(super) struct Batch {
    pub(super) stored: Vec<Stored>,
    /// The end of the range, inclusive.
    pub(super) last: DataId,
    pub(super) coverage: Coverage,
}

/// Differences that the scan saw. Concurrent changes explain most of them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Suspects {
    /// Inode numbers.
    pub(super) files: BTreeSet<u64>,
    /// Those of `files` that had bytes past their length, which may be on any chain of the layout.
    pub(super) oversized: BTreeSet<u64>,
    /// Data whose replicas differ on a chain, and the files that refer to them.
    pub(super) replicas: BTreeMap<(Data, ChainId), Vec<u64>>,
    /// Data without a reference.
    pub(super) orphans: BTreeSet<Data>,
}

pub(super) struct Comparison<I: Iterator> {
    pending: Peekable<I>,
    pub(super) suspects: Suspects,
    /// References that are done.
    pub(super) references: u64,
    /// Chunks that are done.
    pub(super) chunks: u64,
}

impl<I: Iterator<Item = Result<Reference, FsError>>> Comparison<I> {
    pub(super) fn new(references: I, suspects: Suspects) -> Self {
        Self { pending: references.peekable(), suspects, references: 0, chunks: 0 }
    }

    /// Judges the batch and all references to its range.
    pub(super) fn advance(&mut self, batch: &Batch) -> Result<(), FsError> {
        for stored in batch.stored.chunk_by(|a, b| a.data() == b.data()) {
            let data = stored[0].data();
            let files = self.check_references(data, stored, &batch.coverage)?;
            if files.is_empty() {
                self.suspects.orphans.insert(data);
            }
            for replicas in by_chunk(stored) {
                self.chunks += 1;
                if !files.is_empty() && differs(replicas, &batch.coverage) {
                    self.suspects.replicas.entry((data, replicas[0].chain)).or_insert_with(|| files.clone());
                }
            }
        }
        self.check_references((batch.last, Generation(u32::MAX)), &[], &batch.coverage).map(drop)
    }

    /// Judges the references up to `last`. Only `last` has chunks, those in `stored`. Returns the files that refer to `last`.
    fn check_references(
        &mut self,
        last: Data,
        stored: &[Stored],
        coverage: &Coverage,
    ) -> Result<Vec<u64>, FsError> {
        let mut files = Vec::new();
        while let Some(next) = self.pending.next_if(|next| !matches!(next, Ok((data, _)) if *data > last)) {
            let (data, file) = next?;
            self.references += 1;
            let mut findings = FileFindings::default();
            let checked = FileMap::new(&file).map(|map| map.check(data, stored, coverage, &mut findings));
            if checked.is_err() || !findings.is_clean() {
                self.suspects.files.insert(inode_of(&file));
            }
            if findings.excess_bytes > 0 {
                self.suspects.oversized.insert(inode_of(&file));
            }
            if data == last {
                files.push(inode_of(&file));
            }
        }
        Ok(files)
    }
}
