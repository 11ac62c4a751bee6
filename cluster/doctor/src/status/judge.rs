//! The problems that follow from the facts. This module does no I/O.

use super::damage;
use super::facts::{Facts, Group, ManagerFacts, Membership, Part, Reach};
use super::next_failure::{is_in_service, next_failure, write_limit};
use crate::finding::MOUNT_FIX;
use crate::words::{clock_offset, list, role_name};
use firefly_console::plural;
use firefly_control::disks::{Disk, Redundancy, disks};
use firefly_control::{ChainHealth, host_of};
use firefly_proto::meta::{DamageKind, DamagePlace, DamageReply};
use firefly_proto::mgmtd::{NodeRole, PublicState, RoutingTable, WorkerState};
use firefly_proto::scheduler::Node;
use firefly_types::ByteSize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A disk needs attention when this much of it is used.
const MAX_FILL: f64 = 0.9;
/// A member that lacks more log entries could not take over at once.
const MAX_MEMBER_LAG: u64 = 100_000;
/// A server's clock offset includes the delay of its heartbeat.
const MAX_SERVER_CLOCK_SKEW_MS: u64 = 3000;
/// The smallest group that survives the loss of a member.
const MIN_REDUNDANT_MEMBERS: usize = 3;
/// The checks whose errors can take a server out of service.
const OUTAGE_CHECKS: &[&str] = &["reachability", "ports", "mtu", "disk-space", "disks"];
/// The same for a compute node.
const NODE_CHECKS: &[&str] = &["reachability", "ports", "mtu", "disk-space", "mount", "agent"];

/// Something that needs attention.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problem {
    pub what: String,
    /// The next step. Empty if `what` is a server's message that includes it.
    pub step: String,
    /// Whether `ff status` fails even without `--check`.
    pub is_failure: bool,
    /// It is about damaged files, in a cluster that may otherwise work.
    pub is_data_loss: bool,
    /// The addresses of the machines whose faults would explain it. Empty if any machine's would.
    pub hosts: Vec<String>,
    /// The checks of `ff doctor` that find such faults.
    pub checks: &'static [&'static str],
}

impl Problem {
    /// Marks it as a possible effect of an outage of all these machines.
    fn on<'a>(self, hosts: impl IntoIterator<Item = &'a str>) -> Self {
        let hosts: Vec<String> = hosts.into_iter().map(str::to_owned).collect();
        Self { checks: if hosts.is_empty() { &[] } else { OUTAGE_CHECKS }, hosts, ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.step.is_empty() { "" } else { "; " };
        write!(f, "{}{separator}{}", self.what, self.step)
    }
}

fn attention(what: impl Into<String>, step: impl Into<String>) -> Problem {
    Problem { what: what.into(), step: step.into(), ..Problem::default() }
}

fn failure(what: impl Into<String>, step: impl Into<String>) -> Problem {
    Problem { is_failure: true, ..attention(what, step) }
}

/// The conclusions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Causes come before their effects. The cluster is healthy if there is none.
    pub problems: Vec<Problem>,
    /// What the loss of one more machine or disk would cost.
    pub next_failure: Vec<String>,
}

/// Judges the cluster.
pub fn judge(facts: &Facts) -> Verdict {
    let mut problems = control_plane(facts);
    problems.extend(
        facts
            .manager
            .up()
            .filter(|_| facts.has_file_system)
            .into_iter()
            .flat_map(|manager| file_system(facts, manager)),
    );
    problems.extend(compute_nodes(facts.compute_nodes()));
    problems.extend(clocks(facts).into_iter().map(|problem| Problem { checks: &["clock"], ..problem }));
    problems.extend(facts.backups.iter().filter(|backup| backup.needs_attention()).map(|backup| {
        let state = if backup.lags() { "stale" } else { "failing" };
        let what = format!("the backup of the {} is {state}: {}", role_name(backup.role), backup.describe());
        attention(what, "see docs/troubleshooting.md#backup-unhealthy")
    }));
    let file_backup = facts.file_backup.up().into_iter().flat_map(|health| &health.problems);
    problems
        .extend(file_backup.map(|what| attention(what, "see docs/troubleshooting.md#file-backup-unhealthy")));
    Verdict { problems, next_failure: next_failure(facts) }
}

