use super::*;
use crate::verbs::port::{Gid, GidKind, LinkLayer};
use crate::verbs::queue::Address;
use proptest::prelude::*;

fn rail(ip: &str) -> Place {
    let gid = match ip.parse::<IpAddr>().unwrap() {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    };
    Place { gid, link: LinkLayer::Ethernet, rail: 0, name: "rxe0".into() }
}

fn wishes(policy: Transport, rails: &[&str]) -> Wishes {
    let why_none = if rails.is_empty() { "no RDMA device".to_owned() } else { String::new() };
    let suits = (0..rails.len() as u8).collect();
    Wishes { policy, sockets: 2, rails: rails.iter().map(|ip| rail(ip)).collect(), suits, why_none }
}

fn endpoint() -> Endpoint {
    let place = rail("10.1.0.1");
    let address = Address { qp: 17, psn: 0x12_3456, gid: place.gid, lid: 3, mtu: 5, reads: 4 };
    let end = End { place, address, receives: 64, bytes: 4096, windows: false };
    Endpoint { end, ring: (0x7f00_0000_1000, 99) }
}

fn frames() -> Vec<Frame> {
    let why = String::from("rxe0: port 1 is down");
    vec![
        Frame::Offer { id: [9; 16], wishes: wishes(Transport::Auto, &["10.1.0.1", "fd00::1"]) },
        Frame::Offer { id: [0; 16], wishes: wishes(Transport::Tcp, &[]) },
        Frame::Tcp { sockets: 4, why: why.clone() },
        Frame::Refuse { why: why.clone() },
        Frame::Rdma { sockets: 1, rail: 1, endpoint: endpoint() },
        Frame::Endpoint(endpoint()),
        Frame::Ready,
        Frame::Done,
        Frame::Failed { why },
        Frame::Lane { id: [3; 16], index: 2 },
    ]
}

fn decode(bytes: &[u8]) -> Result<Frame, ChannelError> {
    let len = Frame::body_len([bytes[0], bytes[1]])?;
    assert_eq!(len, bytes.len() - 2);
    Frame::decode(&bytes[2..])
}

#[test]
fn frames_round_trip_and_nothing_shorter_or_longer_is_read() {
    for frame in frames() {
        let bytes = frame.encode();
        assert_eq!(decode(&bytes).unwrap(), frame);
        assert!(Frame::decode(&bytes[2..bytes.len() - 1]).is_err(), "{frame:?}");
        assert!(Frame::decode(&[&bytes[2..], &[0]].concat()).is_err(), "{frame:?}");
    }
    let mut newer = frames()[0].encode();
    newer[3] = 3;
    let error = decode(&newer).unwrap_err().to_string();
    assert!(error.contains("version 3 and this side 2"), "{error}");
    assert!(Frame::body_len([0, 0]).is_err() && Frame::body_len([1, 8]).is_err());
}

proptest! {
    #[test]
    fn arbitrary_frames_are_refused_or_stay_as_they_are_read(
        bytes in prop::collection::vec(any::<u8>(), 1..120),
        from in 0usize..10,
        at in any::<prop::sample::Index>(),
        mutate in any::<bool>(),
    ) {
        let body = if mutate {
            let mut body = frames()[from].encode()[2..].to_vec();
            let at = at.index(body.len());
            body[at] = bytes[0];
            body
        } else {
            bytes
        };
        if let Ok(frame) = Frame::decode(&body) {
            // Text is made printable; what is read then stays as it is.
            prop_assert_eq!(Frame::decode(&frame.encode()[2..]).unwrap(), frame);
        }
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// What the side with these wishes makes of the other's, its ports being those of its rails.
fn choose(ours: &Wishes, theirs: &Wishes, at: (IpAddr, IpAddr)) -> Choice {
    let port = |place: &Place| {
        let gid = Gid { raw: place.gid, index: 1, kind: GidKind::RoceV2 };
        Port { link: place.link, ..Port::with(vec![gid]) }
    };
    let ports: Vec<Port> = ours.rails.iter().map(port).collect();
    super::choose((ours, ports.iter().enumerate()), theirs, at, 0)
}

#[test]
fn the_carrier_follows_policies_devices_and_addresses() {
    use Transport::{Auto, Rdma, Tcp};
    let far = (ip("10.1.0.2"), ip("10.1.0.1"));
    let near = (ip("127.0.0.1"), ip("127.0.0.1"));
    let a = wishes(Auto, &["10.1.0.1"]);
    let b = wishes(Auto, &["10.1.0.2"]);
    let rails = |choice: Choice| assert!(matches!(choice, Choice::Rails(Pair { theirs: 0, ours: 0, .. })));
    rails(choose(&a, &b, far));
    let tcp = |choice: Choice, what: &str| match choice {
        Choice::Tcp { why } => assert!(why.contains(what), "{why}"),
        other => panic!("{what}: {other:?}"),
    };
    tcp(choose(&wishes(Auto, &[]), &b, far), "here: no RDMA device");
    tcp(choose(&a, &wishes(Auto, &[]), far), "there: no RDMA device");
    let asked = Wishes { why_none: "TCP was asked for".into(), ..wishes(Tcp, &["10.1.0.2"]) };
    tcp(choose(&a, &asked, far), "there: TCP was asked for");
    tcp(choose(&a, &b, near), "loopback");
    // Demanded by one side is demanded.
    let demands = Wishes { policy: Rdma, ..b.clone() };
    rails(choose(&a, &demands, near));
    assert!(matches!(choose(&wishes(Auto, &[]), &demands, far), Choice::Refuse { .. }));
    assert!(matches!(choose(&a, &wishes(Rdma, &[]), far), Choice::Refuse { .. }));
    let mut infiniband = wishes(Auto, &["fe80::1"]);
    infiniband.rails[0].link = LinkLayer::InfiniBand;
    tcp(choose(&a, &infiniband, far), "InfiniBand");
}
