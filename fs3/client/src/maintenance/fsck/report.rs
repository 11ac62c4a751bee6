//! Results and progress of the check.

use crate::{FsError, Orphan};
use firefly_types::{ChainId, ChunkId, InodeId, TargetId};
use fs3_core::coding::StripeRun;
use fs3_core::snapshots::is_read_only;
use std::fmt;

/// Everything that one check found. Each finding was verified after the scan.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Regular files that were examined, with their versions in snapshots.
    pub files: u64,
    /// Chunks that were listed; the replicas of a chunk count once.
    pub chunks: u64,
    /// Files with a finding, by path.
    pub damaged_files: Vec<DamagedFile>,
    /// Chunks of files that differ between the serving replicas of a chain.
    pub mismatches: Vec<ReplicaMismatch>,
    /// Orphaned data. Their chunks on `unchecked_chains` are unknown.
    pub orphans: Vec<Orphan>,
    /// The number of other orphans, whose chunks do not fit the layout of any file.
    pub odd: usize,
    /// Targets that were not listed completely.
    pub unchecked_targets: Vec<UncheckedTarget>,
    /// Chains of which no replica was listed completely. The report says nothing about their chunks.
    pub unchecked_chains: Vec<ChainId>,
    /// Suspect files that changed during every attempt to verify them.
    pub busy_files: Vec<FileName>,
}

impl Report {
    /// Whether a file has lost data or replicas differ.
    pub fn has_damage(&self) -> bool {
        !self.mismatches.is_empty() || self.damaged_files.iter().any(|file| file.findings.has_loss())
    }

    /// Whether every replica and every file was checked.
    pub fn is_complete(&self) -> bool {
        self.unchecked_targets.is_empty() && self.unchecked_chains.is_empty() && self.busy_files.is_empty()
    }

    /// Fails if `orphans` may lack chunks. A file salvaged from them would have zeros in their place.
    pub fn need_all_chains(&self) -> Result<(), FsError> {
        let Some(chain) = self.unchecked_chains.first() else { return Ok(()) };
        Err(FsError::NoServer {
            what: "searching for orphaned data".into(),
            missing: format!("no target of chain {chain} responds; start its server and try again"),
        })
    }

    pub(super) fn names_mut(&mut self) -> impl Iterator<Item = &mut FileName> {
        let damaged = self.damaged_files.iter_mut().map(|file| &mut file.name);
        let differing = self.mismatches.iter_mut().flat_map(|mismatch| &mut mismatch.files);
        damaged.chain(differing).chain(&mut self.busy_files)
    }
}

/// A file and one of its paths.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileName {
    /// `None`: the file was removed and is still open, or its directory is being removed.
    pub path: Option<String>,
    /// The file or a directory above it is in the trash; `path` is where it was.
    pub is_in_trash: bool,
    /// Its inode number; a view number for a version in a snapshot.
    pub inode_id: u64,
}

impl FileName {
    /// Whether it is a version in a snapshot. `path` then leads through `.snapshots`.
    pub fn is_in_snapshot(&self) -> bool {
        is_read_only(InodeId(self.inode_id))
    }

    pub(super) fn unresolved(inode_id: u64) -> Self {
        Self { inode_id, ..Self::default() }
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.path {
            Some(path) if self.is_in_trash => write!(f, "{path} (in the trash)"),
            Some(path) => f.write_str(path),
            None => write!(f, "inode {} (no name)", self.inode_id),
        }
    }
}

/// A file whose stored data do not match its metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedFile {
    /// Which file.
    pub name: FileName,
    /// Its length in bytes.
    pub length: u64,
    /// What is wrong.
    pub findings: FileFindings,
}

/// The differences between a file's metadata and its stored data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileFindings {
    /// Why the file's record or inline data are unusable.
    pub metadata_error: Option<String>,
    /// Chunks that are absent, too short or corrupt on every replica, and cannot be computed from parity.
    pub missing_chunks: u64,
    /// The bytes that those chunks lack.
    pub missing_bytes: u64,
    /// The first of those chunks, by offset; at most 64.
    pub first_missing: Vec<MissingChunk>,
    /// Erasure-coded stripes that lack chunks although the file's data in them are readable.
    pub degraded_stripes: u64,
    /// Runs that include all absent, short or corrupt chunks of its stripes, whether degraded or lost.
    pub incomplete: Vec<StripeRun>,
    /// Stored bytes past the file's length that no writer accounts for, as a restore of the metadata leaves them.
    pub excess_bytes: u64,
}

impl FileFindings {
    /// Whether some of the file cannot be read.
    pub fn has_loss(&self) -> bool {
        self.metadata_error.is_some() || self.missing_chunks > 0
    }

    /// Whether nothing is wrong.
    pub fn is_clean(&self) -> bool {
        *self == Self::default()
    }
}

/// A chunk that is absent, too short or corrupt. A corrupt one counts as absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MissingChunk {
    /// File offset of the first missing byte.
    pub offset: u64,
    /// Number of missing bytes.
    pub bytes: u32,
    /// Which chunk.
    pub chunk: ChunkId,
    /// The chain that should store it.
    pub chain: ChainId,
}

/// Chunks of one data id and generation that differ between the replicas of one chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaMismatch {
    /// The files that refer to the data.
    pub files: Vec<FileName>,
    /// The chain.
    pub chain: ChainId,
    /// How many chunks differ.
    pub chunks: u64,
    /// One of them.
    pub chunk: ChunkId,
    /// What each replica has of that chunk; `None`: nothing.
    pub replicas: Vec<(TargetId, Option<ChunkReplica>)>,
}

/// The committed state of a chunk on one target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkReplica {
    /// Bytes.
    pub length: u32,
    /// Grows with each update.
    pub version: u64,
    /// Checksum of the content; `None` if the listing has none.
    pub digest: Option<u32>,
    /// A read or the scrub has found a corrupt block in it that no replica could repair.
    pub is_corrupt: bool,
}

/// A target whose chunks were not listed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UncheckedTarget {
    /// Which target.
    pub target: TargetId,
    /// Its chain.
    pub chain: ChainId,
    /// Its storage server; 0 if the routing table names none.
    pub node_id: u32,
    /// Why it was not listed.
    pub reason: String,
}

/// The steps of a check, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Listing inodes.
    Metadata,
    /// Comparing the files' references with the chunks.
    Storage,
    /// Examining suspects again.
    Verification,
    /// Finding the paths of affected files.
    Paths,
}

/// The progress of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The current step.
    pub phase: Phase,
    /// Items of this step that are done.
    pub done: u64,
    /// All items of this step.
    pub total: u64,
}
