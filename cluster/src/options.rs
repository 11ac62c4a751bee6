//! The options that describe this machine, and their defaults.

use crate::journal::Journal;
use anyhow::{Context as _, Result, bail};
use firefly_proto::cluster::{Candidate, Parts};
use firefly_types::interfaces::{self, InterfaceAddress};
use std::net::IpAddr;
use std::path::PathBuf;

pub(crate) const DEFAULT_MOUNT_POINT: &str = "/mnt/fs3";

/// Bridges for containers and virtual machines, which have the same address on every machine.
const LOCAL_BRIDGES: [&str; 6] = ["docker", "br-", "virbr", "lxcbr", "cni", "podman"];

/// The options of `create` and `join`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct MachineArgs {
    /// Mount points of this machine's disks for file data, separated by commas. They are never formatted [default:
    /// /var/lib/firefly/storage]
    #[arg(long, value_name = "DIRS", value_delimiter = ',')]
    pub(crate) disks: Vec<PathBuf>,
    /// IP address at which the other machines reach this one [default: detected]
    #[arg(long, value_name = "IP")]
    pub(crate) address: Option<IpAddr>,
    /// Name of this machine in the cluster [default: its host name]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Check the machine and print the steps, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// A part that can be adopted alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Part {
    /// The scheduler and its agents
    Scheduler,
    /// The file system
    Fs3,
}

/// `only` that part, or both.
pub(crate) fn parts(only: Option<Part>) -> Parts {
    Parts { scheduler: only != Some(Part::Fs3), file_system: only != Some(Part::Scheduler) }
}

impl MachineArgs {
    /// This machine, without its disks.
    pub(crate) fn candidate(
        &self,
        journal: &Journal,
        detect_address: impl FnOnce() -> Result<IpAddr>,
    ) -> Result<Candidate> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => {
                let host =
                    firefly_types::procfs::host_name().context("cannot read the host name: pass --name")?;
                host.split('.').next().unwrap_or_default().to_owned()
            }
        };
        firefly_registry::check_name(&name).map_err(|error| anyhow::anyhow!(error.message))?;
        let address = self.address.map_or_else(detect_address, Ok)?;
        if !interfaces::addresses()?.iter().any(|own| own.ip == address) {
            bail!(
                "this machine does not have the address {address}: pass one that `ip address` shows to --address"
            );
        }
        let (identity, claim) = (journal.identity.clone(), journal.claim());
        Ok(Candidate { name, identity, claim, address: address.to_string(), ..Candidate::default() })
    }
}

/// The address of the first machine, which has no peer to route to yet.
pub(crate) fn detect_address() -> Result<IpAddr> {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    choose_address(interfaces::addresses().context("cannot list this machine's addresses")?, &routes)
}

/// `routes` is the kernel's IPv4 routing table.
fn choose_address(mut addresses: Vec<InterfaceAddress>, routes: &str) -> Result<IpAddr> {
    let is_bridge =
        |address: &InterfaceAddress| LOCAL_BRIDGES.iter().any(|name| address.interface.starts_with(name));
    addresses.retain(|address| {
        address.is_up && !address.is_transient && !address.ip.is_loopback() && !is_bridge(address)
    });
    if addresses.iter().any(|address| address.ip.is_ipv4()) {
        addresses.retain(|address| address.ip.is_ipv4());
    }
    let default_route = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [interface, "00000000", _, _, _, _, metric, "00000000", ..] => {
            Some((metric.parse::<u32>().ok()?, interface.to_owned()))
        }
        _ => None,
    };
    let interface = routes.lines().filter_map(default_route).min().map(|(_, interface)| interface);
    let routed = addresses.iter().find(|address| Some(&address.interface) == interface.as_ref());
    let all = || {
        addresses.iter().map(|own| format!("{} ({})", own.ip, own.interface)).collect::<Vec<_>>().join(", ")
    };
    match (&addresses[..], routed) {
        ([], _) => {
            bail!("this machine has no network address: connect it, or use `ff up` for a local cluster")
        }
        ([only], _) => Ok(only.ip),
        (_, Some(routed)) => {
            eprintln!(
                "ff: using the address {} of the default route; --address chooses among {}",
                routed.ip,
                all()
            );
            Ok(routed.ip)
        }
        (_, None) => bail!("this machine has several addresses: choose among {} with --address", all()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_is_the_only_one_or_that_of_the_default_route() {
        let choose = |addresses: &[(&str, &str)], routes: &str| {
            let address = |(interface, ip): &(&str, &str)| InterfaceAddress {
                interface: (*interface).into(),
                ip: ip.parse().unwrap(),
                prefix: 24,
                is_up: true,
                is_transient: false,
            };
            choose_address(addresses.iter().map(address).collect(), routes).ok().map(|ip| ip.to_string())
        };
        let all = [
            ("lo", "127.0.0.1"),
            ("docker0", "172.17.0.1"),
            ("eth0", "fd00::1"),
            ("eth0", "10.0.0.1"),
            ("ib0", "10.1.0.1"),
        ];
        assert_eq!(choose(&all[..2], ""), None);
        assert_eq!(choose(&all[..3], "").unwrap(), "fd00::1");
        assert_eq!(choose(&all[..4], "").unwrap(), "10.0.0.1");
        assert_eq!(choose(&all, ""), None);
        let routes =
            "eth0 00000000 0100000A 0003 0 0 600 00000000 0\nib0 00000000 0100010A 0003 0 0 100 00000000 0\n";
        assert_eq!(choose(&all, routes).unwrap(), "10.1.0.1");
    }
}
