//! The steps that `create`, `join` and `enable` share: checking the machine, and putting it into service.

use crate::client::{Client, Refusal};
use crate::configuration::Configuration;
use crate::files::{self, DATA_DIR, NODE, SECRET, config_path};
use crate::journal::Journal;
use crate::options::MachineArgs;
use crate::report::{Report, count};
use crate::{mount, service};
use anyhow::{Context as _, Result, bail};
use firefly_context::{Context, Global};
use firefly_control::disks::disks;
use firefly_doctor::{Plan, Severity};
use firefly_node::{CONFIG_DIR, NodeConfig};
use firefly_proto::cluster::{ActivateRequest, EnableRequest, Machine, MachineState};
use firefly_proto::mgmtd::RoutingTable;
use firefly_store::BackupPlace;
use firefly_types::ByteSize;
use std::collections::BTreeMap;
use std::path::Path;

/// Fails if the machine cannot run `configuration`, and prints lesser problems. `running` is what it runs already.
pub(crate) fn check(configuration: &Configuration, running: Option<&NodeConfig>) -> Result<()> {
    let Configuration { machine, description, node, mount_point } = configuration;
    service::check()?;
    mount_point.as_deref().map_or(Ok(()), mount::check)?;
    if let Some(dir) = &description.shared_dir {
        scheduler_job::store::check_shared_dir(dir).map_err(anyhow::Error::msg)?;
    }
    if let Some(BackupPlace::Folder(dir)) = node.backup.as_ref().filter(|_| running.is_none())
        && !dir.is_dir()
    {
        bail!(
            "the backup directory {} does not exist on this machine: mount its file system, or create it",
            dir.display()
        );
    }
    let taken: Vec<u16> =
        running.iter().flat_map(|node| node.listens()).map(|listen| listen.port()).collect();
    let plan = Plan {
        address: machine.address.parse().ok(),
        listens: node.listens().into_iter().filter(|listen| !taken.contains(&listen.port())).collect(),
        data_dirs: vec![DATA_DIR.into()],
        disks: configuration.disks(),
        mount_point: mount_point.clone(),
        agent: node.agent.is_some(),
        ..Plan::default()
    };
    let findings = firefly_doctor::check_machine(&plan);
    findings.iter().for_each(|finding| eprintln!("{finding}"));
    match findings.iter().filter(|finding| finding.severity == Severity::Error).count() {
        0 => Ok(()),
        errors => bail!(
            "this machine is not ready ({} above), so nothing was changed",
            count(errors as u64, "error")
        ),
    }
}

/// The steps that a dry run lists.
pub(crate) fn describe(configuration: &Configuration) -> Vec<String> {
    let Configuration { machine, mount_point, .. } = configuration;
    let credential = if machine.compute_only { "a node key" } else { "the cluster secret" };
    let mut steps = vec![format!("write the configuration and {credential} to {CONFIG_DIR}")];
    steps.extend(
        machine
            .disks
            .iter()
            .map(|disk| format!("store file data in {} as disk n{}", disk.path, disk.node_id)),
    );
    steps.push(service::describe_start());
    steps.extend(
        mount_point.iter().map(|dir| format!("mount fs3 on {}, and add it to /etc/fstab", dir.display())),
    );
    steps
}

/// Writes the credential and the configuration. The credential is first: without it, nothing else was written.
pub(crate) fn install(journal: &Journal, configuration: &Configuration, credential: &str) -> Result<()> {
    files::write(&config_path(SECRET), &format!("{credential}\n"), 0o600)?;
    files::create_public_dir(Path::new(DATA_DIR))?;
    journal.mark_data_dir()?;
    configuration.write()?;
    configuration.mount_point.as_deref().map_or(Ok(()), mount::install)
}

/// Fails if a repeated command asks for something else than the machine has.
pub(crate) fn check_repeat(journal: &Journal, args: &MachineArgs) -> Result<()> {
    if journal.has_lost_data()? {
        bail!(
            "{CONFIG_DIR} belongs to an earlier installation of {}, whose data in {DATA_DIR} is gone: get a join command \
             with `ff cluster invite` on another machine, and run it here with --replace",
            journal.name
        );
    }
    let node = NodeConfig::load(&config_path(NODE))?;
    let disks: Vec<&Path> =
        node.storage.iter().flat_map(|storage| storage.all_disks()).map(|(_, dir)| dir).collect();
    if let Some(new) =
        args.disks.iter().find(|dir| !disks.contains(&&*dir.canonicalize().unwrap_or((*dir).clone())))
    {
        bail!(
            "this machine is set up already: add the disk with `ff cluster enable fs3 --disks {}`",
            new.display()
        );
    }
    if args.name.as_ref().is_some_and(|name| *name != journal.name) {
        bail!(
            "this machine is set up already, as {}: to rename it, run `ff cluster leave` first",
            journal.name
        );
    }
    eprintln!(
        "ff: this machine belongs to cluster {} already, so its configuration stays as it is; to change its \
         role, run `ff cluster leave` and join again",
        journal.cluster_id
    );
    Ok(())
}

/// Starts the node, and returns a client that waits for it.
pub(crate) fn start() -> Result<Client> {
    service::start()?;
    let mut client = Client::of_machine()?.patient();
    client.watchdog = service::check_running;
    Ok(client)
}

