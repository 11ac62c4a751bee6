//! The permissions of each role, in one table.

use firefly_proto::scheduler as wire;
use serde::{Deserialize, Serialize};

/// A user's role. Each role includes the permissions of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// Submits jobs, and views and changes their own.
    User,
    /// Manages all jobs and nodes.
    Operator,
    /// Also manages tokens and the scheduling policy.
    Admin,
}

impl Role {
    pub(crate) const ALL: [Role; 3] = [Role::User, Role::Operator, Role::Admin];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Role::User => "user",
            Role::Operator => "operator",
            Role::Admin => "admin",
        }
    }

    pub(crate) fn to_wire(self) -> wire::Role {
        match self {
            Role::User => wire::Role::User,
            Role::Operator => wire::Role::Operator,
            Role::Admin => wire::Role::Admin,
        }
    }

    pub(crate) fn from_wire(role: wire::Role) -> Option<Self> {
        Self::ALL.into_iter().find(|own| own.to_wire() == role)
    }
}

/// The permission required for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Right {
    /// Users with at least this role, and cluster members.
    AtLeast(Role),
    /// Only holders of the cluster secret.
    Members,
}

use Right::{AtLeast, Members};
use Role::{Admin, Operator, User};

/// The permission required for each method. With `Least(User)`, users can access only their own
/// jobs (`Caller::sees`).
const RIGHTS: &[(&str, &[(&str, Right)])] = &[
    (
        "firefly.scheduler.v1.Scheduler",
        &[
            ("Submit", AtLeast(User)),
            ("SubmitJob", AtLeast(User)),
            ("CheckJob", AtLeast(User)),
            ("RequeueJob", AtLeast(User)),
            ("UpdateJob", AtLeast(User)),
            ("GetStepAccess", AtLeast(User)),
            ("RelaySteps", AtLeast(User)),
            ("EnterJob", AtLeast(User)),
            ("GetCaller", AtLeast(User)),
            ("ListJobs", AtLeast(User)),
            ("GetJob", AtLeast(User)),
            ("WatchJob", AtLeast(User)),
            ("StopJob", AtLeast(User)),
            ("SignalJob", AtLeast(User)),
            ("SuspendJob", AtLeast(User)),
            ("HoldJob", AtLeast(User)),
            ("ResumeJob", AtLeast(User)),
            ("ReorderJob", AtLeast(User)),
            ("WhyJob", AtLeast(User)),
            ("Logs", AtLeast(User)),
            ("Trace", AtLeast(User)),
            ("Stacks", AtLeast(User)),
            ("Losses", AtLeast(User)),
            ("Input", AtLeast(User)),
            ("Accounts", AtLeast(User)),
            ("Audit", AtLeast(User)),
            ("OpenPage", AtLeast(User)),
            ("GetFileKey", AtLeast(User)),
            ("RenewToken", AtLeast(User)),
            ("GetHealth", AtLeast(User)),
            // Users need to see the available resources. Other users' jobs on a node are hidden.
            ("ListNodes", AtLeast(User)),
            ("ListMaintenance", AtLeast(User)),
            ("CordonNode", AtLeast(Operator)),
            ("RemoveNode", AtLeast(Operator)),
            ("DeclareNodeOff", AtLeast(Operator)),
            ("Maintain", AtLeast(Operator)),
            ("ReserveNodes", AtLeast(Operator)),
            ("CancelMaintenance", AtLeast(Operator)),
            ("Close", AtLeast(Admin)),
            ("Policy", AtLeast(Admin)),
            ("CreateToken", AtLeast(Admin)),
            ("ListTokens", AtLeast(Admin)),
            ("RevokeToken", AtLeast(Admin)),
            ("UserAccess", AtLeast(Admin)),
        ],
    ),
    ("firefly.scheduler.v1.AgentGateway", &[("Attach", Members), ("Tunnel", Members)]),
    ("firefly.store.v1.Backups", &[("GetBackup", Members)]),
    // Every client lists the servers to find the leader.
    ("firefly.store.v1.Directory", &[("ListServers", AtLeast(User)), ("ReportFounding", Members)]),
];

/// The calls that a node's access key permits.
pub(super) const NODE_METHODS: [&str; 3] = [
    "/firefly.scheduler.v1.AgentGateway/Attach",
    "/firefly.scheduler.v1.AgentGateway/Tunnel",
    "/firefly.store.v1.Directory/ListServers",
];

