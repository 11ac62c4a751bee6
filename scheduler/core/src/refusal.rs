//! The reasons for which a request is refused.

use firefly_types::{ErrorKind, JobId, NodeId};
use serde::{Deserialize, Serialize};

/// Why a request is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refusal {
    /// The request makes no sense on any cluster.
    #[error("{0}")]
    Invalid(String),
    /// No such job.
    #[error("no job {0}: `ff job ls --all` lists them")]
    NoJob(JobId),
    /// No such node.
    #[error("no node {0}: `ff node ls` lists them")]
    NoNode(NodeId),
    /// No such pool of nodes.
    #[error("no group {group:?}: {}", known_groups(known))]
    NoGroup {
        /// What was asked.
        group: String,
        /// What there is.
        known: String,
    },
    /// More than the site has, even when all of it is there.
    #[error(
        "the job requests {wanted} nodes, but the cluster has only {nodes}{}: request fewer, \
         or declare nodes that will join later in the policy (groups.NAME.nodes)",
        of_group(group)
    )]
    TooLarge {
        /// What was asked.
        wanted: u32,
        /// Of which nodes.
        group: String,
        /// How many there are.
        nodes: usize,
    },
    /// Too few nodes are as large as the job wants them, even when they are idle.
    #[error(
        "{0}; if larger nodes will join later, declare the group's size in the policy \
         (groups.NAME.nodes)"
    )]
    NoSuchNode(String),
    /// The quota can never be enough.
    #[error(
        "the job requests {wanted}, but the quota of {owner} is {most}: request less, or ask \
         for a higher quota (only suspendable jobs may exceed a quota, if the policy allows \
         borrowing)"
    )]
    BeyondQuota {
        /// What was asked.
        wanted: String,
        /// Whose quota.
        owner: String,
        /// How much it is.
        most: String,
    },
    /// What was asked is impossible in the job's present state.
    #[error("{0}")]
    NotNow(String),
    /// No such window.
    #[error("no maintenance window {0}")]
    NoMaintenance(u32),
    /// A limit on one user's jobs.
    #[error("{0}")]
    OverLimit(String),
    /// One role of a job is refused.
    #[error("role {0}: {1}")]
    OfRole(String, Box<Refusal>),
}

/// Nodes that have not said of which group they are have none.
fn of_group(group: &str) -> String {
    if group.is_empty() { String::new() } else { format!(" in group {group:?}") }
}

fn known_groups(known: &str) -> String {
    match known {
        "none" => "this cluster has no node groups; submit without a group (`-p` in Slurm commands)".into(),
        _ => format!("the groups are {known}"),
    }
}

impl Refusal {
    /// For programs.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Refusal::Invalid(_)
            | Refusal::TooLarge { .. }
            | Refusal::NoSuchNode(_)
            | Refusal::BeyondQuota { .. } => ErrorKind::InvalidArgument,
            Refusal::OfRole(_, refusal) => refusal.kind(),
            Refusal::NotNow(_) => ErrorKind::Unsupported,
            Refusal::OverLimit(_) => ErrorKind::QuotaExceeded,
            Refusal::NoJob(_) | Refusal::NoNode(_) | Refusal::NoGroup { .. } | Refusal::NoMaintenance(_) => {
                ErrorKind::NotFound
            }
        }
    }
}
