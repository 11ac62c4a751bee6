//! The pure scheduler: one event in, decisions out. No clock, socket, file or random source; the
//! daemon and the simulator drive the same [`Core`].
//!
//! # What there is
//!
//! ```text
//! site > group (pool of nodes of one kind) > zone > spine > leaf > node (GPUs, slots, cores, memory)
//! team > user > job (> array) > attempt (epoch n) > seat (what one node gives) > rank (process)
//! quota: user x group x priority -> most nodes, GPUs, cores
//! ```
//!
//! A job takes the same part of each of its nodes, or whole nodes. It belongs to exactly one group at a
//! time, so that no limit on a group can be evaded by not naming it. Roles are jobs that start and end together.
//!
//! # How things go
//!
//! ```text
//! job      Pending -> Starting -> Running -> Succeeded | Failed
//!          ^  |  ^       |         |  |  \--> Stopping -> Stopped
//!          |  v  |       |         |  v
//!        Held    +-------+---------+ Suspending     (a new attempt with the next epoch follows)
//! attempt  Preparing (ranks held at the barrier) -> Running [-> Suspending] -> Ending -> Ended
//! rank     Assigned -> Held -> Running -> Exited    (Lost: its node is gone, its end not proven)
//! node     ready | lost (silent) | cordoned (by a person, by faults, for maintenance)
//! ```
//!
//! Every attempt has exactly one end cause ([`EndCause`]); a table says what follows from it.
//!
//! # Layers
//!
//! A module imports only from its own layer and those above it in this table, and never in a cycle.
//!
//! | layer | modules |
//! | --- | --- |
//! | values | `policy`, `spec`, `job`, `node`, `event` and their parts |
//! | indexes and estimates | `jobs`, `queue`, `capacity`, `quota`, `users`, `baseline`, `run_times`, `finished`, `pass_state` |
//! | state | `state`, which defines [`Core`] |
//! | decisions | the modules that add methods to [`Core`] |
//! | event handling | `machine`, which defines [`Core::step`]; `forecast` and `replay`, which call it |
//!
//! # Who decides what
//!
//! | module | question |
//! | --- | --- |
//! | `array` | what is wanted of, and waits for, many jobs as one |
//! | `order` | who goes first: rules that a site names and orders |
//! | `own_order` | which of a user's jobs takes the user's turn |
//! | `fair`, `users` | who has had how much lately |
//! | `baseline`, `due` | how long each would wait if all went by age, and who has waited longer |
//! | `quota` | who may hold how much |
//! | `capacity`, `pack` | what is free, and which of it to take |
//! | `pass` | who starts now, entitled or filling |
//! | `fit`, `start` | whether a job may start and where; what follows when it does |
//! | `elastic` | how many nodes a job gets that can use more or fewer, and when it goes on with more |
//! | `role_placement`, `role_attempts` | where a job's roles go, and what follows when one of them ends |
//! | `groups` | when a job starts in another of its groups |
//! | `seats`, `accounts` | what ranks hold until they are over; who used how much |
//! | `presence` | which nodes are there, and what they say |
//! | `reserve` | what the first blocked job of a group waits for |
//! | `claim` | what those behind it may ask for |
//! | `preempt`, `suspend` | who gives way, and how |
//! | `dependencies` | when a job that waits for others may start |
//! | `update`, `job_update` | requeuing a job, and changing its specification |
//! | `admission` | how many jobs one user may have, and of what size |
//! | `retention` | how long finished jobs are remembered |
//! | `restart`, `faults` | what follows from an end, whom to blame, when to stop trying |
//! | `why` | what binds, and the smallest change that helps |
//! | `overview` | what the site's nodes do, and for whom some are kept |
//! | `forecast` | who starts when, if nothing new arrives |
//! | `replay` | what would have been decided otherwise |
//!
//! # Promises
//!
//! Checked by [`Core::check`] after every event of every test, and from outside by the tests' own
//! books:
//!
//! * **gang**: an attempt has all of its ranks, on as many distinct nodes as the job asked for, or within the range
//!   that it gave;
//! * **exclusivity**: no slot, core, byte or accelerator is given twice; a whole node is one job's;
//! * **roles**: all roles of a job are placed in one step, and none runs or holds a node without the main one;
//! * **barrier**: no rank is ordered to start before every rank of the attempt is held;
//! * **one live attempt**: the next attempt is placed only when every rank of the one before has
//!   ended, is reported absent by its own node, or has outlived its orphan lease;
//! * **quota**: entitled attempts of an owner never start beyond its quota; what runs beyond it is
//!   marked and gives way on demand;
//! * **zones**: at most `cross_zone_jobs` span zones, and only those that no zone could hold;
//! * **no preemption in vain**: nobody is displaced unless the waiting job fits on the nodes that
//!   then come free; nobody who cannot be suspended, and nobody before its quantum is over;
//! * **bounded wait**: a job that has waited `overdue_after_ms` goes before all others, oldest
//!   first, and nobody takes the nodes that the first of them waits for. Where nodes can suspend it
//!   starts one quantum and one grace later at most; elsewhere when those on its nodes end;
//! * **one order**: a forecast has the order of the starts that follow (`sim_tests/predictions.rs`);
//! * **accounts**: what a user is charged is the sum of the intervals that its seats were held;
//! * **intent before effect**: within one step every [`Decision::Persist`] precedes every
//!   [`Decision::Order`]; a driver that makes the former durable first, those of one step as one
//!   transaction, can crash anywhere;
//! * **level, not edge**: orders may be lost with a connection; the inventory in the next hello
//!   brings node and core together again;
//! * **determinism**: the same events at the same times give the same decisions.
//!
//! # What the simulation finds
//!
//! Faults planted by the tests, and the seeds that it took to find each (`cargo test -p scheduler-core
//! planted -- --nocapture` prints the list with what was noticed):
//!
//! | planted | seeds |
//! | --- | --- |
//! | a gang starts with fewer nodes than it asked for | 1 |
//! | an elastic job gets more nodes than it can use | 51 |
//! | ranks start before all are held | 1 |
//! | a report of an older attempt counts | 61 |
//! | the next attempt does not wait for proof | 1 |
//! | orders leave before the intent is durable | 1 |
//! | a shared node is given away twice | 1 |
//! | a seat is never given back | 1 |
//! | a stopped job starts again | 2 |
//! | a quota allows one more | 6 |
//! | nodes stay held for a job that waits no more | 2 |
//! | a seat is charged twice | 1 |
//! | any number of jobs spans zones | 2 |
//! | an exclusive job shares its node | 3 |
//! | jobs give way although the other does not fit then | 1 |
//! | a held job starts | 1 |
//! | a job starts before the one that it needs | 1 |
//! | any number of nodes is cordoned by alarms | 2 |
//! | a job gives way before its quantum | 1 |
//! | the index of free capacity misses a release | 1 |
//! | others take the nodes that the head waits for | 1 |
//! | nobody looks when a node comes free | 1 |
//!
//! # What it costs
//!
//! Every event updates indexes node by node and job by job; nothing looks at all nodes or at all
//! waiting jobs, except a changed order, a plan for the head of a group, and [`Core::check`]. Jobs
//! with equal requests of one user form a class that is tried once, and classes of one shape are
//! looked at only if free nodes could hold them (`queue`). `cargo bench -p scheduler-core` measures
//! a site of ten thousand nodes and fifty thousand waiting jobs.
//!
//! # How time is driven
//!
//! The core has no clock: every event says when it happens, on two clocks ([`Now`]). Decisions go
//! by the monotonic one; setting the wall clock changes nothing but the times that people read.
//!
//! What time alone brings about is kept by timers. A daemon sends [`Event::Tick`] every second or
//! so. A simulator jumps: it sends its next event, or a tick at [`Core::next_deadline`], whichever
//! comes first, and after each step asks again. An early or a needless tick does no harm.
//!
//! Nodes that are watched by their beats cost an event each per second. A simulator sets
//! [`Policy::silent_after_ms`] to 0: then a node is heard as long as it is connected, an idle
//! cluster has no timers at all, and a crash is one [`Event::Gone`], from which the leases count as
//! always (or [`Event::Fenced`], if the simulated site can prove that the node is off).

