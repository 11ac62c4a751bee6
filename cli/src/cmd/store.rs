//! `ff store`: membership and leadership of the control plane.

use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::{Context, Global, routing, sentence};
use firefly_doctor::status::backups::{self, RoleBackup};
use firefly_node::members::{GroupHealth, LEADER_TIMEOUT, Members, Role, complete};
use firefly_proto::store::{GiveWayRequest, Member, MemberDisk, MemberLink, RemoveMemberRequest};
use firefly_store::BackupPlace;
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long `ff store status` waits for an election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Members of the control plane. Each role can run on several machines: the leader serves requests, and a
/// follower takes over if it fails.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum StoreCommand {
    /// List the members with their leader, replication lag and backup age
    Status {
        /// Addresses of existing members (`member.listen`) [default: found through the state directory]
        #[arg(long = "members", value_name = "HOST:PORT,...", requires = "role")]
        addresses: Option<String>,
        /// Control plane role [default: all]
        role: Option<Role>,
    },
    /// Add a member
    ///
    /// Start the member first, with an empty data directory and `member.id` set to ID. Without arguments,
    /// adds every member that is configured in the state directory and has not joined yet. In a cluster from `ff
    /// cluster create`, it then adds standbys if that makes three members.
    ///
    /// In a new cluster, this also founds the group. It does so only if every known member responds and has
    /// no data.
    Add {
        /// Control plane role
        #[arg(requires = "address")]
        role: Option<Role>,
        /// Member ID
        id: Option<u64>,
        /// Address at which the other members reach its `member.listen`
        address: Option<String>,
        /// Addresses of existing members (`member.listen`) [default: found through the state directory]
        #[arg(long = "members", value_name = "HOST:PORT,...")]
        addresses: Option<String>,
    },
    /// Declare this machine's control plane to be the cluster's, and start it empty if it has no data
    ///
    /// Use this for a new group that `ff store add` cannot found, or to give up data that are lost and have no
    /// backup. Run it in the roles' working directory. The roles may be running.
    Found {
        /// Configuration file of this machine
        #[arg(value_name = "FILE")]
        config: PathBuf,
        /// Control plane role [default: all in the file]
        role: Option<Role>,
        /// Confirm that any earlier data of these roles on other machines are given up
        #[arg(long)]
        yes: bool,
    },
    /// Permanently remove a member
    Remove {
        /// Control plane role
        role: Role,
        /// Member ID
        id: u64,
        /// Addresses of existing members (`member.listen`) [default: found through the state directory]
        #[arg(long = "members", value_name = "HOST:PORT,...")]
        addresses: Option<String>,
    },
    /// Recover from a permanent loss of quorum, keeping only this machine's members
    ///
    /// Stop the roles on this machine first, and run the command in their working directory.
    Recover {
        /// Configuration file of this machine
        #[arg(value_name = "FILE")]
        config: PathBuf,
        /// Confirm that all other members are removed permanently
        #[arg(long)]
        yes: bool,
    },
    /// Restore lost managers, metadata servers and schedulers from their backup
    ///
    /// Run this on the machine that will host them, before they start. It restores each role whose data
    /// directory is missing or empty, and prints the time of the restored state: about a second before the
    /// loss. docs/recovery.md has the whole procedure.
    Restore {
        /// Configuration file of this machine; run the command in the roles' working directory [default: all
        /// configurations in the state directory]
        #[arg(value_name = "FILE")]
        config: Option<PathBuf>,
        /// Backup directory or S3 URL [default: `backup` in the configuration]
        #[arg(long, value_name = "LOCATION")]
        from: Option<BackupPlace>,
        /// If the newest backup is damaged, restore the newest intact state instead of failing
        #[arg(long)]
        skip_damaged: bool,
    },
    /// Transfer leadership to another member, for example before shutting down the leader's machine
    TransferLeader {
        /// Control plane role
        role: Role,
        /// Member ID
        id: u64,
        /// Addresses of existing members (`member.listen`) [default: found through the state directory]
        #[arg(long = "members", value_name = "HOST:PORT,...")]
        addresses: Option<String>,
    },
}

