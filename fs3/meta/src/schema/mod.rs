//! What lies in the store: keys (ordered so that one scan answers one question) and records (each
//! with a version byte). docs/formats.md, "fs3 namespace", is the public description; the tests
//! here pin it byte by byte.

pub mod codec;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod keys;
mod migrate;
pub mod quota;
pub mod records;
pub mod settings;
pub mod snapshot;

pub use quota::{Limited, QuotaRecord, Tally, Work};
pub use records::{
    ClientRecord, DentryRecord, DirTimes, DroppedRecord, FileLayout, GarbageRecord, InodeRecord,
    KeptDirectory, KeptRecord, Kind, LaneRecord, LaneReply, Lists, SessionRecord, SmallRecord, Stamp, Usage,
};
pub use settings::Settings;
pub use snapshot::{HistoryRecord, HoldRecord, ScheduleRecord, SnapshotRecord};

#[cfg(test)]
pub(crate) mod tests;
