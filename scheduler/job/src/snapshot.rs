//! What the submitter of a code snapshot records about it, for reruns, for its removal and for dependent jobs.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

/// The limits on what is copied into a snapshot.
pub const MAX_FILES: usize = 20_000;
pub const MAX_BYTES: u64 = 1 << 30;
/// Python's cache belongs to the code beside it.
pub const BYTECODE: &str = "__pycache__";
/// Each pixi command installs the project into the environments in this directory, so a snapshot gets its own.
pub const PIXI: &str = ".pixi";
/// A copy of the [`Record`] in a snapshot with dependencies, whose job may start before `ID.json` exists. It is emptied
/// once their output is copied.
pub const DEPENDENCIES_FILE: &str = ".firefly-dependencies";

/// A file's inode, size and modification time.
pub type Identity = (u64, u64, i128);

pub fn identity(file: &Metadata) -> Identity {
    (file.ino(), file.size(), i128::from(file.mtime()) * 1_000_000_000 + i128::from(file.mtime_nsec()))
}

/// The content of `ID.json`, which is beside the snapshot `ID`.
#[derive(Default, Serialize, Deserialize)]
pub struct Record {
    pub job: u64,
    /// The copied files. The job has written any other file.
    pub files: BTreeSet<Identity>,
    /// Where they came from, by their inode.
    #[serde(default)]
    pub origins: BTreeMap<u64, Origin>,
    /// The IDs of the snapshots whose output the job gets.
    #[serde(default)]
    pub dependencies: Vec<String>,
}

/// An entry of the working directory.
#[derive(Serialize, Deserialize)]
pub struct Origin {
    pub name: String,
    pub is_dir: bool,
    /// That of the original, if it is a regular file.
    pub identity: Option<Identity>,
    /// The text of the copy, if it is a link.
    pub link: Option<String>,
}
