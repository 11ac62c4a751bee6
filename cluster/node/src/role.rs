//! The names of the control plane roles.

/// The control plane roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Role {
    /// The manager, which stores the chain tables
    Manager,
    /// The metadata server, which stores directories and file attributes
    Meta,
    /// The scheduler, which stores jobs
    Scheduler,
}

impl Role {
    pub const ALL: [Role; 3] = [Role::Manager, Role::Meta, Role::Scheduler];

    pub fn name(self) -> &'static str {
        match self {
            Role::Manager => "manager",
            Role::Meta => "meta",
            Role::Scheduler => "scheduler",
        }
    }
}
