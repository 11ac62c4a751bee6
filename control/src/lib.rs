//! The client side of the control plane. Mounts, storage and metadata servers, agents and commands all reach
//! managers and schedulers through this crate, so they share discovery and failover.
//!
//! * Only the leader of a role serves. [`Link`] connects to all known addresses, and learns the other members
//!   from the leader, including those added later.
//! * A command's request is retried if the server fails before replying ([`Steady`]).
//! * A [`Finder`] locates servers whose addresses are not configured.
//! * [`heartbeats`] is the loop of a server that the manager monitors. [`follow_routing`] tracks the routing
//!   table. A [`Session`] permits a client to change data.
//! * A [`Report`] describes a server's background workers ([`Worker`]) and counters.
//! * All timeouts and retry intervals are in [`times`].

mod address;
mod auth;
mod backoff;
mod directory;
mod finder;
mod health;
mod heartbeat;
mod link;
mod manager;
mod members;
pub mod process;
mod report;
mod retry;
mod routing;
mod search;
mod session;
mod space;
mod timed;
pub mod times;
mod wire;

pub use address::{is_any, own_address, parse_address};
pub use auth::{
    AddToken, CheckToken, PERSONS, USER_HEADER, parts_of, show, speak_for, token_of, with_server_key,
};
pub use directory::{Directory, DirectoryService, directory};
pub use finder::{Finder, MANAGER, SCHEDULER, find_by};
pub use health::ChainHealth;
pub use heartbeat::heartbeats;
pub use link::{Authenticated, Link};
pub use manager::{Answer, Manager};
pub use members::{AddressError, remember_in};
pub use report::{ANSWERED, Activity, Counter, Report, Status, Worker, blocked, worker_info};
pub use retry::Steady;
pub use routing::{follow_routing, patiently};
pub use search::Unreachable;
pub use session::Session;
pub use space::Space;
pub use timed::Timed;
pub use wire::{Dial, Sender, Wire, encrypt_always, incoming, members_and_others};
