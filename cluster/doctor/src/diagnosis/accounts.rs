//! The comparison of the machines' users and groups. Files and jobs carry only numeric IDs.

use super::comparisons::commonest;
use super::examined;
use crate::finding::Finding;
use crate::protocol::Report;
use crate::survey::Machine;
use crate::words::list;
use std::collections::{BTreeMap, BTreeSet};

/// A machine with its users' or its groups' IDs.
type Table<'a> = (&'a Machine, &'a Report, BTreeMap<&'a str, u32>);

/// The words that differ between users and groups.
struct Terms {
    noun: &'static str,
    id: &'static str,
    add: &'static str,
    change: &'static str,
    /// The consequence of a missing entry.
    absence: &'static str,
}

const USERS: Terms = Terms {
    noun: "user",
    id: "UID",
    add: "useradd -m -u",
    change: "usermod -u",
    absence: "the user's jobs run there without a name, home directory or groups",
};
const GROUPS: Terms = Terms {
    noun: "group",
    id: "GID",
    add: "groupadd -g",
    change: "groupmod -g",
    absence: "its members' jobs cannot use its files there",
};

pub(super) fn diagnose(machines: &[Machine]) -> Vec<Finding> {
    let hosts = examined(machines).filter(|(_, report)| report.runs_jobs || !report.mount_points.is_empty());
    let (mut users, mut groups): (Vec<Table>, Vec<Table>) = Default::default();
    for (machine, report) in hosts.clone() {
        users.push((machine, report, report.users.iter().map(|(name, uid)| (&**name, *uid)).collect()));
    }
    // A user's own group shares the fault of that user, which is reported once.
    let has_user_fault = |name: &str| users.iter().any(|(.., uids)| uids.get(name) != users[0].2.get(name));
    for (machine, report) in hosts {
        let gids = report
            .groups
            .iter()
            .filter(|(name, _)| !has_user_fault(name))
            .map(|(name, group)| (&**name, group.gid));
        groups.push((machine, report, gids.collect()));
    }
    [compare(&users, &USERS), compare(&groups, &GROUPS), memberships(&groups)].concat()
}

fn compare(tables: &[Table], Terms { noun, id: kind, add, change, absence }: &Terms) -> Vec<Finding> {
    let names: BTreeSet<&str> = tables.iter().flat_map(|(.., ids)| ids.keys().copied()).collect();
    let (mut findings, mut owners) = (Vec::new(), BTreeMap::<u32, Vec<&str>>::new());
    for name in names {
        let ids = tables.iter().filter_map(|(machine, _, ids)| Some((machine, *ids.get(name)?)));
        let Some(usual) = commonest(ids.clone().map(|(_, id)| id)) else { continue };
        owners.entry(usual).or_default().push(name);
        for (machine, id) in ids.filter(|(_, id)| *id != usual) {
            let problem = format!("the {noun} {name} has {kind} {id} here, and {usual} on other machines");
            let fix = format!(
                "`{change} {usual} {name}`, after moving any other {noun} with that {kind} to a free one"
            );
            findings.push(Finding::error("users", problem, fix).on(machine.label()));
        }
    }
    for (id, names) in owners {
        // Two names for one ID on one machine are aliases.
        if !tables.iter().any(|(.., ids)| names.iter().all(|name| ids.get(name) == Some(&id))) {
            let problem = format!(
                "{kind} {id} belongs to {} on different machines, so they share their files",
                list(&names)
            );
            findings.push(Finding::warning("users", problem, format!("`{change} FREE_{kind} {}`", names[1])));
            continue;
        }
        for (machine, report, ids) in tables {
            if report.runs_jobs && !names.iter().any(|name| ids.contains_key(name)) {
                let problem = format!("it lacks the {noun} {} of other machines, so {absence}", names[0]);
                findings.push(
                    Finding::warning("users", problem, format!("`{add} {id} {}`", names[0]))
                        .on(machine.label()),
                );
            }
        }
    }
    findings
}

fn memberships(tables: &[Table]) -> Vec<Finding> {
    let groups = tables.iter().flat_map(|(_, report, _)| &report.groups);
    let all: BTreeSet<_> =
        groups.flat_map(|(name, group)| group.members.iter().map(move |user| (name, user))).collect();
    let mut findings = Vec::new();
    for (machine, report, _) in tables {
        for (name, user) in all.iter().filter(|(_, user)| report.users.contains_key(*user)) {
            let group = report.groups.get(*name);
            if group.is_some_and(|group| !group.members.contains(*user)) {
                let problem =
                    format!("the user {user} is in the group {name} on other machines, but not here");
                let fix = format!("`usermod -aG {name} {user}`, or `gpasswd -d {user} {name}` on the others");
                findings.push(Finding::warning("users", problem, fix).on(machine.label()));
            }
        }
    }
    findings
}
