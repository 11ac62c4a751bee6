//! `ff init`: configuration files for a multi-machine cluster.

mod disks;
mod host;
mod parts;

pub use host::Host;
pub use parts::Part;

use anyhow::{Context as _, Result, bail};
use firefly_context::{ClusterDescription, Global, Usage};
use firefly_local::{DEFAULT_PORT_BASE, write_private};
use firefly_node::{CONFIG_DIR, MachinePlan, NodeConfig};
use firefly_registry::layout::{FIRST_META_NODE, Role};
use firefly_store::BackupPlace;
use firefly_types::{ClusterId, ClusterSecret, NodeId};
use fs3_mgmtd::{DEFAULT_REPLICATION, MgmtdSettings};
use serde_json::json;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Generate the configuration of a multi-machine cluster
///
/// Writes a configuration file for each machine, the cluster secret, and `cluster.toml`, which commands and
/// mounts need on every machine. See docs/deployment.md, "Multi-machine cluster", for how to install them.
#[derive(clap::Args, Clone, Debug)]
pub struct InitArgs {
    /// Output directory, created if it does not exist
    pub dir: PathBuf,
    /// Host names or IP addresses at which the machines reach each other, optionally with roles:
    /// `10.0.0.1=manager,meta,scheduler`
    ///
    /// The roles are manager, meta, storage, scheduler and agent. By default, the first three machines run the
    /// control plane, and every machine is a storage server and a compute node.
    #[arg(required = true, value_name = "ADDRESS[=ROLES]")]
    pub machines: Vec<Machine>,
    /// First port to listen on. The roles use four consecutive ports, or seven with a replicated control
    /// plane
    #[arg(long, default_value_t = DEFAULT_PORT_BASE, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_PORT_BASE)))]
    pub port_base: u16,
    /// Run the control plane (manager, metadata server and scheduler) on the first N machines: 1, 2, 3 or 5.
    /// With 1, the loss of one disk loses its state [default: up to 3, or 1 if any machine has ROLES]
    #[arg(long, value_name = "N")]
    pub control: Option<usize>,
    /// Replicas of each chunk [default: 3, 2 with fewer storage servers, or 1 with a single disk]
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u32).range(1..=8))]
    pub replication: Option<u32>,
    /// Give the machines only the roles of this part. See docs/adoption.md
    #[arg(long, value_enum, value_name = "PART")]
    pub only: Option<Part>,
    /// In a cluster without fs3: a directory that all machines share, for example on NFS, for images and code snapshots
    #[arg(long, value_name = "DIR", conflicts_with = "add")]
    pub shared_dir: Option<PathBuf>,
    /// Add the machines to the existing cluster in DIR. With --only, or with roles of a part that the cluster lacks, add
    /// that part
    #[arg(long, conflicts_with = "port_base")]
    pub add: bool,
    /// Continuously back up the control plane to a directory, preferably on another machine, or to
    /// s3://BUCKET/PREFIX. The backup lags by about a second at most. Restore it with `ff store restore`
    #[arg(long, value_name = "LOCATION", conflicts_with = "add")]
    pub backup: Option<BackupPlace>,
    /// Data directory on each machine
    #[arg(long, default_value = "/var/lib/firefly", value_name = "DIR")]
    pub data: PathBuf,
    #[command(flatten)]
    storage: disks::DiskArgs,
}

/// A role of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum MachineRole {
    /// Maintains the chain tables.
    Manager,
    /// Stores directories and file attributes.
    Meta,
    /// Stores file data.
    Storage,
    /// Schedules jobs.
    Scheduler,
    /// Runs the ranks of jobs.
    Agent,
}

/// A machine argument: `ADDRESS[=ROLES]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Machine {
    address: Host,
    roles: Option<Vec<MachineRole>>,
}

impl FromStr for Machine {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (address, roles) =
            text.split_once('=').map_or((text, None), |(address, roles)| (address, Some(roles)));
        let address: Host = address.parse()?;
        let role = |name: &str| <MachineRole as clap::ValueEnum>::from_str(name.trim(), true);
        let roles = roles.map(|roles| roles.split(',').map(role).collect::<Result<Vec<_>, _>>()).transpose();
        Ok(Self {
            address,
            roles: roles
                .map_err(|error| format!("{error}: expected manager, meta, storage, scheduler or agent"))?,
        })
    }
}

