//! Access to the members of a replicated control plane role, found through the node configurations in a state directory
//! and through `cluster.toml`.

mod forming;

pub use crate::role::Role;
pub use firefly_control::MEMBER_PORT_OFFSET;
pub use forming::complete;

use crate::config::NodeConfig;
use anyhow::{Context as _, Result, bail};
use firefly_context::{Context, routing};
use firefly_control::{Link, parse_address};
use firefly_group::Member;
use firefly_proto::mgmtd::{NodeInfo, NodeRole};
use firefly_proto::store::directory_client::DirectoryClient;
use firefly_proto::store::{self as proto, ListMembersReply, ListMembersRequest, ListServersRequest};
use futures::FutureExt as _;
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// The timeout of a request to a member, which may be down.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two searches for the leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long to search for the leader.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// The offset from the manager's port to the metadata server's, in generated configurations.
const META_PORT_OFFSET: u16 = 2;

/// The state of a role's group.
#[derive(Clone, Debug, Default)]
pub struct GroupHealth {
    /// The leader's member ID.
    pub leader: Option<u64>,
    /// The members, ordered by ID. Without a leader, these are all that anybody names.
    pub members: Vec<proto::Member>,
    /// Running members that are not in the group. `problem` says what they wait for.
    pub waiting: Vec<proto::Member>,
}

/// The state of a role's group, without waiting for a leader. `None` if the role is not replicated.
pub async fn health(context: &Context, role: Role) -> Result<Option<GroupHealth>> {
    Ok(Members::new(context, role, None)?.health().await)
}

/// A client for the members of one role.
pub struct Members<'a> {
    context: &'a Context,
    role: Role,
    /// The members that the user or the state directory names. A machine's own directory names only its own.
    addresses: Vec<String>,
    /// Whether to look for more members through `cluster.toml`.
    discovers: bool,
}

/// The replies of all members that could be found, by address.
#[derive(Default)]
struct Survey {
    replies: BTreeMap<String, ListMembersReply>,
    /// A role's leader has named a member.
    is_replicated: bool,
}

impl Survey {
    fn leader(&self) -> Option<(&String, &ListMembersReply)> {
        self.replies.iter().find(|(_, reply)| reply.members.iter().any(|m| m.leads && m.id == reply.own_id))
    }

    /// What the members that take no part in a group say, as the end of an error message.
    fn problems(&self) -> String {
        let problems = self.replies.values().filter(|reply| !reply.problem.is_empty());
        let lines = problems.map(|reply| format!("\n  member {}: {}", reply.own_id, reply.problem));
        lines.collect::<BTreeSet<_>>().into_iter().collect()
    }
}

/// `address` with a port that is higher by `offset`.
fn shifted(address: &str, offset: u16) -> Option<String> {
    let (host, port) = parse_address(address)?.rsplit_once(':')?;
    Some(format!("{host}:{}", port.parse::<u16>().ok()?.checked_add(offset)?))
}

impl<'a> Members<'a> {
    pub fn new(context: &'a Context, role: Role, at: Option<&str>) -> Result<Self> {
        context.require_secret()?;
        if context.secret.grant().is_some() {
            bail!(
                "cannot list the members: this needs the cluster secret, and an access key only covers files"
            );
        }
        let addresses: Vec<String> = match at {
            Some(at) => at.split(',').map(|address| address.trim().to_owned()).collect(),
            None => configured(&context.state, role)?.into_iter().map(|(_, address)| address).collect(),
        };
        // The directory of `ff up` names every member, and its ports follow no pattern.
        Ok(Self { context, role, addresses, discovers: !context.state.join("conf").exists() })
    }

    /// The addresses at which clients look for the role, or for the manager if it is the metadata server.
    fn servers(&self) -> &str {
        let cluster = &self.context.cluster;
        if self.role == Role::Scheduler { &cluster.scheduler } else { &cluster.manager }
    }

    /// Where generated configurations have the members of the servers in `cluster.toml`.
    fn conventional_addresses(&self) -> Vec<String> {
        let offset = MEMBER_PORT_OFFSET + if self.role == Role::Meta { META_PORT_OFFSET } else { 0 };
        let is_replicated = self.servers().contains(',') || !self.addresses.is_empty();
        let servers = self.servers().split(',').filter(|_| self.discovers && is_replicated);
        servers.filter_map(|server| shifted(server, offset)).collect()
    }

