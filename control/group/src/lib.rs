//! The replicated store that the control plane roles share. A role runs on every member's node and serves
//! only on the leader, so clients find it by trying all addresses ([`firefly_control::Link`]). The leader
//! tells them these addresses ([`Servers`]).

mod admission;
mod backup;
mod files;
mod group;
mod leadership;
mod links;
mod probe_schedule;
mod probes;
mod servers;

pub use admission::BOOTSTRAP_FILE;
pub use backup::{backup_reply, backups};
pub use group::{GroupError, Host, MemberSettings, has_store};
pub use leadership::serve_while_leader;
pub use links::{Member, client};
pub use servers::Servers;
