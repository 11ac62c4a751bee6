//! What every room of Firefly shares and nothing else: identifiers, versions and epochs as
//! newtypes, units, the small public error kind, the retry policy, secrets and the
//! configuration loader.
//!
//! Invariants kept here:
//!
//! * an identifier of one sort can never be passed where another is wanted;
//! * a secret never appears in `Debug` or `Display` output;
//! * nothing in this crate reads a clock, a socket or the file system, except [`account`], [`clock`], [`config`], [`text`]
//!   and [`secret`], which load one named file, [`left`], which asks how full a disk is, [`listen`], [`interfaces`],
//!   [`atomic_file`], [`attempts`], [`descriptors`], [`machine`], [`rank_status`], which reads pages of processes, and [`trace`],
//!   which keeps what they did.

pub mod account;
pub mod atomic_file;
pub mod attempts;
pub mod backoff;
pub mod bugs;
pub mod clock;
pub mod config;
pub mod costs;
pub mod crc;
pub mod descriptors;
pub mod error;
pub mod founding;
pub mod fuzzing;
pub mod hash;
pub mod ids;
pub mod interfaces;
pub mod job_array;
pub mod key;
pub mod left;
pub mod listen;
pub mod machine;
pub mod memory;
pub mod migrate;
pub mod procfs;
pub mod protocol;
pub mod rank_status;
pub mod secret;
pub mod sync;
pub mod testing;
pub mod text;
pub mod trace;
pub mod units;

/// Names the folder by which `ff`, also in a job, finds its cluster.
pub const STATE: &str = "FIREFLY_STATE";

pub use backoff::Backoff;
pub use error::{ErrorKind, WireError};
pub use ids::*;
pub use rank_status::{RankState, RankStatus};
pub use secret::{ClusterSecret, key_from_hex};
pub use sync::lock;
pub use units::{ByteSize, Nanos, Span};
