//! The network as `ff status` shows it: what this machine has to reach the data servers by, how it
//! reaches each of them, what each says about its own peers, and why something is not RDMA.

use firefly_console::table::table;
use firefly_doctor::status::network::{MYSELF, Network, ServerNetwork};
use firefly_net::rpc::{NetInfo, PeerInfo};
use firefly_net::{FabricReport, RailReport};
use std::collections::BTreeMap;

/// For people.
pub fn print(network: &Network) {
    println!("{}", here_in_words(&network.here));
    let mut shown = table(&["server", "address", "from here", "connections"]);
    // Of several meta servers only the one that leads speaks to the manager: `ff store status` tells of the others.
    let is_meta = |server: &ServerNetwork| server.name.starts_with("meta");
    let one_leads = network.servers.iter().any(|server| is_meta(server) && server.alive);
    let servers = network.servers.iter().filter(|server| server.alive || !(one_leads && is_meta(server)));
    for server in servers.clone() {
        shown.add_row([
            server.name.clone(),
            server.address.clone(),
            server.from_here.as_ref().map_or("-".into(), way_in_words),
            server.there.as_ref().map_or("-".into(), connections_in_words),
        ]);
    }
    println!("{shown}");
    for server in servers {
        for note in note(network, server).into_iter().chain(fallback_note(server)) {
            println!("{}: {note}", server.name);
        }
    }
}

/// What is worth saying about a server beyond what is said about this machine already.
fn note(network: &Network, server: &ServerNetwork) -> Option<String> {
    if !server.alive {
        return Some("the manager receives no heartbeat from it".into());
    }
    if server.error.is_some() {
        return server.error.clone();
    }
    let here = network.here.why_not.as_deref();
    let told = |why: Option<&str>, place: &str| {
        why.filter(|why| Some(*why) != here).map(|why| format!("no RDMA {place}: {why}"))
    };
    let there = server.there.as_ref().and_then(|info| info.fabric.why_not.as_deref());
    let peer = server.from_here.as_ref().filter(|peer| !peer.is_local());
    let place = if peer.is_some_and(PeerInfo::uses_rdma) { "on some ports" } else { "from here" };
    told(there, "there").or_else(|| told(peer?.why_not_rdma.as_deref(), place))
}

/// The first of the server's other clients that have fallen back to TCP.
fn fallback_note(server: &ServerNetwork) -> Option<String> {
    let mut fallbacks = server.there.as_ref()?.rdma_fallbacks.iter().filter(|client| client.name != MYSELF);
    let first = fallbacks.next()?;
    let others = if fallbacks.next().is_some() { " (--json lists more clients)" } else { "" };
    Some(format!("{} on {} uses TCP{others}: {}", first.name, first.host, first.reason))
}

fn here_in_words(here: &FabricReport) -> String {
    let asked = match here.transport {
        firefly_net::Transport::Auto => "auto",
        firefly_net::Transport::Tcp => "tcp",
        firefly_net::Transport::Rdma => "rdma",
    };
    let why_not = here.why_not.iter().map(|why| format!("no RDMA here: {why}"));
    let rails = here.rails.iter().map(rail_in_words);
    format!("transport: {asked}; {}", why_not.chain(rails).collect::<Vec<_>>().join("; "))
}

fn rail_in_words(rail: &RailReport) -> String {
    let mut words = vec![rail.name.clone()];
    words.extend(rail.interface.as_ref().map(|interface| format!("on {interface}")));
    words.extend(rail.address.map(|address| address.to_string()));
    words.extend(rail.gid_kind.clone());
    words.extend(rail.mtu.map(|mtu| format!("MTU {mtu}")));
    match &rail.why_not {
        Some(why) => words.push(format!("DOWN ({why})")),
        None => words.push("up".into()),
    }
    words.join(" ")
}

/// "rdma (rxe0)", "tcp", "rdma (rxe0) + tcp".
fn way_in_words(peer: &PeerInfo) -> String {
    let mut ways: Vec<String> = peer
        .connections
        .iter()
        .map(|c| match &c.device {
            Some(device) => format!("{} ({device})", c.transport),
            None => c.transport.clone(),
        })
        .collect();
    ways.sort();
    ways.dedup();
    if ways.is_empty() { "-".into() } else { ways.join(" + ") }
}