mod accounts;
mod admission;
mod amount;
mod array;
mod attribution;
mod baseline;
mod capacity;
mod claim;
mod days;
mod dependencies;
mod due;
mod elastic;
mod event;
mod fair;
mod fault_actions;
mod faults;
mod finished;
mod fit;
mod forecast;
mod groups;
mod hardware;
mod hardware_choice;
mod health;
mod invariants;
mod job;
mod job_update;
mod jobs;
mod machine;
mod migrate;
mod node;
mod node_loss;
mod order;
mod overview;
mod own_order;
mod pack;
mod pass;
mod pass_state;
mod policy;
mod preempt;
mod presence;
mod preset;
mod previous_release;
mod queue;
mod quota;
mod rank_key;
mod refusal;
mod replay;
mod report;
mod requests;
mod reserve;
mod reserved_nodes;
mod restart;
mod retention;
mod role;
mod role_attempts;
mod role_placement;
mod rules;
mod run_times;
mod seats;
mod shared_spec;
mod signal;
mod spec;
mod start;
mod state;
mod step;
mod suspend;
mod teams;
mod text;
mod time;
mod time_slices;
mod timers;
mod update;
mod users;
mod why;

#[cfg(test)]
mod backfill_tests;
#[cfg(test)]
mod container_tests;
#[cfg(test)]
mod elastic_tests;
#[cfg(test)]
mod fault_action_tests;
#[cfg(test)]
mod input_tests;
#[cfg(test)]
mod node_fault_tests;
#[cfg(test)]
mod policy_tests;
#[cfg(test)]
mod preset_tests;
#[cfg(test)]
mod reference_tests;
#[cfg(test)]
mod role_tests;
#[cfg(test)]
mod scale_tests;
#[cfg(test)]
mod sim_tests;
#[cfg(test)]
mod team_tests;
#[cfg(test)]
mod unit_tests;
#[cfg(test)]
mod why_tests;

