//! The scheduler daemon: gRPC, persistence and logs around `scheduler-core`.
//!
//! ```text
//! people ── Scheduler ──┐                    ┌── journal (firefly-store)
//!                       ├─▶ actor: owns Core ┤
//! agents ─ AgentGateway ┘      one task      └── orders to agents, notes to job logs
//!         └─ log lines ─▶ job logs (files)      every event and decision ─▶ event log (files)
//! ```
//!
//! Before both services stands a gate that knows who asks and what they may (`auth`), and then the limits on requests
//! (`limits`). The web page asks the first of them
//! as everybody does (`page`).
//!
//! Invariants:
//!
//! * one task owns the core; every event passes through it, in order;
//! * what a batch of events decided is durable before any of its orders leaves and before anybody
//!   gets an answer; if that fails the daemon stops, because what it would go on with is in
//!   memory only;
//! * only the newest stream of a node is listened to; an older one is closed;
//! * a log line of a rank is kept once, however often its node sends it (positions tell), and a
//!   job's log never exceeds its limit.

mod account_watch;
mod accounting;
mod actor;
mod arrays;
mod auth;
mod config;
mod convert;
mod diagnoses;
mod disk_reserve;
mod error;
mod events;
mod fencing;
mod follow;
mod forecast;
mod gateway;
mod goodput;
mod health;
mod input;
mod journal;
mod limits;
mod listing;
mod logs;
mod machines;
mod metrics;
mod notify;
mod page;
mod pins;
mod privacy;
mod progress;
mod refused_copies;
mod relay;
mod results;
mod roles;
mod secrets;
mod select;
mod server;
mod service;
mod shares;
mod signals;
pub mod stack_groups;
mod stacks;
mod stacks_call;
mod submission;
mod succession;
mod traces;
mod tunnels;
mod usage;
mod waiting;

pub use config::{SchedulerConfig, parse_policy, policy_over};
pub use convert::once_more;
pub use error::SchedulerError;
pub use health::{HEALTH_REFRESH_INTERVAL, HealthSource};
pub use journal::{skip_numbers, valid_tokens};
pub use notify::WEBHOOK;
pub use page::{Certificate, Page};
pub use results::{JobResult, Scalar};
pub use scheduler_core::{GroupPolicy, Policy};
pub use server::{Running, serve, serve_on};
pub use succession::{Succession, take_over};
