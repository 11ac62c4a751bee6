//! The simulated world: fs3's step machines together, under a seeded network, disks that lose power
//! and damage what they hold, clocks that drift and stand still, and crashes at every point.
//!
//! What runs here is what runs in servers and clients: the storage node ([`fs3_core::node`]) and its
//! targets ([`fs3_core::target`]), the chunk engine ([`fs3_storage::engine::Core`]) on disks in memory, the
//! manager ([`fs3_mgmtd::ManagerState`]) over its stored records, and the client's decisions
//! ([`fs3_client::attempt`]). Only what carries bytes between them is the world's own. With
//! [`Options::library`], the shipped chunk client joins the modelled ones.
//!
//! One number, the seed, decides everything: the same seed replays the same world, event by event.
//!
//! * **Safety** is checked on every step by an observer who looks into every replica (`truth`).
//! * **Liveness**: after enough operations and faults these stop, and the world must come to rest,
//!   whole, with equal replicas and every block accounted for. In most runs, links or CPUs stay slow (`slowness`).
//! * **Faults stay recoverable** (`faults`): the last good copy of anything is never destroyed. Only the faults of
//!   `disk_life` may do that, and it states what holds then.
//! * **Counters** ([`Outcome::reached`]) prove that the interesting states were visited, planted
//!   bugs ([`Bug`]) that the checkers see.
//!
//! [`mounts`] are other worlds: programs on several nodes, above the shipped mount, client and meta server. [`posix`]
//! judges what they see of the file system as a whole, there and on real mounts. [`fleet`] runs the manager with
//! modelled disks, at any size. [`data_path`] measures the client against modelled servers.

mod bugs;
mod client;
mod content;
pub mod data_path;
mod disk;
mod disk_life;
pub mod durability;
mod faults;
pub mod fleet;
mod hardware;
mod library;
mod manager;
pub mod mounts;
mod network;
mod node;
mod partial;
pub mod pauses;
pub mod posix;
mod slowness;
mod truth;
mod world;

pub use bugs::{BUGS, Bug};
pub use truth::Violation;
pub use world::{Options, Outcome, run};
