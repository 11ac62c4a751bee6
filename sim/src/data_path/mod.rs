//! The production client ([`fs3_client::Fs3`]) against modelled links and disks, in virtual time.
//!
//! CPU time is free here. So a measurement shows what the client's windows allow, on hardware of any speed.
//!
//! A run is deterministic under the same conditions as those of [`crate::mounts`].

mod clock;
mod cluster;
pub mod late_replies;
mod throughput;

pub use cluster::{Hardware, Traffic};
pub use throughput::{Load, Measurement, measure};
