//! The cluster format, which says what records the stores of a cluster may hold.
//!
//! Servers know only [`NEWEST`]. `fs3/mgmtd/src/migrate.rs` raises an older format before they serve.

/// The format of 0.1.0, the first release. Its storage servers report 2, with the same meaning.
pub const FIRST: u32 = 1;

/// The format of 0.2.0. It adds cluster-wide file locks and leases, inline data, clones, erasure coding, quotas, the
/// trash and a replicated control plane.
pub const SECOND: u32 = 3;

/// The format of 0.3.0. It adds the records that detect lost data, batched changes and access keys.
pub const THIRD: u32 = 4;

/// The format of 0.4.0. It adds snapshots, and the scheduler stores the specification of a job array once.
pub const FOURTH: u32 = 5;

/// The format that servers write and report.
pub const NEWEST: u32 = 5;

/// Whether a manager stores or reports a format that must be raised first. Zero means that a message has no format.
pub fn is_outdated(format: u32) -> bool {
    (1..NEWEST).contains(&format)
}
