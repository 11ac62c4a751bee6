//! `ff cluster enable`.

use crate::client::Client;
use crate::configuration::Configuration;
use crate::files::{self, DESCRIPTION, NODE, config_path};
use crate::journal::{Journal, Phase};
use crate::options::{self, Part};
use crate::report::Report;
use crate::{disks, mount, service, setup};
use anyhow::{Context as _, Result, bail};
use firefly_context::{ClusterDescription, Global};
use firefly_node::NodeConfig;
use firefly_proto::cluster::EnableRequest;
use std::path::PathBuf;

/// Add the scheduler, the file system or further disks to this machine
///
/// For a cluster that was created with --only, run it as root on each machine, first on a member. Jobs keep running.
#[derive(clap::Args, Clone, Debug)]
pub struct EnableArgs {
    /// The part to add
    part: Part,
    /// Mount points of disks to add for file data, separated by commas [default: /var/lib/firefly/storage, if the machine
    /// has no disk]
    #[arg(long, value_name = "DIRS", value_delimiter = ',')]
    disks: Vec<PathBuf>,
    /// Mount point of the file system on every machine, if this is the first one [default: as given to `create`]
    #[arg(long, value_name = "DIR", value_parser = mount::parse_mount_point)]
    mount: Option<String>,
    /// Check the machine and print the steps, without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// Runs `ff cluster enable`.
pub async fn enable(args: &EnableArgs, global: &Global) -> Result<Report> {
    files::require_root(global)?;
    let _lock = files::lock(args.dry_run)?;
    let mut journal = Journal::load_joined()?;
    if journal.phase != Phase::Configured {
        bail!("this machine is still joining or leaving: repeat that command first");
    }
    journal.check_identity()?;
    let mut client = Client::of_machine()?;
    let (parts, mount_point) =
        (Some(options::parts(Some(args.part))), args.mount.clone().unwrap_or_default());
    let mut request = EnableRequest { id: journal.id, parts, disks: Vec::new(), mount_point, dry_run: true };
    let mut ask = async |request: &EnableRequest| {
        Configuration::new(&client.call(async |mut registry| registry.enable(request.clone()).await).await?)
    };
    let own = ask(&request).await?;
    let uses_default = args.part == Part::Fs3
        && args.disks.is_empty()
        && own.disks().is_empty()
        && !own.machine.compute_only;
    let mut dirs = if uses_default { vec![disks::default_disk()] } else { args.disks.clone() };
    // The machine's own disks take part, so that a new one cannot overlap with them.
    dirs.retain(|dir| !own.disks().contains(&dir.canonicalize().unwrap_or(dir.clone())));
    if !dirs.is_empty() {
        request.disks = disks::inspect(&[own.disks(), dirs].concat(), &journal.cluster_id)?;
    }
    let path = config_path(NODE);
    let (running, text) = (NodeConfig::load(&path)?, files::read(&path)?.unwrap_or_default());
    let planned = ask(&request).await?;
    planned.extend(&text)?;
    setup::check(&planned, Some(&running))?;
    if uses_default {
        disks::advise();
    }
    if args.dry_run {
        let steps = setup::describe(&planned).into_iter().skip(1);
        return Ok(Report::dry_run(
            [format!("add what is missing to {}", path.display())].into_iter().chain(steps).collect(),
        ));
    }

    let mut configuration = ask(&EnableRequest { dry_run: false, ..request }).await?;
    let roles = |node: &NodeConfig| {
        [node.meta.is_some(), node.storage.is_some(), node.scheduler.is_some(), node.agent.is_some()]
    };
    // A storage server finds new disks by itself.
    if roles(&configuration.node) != roles(&running)
        || (configuration.mount_point.is_some() && mount::installed()?.is_empty())
    {
        journal.needs_restart = true;
        journal.save()?;
    }
    // A role that is configured may have run, and its empty directory then means lost data.
    if let Some(founds) = &mut configuration.machine.founds {
        founds.file_system &= running.meta.is_none();
        founds.scheduler &= running.scheduler.is_none();
    }
    configuration.found_groups(false)?;
    update_description(&configuration.description)?;
    configuration.mount_point.as_deref().map_or(Ok(()), mount::install)?;
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&path)?.permissions());
    files::write(&path, &configuration.extend(&text)?, mode)?;
    if std::mem::take(&mut journal.needs_restart) {
        service::restart()?;
        journal.save()?;
    }
    setup::activate(&mut setup::start()?, journal.id, global).await
}

/// Adds the parts of `new` to this machine's `cluster.toml`.
fn update_description(new: &ClusterDescription) -> Result<()> {
    let path = config_path(DESCRIPTION);
    let mut own: ClusterDescription = firefly_types::config::load(&path)?;
    if (own.has_scheduler(), own.without_fs3) == (new.has_scheduler(), new.without_fs3) {
        return Ok(());
    }
    if !own.has_scheduler() {
        own.scheduler.clone_from(&new.scheduler);
    }
    own.without_fs3 = new.without_fs3;
    files::write(&path, &toml::to_string_pretty(&own).context("cannot encode cluster.toml")?, 0o644)
}
