//! Rings: batched file I/O on an fs3 mount without a system call per read or write.
//!
//! The program and the mount share memory. The program queues requests, possibly hundreds at once,
//! and the data move through that memory. Each request behaves like `read(2)` or `write(2)` on a
//! file opened with `O_DIRECT`.
//!
//! * [`Ring`] is the program's side. `include/fs3_ring.h` offers the same to C programs.
//! * Access to a file requires an open descriptor. The program registers it once ([`Ring::add`]),
//!   and the access ends when the file is closed.
//! * [`layout`] and [`memory`] are used by both sides and documented in docs/formats.md. The
//!   mount's side is in `fs3-fuse`. It validates everything in the shared memory, so a faulty
//!   program harms only itself.
//! * Where rings are unavailable, [`Ring::open`] fails with
//!   [`ErrorKind::Unsupported`](std::io::ErrorKind). Fall back to ordinary reads then.

pub mod ffi;
mod fork_marker;
pub mod layout;
pub mod memory;
mod ring;

pub use layout::Completion;
pub use ring::{FileId, Ring};