    /// Asks the role's leader, or the manager, where a member is.
    async fn ask_servers(&self) -> Option<Vec<String>> {
        let link = Link::connect(self.servers(), &self.context.secret, false).await.ok()?.ok()?;
        let reply =
            DirectoryClient::new(link.authenticated()).list_servers(ListServersRequest {}).await.ok()?;
        let member = Some(reply.into_inner().member_address).filter(|address| !address.is_empty())?;
        if self.role != Role::Meta {
            return Some(vec![member]);
        }
        let metas = metadata_servers(&link).await.ok()?;
        let beside_servers = metas.iter().filter_map(|node| shifted(&node.address, MEMBER_PORT_OFFSET));
        Some(beside_servers.chain(shifted(&member, META_PORT_OFFSET)).collect())
    }

    /// The view of the group that the member at `address` has.
    async fn query(&self, address: &str) -> Option<ListMembersReply> {
        let mut member = firefly_group::client(address, &self.context.secret).ok()?;
        let reply = timeout(REQUEST_TIMEOUT, member.list_members(ListMembersRequest {})).await.ok()?.ok()?;
        Some(reply.into_inner()).filter(|reply| ["", self.role.name()].contains(&reply.role.as_str()))
    }

    /// Queries all members that anybody names, at once. With `until_leader`, the leader's reply ends it.
    async fn survey(&self, until_leader: bool) -> Survey {
        let (mut survey, mut asked) = (Survey::default(), BTreeSet::new());
        let mut next = [self.addresses.clone(), self.conventional_addresses()].concat();
        let mut queries = FuturesUnordered::new();
        if self.discovers {
            let found = timeout(REQUEST_TIMEOUT, self.ask_servers());
            queries.push(found.map(|found| (None, found.ok().flatten().unwrap_or_default())).boxed());
        }
        loop {
            for address in next.drain(..).filter(|address| asked.insert(address.clone())) {
                queries.push(Box::pin(async move {
                    let reply = self.query(&address).await;
                    let named =
                        reply.iter().flat_map(|reply| &reply.members).map(|m| m.address.clone()).collect();
                    (reply.map(|reply| (address, reply)), named)
                }));
            }
            let Some((reply, named)) = queries.next().await else { return survey };
            survey.is_replicated |= reply.is_some() || (self.role != Role::Meta && !named.is_empty());
            survey.replies.extend(reply);
            next = named;
            if until_leader && survey.leader().is_some() {
                return survey;
            }
        }
    }

    fn is_replicated(&self, survey: &Survey) -> bool {
        let has_several = self.role != Role::Meta && self.servers().contains(',');
        survey.is_replicated || has_several || !self.addresses.is_empty()
    }

    /// The leader in a survey, with a client for it. Fails if the role cannot have one.
    fn leader_in(&self, survey: &Survey) -> Result<Option<(Member, ListMembersReply)>> {
        if !self.is_replicated(survey) {
            bail!(
                "this cluster has one {}, which is not replicated: to add members, see docs/high-availability.md. If it \
                 has members, pass --members HOST:PORT",
                self.role.name()
            );
        }
        let Some((address, reply)) = survey.leader() else { return Ok(None) };
        Ok(Some((firefly_group::client(address, &self.context.secret)?, reply.clone())))
    }

