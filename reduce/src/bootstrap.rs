//! Forming a group: every rank publishes its card, reads all cards, and connects to each peer:
//! ranks of one node exchange memory segments over a unix socket, others open a channel.
//!
//! The higher rank of a pair dials, the lower one accepts. Both sides prove the group's secret.

use crate::ReduceError;
use crate::cards::CardExchange;
use crate::comm::Config;
use crate::cores;
use crate::engine::{Engine, Names, Watch};
use crate::environment;
use crate::error::SECRET_ADVICE;
use crate::fork;
use crate::group::Parts;
use crate::local::{self, LocalPeer};
use crate::network;
use crate::options::Options;
use crate::placement::Placement;
use crate::scratch::Scratch;
use crate::shm::arena::Arena;
use crate::shm::numa;
use crate::shm::ring::{Doorbell, RingLink};
use crate::shm::segment::Segment;
use crate::store::{Store, StoreError};
use crate::window::Window;
use crate::wire::Wire;
use firefly_net::{Channel, ChannelError, ChannelListener, ChannelOptions, connect_channel};
use firefly_types::hash::fnv1a;
use firefly_types::secret::to_hex;
use firefly_types::{ClusterSecret, bugs};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Largest group: what the reduction's scratch is laid out for.
pub(crate) const MOST_RANKS: u32 = 4096;
/// Peers that a rank dials at one time.
const DIALLERS: usize = 8;
/// How often a rank that waits to be dialled looks whether the group cannot be formed any more.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const HELLO_MAGIC: [u8; 8] = *b"ffrhelo1";

/// What a rank tells the others about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Card {
    node: String,
    /// The part of the network that the node is in; empty if nobody has said so.
    zone: String,
    /// Abstract name of its unix socket: random, so it is a nonce as well.
    socket: String,
    address: SocketAddr,
    /// Identifies the rank's secret without revealing it, so that a mismatch has a clear error. Empty without a secret.
    fingerprint: String,
    /// Rank 0's are the group's.
    options: Options,
}

impl Card {
    fn encode(&self) -> Vec<u8> {
        let Self { node, zone, socket, address, fingerprint, options } = self;
        format!("ffr7\n{node}\n{zone}\n{socket}\n{address}\n{fingerprint}\n{options}").into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok()?;
        let mut lines = text.splitn(7, '\n');
        if lines.next()? != "ffr7" {
            return None;
        }
        Some(Self {
            node: lines.next()?.to_owned(),
            zone: lines.next()?.to_owned(),
            socket: lines.next()?.to_owned(),
            address: lines.next()?.parse().ok()?,
            fingerprint: lines.next()?.to_owned(),
            options: lines.next()?.parse().ok()?,
        })
    }
}

/// Which node this process is on, if the environment does not say: host name and boot.
pub fn default_node_key() -> String {
    if let Ok(id) = std::env::var("FIREFLY_NODE_ID")
        && !id.is_empty()
    {
        return id;
    }
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let (host, boot) = (read("/proc/sys/kernel/hostname"), read("/proc/sys/kernel/random/boot_id"));
    format!("{}/{}", host.trim(), boot.trim())
}

