//! Backups of release 0.4.0. They are immutable, so they are converted whenever they are read.
//!
//! * Their record lacks `exclude`, `sequence`, `gaps`, `tree` and the owners of snapshot schedules. These fields decode as
//!   empty. A record without `tree` is no base for an incremental backup, because 0.4.0 could keep stale files.
//! * Their nodes lack the count of truncations, so a check compares the contents instead.
//! * Their top tree has no record. So the record is lost if restic copies or tags such a backup.
//! * The manifest of a recovered cluster lacks the sequence number of its source, so recovery compares the dates.

use rustic_core::repofile::SnapshotFile;

/// Whether a backup that restic has rewritten was complete, which 0.4.0 put in the host name. `None`: it is not from 0.4.0.
pub(crate) fn was_complete(file: &SnapshotFile) -> Option<bool> {
    match file.hostname.as_str() {
        "firefly" => Some(true),
        "firefly-incomplete" => Some(false),
        _ => None,
    }
}

/// The password of a repository that 0.4.0 has created from a password file with a byte order mark. It took the mark as a
/// part of the password.
pub(crate) fn password_with_mark(password: &str) -> String {
    format!("\u{feff}{password}")
}
