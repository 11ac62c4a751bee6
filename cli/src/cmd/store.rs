//! `ff store`: managers, meta servers and schedulers that stand in for each other.

use super::backups::{self, RoleBackup};
use super::upgrade::need_finished;
use crate::connect::{routing, sentence};
use crate::context::{Context, Global};
use crate::local::member_name;
use crate::serve::NodeConfig;
use crate::table::table;
use anyhow::{Context as _, Result, bail};
use firefly_group::Member;
use firefly_proto::store::{
    AddMemberRequest, GiveWayRequest, ListMembersReply, ListMembersRequest, RemoveMemberRequest,
};
use firefly_store::BackupPlace;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Longest wait for a member that may not run.
const ANSWER: Duration = Duration::from_secs(2);
/// Longest search for the member that leads.
const LEADS: Duration = Duration::from_secs(30);

/// The three roles that keep the cluster's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Role {
    /// Tables of the file system's servers.
    Manager,
    /// Names and attributes.
    Meta,
    /// Jobs.
    Scheduler,
}

impl Role {
    const ALL: [Role; 3] = [Role::Manager, Role::Meta, Role::Scheduler];

    pub(super) fn name(self) -> &'static str {
        match self {
            Role::Manager => "manager",
            Role::Meta => "meta",
            Role::Scheduler => "scheduler",
        }
    }
}

/// Members of the control plane. Each of these roles can run on several machines: one answers, the others have the same
/// state and take over when it is lost.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum StoreCommand {
    /// List the members: who leads, how far the others are, and how old the backup is
    Status {
        /// Addresses of members (`member.listen`), if they are not in the state folder's configurations
        #[arg(long, value_name = "HOST:PORT,...", requires = "role")]
        at: Option<String>,
        /// Of which role [default: all]
        role: Option<Role>,
    },
    /// Add a member, which was started with an empty folder and `member.id` ID
    ///
    /// Without arguments: all that are in the state folder's configurations and that the others do not know yet.
    Add {
        /// Of which role
        #[arg(requires = "address")]
        role: Option<Role>,
        /// Its number
        id: Option<u64>,
        /// Its `member.listen`, as the others reach it
        address: Option<String>,
        /// Addresses of members, if they are not in the state folder's configurations
        #[arg(long, value_name = "HOST:PORT,...")]
        at: Option<String>,
    },
    /// Remove a member for good
    Remove {
        /// Of which role
        role: Role,
        /// Its number
        id: u64,
        /// Addresses of members, if they are not in the state folder's configurations
        #[arg(long, value_name = "HOST:PORT,...")]
        at: Option<String>,
    },
    /// Go on with the members of one machine where more than half of all are lost for good
    ///
    /// Run it there while they do not run, in the folder that they run in.
    Recover {
        /// The machine's configuration
        #[arg(value_name = "FILE")]
        config: PathBuf,
        /// The others are given up, and never come back
        #[arg(long)]
        yes: bool,
    },
    /// Make lost managers, meta servers and schedulers anew from their backup
    ///
    /// Run it on the machine that they are to run on, before they start. It restores those whose folders are missing or
    /// empty, and says which moment they go back to: about a second before the loss. Other members are added afterwards.
    Restore {
        /// The machine's configuration, in the folder that the roles run in [default: all of the state folder]
        #[arg(value_name = "FILE")]
        config: Option<PathBuf>,
        /// Where the backup is [default: `backup` in the configuration]
        #[arg(long, value_name = "PLACE")]
        from: Option<BackupPlace>,
        /// If the newest backup is damaged, restore the newest intact state instead of failing
        #[arg(long)]
        skip_damaged: bool,
    },
    /// Have another member answer, for instance before its predecessor's machine is switched off
    Lead {
        /// Of which role
        role: Role,
        /// Its number
        id: u64,
        /// Addresses of members, if they are not in the state folder's configurations
        #[arg(long, value_name = "HOST:PORT,...")]
        at: Option<String>,
    },
}

