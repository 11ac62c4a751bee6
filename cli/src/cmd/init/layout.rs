//! The roles and node IDs that `ff init` gives to machines. [`MachinePlan`] turns them into configurations.

use super::MachineRole::{self, Agent, Manager, Meta, Scheduler, Storage};
use super::{Host, InitArgs, Machine, Part, parts};
use anyhow::{Result, ensure};
use firefly_context::{ClusterDescription, Usage};
use firefly_node::{DiskSection, MachinePlan, NodeConfig};
use firefly_registry::layout::{FIRST_META_NODE, Role};
use firefly_types::NodeId;
use fs3_mgmtd::{DEFAULT_REPLICATION, MgmtdSettings};

/// Other machines that the configuration of a named machine lists.
const MAX_PEERS: usize = 3;
/// The smallest control plane that keeps running without one machine.
const DEFAULT_MEMBERS: usize = 3;

/// One machine's roles and IDs.
struct Assignment<'a> {
    host: &'a Host,
    roles: Vec<MachineRole>,
    disks: Vec<DiskSection>,
    agent: Option<u32>,
}

/// The machines in the arguments.
struct Layout<'a> {
    args: &'a InitArgs,
    machines: Vec<Assignment<'a>>,
}

impl<'a> Layout<'a> {
    /// `default_roles` gets the position of a machine that lists no roles. The node IDs follow those of `known`.
    fn new(
        args: &'a InitArgs,
        known: &[(Host, NodeConfig)],
        default_roles: impl Fn(usize) -> Vec<MachineRole>,
    ) -> Result<Self> {
        parts::check_roles(args)?;
        let disks =
            known.iter().flat_map(|(_, config)| &config.storage).flat_map(|server| server.all_disks());
        let mut last_disk = disks.map(|(node, _)| node).max().unwrap_or(FIRST_META_NODE);
        let agents = known.iter().flat_map(|(_, config)| &config.agent);
        let mut last_agent = agents.map(|agent| agent.node_id).max().unwrap_or(0);
        let mut machines: Vec<Assignment> = Vec::new();
        for (nth, Machine { address: host, roles }) in args.machines.iter().enumerate() {
            ensure!(
                known.iter().all(|(other, _)| other != host),
                Usage(format!("{host} is already in the cluster"))
            );
            ensure!(
                machines.iter().all(|other| other.host != host),
                Usage(format!("{host} is listed twice"))
            );
            let roles = roles.clone().unwrap_or_else(|| default_roles(nth));
            let disks =
                roles.contains(&Storage).then(|| args.storage.number(host, &args.data, &mut last_disk));
            last_agent += u32::from(roles.contains(&Agent));
            let agent = roles.contains(&Agent).then_some(last_agent);
            machines.push(Assignment { host, roles, disks: disks.unwrap_or_default(), agent });
        }
        let layout = Self { args, machines };
        args.storage.check(&layout.hosts(Storage))?;
        Ok(layout)
    }

    fn hosts(&self, role: MachineRole) -> Vec<&'a Host> {
        self.machines
            .iter()
            .filter(|machine| machine.roles.contains(&role))
            .map(|machine| machine.host)
            .collect()
    }

    fn has(&self, part: Part) -> bool {
        self.machines.iter().flat_map(|machine| &machine.roles).any(|role| Part::of(*role) == part)
    }

    /// The settings of a new file system on these machines.
    fn manager_settings(&self) -> Result<MgmtdSettings> {
        let (args, has_fs3, servers) = (self.args, self.has(Part::Fs3), self.hosts(Storage).len());
        ensure!(
            servers > 0 || !(has_fs3 || args.replication.is_some() || args.storage.has_disks()),
            Usage("no machine is a storage server: assign the role with ADDRESS=storage".into())
        );
        let disks = self.machines.iter().flat_map(|machine| &machine.disks);
        let mut settings = MgmtdSettings::new(disks.map(|disk| NodeId(disk.node_id)).collect());
        settings.replication =
            args.replication.or((servers >= DEFAULT_REPLICATION as usize).then_some(DEFAULT_REPLICATION));
        // Only a single machine keeps several replicas on its own disks.
        let domains = if servers == 1 { settings.storage_nodes.len() } else { servers };
        let replicas = settings.effective_replication();
        ensure!(
            !has_fs3 || replicas as usize <= domains,
            Usage(format!(
                "{replicas} replicas need as many storage servers, but the cluster has {servers}: lower --replication or \
                 add machines"
            ))
        );
        settings.check().map_err(|error| Usage(error.to_string()))?;
        Ok(settings)
    }

    /// A machine's configuration. `settings` are for its manager.
    fn configure(
        &self,
        machine: &Assignment,
        cluster: &ClusterDescription,
        settings: Option<&MgmtdSettings>,
    ) -> Result<(Host, NodeConfig)> {
        let (args, host) = (self.args, machine.host);
        // If the machine has the role: its member ID, unless it is the only one.
        let member = |role: MachineRole| {
            let hosts = self.hosts(role);
            let id = hosts.iter().position(|other| *other == host)? as u64 + 1;
            Some((hosts.len() > 1).then_some(id))
        };
        let plan = MachinePlan {
            cluster,
            address: &host.0,
            host: &host.0,
            port_base: args.port_base,
            data_dir: &args.data,
            backup: args.backup.as_ref(),
            manager: settings.cloned().zip(member(Manager)),
            meta: member(Meta),
            scheduler: member(Scheduler).map(|id| (self.hosts(Agent).len() as u32, id)),
            disks: &machine.disks,
            agent: machine.agent,
        };
        let mut config = plan.config()?;
        args.storage.set_domains(&mut config, host);
        // The others find the cluster's network by the route to the control plane.
        if host.is_name() && (config.manager.is_some() || config.scheduler.is_some()) {
            let others = self.machines.iter().filter(|other| other.host != host);
            config.peers = others.take(MAX_PEERS).map(|other| other.host.to_string()).collect();
        }
        Ok((host.clone(), config))
    }
}

