//! Access to the members of a replicated control plane role, found through the node configurations in a state directory.

use crate::config::NodeConfig;
use anyhow::{Context as _, Result, bail};
use firefly_context::{Context, routing, sentence};
use firefly_group::Member;
use firefly_proto::store::{AddMemberRequest, ListMembersReply, ListMembersRequest};
use fs3_core::format;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

/// The timeout of a request to a member, which may be down.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to search for the leader.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// The control plane roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Role {
    /// The manager, which stores the chain tables
    Manager,
    /// The metadata server, which stores directories and file attributes
    Meta,
    /// The scheduler, which stores jobs
    Scheduler,
}

impl Role {
    pub const ALL: [Role; 3] = [Role::Manager, Role::Meta, Role::Scheduler];

    pub fn name(self) -> &'static str {
        match self {
            Role::Manager => "manager",
            Role::Meta => "meta",
            Role::Scheduler => "scheduler",
        }
    }
}

/// A client for the members of one role.
pub struct Members<'a> {
    context: &'a Context,
    role: Role,
    pub addresses: Vec<String>,
}

impl<'a> Members<'a> {
    pub fn new(context: &'a Context, role: Role, at: Option<&str>) -> Result<Self> {
        let addresses: Vec<String> = match at {
            Some(at) => at.split(',').map(|address| address.trim().to_owned()).collect(),
            None => configured(&context.state, role)?.into_iter().map(|(_, address)| address).collect(),
        };
        let has_several = context.cluster.manager.contains(',');
        if addresses.is_empty() && has_several && configured(&context.state, Role::Manager)?.is_empty() {
            bail!(
                "no member is configured in {}: run this command on a member's machine, or pass --members \
                 HOST:PORT",
                context.state.display()
            );
        }
        Ok(Self { context, role, addresses })
    }

    /// Connects to the member at `address`, and returns its view of the group.
    async fn query(&self, address: &str) -> Result<(Member, ListMembersReply)> {
        let mut member = firefly_group::client(address, &self.context.secret)?;
        let mut request = tonic::Request::new(ListMembersRequest {});
        request.set_timeout(REQUEST_TIMEOUT);
        let reply = member.list_members(request).await.map_err(|s| sentence(&s))?.into_inner();
        Ok((member, reply))
    }

    /// Waits for a leader. Returns a client for it and its view of the group.
    pub async fn leader(&self) -> Result<(Member, ListMembersReply)> {
        let name = self.role.name();
        if self.addresses.is_empty() {
            bail!(
                "this cluster has one {name}, which is not replicated: to add members, see docs/high-availability.md"
            );
        }
        let search = async {
            // A machine's configuration names only its own member, which reports the others.
            let mut known: BTreeSet<String> = self.addresses.iter().cloned().collect();
            loop {
                for address in known.clone() {
                    let Ok((member, reply)) = self.query(&address).await else { continue };
                    if reply.members.iter().any(|m| m.leads && m.id == reply.own_id) {
                        return (member, reply);
                    }
                    known.extend(reply.members.into_iter().filter(|m| m.leads).map(|m| m.address));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let found = tokio::time::timeout(LEADER_TIMEOUT, search).await.ok();
        found.with_context(|| format!("the {name} has no leader: a majority of its members must be running"))
    }
}

/// The IDs and addresses of a role's members in a state directory's configurations, ordered by ID.
fn configured(state: &Path, role: Role) -> Result<Vec<(u64, String)>> {
    let dir = Some(state.join("conf")).filter(|conf| conf.exists()).unwrap_or_else(|| state.to_owned());
    let mut members = Vec::new();
    for entry in std::fs::read_dir(&dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let path = entry?.path();
        let is_node = path.extension().is_some_and(|end| end == "toml") && !path.ends_with("cluster.toml");
        if !is_node {
            continue;
        }
        let config: NodeConfig = firefly_types::config::load(&path)?;
        let member = match role {
            Role::Manager => config.manager.and_then(|section| section.member),
            Role::Meta => config.meta.and_then(|section| section.member),
            Role::Scheduler => config.scheduler.and_then(|section| section.member),
        };
        members.extend(member.map(|m| (m.id, m.advertise.unwrap_or_else(|| m.listen.to_string()))));
    }
    members.sort();
    Ok(members)
}

/// Adds the members that are configured in the state directory and are not yet in their group.
pub async fn complete(context: &Context) -> Result<()> {
    for role in Role::ALL {
        let configured = configured(&context.state, role)?;
        if configured.is_empty() {
            continue;
        }
        let (mut leader, known) = Members::new(context, role, None)?.leader().await?;
        if known.members.len() == 1 && configured.len() > 1 {
            need_finished(context, "a replicated control plane").await?;
        }
        for (id, address) in configured {
            if known.members.iter().any(|member| member.id == id && member.votes) {
                continue;
            }
            let request = AddMemberRequest { id, address };
            leader.add_member(request).await.map_err(|s| sentence(&s))?;
        }
    }
    Ok(())
}

/// Fails for a feature that release 0.1.0 lacks, while a rollback to it is possible.
pub async fn need_finished(context: &Context, what: &str) -> Result<()> {
    if routing(&mut context.manager().await?).await?.format_version < format::SECOND {
        bail!(
            "cannot use {what} until the upgrade is finalised: run `ff upgrade finish` (no rollback after \
             that)"
        );
    }
    Ok(())
}