pub use accounts::{Charge, MAX_ACCOUNT_PARTS};
pub use amount::{AccountPart, Amount, Usage, WHOLE_GPU};
pub use array::Numbers;
pub use days::Days;
pub use event::{
    AccountRecord, Answer, Decision, Event, Fault, Maintenance, Order, RankReport, Record, Reported,
};
pub use fault_actions::{
    HANG_ACTIONS, HangAction, IDLE_GPU_ACTIONS, IdleGpuAction, NODE_LOSS_ACTIONS, NodeLossAction,
    Observation, RepeatedFailure,
};
pub use forecast::{DryRun, DryRunResult, ExpectedStart, Forecast};
pub use hardware::{Constraint, Hardware, is_model};
pub use health::REQUESTED_CHECKS;
pub use job::{
    Attempt, EndCause, Exit, Job, JobState, Opportunistic, RankSlot, RankState, Seat, Stage, Suspend,
};
pub use job_update::JobUpdate;
pub use node::{Node, NodeInfo, NodeRecord, NodeState, Place};
pub use overview::{Pool, Share};
pub use policy::{Backfill, Demotion, GroupPolicy, Packing, Policy, Price, Quota, Team};
pub use rank_key::RankKey;
pub use refusal::Refusal;
pub use replay::{Difference, Entry, LOG_VERSION, Outcome, Replay, Start};
pub use retention::SKIPPED;
pub use role::MAX_ROLES;
pub use rules::{Displace, OrderBy, Preset};
pub use shared_spec::SharedSpec;
pub use signal::signal_name;
pub use spec::{
    After, Container, Dependency, JobSpec, LAST_SIGNAL, MOST_NODES, NOTIFY_EVENTS, Origin, Pin, RESERVED,
    Role, SLURM_SETTABLE, is_mail_address,
};
pub use state::Core;
pub use step::StepRecord;
pub use teams::Budget;
pub use text::counted;
pub use time::{DAY_MS, HOUR_MS, Now};
pub use why::{Binding, Change, Explanation};
