//! What `ff status` says about disks and redundancy, and what `ff status --check` treats as needing attention.

use crate::cmd::plural::plural;
use firefly_control::ChainHealth;
use firefly_control::disks::{Disk, Redundancy, disks};
use firefly_proto::mgmtd::{ListWorkersReply, NodeRole, RoutingTable, WorkerState};

/// A disk needs attention when this much of it is used.
const MAX_FILL: f64 = 0.9;

fn name(disk: &Disk) -> String {
    let place: Vec<&str> =
        [&disk.host, &disk.path].into_iter().filter(|part| !part.is_empty()).map(String::as_str).collect();
    if place.is_empty() {
        format!("disk n{}", disk.node)
    } else {
        format!("disk n{} ({})", disk.node, place.join(":"))
    }
}

/// The summary of the disks and of the loss that the data survive.
pub(super) fn summary(table: &RoutingTable) -> String {
    let disks = disks(table);
    let hosts: std::collections::BTreeSet<&str> =
        disks.iter().map(|disk| disk.host.as_str()).filter(|host| !host.is_empty()).collect();
    let up = disks.iter().filter(|disk| matches!(disk.state, "up" | "draining")).count();
    let redundancy = match Redundancy::of(table).survives {
        Some(domain) => format!("the data survive the loss of any one {}", domain.name()),
        None => "some data would not survive the loss of one disk".to_owned(),
    };
    format!(
        "disks: {up} of {} in service, on {}\nredundancy: {redundancy}",
        disks.len(),
        plural(hosts.len(), "host")
    )
}

/// One line for each disk that has failed or is slow.
pub(super) fn faults(table: &RoutingTable) -> Vec<String> {
    let line = |disk: &Disk| match disk.state {
        "failed" => Some(format!("{} has failed: {}; replace it", name(disk), disk.reason)),
        "slow" => Some(format!(
            "{} is out of service: {}; fix that, then run `ff fs disk resume n{}`",
            name(disk),
            disk.reason,
            disk.node
        )),
        _ => None,
    };
    disks(table).iter().filter_map(line).collect()
}

/// Everything in the file system that needs attention, one line each.
pub(super) fn problems(table: &RoutingTable, workers: &ListWorkersReply) -> Vec<String> {
    let mut problems = faults(table);
    for disk in disks(table) {
        if disk.state == "down" {
            problems.push(format!("{} is down: start its server, or drain and remove the disk", name(&disk)));
        } else if let Some(fill) = disk.fill().filter(|fill| *fill > MAX_FILL) {
            problems.push(format!(
                "{} is {:.0} % full: add disks, or delete files",
                name(&disk),
                fill * 100.0
            ));
        }
    }
    if !table.nodes.iter().any(|node| node.role() == NodeRole::Meta && node.alive) {
        problems.push("no metadata server is running: start one".to_owned());
    }
    let ChainHealth { degraded, down, .. } = ChainHealth::of(table);
    if degraded + down > 0 {
        problems.push(format!(
            "replicas are missing in {}: see `ff fs chain ls`",
            plural(degraded + down, "chain")
        ));
    }
    let misplaced = Redundancy::of(table).misplaced;
    if misplaced > 0 {
        problems.push(format!(
            "replicas share a host, rack or zone needlessly in {}: run `ff fs rebalance`",
            plural(misplaced, "chain")
        ));
    }
    let damaged: u64 = table.targets.iter().filter_map(|target| Some(target.scrub?.chunks_bad)).sum();
    if damaged > 0 {
        problems.push(format!(
            "the last scrub could not repair {}: run `ff fs fsck`",
            plural(damaged as usize, "chunk")
        ));
    }
    let all = workers.servers.iter().flat_map(|server| &server.workers).chain(&workers.workers);
    // Rotation waits for every resync, which is no problem of its own.
    let blocked = all.filter(|worker| worker.state() == WorkerState::Blocked && worker.name != "rotate");
    problems
        .extend(blocked.map(|worker| format!("the {} worker is blocked: {}", worker.name, worker.detail)));
    problems
}
