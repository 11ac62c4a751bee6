//! What a manager is told, and the inequalities between its times.

use crate::MgmtdError;
use firefly_net::rpc::Identity;
use firefly_types::{Backoff, ByteSize, NodeId};
use fs3_core::placement;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The replication factor that a growing cluster reaches with its second disk.
pub(crate) const SECOND_DISK_REPLICATION: u32 = 2;
/// The replication factor of a cluster with at least as many hosts. Writes then continue on two replicas after a failure.
pub const DEFAULT_REPLICATION: u32 = 3;

/// Everything that [`crate::serve`] needs.
#[derive(Clone, Debug)]
pub struct MgmtdConfig {
    /// Where gRPC is answered. Port 0 lets the system choose; `ff up` binds loopback only.
    pub listen: SocketAddr,
    /// Folder of the manager's store.
    pub data_dir: PathBuf,
    /// The cluster and its secret.
    pub identity: Identity,
    /// What the cluster looks like and how quickly it reacts.
    pub settings: MgmtdSettings,
}

/// The part of the configuration that stands in a file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MgmtdSettings {
    /// Ids of the storage nodes that the cluster is created with. Chains are placed on them at the first
    /// start, and a later change of this list is rejected. Use `ff fs disk add` and `ff fs disk remove` on a
    /// running cluster. With an empty list, the file system grows by itself: each added disk gets its share of
    /// the chains and data.
    pub storage_nodes: Vec<NodeId>,
    /// Replicas of each chunk (targets per chain). A file system that grows goes from 1 to 2 with its second disk, and
    /// to 3 with its third host. With a list of nodes the default is 2, or 1 on a single node, and `ff init` writes 3 for
    /// three or more machines. Raising it takes effect when the manager restarts. `ff fs replication` raises or lowers it at any time.
    #[serde(default)]
    pub replication: Option<u32>,
    /// Number of chains whose head is on each disk. Default: chosen by the number and size of the disks, so that a
    /// rebuild is spread widely and the cluster can grow. It cannot be changed after the first start.
    #[serde(default)]
    pub chains_per_node: Option<u32>,
    /// Minimum number of serving replicas for a chain to accept writes. Default min(2, replication).
    ///
    /// With the default, acknowledged data is always on two disks. With replication 2, writes to a chain that has
    /// lost a replica then pause until a second target takes them. With 1, degraded chains stay
    /// writable: new data is on a single disk until the chain is healthy again, and is lost if that disk
    /// fails. `ff up` sets 1, because all its servers share one machine and one disk.
    #[serde(default)]
    pub min_write_replicas: Option<u32>,
    /// Count a resyncing target as the second replica when `min_write_replicas` is 2. With true, writes resume within
    /// seconds when only one replica serves, but can be lost with it. With false, they wait for the end of the resync.
    /// Default false, or true while the disks are on fewer than three hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_during_resync: Option<bool>,
    /// Move data without a command: fit a new cluster's chains to its hosts and disk sizes, include disks that join
    /// late or join a file system that grows, and relieve a disk that is over 80 % full while others have space. Default true.
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub auto_rebalance: bool,
    /// Number of targets that a node receives at a time during a move, rebuild or rebalance. Default 1, to
    /// give clients priority. Each target reads from one other node, four chunks at a time.
    #[serde(default = "default_intake")]
    pub moves_per_node: u32,
    /// Chunk size of new files. Default 1 MiB: large enough for streaming, and small enough to stripe a file
    /// over many servers.
    #[serde(default = "default_chunk")]
    pub chunk_bytes: ByteSize,
    /// Intervals and timeouts. With the defaults, failover takes at most 5 s.
    #[serde(default, skip_serializing_if = "Timing::is_default")]
    pub timing: Timing,
}

fn yes() -> bool {
    true
}

fn default_intake() -> u32 {
    1
}

fn default_chunk() -> ByteSize {
    ByteSize(1 << 20)
}

impl MgmtdSettings {
    /// Defaults for a cluster of these storage nodes.
    pub fn new(storage_nodes: Vec<NodeId>) -> Self {
        Self {
            storage_nodes,
            replication: None,
            chains_per_node: None,
            min_write_replicas: None,
            write_during_resync: None,
            auto_rebalance: true,
            moves_per_node: default_intake(),
            chunk_bytes: default_chunk(),
            timing: Timing::default(),
        }
    }

    /// Whether the file system starts without disks, and grows as they are added.
    pub fn grows(&self) -> bool {
        self.storage_nodes.is_empty()
    }

    /// Replicas of each chunk at the first start.
    pub fn effective_replication(&self) -> u32 {
        self.replication.unwrap_or_else(|| self.storage_nodes.len().clamp(1, 2) as u32)
    }

    /// Serving replicas that a write needs.
    pub fn effective_min_write_replicas(&self) -> u32 {
        self.min_write_replicas.unwrap_or_else(|| 2.min(self.effective_replication()))
    }

