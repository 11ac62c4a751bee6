//! Which rail of one side goes with which of the other: one answer for RPC's lanes and for channels.
//! Pure.
//!
//! Among ports of one link layer: the two at the connection's own addresses, which reach each other; else two of one
//! network; else two of the same number, since machines of a cluster are wired alike; else any two, and the probe
//! judges. Equals are taken in turn.
//!
//! Where it matters which port suits the data ([`super::topology`]), the connection says little: it goes by the host's
//! name, which often points at a slow port for management. There two ports that are for data come first, then two of one
//! network, then those that suit both sides best.

use super::negotiate::Place;
use super::port::{Gid, Port, same_network};
use super::topology::MANAGEMENT;
use std::cmp::Reverse;
use std::net::{IpAddr, Ipv6Addr};

/// How well two addresses suit each other; what comes first counts most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Fit {
    /// The TCP connection beside them decides, and they are its addresses.
    decided: bool,
    /// Neither port is there for management.
    for_data: bool,
    /// They are of one network; whether others are routed, only the probe can tell.
    one_network: bool,
    /// Places of the two ports among those that suit their sides.
    suits: Reverse<u16>,
    /// They are the addresses of the TCP connection beside them, which reach each other.
    connected: bool,
    /// Machines of a cluster are wired alike, each rail to a switch of its own: rails of one number
    /// are near each other, and spread the lanes of a peer over all its ports.
    same_number: bool,
}

/// How well the ports of two sides suit the data, as [`super::topology::suits`] says.
#[derive(Clone, Copy)]
pub(crate) struct Suits<'a> {
    pub(crate) theirs: &'a [u8],
    pub(crate) ours: &'a [u8],
}

/// A pair of rails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pair {
    /// Index in the peer's list.
    pub(crate) theirs: usize,
    /// Index in this side's.
    pub(crate) ours: usize,
    /// The address of this side's port that suits the peer's.
    pub(crate) gid: Gid,
}

/// The best pair of one of `theirs` and one of `ours` (number and port of each), none if no two have
/// the same link layer. `at` are the addresses of the connection, the peer's and this side's;
/// `spread`, anything that differs between connections, chooses among equals. Without `suits` the connection decides.
pub(crate) fn pair<'a>(
    theirs: &[Place],
    ours: impl Iterator<Item = (usize, &'a Port)> + Clone,
    at: (IpAddr, IpAddr),
    spread: usize,
    suits: Option<Suits<'_>>,
) -> Option<Pair> {
    let at = (at.0.to_canonical(), at.1.to_canonical());
    let mut best: Option<Fit> = None;
    let mut equals = Vec::new();
    for (t, place) in theirs.iter().enumerate() {
        let usable = ours.clone().enumerate().filter(|(_, (_, port))| port.link == place.link);
        for (o, (number, port)) in usable {
            let both = suits.map_or([0; 2], |s| {
                [(s.theirs, t), (s.ours, o)].map(|(of, i)| of.get(i).copied().unwrap_or(0))
            });
            let fit = |gid: &Gid| {
                let connected = address(&place.gid) == at.0 && gid.address() == at.1;
                Fit {
                    decided: connected && suits.is_none(),
                    for_data: both.iter().all(|place| place & MANAGEMENT == 0),
                    one_network: same_network(&place.gid, &gid.raw),
                    suits: Reverse(both.iter().map(|place| u16::from(place & !MANAGEMENT)).sum()),
                    connected,
                    same_number: usize::from(place.rail) == number,
                }
            };
            // The first of the best: a port's addresses are in order of preference. Those that are
            // framed in another way than its own do not speak with what the peer has chosen.
            let mut chosen = (fit(&port.gid), port.gid);
            for gid in port.gids.iter().filter(|gid| gid.kind == port.gid.kind) {
                if fit(gid) > chosen.0 {
                    chosen = (fit(gid), *gid);
                }
            }
            let (fit, gid) = chosen;
            if best.is_none_or(|best| fit > best) {
                best = Some(fit);
                equals.clear();
            }
            if best == Some(fit) {
                equals.push(Pair { theirs: t, ours: o, gid });
            }
        }
    }
    let index = spread.checked_rem(equals.len())?;
    equals.into_iter().nth(index)
}

fn address(gid: &[u8; 16]) -> IpAddr {
    IpAddr::V6(Ipv6Addr::from(*gid)).to_canonical()
}

#[cfg(test)]
mod tests {
    use super::super::port::{GidKind, LinkLayer};
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn gid(text: &str, kind: GidKind) -> Gid {
        let raw = match ip(text) {
            IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
            IpAddr::V6(v6) => v6.octets(),
        };
        Gid { raw, index: 0, kind }
    }

    /// A port with these addresses, the first one its own.
    fn port(addresses: &[&str]) -> Port {
        Port::with(addresses.iter().map(|a| gid(a, GidKind::RoceV2)).collect())
    }

    fn place(rail: u8, address: &str) -> Place {
        Place { link: LinkLayer::Ethernet, gid: gid(address, GidKind::RoceV2).raw, rail, name: "rxe0".into() }
    }

    /// Their index, our index and our address, for each `spread` from 0 to 3.
    fn pairs(theirs: &[Place], ours: &[Port], at: (&str, &str)) -> Vec<(usize, usize, String)> {
        let at = (ip(at.0), ip(at.1));
        let pair = |spread| pair(theirs, ours.iter().enumerate(), at, spread, None).unwrap();
        (0..4).map(pair).map(|p| (p.theirs, p.ours, p.gid.address().to_string())).collect()
    }

