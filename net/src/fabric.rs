//! What this machine can reach its peers by: RDMA devices (rails) beside TCP, and how each kind of
//! traffic is marked on the wire. Opened once per process, because registrations of memory belong
//! to an open device.
//!
//! Selection: `transport = auto` uses every port of every RDMA device that is up, and TCP beside
//! and below it; `devices` narrows it. Which rail reaches which peer is found out for each
//! connection (`rpc::carrier`, `channel::connect`). What was found, what is used and why something
//! is not is in the [`FabricReport`].

use crate::verbs::port::Addressing;
use crate::verbs::{ActiveRail, Device, Rail, Watcher};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use socket2::SockRef;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::str::FromStr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

/// Environment variable that overrides [`NetOptions::transport`].
pub const TRANSPORT_VARIABLE: &str = "FIREFLY_TRANSPORT";
/// Environment variable that overrides [`NetOptions::devices`]: names with commas between.
pub const DEVICES_VARIABLE: &str = "FIREFLY_RDMA_DEVICES";
/// Environment variable that overrides [`NetOptions::partition_key`].
pub const PARTITION_VARIABLE: &str = "FIREFLY_RDMA_PKEY";
/// Environment variable that overrides [`NetOptions::trusted_networks`], separated by commas.
const TRUSTED_VARIABLE: &str = "FIREFLY_TRUSTED_NETWORKS";

/// Which transports may be used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// RDMA where both sides have an active device and reach each other by it, TCP elsewhere.
    #[default]
    Auto,
    /// TCP only.
    Tcp,
    /// RDMA only: a peer that cannot be reached by it is an error that says why.
    Rdma,
}

impl FromStr for Transport {
    type Err = FabricError;

    fn from_str(s: &str) -> Result<Self, FabricError> {
        match s {
            "auto" => Ok(Transport::Auto),
            "tcp" => Ok(Transport::Tcp),
            "rdma" => Ok(Transport::Rdma),
            other => Err(FabricError::Transport(other.to_owned())),
        }
    }
}

/// What a connection carries; each kind may be marked differently so that switches can tell them
/// apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// File data.
    Storage,
    /// Metadata and other small calls.
    Control,
    /// Collectives.
    Collective,
}

/// How one kind of traffic is marked. Zero is the network's default class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Class {
    /// InfiniBand service level, 0 to 15.
    pub service_level: u8,
    /// Traffic class of RoCE packets and type of service (IP_TOS) of TCP packets: the DSCP times four.
    pub traffic_class: u8,
}

/// What can be told about the network. What is left out is found out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NetOptions {
    /// Allowed transports: auto, tcp or rdma. Default auto. `FIREFLY_TRANSPORT` overrides it.
    pub transport: Transport,
    /// RDMA devices to use: "mlx5_0" (all its ports), "mlx5_0:2" (one port) or "mlx5_*" (all devices with
    /// that prefix, possibly none). Default: all. `FIREFLY_RDMA_DEVICES` (comma-separated) overrides it.
    pub devices: Vec<String>,
    /// InfiniBand partition key (P_Key), such as 0x8002. Ports outside that partition are not used. Default: the first
    /// key of each port. `FIREFLY_RDMA_PKEY` overrides it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition_key: Option<u16>,
    /// The only entry of a RoCE port's GID table to use, as with `NCCL_IB_GID_INDEX`. Default: the entry that best
    /// matches each peer's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gid_index: Option<u8>,
    /// Use type 2 memory windows on devices that have them, so that a peer can access a buffer only during
    /// its call, not for as long as the memory is registered. Costs one work request per payload. Default
    /// false, because it relies on the driver: Soft-RoCE in Linux 6.12 mishandles it when packets are lost.
    pub memory_windows: bool,
    /// Subnets within which this machine and its jobs connect without encryption, to save CPU time, such as
    /// "10.1.0.0/16". Default: none. `FIREFLY_TRUSTED_NETWORKS` (comma-separated) overrides it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub trusted_networks: Vec<IpNet>,
    /// Refuse all plaintext, also within a machine and a trusted network. It disables RDMA and must be the same on all
    /// nodes. Default false: only TCP between machines is encrypted.
    pub tls: bool,
    /// Traffic class of file data.
    pub storage: Class,
    /// Traffic class of metadata and other small calls.
    pub control: Class,
    /// Traffic class of collectives.
    pub collective: Class,
    /// RDMA acknowledgement timeout for collectives, after which the adapter retransmits a packet: 4.096
    /// microseconds times two to this power, at most 31. Default 18: with the retries, a path may be down for
    /// eight seconds.
    pub collective_timeout: Option<u8>,
    /// Number of retransmissions before the peer counts as lost, at most 7. Default 7.
    pub collective_retries: Option<u8>,
}

