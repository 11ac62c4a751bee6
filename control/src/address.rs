//! Addresses in configurations and heartbeats: `host:port`, with an IP address or a host name.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

/// Debian and Ubuntu map the machine's own name to this address.
pub const OWN_NAME_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

/// The addresses at which a server that is configured as `host:port` may listen. This machine's own name stands for
/// all of its addresses.
pub(crate) async fn resolve(address: &str) -> std::io::Result<Vec<SocketAddr>> {
    let mut found: Vec<SocketAddr> = tokio::net::lookup_host(address).await?.collect();
    let own = found.iter().find(|at| at.ip() == OWN_NAME_ADDRESS && address.parse::<SocketAddr>().is_err());
    if let Some(port) = own.map(SocketAddr::port) {
        let own = firefly_types::interfaces::addresses()?.into_iter().filter(|own| !own.ip.is_loopback());
        found.extend(own.map(|own| SocketAddr::new(own.ip, port)));
    }
    Ok(found)
}

/// The offset from a role's port to the port on which its members communicate, in generated configurations.
pub const MEMBER_PORT_OFFSET: u16 = 4;

/// The `host:port` in `host:port` or `http://host:port`.
pub fn parse_address(text: &str) -> Option<&str> {
    let address = text.trim();
    let address = address.strip_prefix("http://").unwrap_or(address).trim_end_matches('/');
    let (host, port) = address.rsplit_once(':')?;
    let is_port = port.parse::<u16>().is_ok_and(|port| port != 0);
    let ip = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let is_host = match ip.parse::<IpAddr>() {
        // An IPv6 address needs its brackets.
        Ok(ip) => ip.is_ipv6() == host.starts_with('['),
        Err(_) => is_name(host),
    };
    (is_port && is_host).then_some(address)
}

/// The host in `host:port`.
pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host.trim_matches(['[', ']']))
}

/// Whether this is a wildcard address, to which other machines cannot connect.
pub fn is_any(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified())
}

/// Whether this is a valid host name. A malformed IP address is not accepted as one.
fn is_name(host: &str) -> bool {
    let is_label = |label: &str| {
        let is_letter = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        (1..=63).contains(&label.len()) && label.chars().all(is_letter)
    };
    let labels = host.strip_suffix('.').unwrap_or(host);
    let last = labels.rsplit('.').next().unwrap_or_default();
    host.len() <= 253 && labels.split('.').all(is_label) && !last.chars().all(|c| c.is_ascii_digit())
}

/// The address at which others reach a server: `advertise` if it is set, otherwise `listen`. For a wildcard,
/// it is the address of the interface that routes to `peers`, preferably not loopback, or `None` if there is
/// no route.
pub fn own_address(listen: SocketAddr, advertise: Option<&str>, peers: &[String]) -> Option<String> {
    if let Some(address) = advertise {
        return Some(address.to_owned());
    }
    if !listen.ip().is_unspecified() {
        return Some(listen.to_string());
    }
    let towards = |peer: &String| {
        let any = if listen.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
        let socket = UdpSocket::bind(any).ok()?;
        // This sends nothing. The kernel only chooses a route.
        socket.connect(peer.as_str()).ok()?;
        Some(socket.local_addr().ok()?.ip().to_canonical()).filter(|ip| !ip.is_unspecified())
    };
    let best = peers.iter().filter_map(towards).min_by_key(IpAddr::is_loopback)?;
    Some(SocketAddr::new(best, listen.port()).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_addresses_and_host_names_are_accepted() {
        for good in
            ["10.0.0.1:7400", "[fd00::1]:7400", "node-1:7400", "m.cluster_1.svc.local:1", "localhost.:65535"]
        {
            assert_eq!(parse_address(good), Some(good));
            assert_eq!(parse_address(&format!(" http://{good}/ ")), Some(good));
        }
        for bad in [
            "",
            ":7400",
            "node",
            "node:0",
            "node:65536",
            "node:x",
            "fd00::1:7400",
            "10.0.0.256:7400",
            "10.0.0:7400",
            "a b:7400",
            "a..b:7400",
            "a/b:7400",
            "https://node:7400",
            "a@b:7400",
        ] {
            assert_eq!(parse_address(bad), None, "{bad}");
        }
        assert!(
            is_any("0.0.0.0:7400") && is_any("[::]:7400") && !is_any("10.0.0.1:7400") && !is_any("node:7400")
        );
    }

    #[test]
    fn a_server_on_every_interface_finds_its_address() {
        let any: SocketAddr = "0.0.0.0:7403".parse().unwrap();
        let peers = ["127.0.0.1:7400".to_owned()];
        assert_eq!(own_address(any, Some("storage-0:1"), &peers).unwrap(), "storage-0:1");
        assert_eq!(own_address(any, None, &peers).unwrap(), "127.0.0.1:7403");
        assert_eq!(own_address("10.0.0.1:9".parse().unwrap(), None, &peers).unwrap(), "10.0.0.1:9");
        assert_eq!(own_address(any, None, &[]), None);
    }
}
