//! Cluster format versions: which records and messages the servers and clients of a cluster may use.
//!
//! Servers of different releases can form one cluster. Until `ff upgrade finish` raises the format in the manager's
//! state, a server stores and sends only what that format's release understands, so that rollback stays possible.

/// The format of 0.1.0, the first release. Its storage servers report 2, with the same meaning.
pub const FIRST: u32 = 1;

/// The format of 0.2.0. It adds cluster-wide file locks and leases, inline data, clones, erasure coding, quotas, the
/// trash and a replicated control plane.
pub const SECOND: u32 = 3;

/// The format of 0.3.0. It adds the records that detect lost data, batched changes and access keys.
pub const THIRD: u32 = 4;

/// The format of 0.4.0. It adds snapshots, and the scheduler stores the specification of a job array once.
pub const FOURTH: u32 = 5;

/// The format that servers report, and that `ff upgrade finish` enables. A feature tests for the format that added it.
pub const NEWEST: u32 = FOURTH;
