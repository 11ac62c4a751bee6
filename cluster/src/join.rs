//! `ff cluster join`.

use crate::client::Guest;
use crate::configuration::Configuration;
use crate::files::{DESCRIPTION, NODE, SECRET, config_path};
use crate::journal::{self, Journal, Phase};
use crate::options::MachineArgs;
use crate::report::Report;
use crate::service::TOKEN_VARIABLE;
use crate::{disks, files, mount, service, setup};
use anyhow::{Context as _, Result, bail};
use firefly_context::{Global, Usage};
use firefly_control::parse_address;
use firefly_node::CONFIG_DIR;
use firefly_node::DEFAULT_PORT_BASE;
use firefly_proto::cluster::{Candidate, JoinRequest, RemoveMode, RemoveRequest};
use firefly_registry::JoinToken;
use firefly_types::interfaces::source_towards;
use std::io::IsTerminal;
use std::time::Duration;

/// How long to wait for the data and jobs of a replaced machine, which can take hours.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(15);

/// Add this machine to a cluster
///
/// Run the command that `ff cluster create` or `ff cluster invite` has printed, as root. It checks the machine, writes
/// /etc/firefly, starts the service and mounts the file system. If it is interrupted, repeat it.
#[derive(clap::Args, Clone, Debug)]
pub struct JoinArgs {
    /// Addresses of the cluster's managers, separated by commas
    #[arg(required = true, value_name = "HOST[:PORT]", value_delimiter = ',', num_args = 1, value_parser = parse_manager)]
    managers: Vec<String>,
    /// The join token, or `-` to read it from standard input, which keeps it out of `ps` and the shell's history [env:
    /// FIREFLY_JOIN_TOKEN]
    #[arg(long)]
    token: Option<String>,
    #[command(flatten)]
    machine: MachineArgs,
    /// Only run jobs and mount the file system. The machine gets a node key, never the cluster secret
    #[arg(long, conflicts_with = "disks")]
    compute_only: bool,
    /// Take the place of a machine that was reinstalled or lost, with its disks if they have survived [default: the machine
    /// of the same name]
    #[arg(long, value_name = "NAME", conflicts_with = "name")]
    replace: Option<Option<String>>,
}

fn parse_manager(text: &str) -> Result<String, String> {
    let forms =
        [text.to_owned(), format!("{text}:{DEFAULT_PORT_BASE}"), format!("[{text}]:{DEFAULT_PORT_BASE}")];
    let address = forms.into_iter().find_map(|form| parse_address(&form).map(str::to_owned));
    address.ok_or_else(|| "expected HOST or HOST:PORT".to_owned())
}

fn read_token(argument: Option<&str>) -> Result<JoinToken> {
    let text = match argument {
        Some("-") => {
            if std::io::stdin().is_terminal() {
                eprintln!("Paste the join token, and press Enter:");
            }
            std::io::stdin().lines().next().transpose().context("cannot read the join token")?
        }
        Some(text) => Some(text.to_owned()),
        None => std::env::var(TOKEN_VARIABLE).ok(),
    };
    let text = text.ok_or_else(|| Usage(format!("no join token: pass --token, or set {TOKEN_VARIABLE}")))?;
    let damaged = "the join token is incomplete or damaged: copy the whole command from `ff cluster invite`";
    Ok(JoinToken::parse(text.trim()).ok_or_else(|| Usage(damaged.into()))?)
}

/// Runs `ff cluster join`.
pub async fn join(args: &JoinArgs, global: &Global) -> Result<Report> {
    let token = read_token(args.token.as_deref())?;
    files::require_root(global)?;
    let _lock = files::lock(args.machine.dry_run)?;
    let server_key = token.server_key.to_string();
    let mut journal = match Journal::load_for_setup()? {
        Some(journal) if journal.server_key == server_key => journal,
        Some(journal) if !journal.is_blank() => return Err(journal.belongs_elsewhere()),
        _ => Journal::new(server_key),
    };
    if args.replace.is_some() && journal.has_lost_data()? {
        if args.machine.dry_run {
            let steps =
                [format!("stop the node, and set {CONFIG_DIR} aside"), format!("replace {}", journal.name)];
            return Ok(Report::dry_run(steps.into()));
        }
        retire_configuration(args, &token).await?;
        journal = Journal::new(journal.server_key);
    }
    if journal.phase == Phase::Configuring {
        if let Some(dry_run) = enroll(args, token, &mut journal).await? {
            return Ok(dry_run);
        }
    } else {
        // The machine's own credential is enough from here on, so the token may have expired.
        setup::check_repeat(&journal, &args.machine)?;
        if args.machine.dry_run {
            return Ok(Report::dry_run(vec!["start what is not running".into()]));
        }
    }
    let mut client = setup::start()?;
    client.managers.clone_from(&args.managers);
    let mut report = setup::activate(&mut client, journal.id, global).await?;
    let request = RemoveRequest { id: journal.id, mode: RemoveMode::Predecessor.into(), dry_run: false };
    let removed =
        client.advance(PREDECESSOR_TIMEOUT, async |mut registry| registry.remove(request).await).await;
    if let Some(awaited) =
        removed.context("this machine has joined, but the one that it replaces is not removed yet")?
    {
        report.line(format!("The replaced machine still waits for {awaited}."));
        report.line(format!("Run `ff cluster remove {}` to finish its removal.", journal.name));
    }
    Ok(report)
}