/// Whether a connection to `ip` stays on this machine.
pub(crate) fn is_loopback(ip: IpAddr) -> bool {
    #[cfg(test)]
    if ip == crate::verbs::null::REMOTE_HOST {
        return false;
    }
    ip.to_canonical().is_loopback()
}

impl NetOptions {
    /// How `traffic` is marked.
    pub fn class(&self, traffic: Traffic) -> Class {
        match traffic {
            Traffic::Storage => self.storage,
            Traffic::Control => self.control,
            Traffic::Collective => self.collective,
        }
    }

    fn addressing(&self) -> Addressing {
        Addressing { partition_key: self.partition_key, gid_index: self.gid_index }
    }

    /// Whether a TCP connection that this process has opened is to be encrypted.
    pub(crate) fn encrypts(&self, socket: &impl AsFd) -> bool {
        let socket = SockRef::from(socket);
        let ends = [socket.local_addr(), socket.peer_addr()].map(|end| Some(end.ok()?.as_socket()?.ip()));
        let [Some(local), Some(peer)] = ends else { return true };
        self.encrypts_between(local.to_canonical(), peer.to_canonical())
    }

    fn encrypts_between(&self, local: IpAddr, peer: IpAddr) -> bool {
        let is_trusted = |ip: IpAddr| self.trusted_networks.iter().any(|network| network.contains(&ip));
        let is_same_machine = local == peer || is_loopback(peer);
        self.tls || !(is_same_machine || is_trusted(local) && is_trusted(peer))
    }

    /// The time limit and number of repeats of collectives' queue pairs, as verbs take them. Nothing can stand in for a
    /// rank, so they are longer than those of calls, which have other ways to go.
    pub(crate) fn collective_repeats(&self) -> (u8, u8) {
        (self.collective_timeout.unwrap_or(18), self.collective_retries.unwrap_or(7))
    }

    /// These options with what the environment overrides.
    ///
    /// # Errors
    /// A variable holds a value that means nothing.
    pub fn overridden(mut self) -> Result<NetOptions, FabricError> {
        let read = |name| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
        if let Some(text) = read(PARTITION_VARIABLE) {
            self.partition_key = Some(parse_partition_key(&text)?);
        }
        if let Some(text) = read(TRUSTED_VARIABLE) {
            self.trusted_networks = parse_networks(&text)?;
        }
        self.overridden_by(read(TRANSPORT_VARIABLE), read(DEVICES_VARIABLE))
    }

    fn overridden_by(
        mut self,
        transport: Option<String>,
        devices: Option<String>,
    ) -> Result<NetOptions, FabricError> {
        if let Some(value) = transport {
            self.transport = value.parse()?;
        }
        if let Some(value) = devices {
            self.devices = value.split(',').map(|name| name.trim().to_owned()).collect();
        }
        Ok(self)
    }
}

fn parse_partition_key(text: &str) -> Result<u16, FabricError> {
    let key = text.strip_prefix("0x").map_or_else(|| text.parse(), |digits| u16::from_str_radix(digits, 16));
    key.map_err(|_| FabricError::PartitionKey(text.to_owned()))
}

fn parse_networks(text: &str) -> Result<Vec<IpNet>, FabricError> {
    let networks = text.split(',').map(str::trim).filter(|network| !network.is_empty());
    networks.map(|network| network.parse().map_err(|_| FabricError::Network(network.to_owned()))).collect()
}

/// Why options of the network cannot be followed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FabricError {
    /// No such transport.
    #[error(
        "{0:?} is not a valid transport: use auto, tcp or rdma (option net.transport, or \
         {TRANSPORT_VARIABLE})"
    )]
    Transport(String),
    /// Not the name of a device.
    #[error(
        "{0:?} is not a valid RDMA device name: use names such as mlx5_0, mlx5_0:1 or mlx5_* (option \
         net.devices, or {DEVICES_VARIABLE})"
    )]
    DeviceName(String),
    /// A device that was named is not there.
    #[error(
        "there is no RDMA device {name:?} (option net.devices, or {DEVICES_VARIABLE}); this machine has: \
         {found}. To make a device optional, use a pattern such as mlx5_*"
    )]
    NoSuchDevice {
        /// As asked for.
        name: String,
        /// What there is.
        found: String,
    },
    /// Not a number of 16 bits.
    #[error("{0:?} is not a valid partition key: set {PARTITION_VARIABLE} to a number such as 0x8002")]
    PartitionKey(String),
    /// Not an address with a prefix length.
    #[error("{0:?} is not a valid subnet: set {TRUSTED_VARIABLE} to subnets such as 10.1.0.0/16")]
    Network(String),
    /// An InfiniBand service level is a number of four bits.
    #[error("service level {0} exceeds the maximum of 15")]
    ServiceLevel(u8),
    /// A queue pair's time limit has five bits, its number of repeats three.
    #[error("collective_timeout is {0} and collective_retries is {1}: the limits are 31 and 7")]
    Repeats(u8, u8),
    /// [`Fabric::install`] came after the first use.
    #[error("cannot set network options: this process is already using the network")]
    InUse,
}

