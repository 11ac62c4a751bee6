//! A workload that checks durability: a read returns acknowledged data or an error, and an error needs a cause.
//!
//! Each program owns a few paths and changes them one operation at a time, from any client. So a content model for each file
//! is enough, and it can follow what no POSIX history explains: destroyed chunks, and a restore from a lagging backup. The
//! simulation ([`crate::mounts::Options::recovery`]) and the tests with real processes run the same workload.
//!
//! Layers, lower ones first: `content`, `operation`, `model`, `generator` (all pure) → `client` → `workload` → `audit`.

mod audit;
mod client;
mod content;
mod generator;
mod model;
mod operation;
mod workload;

pub use workload::{Checkpoint, Settings, Workload};

/// A directory without settings.
pub const PLAIN: &str = "/plain";
/// A directory with erasure coding and a trash.
pub const CODED: &str = "/coded";
/// A directory with a quota and a trash.
pub const LIMITED: &str = "/limited";

/// All directories of the workload.
pub const DIRECTORIES: [&str; 3] = [PLAIN, CODED, LIMITED];

/// The directory and the name of one of the workload's paths.
fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').expect("paths are absolute")
}

/// An invariant of the checker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A read returns the length and the bytes that were acknowledged.
    AcknowledgedData,
    /// A hole reads as zeros.
    ZerosInHoles,
    /// A call fails only on a file whose data were destroyed, beyond a quota, or during an outage.
    NoErrorWithoutLoss,
    /// Directories and their trash have exactly the acknowledged entries.
    AcknowledgedNames,
    /// The usage of a quota is the sum of its files.
    ExactQuota,
    /// `fsck` names every file that cannot be read.
    FsckFindsDamage,
    /// `fsck` names no sound file.
    FsckSparesSoundFiles,
    /// `gc` leaves no orphaned data.
    NoOrphansAfterGc,
    /// A snapshot never changes, stays readable, and leaves no record after its deletion.
    ImmutableSnapshots,
}

/// A rule that was broken.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The violated invariant.
    pub rule: Rule,
    /// The observation, and the events that led to it.
    pub detail: String,
}

impl Violation {
    /// A violation of `rule`.
    pub fn new(rule: Rule, detail: impl Into<String>) -> Self {
        Self { rule, detail: detail.into() }
    }
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}: {}", self.rule, self.detail)
    }
}
