//! `ff cluster leave` and `ff cluster remove`.

use crate::client::{Client, Refusal};
use crate::files::{self, DESCRIPTION, NODE, SECRET, config_path};
use crate::journal::{self, Journal, Phase};
use crate::report::Report;
use crate::{disks, mount, service};
use anyhow::{Context as _, Result, bail};
use firefly_context::Global;
use firefly_node::{CONFIG_DIR, NodeConfig};
use firefly_proto::cluster::{Machine, RemoveMode, RemoveRequest};

/// Take this machine out of its cluster
///
/// Run it as root. It waits until the machine's jobs have ended or moved, and its data and its place in the control plane
/// are on other machines. It refuses if data would be lost. Afterwards the machine can join again. If it is interrupted,
/// repeat it.
#[derive(clap::Args, Clone, Debug)]
pub struct LeaveArgs {
    /// Clear this machine without asking the cluster. Its data is moved to a subdirectory, not deleted. Use this on the last machine, on
    /// a copy of a machine, or if the cluster is gone
    #[arg(long)]
    force: bool,
    /// Check that the machine can leave and print the steps, without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// Remove a machine that is gone for good
///
/// Its data is rebuilt from the other replicas, and a standby takes its place in the control plane. It refuses if data
/// would be lost. For a machine that still runs, use `ff cluster leave` on it.
#[derive(clap::Args, Clone, Debug)]
pub struct RemoveArgs {
    /// Name of the machine, as shown by `ff cluster ls`
    name: String,
    /// Check that the machine can be removed, without changing anything
    #[arg(long)]
    dry_run: bool,
}

async fn request_removal(client: &mut Client, id: u32, mode: RemoveMode, dry_run: bool) -> Result<()> {
    let request = RemoveRequest { id, mode: mode.into(), dry_run };
    client.complete(async |mut registry| registry.remove(request).await).await
}

/// `false` if the cluster no longer has the machine.
fn is_registered(result: Result<()>) -> Result<bool> {
    match result {
        Err(error) if Refusal::is_removal(&error) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Runs `ff cluster leave`.
pub async fn leave(args: &LeaveArgs, global: &Global) -> Result<Report> {
    files::require_root(global)?;
    let _lock = files::lock(args.dry_run)?;
    let mut report = Report::default();
    if [journal::FILE, NODE, SECRET, DESCRIPTION].iter().all(|name| !config_path(name).exists()) {
        report.line("This machine belongs to no cluster.");
        return Ok(report);
    }
    let mut journal = Journal::load_joined()?;
    let name = journal.name.clone();
    // A machine that was never configured has no credential to ask with.
    let is_forced = args.force || journal.phase == Phase::Configuring;
    let mut client = None;
    if !is_forced && journal.phase < Phase::Removed {
        journal.check_identity()?;
        client.insert(Client::of_machine()?).managers.clone_from(&journal.managers);
    }
    let cannot = || format!("cannot take {name} out of the cluster");
    if args.dry_run {
        let mut steps = Vec::new();
        if let Some(client) = &mut client
            && is_registered(request_removal(client, journal.id, RemoveMode::Drain, true).await)
                .with_context(cannot)?
        {
            steps.push(format!("move the jobs, data and memberships of {name} to the other machines"));
        }
        let data = if steps.is_empty() { "keep" } else { "delete" };
        steps.push("unmount fs3, remove it from /etc/fstab, and stop the node".into());
        steps.push(format!("{data} this machine's data, and remove its configuration from {CONFIG_DIR}"));
        return Ok(Report::dry_run(steps));
    }

    if journal.phase < Phase::Drained {
        journal.keeps_data = true;
        if let Some(client) = &mut client {
            let drained = request_removal(client, journal.id, RemoveMode::Drain, false).await;
            journal.keeps_data = !is_registered(drained).with_context(cannot)?;
            journal.managers.clone_from(&client.managers);
        }
        if config_path(NODE).exists() {
            let storage = NodeConfig::load(&config_path(NODE))?.storage;
            journal.disks = storage
                .iter()
                .flat_map(|storage| storage.all_disks())
                .map(|(_, dir)| dir.to_owned())
                .collect();
        }
        journal.enter(if is_forced { Phase::Removed } else { Phase::Drained })?;
    }
    mount::uninstall(!is_forced && !journal.keeps_data)?;
    service::stop()?;
    if let Some(client) = &mut client {
        is_registered(request_removal(client, journal.id, RemoveMode::Stopped, false).await)
            .with_context(cannot)?;
    }
    journal.keeps_data |= is_forced;
    journal.enter(Phase::Removed)?;

    let mut kept = Vec::from_iter(disks::clear_data_dir(journal.keeps_data)?);
    for dir in &journal.disks {
        kept.extend(disks::clear_disk(dir, journal.keeps_data)?);
    }
    for name in files::names_in(CONFIG_DIR.as_ref())?.iter().filter(|name| disks::is_state_file(name)) {
        files::remove(&config_path(name))?;
    }
    // The journal is last, so that a repeat finds it.
    [NODE, DESCRIPTION, SECRET, journal::FILE]
        .iter()
        .try_for_each(|name| files::remove(&config_path(name)))?;
    let kept: Vec<String> = kept.iter().map(|dir| dir.display().to_string()).collect();
    report.line(format!(
        "{name} has left cluster {}. It can now join a cluster or create one.",
        journal.cluster_id
    ));
    if !kept.is_empty() {
        report.line(format!(
            "Its data was moved to {}. Delete it when you no longer need it.",
            kept.join(" and ")
        ));
    }
    if is_forced {
        report.line(format!("If `ff cluster ls` on another machine shows {name} as down, run `ff cluster remove {name}` there."));
    }
    report.field("left", name);
    report.field("moved_data", kept);
    Ok(report)
}

/// Runs `ff cluster remove`.
pub async fn remove(args: &RemoveArgs, global: &Global) -> Result<Report> {
    let (mut client, name) = (Client::new(&global.open()?)?, &args.name);
    // A replaced machine comes before its successor.
    let machines = client.list().await?.machines;
    let Some(Machine { id, compute_only, .. }) = machines.iter().find(|machine| machine.name == *name) else {
        bail!("cannot remove {name}: the cluster has no such machine; see `ff cluster ls`");
    };
    let removed = request_removal(&mut client, *id, RemoveMode::Gone, args.dry_run).await;
    match removed.as_ref().err().and_then(|error| error.downcast_ref()) {
        // The reply to the last step was lost.
        Some(Refusal(tonic::Code::NotFound, _)) => {}
        _ => removed.with_context(|| format!("cannot remove {name}"))?,
    }
    if args.dry_run {
        return Ok(Report::dry_run(vec![format!(
            "rebuild the data and memberships of {name} elsewhere, and forget it"
        )]));
    }
    let mut report = Report::default();
    report.line(format!("{name} was removed. If it ever starts again, run `ff cluster leave` on it."));
    if !compute_only {
        report
            .line("Its system disk still holds the cluster secret: erase the disk before you give it away.");
    }
    report.field("removed", name.as_str());
    Ok(report)
}