/// The highest first port that leaves space for the others.
const MAX_PORT_BASE: u16 = 65529;

/// Runs `ff init`.
pub fn run(args: &InitArgs, global: &Global) -> Result<()> {
    if args.add {
        return add(args, global);
    }
    let configurations = generate(args)?;
    let InitArgs { dir, .. } = args;
    if dir.join("cluster.toml").exists() || dir.join("secret").exists() {
        bail!("{} already contains a cluster: choose another directory, or pass --add", dir.display());
    }
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    write_private(&dir.join("secret"), &format!("{}\n", ClusterSecret::generate().to_hex()))
        .with_context(|| format!("cannot write {}", dir.join("secret").display()))?;
    write_configurations(dir, &configurations)?;
    let description = describe(&configurations);
    write(&dir.join("cluster.toml"), &toml::to_string_pretty(&description)?)?;
    print_next_steps(
        dir,
        &description,
        &configurations,
        &start_steps(dir, &configurations),
        START,
        global.json,
    );
    Ok(())
}

/// The `cluster.toml` of these machines.
fn describe(configurations: &[(Host, NodeConfig)]) -> ClusterDescription {
    let at = |listen_address: fn(&NodeConfig) -> Option<SocketAddr>| {
        let servers =
            configurations.iter().filter_map(|(_, config)| Some(config.endpoint(listen_address(config)?)));
        servers.collect::<Vec<_>>().join(",")
    };
    ClusterDescription {
        cluster_id: configurations[0].1.cluster_id.clone(),
        manager: at(|config| config.manager.as_ref().map(|m| m.listen)),
        scheduler: at(|config| config.scheduler.as_ref().map(|s| s.listen)),
        shared_dir: configurations[0].1.shared_dir.clone(),
        ..Default::default()
    }
}

/// The commands that follow the first start of these roles.
fn start_steps(dir: &Path, configurations: &[(Host, NodeConfig)]) -> Vec<String> {
    let mut steps = vec![format!("ff --state {} status --wait", dir.display())];
    if configurations.iter().any(|(_, config)| config.members().next().is_some()) {
        steps.insert(0, format!("ff --state {} store add", dir.display()));
    }
    if configurations.iter().any(|(_, config)| config.meta.is_some()) {
        let schedule = "fs snapshot schedule set / --hourly 24 --daily 7";
        steps
            .push(format!("ff --state {} {schedule}    # recommended: see docs/snapshots.md", dir.display()));
    }
    steps
}

/// The commands that start a new machine, and that apply a changed configuration.
const START: &str = "systemctl enable --now firefly@node";
const RESTART: &str =
    "'systemctl enable firefly@node; systemctl restart firefly@node'    # one at a time; jobs continue";

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn write_configurations(dir: &Path, configurations: &[(Host, NodeConfig)]) -> Result<()> {
    configurations
        .iter()
        .try_for_each(|(address, config)| write(&dir.join(format!("{address}.toml")), &config.to_toml()?))
}

/// Prints what was written and the next steps.
fn print_next_steps(
    dir: &Path,
    description: &ClusterDescription,
    configurations: &[(Host, NodeConfig)],
    next_steps: &[String],
    start: &str,
    json: bool,
) {
    if json {
        let machines: Vec<_> = configurations.iter().map(|(address, _)| address.to_string()).collect();
        println!("{}", json!({ "cluster_id": description.cluster_id, "machines": machines }));
        return;
    }
    let dir = dir.display();
    println!("{dir} holds the cluster's secret, cluster.toml, and a configuration for each machine.");
    println!("Install ff on each MACHINE (docs/install.md), then start it as root:\n");
    println!("  ssh MACHINE install -d {CONFIG_DIR}");
    println!("  scp {dir}/secret {dir}/cluster.toml MACHINE:{CONFIG_DIR}/");
    println!("  scp {dir}/MACHINE.toml MACHINE:{CONFIG_DIR}/node.toml");
    if let Some(BackupPlace::Folder(backup)) =
        configurations.iter().find_map(|(_, config)| config.backup.as_ref())
    {
        println!("  ssh MACHINE install -d -m 700 {}    # after mounting its file system", backup.display());
    }
    println!("  ssh MACHINE {start}\n");
    println!("then:\n");
    next_steps.iter().for_each(|line| println!("  {line}"));
}

