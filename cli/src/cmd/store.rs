//! `ff store`: managers, meta servers and schedulers that stand in for each other.

use super::backups::{self, RoleBackup};
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::{Context, Global, routing, sentence};
use firefly_node::members::{LEADS, Members, Role, complete, need_finished};
use firefly_proto::store::{AddMemberRequest, GiveWayRequest, RemoveMemberRequest};
use firefly_store::BackupPlace;
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;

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
