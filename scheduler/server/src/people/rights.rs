//! What a role may: one table.

use firefly_proto::scheduler as wire;
use serde::{Deserialize, Serialize};

/// What a person may do. Each role may do what those before it may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// Submits, sees and changes their own jobs.
    User,
    /// All jobs and nodes.
    Operator,
    /// Tokens and the site's policy, too.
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

/// Who may call something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Right {
    /// Persons of this role or one above it, and members.
    Least(Role),
    /// Who holds the cluster's secret: its machines.
    Members,
}

use Right::{Least, Members};
use Role::{Admin, Operator, User};

/// Services and what they answer. Where it says `Least(User)`, a user gets at their own jobs only (`Caller::sees`).
const RIGHTS: &[(&str, &[(&str, Right)])] = &[
    (
        "firefly.scheduler.v1.Scheduler",
        &[
            ("Submit", Least(User)),
            ("ListJobs", Least(User)),
            ("GetJob", Least(User)),
            ("WatchJob", Least(User)),
            ("StopJob", Least(User)),
            ("SignalJob", Least(User)),
            ("SuspendJob", Least(User)),
            ("HoldJob", Least(User)),
            ("ResumeJob", Least(User)),
            ("ReorderJob", Least(User)),
            ("WhyJob", Least(User)),
            ("Logs", Least(User)),
            ("Trace", Least(User)),
            ("Input", Least(User)),
            ("Accounts", Least(User)),
            ("Audit", Least(User)),
            ("OpenPage", Least(User)),
            // What there is to ask for. Whose jobs are on a node a user does not see.
            ("ListNodes", Least(User)),
            ("ListMaintenance", Least(User)),
            ("CordonNode", Least(Operator)),
            ("RemoveNode", Least(Operator)),
            ("Maintain", Least(Operator)),
            ("CancelMaintenance", Least(Operator)),
            ("Close", Least(Admin)),
            ("Policy", Least(Admin)),
            ("CreateToken", Least(Admin)),
            ("ListTokens", Least(Admin)),
            ("RevokeToken", Least(Admin)),
        ],
    ),
    ("firefly.scheduler.v1.AgentGateway", &[("Attach", Members)]),
    ("firefly.store.v1.Backups", &[("GetBackup", Members)]),
    // How every client finds the scheduler that leads.
    ("firefly.store.v1.Directory", &[("ListServers", Least(User))]),
];

/// Why a call is refused; `None`: it may go on. `path`: "/package.Service/Method". `role`: a person's; `None`: it comes from
/// a member.
pub(crate) fn may(role: Option<Role>, path: &str) -> Option<String> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let known = RIGHTS.iter().find(|(name, _)| *name == service);
    let right = known.and_then(|(_, methods)| methods.iter().find(|(name, _)| *name == method));
    let role = role?;
    let needed = match right {
        Some((_, Least(least))) if role >= *least => return None,
        Some((_, Least(least))) => format!("the {} role", least.name()),
        // What the table does not know is nobody's but the members'.
        Some((_, Members)) | None => "the cluster secret".to_owned(),
    };
    Some(format!("permission denied: this requires {needed}, but your token has the {} role", role.name()))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const CONTRACTS: [&str; 2] = [
        include_str!("../../../../proto/proto/firefly/scheduler.proto"),
        include_str!("../../../../proto/proto/firefly/store.proto"),
    ];
    /// What the scheduler does not serve.
    const ELSEWHERE: &str = "firefly.store.v1.Group";

    /// Every rpc that there is, as a path.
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

    /// Written out once more, so that nobody gains a right by a slip in the table.
    #[test]
    fn users_change_jobs_operators_nodes_and_admins_the_rest() {
        let refused = |role| -> Vec<String> {
            let paths = rpcs().into_iter().filter(|path| may(Some(role), path).is_some());
            paths.map(|path| path.rsplit('/').next().unwrap().to_owned()).collect()
        };
        let admin = ["Attach", "GetBackup"];
        let operator = ["Close", "Policy", "CreateToken", "ListTokens", "RevokeToken"];
        let user = ["CordonNode", "RemoveNode", "Maintain", "CancelMaintenance"];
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
    fn what_nobody_has_thought_of_is_for_members() {
        for path in ["/firefly.scheduler.v1.Scheduler/New", "/x.Y/Z", "/firefly.store.v1.Group/Talk"] {
            assert!(may(Some(Role::Admin), path).is_some(), "{path}");
            assert!(may(None, path).is_none(), "{path}");
        }
    }
}