/// `ff store add` on a joined machine: the registry adds the standbys that it needs. False if the machine has not joined.
pub async fn complete_members(context: &Context) -> Result<bool> {
    if context.state != Path::new(CONFIG_DIR) {
        return Ok(false);
    }
    let Some(journal) = Journal::load()? else { return Ok(false) };
    journal.check_identity()?;
    let request = ActivateRequest { id: journal.id, awaits_agent: false };
    Client::new(context)?.patient().complete(async |mut registry| registry.activate(request).await).await?;
    Ok(true)
}

/// Waits until the machine's disks, members, mount and agent are in service.
pub(crate) async fn activate(client: &mut Client, id: u32, global: &Global) -> Result<Report> {
    let steps = async {
        let activate = |awaits_agent| ActivateRequest { id, awaits_agent };
        client.complete(async |mut registry| registry.activate(activate(false)).await).await?;
        let admission = client
            .call(async |mut registry| registry.enable(EnableRequest { id, ..Default::default() }).await)
            .await?;
        let configuration = Configuration::new(&admission)?;
        if let Some(dir) = &configuration.mount_point {
            mount::start(dir)?;
        }
        client.complete(async |mut registry| registry.activate(activate(true)).await).await?;
        anyhow::Ok(configuration)
    };
    let configuration = steps.await.map_err(|error| match Refusal::is_removal(&error) {
        true => error.context(
            "this machine is no longer in the cluster: clear it with `ff cluster leave`, and join again",
        ),
        false => {
            error.context(format!("this machine is not in service yet (its log is {})", service::log_hint()))
        }
    })?;
    let machines = client.list().await?.machines;
    let own =
        machines.iter().find(|machine| machine.id == id).context("the machine was removed meanwhile")?;
    if global
        .state_dir()
        .is_ok_and(|own| own != Path::new(CONFIG_DIR) && own.join(files::DESCRIPTION).exists())
    {
        eprintln!(
            "ff: root also has a cluster from `ff up`, which commands use first: pass `--state {CONFIG_DIR}`"
        );
    }
    let table = match configuration.mount_point {
        Some(_) => Some(client.routing().await?),
        None => None,
    };
    Ok(summarize(&configuration, own, &machines, table.as_ref()))
}

/// The space for files once all replicas are in place. Only a single machine keeps several replicas on its own disks.
fn usable_space(table: &RoutingTable) -> u64 {
    let (mut hosts, mut sizes) = (BTreeMap::<String, u64>::new(), Vec::new());
    for disk in disks(table) {
        let size = disk.used_bytes.saturating_add(disk.free_bytes.unwrap_or(0));
        *hosts.entry(disk.host).or_default() += size;
        sizes.push(size);
    }
    if hosts.len() > 1 {
        sizes = hosts.into_values().collect();
    }
    fs3_mgmtd::usable_bytes(sizes, table.replication)
}

fn summarize(
    configuration: &Configuration,
    own: &Machine,
    machines: &[Machine],
    table: Option<&RoutingTable>,
) -> Report {
    let (mut report, cluster_id) = (Report::default(), &configuration.description.cluster_id);
    report.line(format!("{} ({}) is in cluster {cluster_id}.", own.name, own.address));
    if let Some(dir) = &configuration.mount_point {
        report.line(format!(
            "  file system:   mounted on {}, with {} here",
            dir.display(),
            count(own.disks.len() as u64, "disk")
        ));
    }
    if let Some(table) = table {
        let (usable, replicas) = (usable_space(table), count(table.replication, "replica"));
        report.line(format!("  usable space:  {}, with {replicas} of each file", ByteSize(usable)));
        report.field("usable_bytes", usable);
        report.field("replication", table.replication);
    }
    if configuration.node.agent.is_some() {
        report.line(format!("  compute node:  n{}, with {}", own.id, count(own.gpus, "GPU")));
    }
    let members: Vec<&str> =
        machines.iter().filter(|machine| machine.is_member).map(|machine| &*machine.name).collect();
    let lacks_part =
        |machine: &&Machine| machine.state() == MachineState::Joined && machine.parts != own.parts;
    let behind: Vec<&str> = machines.iter().filter(lacks_part).map(|machine| &*machine.name).collect();
    match members[..] {
        [] => {}
        [only] => report.line(format!("  control plane: on {only}; a second machine replicates it")),
        _ => report.line(format!("  control plane: replicated on {}", members.join(", "))),
    }
    let has_disks = |machine: &&Machine| machine.state() == MachineState::Joined && !machine.disks.is_empty();
    let limit = match members[..] {
        [first, second] => {
            Some(format!("While {first} or {second} is off or reboots, the whole cluster waits."))
        }
        _ if machines.iter().filter(has_disks).count() == 2 => Some(
            "Writes wait while either machine with disks is off, unless you set `min_write_replicas = 1`."
                .into(),
        ),
        _ => None,
    };
    if let Some(limit) = limit {
        report.line(limit);
        report.line("A third machine avoids that. See docs/lab-setup.md#two-machines.");
    }
    if !behind.is_empty() {
        report.line(format!(
            "These machines have other parts: {}. Run `ff cluster enable` on those that lack one.",
            behind.join(", ")
        ));
    }
    if !service::has_systemd() {
        let start = service::manual_start(configuration.mount_point.as_deref());
        report.line(format!(
            "This machine has no systemd, so nothing restarts the node. At boot, run {start}."
        ));
    }
    report.field("cluster_id", cluster_id.as_str());
    report.field("name", own.name.as_str());
    report.field("address", own.address.as_str());
    report.field("compute_only", own.compute_only);
    report.field("mount_point", configuration.mount_point.as_ref().map(|dir| dir.display().to_string()));
    report.field("members", members);
    report
}