fn control_plane(facts: &Facts) -> Vec<Problem> {
    let mut problems = Vec::new();
    let causes = [
        ("manager", down(&facts.manager), &facts.manager_addresses[..]),
        ("meta", None, &facts.manager_addresses[..]),
        ("scheduler", down(&facts.scheduler), &facts.scheduler_addresses[..]),
    ];
    for (role, cause, addresses) in causes {
        let group = facts.groups.iter().find(|group| group.role == role);
        let outage = group.and_then(no_quorum).or_else(|| Some(no_reply(facts, role, cause?, addresses)));
        let outage = outage.map(|problem| problem.on(missing_hosts(group, addresses)));
        // Jobs and files keep working without a scheduler.
        problems.extend(
            outage.map(|problem| Problem { is_failure: role == "manager" && cause.is_some(), ..problem }),
        );
        match group.map(|group| &group.membership) {
            Some(Membership::Unknown(why)) if cause.is_none() => {
                let what = format!("cannot check the members of the {}: {why}", role_name(role));
                problems.push(attention(what, "run `ff doctor`"));
            }
            _ => {}
        }
    }
    problems.extend(members(facts));
    problems.extend(membership(facts).or_else(|| single_copy(facts)));
    problems
}

/// The machines of a role's silent members. If no member is known, they are among its configured `addresses`.
fn missing_hosts<'a>(group: Option<&'a Group>, addresses: &'a [String]) -> Vec<&'a str> {
    let members = group.map_or(&[][..], Group::members);
    let silent = members.iter().filter(|member| member.answers == Some(false)).map(|member| &member.address);
    let waits = |host: &str| group.iter().flat_map(|it| &it.waiting).any(|it| host_of(&it.address) == host);
    let configured = addresses.iter().filter(|address| members.is_empty() && !waits(host_of(address)));
    silent.chain(configured).map(|address| host_of(address)).collect()
}

fn down<T>(part: &Part<T>) -> Option<&str> {
    if let Part::Down(cause) = part { Some(cause) } else { None }
}

fn no_quorum(group: &Group) -> Option<Problem> {
    let Membership::Known { leader: None, .. } = group.membership else { return None };
    let (name, active, voters) = (role_name(group.role), group.active_voters().count(), group.voters());
    Some(if voters == 0 && group.waiting.is_empty() {
        attention(
            format!("the {name} has no quorum: none of its members responds"),
            "if the cluster is stopped, start its machines; otherwise run `ff doctor`",
        )
    } else if voters == 0 {
        attention(
            format!("the {name} has no leader: its reachable members are empty, and wait to be added"),
            "start the machines that have its data, or see docs/recovery.md",
        )
    } else if active < group.quorum() {
        attention(
            format!(
                "the {name} has no quorum: {active} of {voters} members are available, and it needs {}",
                group.quorum()
            ),
            "bring the other members back; `ff doctor` shows why they are missing, and docs/recovery.md what to \
             do if they are lost for good",
        )
    } else {
        attention(
            format!("the {name} has no leader, although a majority of its members is running"),
            "run `ff doctor`",
        )
    })
}

fn no_reply(facts: &Facts, role: &str, cause: &str, addresses: &[String]) -> Problem {
    let reached = |wanted: Reach| addresses.iter().any(|address| facts.reach.get(address) == Some(&wanted));
    let has_members =
        facts.groups.iter().any(|group| group.role == role && group.active_voters().count() > 0);
    let step = if has_members {
        "its members are running, so check the path from this machine with `ff doctor`"
    } else if reached(Reach::Open) {
        "it accepts connections, so check its log, and run `ff doctor`"
    } else if reached(Reach::Refused) && !reached(Reach::Silent) {
        "start it"
    } else {
        "its machine is off, or a firewall blocks the port: run `ff doctor`"
    };
    attention(format!("the {} does not respond: {cause}", role_name(role)), step)
}

