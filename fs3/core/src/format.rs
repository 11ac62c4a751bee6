//! The cluster format, which says what records the stores of a cluster may hold.
//!
//! Servers know only [`NEWEST`]. `fs3/mgmtd/src/migrate.rs` raises an older format before they serve.

/// The format that servers write and report.
pub const NEWEST: u32 = 5;

/// Whether a manager stores or reports a format that must be raised first. Zero means that a message has no format.
pub fn is_outdated(format: u32) -> bool {
    (1..NEWEST).contains(&format)
}
