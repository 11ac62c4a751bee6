//! Timeouts and intervals for connections to managers and schedulers.

use std::time::Duration;

/// Interval and timeout of keep-alive pings on a connection in use.
pub const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// Timeout of a short request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for transferring a routing table, which can have megabytes. Pings detect a dead connection sooner.
pub const TABLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout of a TCP connection, which the peer's kernel answers.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of the TLS handshake, and of a search's request. They wait for the peer's process, which may lack CPU time.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for requests in flight to complete when a server stops. Their connections are closed afterwards.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause between attempts to find a server.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A command that has waited this long for a reply checks whether the leader has changed.
pub const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout of a heartbeat until the manager has announced its heartbeat interval.
pub const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);

/// Duration of a long poll for the routing table.
pub const LONG_POLL: Duration = Duration::from_secs(10);

/// Interval between refreshes of a role's server list.
pub const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// How long to wait for a new leader. An election takes a second or two.
pub const ELECTION: Duration = Duration::from_secs(5);

/// How long to wait for a single server that restarts, for example during an upgrade.
pub const RESTART: Duration = Duration::from_secs(2);
