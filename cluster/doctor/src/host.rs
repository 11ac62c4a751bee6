//! A machine's description of itself, and its files for a bug report.

use crate::machine::{Plan, check_machine, mount_points};
use crate::probe::{knock, resolve};
use crate::protocol::{Port, PortKind, Report, UnixGroup};
use crate::redact::Redactor;
use firefly_net::Fabric;
use firefly_types::ClusterSecret;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

/// The UIDs and GIDs that distributions give to people.
const PEOPLE_UIDS: Range<u32> = 1000..60_000;
/// The size of the end of each log in a bug report.
const MAX_LOG_BYTES: u64 = 256 << 10;
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The roles that this machine is configured for.
#[derive(Clone, Debug, Default)]
pub struct Host {
    pub plan: Plan,
    /// The ports of the roles. A follower does not listen on its role's port.
    pub ports: Vec<Port>,
    /// The texts of the configuration by name.
    pub configs: BTreeMap<String, String>,
    /// Files with credentials, which must not appear in a bug report.
    pub secret_files: Vec<PathBuf>,
    /// Log files, apart from the systemd journal.
    pub logs: Vec<PathBuf>,
    /// Only `ff serve` accepts them.
    pub stop_orders: Option<crate::stop::Orders>,
}

impl Host {
    /// The roles of two configurations on one machine.
    pub fn merge(mut self, other: Self) -> Self {
        self.plan.agent |= other.plan.agent;
        self.plan.data_dirs.extend(other.plan.data_dirs);
        self.plan.disks.extend(other.plan.disks);
        self.ports.extend(other.ports);
        self.configs.extend(other.configs);
        self.secret_files.extend(other.secret_files);
        self.logs.extend(other.logs);
        self
    }

    /// Runs the machine's checks, and describes it.
    pub async fn inspect(&self) -> Report {
        let host_name = firefly_types::procfs::host_name().unwrap_or_default();
        let plan = self.plan.clone();
        let checks = tokio::task::spawn_blocking(move || (check_machine(&plan), mount_points(&plan)));
        let (checks, own_name, ports) = tokio::join!(checks, resolve(&host_name), self.open_ports());
        let (findings, mount_points) = checks.unwrap_or_default();
        let interfaces = firefly_types::interfaces::addresses().unwrap_or_default();
        let own = interfaces.iter().find(|interface| Some(interface.ip) == self.plan.address);
        let fabric = Fabric::shared().report();
        Report {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            kernel: read("/proc/sys/kernel/osrelease"),
            host_name,
            system: system(),
            addresses: interfaces.iter().map(|interface| interface.ip).collect(),
            interface: own.map(|own| own.interface.clone()).unwrap_or_default(),
            subnet: own.map(|own| subnet(own.ip, own.prefix)).unwrap_or_default(),
            mtu: own.and_then(|own| mtu(&own.interface)).unwrap_or(0),
            own_name,
            runs_jobs: self.plan.agent,
            is_member: self.ports.iter().any(|port| port.kind == PortKind::Member),
            ports,
            rdma: fabric.rails.into_iter().map(|rail| (rail.name, rail.why_not)).collect(),
            why_no_rdma: fabric.why_not,
            has_rdma_device: crate::machine::has_rdma_device(),
            users: people(&read("/etc/passwd")),
            groups: groups(&read("/etc/group")),
            mount_points,
            findings,
        }
    }

    async fn open_ports(&self) -> Vec<Port> {
        let Some(ip) = self.plan.address else { return Vec::new() };
        let results = join_all(self.ports.iter().map(|port| knock(SocketAddr::new(ip, port.number)))).await;
        // A firewall rule may also drop the machine's own connections, but only a closed port refuses them.
        let is_open = |result: &std::io::Result<()>| {
            !result.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
        };
        self.ports
            .iter()
            .zip(results)
            .filter(|(_, result)| is_open(result))
            .map(|(port, _)| port.clone())
            .collect()
    }

    /// A redactor that knows `secret` and this machine's other credentials.
    pub fn redactor(&self, secret: Option<&ClusterSecret>) -> Redactor {
        let mut redactor = Redactor::default();
        secret.into_iter().for_each(|secret| redactor.add_secret(secret));
        self.secret_files.iter().for_each(|file| redactor.add_file(&read(file)));
        redactor.add_environment(std::env::vars_os());
        redactor
    }

    /// The configurations and the ends of the logs by name, without secrets.
    pub async fn collect(&self, secret: Option<&ClusterSecret>) -> BTreeMap<String, String> {
        let mut files = self.configs.clone();
        files.extend(self.logs.iter().filter_map(|log| Some((log.display().to_string(), tail(log)?))));
        files.extend(journal().await.map(|text| ("journal".to_owned(), text)));
        let redactor = self.redactor(secret);
        files.into_iter().map(|(name, text)| (name, redactor.redact(&text))).collect()
    }
}

pub(crate) fn read(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).trim().to_owned()
}

/// See [`Report::system`].
pub(crate) fn system() -> String {
    let network = fs::read_link("/proc/thread-self/ns/net").unwrap_or_default();
    format!("{} {}", read("/proc/sys/kernel/random/boot_id"), network.display())
}