fn has_no_registry(facts: &Facts) -> bool {
    facts.registry.is_empty() && !facts.is_registry_unknown
}

fn members(facts: &Facts) -> Vec<Problem> {
    let mut problems = Vec::new();
    for group in &facts.groups {
        // Standbys are normal in a cluster with a registry, and so is any waiting while that cannot be asked.
        let is_unexpected = group.members().is_empty() || has_no_registry(facts);
        for member in group.members().iter().chain(group.waiting.iter().filter(|_| is_unexpected)) {
            let who = format!("{} member {} on {}", group.role, member.id, facts.machine(&member.address));
            let lag = member.lacks.unwrap_or(0);
            let problem = if !member.problem.is_empty() {
                attention(format!("{who}: {}", member.problem), "")
            } else if member.answers == Some(false) {
                attention(format!("{who} does not answer its leader"), "run `ff doctor`")
            } else if !member.votes {
                let step = format!(
                    "if this lasts, repeat `ff store add {} {} {}`",
                    group.role, member.id, member.address
                );
                attention(format!("{who} is still joining, and does not vote"), step)
            } else if lag > MAX_MEMBER_LAG {
                attention(
                    format!("{who} lags by {lag} log entries"),
                    "check its disk and network with `ff doctor`",
                )
            } else {
                continue;
            };
            problems.push(match group.members() {
                [] => problem.on(missing_hosts(Some(group), &facts.manager_addresses)),
                _ => problem.on([host_of(&member.address)]),
            });
        }
    }
    problems
}

/// Groups that are configured to survive a failure, and lack the members for it.
fn membership(facts: &Facts) -> Option<Problem> {
    let configured = facts.manager_addresses.len().max(facts.scheduler_addresses.len());
    let small =
        facts.groups.iter().filter(|group| (1..MIN_REDUNDANT_MEMBERS).contains(&group.members().len()));
    let small: Vec<String> =
        small.map(|group| format!("{} has {}", group.role, group.members().len())).collect();
    // The registry adds members by itself, and `cluster.toml` then lists standbys too.
    (!small.is_empty() && configured >= MIN_REDUNDANT_MEMBERS && has_no_registry(facts)).then(|| {
        attention(
            format!("cluster.toml names {configured} control plane members, but {}", list(&small)),
            "new and reinstalled members wait for `ff store add`; remove others from cluster.toml",
        )
    })
}

/// Roles whose state is on one disk only, although the cluster has several machines.
fn single_copy(facts: &Facts) -> Option<Problem> {
    let with_disks: BTreeSet<String> =
        facts.routing().into_iter().flat_map(disks).map(|disk| disk.host).collect();
    let with_agents: BTreeSet<String> = facts.compute_nodes().iter().map(|node| node.host.clone()).collect();
    // A disk that has never reported has no host.
    let has_several =
        [with_disks, with_agents].iter().any(|hosts| hosts.iter().filter(|it| !it.is_empty()).count() > 1);
    let is_single = |group: &&Group| {
        (matches!(group.membership, Membership::NotReplicated) || group.voters() == 1)
            && facts.roles_without_backup.contains(&group.role)
    };
    let roles: Vec<&str> = facts.groups.iter().filter(is_single).map(|group| role_name(group.role)).collect();
    let step = match has_no_registry(facts) {
        true => "add members as in docs/high-availability.md, or enable the backup",
        false => {
            "run `ff store add`; if all other machines are compute-only, join a full one or enable the backup"
        }
    };
    (has_several && !roles.is_empty()).then(|| {
        attention(
            format!("losing one disk would lose the state of the {}, which has no second copy", list(&roles)),
            step,
        )
    })
}