    /// Waits for a leader. Returns a client for it and its view of the group.
    pub async fn leader(&self) -> Result<(Member, ListMembersReply)> {
        let began = Instant::now();
        loop {
            let survey = self.survey(true).await;
            if let Some(leader) = self.leader_in(&survey)? {
                return Ok(leader);
            }
            if began.elapsed() > LEADER_TIMEOUT {
                bail!("{}", self.no_leader(&survey));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn no_leader(&self, survey: &Survey) -> String {
        let name = self.role.name();
        match survey.replies.is_empty() {
            true => {
                format!("the {name} has no leader, and no member responds: start a majority of its members")
            }
            false => {
                format!(
                    "the {name} has no leader: a majority of its members must be running{}",
                    survey.problems()
                )
            }
        }
    }

    /// The state of the group, without waiting for a leader. `None` if the role is not replicated.
    pub async fn health(&self) -> Option<GroupHealth> {
        // The leader knows its members. Others that the directory names are asked for what they wait for.
        let mut survey = self.survey(true).await;
        let leader = survey.leader().map(|(_, reply)| reply.clone());
        if let Some(leader) = &leader {
            let is_member =
                |address: &&String| leader.members.iter().any(|member| member.address == **address);
            let others: Vec<_> = self.addresses.iter().filter(|address| !is_member(address)).collect();
            let replies = futures::future::join_all(others.iter().map(|address| self.query(address))).await;
            survey
                .replies
                .extend(others.into_iter().zip(replies).filter_map(|(at, it)| Some((at.clone(), it?))));
        }
        let mut members: BTreeMap<u64, proto::Member> = BTreeMap::new();
        let mut waiting = BTreeMap::new();
        let own_view = |address: &str, reply: &ListMembersReply| proto::Member {
            id: reply.own_id,
            address: address.to_owned(),
            answers: Some(reply.problem.is_empty() && !reply.is_empty),
            disk: reply.own_disk,
            problem: reply.problem.clone(),
            ..proto::Member::default()
        };
        if let Some(leader) = &leader {
            members.extend(leader.members.iter().map(|member| (member.id, member.clone())));
        } else {
            for member in survey.replies.values().flat_map(|reply| &reply.members) {
                let answered = survey.replies.iter().find(|(_, reply)| reply.own_id == member.id);
                let silent = || proto::Member {
                    id: member.id,
                    address: member.address.clone(),
                    answers: Some(false),
                    problem: "it does not respond, and the group has no leader: start its machine".to_owned(),
                    ..proto::Member::default()
                };
                let seen = answered.map_or_else(silent, |(address, reply)| own_view(address, reply));
                members.insert(member.id, proto::Member { votes: member.votes, ..seen });
            }
        }
        for (address, reply) in
            survey.replies.iter().filter(|(_, reply)| !members.contains_key(&reply.own_id))
        {
            let mut member = own_view(address, reply);
            if member.problem.is_empty() {
                "it is not in the group: add it with `ff store add`, with a new ID if it has been removed"
                    .clone_into(&mut member.problem);
            }
            waiting.insert(member.id, member);
        }
        self.is_replicated(&survey).then(|| GroupHealth {
            leader: leader.map(|leader| leader.own_id),
            members: members.into_values().collect(),
            waiting: waiting.into_values().collect(),
        })
    }
}

/// The metadata servers that have ever registered with the manager.
async fn metadata_servers(manager: &Link) -> Result<Vec<NodeInfo>> {
    let nodes = routing(&mut manager.manager()).await?.nodes;
    Ok(nodes.into_iter().filter(|node| node.role() == NodeRole::Meta).collect())
}

/// The IDs and addresses of a role's members in a state directory's configurations, ordered by ID.
fn configured(state: &Path, role: Role) -> Result<Vec<(u64, String)>> {
    let dir = Some(state.join("conf")).filter(|conf| conf.exists()).unwrap_or_else(|| state.to_owned());
    let mut members = Vec::new();
    for entry in std::fs::read_dir(&dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let path = entry?.path();
        let is_toml = path.extension().is_some_and(|end| end == "toml") && !path.ends_with("cluster.toml");
        // The directory may hold other files, some of which only root can read.
        if !is_toml || !std::fs::read_to_string(&path).is_ok_and(|text| text.contains("secret_file")) {
            continue;
        }
        let config = NodeConfig::load(&path)?;
        let member = match role {
            Role::Manager => config.manager.as_ref().and_then(|section| section.member.clone()),
            Role::Meta => config.meta.as_ref().and_then(|section| section.member.clone()),
            Role::Scheduler => config.scheduler.as_ref().and_then(|section| section.member.clone()),
        };
        members.extend(member.map(|m| (m.id, m.advertise.unwrap_or_else(|| config.endpoint(m.listen)))));
    }
    members.sort();
    Ok(members)
}
