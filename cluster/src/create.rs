//! `ff cluster create`.

use crate::configuration::Configuration;
use crate::files::{self, SECRET, config_path};
use crate::journal::{Journal, Phase};
use crate::options::{self, DEFAULT_MOUNT_POINT, MachineArgs, Part};
use crate::report::Report;
use crate::{disks, invite, mount, setup};
use anyhow::{Context as _, Result, bail, ensure};
use firefly_context::{ClusterDescription, Context, Global};
use firefly_node::CONFIG_DIR;
use firefly_node::DEFAULT_PORT_BASE;
use firefly_proto::cluster::{CreateRequest, Settings};
use firefly_recovery::{RecoverArgs, Source};
use firefly_registry::{JoinToken, Registry};
use firefly_store::BackupPlace;
use firefly_types::secret::{from_hex, to_hex};
use firefly_types::{ClusterId, ClusterSecret};
use prost::Message;
use std::path::{Path, PathBuf};
use std::time::Duration;

const TOKEN_LIFETIME: Duration = Duration::from_hours(1);

/// Create a cluster on this machine, and print the command that joins others to it
///
/// Run it as root. It checks the machine, writes /etc/firefly, starts the service and mounts the file system. If it is
/// interrupted, repeat it.
#[derive(clap::Args, Clone, Debug)]
pub struct CreateArgs {
    #[command(flatten)]
    machine: MachineArgs,
    /// Mount point of the file system on every machine
    #[arg(long, default_value = DEFAULT_MOUNT_POINT, value_name = "DIR", value_parser = mount::parse_mount_point)]
    mount: String,
    /// Run only this part. `ff cluster enable` adds the other one later
    #[arg(long, value_name = "PART")]
    only: Option<Part>,
    /// Existing directory that all machines share, for example by NFS, to keep images and code snapshots in
    #[arg(long, value_name = "DIR")]
    shared_dir: Option<PathBuf>,
    /// Continuously back up the control plane to a directory that all machines share, or to s3://BUCKET/PREFIX
    #[arg(long, value_name = "LOCATION")]
    backup: Option<BackupPlace>,
    /// First of the seven consecutive ports that the roles listen on
    #[arg(long, default_value_t = DEFAULT_PORT_BASE, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=65400))]
    port_base: u16,
    /// Number of further machines that can use the join command within its hour. 0 prints none
    #[arg(long, default_value_t = 2, value_name = "N")]
    machines: u32,
    #[command(flatten)]
    recovery: RecoverArgs,
}

/// Runs `ff cluster create`.
pub async fn create(args: &CreateArgs, global: &Global) -> Result<Report> {
    files::require_root(global)?;
    let _lock = files::lock(args.machine.dry_run)?;
    let journal = match Journal::load_for_setup()?.filter(|journal| !journal.is_blank()) {
        Some(journal) if journal.create_request.is_none() => return Err(journal.belongs_elsewhere()),
        Some(journal) if journal.phase == Phase::Configured => {
            check_recovery(args, &journal)?;
            check_settings(args, &stored_request(&journal)?.settings.unwrap_or_default())?;
            setup::check_repeat(&journal, &args.machine)?;
            if args.machine.dry_run {
                return Ok(Report::dry_run(vec![
                    "start what is not running, and print a new join command".into(),
                ]));
            }
            journal
        }
        unfinished => {
            let source = open_source(args, unfinished.as_ref()).await?;
            let (mut journal, secret, configuration) = prepare(args, unfinished, source.as_ref())?;
            if args.machine.dry_run {
                let first =
                    format!("create a cluster on {} ({})", journal.name, configuration.machine.address);
                return Ok(Report::dry_run([vec![first], setup::describe(&configuration)].concat()));
            }
            journal.save()?;
            setup::install(&journal, &configuration, &secret.to_text())?;
            if let Some(source) = &source {
                source.seed(configuration.node.stores().map(|(role, dir, _)| (role, dir))).await?;
            }
            configuration.found_groups(true)?;
            journal.enter(Phase::Configured)?;
            journal
        }
    };
    let request = stored_request(&journal)?;
    let mut client = setup::start()?;
    client.call(async |mut registry| registry.create(request.clone()).await).await?;
    let mut report = setup::activate(&mut client, journal.id, global).await?;
    if args.machines > 0 {
        report.line("");
        report.append(
            invite::invite(
                &Context::open(Path::new(CONFIG_DIR), false)?,
                args.machines,
                TOKEN_LIFETIME,
                false,
            )
            .await?,
        );
    }
    if args.recovery.recover.is_some() {
        report
            .line("\nThe files are not back yet. Join the other machines, and then run `ff backup recover`.");
    }
    Ok(report)
}

/// Fails if the command asks for a recovery on a machine whose cluster did not begin as one.
fn check_recovery(args: &CreateArgs, journal: &Journal) -> Result<()> {
    let Some(file) = &args.recovery.recover else { return Ok(()) };
    let is_same = |id: &String| args.recovery.backup_id.as_ref().is_none_or(|wanted| id.starts_with(wanted));
    if !journal.recovered_backup.as_ref().is_some_and(is_same)
        || firefly_recovery::read_secret(file)? != ClusterSecret::load(&config_path(SECRET))?
    {
        bail!(
            "cannot recover on this machine: it belongs to cluster {}. Use a new machine, or clear this one with `ff \
             cluster leave --force`",
            journal.cluster_id
        );
    }
    Ok(())
}