/// Which ports `devices` asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Wanted {
    name: String,
    /// `name` is a prefix.
    prefix: bool,
    port: Option<u8>,
}

impl Wanted {
    fn parse(text: &str) -> Result<Wanted, FabricError> {
        let bad = || FabricError::DeviceName(text.to_owned());
        let (name, port) = match text.split_once(':') {
            Some((name, port)) => (name, Some(port.parse().ok().filter(|p| *p > 0).ok_or_else(bad)?)),
            None => (text, None),
        };
        let (name, prefix) = match name.strip_suffix('*') {
            Some(name) => (name, true),
            None => (name, false),
        };
        let known = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
        if (name.is_empty() && !prefix) || !name.chars().all(known) {
            return Err(bad());
        }
        Ok(Wanted { name: name.to_owned(), prefix, port })
    }

    fn takes_device(&self, device: &str) -> bool {
        if self.prefix { device.starts_with(&self.name) } else { device == self.name }
    }

    fn takes(&self, device: &str, port: u8) -> bool {
        self.takes_device(device) && self.port.is_none_or(|p| p == port)
    }
}

/// One rail as it is now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RailReport {
    /// As the system names it, such as "mlx5_0"; with ":2" for a second port.
    pub name: String,
    /// Whether it can be used.
    pub up: bool,
    /// Why it cannot, in words: "port 1 is down".
    pub why_not: Option<String>,
    /// "infiniband" or "ethernet".
    pub link_layer: Option<String>,
    /// IP address of a RoCE port.
    pub address: Option<IpAddr>,
    /// The GID that connections use, and its place in the port's table.
    pub gid: Option<String>,
    /// See `gid`.
    pub gid_index: Option<u8>,
    /// "RoCE v2" or "IB/RoCE v1".
    pub gid_kind: Option<String>,
    /// Bytes of the largest packet.
    pub mtu: Option<u32>,
    /// Network interface of a RoCE port.
    pub interface: Option<String>,
    /// Whether rights given to peers end with their calls.
    pub memory_windows: bool,
    /// What this process has done with its device.
    pub work: RailWork,
}

/// Work that this process gave to a device, since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RailWork {
    /// Queue pairs made.
    pub queue_pairs: u64,
    /// Memory regions registered.
    pub registrations: u64,
    /// SENDs posted.
    pub sends: u64,
    /// WRITEs posted, those with immediate included.
    pub writes: u64,
    /// READs posted.
    pub reads: u64,
    /// Bytes of all of these.
    pub bytes: u64,
    /// Receives posted.
    pub receives: u64,
    /// Completions taken.
    pub completions: u64,
    /// Completion events taken.
    pub events: u64,
    /// Of the SENDs and WRITEs, those carried within the request itself.
    pub inline: u64,
    /// Memory windows bound: rights given to a peer for one call.
    pub binds: u64,
    /// Memory windows taken back by this side; peers take back most of them with their answers.
    pub invalidations: u64,
}

/// What this process reaches its peers by.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FabricReport {
    /// What was asked for.
    pub transport: Transport,
    /// Why RDMA is not used at all, if it is not: "libibverbs.so.1 is not installed", "no RDMA
    /// device", "rxe0: port 1 is down", "TCP was asked for".
    pub why_not: Option<String>,
    /// The RDMA ports that may be used, up or down.
    pub rails: Vec<RailReport>,
}

struct Inner {
    options: NetOptions,
    rails: Vec<Arc<Rail>>,
    /// Why there are no rails.
    why_none: Option<String>,
    /// Options that could not be followed: nothing is reached then.
    invalid: Option<FabricError>,
    /// Before the rails it would be joined by: it holds them.
    _watcher: Option<Watcher>,
}

/// The transports of this process. Cloning shares the open devices.
#[derive(Clone)]
pub struct Fabric(Arc<Inner>);

