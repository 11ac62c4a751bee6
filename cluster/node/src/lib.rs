//! The node daemon (`ff serve`): a node's configuration, and the startup and shutdown of the roles that it names.

mod address;
mod claim;
mod config;
mod control_role;
mod description;
mod empty_start;
mod file_backup;
mod founding;
pub mod health;
mod identity;
mod inspector;
mod linger;
mod lost_metadata;
mod machine_plan;
mod manager_check;
pub mod members;
mod restart;
mod role;
mod role_settings;
mod roles;
pub mod serve;
mod site;
mod stop;
mod storage;
mod unix_auth;

pub use config::{DiskSection, NodeConfig};
pub use description::{JOURNAL_FILE, MOUNT_POINT_FILE};
pub use empty_start::create_backup_directory;
pub use firefly_agent::Simulation;
pub use firefly_registry::layout::{DEFAULT_PORT_BASE, META_NODES_APART};
pub use founding::{found, order_founding};
pub use identity::accept_machine;
pub use machine_plan::{CONFIG_DIR, MachinePlan};
pub use role_settings::RoleSettings;