/// The address that peers on other nodes reach this one at.
fn default_address(master: Option<&str>) -> IpAddr {
    let here = IpAddr::from([127, 0, 0, 1]);
    let Some(master) = master else { return here };
    // Connecting a datagram socket sends nothing; it only asks for the route.
    let route = |to: SocketAddr| -> Option<IpAddr> {
        let any = if to.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(to).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    let targets = (master, 9).to_socket_addrs().into_iter().flatten();
    let nccl = crate::nccl_settings::NcclSettings::read();
    let routes = Vec::from_iter(targets.filter_map(route).filter(|ip| environment::is_of_family(&nccl, ip)));
    if let Some(ip) = routes.iter().find(|ip| !ip.is_loopback()) {
        return *ip;
    }
    // Many hosts call themselves 127.0.1.1 in /etc/hosts, which leads no other host here.
    let is_local = firefly_types::interfaces::is_loopback(master);
    // Ranks that know the master's name use the network that leads there, which need not be InfiniBand.
    let outside = if is_local { None } else { environment::first_outside(routes.is_empty()) };
    outside.or(routes.first().copied()).unwrap_or(here)
}

/// Makes room for sockets to each rank, beside all that is open, as those of earlier groups: launchers leave the usual
/// limit of 1,024 as it is.
pub(crate) fn allow_descriptors(ranks: u32) {
    let limit = getrlimit(Resource::Nofile);
    // To count them takes one, too.
    let open =
        std::fs::read_dir("/proc/self/fd").map_or(limit.current.unwrap_or(0), |all| all.count() as u64);
    let wanted = open + 1024 + 4 * u64::from(ranks);
    if limit.current.is_some_and(|now| now < wanted) {
        let current = Some(limit.maximum.map_or(wanted, |most| wanted.min(most)));
        // Where it cannot be had, the group may still form.
        let _ = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    }
}

fn missing_ranks(
    store: &dyn Store,
    key: impl Fn(u32) -> String,
    ranks: impl Iterator<Item = u32>,
) -> Vec<String> {
    ranks
        .filter(|&r| matches!(store.get(&key(r), Duration::from_millis(1)), Err(StoreError::Timeout { .. })))
        .map(|r| r.to_string())
        .collect()
}

/// Forms the group.
pub(crate) fn form(config: &Config, store: &dyn Store) -> Result<Parts, ReduceError> {
    let now = Instant::now();
    let limit = config.form_timeout.unwrap_or(config.timeout);
    let deadline = now + limit;
    let options = config.options.clone().map_or_else(Options::from_env, Ok)?;
    let (rank, size) = (config.rank, config.size);
    if size == 0 || size > MOST_RANKS || rank >= size {
        return Err(ReduceError::invalid(format!(
            "invalid rank {rank} of {size}: a group has 1 to {MOST_RANKS} ranks, numbered \
             from 0"
        )));
    }
    if size > 1 {
        allow_descriptors(size);
    }
    let address = match &config.bind_address {
        Some(address) => address.parse().map_err(|_| {
            ReduceError::invalid(format!("invalid bind address {address:?}: expected an IP address"))
        })?,
        None => default_address(config.master_address.as_deref()),
    };
    let names = Arc::new(Names { group: config.group.clone(), rank, size, address });
    let doorbell = rustix::event::eventfd(
        0,
        rustix::event::EventfdFlags::CLOEXEC | rustix::event::EventfdFlags::NONBLOCK,
    )
    .map_err(|e| ReduceError::system("eventfd", e))?;
    let group = fnv1a(config.group.as_bytes());
    if size == 1 {
        let wire = Wire::new(0, 0, vec![None], now);
        let engine =
            Engine::new(names, wire, None, None, Vec::new(), Vec::new(), config.heartbeat_timeout, now);
        let placement = Placement::new(&[0]);
        return Ok(Parts { engine, doorbell, timeout: config.timeout, placement, options, crowded: false });
    }
    let us = names.us();
    let fail = |detail: String| ReduceError::bootstrap(format!("{us} cannot be formed: {detail}"));
    let key = |what: &str| format!("ffr/{group:016x}/{what}");

    let socket = format!("firefly-reduce-{:032x}", rand::random::<u128>());
    let local_address = std::os::unix::net::SocketAddr::from_abstract_name(socket.as_bytes())
        .map_err(|e| ReduceError::system("naming a unix socket", e))?;
    let unix = UnixListener::bind_addr(&local_address)
        .map_err(|e| ReduceError::system("listening on a unix socket", e))?;
    let _guard = fork::guard(std::os::fd::AsFd::as_fd(&unix));
    let listener = ChannelListener::bind(SocketAddr::new(address, 0))
        .map_err(|e| fail(format!("cannot listen on {address}: {e}; set FIREFLY_BIND_ADDR")))?;
    let node = config.node_key.clone().unwrap_or_else(default_node_key);
    let zone = config.zone.clone().or_else(|| std::env::var("FIREFLY_ZONE").ok()).unwrap_or_default();
    if node.contains('\n') || zone.contains('\n') {
        return Err(ReduceError::invalid("the node key and the zone must be one line each"));
    }
    let fingerprint =
        config.secret.as_ref().map(|secret| to_hex(&secret.prove(&[b"reduce fingerprint"])[..4]));
    let fingerprint = fingerprint.unwrap_or_default();
    let card = Card { node, zone, socket, address: listener.local_addr(), fingerprint, options };
    let card_key = |r: u32| key(&format!("r{r}"));
    store.set(&card_key(rank), &card.encode()).map_err(|e| fail(e.to_string()))?;
    let deck = CardExchange { store, key: &key, deadline };
    let found = match rank {
        _ if store.is_at_hand() => deck.gather(size),
        0 => deck.gather(size).and_then(|cards| deck.publish(&cards).map(|()| cards)),
        _ => deck.read(),
    };
    let cards = found.map_err(|error| match error {
        StoreError::Timeout { .. } => {
            let missing = missing_ranks(store, card_key, 0..size);
            let missing = if missing.is_empty() { "0".to_owned() } else { missing.join(", ") };
            fail(format!("missing ranks after {limit:?}: {missing}"))
        }
        other => fail(other.to_string()),
    })?;
    let cards: Vec<Card> = cards
        .iter()
        .enumerate()
        .map(|(r, card)| {
            Card::decode(card)
                .ok_or_else(|| fail(format!("rank {r} runs an incompatible version of firefly-reduce")))
        })
        .collect::<Result<_, _>>()?;
    if cards.len() != size as usize {
        return Err(fail(format!("group size mismatch: rank 0 has a group of {} ranks", cards.len())));
    }
    check_own_card(&cards, rank, &card).map_err(&fail)?;
    if let Some(other) = cards.iter().position(|other| other.fingerprint != card.fingerprint) {
        return Err(fail(format!("ranks {rank} and {other} have different secrets: {SECRET_ADVICE}")));
    }
    let secret = shared_secret(config, store, &key("secret"), deadline).map_err(|e| fail(e.to_string()))?;
    let tag = generation(&config.group, &cards);
    let options = cards[0].options.clone();

    let of_all = |what: fn(&Card) -> &str| cards.iter().map(what).collect::<Vec<_>>();
    let placement = Placement::new(&of_all(|card| &card.node)).in_zones(&of_all(|card| &card.zone));
    // The ranks of this node in rank order; a rank's index among them is its ring's.
    let local: Vec<u32> = (0..size).filter(|&r| cards[r as usize].node == card.node).collect();
    let my_local = local.iter().position(|&r| r == rank).expect("a rank is on its own node");
    let mut links: Vec<Option<(Box<dyn Channel>, bool)>> = (0..size).map(|_| None).collect();
    let mut watches = Vec::new();
    let mut local_peers = Vec::new();
    let mut segment = None;
    let mut arena = None;
    let mut crowded = false;
    if local.len() > 1 {
        let (mine, fd) = Segment::create(rank, tag, local.len())?;
        let device = config.device.clone().or_else(|| std::env::var("FIREFLY_DEVICE").ok());
        numa::place_device_slots(&mine, device.as_deref());
        let mine = Arc::new(mine);
        let meeting = local::Meeting {
            group: &config.group,
            tag,
            rank,
            local: &local,
            sockets: local.iter().map(|&r| cards[r as usize].socket.as_str()).collect(),
            secret: &secret,
            deadline,
        };
        let peers = meeting.exchange(&unix, &fd, &doorbell).map_err(|e| e.during(&us))?;
        let mut segments: Vec<Option<Arc<Segment>>> = vec![None; size as usize];
        segments[rank as usize] = Some(mine.clone());
        let mut bells = Vec::new();
        for LocalPeer { rank: peer, segment: theirs, doorbell, process } in peers {
            let theirs = Arc::new(theirs);
            let bell = Arc::new(Doorbell::new(theirs.clone(), doorbell));
            let peer_local = local.iter().position(|&r| r == peer).expect("met as a local rank");
            let link = RingLink::new(mine.clone(), my_local, theirs.clone(), peer_local, bell.clone());
            links[peer as usize] = Some((Box::new(link), true));
            segments[peer as usize] = Some(theirs.clone());
            bells.push(bell);
            if !bugs::ENABLED || config.liveness {
                watches.push(Watch { rank: peer, process: Arc::new(process) });
            }
            local_peers.push((peer, theirs));
        }
        let segments: Vec<Arc<Segment>> = segments.into_iter().flatten().collect();
        crowded = cores::are_few(&segments.iter().map(|s| s.cores()).collect::<Vec<_>>());
        // Payloads that are to be checked take the links, which check them.
        if !options.checksums {
            arena = Some(Arena::new(my_local, local.clone(), segments, bells));
        }
        segment = Some(mine);
    }
    let (mut regions, mut common) = (None, None);
    if local.len() < size as usize {
        let options = network::options(config, size as usize - local.len())?;
        let channels =
            connect_remote(rank, tag, &cards, &card.node, &listener, (&secret, &options), deadline)
                .map_err(&fail)?;
        if let Some(why) = channels.iter().find_map(|(_, channel)| channel.why_not_rdma()) {
            network::tell_of_tcp(&options, why);
        }
        for (peer, channel) in channels {
            if channel.transport() == "rdma" {
                regions = Some(options.fabric.clone());
                common.clone_from(&options.common);
            }
            links[peer as usize] = Some((channel, false));
        }
    }
    let now = Instant::now();
    let mut wire = Wire::new(rank, tag, links, now);
    wire.checksums = options.checksums;
    wire.common = common;
    // A channel uses one port.
    let gbits = config.link_gbits.or(regions.as_ref().map(firefly_net::Fabric::max_port_gbits));
    wire.window = Window::of_link(gbits.unwrap_or(0.0));
    let mut engine =
        Engine::new(names, wire, arena, segment, local_peers, watches, config.heartbeat_timeout, now);
    engine.liveness = !bugs::ENABLED || config.liveness;
    engine.scratch = Scratch::new(regions);
    Ok(Parts { engine, doorbell, timeout: config.timeout, placement, options, crowded })
}

/// Names one forming of a group in headers, hellos and segments. The cards hold random names, so what
/// a rank of an earlier forming says is never taken for this one's.
fn generation(group: &str, cards: &[Card]) -> u32 {
    let all = fnv1a(&Vec::from_iter(group.bytes().chain(cards.iter().flat_map(Card::encode))));
    all as u32 ^ (all >> 32) as u32
}

/// A card that is not the one just published means that another group uses the same keys.
fn check_own_card(cards: &[Card], rank: u32, mine: &Card) -> Result<(), String> {
    if cards[rank as usize] == *mine {
        return Ok(());
    }
    Err(format!(
        "another process published itself as rank {rank} of this group: use another group name, or start each \
         rank once"
    ))
}

fn shared_secret(
    config: &Config,
    store: &dyn Store,
    key: &str,
    deadline: Instant,
) -> Result<ClusterSecret, StoreError> {
    if let Some(secret) = &config.secret {
        return Ok(secret.clone());
    }
    if config.rank == 0 {
        let secret = ClusterSecret::generate();
        store.set(key, secret.to_hex().as_bytes())?;
        return Ok(secret);
    }
    let bytes = store.get(key, deadline.saturating_duration_since(Instant::now()))?;
    std::str::from_utf8(&bytes)
        .ok()
        .and_then(ClusterSecret::from_hex)
        .ok_or_else(|| StoreError::Failed("rank 0 published an invalid secret".into()))
}

fn hello(rank: u32, tag: u32) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&HELLO_MAGIC);
    bytes[8..12].copy_from_slice(&rank.to_le_bytes());
    bytes[12..16].copy_from_slice(&tag.to_le_bytes());
    bytes
}

