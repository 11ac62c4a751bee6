//! The chunks that a file needs, and how stored chunks are judged against that. Pure.

use super::report::{ChunkReplica, FileFindings, MissingChunk};
use crate::coding::codings_of;
use crate::data::state::{layout_of, shares_of};
use crate::{FsError, hole_map};
use firefly_proto::meta::ListedFile;
use firefly_types::{ChainId, ChunkId, DataId, ErrorKind, Generation, InodeId, TargetId};
use fs3_core::coding::{Coded, Codings, StripeRun, is_coded};
use fs3_core::layout::Layout;
use fs3_core::shares::{Data, Shares, Span, uncovered};
use fs3_core::snapshots::is_read_only;
use fs3_core::sparse::HoleMap;
use std::collections::{BTreeMap, BTreeSet};

/// Missing chunks of one file that are reported individually.
const MAX_LISTED_CHUNKS: usize = 64;

/// The stripes between two chunks of one [`StripeRun`]. A file's stripes rotate over no more chains than this.
const MAX_RUN_GAP: u32 = 128;

/// One replica of one chunk. Slices of these are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stored {
    pub(super) chunk: ChunkId,
    pub(super) chain: ChainId,
    pub(super) target: TargetId,
    pub(super) state: ChunkReplica,
}

impl Stored {
    pub(super) fn data(&self) -> Data {
        (self.chunk.data, self.chunk.generation)
    }
}

/// The targets of each chain that were listed. Nothing is concluded about a chain without an entry. A chain that the manager does
/// not know has an entry without targets: no client can read its chunks.
pub(super) type Coverage = BTreeMap<ChainId, Vec<TargetId>>;

/// The replicas of each chunk.
pub(super) fn by_chunk(stored: &[Stored]) -> impl Iterator<Item = &[Stored]> {
    stored.chunk_by(|a, b| (a.chunk, a.chain) == (b.chunk, b.chain))
}

/// Whether a listed target lacks this chunk or has other content. Versions are not compared: only content matters to a reader.
pub(super) fn differs(replicas: &[Stored], coverage: &Coverage) -> bool {
    let Some(first) = replicas.first() else { return false };
    let mut digests = replicas.iter().filter_map(|replica| replica.state.digest);
    let digest = digests.next();
    replicas.len() < coverage.get(&first.chain).map_or(0, Vec::len)
        || replicas.iter().any(|replica| replica.state.length != first.state.length)
        || digests.any(|other| Some(other) != digest)
}

/// The length of the longest intact replica of a chunk, 0 if there is none. `None`: its chain was not listed.
fn stored_length(stored: &[Stored], coverage: &Coverage, chunk: ChunkId, chain: ChainId) -> Option<u32> {
    coverage.get(&chain)?;
    let first = stored.partition_point(|other| (other.chunk, other.chain) < (chunk, chain));
    let replicas = stored[first..].iter().take_while(|other| (other.chunk, other.chain) == (chunk, chain));
    let intact = replicas.filter(|replica| !replica.state.is_corrupt);
    Some(intact.map(|replica| replica.state.length).max().unwrap_or(0))
}

pub(super) fn inode_of(file: &ListedFile) -> u64 {
    file.inode.as_ref().map_or(0, |inode| inode.inode_id)
}

/// Every chain that the file's record names.
pub(super) fn named_chains(file: &ListedFile) -> impl Iterator<Item = ChainId> {
    let replicated = file.inode.iter().flat_map(|inode| &inode.layout).flat_map(|layout| &layout.chains);
    let coded = file.inode.iter().flat_map(|inode| &inode.coded).flat_map(|coded| &coded.chains);
    replicated.chain(coded).copied().map(ChainId)
}

/// Where the data of one file are stored.
pub(super) struct FileMap {
    /// Bytes that are on chains: 0 for inline data.
    length: u64,
    own: Data,
    layout: Layout,
    shares: Shares,
    codings: Codings,
    holes: HoleMap,
    /// Bytes past the length are expected.
    may_have_excess: bool,
    /// It is a version in a snapshot, so its own data are shared too.
    is_version: bool,
}

