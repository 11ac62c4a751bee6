//! How a client connects and how much it may hold.

use firefly_net::Identity;
use std::time::Duration;

/// How to connect to a cluster. Every limit has a reason beside its default.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Address of the manager: `http://ip:port`, or `ip:port`.
    pub manager: String,
    /// Address of the meta server, `ip:port`; `None` takes it from the routing table.
    pub meta: Option<String>,
    /// Who we are on the data path.
    pub identity: Identity,
    /// Who we are, for people: host, process, mount point.
    pub description: String,
    /// The maximum of written bytes that wait in memory. Below it, the limit follows the window for updates. Default
    /// 128 MiB: 5 ms at 200 Gb/s.
    pub dirty_bytes: usize,
    /// The maximum of read-ahead over all files. Readers share it equally. Default 256 MiB: half of the payload memory.
    pub readahead_bytes: usize,
    /// The maximum distance that one reader reads ahead. Below it, the distance follows the link and the latency. Default
    /// 64 MiB: 2.5 ms at 200 Gb/s.
    pub readahead_per_file: usize,
    /// The maximum number of data updates in flight, and so of exactly-once lanes. A window limits their bytes. Default
    /// 128: the largest window in chunks of 1 MiB. Servers keep a record for each lane that was used.
    pub update_lanes: usize,
    /// The maximum number of read calls in flight. Windows limit their bytes. Default 4,096: more than the largest
    /// window holds.
    pub reads_in_flight: usize,
    /// Metadata changes in flight. Default 64.
    pub meta_lanes: usize,
    /// Longest wait for one answer to a read or a metadata call. Default 3 s: a silent server is
    /// asked no longer than a fail-over takes.
    pub call_timeout: Duration,
    /// Longest wait for one answer to a data update. Default 6 s: longer than the head itself
    /// waits for its successor's fail-over, since asking again sooner only adds load.
    pub update_timeout: Duration,
    /// How often written data and lengths are published while a file stays open. Default 1 s.
    ///
    /// As often, files that have been open for reading so long get a session: must be well below the
    /// 5 s for which the meta server keeps them without one.
    pub publish_every: Duration,
    /// Attempt epoch and job of the process, zero outside jobs.
    pub attempt: (u32, u64),
    /// So many names must change in a directory within a second before the client answers for them. Default 16: asking for
    /// that costs as much as two of them. Less in tests of what it does then.
    #[doc(hidden)]
    pub holds_after: u32,
    /// Whether payload checksums of reads are compared. Always true outside negative tests.
    #[doc(hidden)]
    pub verify_reads: bool,
}

impl ClientOptions {
    /// Defaults for `manager` and `identity`.
    pub fn new(manager: impl Into<String>, identity: Identity) -> Self {
        Self {
            manager: manager.into(),
            meta: None,
            description: format!("{} pid {}", identity.name, std::process::id()),
            identity,
            dirty_bytes: 128 << 20,
            readahead_bytes: 256 << 20,
            readahead_per_file: 64 << 20,
            update_lanes: 128,
            reads_in_flight: 4096,
            meta_lanes: 64,
            call_timeout: Duration::from_secs(3),
            update_timeout: Duration::from_secs(6),
            publish_every: Duration::from_secs(1),
            attempt: (0, 0),
            holds_after: 16,
            verify_reads: true,
        }
    }
}
