//! A continuous backup of a store, at most about a second old, and its restore.
//!
//! A backup consists of *runs*, sequences of numbered files: a full copy first, then the changes since. Files never change,
//! so any tool may copy them, and they are small, so a failed upload is simply repeated. The leader starts a run when it
//! is elected, and another one when the run is too long, too old or damaged.
//!
//! Writes continue during a full copy. A *part* is therefore not a consistent state by itself: the writes that raced with
//! it follow it, and the state is consistent again at the next file that is not a part.
//!
//! Invariants:
//!
//! * The leader verifies its run with the code that a restore uses to select one ([`catalog`]).
//! * Old runs are deleted only after the new one has been listed completely. The newest intact one stays.
//! * A store neither supersedes nor deletes the runs of a store with another *origin* ([`crate::members::origin_of`]).

mod bucket;
mod catalog;
mod copier;
mod credentials;
mod directory;
mod encryption;
mod file;
mod files;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod keeper;
mod location;
mod mounts;
mod objects;
mod response;
mod restore;
mod run;
mod verify;

pub use keeper::BackupStatus;
pub(crate) use keeper::{Keeper, Source};
pub use location::BackupPlace;
pub use objects::ObjectStore;
pub use restore::Backup;

use firefly_types::clock::unix_ms as now;

/// The name of a file: `RUN-NUMBER.backup`, or `RUN-NUMBER.part`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    /// When it began, in milliseconds since 1970.
    run: u64,
    /// From 0.
    number: u32,
    /// It counts together with those that follow, up to the next one that is no part.
    is_part: bool,
}

impl Name {
    fn text(self) -> String {
        format!("{:013}-{:06}.{}", self.run, self.number, if self.is_part { "part" } else { "backup" })
    }

    fn parse(text: &str) -> Option<Self> {
        let (stem, end) = text.split_once('.')?;
        let (run, number) = stem.split_once('-')?;
        let name = Self { run: run.parse().ok()?, number: number.parse().ok()?, is_part: end == "part" };
        (name.text() == text).then_some(name)
    }
}

/// The name of the file that says which store wrote a run: `RUN-ORIGIN.origin`. Older releases neither write nor read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OriginName {
    run: u64,
    origin: u32,
}

impl OriginName {
    fn text(self) -> String {
        format!("{:013}-{:08x}.origin", self.run, self.origin)
    }

    fn parse(text: &str) -> Option<Self> {
        let (run, origin) = text.strip_suffix(".origin")?.split_once('-')?;
        let name = Self { run: run.parse().ok()?, origin: u32::from_str_radix(origin, 16).ok()? };
        (name.text() == text).then_some(name)
    }
}

#[cfg(test)]
mod bucket_tests;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
