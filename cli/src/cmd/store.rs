//! `ff store`: membership and leadership of the control plane.

use super::backups::{self, RoleBackup};
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::{Context, Global, routing, sentence};
use firefly_node::members::{LEADER_TIMEOUT, Members, Role, complete, need_finished};
use firefly_proto::store::{AddMemberRequest, GiveWayRequest, RemoveMemberRequest};
use firefly_store::BackupPlace;
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;

/// Members of the control plane. Each role can run on several machines: the leader serves requests, and a
/// follower takes over if it fails.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum StoreCommand {
    /// List the members with their leader, replication lag and backup age
    Status {
        /// Addresses of existing members (`member.listen`) [default: from the configurations in the state
        /// directory]
        #[arg(long = "members", alias = "at", value_name = "HOST:PORT,...", requires = "role")]
        addresses: Option<String>,
        /// Control plane role [default: all]
        role: Option<Role>,
    },
    /// Add a member
    ///
    /// Start the member first, with an empty data directory and `member.id` set to ID. Without arguments,
    /// adds every member that is configured in the state directory and has not joined yet.
    Add {
        /// Control plane role
        #[arg(requires = "address")]
        role: Option<Role>,
        /// Member ID
        id: Option<u64>,
        /// Address at which the other members reach its `member.listen`
        address: Option<String>,
        /// Addresses of existing members (`member.listen`) [default: from the configurations in the state
        /// directory]
        #[arg(long = "members", alias = "at", value_name = "HOST:PORT,...")]
        addresses: Option<String>,
    },
    /// Permanently remove a member
    Remove {
        /// Control plane role
        role: Role,
        /// Member ID
        id: u64,
        /// Addresses of existing members (`member.listen`) [default: from the configurations in the state
        /// directory]
        #[arg(long = "members", alias = "at", value_name = "HOST:PORT,...")]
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
    /// loss. Add other members afterwards.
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
    #[command(alias = "lead")]
    TransferLeader {
        /// Control plane role
        role: Role,
        /// Member ID
        id: u64,
        /// Addresses of existing members (`member.listen`) [default: from the configurations in the state
        /// directory]
        #[arg(long = "members", alias = "at", value_name = "HOST:PORT,...")]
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
    let context = global.open()?;
    match command {
        StoreCommand::Recover { .. } | StoreCommand::Restore { .. } => {
            unreachable!("handled above: they need no running cluster")
        }
        StoreCommand::Status { addresses, role } => {
            let roles = role.map_or(Role::ALL.to_vec(), |role| vec![role]);
            status(&context, &roles, addresses.as_deref(), global.json).await
        }
        StoreCommand::Add { role, id, address, addresses } => {
            let (Some(role), Some(id), Some(address)) = (role, id, address) else {
                return complete(&context).await;
            };
            let (mut leader, known) = Members::new(&context, role, addresses.as_deref())?.leader().await?;
            if known.members.len() == 1 {
                need_finished(&context, "a replicated control plane").await?;
            }
            let request = AddMemberRequest { id, address };
            leader.add_member(request).await.map_err(|s| sentence(&s))?;
            Ok(())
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
                while members.leader().await?.1.own_id != id {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                anyhow::Ok(())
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

async fn status(context: &Context, roles: &[Role], addresses: Option<&str>, json: bool) -> Result<()> {
    // Members must be listed even if the manager is down.
    let routing = async { routing(&mut context.manager().await?).await };
    let nodes = routing.await.map(|table| table.nodes).unwrap_or_default();
    let backups = backups::query_all(context, &nodes).await;
    let (mut rows, mut list) = (Vec::new(), Vec::new());
    for role in roles {
        let members = Members::new(context, *role, addresses)?;
        let backup = backups.iter().find(|backup| backup.role == role.name());
        let backup_text = || backup.map_or_else(|| "none".to_owned(), RoleBackup::describe);
        if members.addresses.is_empty() {
            list.push(json!({ "role": role.name(), "state": "stands alone", "backup": backup }));
            let state = "not replicated".to_owned();
            rows.push([
                role.name().to_owned(),
                String::new(),
                String::new(),
                state,
                String::new(),
                backup_text(),
            ]);
            continue;
        }
        let mut known = members.leader().await?.1.members;
        known.sort_by_key(|member| member.id);
        for member in known {
            // Scripts match on the JSON values, so only the table has the standard terms.
            let (state, label) = match (member.leads, member.votes, member.answers) {
                (true, ..) => ("leads", "leader"),
                (_, _, Some(false)) => ("does not answer", "unreachable"),
                (_, false, _) => ("is being added", "joining"),
                _ => ("stands by", "follower"),
            };
            let lacks = member.lacks.unwrap_or_default();
            // Only the leader writes the backup.
            let own = backup.filter(|_| member.leads);
            list.push(json!({
                "role": role.name(), "id": member.id, "address": member.address, "state": state, "lacks": lacks,
                "backup": own,
            }));
            rows.push([
                role.name().to_owned(),
                member.id.to_string(),
                member.address,
                label.to_owned(),
                lacks.to_string(),
                if member.leads { backup_text() } else { String::new() },
            ]);
        }
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&list)?);
    } else {
        let mut shown = table(&["role", "member", "address", "state", "lag", "backup"]);
        rows.into_iter().for_each(|row| shown.add_row(row));
        println!("{shown}");
    }
    Ok(())
}