fn disk_name(disk: &Disk) -> String {
    let place: Vec<&str> =
        [&disk.host, &disk.path].into_iter().filter(|part| !part.is_empty()).map(String::as_str).collect();
    if place.is_empty() {
        format!("disk n{}", disk.node)
    } else {
        format!("disk n{} ({})", disk.node, place.join(":"))
    }
}

fn disk(facts: &Facts, table: &RoutingTable, disk: &Disk) -> Option<Problem> {
    let (name, reason) = (disk_name(disk), &disk.reason);
    Some(match disk.state {
        "failed" => failure(format!("{name} has failed: {reason}"), "replace it"),
        "slow" => failure(
            format!("{name} is out of service: {reason}"),
            format!("fix that, then run `ff fs disk resume n{}`", disk.node),
        ),
        "unreachable" => failure(
            format!("{name} is excluded as unreachable: {reason}"),
            "fix the network, which `ff doctor` examines; the disk then returns by itself",
        ),
        "down" => {
            let server = table.nodes.iter().find(|node| node.node_id == disk.node);
            let (why, step) = match server.and_then(|server| facts.reach.get(&server.address)) {
                Some(Reach::Refused) => ("", "start its server"),
                Some(Reach::Open) => (
                    ": its server is running, but sends the manager no heartbeat for it",
                    "a firewall may block the manager's port: run `ff doctor`, and read the server's log",
                ),
                Some(Reach::Silent) => (
                    ": its machine is off, has another address, or is behind a firewall",
                    "run `ff doctor`; if the machine is gone, see docs/recovery.md",
                ),
                None => (
                    ": the manager has no heartbeat from it",
                    "its server is stopped, or a firewall blocks the manager's port: run `ff doctor` on its machine",
                ),
            };
            attention(format!("{name} is down{why}"), step)
        }
        _ => {
            let fill = disk.fill().filter(|fill| *fill > MAX_FILL)?;
            let what = format!("{name} is {:.0} % full", fill * 100.0);
            match facts.snapshot_bytes() {
                0 => attention(what, "add disks, or delete files"),
                bytes => attention(
                    format!("{what}, and snapshots hold {}", ByteSize(bytes)),
                    "add disks, or delete files and snapshots: `ff fs snapshot list` shows what each would free",
                ),
            }
        }
    })
}

