//! The servers that explain a set of failing network paths.
//!
//! A failing path does not say which of its ends is faulty. So the server that has failing paths with the most hosts is
//! blamed, and its paths are removed. That repeats until none is left. A server with a bad cable accuses everybody, and is
//! blamed itself.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Hosts that a reason names.
const MAX_NAMED_HOSTS: usize = 4;

/// A storage server, with all of its disks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Server<'a> {
    pub(crate) address: &'a str,
    pub(crate) host: &'a str,
}

/// The sender of a probe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Witness<'a> {
    Server(Server<'a>),
    /// The clients of one host that have the cluster secret.
    Client(&'a str),
    /// The clients of one access key. They only decide between servers that are equally suspect.
    Key(u64),
}

/// Probes that are not answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failure<'a> {
    pub(crate) from: Witness<'a>,
    pub(crate) to: Server<'a>,
    /// For how long, while both ends were running.
    pub(crate) duration: Duration,
    pub(crate) answers_small: bool,
}

impl<'a> Failure<'a> {
    /// The servers at its ends, each with the other end.
    fn ends(&self) -> impl Iterator<Item = (Server<'a>, Witness<'a>)> + use<'a> {
        let sender =
            if let Witness::Server(from) = self.from { Some((from, Witness::Server(self.to))) } else { None };
        [(self.to, self.from)].into_iter().chain(sender)
    }

    pub(crate) fn involves(&self, address: &str) -> bool {
        self.ends().any(|(server, _)| server.address == address)
    }
}

/// The failing paths of one server, each with its other end.
#[derive(Debug)]
pub(crate) struct Evidence<'a> {
    pub(crate) server: Server<'a>,
    paths: Vec<(Witness<'a>, Failure<'a>)>,
}

impl<'a> Evidence<'a> {
    pub(crate) fn against(server: Server<'a>, failures: &[Failure<'a>]) -> Self {
        let path =
            |failure: &Failure<'a>| Some((failure.ends().find(|(end, _)| *end == server)?.1, *failure));
        Self { server, paths: failures.iter().filter_map(path).collect() }
    }

    /// The hosts at the other end of the paths that have failed for at least `duration`.
    fn hosts(&self, duration: Duration) -> BTreeSet<&'a str> {
        let host = |(other, failure): &(Witness<'a>, Failure)| match other {
            Witness::Server(Server { host, .. }) | Witness::Client(host) if failure.duration >= duration => {
                Some(*host)
            }
            _ => None,
        };
        self.paths.iter().filter_map(host).collect()
    }

    /// Whether its paths with two hosts have failed for `several`, or one path with another server for `single`. Such a
    /// path blocks the chains of both servers, so one of them must leave. One client proves nothing.
    pub(crate) fn is_sufficient(&self, several: Duration, single: Duration) -> bool {
        self.hosts(several).len() >= 2
            || self
                .paths
                .iter()
                .any(|(other, failure)| matches!(other, Witness::Server(_)) && failure.duration >= single)
    }

    /// The server with the highest rank is blamed first. Clients that cannot reach the metadata leader's host cannot work
    /// anyway, so that host wins a tie.
    fn rank(&self, metadata_host: Option<&str>) -> impl Ord + use<> {
        let others = || self.paths.iter().map(|(other, _)| other);
        let keys: BTreeSet<_> = others().filter(|other| matches!(other, Witness::Key(_))).collect();
        let servers: BTreeSet<_> = others().filter(|other| matches!(other, Witness::Server(_))).collect();
        let is_inbound = self.paths.iter().any(|(_, failure)| failure.to == self.server);
        (
            self.hosts(Duration::ZERO).len(),
            keys.len(),
            servers.len(),
            Some(self.server.host) != metadata_host,
            is_inbound,
        )
    }

    /// The evidence, for operators.
    pub(crate) fn describe(&self) -> String {
        let hosts = self.hosts(Duration::ZERO);
        let mut names = hosts.iter().copied().take(MAX_NAMED_HOSTS).collect::<Vec<_>>().join(", ");
        if hosts.len() > MAX_NAMED_HOSTS {
            names += &format!(" and {} more hosts", hosts.len() - MAX_NAMED_HOSTS);
        }
        let trusted = self.paths.iter().filter(|(other, _)| !matches!(other, Witness::Key(_)));
        let any = |test: &dyn Fn(&Failure) -> bool| trusted.clone().any(|(_, failure)| test(failure));
        let address = self.server.address;
        if any(&|failure| failure.answers_small) {
            return format!("{address} exchanges only small packets with {names} (probable MTU mismatch)");
        }
        match (any(&|failure| failure.to == self.server), any(&|failure| failure.to != self.server)) {
            (true, false) => format!("{names} cannot connect to {address} (changed address, or firewall)"),
            (false, true) => format!("{address} cannot connect to {names} (firewall, or one-way link)"),
            _ => format!(
                "{address} cannot connect to {names}, nor the reverse (route, firewall, or one-way link)"
            ),
        }
    }
}

/// The servers that explain all `failures`, the most suspect first. `None` if `is_plausible` refuses them.
pub(crate) fn blame<'a>(
    mut failures: Vec<Failure<'a>>,
    metadata_host: Option<&str>,
    is_plausible: impl Fn(&[Evidence]) -> bool,
) -> Option<Vec<Evidence<'a>>> {
    let mut blamed = Vec::new();
    loop {
        let mut paths = BTreeMap::<_, Vec<_>>::new();
        for failure in &failures {
            failure
                .ends()
                .for_each(|(server, other)| paths.entry(server).or_default().push((other, *failure)));
        }
        let suspects = paths.into_iter().map(|(server, paths)| Evidence { server, paths });
        let suspects = suspects.filter(|evidence| evidence.is_sufficient(Duration::ZERO, Duration::ZERO));
        let Some(worst) = suspects.max_by_key(|evidence| evidence.rank(metadata_host)) else {
            return Some(blamed);
        };
        failures.retain(|failure| !failure.involves(worst.server.address));
        blamed.push(worst);
        if !is_plausible(&blamed) {
            return None;
        }
    }
}
