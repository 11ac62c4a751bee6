//! `ff cluster`: the machines of a cluster.

use anyhow::Result;
use firefly_cluster::{CreateArgs, EnableArgs, JoinArgs, LeaveArgs, RemoveArgs};
use firefly_console::table::table;
use firefly_context::Global;
use firefly_control::unix_seconds;
use firefly_proto::cluster::{ListReply, Machine, MachineState};
use firefly_types::Span;
use serde_json::json;

/// `ff cluster …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ClusterCommand {
    Create(CreateArgs),
    /// Print a join command for further machines, or revoke one
    ///
    /// Whoever has the command's token can join until it expires or is used up. Unless it is compute-only, that
    /// gives them the cluster secret.
    Invite {
        /// Number of machines that can join with it
        #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        machines: u32,
        /// Time until it expires, at most 30d
        #[arg(long, default_value = "1h", value_name = "TIME")]
        expires: Span,
        /// Admit only machines that run jobs and mount the file system. They get a node key, never the cluster secret
        #[arg(long)]
        compute_only: bool,
        /// Revoke the invitation with this ID, as shown by `ff cluster ls`
        #[arg(long, value_name = "ID", conflicts_with_all = ["machines", "expires", "compute_only"])]
        revoke: Option<String>,
    },
    Join(JoinArgs),
    /// List the machines and the open invitations
    Ls,
    Enable(EnableArgs),
    Leave(LeaveArgs),
    Remove(RemoveArgs),
    /// Stop all jobs, mounts and servers in order, for example before a power cut
    ///
    /// Jobs get their grace periods to save, and return to the queue without using a restart. Those with --no-requeue
    /// end. The machines stay on, and the cluster starts at their next boot. If the command is interrupted, repeat it.
    Stop,
    /// Create this machine's mount points, for the package's scripts
    #[command(hide = true)]
    MountPoints {
        /// Remove them instead
        #[arg(long)]
        remove: bool,
    },
}

/// Runs `ff cluster …`.
pub async fn run(command: ClusterCommand, global: &Global) -> Result<()> {
    let report = match command {
        ClusterCommand::Create(args) => firefly_cluster::create(&args, global).await?,
        ClusterCommand::Join(args) => firefly_cluster::join(&args, global).await?,
        ClusterCommand::Enable(args) => firefly_cluster::enable(&args, global).await?,
        ClusterCommand::Leave(args) => firefly_cluster::leave(&args, global).await?,
        ClusterCommand::Remove(args) => firefly_cluster::remove(&args, global).await?,
        ClusterCommand::Stop => super::cluster_stop::run(&global.open()?).await?,
        ClusterCommand::Invite { revoke: Some(id), .. } => {
            firefly_cluster::revoke(&global.open()?, &id).await?
        }
        ClusterCommand::Invite { machines, expires, compute_only, revoke: None } => {
            firefly_cluster::invite(&global.open()?, machines, expires.0, compute_only).await?
        }
        ClusterCommand::MountPoints { remove } => return firefly_cluster::set_mount_points(!remove),
        ClusterCommand::Ls => {
            print_list(&firefly_cluster::list(&global.open()?).await?, global.json);
            return Ok(());
        }
    };
    if global.json {
        println!("{:#}", json!(report.fields));
    } else {
        println!("{}", report.lines.join("\n"));
    }
    Ok(())
}

fn state(machine: &Machine) -> &'static str {
    match machine.state() {
        MachineState::Joining => "joining",
        MachineState::Leaving => "leaving",
        MachineState::Replaced => "replaced",
        _ if machine.is_up => "up",
        _ => "down",
    }
}

fn control_plane(machine: &Machine) -> Option<(&'static str, u64)> {
    Some((if machine.is_member { "member" } else { "standby" }, machine.member_ids?.manager))
}

fn print_list(ListReply { machines, invitations, .. }: &ListReply, as_json: bool) {
    let node = |machine: &Machine| machine.parts.unwrap_or_default().scheduler.then_some(machine.id);
    if as_json {
        let machine = |machine: &Machine| {
            let disks: Vec<_> =
                machine.disks.iter().map(|disk| json!({ "node": disk.node_id, "path": disk.path })).collect();
            json!({
                "name": machine.name, "address": machine.address, "state": state(machine),
                "compute_only": machine.compute_only, "is_member": machine.is_member,
                "member": control_plane(machine).map(|(_, id)| id), "node": node(machine), "gpus": machine.gpus,
                "disks": disks,
            })
        };
        let invitations = invitations.iter().map(|invitation| {
            json!({
                "id": invitation.id, "expires_unix_s": invitation.expires_unix_s, "compute_only": invitation.compute_only,
                "machines_left": invitation.max_machines - invitation.machines,
            })
        });
        let (machines, invitations): (Vec<_>, Vec<_>) =
            (machines.iter().map(machine).collect(), invitations.collect());
        println!("{:#}", json!({ "machines": machines, "invitations": invitations }));
        return;
    }
    let mut shown =
        table(&["machine", "address", "state", "control plane", "node", "gpus", "disks", "credential"]);
    for machine in machines {
        shown.add_row([
            machine.name.clone(),
            machine.address.clone(),
            state(machine).to_owned(),
            control_plane(machine).map(|(kind, id)| format!("{kind} {id}")).unwrap_or_default(),
            node(machine).map(|id| format!("n{id}")).unwrap_or_default(),
            machine.gpus.to_string(),
            machine.disks.iter().map(|disk| format!("n{}", disk.node_id)).collect::<Vec<_>>().join(" "),
            if machine.compute_only { "node key" } else { "secret" }.to_owned(),
        ]);
    }
    if machines.is_empty() {
        println!(
            "no machine has joined with `ff cluster join`; `ff node ls` and `ff fs disk ls` list the others"
        );
    } else {
        println!("{shown}");
    }
    let mut shown = table(&["invitation", "machines left", "expires in", "credential"]);
    for invitation in invitations {
        shown.add_row([
            invitation.id.clone(),
            (invitation.max_machines - invitation.machines).to_string(),
            Span::from_secs(invitation.expires_unix_s.saturating_sub(unix_seconds())).rounded().in_words(),
            if invitation.compute_only { "node key" } else { "secret" }.to_owned(),
        ]);
    }
    if !invitations.is_empty() {
        println!("\n{shown}");
    }
}
