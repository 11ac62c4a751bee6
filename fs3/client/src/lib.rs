//! The fs3 file system as a library: routing, striping, retry, buffering. The mount and the command
//! line are its users.
//!
//! * [`Fs3`] works on inodes and open [`File`]s; [`path`] adds paths; [`ChunkClient`] is for who
//!   has no namespace.
//! * Every change carries an exactly-once number that its retries repeat, so a fail-over is a
//!   pause, never a doubled or lost operation.
//! * Bytes whose checksum is wrong are never returned: another replica is asked.
//! * Written data is acknowledged by [`File::fsync`], [`File::flush`] and [`Durability`] other than
//!   `Buffered`, never before. All handles of one client see it at once. A background failure is
//!   reported once to each handle of the file.
//! * A name that a mount's program has removed is gone for everybody, though the meta server may hear of it a moment later:
//!   whoever else looks waits for that.
//! * Memory is bounded: written data that waits, read-ahead, requests in flight.
//!
//! * What one client was told of an inode holds until its lease ends or the meta server recalls it, which it does
//!   before another client's change commits: after that change has returned, every look sees it.
//!
//! Layers, lower ones first:
//!
//! 1. [`fs3_chunks`] (chunk I/O) and `connection` (metadata requests).
//! 2. The mechanisms, which know neither the client nor its open files: `access`, `cache`, `lease`, `capacity`, `locks` and
//!    `delegation`. `metaio` orders requests with the cache and the deferred changes.
//! 3. Open files: `inode`, `data` and `sparse`. `shared` owns them and the mechanisms.
//! 4. `watch` (recalls), and the public operations: `file`, `read`, `read_batch`, `fs`, `ops`, `maintenance`, `handover`
//!    and `path`.

mod access;
mod blocks;
mod budget;
mod cache;
pub mod cancel;
mod capacity;
mod clock;
mod connection;
mod data;
mod deferred_close;
mod delegation;
mod eager;
mod extents;
pub mod fencing;
mod file;
mod fs;
mod handover;
mod hold;
mod inode;
mod lease;
mod local_attempts;
mod locks;
mod maintenance;
mod merge;
mod metaio;
mod ops;
mod overlay;
pub mod path;
mod pins;
mod read;
mod read_batch;
mod readahead;
mod request;
mod shared;
pub mod snapshot;
mod sparse;
pub mod unsent;
mod watch;
mod write_buffer;

use fs3_chunks::{chunkio, coding, lanes, options, parallel, retry, stats};

pub use access::Credentials;
pub use capacity::space::StatFs;
pub use clock::wall_time;
pub use data::overwrite::WriteStart;
pub use delegation::fence::CallingThread;
#[doc(hidden)]
pub use eager::spawn_eagerly;
pub use file::{Durability, File};
pub use firefly_net::{ClientShard, ExternalMemory, UnixSocket};
pub use firefly_proto::meta::{
    CreateSnapshotRequest, Difference, Entry, Inode, InodeKind, Name, Quota, Snapshot, SnapshotHold, Time,
    UpdateSnapshotRequest,
};
pub use firefly_proto::meta::{SnapshotRule, SnapshotSchedule};
pub use firefly_proto::scheduler::Pin;
pub use fs::{Fs3, Page, ROOT, symlink_target};
pub use fs3_chunks::batch::Placement;
pub use fs3_chunks::waits::Wait;
pub use fs3_chunks::{COPY_DEADLINE, ChunkClient, ClientOptions, ClientStats, FsError, RemovedFiles};
pub use fs3_chunks::{attempt, routing, transport};
pub use handover::{ClientState, FileState, Quiesced, Successor};
pub use lease::{Cache, LeaseView, RequestStamp};
pub use locks::{FileLock, LockError, LockFamily, LockMode, LockOwner, LockRange, LockSession};
pub use maintenance::fsck;
pub use maintenance::orphans::Orphan;
pub use maintenance::trash::Trash;
pub use merge::{ChangedPage, Original};
pub use ops::clone::Cloned;
pub use pins::pin_of;
pub use read::{Data, FileRange};
pub use read_batch::RangeSink;
pub use request::{NAME_MAX, NewNode, OpenMode, SetAttr, SetTime};
pub use sparse::missing::hole_map;
pub use write_buffer::{Source, WriteBuffer};
