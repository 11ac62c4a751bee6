//! The network interface for Gloo, NCCL and torchrun.
//!
//! Gloo and torchrun use the address of the host name, which Debian and Ubuntu map to 127.0.1.1. NCCL uses the first
//! interface that it finds, which may be a bridge for containers.

use crate::files::Prepare;
use firefly_types::interfaces::{self, InterfaceAddress};
use scheduler_job::network_defaults::{self, RENDEZVOUS_OPTIONS};
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Read;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;

const NCCL_INTERFACE: &str = "NCCL_SOCKET_IFNAME";
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Selects the interface with the node's address, where the user has not chosen one.
pub(super) fn set_variables(prepare: &Prepare, env: &mut BTreeMap<String, String>) {
    if prepare.nodes < 2 && prepare.world_size <= prepare.local_world_size {
        return;
    }
    let addresses = interfaces::addresses().unwrap_or_default();
    let host = firefly_types::procfs::host_name().unwrap_or_default();
    let user_file =
        env.get("NCCL_CONF_FILE").cloned().or_else(|| Some(format!("{}/.nccl.conf", env.get("HOME")?)));
    let system_file = prepare.container.is_none().then(|| "/etc/nccl.conf".to_owned());
    let nccl_settings = [user_file, system_file].iter().flatten().map(|path| read(path)).collect::<Vec<_>>();
    let node =
        Node { addresses, host, hosts_file: read("/etc/hosts"), nccl_settings: nccl_settings.join("\n") };
    let mut defaults = node.defaults(&prepare.address, prepare.rank);
    if !prepare.trusted_networks.is_empty() {
        defaults.push(("FIREFLY_TRUSTED_NETWORKS", prepare.trusted_networks.join(",")));
    }
    network_defaults::add(env, defaults.iter().map(|(name, value)| (*name, value.as_str())));
}

/// The user may have put a FIFO at the path.
fn read(path: &str) -> String {
    let mut text = String::new();
    let is_file = std::fs::metadata(path).is_ok_and(|metadata| metadata.is_file());
    if is_file && let Ok(file) = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path) {
        let _ = file.take(MAX_FILE_BYTES).read_to_string(&mut text);
    }
    text
}

struct Node {
    addresses: Vec<InterfaceAddress>,
    host: String,
    hosts_file: String,
    /// The content of NCCL's configuration files, which its variables would override.
    nccl_settings: String,
}

impl Node {
    fn defaults(&self, address: &str, rank: u32) -> Vec<(&'static str, String)> {
        let ip = address.parse::<IpAddr>().ok().filter(|ip| !ip.is_loopback());
        let Some(own) = self.addresses.iter().find(|own| Some(own.ip) == ip) else { return Vec::new() };
        let mut defaults =
            vec![("GLOO_SOCKET_IFNAME", own.interface.clone()), ("PET_LOCAL_ADDR", address.to_owned())];
        // NCCL prefers InfiniBand interfaces, which are faster than the node's Ethernet.
        let has_infiniband = self.addresses.iter().any(|it| it.is_up && it.interface.starts_with("ib"));
        let is_configured = self.nccl_settings.lines().any(|line| line.trim().starts_with(NCCL_INTERFACE));
        if !has_infiniband && !is_configured {
            // Without the sign, the name is a prefix.
            defaults.push((NCCL_INTERFACE, format!("={}", own.interface)));
        }
        // torchrun serves the rendezvous only if its host name resolves to the endpoint, so nobody would serve it.
        if rank == 0 && self.has_misleading_name(own.ip) {
            defaults.push((RENDEZVOUS_OPTIONS, "is_host=1".to_owned()));
        }
        defaults
    }

    /// Whether `/etc/hosts` has the host name, but not with the node's address.
    fn has_misleading_name(&self, own: IpAddr) -> bool {
        let address_of_host = |line: &str| {
            let mut words = line.split('#').next()?.split_whitespace();
            let ip = words.next()?.parse::<IpAddr>().ok()?;
            words.any(|name| name.eq_ignore_ascii_case(&self.host)).then_some(ip)
        };
        let listed: Vec<IpAddr> = self.hosts_file.lines().filter_map(address_of_host).collect();
        !listed.is_empty() && !listed.contains(&own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults(extra: &str, hosts_file: &str, nccl_settings: &str, address: &str, rank: u32) -> String {
        let addresses =
            [("lo", "127.0.0.1"), (extra, "172.17.0.1"), ("eno1", "10.0.0.1")].map(|(name, ip)| {
                let (interface, ip) = (name.to_owned(), ip.parse().unwrap());
                InterfaceAddress { interface, ip, prefix: 24, is_up: true, is_transient: false }
            });
        let (hosts_file, nccl_settings) = (hosts_file.to_owned(), nccl_settings.to_owned());
        let node = Node { addresses: addresses.into(), host: "gpu1".into(), hosts_file, nccl_settings };
        let defaults = node.defaults(address, rank);
        defaults.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn ranks_get_the_interface_with_the_nodes_address() {
        let (ubuntu, gloo) = ("127.0.1.1 gpu1", "GLOO_SOCKET_IFNAME=eno1 PET_LOCAL_ADDR=10.0.0.1");
        let all = format!("{gloo} NCCL_SOCKET_IFNAME==eno1");
        assert_eq!(defaults("docker0", ubuntu, "", "10.0.0.1", 1), all);
        assert_eq!(defaults("docker0", ubuntu, "", "10.0.0.1", 0), format!("{all} PET_RDZV_CONF=is_host=1"));
        assert_eq!(defaults("docker0", "10.0.0.1 gpu1.lab gpu1", "NCCL_DEBUG=WARN", "10.0.0.1", 0), all);
        assert_eq!(defaults("ibp5s0", "", "", "10.0.0.1", 0), gloo);
        assert_eq!(defaults("docker0", "", "NCCL_SOCKET_IFNAME=eth", "10.0.0.1", 0), gloo);
        for address in ["127.0.0.1", "192.0.2.1", "gpu1", ""] {
            assert_eq!(defaults("docker0", ubuntu, "", address, 0), "", "{address}");
        }
    }
}