fn file_system(facts: &Facts, manager: &ManagerFacts) -> Vec<Problem> {
    let ManagerFacts { routing: table, workers, recovery } = manager;
    let mut problems: Vec<_> = recovery.refused_disks.iter().map(|disk| failure(&disk.problem, "")).collect();
    let is_explained = |disk: &Disk| {
        disk.state == "down" && recovery.refused_disks.iter().any(|refused| refused.node_id == disk.node)
    };
    let all_disks = disks(table);
    let host =
        |id: u32| table.nodes.iter().find(|node| node.node_id == id).map(|node| host_of(&node.address));
    let unexplained = all_disks.iter().filter(|one| !is_explained(one));
    problems.extend(unexplained.filter_map(|one| Some(disk(facts, table, one)?.on(host(one.node)))));
    let missing = || all_disks.iter().filter(|disk| !is_in_service(disk)).filter_map(|disk| host(disk.node));
    if let Some(step) = write_limit(table, 0) {
        let what = format!("writes wait, because they need {} machines with disks", table.min_write_replicas);
        problems.push(attention(what, format!("bring a machine back, or {step}")).on(missing()));
    }
    problems.extend(unreachable_servers(facts));
    let has_quorum = facts.groups.iter().all(|group| group.role != "meta" || no_quorum(group).is_none());
    if has_quorum && !table.nodes.iter().any(|node| node.role() == NodeRole::Meta && node.alive) {
        let step = "start one; if it is running, `ff doctor` shows what blocks it; if its data directory is lost, see \
                    docs/recovery.md";
        problems
            .push(attention("no metadata server is running, or the manager has no heartbeat from it", step));
    }
    let ChainHealth { whole, degraded, down, .. } = ChainHealth::of(table);
    // A chain leaves its first version when it starts to serve, so until then it has no data to lose.
    let new =
        table.chains.iter().filter(|chain| chain.version == 1 && chain.coding.is_none()).count().min(down);
    if new > 0 {
        let what = format!("waiting for the start of {}", plural(new, "new chain"));
        problems.push(attention(what, "if this lasts, see `ff fs target ls`").on(missing()));
    }
    if down > new {
        let what = format!("no replica is serving in {}", plural(down - new, "chain"));
        problems.push(failure(what, "`ff fs target ls` shows which replicas are down; if their disks are lost, see docs/recovery.md").on(missing()));
    }
    if degraded > 0 {
        problems.push(
            attention(
                format!("replicas are missing in {}", plural(degraded, "chain")),
                "see `ff fs chain ls`",
            )
            .on(missing()),
        );
    }
    if whole + degraded + down == 0 {
        problems.push(attention(
            "the file system has no chains yet, so it cannot store data",
            "see `ff fs disk ls`",
        ));
    }
    let misplaced = Redundancy::of(table).misplaced;
    if misplaced > 0 {
        let what =
            format!("replicas share a host, rack or zone needlessly in {}", plural(misplaced, "chain"));
        problems.push(attention(what, "run `ff fs rebalance`"));
    }
    problems.extend(facts.damage.iter().flat_map(damaged_files));
    let serving = table.targets.iter().filter(|target| target.state() == PublicState::Serving);
    let overdue = serving.filter(|target| target.scrub.is_some_and(|scrub| scrub.is_overdue));
    let overdue: BTreeSet<u32> = overdue.map(|target| target.node_id).collect();
    if !overdue.is_empty() {
        let names =
            Vec::from_iter(all_disks.iter().filter(|disk| overdue.contains(&disk.node)).map(disk_name));
        let what = format!("the scrub is overdue on {}, so corruption may go unnoticed", list(&names));
        problems.push(attention(what, "run `ff fs scrub start`, which does not yield to users"));
    }
    if !recovery.unknown_targets.is_empty() {
        problems.push(attention("servers hold targets that the manager does not know", "run `ff fs fsck`"));
    }
    let all = workers.servers.iter().flat_map(|server| &server.workers).chain(&workers.workers);
    // Rotation waits for every resync, which is no problem of its own. The other two are reported above.
    let blocked = all.filter(|worker| {
        worker.state() == WorkerState::Blocked
            && !["rotate", "scrub", "damage"].contains(&worker.name.as_str())
    });
    problems.extend(blocked.map(|worker| {
        attention(format!("the {} worker is blocked: {}", worker.name, worker.detail), "see `ff fs workers`")
            .on(missing())
    }));
    problems
}

/// These problems name no path, because all users see them.
fn damaged_files(reply: &DamageReply) -> Vec<Problem> {
    let count = |place: DamagePlace, is_readable: bool| {
        let files = damage::files(reply).filter(|file| file.place() == place);
        files.filter(|file| (file.kind() == DamageKind::Degraded) == is_readable).count()
    };
    let mut problems = Vec::new();
    if let lost @ 1.. = count(DamagePlace::Live, false) {
        let step = "`ff fs damage` lists them; restore them with `ff backup repair`, or delete them";
        let what = format!("data are damaged in {}", plural(lost, "file"));
        problems.push(Problem { is_data_loss: true, ..failure(what, step) });
    }
    if let versions @ 1.. = count(DamagePlace::Snapshot, false) {
        let what = format!("data are damaged in {} in snapshots", plural(versions, "file"));
        problems.push(attention(what, "`ff fs damage` lists them; delete those snapshots"));
    }
    if let degraded @ 1.. = count(DamagePlace::Live, true) + count(DamagePlace::Snapshot, true) {
        let what = format!("erasure-coded stripes lack chunks in {}", plural(degraded, "readable file"));
        let step =
            "they are rebuilt automatically; if this lasts, rewrite the files that `ff fs damage` lists";
        problems.push(attention(what, step));
    }
    if let omitted @ 1.. = damage::omitted(reply) {
        problems.push(attention(format!("{omitted} more files are damaged"), "`ff fs fsck` lists all"));
    }
    if !reply.failure.is_empty() {
        problems.push(attention(&reply.failure, "run `ff fs fsck`"));
    } else if reply.has_unchecked_findings {
        let what = "damaged data were found, and the affected files are being determined";
        problems.push(attention(what, "see `ff fs damage --check`"));
    }
    problems
}

