//! Handover of a live mount to a new process. The kernel sees the same mount and the servers see
//! the same client ([`fs3_client::Quiesced`]), so open files, locks and leases are preserved.
//!
//! 1. The new process connects to the cluster, asks the mount for its handover socket, and sends a
//!    greeting (`wire`).
//! 2. The old process stops reading requests, completes those in progress, flushes, and quiesces
//!    its client (`sender`). Blocked lock requests leave the server's queue and stay unanswered.
//! 3. It sends its /dev/fuse descriptors, the ring socket and its state (`state`).
//! 4. The new process prepares without reading a request or changing anything, and reports that it
//!    is ready (`receiver`).
//! 5. The old process confirms with one byte and exits. After any failure before that byte, the old
//!    process resumes.
//!
//! A mount on which programs have rings open cannot be handed over.

mod receiver;
mod sender;
mod state;
mod wire;

pub use receiver::{TakeOverError, take_over};
pub(crate) use sender::{HandoverListener, hand_over};
pub(crate) use wire::ADDRESS_IOCTL;
