//! Clusters with only the scheduler or only fs3, and the later addition of the other part.

use super::MachineRole::{self, Agent, Manager, Meta, Scheduler, Storage};
use super::{Host, InitArgs};
use anyhow::{Context as _, Result};
use firefly_context::{ClusterDescription, Usage};
use firefly_node::NodeConfig;

/// A part of Firefly that works without the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// The scheduler and its agents
    Scheduler,
    /// The file system: manager, metadata server and storage servers
    Fs3,
}

impl Part {
    pub(super) fn of(role: MachineRole) -> Self {
        match role {
            Scheduler | Agent => Self::Scheduler,
            Manager | Meta | Storage => Self::Fs3,
        }
    }

    pub(super) fn is_in(self, cluster: &ClusterDescription) -> bool {
        match self {
            Self::Scheduler => cluster.has_scheduler(),
            Self::Fs3 => cluster.has_manager(),
        }
    }
}

/// The roles of a machine for which none are listed.
pub(super) fn default_roles(has_control_plane: bool, only: Option<Part>) -> Vec<MachineRole> {
    let roles: &[_] =
        if has_control_plane { &[Manager, Meta, Scheduler, Storage, Agent] } else { &[Storage, Agent] };
    roles.iter().copied().filter(|role| only.is_none_or(|part| Part::of(*role) == part)).collect()
}

/// Whether the arguments list a role of this part.
fn lists(args: &InitArgs, part: Part) -> bool {
    args.machines
        .iter()
        .flat_map(|machine| machine.roles.iter().flatten())
        .any(|role| Part::of(*role) == part)
}

/// Refuses roles that contradict `--only`.
pub(super) fn check_roles(args: &InitArgs) -> Result<()> {
    let other = args.only.map(|part| if part == Part::Fs3 { Part::Scheduler } else { Part::Fs3 });
    if other.is_some_and(|other| lists(args, other)) {
        return Err(Usage("a machine has a role that --only excludes: remove one of them".into()).into());
    }
    Ok(())
}

/// Refuses a shared directory that the cluster would not use, or could not trust.
pub(super) fn check_shared_dir(args: &InitArgs, has_fs3: bool) -> Result<()> {
    let Some(dir) = &args.shared_dir else { return Ok(()) };
    if has_fs3 {
        let why = "--shared-dir is for a cluster without fs3: add --only scheduler, or omit it";
        return Err(Usage(why.into()).into());
    }
    // This machine need not be part of the cluster. The nodes check the directory whenever they use it.
    if dir.is_relative() || dir.exists() {
        scheduler_job::store::check_shared_dir(dir).map_err(Usage)?;
    }
    Ok(())
}

/// The part that `ff init --add` is asked to add to the cluster.
pub(super) fn missing(args: &InitArgs, cluster: &ClusterDescription) -> Option<Part> {
    let is_wanted = |part: Part| args.only == Some(part) || lists(args, part);
    [Part::Scheduler, Part::Fs3].into_iter().find(|part| !part.is_in(cluster) && is_wanted(*part))
}

/// The first port of the cluster's machines.
pub(super) fn port_base(cluster: &ClusterDescription) -> Result<u16> {
    let (servers, offset) =
        if cluster.has_manager() { (&cluster.manager, 0) } else { (&cluster.scheduler, 1) };
    let port = servers.split(',').next().and_then(|first| first.rsplit(':').next()?.parse::<u16>().ok());
    let base = port.and_then(|port| port.checked_sub(offset)).filter(|base| *base <= super::MAX_PORT_BASE);
    base.context("invalid server address in cluster.toml")
}