fn unreachable_servers(facts: &Facts) -> Option<Problem> {
    if let Part::Down(cause) = &facts.network {
        return Some(failure(cause, ""));
    }
    let unreachable = facts.network.up()?.unreachable();
    let (first, others) = unreachable.split_first()?;
    let others = match others.len() {
        0 => String::new(),
        count => format!(" and {}", plural(count, "other server")),
    };
    let (name, error) = (&first.name, first.error.as_deref().unwrap_or_default());
    Some(
        failure(
            format!("cannot reach {name}{others} from this machine: {error}"),
            format!(
                "{} sends heartbeats, so a firewall or the network may block it: run `ff doctor`",
                facts.machine(&first.address)
            ),
        )
        .on(unreachable.iter().map(|server| host_of(&server.address))),
    )
}

fn node_name(node: &Node) -> String {
    format!("n{} ({})", node.node_id, node.host)
}

/// The evidence of a health check that has found a fault.
fn failed_check<'a>(node: &'a Node, name: &str) -> Option<&'a str> {
    let check = node
        .checks
        .iter()
        .find(|check| check.name == name && matches!(&*check.state, "warning" | "critical"))?;
    Some(&check.evidence)
}

fn compute_nodes(nodes: &[Node]) -> Vec<Problem> {
    let copied = nodes.iter().filter(|node| !node.refused_copy.is_empty());
    let mut problems: Vec<_> = copied.map(|node| attention(&node.refused_copy, "")).collect();
    for node in nodes.iter().filter(|node| node.state == "ready" && !node.slow_evidence.is_empty()) {
        let what = format!("{} may be slow: {}", node_name(node), node.slow_evidence);
        problems.push(attention(what, format!("test it with `ff node validate {}`", node.node_id)));
    }
    // A mount that no fstab entry requires does not cordon its node, but it fails the jobs that use it.
    let has_failed_mount = |node: &&Node| node.state == "ready" && failed_check(node, "mount").is_some();
    let affected = nodes.iter().filter(has_failed_mount);
    if let Some(evidence) = affected.clone().find_map(|node| failed_check(node, "mount")) {
        let what = format!(
            "a mount has failed on {}: {evidence}",
            list(&Vec::from_iter(affected.clone().map(node_name)))
        );
        let hosts = affected.map(|node| node.address.as_str());
        problems.push(Problem { checks: NODE_CHECKS, ..attention(what, MOUNT_FIX).on(hosts) });
    }
    let describe = |node: &Node| {
        let separator = if node.reason.is_empty() { "" } else { ": " };
        format!("{} is {}{separator}{}", node_name(node), node.state, node.reason)
    };
    let unready: Vec<&Node> = nodes.iter().filter(|node| node.state != "ready").collect();
    if !unready.is_empty() {
        let states = Vec::from_iter(unready.iter().copied().map(describe));
        let what = format!("{} not ready: {}", plural(unready.len(), "compute node"), list(&states));
        let lost = nodes.iter().filter(|node| node.state == "lost");
        let step = match lost.min_by_key(|node| node.jobs.is_empty()) {
            Some(lost) => {
                let if_off = match lost.jobs.is_empty() {
                    true => "no job waits for it".to_owned(),
                    false => format!("`ff node off {}` restarts its jobs", lost.node_id),
                };
                format!(
                    "see `ff node ls`; if the machine runs, check its agent and its mount; if it is off, {if_off}; if it \
                     is gone, see docs/recovery.md"
                )
            }
            None if unready.iter().any(|node| failed_check(node, "mount").is_some()) => {
                format!("see `ff node ls`; for the mount: {MOUNT_FIX}")
            }
            None => "see `ff node ls`".to_owned(),
        };
        let hosts = unready.iter().map(|node| node.address.as_str());
        problems.push(Problem { checks: NODE_CHECKS, ..attention(what, step).on(hosts) });
    }
    problems
}

