//! The client side of the control plane. Mounts, storage and metadata servers, agents and commands all reach
//! managers and schedulers through this crate, so they share discovery and failover.
//!
//! * Only the leader of a role serves. [`Link`] connects to all known addresses, and learns the other members
//!   from the leader, including those added later.
//! * A command's request is retried if the server fails before replying ([`RetryChannel`]).
//! * A [`Finder`] locates servers whose addresses are not configured.
//! * [`heartbeats`] is the loop of a server that the manager monitors. [`follow_routing`] tracks the routing
//!   table. A [`Session`] permits a client to change data.
//! * A [`Report`] describes a server's background workers ([`Worker`]) and counters.
//! * All timeouts and retry intervals are in [`times`].

mod address;
mod auth;
mod backoff;
pub mod delta;
mod directory;
pub mod disks;
mod finder;
mod founding;
mod health;
mod heartbeat;
mod heartbeat_timeout;
mod job_list;
mod keys;
mod link;
mod manager;
mod manager_clock;
mod members;
pub mod process;
mod protocol;
mod redirects;
mod report;
mod retry;
mod routing;
pub mod sealing;
mod search;
mod session;
mod shutdown;
mod space;
mod target_reports;
mod timed;
pub mod times;
pub mod tunnel;
pub mod unix_auth;
mod wire;

pub use address::{MEMBER_PORT_OFFSET, OWN_NAME_ADDRESS, host_of, is_any, own_address, parse_address};
pub use auth::{
    AddToken, CheckToken, USER_HEADER, USER_TOKEN_PREFIX, set_acting_user, split_token, token_of, use_token,
    use_unix_login, with_server_key,
};
pub use directory::{Directory, DirectoryService, directory};
pub use finder::{Finder, MANAGER, SCHEDULER, set_finder};
pub use founding::is_founding_known;
pub use health::ChainHealth;
pub use heartbeat::heartbeats;
pub use heartbeat_timeout::{HeartbeatBug, HeartbeatTimeout};
pub use job_list::{list_jobs, visit_jobs};
pub use keys::{check_key, issue_key, list_keys, unix_seconds};
pub use link::{Authenticated, Link};
pub use manager::{Answer, Manager};
pub use manager_clock::{manager_clock_offset_ms, reply_with_time};
pub use members::{AddressError, known_addresses, set_address_cache};
pub use protocol::is_old_heartbeat;
pub use redirects::set_redirect;
pub use report::{Activity, Counter, REQUEST_COUNTERS, Report, Status, Worker, blocked, worker_info};
pub use retry::RetryChannel;
pub use routing::{follow_routing, with_retries};
pub use search::Unreachable;
pub use session::Session;
pub use shutdown::{Connection, serve_until_stopped};
pub use space::{Space, cluster_space, fetch_space};
pub use target_reports::TargetReports;
pub use timed::Timed;
pub use wire::{Dial, Sender, Wire, accept_connections, incoming};

/// The variable that holds the token with which a job acts for its owner.
pub const JOB_TOKEN: &str = "FIREFLY_JOB_TOKEN";
/// The variable that holds the addresses of the schedulers that accept [`JOB_TOKEN`].
pub const JOB_SCHEDULER: &str = "FIREFLY_JOB_SCHEDULER";