/// Asks the kernel directly, because `/sys` may show the interfaces of another network namespace.
fn mtu(interface: &str) -> Option<u32> {
    let socket = UnixDatagram::unbound().ok()?;
    // SAFETY: zeros are a valid ifreq, and its name stays terminated. The call fills in the MTU.
    unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        for (slot, byte) in request.ifr_name[..libc::IFNAMSIZ - 1].iter_mut().zip(interface.bytes()) {
            *slot = byte as libc::c_char;
        }
        let result = libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFMTU, &raw mut request);
        u32::try_from(request.ifr_ifru.ifru_mtu).ok().filter(|_| result == 0)
    }
}

fn subnet(ip: IpAddr, prefix: u32) -> String {
    let network: IpAddr = match ip {
        IpAddr::V4(ip) => Ipv4Addr::from(ip.to_bits() & !u32::MAX.checked_shr(prefix).unwrap_or(0)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from(ip.to_bits() & !u128::MAX.checked_shr(prefix).unwrap_or(0)).into(),
    };
    format!("{network}/{prefix}")
}

/// The people in `/etc/passwd`. Accounts from a directory service are the same on all machines.
fn people(passwd: &str) -> BTreeMap<String, u32> {
    let account = |line: &str| {
        let mut fields = line.split(':');
        Some((fields.next()?.to_owned(), fields.nth(1)?.parse().ok()?))
    };
    passwd.lines().filter_map(account).filter(|(_, uid)| PEOPLE_UIDS.contains(uid)).collect()
}

/// The groups in `/etc/group`, without those of system services.
fn groups(text: &str) -> BTreeMap<String, UnixGroup> {
    let group = |line: &str| {
        let mut fields = line.split(':');
        let (name, gid) = (fields.next()?.to_owned(), fields.nth(1)?.parse().ok()?);
        Some((
            name,
            UnixGroup { gid, members: fields.next()?.split_terminator(',').map(str::to_owned).collect() },
        ))
    };
    text.lines().filter_map(group).filter(|(_, group)| PEOPLE_UIDS.contains(&group.gid)).collect()
}

/// The last complete lines of a regular file.
fn tail(path: &Path) -> Option<String> {
    let start = fs::metadata(path).ok().filter(fs::Metadata::is_file)?.len().saturating_sub(MAX_LOG_BYTES);
    let (mut file, mut bytes) = (File::open(path).ok()?, Vec::new());
    file.seek(SeekFrom::Start(start)).and_then(|_| file.take(MAX_LOG_BYTES).read_to_end(&mut bytes)).ok()?;
    Some(last_lines(&bytes, start > 0))
}

/// A line that lacks its start could hold the rest of a secret, which the redactor would not recognise.
fn last_lines(bytes: &[u8], is_cut: bool) -> String {
    let text = String::from_utf8_lossy(bytes);
    if is_cut { text.split_once('\n').map_or("", |(_, rest)| rest) } else { &text }.to_owned()
}

async fn journal() -> Option<String> {
    let mut command = tokio::process::Command::new("journalctl");
    command.args(["--unit=firefly*", "--lines=2000", "--output=short-iso", "--no-pager", "--quiet"]);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let bytes = tokio::time::timeout(JOURNAL_TIMEOUT, output).await.ok()?.ok()?.stdout;
    let start = bytes.len().saturating_sub(MAX_LOG_BYTES as usize);
    (!bytes.is_empty()).then(|| last_lines(&bytes[start..], start > 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_people_are_listed() {
        let passwd =
            "root:x:0:0::/root:/bin/sh\nana:x:1001:100::/home/ana:/bin/sh\n+::::::\nnobody:x:65534:1\n\n";
        assert_eq!(people(passwd), BTreeMap::from([("ana".to_owned(), 1001)]));
        let found = groups("sudo:x:27:ana\nana:x:1001:\nvision:x:1002:ana,bo\n+:::\n");
        assert_eq!(
            found.values().map(|it| (it.gid, it.members.len())).collect::<Vec<_>>(),
            [(1001, 0), (1002, 2)]
        );
    }

    #[test]
    fn only_an_existing_interface_has_an_mtu() {
        assert!(mtu("lo").is_some_and(|bytes| bytes >= 1280));
        assert_eq!(mtu("no-such-interface-name"), None);
    }

    #[test]
    fn a_subnet_has_no_host_bits() {
        for (ip, prefix, expected) in
            [("10.1.2.3", 23, "10.1.2.0/23"), ("10.1.2.3", 32, "10.1.2.3/32"), ("fd00::1:2", 64, "fd00::/64")]
        {
            assert_eq!(subnet(ip.parse().unwrap(), prefix), expected);
        }
    }

    #[test]
    fn the_end_of_a_log_starts_with_a_complete_line() {
        let log = tempfile::NamedTempFile::new().unwrap();
        fs::write(&log, format!("{}\nlast\n", "x".repeat(MAX_LOG_BYTES as usize))).unwrap();
        assert_eq!(tail(log.path()).unwrap(), "last\n");
        assert_eq!(tail(Path::new("/dev/null")), None);
    }
}