/// The configurations of a new cluster, or of a part that `cluster` lacks. Records their servers in `cluster`.
pub(super) fn generate(args: &InitArgs, cluster: &mut ClusterDescription) -> Result<Vec<(Host, NodeConfig)>> {
    // Explicit roles may name members of their own, to which further ones must not be added unasked.
    let has_roles = args.machines.iter().any(|machine| machine.roles.is_some());
    let control =
        args.control.unwrap_or(if has_roles { 1 } else { args.machines.len().min(DEFAULT_MEMBERS) });
    ensure!(
        control <= args.machines.len(),
        Usage(format!("--control {control} needs at least {control} machines"))
    );
    let layout = Layout::new(args, &[], |nth| parts::default_roles(nth < control, args.only))?;
    parts::check_shared_dir(args, layout.has(Part::Fs3))?;
    for (role, name) in [(Manager, "manager"), (Meta, "metadata server"), (Scheduler, "scheduler")] {
        let problem = match layout.hosts(role).len() {
            0 if layout.has(Part::of(role)) => {
                format!("no machine runs the {name}: assign it with ADDRESS=ROLES")
            }
            // Two members tolerate no outage, but keep the state when a disk is lost.
            0..=3 | 5 => continue,
            n => format!(
                "{n} machines run the {name}: use up to three, or five, because a quorum is a majority"
            ),
        };
        return Err(Usage(problem).into());
    }
    let servers = |role: MachineRole, port: Role| {
        Vec::from_iter(layout.hosts(role).iter().map(|host| host.endpoint(port.port(args.port_base))))
            .join(",")
    };
    if layout.has(Part::Fs3) {
        cluster.manager = servers(Manager, Role::Manager);
    }
    if layout.has(Part::Scheduler) {
        cluster.scheduler = servers(Scheduler, Role::Scheduler);
    }
    let settings = layout.manager_settings()?;
    layout.machines.iter().map(|machine| layout.configure(machine, cluster, Some(&settings))).collect()
}

/// The configurations of further storage servers and compute nodes for a cluster of the `known` machines.
pub(super) fn generate_additional(
    args: &InitArgs,
    cluster: &ClusterDescription,
    known: &[(Host, NodeConfig)],
) -> Result<Vec<(Host, NodeConfig)>> {
    ensure!(
        args.control.is_none_or(|members| members == 1) && args.replication.is_none(),
        Usage("with --add, --control and --replication only apply to a part that the cluster lacks".into())
    );
    let mut roles = parts::default_roles(false, args.only);
    roles.retain(|role| Part::of(*role).is_in(cluster));
    let layout = Layout::new(args, known, |_| roles.clone())?;
    if let Some(host) = [Manager, Meta, Scheduler].map(|role| layout.hosts(role)).concat().first() {
        let next = "see docs/high-availability.md for control plane members";
        return Err(Usage(format!(
            "cannot add {host}: --add supports only the storage and agent roles; {next}"
        ))
        .into());
    }
    layout.machines.iter().map(|machine| layout.configure(machine, cluster, None)).collect()
}