impl Fabric {
    /// Opens what `options` allows and this machine has. A machine without RDMA uses TCP, and
    /// [`Fabric::why_not`] says why.
    ///
    /// # Errors
    /// The options name what does not exist.
    pub fn open(options: NetOptions) -> Result<Fabric, FabricError> {
        for class in [options.storage, options.control, options.collective] {
            if class.service_level > 15 {
                return Err(FabricError::ServiceLevel(class.service_level));
            }
        }
        let (timeout, retries) = options.collective_repeats();
        if timeout > 31 || retries > 7 {
            return Err(FabricError::Repeats(timeout, retries));
        }
        let wanted = options.devices.iter().map(|text| Wanted::parse(text)).collect::<Result<Vec<_>, _>>()?;
        let (rails, why_none) = match options.transport {
            _ if options.tls => (Vec::new(), Some("TLS is enabled, and RDMA does not support it".to_owned())),
            Transport::Tcp => (Vec::new(), Some("TCP was asked for".to_owned())),
            Transport::Auto | Transport::Rdma => match Device::names() {
                Ok(names) => find_rails(&wanted, &names, &options)?,
                Err(reason) => (Vec::new(), Some(reason)),
            },
        };
        let watcher = match rails.is_empty() {
            true => None,
            false => match Watcher::start(rails.clone()) {
                Ok(watcher) => Some(watcher),
                Err(e) => {
                    // Failures then show in the work itself, later.
                    tracing::warn!(error = %e, "cannot watch for events of RDMA devices");
                    None
                }
            },
        };
        Ok(Fabric(Arc::new(Inner { options, rails, why_none, invalid: None, _watcher: watcher })))
    }

    /// TCP only.
    pub fn tcp() -> Fabric {
        let options = NetOptions { transport: Transport::Tcp, ..NetOptions::default() };
        let why_none = Some("TCP was asked for".to_owned());
        Fabric(Arc::new(Inner { options, rails: Vec::new(), why_none, invalid: None, _watcher: None }))
    }

    /// All ports of an open device.
    #[cfg(test)]
    pub(crate) fn of_device(device: &Arc<Device>, options: NetOptions) -> Fabric {
        let rails =
            (1..=device.limits().ports).map(|port| Rail::new(device, port, options.addressing())).collect();
        Fabric(Arc::new(Inner { options, rails, why_none: None, invalid: None, _watcher: None }))
    }

    /// The process's fabric: what [`Fabric::install`] opened, else one by the environment. If the
    /// environment asks for what does not exist, each attempt to connect fails with
    /// [`Fabric::invalid`].
    pub fn shared() -> Fabric {
        if cfg!(test) {
            // Tests look into streams; those of other carriers name their fabric.
            return Fabric::tcp();
        }
        SHARED
            .get_or_init(|| {
                NetOptions::default().overridden().and_then(Fabric::open).unwrap_or_else(|error| {
                    tracing::error!(%error, "cannot apply the network options");
                    let options = NetOptions::default();
                    let why_none = Some(error.to_string());
                    let rails = Vec::new();
                    Fabric(Arc::new(Inner { options, rails, why_none, invalid: Some(error), _watcher: None }))
                })
            })
            .clone()
    }

    /// Opens the process's fabric, before its first use, with what the environment overrides.
    ///
    /// # Errors
    /// The options name what does not exist, or the network is in use already, with other options.
    pub fn install(options: NetOptions) -> Result<(), FabricError> {
        let options = options.overridden()?;
        if SHARED.get().is_none() {
            // Another thread may be faster.
            let _ = SHARED.set(Fabric::open(options.clone())?);
        }
        let is_open = SHARED.get().is_some_and(|open| *open.options() == options);
        if is_open { Ok(()) } else { Err(FabricError::InUse) }
    }

    /// What was asked for.
    pub fn options(&self) -> &NetOptions {
        &self.0.options
    }

    /// Options that could not be followed: whoever connects must fail with it.
    pub fn invalid(&self) -> Option<&FabricError> {
        self.0.invalid.as_ref()
    }

    /// Why RDMA is not used at all, if it is not.
    pub fn why_not(&self) -> Option<String> {
        if self.0.why_none.is_some() {
            return self.0.why_none.clone();
        }
        let mut reasons = Vec::new();
        for rail in &self.0.rails {
            match rail.port() {
                Ok(_) => return None,
                Err(reason) => reasons.push(format!("{}: {reason}", rail.device.name())),
            }
        }
        Some(reasons.join("; "))
    }

    /// What there is, and what is used of it.
    pub fn report(&self) -> FabricReport {
        FabricReport {
            transport: self.0.options.transport,
            why_not: self.why_not(),
            rails: self.0.rails.iter().map(|rail| report(rail)).collect(),
        }
    }

