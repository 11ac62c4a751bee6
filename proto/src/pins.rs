//! The forms in which a job's pins reach its processes and the mount.

use crate::scheduler::Pin;

impl Pin {
    /// The variable with a job's pins, as a JSON list.
    pub const VARIABLE: &str = "FIREFLY_PINS";

    /// The extended attribute in which a mount shows the [`Pin::identity`] of a directory in a snapshot.
    pub const XATTR: &str = "user.firefly.snapshot";

    /// The text that tells its directory in its snapshot from all others.
    pub fn identity(&self) -> String {
        format!("{}:{}", self.snapshot_id, self.inode)
    }

    /// The message for a snapshot that is not at its path any more.
    pub fn missing_message(&self) -> String {
        format!(
            "cannot find the pinned snapshot {} (id {}): it was deleted, or its directory was renamed or replaced; \
             move the directory back, or submit the job with a new --pin",
            self.snapshot, self.snapshot_id
        )
    }
}
