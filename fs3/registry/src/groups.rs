//! The control plane groups, as the registry sees and changes them.

use crate::layout::Role;
use crate::plan::{Change, Goal, next_change};
use crate::record::{Registry, endpoint, is_departing};
use firefly_control::times::{MEMBER_REFRESH_INTERVAL, REQUEST_TIMEOUT};
use firefly_proto::cluster::Machine;
use firefly_proto::store::{
    AddMemberRequest, GiveWayRequest, ListMembersReply, ListMembersRequest, RemoveMemberRequest,
};
use firefly_types::ClusterSecret;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tonic::Status;

/// How long a leader stays after a member was added. By then every client has learned the new member's address.
const ANNOUNCEMENT_TIME: Duration = MEMBER_REFRESH_INTERVAL.saturating_add(Duration::from_secs(2));

/// The replies of one role's members and standbys, by machine ID.
pub(crate) struct Group {
    role: Role,
    views: BTreeMap<u32, ListMembersReply>,
}

async fn query(address: &str, secret: &ClusterSecret) -> Option<ListMembersReply> {
    let mut member = firefly_group::client(address, secret).ok()?;
    let reply = tokio::time::timeout(REQUEST_TIMEOUT, member.list_members(ListMembersRequest {})).await;
    Some(reply.ok()?.ok()?.into_inner())
}

fn leads(view: &ListMembersReply) -> bool {
    view.members.iter().any(|member| member.leads && member.id == view.own_id)
}

impl Group {
    /// Asks the machines that `is_relevant` selects.
    pub(crate) async fn observe(
        registry: &Registry,
        role: Role,
        secret: &ClusterSecret,
        is_relevant: impl Fn(&Machine) -> bool,
    ) -> Self {
        let port = role.member_port(registry.port_base());
        let machines: Vec<&Machine> =
            registry.machines().iter().filter(|machine| is_relevant(machine)).collect();
        let views = machines.into_iter().map(async |machine| {
            let id = role.member_id(machine.member_ids)?;
            // Another machine may have the address by now.
            Some((
                machine.id,
                query(&endpoint(machine, port), secret).await.filter(|view| view.own_id == id)?,
            ))
        });
        Self { role, views: join_all(views).await.into_iter().flatten().collect() }
    }

    /// The IDs of the machines that have replied.
    pub(crate) fn running(&self) -> BTreeSet<u32> {
        self.views.keys().copied().collect()
    }

    /// The machines that vote according to the leader, or without one according to any member.
    pub(crate) fn voters(&self, registry: &Registry) -> BTreeSet<u32> {
        let has_leader = self.views.values().any(leads);
        let members =
            self.views.values().filter(|view| leads(view) || !has_leader).flat_map(|view| &view.members);
        let voters: Vec<u64> = members.filter(|member| member.votes).map(|member| member.id).collect();
        registry.machines_of(self.role, &voters)
    }

    /// The running machines that the group cannot add. They have data from before a recovery, or the founder's ID.
    pub(crate) fn unfit(&self) -> Vec<u32> {
        let Some(leader) = self.views.values().find(|view| leads(view)) else { return Vec::new() };
        let is_unfit = |view: &ListMembersReply| {
            if view.is_empty { view.own_id == 1 } else { ![0, leader.group].contains(&view.group) }
        };
        self.views.iter().filter(|(_, view)| is_unfit(view)).map(|(id, _)| *id).collect()
    }

    /// The leader's address and view. The leader need not be a registered machine.
    async fn leader(
        &self,
        registry: &Registry,
        secret: &ClusterSecret,
    ) -> Option<(String, ListMembersReply)> {
        if let Some((id, view)) = self.views.iter().find(|(_, view)| leads(view)) {
            let port = self.role.member_port(registry.port_base());
            return Some((endpoint(registry.machine(*id).ok()?, port), view.clone()));
        }
        let named = self.views.values().flat_map(|view| &view.members).find(|member| member.leads)?;
        Some((named.address.clone(), query(&named.address, secret).await.filter(leads)?))
    }

    fn goal(&self, registry: &Registry, running: &BTreeSet<u32>) -> Goal {
        let (mut goal, available) = (Goal::default(), &self.voters(registry) | running);
        for machine in registry.machines() {
            match self.role.member_id(machine.member_ids) {
                Some(id) if is_departing(machine) => goal.retired.push(id),
                // Only another group still has this lost machine. Waiting for it would block every replacement.
                Some(_) if !available.contains(&machine.id) => {}
                Some(id) if machine.is_member => goal.wanted.push(id),
                _ => {}
            }
        }
        goal.running = self.views.values().map(|view| view.own_id).collect();
        goal
    }

    /// Makes the changes that are possible with the `running` machines. Returns what the group then waits for.
    pub(crate) async fn reconcile(
        &self,
        registry: &Registry,
        running: &BTreeSet<u32>,
        secret: &ClusterSecret,
        last_addition: &mut Option<Instant>,
    ) -> Result<Option<String>, Status> {
        let (role, goal) = (self.role.name(), self.goal(registry, running));
        if goal.wanted.is_empty() && goal.retired.is_empty() {
            return Ok(None);
        }
        let Some((address, mut view)) = self.leader(registry, secret).await else {
            return Ok(Some(format!("a leader of the {role}: a majority of its members must be running")));
        };
        let mut leader =
            firefly_group::client(&address, secret).map_err(|error| Status::internal(error.to_string()))?;
        let machine = |id| {
            registry.machines().iter().find(|machine| self.role.member_id(machine.member_ids) == Some(id))
        };
        while let Some(change) = next_change(&view.members, &goal) {
            match change {
                Change::Add(id) => {
                    let port = self.role.member_port(registry.port_base());
                    let address = machine(id).map(|machine| endpoint(machine, port)).unwrap_or_default();
                    leader.add_member(AddMemberRequest { id, address }).await?;
                    *last_addition = Some(Instant::now());
                }
                Change::Remove(id) => _ = leader.remove_member(RemoveMemberRequest { id }).await?,
                Change::TransferLeadership(id) => {
                    if last_addition.is_none_or(|at| at.elapsed() >= ANNOUNCEMENT_TIME) {
                        leader.give_way(GiveWayRequest { id }).await?;
                    }
                    return Ok(Some(format!("another machine to become the leader of the {role}")));
                }
                Change::Await(id) if goal.retired.contains(&id) => {
                    return Ok(Some(format!("another machine to run the {role}: start one, or join one")));
                }
                Change::Await(id) => {
                    let name = machine(id).map_or(format!("member {id}"), |machine| machine.name.clone());
                    return Ok(Some(format!(
                        "the {role} on {name}, which does not respond: run `ff doctor`"
                    )));
                }
            }
            tracing::info!(?change, "the registry has changed the members of the {role}");
            view = leader.list_members(ListMembersRequest {}).await?.into_inner();
        }
        Ok(None)
    }
}
