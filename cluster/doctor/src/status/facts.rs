//! The servers' replies.

use super::backups::RoleBackup;
use super::network::Network;
use crate::protocol::{Port, PortKind};
use crate::survey::Machine;
use firefly_context::ClusterDescription;
use firefly_control::{host_of, parse_address};
use firefly_proto::meta::DamageReply;
use firefly_proto::mgmtd::{ListWorkersReply, NodeInfo, NodeRole, RecoveryReport, RoutingTable};
use firefly_proto::scheduler::Node;
use firefly_proto::store::Member;
use std::collections::{BTreeMap, BTreeSet};

/// The reply of a role that a cluster may lack.
#[derive(Clone, Debug, Default)]
pub enum Part<T> {
    /// The cluster has no such role.
    #[default]
    Absent,
    /// The request failed for this cause.
    Down(String),
    Up(T),
}

impl<T> Part<T> {
    pub fn up(&self) -> Option<&T> {
        if let Self::Up(reply) = self { Some(reply) } else { None }
    }
}

/// The manager's replies.
#[derive(Clone, Debug, Default)]
pub struct ManagerFacts {
    pub routing: RoutingTable,
    pub workers: ListWorkersReply,
    pub recovery: RecoveryReport,
}

/// The members of a control plane role.
#[derive(Clone, Debug)]
pub struct Group {
    /// `manager`, `meta` or `scheduler`.
    pub role: &'static str,
    pub membership: Membership,
    /// Running members that are not in the group. Their `problem` says what they wait for.
    pub waiting: Vec<Member>,
}

#[derive(Clone, Debug)]
pub enum Membership {
    NotReplicated,
    /// No member has replied, for this cause.
    Unknown(String),
    Known {
        leader: Option<u64>,
        members: Vec<Member>,
    },
}

impl Group {
    pub fn members(&self) -> &[Member] {
        if let Membership::Known { members, .. } = &self.membership { members } else { &[] }
    }

    /// The voting members that count towards the quorum now.
    pub fn active_voters(&self) -> impl Iterator<Item = &Member> {
        self.members().iter().filter(|member| member.votes && (member.leads || member.answers == Some(true)))
    }

    pub(super) fn voters(&self) -> usize {
        self.members().iter().filter(|member| member.votes).count()
    }

    pub(super) fn quorum(&self) -> usize {
        self.voters() / 2 + 1
    }
}

/// The result of a TCP connection from this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    Open,
    Refused,
    Silent,
}

/// Everything that is judged.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    pub has_file_system: bool,
    pub manager: Part<ManagerFacts>,
    pub scheduler: Part<Vec<Node>>,
    /// The addresses of the managers and of the schedulers in `cluster.toml`.
    pub manager_addresses: Vec<String>,
    pub scheduler_addresses: Vec<String>,
    pub groups: Vec<Group>,
    /// The storage and metadata servers as this machine reaches them.
    pub network: Part<Network>,
    pub backups: Vec<RoleBackup>,
    pub roles_without_backup: Vec<&'static str>,
    /// The scheduled backup of file contents.
    pub file_backup: Part<firefly_recovery_core::Health>,
    /// The list of damaged files, if the metadata server has replied.
    pub damage: Option<DamageReply>,
    /// The addresses of servers that seem to be down, with the result of a connection.
    pub reach: BTreeMap<String, Reach>,
    /// The names by address of the machines that have joined with `ff cluster`.
    pub registry: BTreeMap<String, String>,
    /// Whether the manager has failed to say which those are.
    pub is_registry_unknown: bool,
}

impl Facts {
    /// The facts in `cluster.toml`.
    pub fn configured(cluster: &ClusterDescription) -> Self {
        let addresses = |all: &str| all.split(',').filter_map(parse_address).map(str::to_owned).collect();
        Self {
            has_file_system: cluster.has_file_system(),
            manager_addresses: addresses(&cluster.manager),
            scheduler_addresses: addresses(&cluster.scheduler),
            ..Self::default()
        }
    }

    /// The file data that only snapshots refer to, as the metadata server's worker has last counted them.
    pub fn snapshot_bytes(&self) -> u64 {
        let servers = self.manager.up().into_iter().flat_map(|manager| &manager.workers.servers);
        let counts =
            servers.flat_map(|server| &server.workers).filter(|worker| worker.name == "snapshot space");
        counts.map(|worker| worker.done).max().unwrap_or(0)
    }