/// Runs `ff store`.
pub async fn run(command: StoreCommand, global: &Global) -> Result<()> {
    if let StoreCommand::Recover { config, yes } = &command {
        return super::recover::run(config, *yes).await;
    }
    if let StoreCommand::Restore { config, from, skip_damaged } = &command {
        return super::restore::run(config.as_deref(), from.as_ref(), *skip_damaged, global).await;
    }
    if let StoreCommand::Found { config, role, yes } = &command {
        return super::found::run(config, *role, *yes, global).await;
    }
    let context = global.open()?;
    if let StoreCommand::Status { role: Some(role), .. }
    | StoreCommand::Add { role: Some(role), .. }
    | StoreCommand::Remove { role, .. }
    | StoreCommand::TransferLeader { role, .. } = command
        && !has_role(&context, role)
    {
        bail!("this cluster has no {} role: to add one, see docs/adoption.md", role.name());
    }
    match command {
        StoreCommand::Recover { .. } | StoreCommand::Restore { .. } | StoreCommand::Found { .. } => {
            unreachable!("handled above: they need no running cluster")
        }
        StoreCommand::Status { addresses, role } => {
            let mut roles = role.map_or(Role::ALL.to_vec(), |role| vec![role]);
            roles.retain(|role| has_role(&context, *role));
            status(&context, &roles, addresses.as_deref(), global.json).await
        }
        StoreCommand::Add { role, id, address, addresses } => {
            let (Some(role), Some(id), Some(address)) = (role, id, address) else {
                let is_done = firefly_cluster::complete_members(&context).await?;
                return if is_done { Ok(()) } else { complete(&context).await };
            };
            Members::new(&context, role, addresses.as_deref())?.add(id, &address).await
        }
        StoreCommand::Remove { role, id, addresses } => {
            let (mut leader, _) = Members::new(&context, role, addresses.as_deref())?.leader().await?;
            leader.remove_member(RemoveMemberRequest { id }).await.map_err(|s| sentence(&s))?;
            Ok(())
        }
        StoreCommand::TransferLeader { role, id, addresses } => {
            let members = Members::new(&context, role, addresses.as_deref())?;
            let (mut leader, known) = members.leader().await?;
            if !known.members.iter().any(|member| member.id == id && member.votes) {
                bail!(
                    "cannot transfer leadership: {} member {id} is not a voting member; see \
                     `ff store status`",
                    role.name()
                );
            }
            leader.give_way(GiveWayRequest { id }).await.map_err(|s| sentence(&s))?;
            let transfer = async {
                let mut requested = std::time::Instant::now();
                loop {
                    let (mut leader, known) = members.leader().await?;
                    if known.own_id == id {
                        return anyhow::Ok(());
                    }
                    // Raft abandons a transfer that is slow. Each attempt interrupts writes, so a silent member gets no more.
                    let answers =
                        known.members.iter().any(|member| member.id == id && member.answers == Some(true));
                    if answers && requested.elapsed() >= firefly_control::times::ELECTION {
                        requested = std::time::Instant::now();
                        let _ = leader.give_way(GiveWayRequest { id }).await;
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            };
            match tokio::time::timeout(LEADER_TIMEOUT, transfer).await {
                Ok(result) => result,
                Err(_) => bail!(
                    "member {id} did not become the leader within {} s: check its lag with `ff store status`",
                    LEADER_TIMEOUT.as_secs()
                ),
            }
        }
    }
}

/// Whether the cluster has the role. A user with only a token may not know.
fn has_role(context: &Context, role: Role) -> bool {
    context.has_token
        || match role {
            Role::Manager => context.cluster.has_manager(),
            Role::Meta => context.cluster.has_file_system(),
            Role::Scheduler => context.cluster.has_scheduler(),
        }
}

/// A member's state as a JSON value and as a label. Scripts match on the former, so only the table has the standard terms.
fn state(member: &Member, group: &GroupHealth) -> (&'static str, &'static str) {
    let is_down = member.answers == Some(false);
    match member.link() {
        _ if member.leads => ("leads", "leader"),
        _ if group.waiting.contains(member) => ("waits", "waiting"),
        _ if member.disk() == MemberDisk::Failed => ("does not answer", "failed"),
        MemberLink::SmallPacketsOnly => ("does not answer", "small packets only"),
        MemberLink::SendsOnly | MemberLink::ReceivesOnly => ("does not answer", "one-way link"),
        _ if is_down => ("does not answer", "unreachable"),
        _ if !member.votes => ("is being added", "joining"),
        _ => ("stands by", "follower"),
    }
}

/// The state of a group, after an election if one can succeed.
async fn settled(members: Members<'_>) -> Option<GroupHealth> {
    let began = Instant::now();
    loop {
        let group = members.health().await?;
        let is_unfounded = group.members.is_empty() && !group.waiting.is_empty();
        if group.leader.is_some() || is_unfounded || began.elapsed() > ELECTION_TIMEOUT {
            return Some(group);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn status(context: &Context, roles: &[Role], addresses: Option<&str>, json: bool) -> Result<()> {
    let members =
        roles.iter().map(|role| Members::new(context, *role, addresses)).collect::<Result<Vec<_>>>()?;
    let groups = futures::future::join_all(members.into_iter().map(settled)).await;
    // Members must be listed even if the manager is down.
    let routing = async { routing(&mut context.manager().await?).await };
    let nodes = routing.await.map(|table| table.nodes).unwrap_or_default();
    let backups = backups::query_all(context, &nodes).await;
    let (mut rows, mut list, mut problems, mut leaderless) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for (role, group) in roles.iter().zip(groups) {
        let name = role.name();
        let backup = backups.iter().find(|backup| backup.role == name);
        let backup_text = || backup.map_or_else(|| "none".to_owned(), RoleBackup::describe);
        let Some(group) = group else {
            list.push(json!({ "role": name, "state": "stands alone", "backup": backup }));
            rows.push([name, "", "", "not replicated", "", &backup_text()].map(str::to_owned));
            continue;
        };
        leaderless.extend(group.leader.is_none().then_some(name));
        for member in group.members.iter().chain(&group.waiting) {
            let ((state, label), lacks) = (state(member, &group), member.lacks.unwrap_or_default());
            // Only the leader writes the backup.
            let own = backup.filter(|_| member.leads);
            let problem = Some(&member.problem).filter(|problem| !problem.is_empty());
            let word = |name: &str, prefix| name.trim_start_matches(prefix).to_lowercase();
            list.push(json!({
                "role": name, "id": member.id, "address": member.address, "state": state, "lacks": lacks,
                "backup": own, "link": word(member.link().as_str_name(), "MEMBER_LINK_"),
                "disk": word(member.disk().as_str_name(), "MEMBER_DISK_"), "problem": problem,
            }));
            rows.push([
                name.to_owned(),
                member.id.to_string(),
                member.address.clone(),
                label.to_owned(),
                member.lacks.map(|lacks| lacks.to_string()).unwrap_or_default(),
                if member.leads { backup_text() } else { String::new() },
            ]);
            problems.extend(problem.map(|problem| format!("{name} member {}: {problem}", member.id)));
        }
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&list)?);
    } else {
        let mut shown = table(&["role", "member", "address", "state", "lag", "backup"]);
        rows.into_iter().for_each(|row| shown.add_row(row));
        println!("{shown}");
        problems.iter().for_each(|problem| println!("{problem}"));
    }
    if !leaderless.is_empty() {
        bail!("the {} has no leader: a majority of its members must be running", leaderless.join(", the "));
    }
    Ok(())
}