    /// Chains that each node heads.
    pub fn effective_chains_per_node(&self) -> u32 {
        let nodes = self.storage_nodes.len();
        let targets_at_one = (nodes as u64 * u64::from(self.effective_replication())).max(1);
        let most = (crate::MAX_PLANNED_TARGETS as u64 / targets_at_one).max(1);
        self.chains_per_node.unwrap_or(
            placement::default_chains_per_node(nodes, self.effective_replication() as usize)
                .min(most as usize) as u32,
        )
    }

    /// Refuses what cannot work.
    pub fn check(&self) -> Result<(), MgmtdError> {
        let (k, least) = (self.effective_replication(), self.effective_min_write_replicas());
        let k = if self.grows() { self.replication.unwrap_or(SECOND_DISK_REPLICATION) } else { k };
        if self.grows() && !(1..=placement::MAX_REPLICAS).contains(&(k as usize)) {
            return Err(MgmtdError::Config(format!(
                "replication is {k}; choose 1 to {}",
                placement::MAX_REPLICAS
            )));
        }
        if least == 0 || least > k {
            return Err(MgmtdError::Config(format!(
                "min_write_replicas is {least}; choose a value from 1 to the replication factor, {k}"
            )));
        }
        if !(1..=64).contains(&self.moves_per_node) {
            return Err(MgmtdError::Config(format!(
                "moves_per_node is {}; choose 1 to 64",
                self.moves_per_node
            )));
        }
        let chunk = self.chunk_bytes;
        if !chunk.0.is_power_of_two() || !(4 << 10..=64 << 20).contains(&chunk.0) {
            return Err(MgmtdError::Config(format!(
                "chunk_bytes is {chunk}; choose a power of two from 4KiB to 64MiB"
            )));
        }
        let targets =
            self.storage_nodes.len() as u64 * u64::from(self.effective_chains_per_node()) * u64::from(k);
        if targets > crate::MAX_TARGETS {
            return Err(MgmtdError::Config(format!(
                "these settings need {targets} targets, but the limit is {}: lower chains_per_node",
                crate::MAX_TARGETS
            )));
        }
        self.timing.check()
    }
}

/// How quickly the manager reacts. All in milliseconds; a change needs a restart of the manager
/// only, since nodes are told with each heartbeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Timing {
    /// Interval between a server's heartbeats. Default 300.
    pub heartbeat_ms: u32,
    /// Duration of the lease that a heartbeat grants, measured on the server from the time of sending.
    /// Default 1500: a server keeps serving through four lost heartbeats. When a server disappears, I/O on
    /// its chains stalls for this long. A refused connection does not shorten the wait, because a firewall
    /// can refuse connections to a live process.
    pub lease_ms: u32,
    /// Extra wait after a lease expires before the server is replaced, to allow for clock drift. Default 100,
    /// several times the drift of two clocks during one lease.
    pub margin_ms: u32,
    /// Grace period after a manager restart. The manager renews leases at once, but changes no chain for this
    /// long plus one lease, so that every server can reconnect. Default 1000.
    pub takeover_ms: u32,
    /// How long a new chain waits for all its servers before it starts with those that have joined. Default
    /// 15000.
    pub bootstrap_ms: u32,
    /// A client's session expires if it is not renewed for this long. Default 30000: longer than any pause of
    /// a healthy client, because a client that loses its session loses its open files.
    pub session_ms: u32,
    /// After all serving replicas of a chain went offline, how long the chain waits for the others once the
    /// first has returned. Replicas that return later are resynced. Default 1500, so that servers that
    /// restart together after an outage need no resync. A server that is opening its targets gets eight times as
    /// long. A lone replica of three or more waits for up to `rebuild_after_ms`.
    pub replica_wait_ms: u32,
    /// Interval between rotations of chains back to their preferred order. One chain in 128
    /// is rotated at a time. Default 1000, because each rotation makes the chain's clients retry.
    pub rotate_ms: u32,
    /// A target that is offline for longer than this is rebuilt on another node. Default 600000 (10 min):
    /// longer than a restart or repair of its server, because a rebuild copies all its data.
    pub rebuild_after_ms: u32,
    /// If writers wait for a chain whose replica has been offline for this long, its rebuild starts early. The rebuild
    /// is cancelled if the replica returns first. Default 3000.
    pub early_rebuild_ms: u32,
    /// A disk or link that is far slower than the others for this long is taken out of service. Default 12000; 0
    /// disables the check.
    pub slow_after_ms: u32,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat_ms: 300,
            lease_ms: 1500,
            margin_ms: 100,
            takeover_ms: 1000,
            bootstrap_ms: 15_000,
            session_ms: 30_000,
            replica_wait_ms: 1500,
            rotate_ms: 1000,
            rebuild_after_ms: 600_000,
            early_rebuild_ms: 3000,
            slow_after_ms: 12_000,
        }
    }
}

impl Timing {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The lease.
    pub fn lease(&self) -> Duration {
        ms(self.lease_ms)
    }

    /// Silence after which a server is replaced.
    pub fn dead_after(&self) -> Duration {
        ms(self.lease_ms) + ms(self.margin_ms)
    }

