//! The disks, racks and zones in the arguments of `ff init`.

use super::Host;
use anyhow::Result;
use firefly_context::Usage;
use firefly_node::{DiskSection, NodeConfig};
use firefly_registry::layout::next_disk_node;
use std::path::{Path, PathBuf};

/// The storage hardware of the machines.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct DiskArgs {
    /// Mount points of the disks of every storage server, separated by commas. With `ADDRESS=`, of that machine only. May
    /// be repeated [default: one disk, `storage` in the data directory]
    #[arg(long, value_name = "[ADDRESS=]DIRS", value_parser = parse_disks)]
    disks: Vec<(Option<Host>, Vec<PathBuf>)>,
    /// A rack and its machines: `r1=10.0.0.1,10.0.0.2`. Replicas avoid sharing a rack. May be repeated
    #[arg(long, value_name = "NAME=ADDRESSES", value_parser = parse_domain)]
    rack: Vec<(String, Vec<Host>)>,
    /// A zone and its machines, as for --rack. A zone is a group of racks that can fail together
    #[arg(long, value_name = "NAME=ADDRESSES", value_parser = parse_domain)]
    zone: Vec<(String, Vec<Host>)>,
}

fn parse_disks(text: &str) -> Result<(Option<Host>, Vec<PathBuf>), String> {
    let (address, dirs) = match text.split_once('=').filter(|_| !text.starts_with('/')) {
        Some((address, dirs)) => (Some(address.parse()?), dirs),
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

fn parse_domain(text: &str) -> Result<(String, Vec<Host>), String> {
    let (name, addresses) =
        text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=ADDRESS,ADDRESS")?;
    Ok((name.to_owned(), addresses.split(',').map(str::parse).collect::<Result<_, _>>()?))
}

impl DiskArgs {
    pub(super) fn has_disks(&self) -> bool {
        !self.disks.is_empty()
    }

    /// Refuses arguments about other machines than `servers`, and arguments that contradict each other.
    pub(super) fn check(&self, servers: &[&Host]) -> Result<()> {
        let members = |domains: &[(String, Vec<Host>)]| {
            domains.iter().flat_map(|(_, all)| all).cloned().map(Some).collect()
        };
        let disks: Vec<Option<Host>> = self.disks.iter().map(|(address, _)| address.clone()).collect();
        for (flag, named) in
            [("--disks", disks), ("--rack", members(&self.rack)), ("--zone", members(&self.zone))]
        {
            for (nth, address) in named.iter().enumerate() {
                let problem = match address {
                    Some(address) if !servers.contains(&address) => {
                        format!("names {address}, which is no storage server here")
                    }
                    Some(address) if named[..nth].contains(&Some(address.clone())) => {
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
    pub(super) fn number(&self, machine: &Host, data: &Path, last: &mut u32) -> Vec<DiskSection> {
        let listed =
            |wanted: Option<&Host>| self.disks.iter().find(|(address, _)| address.as_ref() == wanted);
        let dirs = listed(Some(machine))
            .or(listed(None))
            .map_or(vec![data.join("storage")], |(_, dirs)| dirs.clone());
        let disk = |data_dir| {
            *last = next_disk_node(*last);
            DiskSection { node_id: *last, data_dir }
        };
        dirs.into_iter().map(disk).collect()
    }

    /// Sets the rack and zone of the machine's storage server, if it has one.
    pub(super) fn set_domains(&self, config: &mut NodeConfig, machine: &Host) {
        let Some(section) = &mut config.storage else { return };
        let name = |domains: &[(String, Vec<Host>)]| {
            domains
                .iter()
                .find(|(_, all)| all.contains(machine))
                .map(|(name, _)| name.clone())
                .unwrap_or_default()
        };
        (section.rack, section.zone) = (name(&self.rack), name(&self.zone));
    }
}
