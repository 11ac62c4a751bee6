//! The output of `ff status`, as text and as JSON.

use crate::cmd::fs::recovery;
use crate::cmd::network;
use anyhow::Result;
use firefly_console::plural;
use firefly_console::table::table;
use firefly_context::Context;
use firefly_context::process::ProcessRecord;
use firefly_control::ChainHealth;
use firefly_control::disks::{Redundancy, disks};
use firefly_doctor::status::backups::{RoleBackup, describe_age};
use firefly_doctor::status::{Facts, Group, Membership, Part, Problem, Verdict, damage, judge};
use firefly_local::LocalCluster;
use firefly_local::supervise::Restarts;
use firefly_proto::mgmtd::RoutingTable;
use firefly_types::ByteSize;
use firefly_types::text::visible;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The state of a cluster, with its verdict.
pub(crate) struct Status {
    cluster_id: String,
    local: LocalCluster,
    /// The roles of a cluster of `ff up`, and their processes.
    processes: Vec<(String, Option<ProcessRecord>)>,
    pub(crate) facts: Facts,
    pub(crate) verdict: Verdict,
}

impl Status {
    pub(crate) async fn of(context: &Context) -> Result<Self> {
        let local = LocalCluster::at(&context.state);
        let processes: Vec<_> =
            local.roles()?.into_iter().map(|name| (name.clone(), local.running(&name))).collect();
        let facts = firefly_node::health::facts(context).await;
        let mut verdict = judge(&facts);
        let stopped = processes.iter().filter(|(_, record)| record.is_none());
        let stopped: Vec<&str> = stopped.map(|(name, _)| name.as_str()).collect();
        if !stopped.is_empty() {
            let what = format!("not running: {}", stopped.join(", "));
            let step =
                format!("run `ff up` to start the stopped roles; logs are in {}", local.logs().display());
            verdict.problems.insert(0, Problem { what, step, is_failure: true, ..Problem::default() });
        }
        Ok(Self { cluster_id: context.cluster.cluster_id.clone(), local, processes, facts, verdict })
    }

    fn metrics(&self, role: &str) -> Option<String> {
        firefly_endpoint::discovered_address(&self.local.metrics_of(role))
    }

    pub(crate) fn to_json(&self) -> Value {
        let Self { facts, verdict, local, .. } = self;
        let outdated = local.outdated();
        let process = |(name, record): &(String, Option<ProcessRecord>)| {
            json!({
                "name": name,
                "running": record.is_some(),
                "pid": record.as_ref().map(|r| r.pid),
                "address": record.as_ref().map(|r| r.address.clone()),
                "restarts": local.restarts(name),
                "outdated": outdated.contains(name),
                "metrics": self.metrics(name),
            })
        };
        let members = facts.groups.iter().flat_map(|group| group.members().iter().map(|m| (group.role, m)));
        json!({
            "cluster_id": self.cluster_id,
            "healthy": verdict.problems.is_empty(),
            "processes": self.processes.iter().map(process).collect::<Vec<_>>(),
            "members": members.map(|(role, m)| json!({
                "role": role, "id": m.id, "address": m.address, "leader": m.leads, "votes": m.votes,
                "answers": m.answers, "lag": m.lacks, "problem": m.problem,
            })).collect::<Vec<_>>(),
            "chains": facts.routing().map(ChainHealth::of),
            "disks": facts.routing().map(disks),
            "snapshot_bytes": facts.routing().map(|_| facts.snapshot_bytes()),
            "redundancy": facts.routing().map(Redundancy::of),
            "problems": verdict.problems.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "damage": facts.damage.as_ref().map(damage::to_json),
            "next_failure": verdict.next_failure,
            "recovery": facts.manager.up().map(|manager| recovery::to_json(&manager.recovery)),
            "backups": facts.backups,
            "file_backup": facts.file_backup.up(),
            "network": facts.network.up(),
            "agents": facts.scheduler.up().map(|nodes| nodes.iter().map(|n| json!({
                "node_id": n.node_id, "host": n.host, "state": n.state,
            })).collect::<Vec<_>>()),
        })
    }

