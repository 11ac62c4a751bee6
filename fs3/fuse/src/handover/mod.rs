//! A mount goes over to a new process while programs use it. It stays the same mount to the kernel, and the same client to the
//! servers ([`fs3_client::Quiesced`]), so open files, locks and the leases on what the kernel has cached simply go on.
//!
//! 1. The new process connects to the cluster, asks the mount where its process listens, and greets that (`wire`).
//! 2. The old one stops reading requests, ends those that it has, publishes what was written and has its client rest (`give`).
//!    Programs that wait for a lock are taken out of the server's queue, and their requests stay unanswered.
//! 3. It sends its descriptors of /dev/fuse, the socket for rings, and what it knows (`state`).
//! 4. The new one builds all that it needs without reading a request or changing anything, and says that it is ready (`take`).
//! 5. The old one tells it to go on, and ends. Whatever goes wrong before that byte is sent, the old one goes on instead.
//!
//! A mount by io_uring is not handed over: when a ring ends, the kernel fails the requests that it has just given to that ring's
//! entries. Nor is one on which programs have rings of their own.

mod give;
mod state;
mod take;
mod wire;

pub(crate) use give::{Door, give};
pub use take::{TakeOverError, take_over};
pub(crate) use wire::WHERE;