/// "5 rdma, 2 tcp": without the one that asked.
fn connections_in_words(info: &NetInfo) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for connection in info.connections.iter().filter(|c| c.name != MYSELF) {
        *counts.entry(&connection.transport).or_default() += 1;
    }
    let words: Vec<String> = counts.iter().map(|(transport, n)| format!("{n} {transport}")).collect();
    let untold = info.connections_now.saturating_sub(info.connections.len());
    let more = (untold > 0).then(|| format!("{untold} more"));
    let all: Vec<String> = words.into_iter().chain(more).collect();
    if all.is_empty() { "none".into() } else { all.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_net::Transport;
    use firefly_net::rpc::{ConnectionInfo, RdmaFallback};

    fn connection(transport: &str, device: Option<&str>) -> ConnectionInfo {
        ConnectionInfo {
            transport: transport.into(),
            device: device.map(str::to_owned),
            ..ConnectionInfo::default()
        }
    }

    fn without_rdma(why: &str) -> FabricReport {
        FabricReport { transport: Transport::Auto, why_not: Some(why.into()), rails: Vec::new() }
    }

    fn server(from_here: Option<&str>, there: Option<&str>) -> ServerNetwork {
        ServerNetwork {
            name: "storage n3".into(),
            address: "10.0.0.3:7403".into(),
            alive: true,
            from_here: Some(PeerInfo {
                why_not_rdma: from_here.map(str::to_owned),
                connections: vec![connection("tcp", None)],
                ..PeerInfo::default()
            }),
            there: Some(NetInfo {
                fabric: FabricReport { why_not: there.map(str::to_owned), ..FabricReport::default() },
                ..NetInfo::default()
            }),
            error: None,
        }
    }

    #[test]
    fn a_reason_is_told_once_and_where_it_lies() {
        let absent = "libibverbs.so.1 is not installed";
        let network = Network { here: without_rdma(absent), servers: Vec::new() };
        assert_eq!(here_in_words(&network.here), format!("transport: auto; no RDMA here: {absent}"));
        assert_eq!(note(&network, &server(Some(absent), Some(absent))), None);
        assert_eq!(note(&network, &server(Some(absent), None)), None);
        assert_eq!(
            note(&network, &server(Some(absent), Some("no RDMA device"))).unwrap(),
            "no RDMA there: no RDMA device"
        );
        let rdma = FabricReport { why_not: None, ..without_rdma("") };
        let network = Network { here: rdma, servers: Vec::new() };
        assert_eq!(
            note(&network, &server(Some("rxe0: no path"), None)).unwrap(),
            "no RDMA from here: rxe0: no path"
        );
        let mut dead = server(None, None);
        dead.alive = false;
        assert_eq!(note(&network, &dead).unwrap(), "the manager receives no heartbeat from it");
        let mut mute = server(None, None);
        mute.error = Some("no answer".into());
        assert_eq!(note(&network, &mute).unwrap(), "no answer");
    }

    #[test]
    fn unused_ports_and_the_fallbacks_of_other_clients_are_named() {
        let network = Network { here: FabricReport::default(), servers: Vec::new() };
        let mut server = server(Some("rxe0: no path"), None);
        server.from_here.as_mut().unwrap().connections = vec![connection("rdma", Some("rxe1"))];
        assert_eq!(note(&network, &server).unwrap(), "no RDMA on some ports: rxe0: no path");
        assert_eq!(fallback_note(&server), None);
        let fallback = |name: &str| RdmaFallback {
            name: name.into(),
            host: "10.0.0.7".into(),
            reason: "no path".into(),
        };
        server.there.as_mut().unwrap().rdma_fallbacks = [MYSELF, "mount"].map(fallback).into();
        assert_eq!(fallback_note(&server).unwrap(), "mount on 10.0.0.7 uses TCP: no path");
    }

    #[test]
    fn ways_and_connections_are_summed_up() {
        let connections = vec![
            connection("tcp", None),
            connection("rdma", Some("rxe0")),
            connection("rdma", Some("rxe1")),
            connection("rdma", Some("rxe0")),
        ];
        let peer = PeerInfo { connections: connections.clone(), ..PeerInfo::default() };
        assert_eq!(way_in_words(&peer), "rdma (rxe0) + rdma (rxe1) + tcp");
        let mut info = NetInfo { connections, connections_now: 7, ..NetInfo::default() };
        info.connections.push(ConnectionInfo { name: MYSELF.into(), ..connection("tcp", None) });
        assert_eq!(connections_in_words(&info), "3 rdma, 1 tcp, 2 more");
    }

    #[test]
    fn rails_up_and_down_are_told_apart() {
        let up = RailReport {
            name: "rxe0".into(),
            up: true,
            why_not: None,
            link_layer: Some("ethernet".into()),
            address: Some("10.1.0.1".parse().unwrap()),
            gid: None,
            gid_index: Some(1),
            gid_kind: Some("RoCE v2".into()),
            mtu: Some(4096),
            interface: Some("d0".into()),
            memory_windows: false,
            work: Default::default(),
        };
        assert_eq!(rail_in_words(&up), "rxe0 on d0 10.1.0.1 RoCE v2 MTU 4096 up");
        let down = RailReport {
            why_not: Some("port 1 is down".into()),
            address: None,
            gid_kind: None,
            mtu: None,
            interface: None,
            ..up
        };
        assert_eq!(rail_in_words(&down), "rxe0 DOWN (port 1 is down)");
    }
}
