//! The fs3 mount: the kernel's FUSE requests as operations of `fs3-client`.
//!
//! * The threads that read requests never wait: they answer from memory or hand over to the tokio
//!   runtime, so that one slow request holds up no other.
//! * Permissions are checked twice: by the kernel (`default_permissions`) and by the meta server for every change.
//! * A change that has returned is seen by every later look on any mount. The kernel may believe what it is told only
//!   while the client has a lease on it, and is made to forget what another node is about to change (`coherence`).
//!   Memory mappings send no request, so they follow within a lease (`page_watch`).
//! * The kernel's page cache is kept across opens only while the file's version is the same, and
//!   never holds dirty data (write-back is off) except for shared mappings.
//! * A program that is killed while it waits for the mount ends at once, whatever the cluster does.
//!   Otherwise, requests wait until the cluster returns (`outage`).
//! * Locks (flock, fcntl) of files are the meta server's and hold on all mounts. Those of directories are
//!   the kernel's own.
//! * Programs can read and write through memory that they share with the mount, without a system call for each (`rings`).
//! * A new process can take a mount over while programs use it (`handover`).
//! * Each directory that is in a snapshot has a hidden, read-only `.snapshots` (`snapshots`).
//! * Not offered: file capabilities.

mod attr;
mod batch_split;
mod caller;
mod coherence;
mod contention;
mod forced_attributes;
mod fs;
mod handles;
mod handover;
mod in_flight;
mod io;
mod jobs;
mod kernel;
mod known;
mod listing;
mod locations;
mod locked_pages;
mod locks;
mod mapped_writes;
mod mappings;
mod metrics;
mod mount;
mod mount_xattrs;
mod names;
mod outage;
mod page_cache;
mod page_watch;
mod rank_records;
mod ranks;
mod read_queue;
mod rename_race;
mod ring;
mod ring_listener;
mod shared_memory;
mod short_reads;
mod snapshot_nodes;
mod snapshots;
mod stale_retry;

pub use handover::{TakeOverError, take_over};
pub use jobs::JobChanges;
pub use kernel::SimulatedKernel;
#[cfg(any(test, fuzzing))]
pub use kernel::fuzzing;
pub use mount::{MountError, MountOptions, Mounted, SimulatedMount, mount};
pub use short_reads::KernelSizes;