    pub(crate) fn print(&self) {
        let Self { facts, verdict, .. } = self;
        self.print_processes();
        let roles: Vec<String> = facts.groups.iter().map(group_summary).collect();
        println!("control plane: {}", roles.join(", "));
        match (&facts.manager, facts.routing()) {
            (Part::Up(manager), Some(routing)) => {
                let ChainHealth { whole, degraded, down, .. } = ChainHealth::of(routing);
                let replication = routing.replication;
                println!(
                    "chains: {whole} healthy, {degraded} degraded, {down} down (replication {replication})"
                );
                print_disks(routing);
                if let bytes @ 1.. = facts.snapshot_bytes() {
                    println!("snapshots: {} of file data that no live file has", ByteSize(bytes));
                }
                recovery::describe(&manager.recovery).iter().for_each(|line| println!("{line}"));
            }
            (Part::Down(cause), _) if facts.has_file_system => println!("chains: unknown: {cause}"),
            _ => println!("file system: none in this cluster"),
        }
        facts.network.up().into_iter().for_each(network::print);
        match &facts.scheduler {
            Part::Up(nodes) => {
                let ready = nodes.iter().filter(|n| n.state == "ready").count();
                println!("compute nodes: {ready} of {} ready", nodes.len());
            }
            Part::Down(cause) => println!("compute nodes: unknown: {cause}"),
            Part::Absent => println!("scheduler: none in this cluster"),
        }
        print_backups(facts);
        match &facts.file_backup {
            Part::Up(health) => println!(
                "file backup: {}, in {}; last check: {}",
                describe_age(health.age_s),
                visible(&health.location),
                describe_age(health.check_age_s)
            ),
            Part::Down(cause) => println!("file backup: unknown: {cause}"),
            Part::Absent if facts.has_file_system => {
                println!("file backup: not scheduled; see `ff backup schedule set --help`")
            }
            Part::Absent => {}
        }
        if let Some(address) = self.processes.iter().find_map(|(name, _)| self.metrics(name)) {
            let directory = self.local.metrics();
            println!(
                "metrics: http://{address}/metrics; all endpoints are listed in {}/*.json",
                directory.display()
            );
        }
        damage::lines(facts).iter().for_each(|line| println!("damaged: {}", visible(line)));
        verdict.next_failure.iter().for_each(|line| println!("next failure: {}", visible(line)));
        verdict.problems.iter().for_each(|problem| println!("attention: {}", visible(&problem.to_string())));
    }

    fn print_processes(&self) {
        let mut shown = table(&["role", "state", "pid", "address"]);
        for (name, record) in &self.processes {
            match record {
                Some(r) => shown.add_row([name.clone(), "up".into(), r.pid.to_string(), r.address.clone()]),
                None => shown.add_row([name.clone(), "DOWN".into(), String::new(), String::new()]),
            };
        }
        if !self.processes.is_empty() {
            println!("{shown}");
        }
        for (name, _) in &self.processes {
            let Restarts { count, reason, unix_seconds } = self.local.restarts(name);
            if count > 0 {
                let times = if count == 1 { "once".into() } else { format!("{count} times") };
                let ago = firefly_control::unix_seconds().saturating_sub(unix_seconds);
                println!("{name} was restarted {times}, most recently {ago} s ago: {reason}");
            }
        }
        if let [first, others @ ..] = self.local.outdated().as_slice() {
            let others =
                if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            println!(
                "{first}{others}: running a different binary than this `ff`; switch to this one with \
                 `ff up --restart`"
            );
        }
    }
}

fn group_summary(group: &Group) -> String {
    let state = match &group.membership {
        Membership::NotReplicated => "not replicated".to_owned(),
        Membership::Unknown(_) => "unknown".to_owned(),
        Membership::Known { members, .. } if members.is_empty() => "no member available".to_owned(),
        Membership::Known { leader, members } => {
            let leader = if leader.is_some() { "" } else { ", no leader" };
            format!(
                "{} of {} available{leader}",
                group.active_voters().count(),
                plural(members.len(), "member")
            )
        }
    };
    format!("{} ({state})", group.role)
}

fn print_disks(table: &RoutingTable) {
    let disks = disks(table);
    let hosts: BTreeSet<&str> =
        disks.iter().map(|disk| disk.host.as_str()).filter(|host| !host.is_empty()).collect();
    let up = disks.iter().filter(|disk| matches!(disk.state, "up" | "draining")).count();
    println!("disks: {up} of {} in service, on {}", disks.len(), plural(hosts.len(), "host"));
    match Redundancy::of(table).survives {
        Some(domain) => println!("redundancy: the data survive the loss of any one {}", domain.name()),
        None => println!("redundancy: some data would not survive the loss of one disk"),
    }
}

/// Prints one line if all backups are healthy, else one line per unhealthy backup.
fn print_backups(facts: &Facts) {
    let backups = &facts.backups;
    let unhealthy: Vec<&RoleBackup> =
        backups.iter().filter(|backup| backup.lags() || backup.why.is_some()).collect();
    for backup in &unhealthy {
        let state = if backup.lags() { "LAGS" } else { "UNHEALTHY" };
        println!("BACKUP {state}: {}, in {}: {}", backup.role, backup.place, backup.describe());
    }
    if let ([first, others @ ..], []) = (backups.as_slice(), unhealthy.as_slice()) {
        let oldest = others.iter().fold(first, |a, b| if b.age_ms > a.age_ms { b } else { a });
        let roles: Vec<&str> = backups.iter().map(|backup| backup.role).collect();
        println!("backup: {} ({})", oldest.describe(), roles.join(", "));
    }
    if !facts.roles_without_backup.is_empty() {
        println!(
            "backup: none for {}; see docs/control-plane-backup.md",
            facts.roles_without_backup.join(", ")
        );
    }
}