/// The calls that a job token does not permit, because their results would outlive the job or exceed its scope.
pub(super) const NOT_FOR_JOBS: [&str; 3] = [
    "/firefly.scheduler.v1.Scheduler/OpenPage",
    "/firefly.scheduler.v1.Scheduler/GetFileKey",
    "/firefly.scheduler.v1.Scheduler/Audit",
];

/// The reason for denying a call, or `None` if it is allowed. `path` is "/package.Service/Method".
/// `role` is `None` for a cluster member.
pub(crate) fn may(role: Option<Role>, path: &str) -> Option<String> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let known = RIGHTS.iter().find(|(name, _)| *name == service);
    let right = known.and_then(|(_, methods)| methods.iter().find(|(name, _)| *name == method));
    let role = role?;
    let needed = match right {
        Some((_, AtLeast(minimum))) if role >= *minimum => return None,
        Some((_, AtLeast(minimum))) => format!("the {} role", minimum.name()),
        // Methods missing from the table require the cluster secret.
        Some((_, Members)) | None => "the cluster secret".to_owned(),
    };
    Some(format!("permission denied: this requires {needed}, but you have the {} role", role.name()))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const CONTRACTS: [&str; 2] = [
        include_str!("../../../../proto/proto/firefly/scheduler.proto"),
        include_str!("../../../../proto/proto/firefly/store.proto"),
    ];
    /// A service that the scheduler does not serve.
    const ELSEWHERE: &str = "firefly.store.v1.Group";

    /// The path of every RPC.
    pub(crate) fn rpcs() -> Vec<String> {
        let mut found = Vec::new();
        for text in CONTRACTS {
            let after = |line: &'static str, word: &str| {
                line.trim()
                    .strip_prefix(word)?
                    .split([' ', '(', '{', ';'])
                    .next()
                    .filter(|name| !name.is_empty())
            };
            let package = text.lines().find_map(|line| after(line, "package ")).unwrap();
            let mut service = "";
            for line in text.lines() {
                service = after(line, "service ").unwrap_or(service);
                if let Some(method) = after(line, "rpc ") {
                    found.push(format!("/{package}.{service}/{method}"));
                }
            }
        }
        found.retain(|path| !path.contains(ELSEWHERE));
        found
    }

    #[test]
    fn every_rpc_has_an_entry_and_no_entry_is_stale() {
        let mut table: Vec<String> = RIGHTS
            .iter()
            .flat_map(|(service, methods)| methods.iter().map(move |(name, _)| format!("/{service}/{name}")))
            .collect();
        let mut rpcs = rpcs();
        assert!(rpcs.len() > 25, "{rpcs:?}");
        table.sort();
        rpcs.sort();
        assert_eq!(table, rpcs, "say in RIGHTS who may call it");
    }

    /// Repeats the table on purpose, so that a mistake in it cannot grant a permission unnoticed.
    #[test]
    fn users_change_jobs_operators_nodes_and_admins_the_rest() {
        let refused = |role| -> Vec<String> {
            let paths = rpcs().into_iter().filter(|path| may(Some(role), path).is_some());
            paths.map(|path| path.rsplit('/').next().unwrap().to_owned()).collect()
        };
        let admin = ["Attach", "Tunnel", "GetBackup", "ReportFounding"];
        let operator = ["Close", "Policy", "CreateToken", "ListTokens", "RevokeToken", "UserAccess"];
        let user =
            ["CordonNode", "RemoveNode", "DeclareNodeOff", "Maintain", "ReserveNodes", "CancelMaintenance"];
        let sorted = |lists: &[&[&str]]| {
            let mut all: Vec<String> = lists.concat().into_iter().map(str::to_owned).collect();
            all.sort();
            all
        };
        let refused = |role| {
            let mut all = refused(role);
            all.sort();
            all
        };
        assert_eq!(refused(Role::Admin), sorted(&[&admin]));
        assert_eq!(refused(Role::Operator), sorted(&[&admin, &operator]));
        assert_eq!(refused(Role::User), sorted(&[&admin, &operator, &user]));
    }

    #[test]
    fn unlisted_methods_require_the_cluster_secret() {
        for path in ["/firefly.scheduler.v1.Scheduler/New", "/x.Y/Z", "/firefly.store.v1.Group/Talk"] {
            assert!(may(Some(Role::Admin), path).is_some(), "{path}");
            assert!(may(None, path).is_none(), "{path}");
        }
    }
}