/// Writes the configurations of machines that join a cluster.
fn add(args: &InitArgs, global: &Global) -> Result<()> {
    let dir = &args.dir;
    let mut description: ClusterDescription = firefly_types::config::load(&dir.join("cluster.toml"))?;
    let mut known = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let path = entry?.path();
        let name = path.file_stem().and_then(|name| name.to_str()).unwrap_or_default();
        if let (Ok(address), Some("toml")) = (name.parse(), path.extension().and_then(|end| end.to_str())) {
            known.push((address, NodeConfig::load(&path)?));
        }
    }
    if let Some(part) = parts::missing(args, &description) {
        let args = InitArgs { only: Some(part), port_base: parts::port_base(&description)?, ..args.clone() };
        let added = generate(&args)?;
        let next_steps = start_steps(dir, &added);
        parts::merge(&mut description, &mut known, added);
        write_configurations(dir, &known)?;
        // Last, so that the command can be repeated after an interruption.
        write(&dir.join("cluster.toml"), &toml::to_string_pretty(&description)?)?;
        print_next_steps(dir, &description, &known, &next_steps, RESTART, global.json);
        return Ok(());
    }
    let added = generate_additional(args, &description, &known)?;
    write_configurations(dir, &added)?;
    let servers = added.iter().filter_map(|(_, config)| config.storage.as_ref());
    let disks = servers.flat_map(|server| server.all_disks());
    let join = disks.map(|(node, _)| format!("ff --state {} fs disk add {node}", dir.display()));
    let mut next_steps: Vec<String> = join.collect();
    if !next_steps.is_empty() {
        next_steps.push(format!("ff --state {} fs rebalance", dir.display()));
    }
    print_next_steps(dir, &description, &added, &next_steps, START, global.json);
    Ok(())
}

/// The configurations of additional machines, with node IDs that no `known` machine has.
fn generate_additional(
    args: &InitArgs,
    description: &ClusterDescription,
    known: &[(Host, NodeConfig)],
) -> Result<Vec<(Host, NodeConfig)>> {
    use MachineRole::{Agent, Storage};
    let usage = |text: String| anyhow::Error::new(Usage(text));
    parts::check_roles(args)?;
    let (manager, scheduler) = (&description.manager, &description.scheduler);
    if args.control.is_some_and(|members| members != 1) || args.replication.is_some() {
        return Err(usage(
            "with --add, --control and --replication only apply to a part that the cluster lacks".into(),
        ));
    }
    let port = parts::port_base(description)?;
    let mut default = parts::default_roles(false, args.only);
    default.retain(|role| Part::of(*role).is_in(description));
    let configs = || known.iter().map(|(_, config)| config);
    let mut server = configs()
        .flat_map(|c| &c.storage)
        .flat_map(|s| s.all_disks())
        .map(|(node, _)| node)
        .max()
        .unwrap_or(FIRST_META_NODE);
    let mut agent = configs().filter_map(|c| Some(c.agent.as_ref()?.node_id)).max().unwrap_or(0);
    let mut added: Vec<(Host, NodeConfig)> = Vec::new();
    for Machine { address, roles } in &args.machines {
        if known.iter().chain(&added).any(|(other, _)| other == address) {
            return Err(usage(format!("{address} is already in the cluster")));
        }
        let roles = roles.as_deref().unwrap_or(&default);
        if !roles.iter().all(|role| [Storage, Agent].contains(role)) {
            return Err(usage(format!(
                "cannot add {address}: --add supports only the storage and agent roles; see \
                 docs/high-availability.md for control plane members"
            )));
        }
        let disks = if roles.contains(&Storage) {
            args.storage.number(address, &args.data, &mut server)
        } else {
            Vec::new()
        };
        agent += u32::from(roles.contains(&Agent));
        let host = address.to_string();
        let plan = MachinePlan {
            cluster_id: &description.cluster_id,
            address: address.listen(port).ip(),
            host: &host,
            port_base: port,
            data_dir: &args.data,
            managers: manager,
            schedulers: scheduler,
            backup: None,
            manager: None,
            meta: None,
            scheduler: None,
            disks: &disks,
            agent: roles.contains(&Agent).then_some((agent, host.as_str())),
        };
        let mut config = plan.config();
        config.shared_dir.clone_from(&description.shared_dir);
        args.storage.set_domains(&mut config, address);
        if let Host::Name(name) = address {
            config.listen_on_name(name);
        }
        added.push((address.clone(), config));
    }
    let servers = added.iter().filter(|(_, config)| config.storage.is_some());
    args.storage.check(&servers.map(|(address, _)| address).collect::<Vec<_>>())?;
    Ok(added)
}