/// Stops the roles of an earlier installation's configuration, and sets its files aside.
async fn retire_configuration(args: &JoinArgs, token: &JoinToken) -> Result<()> {
    // Nothing is touched unless the rest of the cluster is there.
    Guest::connect(args.managers.clone(), token.clone()).await?;
    mount::uninstall(false)?;
    service::stop()?;
    let is_own = |name: &str| [NODE, DESCRIPTION, SECRET].contains(&name) || disks::is_state_file(name);
    if let Some(aside) = disks::clear(CONFIG_DIR.as_ref(), is_own, true)? {
        eprintln!("ff: the earlier installation's configuration was moved to {}", aside.display());
    }
    // The journal is last, so that a repeat finds it.
    files::remove(&config_path(journal::FILE))
}

/// Checks the machine, registers it and writes its configuration. A dry run returns its report instead.
async fn enroll(args: &JoinArgs, token: JoinToken, journal: &mut Journal) -> Result<Option<Report>> {
    let mut guest = Guest::connect(args.managers.clone(), token).await?;
    let manager = guest.peer.ip().to_canonical();
    let name = args.replace.clone().flatten().or(args.machine.name.clone());
    let detect = || source_towards(manager).context("cannot find this machine's address: pass --address");
    let mut candidate = Candidate {
        compute_only: args.compute_only,
        replaces: args.replace.is_some(),
        ..MachineArgs { name, ..args.machine.clone() }.candidate(journal, detect)?
    };
    if candidate.address == manager.to_string() {
        bail!("{manager} is this machine's own address: run the command on the new machine");
    }
    let request = |candidate: &Candidate, dry_run| JoinRequest {
        candidate: Some(candidate.clone()),
        dry_run,
        ..Default::default()
    };

    // The first reply says which cluster this is, and whether this machine needs disks.
    let outline = guest.join(request(&candidate, true)).await?;
    let Configuration { machine, description, mount_point, .. } = Configuration::new(&outline)?;
    let needs_disks = args.machine.disks.is_empty() && mount_point.is_some() && !machine.compute_only;
    let uses_default = needs_disks && outline.previous_disks.is_empty();
    let dirs = match (uses_default, needs_disks) {
        (true, _) => vec![disks::default_disk()],
        // The disks that an interrupted attempt has registered.
        (_, true) if !machine.disks.is_empty() => {
            machine.disks.iter().map(|disk| disk.path.clone().into()).collect()
        }
        (_, true) => disks::inherit(&outline.previous_disks)?,
        (_, false) => args.machine.disks.clone(),
    };
    candidate.disks = disks::inspect(&dirs, &description.cluster_id)?;
    let is_blank = journal.is_blank();
    if is_blank {
        disks::check_data_dir(candidate.replaces.then_some(&description.cluster_id))?;
    }
    let planned = Configuration::new(&guest.join(request(&candidate, true)).await?)?;
    setup::check(&planned, None)?;
    if uses_default {
        disks::advise();
    }
    if args.machine.dry_run {
        let verb = if candidate.replaces { "replace" } else { "add" };
        let first = format!(
            "{verb} {} ({}) in cluster {}",
            candidate.name, candidate.address, description.cluster_id
        );
        return Ok(Some(Report::dry_run([vec![first], setup::describe(&planned)].concat())));
    }

    // The claim must be durable before the registry knows it, or a repeat would be a second machine.
    (journal.cluster_id, journal.name) = (description.cluster_id, candidate.name.clone());
    journal.save()?;
    let admission = guest.join(request(&candidate, false)).await?;
    let configuration = Configuration::new(&admission)?;
    if is_blank
        && candidate.replaces
        && let Some(aside) = disks::clear_data_dir(true)?
    {
        eprintln!("ff: the replaced machine's state was moved to {}", aside.display());
    }
    setup::install(journal, &configuration, &admission.credential)?;
    if configuration.machine.disks.iter().any(|disk| disk.is_inherited) {
        firefly_node::accept_machine(&configuration.node)?;
    }
    (journal.name, journal.id) = (configuration.machine.name, configuration.machine.id);
    journal.enter(Phase::Configured).map(|()| None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manager_has_the_default_port_and_a_bad_token_is_not_echoed() {
        let parsed =
            ["gpu1", "10.0.0.1:9", "fd00::1", "[fd00::1]:9"].map(|text| parse_manager(text).unwrap());
        assert_eq!(parsed, ["gpu1:7400", "10.0.0.1:9", "[fd00::1]:7400", "[fd00::1]:9"]);
        assert!(parse_manager("a b").is_err());
        assert!(!read_token(Some("ffj_0123")).unwrap_err().to_string().contains("0123"));
    }
}