/// The machine of a role's leader, in parentheses.
fn leader_place(facts: &Facts, role: &str, addresses: &[String]) -> String {
    let mut members = facts.groups.iter().filter(|group| group.role == role).flat_map(Group::members);
    let leader = members.find(|member| member.leads).map(|member| &member.address);
    let address = leader.or(addresses.first().filter(|_| addresses.len() == 1));
    address.map(|address| format!(" on {}", facts.machine(address))).unwrap_or_default()
}

fn clocks(facts: &Facts) -> Vec<Problem> {
    const STEP: &str = "run `timedatectl set-ntp true` on the machine with the wrong time";
    // By machine: its clock minus the manager's.
    let mut offsets = BTreeMap::<&str, (&str, i64)>::new();
    for server in facts.servers().iter().filter(|server| server.alive) {
        let offset =
            facts.manager.up().and_then(|manager| manager.recovery.clock_offsets_ms.get(&server.node_id));
        offsets.extend(offset.map(|offset| (host_of(&server.address), (server.address.as_str(), *offset))));
    }
    let is_wrong = |offset: i64| offset.unsigned_abs() > MAX_SERVER_CLOCK_SKEW_MS;
    let wrong: Vec<(&str, i64)> = offsets.values().copied().filter(|(_, offset)| is_wrong(*offset)).collect();
    let manager = leader_place(facts, "manager", &facts.manager_addresses);
    let mut problems = Vec::new();
    // If most machines agree with each other, the reference is the one that is wrong.
    let agree = wrong.iter().all(|(_, offset)| !is_wrong(offset.saturating_sub(wrong[0].1) / 2));
    if wrong.len() > 1 && wrong.len() * 2 > offsets.len() && agree {
        let offset = clock_offset(wrong[0].1.saturating_neg());
        problems.push(attention(
            format!("the clock of the manager{manager} is {offset} the other machines"),
            STEP,
        ));
    } else {
        problems.extend(wrong.iter().map(|(address, offset)| {
            let (machine, offset) = (facts.machine(address), clock_offset(*offset));
            attention(format!("the clock of {machine} is {offset} that of the manager{manager}"), STEP)
        }));
    }

    let has_warning = |node: &&Node| failed_check(node, "clock").is_some();
    let live = facts.compute_nodes().iter().filter(|node| node.state != "lost");
    // If one of its servers is off by as much, the machine or the reference has been named above.
    let is_named = |node: &&Node| !wrong.is_empty() && offsets.contains_key(node.address.as_str());
    let skewed: BTreeSet<String> =
        live.clone().filter(has_warning).filter(|node| !is_named(node)).map(node_name).collect();
    let scheduler = leader_place(facts, "scheduler", &facts.scheduler_addresses);
    if skewed.len() > 1 && skewed.len() * 2 > live.count() {
        problems.push(attention(
            format!("the clock of the scheduler{scheduler} differs from most compute nodes"),
            STEP,
        ));
    } else if !skewed.is_empty() {
        let nodes = list(&Vec::from_iter(skewed));
        problems.push(attention(
            format!("the clock of {nodes} differs from that of the scheduler{scheduler}"),
            STEP,
        ));
    }
    problems
}
