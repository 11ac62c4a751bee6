//! `ff store add`: adds members, and founds their group if it provably has never existed.

use super::{
    LEADER_TIMEOUT, MEMBER_PORT_OFFSET, Members, RETRY_INTERVAL, Role, Survey, configured, metadata_servers,
    shifted,
};
use anyhow::{Result, bail};
use firefly_context::{Context, sentence};
use firefly_control::{Link, host_of, is_founding_known, parse_address};
use firefly_group::Member;
use firefly_proto::store::{AddMemberRequest, FoundRequest, ListMembersReply};
use firefly_store::founding::{Obstacle, Presence, may_found};
use std::collections::BTreeMap;
use std::time::Instant;

const MAX_LEADER_CHANGES: u32 = 3;

/// Adds the members that are configured in the state directory and are not yet in their group.
pub async fn complete(context: &Context) -> Result<()> {
    for role in Role::ALL {
        let configured = configured(&context.state, role)?;
        if !configured.is_empty() {
            Members::new(context, role, None)?.add_all(&configured, false).await?;
        }
    }
    Ok(())
}

fn presence(reply: Option<&ListMembersReply>) -> Presence {
    match reply {
        None => Presence::Silent,
        Some(reply) if reply.is_empty => Presence::Empty,
        Some(_) => Presence::HasData,
    }
}

impl Members<'_> {
    /// Adds a member, or changes its address.
    pub async fn add(&self, id: u64, address: &str) -> Result<()> {
        self.add_all(&[(id, address.to_owned())], true).await
    }

    /// With `updates`, members that are already in the group get the given address.
    async fn add_all(&self, wanted: &[(u64, String)], updates: bool) -> Result<()> {
        let (mut leader, known) = self.leader_or_founder(wanted).await?;
        let is_voter = |id: &u64| known.members.iter().any(|member| member.id == *id && member.votes);
        let missing: Vec<_> = wanted.iter().filter(|(id, _)| updates || !is_voter(id)).collect();
        for (id, address) in missing {
            // Its machine may still be starting. The leader has the last word, because it may reach more than this host.
            let began = Instant::now();
            while self.query(address).await.is_none() && began.elapsed() < LEADER_TIMEOUT {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            let request = AddMemberRequest { id: *id, address: address.clone() };
            let mut retries = 0..MAX_LEADER_CHANGES;
            while let Err(status) = leader.add_member(request.clone()).await {
                // On a busy machine, the leader can change while a member is added. Adding it again does no harm.
                if status.code() != tonic::Code::Unavailable || retries.next().is_none() {
                    return Err(sentence(&status));
                }
                (leader, _) = self.leader().await?;
            }
        }
        Ok(())
    }

    /// Waits for the manager, which may have been founded only a moment ago.
    async fn await_manager(&self) -> Result<Link> {
        let began = Instant::now();
        loop {
            match self.context.manager_link().await {
                Err(_) if began.elapsed() < LEADER_TIMEOUT => tokio::time::sleep(RETRY_INTERVAL).await,
                link => return link,
            }
        }
    }

    /// Waits for a leader. Founds the group if none of its members, `wanted` included, has ever had data.
    async fn leader_or_founder(&self, wanted: &[(u64, String)]) -> Result<(Member, ListMembersReply)> {
        let (name, began) = (self.role.name(), Instant::now());
        loop {
            let mut survey = self.survey(true).await;
            if let Some(leader) = self.leader_in(&survey)? {
                return Ok(leader);
            }
            let census = self.census(&mut survey, wanted).await;
            let (addresses, members): (Vec<String>, Vec<Presence>) = census.into_iter().unzip();
            let first =
                survey.replies.iter().find(|(_, reply)| reply.own_id == 1).map(|(address, _)| address);
            let is_founded = may_found(&members, false).is_ok() && self.is_founded_before().await?;
            let hint = "If the cluster is new, run `ff store found` on the machine of member 1";
            let why = match (may_found(&members, is_founded), first) {
                (Ok(()), Some(first)) => {
                    let mut first = firefly_group::client(first, &self.context.secret)?;
                    first.found(FoundRequest {}).await.map_err(|s| sentence(&s))?;
                    return self.leader().await;
                }
                (Err(Obstacle::FoundedBefore), _) => bail!(
                    "cannot found the {name}'s group: this cluster has had one, and its members have lost their data. \
                     Run `ff store restore`, or start empty with `ff store found`"
                ),
                (Err(Obstacle::Silent(index)), Some(_)) => format!(
                    "the {name} has no leader, and no group is founded while {} does not respond, because it may have \
                     the cluster's data: start it. {hint}",
                    addresses[index]
                ),
                (Err(Obstacle::Alone), Some(_)) => format!(
                    "the {name}'s only known member is empty, and may belong to a group whose other machines are off: \
                     start them. {hint}"
                ),
                _ => self.no_leader(&survey),
            };
            if began.elapsed() > LEADER_TIMEOUT {
                bail!("{why}");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Whether each member that any configuration names has data, by address.
    async fn census(&self, survey: &mut Survey, wanted: &[(u64, String)]) -> Vec<(String, Presence)> {
        let mut silent = Vec::new();
        for address in self.addresses.iter().chain(wanted.iter().map(|(_, address)| address)) {
            if !self.answers_at(survey, address).await {
                silent.push(address.clone());
            }
        }
        // The manager's record stands in for the metadata servers, which `cluster.toml` does not list.
        for server in self.servers().split(',').filter_map(parse_address).filter(|_| self.role != Role::Meta)
        {
            // Hand-written configurations often have the same ports on every machine.
            let port = survey.replies.keys().next().and_then(|address| address.rsplit_once(':'));
            let same_port =
                server.rsplit_once(':').zip(port).map(|((host, _), (_, port))| format!("{host}:{port}"));
            let mut is_found = survey.replies.values().any(|reply| reply.own_server == server);
            for address in [shifted(server, MEMBER_PORT_OFFSET), same_port].into_iter().flatten() {
                is_found = is_found
                    || (self.discovers
                        && self.answers_at(survey, &address).await
                        && survey.replies[&address].own_server.rsplit(':').next()
                            == server.rsplit(':').next());
            }
            if !is_found {
                silent.push(format!("the member on {}", host_of(server)));
            }
        }
        // One member may have answered under several names.
        let identity = |reply: &ListMembersReply| (reply.own_id, reply.own_address.clone());
        let distinct: BTreeMap<_, _> = survey
            .replies
            .iter()
            .map(|(at, reply)| (identity(reply), (at.clone(), presence(Some(reply)))))
            .collect();
        distinct.into_values().chain(silent.into_iter().map(|address| (address, presence(None)))).collect()
    }

    /// Whether a member answers at `address`. Its reply is added to the survey.
    async fn answers_at(&self, survey: &mut Survey, address: &str) -> bool {
        if !survey.replies.contains_key(address)
            && let Some(reply) = self.query(address).await
        {
            survey.replies.insert(address.to_owned(), reply);
        }
        survey.replies.contains_key(address)
    }

    async fn is_founded_before(&self) -> Result<bool> {
        Ok(match self.role {
            Role::Meta => !metadata_servers(&self.await_manager().await?).await?.is_empty(),
            role => is_founding_known(&self.context.cluster.cluster_id, role.name()),
        })
    }
}
