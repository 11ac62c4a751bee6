//! What a fault run on real processes plants in a server: bugs that its checker must find, and disks
//! for which the end of the process is a power cut. Only builds with assertions listen.

use crate::engine::{Disk, FileDisk, LossyDisk, Plant};
use fs3_core::target::Mutation;
use std::path::Path;

/// A bug by its name in `FIREFLY_PLANTED_BUG`, in the machine or in the engine.
#[derive(Clone, Copy, Default)]
pub(crate) struct Bug {
    pub(crate) machine: Option<Mutation>,
    pub(crate) engine: Option<Plant>,
}

fn variable(name: &str) -> Option<String> {
    if firefly_types::bugs::ENABLED { std::env::var(name).ok() } else { None }
}

pub(crate) fn reports_position() -> bool {
    variable("FIREFLY_PLANTED_BUG").is_none_or(|name| name != "no-flush")
}

pub(crate) fn bug() -> Bug {
    let Some(name) = variable("FIREFLY_PLANTED_BUG") else { return Bug::default() };
    let machine = |m| Bug { machine: Some(m), engine: None };
    let engine = |p| Bug { machine: None, engine: Some(p) };
    let bug = match name.as_str() {
        "ignore-lease" => machine(Mutation::IgnoreLease),
        "commit-before-successor" => machine(Mutation::CommitBeforeSuccessor),
        "no-checksums" => engine(Plant::ChecksumBesideBlock),
        "no-flush" => engine(Plant::SkipSync),
        other => {
            tracing::error!("cannot inject the unknown bug {other:?}");
            return Bug::default();
        }
    };
    tracing::error!(bug = name, "a bug is injected for testing: this server can lose or corrupt data");
    bug
}

/// The disk as it is, or one that loses what was not synced if `FIREFLY_LOSSY_DISK` says so: with 0
/// all of it, with n > 0 one of n writes is torn. Its faults stand in the file `disk-fault` of the
/// data folder.
pub(crate) fn disk(disk: FileDisk, data_dir: &Path) -> Box<dyn Disk> {
    match variable("FIREFLY_LOSSY_DISK").and_then(|text| text.parse().ok()) {
        Some(torn) => {
            tracing::warn!(torn, "simulating a lossy disk: unsynced writes are lost when this process exits");
            Box::new(LossyDisk::new(disk, torn, data_dir.join("disk-fault")))
        }
        None => Box::new(disk),
    }
}
