//! The RDMA channel: messages through a ring in the receiver's registered memory, large payloads
//! straight between registered regions.
//!
//! [`core`] decides what is written where, without any I/O; [`credit`] says how much may be under
//! way; [`note`] is what both sides say beside the ring; [`verbs`] drives a queue pair with it; [`common`] is the
//! completion queue that channels share.
//!
//! | message | requests of the sender | of the receiver | copies: sender, receiver |
//! | --- | --- | --- | --- |
//! | below 32 KiB | 1 WRITE (several messages share one) | 0, a credit note now and then | 1, 1 |
//! | region to region | 1 WRITE (header), 1 WRITE (payload, per 16 MiB) | 1 SEND (clear) | 0, 0 |
//! | other memory to region | 1 WRITE, 1 WRITE per 64 KiB | 1 SEND | 1, 0 |
//! | region to other memory | 1 WRITE, 1 WRITE per piece of ring | 1 SEND | 0, 1 |
//! | neither | 1 WRITE, 1 WRITE per piece of ring | 1 SEND | 1, 1 |
//!
//! The counters of `tests` assert this over real verbs. Registrations: two per channel when it is made, one per region
//! and device, none per message. A region belongs to its owner, who drops it before the memory; from then on the
//! device refuses the key. Forked children close the TCP connection and the device's descriptors, which would keep the
//! queue pair of a killed parent alive.

mod common;
mod core;
mod credit;
#[cfg(any(test, fuzzing))]
pub(super) mod fuzzing;
mod note;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
mod verbs;

pub use common::Common;
pub(super) use verbs::{Half, VerbsChannel};