/// The backups of a recovery. An `unfinished` attempt has chosen the file backup.
async fn open_source(args: &CreateArgs, unfinished: Option<&Journal>) -> Result<Option<Source>> {
    let chosen = unfinished.and_then(|journal| journal.recovered_backup.clone());
    let Some(file) = &args.recovery.recover else {
        ensure!(
            chosen.is_none(),
            "a recovery was interrupted on this machine: repeat the command with --recover"
        );
        return Ok(None);
    };
    ensure!(args.only != Some(Part::Scheduler), "cannot recover files with --only scheduler: omit it");
    unfinished.map_or(Ok(()), |journal| check_recovery(args, journal))?;
    let mut options = args.recovery.clone();
    options.backup_id = chosen.or(options.backup_id);
    Ok(Some(Source::open(file, &options, args.backup.as_ref()).await?))
}

fn stored_request(journal: &Journal) -> Result<CreateRequest> {
    let request = journal.create_request.as_deref().and_then(|hex| from_hex(hex, hex.len()));
    CreateRequest::decode(&*request.unwrap_or_default()).context("machine.toml is damaged")
}

fn backup_location(args: &CreateArgs) -> Result<String> {
    Ok(match &args.backup {
        Some(BackupPlace::Folder(dir)) => BackupPlace::Folder(std::path::absolute(dir)?).to_string(),
        other => other.as_ref().map(BackupPlace::to_string).unwrap_or_default(),
    })
}

/// Fails if a repeated command has an option that the cluster was not created with, because it would have no effect.
fn check_settings(args: &CreateArgs, stored: &Settings) -> Result<()> {
    let description: ClusterDescription = toml::from_str(&stored.description)?;
    let shared_dir = args.shared_dir.as_deref().map(std::path::absolute).transpose()?;
    let differences = [
        (args.backup.is_some() && backup_location(args)? != stored.backup, "--backup"),
        (args.mount != DEFAULT_MOUNT_POINT && args.mount != stored.mount_point, "--mount"),
        (args.only.is_some() && Some(options::parts(args.only)) != stored.parts, "--only"),
        (args.port_base != DEFAULT_PORT_BASE && u32::from(args.port_base) != stored.port_base, "--port-base"),
        (shared_dir.is_some() && shared_dir != description.shared_dir, "--shared-dir"),
    ];
    if let Some((_, option)) = differences.iter().find(|(differs, _)| *differs) {
        bail!(
            "cannot apply {option}: this cluster exists already. Edit the files in {CONFIG_DIR} on each machine \
             (docs/configuration.md), or start again with `ff cluster leave --force`"
        );
    }
    Ok(())
}

/// Decides everything and checks the machine. An `unfinished` attempt has fixed the cluster's ID and secret.
fn prepare(
    args: &CreateArgs,
    unfinished: Option<Journal>,
    source: Option<&Source>,
) -> Result<(Journal, ClusterSecret, Configuration)> {
    let (mut journal, secret) = match unfinished {
        Some(journal) => (journal, ClusterSecret::load(&config_path(SECRET))?),
        None => {
            disks::check_data_dir(None)?;
            let secret = source.map_or_else(ClusterSecret::generate, |source| source.secret().clone());
            let mut journal = Journal::new(JoinToken::generate(&secret).server_key.to_string());
            journal.cluster_id = ClusterId(rand::random()).to_string();
            (journal, secret)
        }
    };
    let parts = options::parts(args.only);
    let mut candidate = args.machine.candidate(&journal, options::detect_address)?;
    let uses_default = args.machine.disks.is_empty() && parts.file_system;
    let dirs = if uses_default { vec![disks::default_disk()] } else { args.machine.disks.clone() };
    candidate.disks = disks::inspect(&dirs, &journal.cluster_id)?;
    let mut description = ClusterDescription {
        cluster_id: journal.cluster_id.clone(),
        shared_dir: args.shared_dir.as_deref().map(std::path::absolute).transpose()?,
        ..ClusterDescription::default()
    };
    let (mut mount_point, mut backup) = (args.mount.clone(), backup_location(args)?);
    if let Some(source) = source {
        source.describe(&mut description);
        journal.recovered_backup = Some(source.backup().id.clone());
        // Jobs name their files by these paths.
        if let Some(former) = source.mount_point().filter(|_| args.mount == DEFAULT_MOUNT_POINT) {
            mount_point = former.display().to_string();
        }
        if let Some(former) = source.control_plane_location().filter(|_| backup.is_empty()) {
            backup = former.to_string();
        }
    }
    let settings = Settings {
        description: toml::to_string(&description)?,
        port_base: args.port_base.into(),
        mount_point,
        backup,
        parts: Some(parts),
        ..Settings::default()
    };
    let admission =
        Registry::default().create(&settings, &candidate).map_err(|error| anyhow::anyhow!(error.message))?;
    let configuration = Configuration::new(&admission)?;
    setup::check(&configuration, None)?;
    if uses_default {
        disks::advise();
    }
    (journal.name, journal.id) = (candidate.name.clone(), configuration.machine.id);
    let request = CreateRequest { settings: Some(settings), candidate: Some(candidate) };
    journal.create_request = Some(to_hex(&request.encode_to_vec()));
    Ok((journal, secret, configuration))
}