    #[test]
    fn the_connections_own_rails_then_one_network_then_one_number() {
        let ours = [port(&["10.2.0.1"]), port(&["10.1.0.1"]), port(&["192.168.0.1"])];
        let theirs = [place(0, "10.1.0.2"), place(1, "10.2.0.2")];
        let always = |pair: (usize, usize, &str)| vec![(pair.0, pair.1, pair.2.to_owned()); 4];
        assert_eq!(pairs(&theirs, &ours, ("10.1.0.2", "10.1.0.1")), always((0, 1, "10.1.0.1")));
        assert_eq!(pairs(&theirs, &ours, ("::ffff:10.1.0.2", "::ffff:10.1.0.1")), always((0, 1, "10.1.0.1")));
        // A lane that offers its second rail, on a connection between the first ones.
        assert_eq!(pairs(&theirs[1..], &ours, ("10.1.0.2", "10.1.0.1")), always((0, 0, "10.2.0.1")));
        // A connection over a network without rails: both pairs of one network, in turn.
        let (one, other) = ((0, 1, "10.1.0.1".to_owned()), (1, 0, "10.2.0.1".to_owned()));
        let turns = [one.clone(), other.clone(), one, other];
        assert_eq!(pairs(&theirs, &ours, ("172.16.0.2", "172.16.0.1")), turns);
        // All of one network: rail by rail.
        let (ours, theirs) =
            ([port(&["10.1.0.1"]), port(&["10.1.0.3"])], [place(0, "10.1.0.2"), place(1, "10.1.0.4")]);
        let chosen = pairs(&theirs, &ours, ("172.16.0.2", "172.16.0.1"));
        assert_eq!(chosen.iter().map(|p| (p.0, p.1)).collect::<Vec<_>>(), [(0, 0), (1, 1), (0, 0), (1, 1)]);
        // Routed, each rail a network of its own: the same, and the probe judges.
        let theirs = [place(0, "10.8.0.2"), place(1, "10.9.0.4")];
        let chosen = pairs(&theirs, &ours, ("172.16.0.2", "172.16.0.1"));
        assert_eq!(chosen.iter().map(|p| (p.0, p.1)).collect::<Vec<_>>(), [(0, 0), (1, 1), (0, 0), (1, 1)]);
    }

    #[test]
    fn a_port_answers_with_the_address_that_suits_the_peer() {
        let ours = [port(&["10.1.0.1", "10.2.0.1", "10.2.0.3"])];
        for (theirs, at, chosen) in [
            ("10.2.0.2", ("10.2.0.2", "10.2.0.3"), "10.2.0.3"),
            ("10.2.0.2", ("10.1.0.2", "10.1.0.1"), "10.2.0.1"),
            ("10.9.0.2", ("10.1.0.2", "10.1.0.3"), "10.1.0.1"),
        ] {
            assert_eq!(pairs(&[place(0, theirs)], &ours, at)[0].2, chosen, "{theirs} {at:?}");
        }
        // An address of RoCE v1 does not meet one of v2.
        let mut mixed = port(&["10.1.0.1"]);
        mixed.gids.push(gid("10.2.0.1", GidKind::Ib));
        assert_eq!(pairs(&[place(0, "10.2.0.2")], &[mixed], ("10.2.0.2", "10.2.0.1"))[0].2, "10.1.0.1");
    }

    /// Two hosts whose names lead to their first ports, slow ones for management; each of two others is near to one GPU.
    #[test]
    fn data_takes_the_ports_near_to_it_and_not_those_that_names_lead_to() {
        let at = (ip("192.168.0.2"), ip("192.168.0.1"));
        let chosen = |ours: [&str; 3], theirs: [&str; 3], suits: (u8, u8)| {
            let ports = ours.map(|address| port(&[address]));
            let places = [0, 1, 2].map(|i| place(i as u8, theirs[i]));
            let of = |near: u8| [MANAGEMENT | 2, u8::from(near != 0), u8::from(near != 1)];
            let (theirs, ours) = (of(suits.0), of(suits.1));
            let suits = Suits { theirs: &theirs, ours: &ours };
            let pair = |spread| pair(&places, ports.iter().enumerate(), at, spread, Some(suits)).unwrap();
            [0, 1].map(pair).map(|p| (p.theirs, p.ours))
        };
        // One flat network: each side by its nearest port.
        let (ours, theirs) =
            (["192.168.0.1", "10.0.0.1", "10.0.0.2"], ["192.168.0.2", "10.0.0.3", "10.0.0.4"]);
        assert_eq!(chosen(ours, theirs, (0, 0)), [(1, 1); 2]);
        assert_eq!(chosen(ours, theirs, (0, 1)), [(1, 2); 2]);
        // Each rail a network of its own, perhaps without a way between them: the near port of one side, or of the other.
        let (ours, theirs) =
            (["192.168.0.1", "10.1.0.1", "10.2.0.1"], ["192.168.0.2", "10.1.0.2", "10.2.0.2"]);
        assert_eq!(chosen(ours, theirs, (1, 1)), [(2, 2); 2]);
        assert_eq!(chosen(ours, theirs, (0, 1)), [(1, 1), (2, 2)]);
        // Without knowing what suits, the name decides.
        let (places, ports) = ([0, 1].map(|i| place(i as u8, theirs[i])), ours.map(|a| port(&[a])));
        let pair = pair(&places, ports.iter().enumerate(), at, 0, None).unwrap();
        assert_eq!((pair.theirs, pair.ours), (0, 0));
    }

    #[test]
    fn another_link_layer_is_no_pair() {
        let infiniband = Place { link: LinkLayer::InfiniBand, ..place(0, "fe80::2") };
        let ours = port(&["fe80::1"]);
        let at = (ip("10.1.0.2"), ip("10.1.0.1"));
        assert_eq!(pair(&[infiniband], std::iter::once((0, &ours)), at, 0, None), None);
        assert_eq!(pair(&[], std::iter::once((0, &ours)), at, 0, None), None);
    }
}
