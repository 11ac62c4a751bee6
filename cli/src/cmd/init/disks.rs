//! The disks, racks and zones in the arguments of `ff init`.

use anyhow::Result;
use firefly_context::Usage;
use firefly_local::META_NODES_APART;
use firefly_node::{DiskSection, NodeConfig};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// The storage hardware of the machines.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct DiskArgs {
    /// Mount points of the disks of every storage server, separated by commas. With `ADDRESS=`, of that machine only. May
    /// be repeated [default: one disk, `storage` in the data directory]
    #[arg(long, value_name = "[ADDRESS=]DIRS", value_parser = parse_disks)]
    disks: Vec<(Option<IpAddr>, Vec<PathBuf>)>,
    /// A rack and its machines: `r1=10.0.0.1,10.0.0.2`. Replicas avoid sharing a rack. May be repeated
    #[arg(long, value_name = "NAME=ADDRESSES", value_parser = parse_domain)]
    rack: Vec<(String, Vec<IpAddr>)>,
    /// A zone and its machines, as for --rack. A zone is a group of racks that can fail together
    #[arg(long, value_name = "NAME=ADDRESSES", value_parser = parse_domain)]
    zone: Vec<(String, Vec<IpAddr>)>,
}

fn parse_address(text: &str) -> Result<IpAddr, String> {
    text.trim().parse().map_err(|_| format!("invalid IP address {text:?}"))
}

fn parse_disks(text: &str) -> Result<(Option<IpAddr>, Vec<PathBuf>), String> {
    let (address, dirs) = match text.split_once('=').filter(|_| !text.starts_with('/')) {
        Some((address, dirs)) => (Some(parse_address(address)?), dirs),
        None => (None, text),
    };
    let dirs: Vec<PathBuf> = dirs.split(',').map(|dir| dir.trim().into()).collect();
    match dirs.iter().enumerate().find(|(nth, dir)| !dir.is_absolute() || dirs[..*nth].contains(dir)) {
        Some((_, dir)) => {
            Err(format!("invalid disk {:?}: list distinct absolute paths", dir.display().to_string()))
        }
        None => Ok((address, dirs)),
    }
}

fn parse_domain(text: &str) -> Result<(String, Vec<IpAddr>), String> {
    let (name, addresses) =
        text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=ADDRESS,ADDRESS")?;
    Ok((name.to_owned(), addresses.split(',').map(parse_address).collect::<Result<_, _>>()?))
}

impl DiskArgs {
    /// Refuses arguments about other machines than `servers`, and arguments that contradict each other.
    pub(super) fn check(&self, servers: &[IpAddr]) -> Result<()> {
        let members = |domains: &[(String, Vec<IpAddr>)]| {
            domains.iter().flat_map(|(_, all)| all).copied().map(Some).collect()
        };
        let disks: Vec<Option<IpAddr>> = self.disks.iter().map(|(address, _)| *address).collect();
        for (flag, named) in
            [("--disks", disks), ("--rack", members(&self.rack)), ("--zone", members(&self.zone))]
        {
            for (nth, address) in named.iter().enumerate() {
                let problem = match address {
                    Some(address) if !servers.contains(address) => {
                        format!("names {address}, which is no storage server here")
                    }
                    Some(address) if named[..nth].contains(&Some(*address)) => {
                        format!("names {address} twice")
                    }
                    None if named[..nth].contains(&None) => {
                        "is given twice: separate the disks by commas".to_owned()
                    }
                    _ => continue,
                };
                return Err(Usage(format!("{flag} {problem}")).into());
            }
        }
        Ok(())
    }

    /// The machine's disks. They get the next node IDs after `last`, which is advanced.
    pub(super) fn number(&self, machine: IpAddr, data: &Path, last: &mut u32) -> Vec<DiskSection> {
        let listed = |wanted: Option<IpAddr>| self.disks.iter().find(|(address, _)| *address == wanted);
        let dirs = listed(Some(machine))
            .or(listed(None))
            .map_or(vec![data.join("storage")], |(_, dirs)| dirs.clone());
        let disk = |data_dir| {
            // Every member of the metadata server's group has an ID of its own.
            *last += if (*last + 1) % META_NODES_APART == super::META_NODE { 2 } else { 1 };
            DiskSection { node_id: *last, data_dir }
        };
        dirs.into_iter().map(disk).collect()
    }

    /// Adds a storage server with these disks to a machine's configuration.
    pub(super) fn add_server(
        &self,
        config: NodeConfig,
        disks: &[DiskSection],
        listen: SocketAddr,
        manager: &str,
    ) -> NodeConfig {
        let mut config = config.with_storage(&disks[0].data_dir, disks[0].node_id, listen, manager);
        let section = config.storage.as_mut().expect("just added");
        if !self.disks.is_empty() {
            (section.node_id, section.data_dir, section.disks) = (None, None, disks.to_vec());
        }
        let name = |domains: &[(String, Vec<IpAddr>)]| {
            domains
                .iter()
                .find(|(_, all)| all.contains(&listen.ip()))
                .map(|(name, _)| name.clone())
                .unwrap_or_default()
        };
        (section.host, section.rack, section.zone) =
            (listen.ip().to_string(), name(&self.rack), name(&self.zone));
        config
    }
}