fn read_hello(bytes: &[u8; 32], tag: u32) -> Option<u32> {
    let rank = u32::from_le_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
    (*bytes == hello(rank, tag)).then_some(rank)
}

/// The ranks of other nodes and the channel to each.
type RemoteChannels = Vec<(u32, Box<dyn Channel>)>;

fn connect_remote(
    rank: u32,
    tag: u32,
    cards: &[Card],
    node: &str,
    listener: &ChannelListener,
    (secret, options): (&ClusterSecret, &ChannelOptions),
    deadline: Instant,
) -> Result<RemoteChannels, String> {
    let remote = |r: &u32| cards[*r as usize].node != node;
    let (lower, higher): (Vec<u32>, Vec<u32>) =
        (0..cards.len() as u32).filter(remote).partition(|&peer| peer < rank);
    // A peer that is slow to answer holds up neither the others nor those who dial this rank.
    let (next, over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let dial = || {
        let mut channels: RemoteChannels = Vec::new();
        while !over.load(Ordering::Relaxed) {
            let Some(&peer) = lower.get(next.fetch_add(1, Ordering::Relaxed)) else { break };
            let address = cards[peer as usize].address;
            match connect_channel(address, secret, hello(rank, tag), deadline, options) {
                Ok(channel) => channels.push((peer, channel)),
                Err(e) => {
                    over.store(true, Ordering::Relaxed);
                    return Err(format!("rank {peer} cannot be reached at {address}: {e}"));
                }
            }
        }
        Ok(channels)
    };
    std::thread::scope(|scope| {
        let dialling: Vec<_> = (0..lower.len().min(DIALLERS)).map(|_| scope.spawn(dial)).collect();
        let accepted = accept_remote(higher, tag, listener, (secret, options), deadline, &over);
        let mut channels = Vec::new();
        for made in dialling {
            channels.extend(made.join().map_err(|_| "a connection thread panicked".to_owned())??);
        }
        channels.extend(accepted?);
        Ok(channels)
    })
}

/// The channels of `expected`, who dial. Gives up when `over` is set.
fn accept_remote(
    mut expected: Vec<u32>,
    tag: u32,
    listener: &ChannelListener,
    (secret, options): (&ClusterSecret, &ChannelOptions),
    deadline: Instant,
    over: &AtomicBool,
) -> Result<RemoteChannels, String> {
    let mut channels = Vec::new();
    while !expected.is_empty() && !over.load(Ordering::Relaxed) {
        let until = deadline.min(Instant::now() + LOOK_EVERY);
        let (channel, greeting) = match listener.accept(secret, until, options) {
            Ok(accepted) => accepted,
            Err(ChannelError::Deadline(_)) if Instant::now() < deadline => continue,
            Err(e) => {
                over.store(true, Ordering::Relaxed);
                let missing: Vec<String> = expected.iter().map(u32::to_string).collect();
                return Err(format!("missing ranks: {} ({e})", missing.join(", ")));
            }
        };
        match read_hello(&greeting, tag) {
            Some(peer) if expected.contains(&peer) => {
                expected.retain(|&r| r != peer);
                channels.push((peer, channel));
            }
            _ => tracing::warn!("rejected a connection from another group"),
        }
    }
    Ok(channels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_card_round_trips() {
        let card = Card {
            node: "host a/1".into(),
            zone: "east".into(),
            socket: "firefly-reduce-00".into(),
            address: "127.0.0.1:80".parse().unwrap(),
            fingerprint: "0a1b2c3d".into(),
            options: Options::default(),
        };
        assert_eq!(Card::decode(&card.encode()), Some(card));
        assert_eq!(Card::decode(b"ffr6\na\n\nb\n127.0.0.1:80\n\n0 1 all_reduce direct max"), None);
        assert!(Card::decode(b"ffr7\na\n\nb\n127.0.0.1:80\n\n0 1 all_reduce direct max").is_some());
        assert_eq!(Card::decode(b"ffr7\na\n\nb\nnowhere\n\n0 1 all_reduce direct max"), None);
    }

    #[test]
    fn each_forming_has_a_generation_of_its_own() {
        let card = |socket: &str| Card {
            node: "n".into(),
            zone: String::new(),
            socket: socket.into(),
            address: "127.0.0.1:80".parse().unwrap(),
            fingerprint: String::new(),
            options: Options::default(),
        };
        let first = generation("g", &[card("a"), card("b")]);
        assert_eq!(first, generation("g", &[card("a"), card("b")]));
        // The second rank has come back: what it said before is not of this group.
        let second = generation("g", &[card("a"), card("c")]);
        assert_ne!(first, second);
        assert_eq!(read_hello(&hello(1, first), second), None);
        assert_ne!(first, generation("h", &[card("a"), card("b")]));
    }

    #[test]
    fn a_hello_of_another_group_is_refused() {
        assert_eq!(read_hello(&hello(3, 7), 7), Some(3));
        assert_eq!(read_hello(&hello(3, 8), 7), None);
        assert_eq!(read_hello(&[0; 32], 7), None);
    }
}