impl FileMap {
    /// Fails if the file's record is unusable.
    pub(super) fn new(file: &ListedFile) -> Result<Self, FsError> {
        let inode = file.inode.as_ref().ok_or_else(|| FsError::protocol(&"listing files", "no inode"))?;
        let (layout, shares) = (layout_of(inode)?, shares_of(inode)?);
        if inode.length > layout.max_length() {
            return Err(FsError::invalid(ErrorKind::Corrupt, "the file is longer than its layout allows"));
        }
        Ok(Self {
            length: if inode.is_small { 0 } else { inode.length },
            own: (DataId(inode.data_id), Generation(inode.generation)),
            codings: codings_of(inode, &shares)?,
            holes: hole_map(inode),
            may_have_excess: file.has_writer || file.has_tail,
            is_version: is_read_only(InodeId(inode.inode_id)),
            layout,
            shares,
        })
    }

    /// All data that the file refers to.
    pub(super) fn data(&self) -> BTreeSet<Data> {
        self.shares.iter().map(|share| share.data).chain([self.own]).collect()
    }

    /// The chunks within the file's length that are stored in `data`.
    fn spans(&self, data: Data) -> Vec<Span> {
        let Some(last) = self.layout.chunk_count(self.length).checked_sub(1) else { return Vec::new() };
        let last = u32::try_from(last).unwrap_or(u32::MAX);
        if data == self.own {
            return uncovered((0, last), self.shares.iter().map(|share| share.span));
        }
        let shares = self.shares.iter().filter(|share| share.data == data && share.span.0 <= last);
        shares.map(|share| (share.span.0, share.span.1.min(last))).collect()
    }

    fn coded(&self, data: Data) -> Option<&Coded> {
        self.codings.get(&data.0).filter(|_| is_coded(data)).map(AsRef::as_ref)
    }

    /// The chains that may store chunks of `data`, also past the file's length.
    pub(super) fn possible_chains(&self, data: Data) -> &[ChainId] {
        self.coded(data).map_or(self.layout.chains(), Coded::chains)
    }

    /// The chains that store the file's data. A writer may have stored data past the committed size
    /// on any chain of the layout.
    pub(super) fn chains(&self) -> BTreeSet<ChainId> {
        let mut chains = BTreeSet::new();
        if self.may_have_excess {
            chains.extend(self.layout.chains());
        }
        for data in self.data() {
            for (first, last) in self.spans(data) {
                if let Some(coded) = self.coded(data) {
                    let width = coded.scheme().width();
                    let stripes = (coded.find(first).0..=coded.find(last).0).take(coded.chains().len());
                    chains.extend(
                        stripes.flat_map(|n| (0..width).map(move |place| coded.shard(n, place).chain)),
                    );
                } else {
                    let indices = (first..=last).take(self.layout.chains().len());
                    chains.extend(indices.map(|index| self.layout.chain_of(index)));
                }
            }
        }
        chains
    }

    /// Adds to `findings` what is wrong with the file's chunks in `data`. `stored` has every listed replica of those data.
    pub(super) fn check(
        &self,
        data: Data,
        stored: &[Stored],
        coverage: &Coverage,
        findings: &mut FileFindings,
    ) {
        for span in self.spans(data) {
            match self.coded(data) {
                Some(coded) => self.check_coded((data, span), coded, stored, coverage, findings),
                None => self.check_replicated((data, span), stored, coverage, findings),
            }
        }
        // Shared data may be longer for another file.
        if data == self.own && !self.may_have_excess && !self.is_version {
            findings.excess_bytes += self.excess(data, stored);
        }
    }

    fn offset_of(&self, index: u32) -> u64 {
        u64::from(index) * u64::from(self.layout.chunk_bytes())
    }

