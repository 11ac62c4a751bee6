//! A mirror of the control plane's state in an external etcd. Operators can see the running servers and the
//! leaders with their usual tools, clients can discover servers, and settings can be stored there.
//!
//! ```text
//! PREFIX/CLUSTER/servers/manager/1     a running server, as JSON; expires about 10 s after it stops
//! PREFIX/CLUSTER/leaders/manager/now   the leader: `etcdctl elect --listen PREFIX/CLUSTER/leaders/manager`
//! PREFIX/CLUSTER/settings/manager      settings written by an operator
//! ```
//!
//! Invariants:
//!
//! * Leadership is only published to etcd. The Raft group decides it, so an etcd outage stops nothing that runs.
//! * A lost key, a lost lease or a complete loss of data is repaired automatically within seconds.

mod error;
mod follow;
mod outage;
mod registration;
mod settings;
mod site;

pub use error::EtcdError;
pub use follow::follow;
pub use registration::{Server, announce};
pub use settings::EtcdSettings;
pub use site::Site;