/// Other machines that the configuration of a named machine lists.
const MAX_PEERS: usize = 3;
/// The smallest control plane that keeps running without one machine.
const DEFAULT_MEMBERS: usize = 3;

/// One configuration for each machine.
fn generate(args: &InitArgs) -> Result<Vec<(Host, NodeConfig)>> {
    use MachineRole::{Agent, Manager, Meta, Scheduler, Storage};
    let usage = |text: String| anyhow::Error::new(Usage(text));
    parts::check_roles(args)?;
    // Explicit roles may name members of their own, to which further ones must not be added unasked.
    let has_roles = args.machines.iter().any(|machine| machine.roles.is_some());
    let control =
        args.control.unwrap_or(if has_roles { 1 } else { args.machines.len().min(DEFAULT_MEMBERS) });
    if control > args.machines.len() {
        return Err(usage(format!("--control {control} needs at least {control} machines")));
    }
    let defaults = [false, true].map(|has_control_plane| parts::default_roles(has_control_plane, args.only));
    let machines: Vec<(&Host, &[MachineRole])> = args
        .machines
        .iter()
        .enumerate()
        .map(|(i, machine)| {
            (&machine.address, machine.roles.as_deref().unwrap_or(&defaults[usize::from(i < control)]))
        })
        .collect();
    for (i, (address, _)) in machines.iter().enumerate() {
        if machines[..i].iter().any(|(other, _)| other == address) {
            return Err(usage(format!("{address} is listed twice")));
        }
    }
    let machines_with =
        |role: MachineRole| machines.iter().filter(move |(_, roles)| roles.contains(&role)).map(|(a, _)| *a);
    let has = |part| machines.iter().flat_map(|(_, roles)| *roles).any(|role| Part::of(*role) == part);
    parts::check_shared_dir(args, has(Part::Fs3))?;
    for (role, name) in [(Manager, "manager"), (Meta, "metadata server"), (Scheduler, "scheduler")] {
        match machines_with(role).count() {
            0 if !has(Part::of(role)) => {}
            0 => return Err(usage(format!("no machine runs the {name}: assign it with ADDRESS=ROLES"))),
            // Two members tolerate no outage, but keep the state when a disk is lost.
            1 | 2 | 3 | 5 => {}
            n => {
                return Err(usage(format!(
                    "{n} machines run the {name}: use up to three, or five, because a quorum is a majority"
                )));
            }
        }
    }
    let all = |role: MachineRole, port: u16| {
        machines_with(role).map(|address| address.endpoint(port)).collect::<Vec<_>>().join(",")
    };
    let manager = all(Manager, Role::Manager.port(args.port_base));
    let scheduler = all(Scheduler, Role::Scheduler.port(args.port_base));
    // If the machine has the role: its member ID, unless it is the only one.
    let member = |role: MachineRole, address: &Host| {
        let id = machines_with(role).position(|it| it == address)? as u64 + 1;
        Some((machines_with(role).count() > 1).then_some(id))
    };

    args.storage.check(&machines_with(Storage).collect::<Vec<_>>())?;
    let mut last = FIRST_META_NODE;
    let servers: Vec<_> = machines_with(Storage)
        .map(|address| (address, args.storage.number(address, &args.data, &mut last)))
        .collect();
    let node_ids: Vec<NodeId> =
        servers.iter().flat_map(|(_, disks)| disks).map(|disk| NodeId(disk.node_id)).collect();
    if node_ids.is_empty() && (has(Part::Fs3) || args.replication.is_some() || args.storage.has_disks()) {
        return Err(usage("no machine is a storage server: assign the role with ADDRESS=storage".into()));
    }
    let mut settings = MgmtdSettings::new(node_ids.clone());
    let default = (servers.len() >= DEFAULT_REPLICATION as usize).then_some(DEFAULT_REPLICATION);
    settings.replication = args.replication.or(default);
    // Only a single machine keeps several replicas on its own disks.
    let domains = if servers.len() == 1 { node_ids.len() } else { servers.len() };
    if has(Part::Fs3) && settings.effective_replication() as usize > domains {
        let replicas = settings.effective_replication();
        return Err(usage(format!(
            "{replicas} replicas need as many storage servers, but the cluster has {}: lower --replication or \
             add machines",
            servers.len()
        )));
    }
    settings.check().map_err(|error| usage(error.to_string()))?;

    let cluster_id = ClusterId(rand::random()).to_string();
    let agents = machines.iter().filter(|(_, roles)| roles.contains(&Agent)).count();
    let agents = u32::try_from(agents).unwrap_or(u32::MAX);
    let mut next_agent = 0;
    let configurations = machines.iter().map(|(address, roles)| {
        next_agent += u32::from(roles.contains(&Agent));
        let host = address.to_string();
        let disks = servers.iter().find(|(storage, _)| storage == address).map(|(_, disks)| disks.as_slice());
        let plan = MachinePlan {
            cluster_id: &cluster_id,
            address: address.listen(args.port_base).ip(),
            host: &host,
            port_base: args.port_base,
            data_dir: &args.data,
            managers: &manager,
            schedulers: &scheduler,
            backup: args.backup.as_ref(),
            manager: member(Manager, address).map(|id| (settings.clone(), id)),
            meta: member(Meta, address),
            scheduler: member(Scheduler, address).map(|id| (agents, id)),
            disks: disks.unwrap_or_default(),
            agent: roles.contains(&Agent).then_some((next_agent, host.as_str())),
        };
        let mut config = plan.config();
        config.shared_dir.clone_from(&args.shared_dir);
        args.storage.set_domains(&mut config, address);
        if let Host::Name(name) = address {
            config.listen_on_name(name);
            // The others find the cluster's network by the route to the control plane.
            if roles.contains(&Manager) || roles.contains(&Scheduler) {
                let others = machines.iter().filter(|(other, _)| other != address);
                config.peers = others.take(MAX_PEERS).map(|(other, _)| other.to_string()).collect();
            }
        }
        ((*address).clone(), config)
    });
    Ok(configurations.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: InitArgs,
    }

    pub(super) fn generated(line: &str) -> Result<Vec<(Host, NodeConfig)>, String> {
        let words = ["init", "dir"].into_iter().chain(line.split(' '));
        let line = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        generate(&line.args).map_err(|error| error.to_string())
    }

    #[test]
    fn by_default_up_to_three_machines_have_the_control_plane_and_the_replicas() {
        for (line, members, replicas) in
            [("10.0.0.1", 1, 1), ("10.0.0.1 10.0.0.2", 2, 2), ("10.0.0.1 10.0.0.2 fd00::3 10.0.0.4", 3, 3)]
        {
            let default = generated(line).unwrap();
            for (nth, (_, config)) in default.iter().enumerate() {
                assert!(config.storage.is_some() && config.agent.is_some());
                assert_eq!(config.stores().count(), if nth < members { 3 } else { 0 }, "{line}");
            }
            assert_eq!(default[0].1.manager.as_ref().unwrap().settings.effective_replication(), replicas);
        }
        let explicit = generated("10.0.0.1=manager,meta,scheduler 10.0.0.2=Storage").unwrap();
        assert!(explicit[0].1.storage.is_none() && explicit[1].1.agent.is_none());
    }

    #[test]
    fn host_names_are_written_as_they_are_given() {
        let configs =
            generated("gpu1 gpu2.lab 10.0.0.3 --control 3 --rack r=gpu1 --disks gpu2.lab=/a").unwrap();
        let [first, _, third] = [0, 1, 2].map(|nth| configs[nth].1.to_toml().unwrap());
        for line in [
            r#"listen = "gpu1:7400""#,
            r#"listen = "gpu1:7404""#,
            r#"manager = "gpu1:7400,gpu2.lab:7400,10.0.0.3:7400""#,
            r#"host = "gpu1""#,
            r#"rack = "r""#,
            r#"address = "gpu1""#,
        ] {
            assert!(first.contains(line), "{line}: {first}");
        }
        assert_eq!(configs[0].1.peers, ["gpu2.lab", "10.0.0.3"]);
        assert!(!first.contains("\"0.0.0.0") && !third.contains("peers"));
    }

    #[test]
    fn disks_and_racks_are_assigned_to_their_machines() {
        let line = "10.0.0.1 10.0.0.2 --disks /a,/b --disks 10.0.0.2=/c --rack r1=10.0.0.2 --zone z=10.0.0.1,10.0.0.2";
        let configs = generated(line).unwrap();
        let [first, second] = [0, 1].map(|nth| configs[nth].1.storage.as_ref().unwrap());
        assert!(first.all_disks().eq([(3, Path::new("/a")), (4, Path::new("/b"))]));
        assert!(second.all_disks().eq([(5, Path::new("/c"))]));
        assert_eq!([&first.rack, &second.host, &second.rack, &second.zone], ["", "10.0.0.2", "r1", "z"]);
        assert_eq!(configs[0].1.manager.as_ref().unwrap().settings.storage_nodes, [3, 4, 5].map(NodeId));
        for (line, why) in [
            ("10.0.0.1 --rack r=10.0.0.9", "no storage server"),
            ("10.0.0.1 --rack a=10.0.0.1 --rack b=10.0.0.1", "twice"),
            ("10.0.0.1 --disks /a,/a", "distinct absolute paths"),
            ("10.0.0.1 10.0.0.2 --disks /a,/b --replication 3", "3 replicas need"),
        ] {
            assert!(generated(line).unwrap_err().contains(why), "{line}");
        }
    }

    #[test]
    fn added_machines_get_unused_node_ids() {
        let first = generated("10.0.0.1 10.0.0.2").unwrap();
        let description = ClusterDescription {
            cluster_id: first[0].1.cluster_id.clone(),
            manager: "10.0.0.1:7500".into(),
            scheduler: "10.0.0.1:7501".into(),
            ..Default::default()
        };
        let more = |line: &str| {
            let line = Line::try_parse_from(["init", "--add", "dir"].into_iter().chain(line.split(' ')));
            generate_additional(&line.unwrap().args, &description, &first).map_err(|error| error.to_string())
        };
        let added = more("10.0.0.3 10.0.0.4=agent 10.0.0.5").unwrap();
        let node_ids = |config: &NodeConfig| {
            (config.storage.as_ref().and_then(|s| s.node_id), config.agent.as_ref().map(|a| a.node_id))
        };
        let node_ids: Vec<_> = added.iter().map(|(_, config)| node_ids(config)).collect();
        assert_eq!(node_ids, [(Some(5), Some(3)), (None, Some(4)), (Some(6), Some(5))]);
        assert_eq!(added[0].1.address(), "10.0.0.3:7503");
        assert_eq!(added[0].1.cluster_id, first[0].1.cluster_id);
        for (line, why) in [
            ("10.0.0.2", "already"),
            ("10.0.0.3 10.0.0.3", "already"),
            ("10.0.0.3=meta", "only the storage and agent roles"),
        ] {
            assert!(more(line).unwrap_err().contains(why), "{line}");
        }
    }

    #[test]
    fn three_machines_can_share_the_control_plane() {
        let machines = generated("10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.4 --control 3").unwrap();
        let managers = "10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400";
        for (i, (address, config)) in machines.iter().enumerate() {
            assert_eq!(config.storage.as_ref().unwrap().manager, managers);
            let members: Vec<_> = config.members().map(|m| (m.id, m.listen.to_string())).collect();
            let ports = if i < 3 { vec![7404, 7406, 7405] } else { vec![] };
            let expected: Vec<_> =
                ports.into_iter().map(|port| (i as u64 + 1, format!("{address}:{port}"))).collect();
            assert_eq!(members, expected);
        }
        let meta: Vec<_> = machines.iter().filter_map(|(_, c)| Some(c.meta.as_ref()?.node_id)).collect();
        assert_eq!(meta, [2, 1002, 2002]);
    }

    #[test]
    fn invalid_layouts_are_rejected() {
        for (line, why) in [
            ("10.0.0.256", "IP address"),
            ("node1:7400", "host name"),
            ("cluster", "cannot be named"),
            ("0.0.0.0", "cannot reach"),
            ("10.0.0.1=boss", "boss"),
            ("10.0.0.1 10.0.0.1", "twice"),
            ("10.0.0.1=storage", "no machine runs the manager"),
            ("10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.4 --control 4", "up to three, or five"),
            ("10.0.0.1 10.0.0.2 --control 3", "at least 3 machines"),
            ("10.0.0.1 --replication 2", "as many storage servers"),
            ("10.0.0.1=manager,meta,scheduler", "no machine is a storage server"),
        ] {
            let message = generated(line).unwrap_err();
            assert!(message.contains(why), "{line}: {message}");
        }
    }
}