    /// The speed of the fastest RDMA port that is up, in Gbit/s; 0 if it is unknown.
    pub fn max_port_gbits(&self) -> f64 {
        let speeds = self.rails().iter().filter_map(|rail| Some(rail.port().ok()?.speed));
        f64::from(speeds.max().unwrap_or(0)) / 10.0
    }

    /// The ports that may be used, up or down; the order stays.
    pub(crate) fn rails(&self) -> &[Arc<Rail>] {
        &self.0.rails
    }

    /// Those that are up, each with the address to use for a connection from `local`.
    pub(crate) fn active_rails(&self, local: IpAddr) -> Vec<ActiveRail> {
        let active = |(number, rail): (usize, &Arc<Rail>)| {
            Some(ActiveRail { number, rail: rail.clone(), port: rail.port().ok()?.at(local) })
        };
        self.0.rails.iter().enumerate().filter_map(active).collect()
    }
}

static SHARED: OnceLock<Fabric> = OnceLock::new();

impl std::fmt::Debug for Fabric {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fabric").field("options", &self.0.options).field("rails", &self.0.rails).finish()
    }
}

/// The ports of the devices `names` that are wanted; all if none was named.
fn find_rails(
    wanted: &[Wanted],
    names: &[String],
    options: &NetOptions,
) -> Result<(Vec<Arc<Rail>>, Option<String>), FabricError> {
    let found = || if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    for one in wanted.iter().filter(|w| !w.prefix) {
        if !names.iter().any(|name| one.takes_device(name)) {
            return Err(FabricError::NoSuchDevice { name: one.name.clone(), found: found() });
        }
    }
    let (mut rails, mut problems) = (Vec::new(), Vec::new());
    for name in names.iter().filter(|n| wanted.is_empty() || wanted.iter().any(|w| w.takes_device(n))) {
        let device = match Device::open(name, options.memory_windows) {
            Ok(device) => device,
            Err(e) => {
                problems.push(e.to_string());
                continue;
            }
        };
        let ports = 1..=device.limits().ports;
        for one in wanted.iter().filter(|w| !w.prefix && w.takes_device(name)) {
            if one.port.is_some_and(|port| !ports.contains(&port)) {
                let name = format!("{name}:{}", one.port.unwrap_or(0));
                return Err(FabricError::NoSuchDevice { name, found: found() });
            }
        }
        let ports = ports.filter(|port| wanted.is_empty() || wanted.iter().any(|w| w.takes(name, *port)));
        rails.extend(ports.map(|port| Rail::new(&device, port, options.addressing())));
    }
    let why_none = match (rails.is_empty(), problems.is_empty(), names.is_empty()) {
        (false, ..) => None,
        (true, false, _) => Some(problems.join("; ")),
        (true, true, true) => Some("no RDMA device".to_owned()),
        (true, true, false) => Some(format!("no RDMA device matches; this machine has: {}", found())),
    };
    for problem in problems {
        tracing::warn!(%problem, "skipping an RDMA device");
    }
    Ok((rails, why_none))
}

fn report(rail: &Rail) -> RailReport {
    let port = rail.port();
    let (up, why_not) = (port.is_ok(), port.as_ref().err().cloned());
    let port = port.ok();
    let port = port.as_ref();
    let counters = &rail.device.counters;
    let n = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
    RailReport {
        name: rail.name(),
        up,
        why_not,
        link_layer: port.map(|p| p.link.name().to_owned()),
        address: port.map(|p| p.gid.address()),
        gid: port.map(|p| std::net::Ipv6Addr::from(p.gid.raw).to_string()),
        gid_index: port.map(|p| p.gid.index),
        gid_kind: port.map(|p| p.gid.kind.name().to_owned()),
        mtu: port.map(|p| p.mtu_bytes()),
        interface: port.and_then(|p| p.netdev.clone()),
        memory_windows: rail.device.has_windows(),
        work: RailWork {
            queue_pairs: n(&counters.queue_pairs),
            registrations: n(&counters.registrations),
            sends: n(&counters.sends),
            writes: n(&counters.writes),
            reads: n(&counters.reads),
            bytes: n(&counters.bytes),
            receives: n(&counters.receives),
            completions: n(&counters.completions),
            events: n(&counters.events),
            inline: n(&counters.inline),
            binds: n(&counters.binds),
            invalidations: n(&counters.invalidations),
        },
    }
}

#[cfg(test)]
#[path = "fabric_tests.rs"]
mod tests;
