//! Connections to a job's own listening sockets. All jobs on a node share its ports, so a port's number proves nothing.

use scheduler_job::variables::JOB_SECRET;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::MetadataExt;
use tokio::net::TcpStream;

const LOOPBACK: [IpAddr; 2] = [IpAddr::V6(Ipv6Addr::LOCALHOST), IpAddr::V4(Ipv4Addr::LOCALHOST)];
/// The state of a listening socket in the kernel's tables.
const LISTEN: &str = "0A";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Listener {
    address: IpAddr,
    port: u16,
    uid: u32,
    inode: u64,
}

/// Connects to the job's server on a port of the loopback address.
pub(super) async fn connect(port: u16) -> io::Result<TcpStream> {
    let (before, mut cause) =
        (listeners(port)?, "nothing listens on the loopback address; is its server up?");
    for address in LOOPBACK {
        let expected = receivers(&before, address);
        if let Some(refusal) = expected.iter().find_map(refusal) {
            cause = refusal;
        } else if !expected.is_empty()
            && let Ok(stream) = TcpStream::connect((address, port)).await
            // The port may have changed hands meanwhile. Nothing has been sent yet.
            && let current = receivers(&listeners(port)?, address)
            && current.iter().all(|listener| expected.contains(listener) || refusal(listener).is_none())
        {
            return Ok(stream);
        }
    }
    Err(io::Error::other(cause))
}

fn listeners(port: u16) -> io::Result<Vec<Listener>> {
    let mut found = Vec::new();
    for path in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let table = match File::open(path) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound && path.ends_with('6') => continue,
            table => table.map_err(|e| io::Error::new(e.kind(), format!("cannot read {path}: {e}")))?,
        };
        // The listeners come first. A busy node has many connections after them.
        for line in BufReader::new(table).lines().skip(1) {
            let Some(listener) = parse(&line?) else { break };
            found.extend((listener.port == port).then_some(listener));
        }
    }
    Ok(found)
}

/// A row of `/proc/net/tcp` or `tcp6`, if it describes a listener.
fn parse(row: &str) -> Option<Listener> {
    let [_, local, _, LISTEN, _, _, _, uid, _, inode, ..] = row.split_whitespace().collect::<Vec<_>>()[..]
    else {
        return None;
    };
    let (address, port) = local.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let address = address.or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_canonical();
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(Listener { address, port, uid: uid.parse().ok()?, inode: inode.parse().ok()? })
}

/// The listeners to which the kernel may give a connection to `address`.
fn receivers(listeners: &[Listener], address: IpAddr) -> Vec<Listener> {
    let matching = |is_ipv4: bool| -> Vec<Listener> {
        let is_wildcard = |own: IpAddr| own.is_unspecified() && own.is_ipv4() == is_ipv4;
        listeners.iter().filter(|own| own.address == address || is_wildcard(own.address)).copied().collect()
    };
    // A listener on `[::]` may also accept IPv4, but only if no IPv4 listener does.
    Some(matching(address.is_ipv4())).filter(|found| !found.is_empty()).unwrap_or_else(|| matching(false))
}

/// The reason why a listener is not this job's.
fn refusal(listener: &Listener) -> Option<&'static str> {
    let uid = rustix::process::geteuid().as_raw();
    if listener.uid != uid {
        return Some("another user's program listens on it; give the job a free port with --port");
    }
    let mut holders = holders(listener.inode, uid).peekable();
    // The descriptors of some processes cannot be read. Then only the user is known.
    (holders.peek().is_some() && !holders.any(is_in_job))
        .then_some("a program outside this job listens on it; give the job a free port with --port")
}

/// The user's processes that have a socket open.
fn holders(inode: u64, uid: u32) -> impl Iterator<Item = u32> {
    let (socket, entries) =
        (format!("socket:[{inode}]"), |path: &str| fs::read_dir(path).into_iter().flatten().flatten());
    let processes = entries("/proc").filter(move |entry| entry.metadata().is_ok_and(|own| own.uid() == uid));
    processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(move |pid: &u32| {
        let mut descriptors = entries(&format!("/proc/{pid}/fd"));
        descriptors.any(|fd| fs::read_link(fd.path()).is_ok_and(|target| target.as_os_str() == &*socket))
    })
}

/// Whether a process descends from this rank's shim, or from a process of another rank of this attempt.
fn is_in_job(pid: u32) -> bool {
    let shim = std::os::unix::process::parent_id();
    let marker = std::env::var(JOB_SECRET).map(|secret| format!("{JOB_SECRET}={secret}"));
    std::iter::successors(Some(pid), |pid| parent(*pid)).any(|pid| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let is_marker = |variable: &[u8]| marker.as_ref().is_ok_and(|marker| marker.as_bytes() == variable);
        pid == shim || environment.split(|byte| *byte == 0).any(is_marker)
    })
}

fn parent(pid: u32) -> Option<u32> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    String::from_utf8_lossy(&status).lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::net::TcpListener;

    #[test]
    fn listeners_of_both_families_are_found_with_their_owner() {
        for address in ["127.0.0.1", "0.0.0.0", "::1", "::", "::ffff:127.0.0.1"] {
            let address: IpAddr = address.parse().unwrap();
            let Ok(socket) = TcpListener::bind((address, 0)) else {
                return firefly_types::testing::skip("this machine has no IPv6");
            };
            let (port, inode) =
                (socket.local_addr().unwrap().port(), rustix::fs::fstat(&socket).unwrap().st_ino);
            let uid = rustix::process::geteuid().as_raw();
            let own = Listener { address: address.to_canonical(), port, uid, inode };
            assert!(listeners(port).unwrap().contains(&own), "{own:?}");
            assert_eq!(refusal(&own), None);
            assert!(refusal(&Listener { uid: uid + 1, ..own }).unwrap().contains("another user"));
        }
    }

    #[test]
    fn a_connection_goes_to_the_listeners_of_its_family_first() {
        let reached = |bound: &[&str]| {
            let listener = |own: &&str| Listener { address: own.parse().unwrap(), port: 1, uid: 0, inode: 0 };
            let all: Vec<_> = bound.iter().map(listener).collect();
            LOOPBACK
                .map(|to| receivers(&all, to).iter().map(|own| own.address.to_string()).collect::<String>())
        };
        assert_eq!(reached(&["127.0.0.1", "::1"]), ["::1", "127.0.0.1"]);
        assert_eq!(reached(&["0.0.0.0", "::"]), ["::", "0.0.0.0"]);
        assert_eq!(reached(&["::"]), ["::", "::"]);
        assert_eq!(reached(&["0.0.0.0"]), ["", "0.0.0.0"]);
        assert_eq!(reached(&["10.0.0.1", "fe80::1"]), ["", ""]);
    }

    proptest! {
        #[test]
        fn no_row_causes_a_panic(local in "[0-9A-Fé]{0,40}:[0-9A-F]{0,5}", rest in "( [0-9]{1,21}){0,8}") {
            parse(&format!("0: {local} 0:0 0A{rest}"));
        }
    }
}