    fn check_replicated(
        &self,
        ((data, generation), (first, last)): (Data, Span),
        stored: &[Stored],
        coverage: &Coverage,
        findings: &mut FileFindings,
    ) {
        let (start, chunk_bytes) = (self.offset_of(first), u64::from(self.layout.chunk_bytes()));
        let mut end = self.length.min(self.offset_of(last) + chunk_bytes);
        // From the end backwards, so that a hole of any size takes one step.
        while end > start {
            let required = self.holes.required(start..end);
            if required <= start {
                break;
            }
            let index = ((required - 1) / chunk_bytes) as u32;
            let (chunk, chain) = (ChunkId { data, generation, index }, self.layout.chain_of(index));
            if let Some(length) = stored_length(stored, coverage, chunk, chain) {
                note_missing(findings, (chunk, chain), self.offset_of(index) + u64::from(length), required);
            }
            end = self.offset_of(index);
        }
    }

    fn check_coded(
        &self,
        ((data, generation), (first, last)): (Data, Span),
        coded: &Coded,
        stored: &[Stored],
        coverage: &Coverage,
        findings: &mut FileFindings,
    ) {
        for stripe in coded.find(first).0..=coded.find(last).0 {
            let mut absent = Vec::new();
            for shard in (0..coded.scheme().width()).map(|place| coded.shard(stripe, place)) {
                let chunk = ChunkId { data, generation, index: shard.index };
                let length = stored_length(stored, coverage, chunk, shard.chain);
                absent.extend(
                    length.filter(|length| *length < shard.bytes).map(|length| (chunk, shard, length)),
                );
            }
            for (_, shard, _) in &absent {
                note_incomplete(findings, data, shard.chain, stripe);
            }
            let before = findings.missing_chunks;
            if absent.len() > coded.scheme().parity() as usize {
                // Parity chunks have indices past all data chunks, so they are in no span.
                for (chunk, shard, length) in
                    absent.iter().filter(|(c, ..)| (first..=last).contains(&c.index))
                {
                    let start = self.offset_of(chunk.index);
                    let required = self.length.min(start + u64::from(shard.bytes));
                    note_missing(findings, (*chunk, shard.chain), start + u64::from(*length), required);
                }
            }
            findings.degraded_stripes += u64::from(!absent.is_empty() && findings.missing_chunks == before);
        }
    }

    fn excess(&self, data: Data, stored: &[Stored]) -> u64 {
        let past_end = |replicas: &[Stored]| {
            let start = self.offset_of(replicas[0].chunk.index);
            let length = replicas.iter().map(|replica| replica.state.length).max().unwrap_or(0);
            (start + u64::from(length)).saturating_sub(self.length.max(start))
        };
        by_chunk(stored).filter(|replicas| replicas[0].data() == data).map(past_end).sum()
    }
}

/// Records a chunk whose stored bytes end at file offset `offset`, if that is before `required`.
fn note_missing(findings: &mut FileFindings, (chunk, chain): (ChunkId, ChainId), offset: u64, required: u64) {
    if offset >= required {
        return;
    }
    let missing = MissingChunk { offset, bytes: (required - offset) as u32, chunk, chain };
    findings.missing_chunks += 1;
    findings.missing_bytes += required - offset;
    let place = findings.first_missing.partition_point(|other| *other < missing);
    findings.first_missing.insert(place, missing);
    findings.first_missing.truncate(MAX_LISTED_CHUNKS);
}

/// Adds a chunk to the runs. A run bridges short gaps, so that a chain which lacks all its chunks takes only one.
fn note_incomplete(findings: &mut FileFindings, data: DataId, chain: ChainId, stripe: u32) {
    let is_near = |run: &&mut StripeRun| {
        (run.data, run.chain) == (data, chain) && (run.last..=run.last + MAX_RUN_GAP).contains(&stripe)
    };
    match findings.incomplete.iter_mut().rev().take(MAX_RUN_GAP as usize).find(is_near) {
        Some(run) => run.last = stripe,
        None => findings.incomplete.push(StripeRun { data, chain, first: stripe, last: stripe }),
    }
}