    /// The routing table, if the cluster has a file system and its manager replies.
    pub fn routing(&self) -> Option<&RoutingTable> {
        self.manager.up().filter(|_| self.has_file_system).map(|manager| &manager.routing)
    }

    pub(super) fn servers(&self) -> &[NodeInfo] {
        self.manager.up().map_or(&[], |manager| &manager.routing.nodes)
    }

    pub fn compute_nodes(&self) -> &[Node] {
        self.scheduler.up().map_or(&[], Vec::as_slice)
    }

    /// The name of the machine with this IP address, if it is known.
    fn name(&self, host: &str) -> Option<&str> {
        let of_agent = self.compute_nodes().iter().filter(|node| node.address == host).map(|node| &node.host);
        let servers = self.servers().iter().filter(|server| host_of(&server.address) == host);
        let of_disk = servers.filter_map(|server| Some(&server.location.as_ref()?.host));
        let mut names = self.registry.get(host).into_iter().chain(of_agent).chain(of_disk);
        names.find(|name| !name.is_empty() && *name != host).map(String::as_str)
    }

    /// The machine of a server's `address`, for messages.
    pub(super) fn machine(&self, address: &str) -> String {
        let host = host_of(address);
        self.name(host).map_or_else(|| host.to_owned(), |name| format!("{name} ({host})"))
    }

    /// Whether a role that lists machines has not replied.
    pub fn is_partial(&self) -> bool {
        matches!(self.manager, Part::Down(_)) || matches!(self.scheduler, Part::Down(_))
    }

    /// All machines that the replies mention.
    pub fn machines(&self) -> Vec<Machine> {
        let mut all = BTreeMap::<String, Machine>::new();
        let mut add = |host: &str, is_alive: bool, port: Option<Port>| {
            let name = self.name(host).unwrap_or_default().to_owned();
            let new = || Machine { host: host.to_owned(), name, ..Machine::default() };
            let machine = all.entry(host.to_owned()).or_insert_with(new);
            machine.is_alive |= is_alive;
            machine.known_ports.extend(port.filter(|_| is_alive));
        };
        let port = |address: &str, kind, role: String| {
            Some(Port { number: address.rsplit_once(':')?.1.parse().ok()?, kind, role })
        };
        for server in self.servers() {
            let role = if server.role() == NodeRole::Meta { "meta" } else { "storage" };
            // The manager keeps the last address of a former metadata leader, whose machine may have left.
            if server.alive || server.role() != NodeRole::Meta {
                add(
                    host_of(&server.address),
                    // A new leader assumes that every server is alive, even one whose stop caused the election.
                    server.alive && !server.is_unconfirmed,
                    port(&server.address, PortKind::Server, role.into()),
                );
            }
        }
        for node in self.compute_nodes() {
            add(&node.address, node.state != "lost", None);
        }
        for group in &self.groups {
            for member in group.members() {
                let port = port(&member.address, PortKind::Member, format!("{} member", group.role));
                add(host_of(&member.address), member.leads || member.answers == Some(true), port);
            }
        }
        // The registry may have the former address of a machine that has moved.
        let disks = self.servers().iter().filter_map(|server| Some(&server.location.as_ref()?.host));
        let named: BTreeSet<&String> =
            disks.chain(self.compute_nodes().iter().map(|node| &node.host)).collect();
        for (host, _) in self.registry.iter().filter(|(_, name)| !named.contains(name)) {
            add(host, false, None);
        }
        // `cluster.toml` may name machines that have moved or left, so the members take precedence.
        for (role, addresses, is_up) in [
            ("manager", &self.manager_addresses, self.manager.up().is_some()),
            ("scheduler", &self.scheduler_addresses, self.scheduler.up().is_some()),
        ] {
            if self.groups.iter().all(|group| group.role != role || group.members().is_empty()) {
                for address in addresses {
                    add(
                        host_of(address),
                        is_up && addresses.len() == 1,
                        port(address, PortKind::Server, role.into()),
                    );
                }
            }
        }
        all.into_values().filter(|machine| !machine.host.is_empty()).collect()
    }
}