/// The members of one role as operators reach them.
struct Members<'a> {
    context: &'a Context,
    role: Role,
    addresses: Vec<String>,
}

impl<'a> Members<'a> {
    fn new(context: &'a Context, role: Role, at: Option<&str>) -> Result<Self> {
        let addresses: Vec<String> = match at {
            Some(at) => at.split(',').map(|address| address.trim().to_owned()).collect(),
            None => listed(&context.state, role)?.into_iter().map(|(_, address)| address).collect(),
        };
        let has_several = context.cluster.manager.contains(',');
        if addresses.is_empty() && has_several && listed(&context.state, Role::Manager)?.is_empty() {
            bail!(
                "{} names no member: ask on a machine that is one, or say --at HOST:PORT",
                context.state.display()
            );
        }
        Ok(Self { context, role, addresses })
    }

    /// What the member there knows.
    async fn ask(&self, address: &str) -> Result<(Member, ListMembersReply)> {
        let mut member = firefly_group::client(address, &self.context.secret)?;
        let mut request = tonic::Request::new(ListMembersRequest {});
        request.set_timeout(ANSWER);
        let reply = member.list_members(request).await.map_err(|s| sentence(&s))?.into_inner();
        Ok((member, reply))
    }

    /// The one that leads, as soon as one does.
    async fn leader(&self) -> Result<(Member, ListMembersReply)> {
        let name = self.role.name();
        if self.addresses.is_empty() {
            bail!(
                "this cluster has one {name}, which is not replicated: to add members, see docs/high-availability.md"
            );
        }
        let search = async {
            // A machine's own configuration names one member, and that one the others.
            let mut known: BTreeSet<String> = self.addresses.iter().cloned().collect();
            loop {
                for address in known.clone() {
                    let Ok((member, reply)) = self.ask(&address).await else { continue };
                    if reply.members.iter().any(|m| m.leads && m.id == reply.own_id) {
                        return (member, reply);
                    }
                    known.extend(reply.members.into_iter().filter(|m| m.leads).map(|m| m.address));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let found = tokio::time::timeout(LEADS, search).await.ok();
        found.with_context(|| format!("no {name} leads: more than half of its members must run"))
    }
}

/// The process that leads, in a cluster on this machine.
pub(crate) async fn leading(context: &Context, role: Role) -> Result<String> {
    let (_, known) = Members::new(context, role, None)?.leader().await?;
    Ok(member_name(role.name(), known.own_id as usize - 1))
}

/// The members of a role in the configurations of a state folder, which `ff up` or `ff init` has made, by number.
fn listed(state: &Path, role: Role) -> Result<Vec<(u64, String)>> {
    let folder = Some(state.join("conf")).filter(|conf| conf.exists()).unwrap_or_else(|| state.to_owned());
    let mut members = Vec::new();
    for entry in std::fs::read_dir(&folder).with_context(|| format!("cannot read {}", folder.display()))? {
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

/// Adds the members that are laid out in a state folder and that the others do not know yet.
pub(crate) async fn complete(context: &Context) -> Result<()> {
    for role in Role::ALL {
        let listed = listed(&context.state, role)?;
        if listed.is_empty() {
            continue;
        }
        let (mut leader, known) = Members::new(context, role, None)?.leader().await?;
        if known.members.len() == 1 && listed.len() > 1 {
            need_finished(context, "members beside the first").await?;
        }
        for (id, address) in listed {
            if known.members.iter().any(|member| member.id == id && member.votes) {
                continue;
            }
            let request = AddMemberRequest { id, address };
            leader.add_member(request).await.map_err(|s| sentence(&s))?;
        }
    }
    Ok(())
}

/// Runs `ff store`.
pub async fn run(command: StoreCommand, global: &Global) -> Result<()> {
    if let StoreCommand::Recover { config, yes } = &command {
        return super::recover::run(config, *yes).await;
    }
    if let StoreCommand::Restore { config, from, skip_damaged } = &command {
        return super::restore::run(config.as_deref(), from.as_ref(), *skip_damaged, global).await;
    }
    let context = global.open()?;
    match command {
        StoreCommand::Recover { .. } | StoreCommand::Restore { .. } => {
            unreachable!("they need no cluster that runs")
        }
        StoreCommand::Status { at, role } => {
            let roles = role.map_or(Role::ALL.to_vec(), |role| vec![role]);
            status(&context, &roles, at.as_deref(), global.json).await
        }
        StoreCommand::Add { role, id, address, at } => {
            let (Some(role), Some(id), Some(address)) = (role, id, address) else {
                return complete(&context).await;
            };
            let (mut leader, known) = Members::new(&context, role, at.as_deref())?.leader().await?;
            if known.members.len() == 1 {
                need_finished(&context, "members beside the first").await?;
            }
            let request = AddMemberRequest { id, address };
            leader.add_member(request).await.map_err(|s| sentence(&s))?;
            Ok(())
        }
        StoreCommand::Remove { role, id, at } => {
            let (mut leader, _) = Members::new(&context, role, at.as_deref())?.leader().await?;
            leader.remove_member(RemoveMemberRequest { id }).await.map_err(|s| sentence(&s))?;
            Ok(())
        }
        StoreCommand::Lead { role, id, at } => {
            let members = Members::new(&context, role, at.as_deref())?;
            let (mut leader, known) = members.leader().await?;
            if !known.members.iter().any(|member| member.id == id && member.votes) {
                bail!(
                    "member {id} of the {}s cannot lead: `ff store status` lists those that can",
                    role.name()
                );
            }
            leader.give_way(GiveWayRequest { id }).await.map_err(|s| sentence(&s))?;
            let leads = async {
                while members.leader().await?.1.own_id != id {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                anyhow::Ok(())
            };
            match tokio::time::timeout(LEADS, leads).await {
                Ok(led) => led,
                Err(_) => bail!("member {id} does not lead after {} s: it may lag behind", LEADS.as_secs()),
            }
        }
    }
}

async fn status(context: &Context, roles: &[Role], at: Option<&str>, json: bool) -> Result<()> {
    // Whatever happens to the file system's manager, members can be asked.
    let routing = async { routing(&mut context.manager().await?).await };
    let nodes = routing.await.map(|table| table.nodes).unwrap_or_default();
    let backups = backups::look(context, &nodes).await;
    let (mut rows, mut list) = (Vec::new(), Vec::new());
    for role in roles {
        let members = Members::new(context, *role, at)?;
        let backup = backups.iter().find(|backup| backup.role == role.name());
        let copied = || backup.map_or_else(|| "none".to_owned(), RoleBackup::in_words);
        if members.addresses.is_empty() {
            list.push(json!({ "role": role.name(), "state": "stands alone", "backup": backup }));
            let state = "stands alone".to_owned();
            rows.push([role.name().to_owned(), String::new(), String::new(), state, String::new(), copied()]);
            continue;
        }
        let mut known = members.leader().await?.1.members;
        known.sort_by_key(|member| member.id);
        for member in known {
            let state = match (member.leads, member.votes, member.answers) {
                (true, ..) => "leads",
                (_, _, Some(false)) => "does not answer",
                (_, false, _) => "is being added",
                _ => "stands by",
            };
            let lacks = member.lacks.unwrap_or_default();
            // Who leads keeps it.
            let own = backup.filter(|_| member.leads);
            list.push(json!({
                "role": role.name(), "id": member.id, "address": member.address, "state": state, "lacks": lacks,
                "backup": own,
            }));
            rows.push([
                role.name().to_owned(),
                member.id.to_string(),
                member.address,
                state.to_owned(),
                lacks.to_string(),
                if member.leads { copied() } else { String::new() },
            ]);
        }
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&list)?);
    } else {
        let mut shown = table(&["role", "member", "address", "state", "lacks", "backup"]);
        rows.into_iter().for_each(|row| shown.add_row(row));
        println!("{shown}");
    }
    Ok(())
}
