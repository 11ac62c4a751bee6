//! What the environment says about how this rank is reached, in our words and in NCCL's and Gloo's:
//! trainers that were written for those set theirs.

use crate::ReduceError;
use crate::nccl_settings::NcclSettings;
use std::net::IpAddr;

/// One address of one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Address {
    interface: String,
    ip: IpAddr,
    up: bool,
}

/// The address in `FIREFLY_BIND_ADDR`, else the first one of the interfaces that
/// `FIREFLY_SOCKET_IFNAME`, `NCCL_SOCKET_IFNAME` or `GLOO_SOCKET_IFNAME` names, in this order; `None`
/// if none is set.
pub fn bind_address_from_env() -> Result<Option<String>, ReduceError> {
    let nccl = NcclSettings::read();
    let set =
        |name: &str| std::env::var(name).ok().or(nccl.text(name).map(Into::into)).filter(|v| !v.is_empty());
    if let Some(address) = set("FIREFLY_BIND_ADDR") {
        return Ok(Some(address));
    }
    // An agent's default for one library must not hide the user's choice for the other.
    let defaults = set("FIREFLY_NETWORK_DEFAULTS").unwrap_or_default();
    let is_default = |name: &str, value: &str| defaults.split(' ').any(|it| it == format!("{name}={value}"));
    for name in ["FIREFLY_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME"] {
        let Some(given) = set(name).filter(|given| !is_default(name, given)) else { continue };
        // Gloo takes whole names.
        let pattern = if name == "GLOO_SOCKET_IFNAME" { format!("={given}") } else { given.clone() };
        let addresses = addresses()?;
        return match choose(&pattern, addresses.iter().filter(|a| is_of_family(&nccl, &a.ip))) {
            Some(address) => Ok(Some(address.ip.to_string())),
            None => {
                let mut there: Vec<String> =
                    addresses.iter().map(|a| format!("{} ({})", a.interface, a.ip)).collect();
                there.dedup();
                Err(ReduceError::invalid(format!(
                    "{name}={given} matches no interface that is up and has an address; \
                     available interfaces: {}",
                    there.join(", ")
                )))
            }
        };
    }
    Ok(None)
}

/// Whether `NCCL_SOCKET_FAMILY` allows an address.
pub(crate) fn is_of_family(nccl: &NcclSettings, ip: &IpAddr) -> bool {
    match nccl.text("NCCL_SOCKET_FAMILY") {
        Some("AF_INET") => ip.is_ipv4(),
        Some("AF_INET6") => ip.is_ipv6(),
        _ => true,
    }
}

/// The node key where `NCCL_SHM_DISABLE=1` forbids shared memory: one for each rank.
pub fn node_key_from_env(rank: u32) -> Option<String> {
    let disabled = NcclSettings::read().is_on("NCCL_SHM_DISABLE");
    disabled.then(|| format!("{}/rank {rank}", crate::bootstrap::default_node_key()))
}

/// The first address that other hosts may reach, of the interfaces that NCCL would take by itself.
pub(crate) fn first_outside(prefers_infiniband: bool) -> Option<IpAddr> {
    let has_carrier = |address: &Address| {
        let state = std::fs::read_to_string(format!("/sys/class/net/{}/carrier", address.interface));
        !state.is_ok_and(|state| state.trim() == "0")
    };
    let (mut usable, nccl) = (addresses().ok()?, NcclSettings::read());
    usable.retain(|address| is_of_family(&nccl, &address.ip) && has_carrier(address));
    Some(choose_default(&usable, prefers_infiniband)?.ip)
}

fn choose_default(addresses: &[Address], prefers_infiniband: bool) -> Option<&Address> {
    let infiniband = choose("ib", addresses.iter()).filter(|_| prefers_infiniband);
    infiniband.or_else(|| choose("^lo,docker,virbr", addresses.iter()))
}

/// The interface with this address, if it can be told.
pub(crate) fn interface_of(ip: IpAddr) -> Option<String> {
    Some(addresses().ok()?.into_iter().find(|a| a.ip == ip)?.interface)
}

/// As NCCL reads it: a list of prefixes, `=` before it for whole names, `^` for all but these.
fn choose<'a>(pattern: &str, addresses: impl Iterator<Item = &'a Address>) -> Option<&'a Address> {
    let (excluded, rest) = pattern.strip_prefix('^').map_or((false, pattern), |rest| (true, rest));
    let (whole, rest) = rest.strip_prefix('=').map_or((false, rest), |rest| (true, rest));
    let names: Vec<&str> = rest.split(',').filter(|n| !n.is_empty()).collect();
    let matches = |interface: &str, name: &str| {
        // NCCL also takes "name:port".
        let name = name.split(':').next().unwrap_or(name);
        if whole { interface == name } else { interface.starts_with(name) }
    };
    let up: Vec<&Address> = addresses.filter(|a| a.up).collect();
    if excluded {
        return up
            .into_iter()
            .find(|a| !names.iter().any(|n| matches(&a.interface, n)) && !a.ip.is_loopback());
    }
    // The order of the list is an order of preference.
    names.iter().find_map(|name| up.iter().find(|a| matches(&a.interface, name)).copied())
}

/// All addresses of this machine, IPv4 before IPv6 of the same interface, link-local ones left out.
fn addresses() -> Result<Vec<Address>, ReduceError> {
    let all = firefly_types::interfaces::addresses().map_err(|e| ReduceError::system("getifaddrs", e))?;
    Ok(all.into_iter().map(|a| Address { interface: a.interface, ip: a.ip, up: a.is_up }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_are_chosen_as_nccl_does() {
        let address = |interface: &str, ip: &str, up| Address {
            interface: interface.into(),
            ip: ip.parse().unwrap(),
            up,
        };
        let all = [
            address("lo", "127.0.0.1", true),
            address("eth0", "10.0.0.1", true),
            address("eth1", "10.1.0.1", false),
            address("eth10", "10.2.0.1", true),
            address("ib0", "10.3.0.1", true),
        ];
        let chosen = |pattern| choose(pattern, all.iter()).map(|a| a.interface.as_str());
        assert_eq!(chosen("eth"), Some("eth0"));
        assert_eq!(chosen("eth1"), Some("eth10"), "a prefix, and eth1 is down");
        assert_eq!(chosen("=eth1"), None);
        assert_eq!(chosen("=ib0,eth0"), Some("ib0"));
        assert_eq!(chosen("ib,eth:9000"), Some("ib0"));
        assert_eq!(chosen("^eth"), Some("ib0"), "the loopback is nobody's first choice");
        assert_eq!(chosen("^=eth0"), Some("eth10"));
        assert_eq!(chosen("lo"), Some("lo"));
        assert_eq!(chosen("wlan"), None);

        let all = [[address("virbr0", "10.4.0.1", true)].as_slice(), &all].concat();
        let default =
            |prefers_infiniband| choose_default(&all, prefers_infiniband).unwrap().interface.as_str();
        assert_eq!([true, false].map(default), ["ib0", "eth0"]);
    }

    #[test]
    fn this_machine_has_a_loopback() {
        assert!(addresses().unwrap().iter().any(|a| a.ip.is_loopback()));
    }
}
