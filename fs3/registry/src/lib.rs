//! The registry of a cluster's machines and join tokens, which the manager serves from its store.
//!
//! [`Registry`] and `plan` decide, without I/O. The service stores the results, and carries them out on the manager, the
//! scheduler and the control plane groups. It keeps no progress of its own: each request looks at the cluster and takes
//! the next step, so a command that was killed, or whose manager was, is simply repeated.
//!
//! Invariants:
//!
//! * No ID is allocated twice. A replacement inherits those of disks, and on the same hardware the machine's.
//! * A token admits no more machines than it was issued for, and a compute-only token never yields the cluster secret.
//! * Only the process that registered a machine can fetch its credential again, and only until it has joined.
//! * Only a machine with the cluster secret becomes a member, and only a member that the registry added is removed.

mod groups;
pub mod layout;
mod plan;
mod record;
mod service;
mod steps;
mod survey;
mod token;

pub use record::{Observed, Registry, check_name};
pub use service::service;
pub use token::{DECODERS, JoinToken};
