//! The cost of losing one more machine or disk.

use super::facts::{Facts, Group, Membership};
use crate::words::{list, role_name};
use firefly_console::plural;
use firefly_control::disks::{Disk, Domain, Redundancy, disks};
use firefly_proto::mgmtd::{NodeRole, RoutingTable};
use std::collections::BTreeSet;

pub(super) fn next_failure(facts: &Facts) -> Vec<String> {
    // The roles for each consequence, which are usually all three.
    let mut consequences: Vec<((String, String), Vec<&str>)> = Vec::new();
    for group in &facts.groups {
        let Some(consequence) = consequence(facts, group) else { continue };
        match consequences.iter_mut().find(|(known, _)| *known == consequence) {
            Some((_, roles)) => roles.push(role_name(group.role)),
            None => consequences.push((consequence, vec![role_name(group.role)])),
        }
    }
    let line = |((before, after), roles): ((String, String), Vec<&str>)| {
        format!("{before} the {}{after}", list(&roles))
    };
    let mut lines: Vec<String> = consequences.into_iter().map(line).collect();
    let table = facts.routing().filter(|table| !table.chains.is_empty());
    lines.extend(table.map(|table| match Redundancy::of(table).survives {
        None if shares_one_disk(table) => {
            "all replicas share one disk, so losing it loses all file data".to_owned()
        }
        None => "losing one disk can lose file data".to_owned(),
        Some(Domain::Disk) => "losing one machine can make file data unavailable, or lose them".to_owned(),
        Some(domain) => format!("losing any one {} leaves all file data readable", domain.name()),
    }));
    // A machine that is down must come back: a lower limit would only risk data.
    let is_whole = |table: &&RoutingTable| disks(table).iter().all(|disk| disk.state != "down");
    let writable = table.filter(is_whole).filter(|table| write_limit(table, 0).is_none());
    // A lower limit would not help while the control plane needs both machines.
    let needs_both = facts.groups.iter().any(|group| group.voters() == 2);
    if let Some(step) = writable.filter(|_| !needs_both).and_then(|table| write_limit(table, 1)) {
        lines.push(format!(
            "writes wait while any machine with disks is off or reboots; add a machine, or {step}"
        ));
    }
    lines
}

fn shares_one_disk(table: &RoutingTable) -> bool {
    let file_systems: BTreeSet<u64> = table.targets.iter().map(|target| target.disk_id).collect();
    table.replication > 1 && file_systems.len() == 1 && !file_systems.contains(&0)
}

pub(super) fn is_in_service(disk: &Disk) -> bool {
    matches!(disk.state, "up" | "draining")
}

/// The step that keeps writes going, if too few machines remain for them after `losses` more.
pub(super) fn write_limit(table: &RoutingTable, losses: usize) -> Option<String> {
    let (disks, needed) = (disks(table), table.min_write_replicas as usize);
    let all: BTreeSet<&String> = disks.iter().map(|disk| &disk.host).collect();
    let up: BTreeSet<&String> =
        disks.iter().filter(|disk| is_in_service(disk)).map(|disk| &disk.host).collect();
    let left = up.len().saturating_sub(losses);
    // With fewer machines than that, replicas share them.
    (all.len() >= needed && (1..needed).contains(&left))
        .then(|| format!("set `min_write_replicas = {left}` (docs/lab-setup.md#two-machines)"))
}

/// The words before and after the role's name. `None` if the role is down already, or its members are unknown.
fn consequence(facts: &Facts, group: &Group) -> Option<(String, String)> {
    let machines = |addresses: Vec<&String>| {
        let names: BTreeSet<String> = addresses.into_iter().map(|address| facts.machine(address)).collect();
        Vec::from_iter(names).join(" or ")
    };
    let (voters, needed) = (group.voters(), group.quorum());
    let active: Vec<&String> = match (&group.membership, group.role) {
        (Membership::Unknown(_) | Membership::Known { leader: None, .. }, _) => return None,
        (Membership::Known { .. }, _) => group.active_voters().map(|member| &member.address).collect(),
        (_, "manager") => facts.manager.up().map(|_| facts.manager_addresses.iter().collect())?,
        (_, "scheduler") => facts.scheduler.up().map(|_| facts.scheduler_addresses.iter().collect())?,
        _ => {
            let server =
                facts.servers().iter().find(|server| server.role() == NodeRole::Meta && server.alive)?;
            vec![&server.address]
        }
    };
    if voters <= 1 {
        let has_backup = facts.backups.iter().any(|backup| backup.role == group.role && !backup.lags());
        let disk =
            if has_backup { "needs `ff store restore`" } else { "loses their state, which has no backup" };
        let machine = Some(machines(active)).filter(|name| !name.is_empty()).unwrap_or("one machine".into());
        return Some((
            format!("losing {machine} stops"),
            format!(" (not replicated); losing its disk {disk}"),
        ));
    }
    Some(match active.len().saturating_sub(needed) {
        0 if voters == 2 => (
            format!("losing {} stops", machines(active)),
            " (2 members need each other); add a third".to_owned(),
        ),
        0 => (format!("losing {} stops", machines(active)), " (no quorum)".to_owned()),
        spare => {
            let even = if voters.is_multiple_of(2) {
                format!("; {} members would tolerate as many", voters - 1)
            } else {
                String::new()
            };
            (format!("losing any {} of {voters} does not stop", plural(spare, "member")), even)
        }
    })
}
