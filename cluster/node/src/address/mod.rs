//! This machine's address. A configuration names it by IP address or by host name. `ff serve` replaces that by the
//! present address before any role starts, and restarts when the address changes.

mod choice;

use crate::config::NodeConfig;
use anyhow::{Result, bail};
use choice::{Facts, LastAddress};
use firefly_control::{OWN_NAME_ADDRESS, host_of, known_addresses, set_redirect};
use firefly_types::atomic_file::{self, Durability, Mode};
use firefly_types::interfaces::{self, InterfaceAddress, source_towards};
use firefly_types::machine::MachineIdentity;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Interval at which the interfaces are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// An address that is reserved for documentation, so that only the default route leads to it.
const OUTSIDE: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));

/// The present address of each host by which a configuration names this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Addresses(BTreeMap<String, IpAddr>);

/// A host for which this machine has no address.
struct Missing {
    problem: String,
    /// The machine has had one, so its interface is probably late.
    is_expected: bool,
}

/// Finds the addresses for a start and records them. It waits for an interface that is late.
pub(crate) async fn at_start(config: &NodeConfig) -> Result<Addresses> {
    let mut is_reported = false;
    loop {
        let config = config.clone();
        let found = tokio::task::spawn_blocking(move || {
            let present = interfaces::addresses().unwrap_or_default();
            find(&config, &present).inspect(|addresses| addresses.record(&config, &present))
        });
        match found.await? {
            Ok(addresses) => return Ok(addresses),
            Err(Missing { problem, is_expected: false }) => bail!("{problem}"),
            Err(_) if std::mem::replace(&mut is_reported, true) => {}
            Err(Missing { problem, .. }) => eprintln!("ff: {problem}. Waiting for an address"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns when the roles need other addresses than `used`. They keep running while the machine has none.
pub(crate) async fn changed(config: &NodeConfig, used: &Addresses) {
    let (mut checked, mut routed) = (Vec::new(), None);
    let has_wildcard = config.listens().iter().any(|listen| config.is_wildcard(*listen));
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(present) = interfaces::addresses().ok().filter(|present| *present != checked) else {
            continue;
        };
        let (config, addresses) = (config.clone(), present.clone());
        let found = tokio::task::spawn_blocking(move || {
            // A server on all interfaces advertises the source address of its route to the manager.
            let peers = if has_wildcard { peers(&config, &addresses) } else { Vec::new() };
            (find(&config, &addresses), peers.into_iter().find_map(source_towards))
        });
        let Ok((Ok(found), now_routed)) = found.await else { continue };
        let is_route_lost = routed.is_some_and(|ip| present.iter().all(|address| address.ip != ip));
        if used.0.iter().any(|(host, ip)| found.0.get(host).is_some_and(|now| now != ip))
            || (is_route_lost && now_routed.is_some())
        {
            return;
        }
        (checked, routed) = (present, routed.or(now_routed));
    }
}

/// Whether other machines may connect to the roles of a configuration to which the addresses are applied.
pub(crate) fn is_networked(config: &NodeConfig) -> bool {
    let is_remote = |host: &str| !host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    config.listens().iter().any(|listen| !listen.ip().is_loopback())
        || config.agent.as_ref().is_some_and(|agent| is_remote(&agent.address))
}

fn resolve(host: &str) -> Vec<IpAddr> {
    (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect()
}

/// The addresses of other machines of the cluster.
fn peers(config: &NodeConfig, present: &[InterfaceAddress]) -> Vec<IpAddr> {
    let servers: Vec<String> = config.upstream_addresses().flat_map(|list| known_addresses(list)).collect();
    let mut hosts: Vec<&str> = servers.iter().map(|server| host_of(server)).collect();
    hosts.extend(config.peers.iter().map(String::as_str));
    hosts.sort_unstable();
    hosts.dedup();
    let is_other = |ip: &IpAddr| !ip.is_loopback() && present.iter().all(|own| own.ip != *ip);
    hosts.into_iter().flat_map(resolve).filter(is_other).collect()
}

fn record_file(config: &NodeConfig, host: &str) -> PathBuf {
    config.state_dir().join(format!("address-{host}"))
}

fn find(config: &NodeConfig, present: &[InterfaceAddress]) -> Result<Addresses, Missing> {
    let mut found = Addresses::default();
    for (host, is_required) in config.own_hosts() {
        let literal = host.parse::<IpAddr>().ok();
        if literal.is_some_and(|ip| ip.is_loopback() || ip.is_unspecified()) {
            continue;
        }
        let last: Option<LastAddress> = firefly_types::config::load(&record_file(config, &host)).ok();
        let resolved = resolve(&host);
        let is_own_name = literal.is_none() && is_own_name(&host, &resolved);
        let peers = if is_own_name { peers(config, present) } else { Vec::new() };
        let routed =
            peers.iter().chain([&OUTSIDE]).filter(|_| is_own_name).find_map(|ip| source_towards(*ip));
        let facts = Facts { addresses: present, resolved, is_own_name, last: last.as_ref(), peers, routed };
        // The kernel also accepts addresses of no interface, for example with `ip_nonlocal_bind`.
        let bindable = literal.filter(|ip| UdpSocket::bind((*ip, 0)).is_ok());
        let is_local = bindable.is_some_and(|ip| present.iter().any(|address| address.ip == ip));
        // An advertised address that the machine never had may be that of a NAT gateway.
        let is_agents = config.agent.as_ref().is_some_and(|agent| agent.address == host);
        let is_foreign = literal.is_some() && !is_required && !is_agents;
        let chosen = match &last {
            None if !is_local && (bindable.is_some() || is_foreign) => bindable,
            _ => facts.choose().or(bindable),
        };
        match chosen {
            Some(ip) => _ = found.0.insert(host, ip),
            None if is_required => {
                return Err(Missing { problem: problem(&host, &facts), is_expected: last.is_some() });
            }
            None => {}
        }
    }
    Ok(found)
}

/// Whether `host` stands for the machine, although it resolves to none of its addresses.
fn is_own_name(host: &str, resolved: &[IpAddr]) -> bool {
    let short = |name: &str| name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let own = firefly_types::procfs::host_name().unwrap_or_default();
    resolved.iter().all(IpAddr::is_loopback)
        && short(host) != "localhost"
        && (short(host) == short(&own) || resolved.contains(&OWN_NAME_ADDRESS))
}

fn problem(host: &str, facts: &Facts<'_>) -> String {
    let cause = match (facts.last, facts.resolved.first()) {
        (Some(last), _) => {
            format!("this machine no longer has the address {}, nor another one on its network", last.ip)
        }
        _ if facts.is_own_name => "the name does not tell which of this machine's networks to use".to_owned(),
        (_, Some(ip)) => {
            format!("this machine does not have the address {ip}, nor another one in its subnet")
        }
        (_, None) => "the name does not resolve".to_owned(),
    };
    let present = facts.addresses.iter().filter(|address| !address.ip.is_loopback());
    let present: Vec<String> =
        present.map(|address| format!("{} on {}", address.ip, address.interface)).collect();
    let present = if present.is_empty() { "no address".to_owned() } else { present.join(", ") };
    format!(
        "cannot listen on {host}: {cause}. It has {present}. Check its network, or `listen` in the configuration"
    )
}

impl Addresses {
    /// The configured IP addresses that the machine no longer has, each with its successor.
    pub(crate) fn moves(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        self.0.iter().filter_map(|(host, now)| Some((host.parse().ok().filter(|ip| ip != now)?, *now)))
    }

    /// Saves the interfaces for the next start, and tells this machine's mounts and commands where its servers are.
    fn record(&self, config: &NodeConfig, present: &[InterfaceAddress]) {
        for (host, ip) in self.0.iter().filter(|(_, ip)| !ip.is_loopback()) {
            let text = LastAddress::of(*ip, present).and_then(|last| toml::to_string(&last).ok());
            text.iter().for_each(|text| save(&record_file(config, host), text));
            let target = (!resolve(host).contains(ip)).then_some(*ip);
            for dir in [config.state_dir(), config.secret_file.parent().unwrap_or(Path::new("."))] {
                // The configuration directory may be read-only.
                if let Err(error) = set_redirect(dir, host, target) {
                    tracing::debug!(%error, "cannot save the address of {host} in {}", dir.display());
                }
            }
        }
    }

    pub(crate) fn apply(&self, config: &mut NodeConfig) {
        let names = std::mem::take(&mut config.listen_names);
        for listen in config.listens_mut() {
            let host = names.get(&listen.port()).cloned().unwrap_or_else(|| listen.ip().to_string());
            match self.0.get(&host) {
                Some(ip) if *ip != listen.ip() => *listen = SocketAddr::new(*ip, listen.port()),
                // The wildcard is only the placeholder of a name.
                None if names.contains_key(&listen.port()) => listen.set_ip(Ipv4Addr::LOCALHOST.into()),
                _ => {}
            }
        }
        for advertise in config.advertised_mut() {
            let Ok(address) = advertise.parse::<SocketAddr>() else { continue };
            if let Some(ip) = self.0.get(&address.ip().to_string()) {
                *advertise = SocketAddr::new(*ip, address.port()).to_string();
            }
        }
        if let Some(agent) = &mut config.agent
            && let Some(ip) = self.0.get(&agent.address)
        {
            agent.address = ip.to_string();
        }
    }

    /// Keeps the failure domain of a storage server without a configured `host`, which is its first address.
    pub(crate) fn keep_storage_host(&self, config: &mut NodeConfig) {
        let dir = config.state_dir().to_owned();
        let Some(storage) = config.storage.as_mut().filter(|storage| !storage.listen.ip().is_loopback())
        else {
            return;
        };
        let first_disk = storage.all_disks().next().map(|(id, _)| id);
        let has_host = storage.location().is_ok_and(|location| !location.host.is_empty());
        let Some(first_disk) = first_disk.filter(|_| !has_host) else { return };
        let (path, machine) = (dir.join(format!("host-n{first_disk}")), MachineIdentity::local());
        let saved = MachineIdentity::load(&path);
        if !saved.host.is_empty() && saved.is_same_machine(&machine) {
            storage.host = saved.host;
            return;
        }
        let managers = known_addresses(&storage.manager);
        let detected = fs3_storage::detect_host(storage.listen, storage.advertise.as_deref(), managers);
        let Some(ip) = detected.and_then(|host| host.parse::<IpAddr>().ok()).filter(|ip| !ip.is_loopback())
        else {
            return;
        };
        storage.host = self.moves().find(|(_, now)| *now == ip).map_or(ip, |(former, _)| former).to_string();
        let mut record = machine;
        record.host.clone_from(&storage.host);
        save(&path, &format!("{record}\n"));
    }
}

/// A full disk is no reason to keep the roles from starting.
pub(crate) fn save(path: &Path, text: &str) {
    if std::fs::read_to_string(path).is_ok_and(|saved| saved == text) {
        return;
    }
    let write = || {
        std::fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
        atomic_file::replace_shared(path, text, Mode::DEFAULT, Durability::SyncFile)
    };
    if let Err(error) = write() {
        tracing::warn!(%error, "cannot write {}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(dir: &Path, text: &str) -> NodeConfig {
        let path = dir.join("node.toml");
        let text = format!("cluster_id = \"1\"\nsecret_file = \"DIR/secret\"\n{text}");
        std::fs::write(&path, text.replace("DIR", dir.to_str().unwrap())).unwrap();
        NodeConfig::load(&path).unwrap()
    }

    fn eth0(ip: &str) -> [InterfaceAddress; 1] {
        let ip = ip.parse().unwrap();
        [InterfaceAddress { interface: "eth0".into(), ip, prefix: 24, is_up: true, is_transient: false }]
    }

    #[test]
    fn every_address_of_the_machine_moves_and_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let text = r#"
            metrics.listen = "127.0.0.1:9"
            storage = { node_id = 3, data_dir = "DIR/s", listen = "198.51.100.1:3", advertise = "192.0.2.1:3" }
            agent = { node_id = 1, data_dir = "DIR/a", address = "198.51.100.1" }
            [scheduler]
            data_dir = "DIR/c"
            listen = "localhost:1"
            member = { id = 1, listen = "0.0.0.0:5", advertise = "198.51.100.1:5" }"#;
        let mut config = load(dir.path(), text);
        assert!(config.to_toml().unwrap().contains("listen = \"localhost:1\""));
        let present = eth0("198.51.100.1");
        find(&config, &present).ok().unwrap().record(&config, &present);
        let missing = find(&config, &[]).err().unwrap();
        assert!(missing.is_expected && missing.problem.contains("no longer has the address 198.51.100.1"));

        find(&config, &eth0("203.0.113.7")).ok().unwrap().apply(&mut config);
        let listens: Vec<String> = config.listens_mut().map(|listen| listen.to_string()).collect();
        assert_eq!(listens, ["203.0.113.7:3", "127.0.0.1:1", "0.0.0.0:5", "127.0.0.1:9"]);
        let advertised: Vec<String> = config.advertised_mut().map(|address| address.clone()).collect();
        assert_eq!(advertised, ["192.0.2.1:3", "203.0.113.7:5"]);
        assert_eq!(config.agent.unwrap().address, "203.0.113.7");
    }

    #[test]
    fn a_disks_host_stays_the_same() {
        let dir = tempfile::tempdir().unwrap();
        let host = |ip: &str| {
            let keys = format!("listen = \"0.0.0.0:3\"\nadvertise = \"{ip}:3\"\nmanager = \"127.0.0.1:1\"");
            let mut config =
                load(dir.path(), &format!("[storage]\nnode_id = 3\ndata_dir = \"DIR/s\"\n{keys}"));
            Addresses::default().keep_storage_host(&mut config);
            config.storage.unwrap().host
        };
        assert_eq!([host("192.0.2.1"), host("192.0.2.2")], ["192.0.2.1"; 2]);
    }
}
