//! Which machines are up, and at which addresses. Their roles report that anyway, so the registry needs no heartbeats.

use crate::record::{Observed, Registry};
use firefly_control::{Link, host_of, unix_seconds};
use firefly_proto::mgmtd::RoutingTable;
use firefly_proto::scheduler::Node;
use firefly_store::MemberStatus;
use std::net::IpAddr;

/// An agent that has been silent for this long is not up, although the scheduler may still wait for it.
const MAX_AGENT_SILENCE_MS: u64 = 5000;

/// The state of the cluster at one moment.
pub(crate) struct Survey {
    pub(crate) table: RoutingTable,
    /// The members of the manager's group.
    pub(crate) members: Vec<MemberStatus>,
    /// The scheduler and its nodes. `None` if the cluster has no scheduler, or it does not respond.
    pub(crate) scheduler: Option<(Link, Vec<Node>)>,
}

impl Survey {
    pub(crate) fn agents(&self) -> &[Node] {
        self.scheduler.as_ref().map_or(&[], |(_, nodes)| nodes)
    }

    /// The machines that are up, each with its address if that is an IP address.
    pub(crate) fn sightings(&self, registry: &Registry) -> Vec<(u32, Option<IpAddr>)> {
        let sighting = |machine: &firefly_proto::cluster::Machine| {
            let member_id = machine.member_ids.map(|ids| ids.manager);
            let mut members = self.members.iter().filter(|member| Some(member.id) == member_id);
            let member = members.find(|member| member.leads || member.answers == Some(true));
            let mut disks = self.table.nodes.iter().filter(|node| node.alive);
            let disk = disks.find(|node| machine.disks.iter().any(|disk| disk.node_id == node.node_id));
            let mut agents = self.agents().iter().filter(|node| node.node_id == machine.id);
            let agent = agents.find(|node| node.state != "lost" && node.silent_ms < MAX_AGENT_SILENCE_MS);
            let hosts = [
                disk.map(|node| host_of(&node.address)),
                agent.map(|node| node.address.as_str()),
                member.map(|member| host_of(&member.address)),
            ];
            hosts
                .iter()
                .any(Option::is_some)
                .then(|| (machine.id, hosts.iter().flatten().find_map(|host| host.parse().ok())))
        };
        registry.machines().iter().filter_map(sighting).collect()
    }

    pub(crate) fn observed(&self, registry: &Registry) -> Observed {
        Observed {
            unix_s: unix_seconds(),
            nodes: self.table.nodes.iter().map(|node| node.node_id).collect(),
            agents: self.agents().iter().map(|node| node.node_id).collect(),
            up: self.sightings(registry).into_iter().map(|(id, _)| id).collect(),
        }
    }
}