/// Merges `added`, the machines of the part that `cluster` has just gained, into its other `machines`. A repeat with
/// the same arguments gives the same result.
pub(super) fn merge(
    cluster: &ClusterDescription,
    machines: &mut Vec<(Host, NodeConfig)>,
    added: Vec<(Host, NodeConfig)>,
) {
    // These settings must be the same on every machine.
    let example = machines.iter().map(|(_, config)| config).max_by_key(|config| config.backup.is_some());
    let example = example.cloned().unwrap_or_default();
    for (host, new) in added {
        let at = machines.iter().position(|(known, _)| *known == host).unwrap_or(machines.len());
        if at == machines.len() {
            machines.push((host.clone(), new.clone()));
            machines[at].1.net.tls |= example.net.tls;
        }
        let config = &mut machines[at].1;
        if config.backup.is_none() && (new.manager.is_some() || new.meta.is_some() || new.scheduler.is_some())
        {
            config.backup.clone_from(&example.backup);
            config.backup_credentials_file.clone_from(&example.backup_credentials_file);
        }
        config.manager = new.manager.or(config.manager.take());
        config.meta = new.meta.or(config.meta.take());
        config.storage = new.storage.or(config.storage.take());
        config.scheduler = new.scheduler.or(config.scheduler.take());
        config.agent = new.agent.or(config.agent.take());
        if config.peers.is_empty() {
            config.peers = new.peers;
        }
        if host.is_name() {
            config.listen_on_name(&host.0);
        }
    }
    for scheduler in machines.iter_mut().filter_map(|(_, config)| config.scheduler.as_mut()) {
        scheduler.manager = Some(cluster.manager.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{generated, generated_in};
    use super::*;

    #[test]
    fn either_part_is_written_alone() {
        for line in ["10.0.0.1 10.0.0.2 --only scheduler", "10.0.0.1=scheduler,agent 10.0.0.2=agent"] {
            let mut cluster = ClusterDescription::default();
            let machines = generated_in(&mut cluster, line).unwrap();
            assert!(cluster.has_scheduler() && !cluster.has_manager(), "{line}");
            assert!(machines.iter().all(|(_, config)| config.storage.is_none() && config.agent.is_some()));
            assert_eq!(machines[0].1.scheduler.as_ref().unwrap().manager, None);
        }
        for line in ["10.0.0.1 10.0.0.2 --only fs3", "10.0.0.1=manager,meta,storage 10.0.0.2=storage"] {
            let mut cluster = ClusterDescription::default();
            generated_in(&mut cluster, line).unwrap();
            assert!(cluster.has_file_system() && !cluster.has_scheduler(), "{line}");
        }
        for (line, why) in [
            ("10.0.0.1=manager,meta,storage,agent", "no machine runs the scheduler"),
            ("10.0.0.1=scheduler,manager", "no machine runs the metadata server"),
            ("10.0.0.1=scheduler --only fs3", "--only excludes"),
            ("10.0.0.1 --shared-dir /nfs", "without fs3"),
            ("10.0.0.1 --only scheduler --shared-dir nfs", "relative"),
            ("10.0.0.1 --only scheduler --replication 2", "no machine is a storage server"),
        ] {
            assert!(generated(line).unwrap_err().contains(why), "{line}");
        }
    }

    #[test]
    fn the_two_parts_add_up_to_a_whole_cluster() {
        let layout = "gpu1 gpu2 gpu3 gpu4 --control 3 --port-base 7500 --backup /backup";
        for [first, second] in [["scheduler", "fs3"], ["fs3", "scheduler"]] {
            let mut cluster = ClusterDescription { cluster_id: "7".into(), ..Default::default() };
            let mut machines = generated_in(&mut cluster, &format!("{layout} --only {first}")).unwrap();
            assert_eq!(port_base(&cluster).unwrap(), 7500);
            let added = generated_in(&mut cluster, &format!("{layout} --only {second}")).unwrap();
            merge(&cluster, &mut machines, added);
            assert!(cluster.has_file_system() && cluster.has_scheduler());
            for ((_, merged), (_, mut whole)) in machines.iter().zip(generated(layout).unwrap()) {
                whole.cluster_id.clone_from(&cluster.cluster_id);
                assert_eq!(merged.to_toml().unwrap(), whole.to_toml().unwrap());
            }
        }
    }
}
