//! Disk space that job logs and the event log leave to the journal, because the scheduler stops if it cannot write that.

use std::io;
use std::path::Path;

/// The reserve, or a quarter of a small file system.
const RESERVE_BYTES: u64 = 512 << 20;

/// The kind of data to write.
#[derive(Clone, Copy)]
pub(crate) enum Priority {
    Bulk,
    /// The scheduler's own lines in a job's log. They may use half of the reserve, to report the loss of output.
    Notice,
}

/// Fails if the file system of `dir` has too little free space.
pub(crate) fn check(dir: &Path, priority: Priority) -> io::Result<()> {
    let stats = rustix::fs::statvfs(dir)?;
    let reserve = RESERVE_BYTES.min(stats.f_blocks.saturating_mul(stats.f_frsize) / 4);
    let needed = match priority {
        Priority::Bulk => reserve,
        Priority::Notice => reserve / 2,
    };
    let missing = needed.saturating_sub(stats.f_bavail.saturating_mul(stats.f_frsize));
    if missing > 0 && firefly_types::left::root_reserve(dir) < missing {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "the scheduler's disk is full"));
    }
    Ok(())
}