    /// After a restart, nothing is promoted or demoted for this long.
    pub fn settle(&self) -> Duration {
        ms(self.takeover_ms) + ms(self.lease_ms)
    }

    /// How often the manager looks at its clock.
    pub fn tick(&self) -> Duration {
        ms((self.heartbeat_ms / 4).clamp(5, 250))
    }

    /// The longest from the loss of a server to the publication of chains without it.
    pub fn failover(&self) -> Duration {
        self.dead_after() + self.tick()
    }

    /// The longest from a restart of everything to chains that serve.
    pub fn restart(&self) -> Duration {
        self.settle() + ms(self.replica_wait_ms) + self.tick()
    }

    /// The inequalities that the fences rest on.
    pub fn check(&self) -> Result<(), MgmtdError> {
        let wrong = |what: String| Err(MgmtdError::Config(what));
        if self.heartbeat_ms < 10 || self.lease_ms > 60_000 || self.session_ms > 3_600_000 {
            return wrong(
                "heartbeat_ms must be at least 10, lease_ms at most 60000, session_ms at most 3600000".into(),
            );
        }
        if self.lease_ms < 3 * self.heartbeat_ms {
            return wrong(format!(
                "lease_ms is {}, below three times heartbeat_ms ({}): one lost heartbeat would stop a server",
                self.lease_ms, self.heartbeat_ms
            ));
        }
        // Two quartz clocks drift apart by at most some 200 ppm; 1 % leaves room for coarse timers.
        if self.margin_ms < 10 + self.lease_ms / 100 {
            return wrong(format!(
                "margin_ms is {}, below 10 plus 1 % of lease_ms: clock drift could let two versions of a \
                 chain serve at once",
                self.margin_ms
            ));
        }
        if self.takeover_ms < self.margin_ms {
            return wrong(format!(
                "takeover_ms is {}, below margin_ms ({}): a restarted manager would declare servers dead \
                 sooner than a running one",
                self.takeover_ms, self.margin_ms
            ));
        }
        let longest = self.restart().max(self.failover());
        if 2 * longest > Backoff::CLUSTER.total {
            return wrong(format!(
                "a failover may take {longest:?} (lease_ms + margin_ms, or takeover_ms + lease_ms + \
                 replica_wait_ms after a restart), which must be less than half of the client timeout of {:?}",
                Backoff::CLUSTER.total
            ));
        }
        if ms(self.rebuild_after_ms) < longest {
            return wrong(format!(
                "rebuild_after_ms is {}, below the longest failover ({longest:?}): targets that are about \
                 to return would be rebuilt",
                self.rebuild_after_ms
            ));
        }
        if ms(self.session_ms) < 2 * longest {
            return wrong(format!(
                "session_ms is {}, below twice the longest failover ({longest:?}): clients would lose their \
                 sessions during a failover",
                self.session_ms
            ));
        }
        Ok(())
    }
}

pub(crate) fn ms(n: u32) -> Duration {
    Duration::from_millis(u64::from(n))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_bring_service_back_within_five_seconds() {
        let timing = Timing::default();
        timing.check().unwrap();
        assert!(timing.failover() < Duration::from_secs(2));
        assert!(timing.restart() < Duration::from_secs(5));
    }

    #[test]
    fn broken_inequalities_are_refused_with_the_name_of_the_knob() {
        let refused = |change: fn(&mut MgmtdSettings), name: &str| {
            let mut settings = MgmtdSettings::new(vec![NodeId(3), NodeId(4), NodeId(5)]);
            change(&mut settings);
            let message = settings.check().unwrap_err().to_string();
            assert!(message.contains(name), "{message}");
        };
        refused(|s| s.timing.lease_ms = 800, "lease_ms");
        refused(|s| s.timing.margin_ms = 20, "margin_ms");
        refused(|s| s.timing.heartbeat_ms = 1, "heartbeat_ms");
        refused(|s| s.timing.takeover_ms = 50, "takeover_ms");
        refused(|s| s.timing.session_ms = 4000, "session_ms");
        refused(|s| s.timing.replica_wait_ms = 20_000, "replica_wait_ms");
        refused(|s| s.timing.rebuild_after_ms = 4000, "rebuild_after_ms");
        refused(|s| s.moves_per_node = 0, "moves_per_node");
        refused(|s| s.min_write_replicas = Some(3), "min_write_replicas");
        refused(|s| s.min_write_replicas = Some(0), "min_write_replicas");
        refused(|s| s.chunk_bytes = ByteSize(3000), "chunk_bytes");
    }

    #[test]
    fn write_replicas_default_to_two_of_two_and_one_of_one() {
        let of = |nodes: u32| MgmtdSettings::new((1..=nodes).map(NodeId).collect());
        assert_eq!((of(1).effective_replication(), of(1).effective_min_write_replicas()), (1, 1));
        assert_eq!((of(3).effective_replication(), of(3).effective_min_write_replicas()), (2, 2));
        of(1).check().unwrap();
        of(3).check().unwrap();
        of(4000).check().unwrap();
    }
}
