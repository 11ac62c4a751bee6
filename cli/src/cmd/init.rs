//! `ff init`: configuration files for a multi-machine cluster.

mod disks;
mod host;
mod layout;
mod parts;

pub use host::Host;
pub use parts::Part;

use anyhow::{Context as _, Result, bail};
use firefly_context::{ClusterDescription, Global};
use firefly_local::{DEFAULT_PORT_BASE, write_private};
use firefly_node::{CONFIG_DIR, NodeConfig};
use firefly_store::BackupPlace;
use firefly_types::{ClusterId, ClusterSecret};
use layout::{generate, generate_additional};
use serde_json::json;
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
    let dir = &args.dir;
    let (cluster_file, secret_file) = (dir.join("cluster.toml"), dir.join("secret"));
    if args.add {
        return add(args, &cluster_file, global);
    }
    let mut cluster = ClusterDescription {
        cluster_id: ClusterId(rand::random()).to_string(),
        shared_dir: args.shared_dir.clone(),
        ..Default::default()
    };
    let configurations = generate(args, &mut cluster)?;
    if cluster_file.exists() || secret_file.exists() {
        bail!("{} already contains a cluster: choose another directory, or pass --add", dir.display());
    }
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    write_private(&secret_file, &format!("{}\n", ClusterSecret::generate().to_hex()))
        .with_context(|| format!("cannot write {}", secret_file.display()))?;
    write_configurations(dir, &configurations)?;
    write(&cluster_file, &toml::to_string_pretty(&cluster)?)?;
    print_next_steps(dir, &cluster, &configurations, &start_steps(&configurations), START, global.json);
    Ok(())
}

/// The `ff` commands that follow the first start of these roles.
fn start_steps(configurations: &[(Host, NodeConfig)]) -> Vec<String> {
    let has = |role: fn(&NodeConfig) -> bool| configurations.iter().any(|(_, config)| role(config));
    let schedule = "fs snapshot schedule set / --hourly 24 --daily 7    # recommended: see docs/snapshots.md";
    let steps = [
        has(|config| config.members().next().is_some()).then_some("store add"),
        Some("status --wait"),
        has(|config| config.meta.is_some()).then_some(schedule),
    ];
    steps.into_iter().flatten().map(str::to_owned).collect()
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
    next_steps.iter().for_each(|step| println!("  ff --state {dir} {step}"));
}

/// Writes the configurations of machines that join a cluster.
fn add(args: &InitArgs, cluster_file: &Path, global: &Global) -> Result<()> {
    let dir = &args.dir;
    let mut description: ClusterDescription = firefly_context::input::configuration(cluster_file)?;
    let mut known = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let path = entry?.path();
        let name = path.file_stem().and_then(|name| name.to_str()).unwrap_or_default();
        if let (Ok(address), Some("toml")) = (name.parse(), path.extension().and_then(|end| end.to_str())) {
            known.push((address, NodeConfig::load(&path)?));
        }
    }
    let missing = parts::missing(args, &description);
    let args =
        &InitArgs { only: missing.or(args.only), port_base: parts::port_base(&description)?, ..args.clone() };
    if missing.is_some() {
        let added = generate(args, &mut description)?;
        let next_steps = start_steps(&added);
        parts::merge(&description, &mut known, added);
        write_configurations(dir, &known)?;
        // Last, so that the command can be repeated after an interruption.
        write(cluster_file, &toml::to_string_pretty(&description)?)?;
        print_next_steps(dir, &description, &known, &next_steps, RESTART, global.json);
        return Ok(());
    }
    let added = generate_additional(args, &description, &known)?;
    write_configurations(dir, &added)?;
    let disks = added.iter().flat_map(|(_, config)| &config.storage).flat_map(|server| server.all_disks());
    let mut next_steps: Vec<String> = disks.map(|(node, _)| format!("fs disk add {node}")).collect();
    if !next_steps.is_empty() {
        next_steps.push("fs rebalance".into());
    }
    print_next_steps(dir, &description, &added, &next_steps, START, global.json);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;
    use firefly_types::NodeId;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: InitArgs,
    }

    pub(super) fn generated_in(
        cluster: &mut ClusterDescription,
        line: &str,
    ) -> Result<Vec<(Host, NodeConfig)>, String> {
        let words = ["init", "dir"].into_iter().chain(line.split(' '));
        let line = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        generate(&line.args, cluster).map_err(|error| error.to_string())
    }

    pub(super) fn generated(line: &str) -> Result<Vec<(Host, NodeConfig)>, String> {
        generated_in(&mut ClusterDescription::default(), line)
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
        let mut cluster = ClusterDescription { cluster_id: "7".into(), ..Default::default() };
        let first = generated_in(&mut cluster, "10.0.0.1 10.0.0.2 --port-base 7500").unwrap();
        cluster.net.tls = true;
        let more = |line: &str| {
            let line = Line::try_parse_from(["init", "--add", "dir"].into_iter().chain(line.split(' ')));
            let args = InitArgs { port_base: parts::port_base(&cluster).unwrap(), ..line.unwrap().args };
            generate_additional(&args, &cluster, &first).map_err(|error| error.to_string())
        };
        let added = more("10.0.0.3 10.0.0.4=agent 10.0.0.5").unwrap();
        let node_ids = |config: &NodeConfig| {
            (config.storage.as_ref().and_then(|s| s.node_id), config.agent.as_ref().map(|a| a.node_id))
        };
        let node_ids: Vec<_> = added.iter().map(|(_, config)| node_ids(config)).collect();
        assert_eq!(node_ids, [(Some(5), Some(3)), (None, Some(4)), (Some(6), Some(5))]);
        assert_eq!(added[0].1.address(), "10.0.0.3:7503");
        assert_eq!(added[0].1.cluster_id, "7");
        assert!(added.iter().all(|(_, config)| config.net.tls));
        for (line, why) in [
            ("10.0.0.2", "already"),
            ("10.0.0.3 10.0.0.3", "twice"),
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
