//! The conclusions from the tests between machines: ports, packet sizes, names and RDMA.

use super::blame::{Blame, Pair, blame};
use crate::finding::Finding;
use crate::protocol::{Path, PortKind, Report};
use crate::survey::Machine;
use crate::words::list;
use std::collections::{BTreeMap, BTreeSet};

struct Paths<'a> {
    machines: &'a [Machine],
    all: BTreeMap<Pair, &'a Path>,
}

pub(super) fn diagnose(machines: &[Machine]) -> Vec<Finding> {
    let mut all = BTreeMap::new();
    // A machine that is off has its own finding.
    for (to, target) in machines.iter().enumerate().filter(|(_, to)| to.report.is_some() || to.is_alive) {
        let sources = machines.iter().enumerate();
        all.extend(sources.filter_map(|(from, source)| Some(((from, to), source.paths.get(&target.host)?))));
    }
    let paths = Paths { machines, all };
    let ports = [PortKind::Server, PortKind::Member, PortKind::Job].map(|kind| paths.ports(kind)).concat();
    [paths.connections(), ports, paths.packet_sizes(), paths.names(), paths.rdma()].concat()
}

/// The commands that open TCP ports in the common firewalls.
pub(super) fn open_ports(ports: &[u16]) -> String {
    let ufw: Vec<String> = ports.iter().map(u16::to_string).collect();
    let firewalld: String = ports.iter().map(|port| format!(" --add-port={port}/tcp")).collect();
    format!(
        "`ufw allow {}/tcp`, or `firewall-cmd --permanent{firewalld} && firewall-cmd --reload`",
        ufw.join(",")
    )
}

/// The commands that admit all traffic from the network of the machine with this report.
fn trust_subnet(report: Option<&Report>) -> String {
    let subnet = report.map(|report| report.subnet.as_str()).filter(|subnet| !subnet.is_empty());
    let subnet = subnet.unwrap_or("SUBNET");
    format!(
        "`ufw allow from {subnet}`, or `firewall-cmd --permanent --zone=trusted --add-source={subnet} && \
         firewall-cmd --reload`"
    )
}

/// Whether no connection at all succeeded.
fn is_cut(path: &Path) -> bool {
    !path.ports.is_empty() && path.ports.iter().all(|(_, error)| error.is_some())
}

impl Paths<'_> {
    /// `has_failed` returns `None` for a path on which the test has not run.
    fn blame(&self, has_failed: impl Fn(Pair, &Path) -> Option<bool>) -> Vec<Blame> {
        blame(&self.all.iter().filter_map(|(pair, path)| Some((*pair, has_failed(*pair, path)?))).collect())
    }

    fn peers(&self, blame: &Blame) -> String {
        if blame.is_total && self.machines.len() > 2 {
            return "the other machines".to_owned();
        }
        list(&blame.peers().map(|peer| self.machines[peer].label()).collect::<Vec<_>>())
    }

    fn report(&self, machine: usize) -> Option<&Report> {
        self.machines[machine].report.as_ref()
    }

    fn on(&self, blame: &Blame, finding: Finding) -> Finding {
        finding.on(self.machines[blame.machine].label())
    }

    /// The first error of the blamed connections.
    fn cause(&self, blame: &Blame) -> &str {
        let ports = blame.pairs.iter().flat_map(|pair| &self.all[pair].ports);
        ports.into_iter().find_map(|(_, error)| error.as_deref()).unwrap_or_default()
    }

    fn connections(&self) -> Vec<Finding> {
        let finding = |blame: &Blame| {
            let (peers, cause) = (self.peers(blame), self.cause(blame));
            let finding = if cause.contains("does not resolve") {
                let problem = format!("connections between it and {peers} fail: {cause}");
                Finding::error("names", problem, "add the name to DNS, or to /etc/hosts on every machine")
            } else if blame.is_target {
                let problem = format!(
                    "{peers} cannot connect to it on any port ({cause}): a firewall or route blocks them"
                );
                Finding::error("ports", problem, trust_subnet(self.report(blame.pairs[0].0)))
            } else {
                let problem = format!(
                    "it cannot connect to {peers} on any port ({cause}): a firewall or route blocks it"
                );
                Finding::error(
                    "ports",
                    problem,
                    "correct its outgoing rules or routes: `nft list ruleset; ip route`",
                )
            };
            self.on(blame, finding)
        };
        // Only the diagnostics port of a silent machine may have been tested, and its silence has a finding.
        let is_tested = |to: usize, path: &Path| self.report(to).is_some() || path.ports.len() > 1;
        self.blame(|(_, to), path| is_tested(to, path).then(|| is_cut(path))).iter().map(finding).collect()
    }

    fn ports(&self, kind: PortKind) -> Vec<Finding> {
        let tested = |to: usize, path: &'_ Path| -> Vec<_> {
            let is_relevant = |role: &str| self.report(to).is_some() || role != "doctor";
            let ports = path.ports.iter().filter(|(port, _)| port.kind == kind && is_relevant(&port.role));
            ports.cloned().collect()
        };
        let has_failed = |(_, to): Pair, path: &Path| {
            let ports = tested(to, path);
            let is_explained = is_cut(path) && (self.report(to).is_some() || path.ports.len() > 1);
            (!is_explained && !ports.is_empty()).then(|| ports.iter().any(|(_, error)| error.is_some()))
        };
        let finding = |blame: &Blame| {
            let results = blame.pairs.iter().flat_map(|pair| tested(pair.1, self.all[pair]));
            let blocked: BTreeSet<_> = results.filter_map(|(port, error)| error.map(|_| port)).collect();
            let (ports, fix) = if kind == PortKind::Job {
                let range =
                    |role: &str| if role == "rendezvous" { "20000-31999" } else { "all ephemeral ports" };
                let ranges: BTreeSet<&str> = blocked.iter().map(|port| range(&port.role)).collect();
                let ports = format!("the ports of jobs ({})", list(&Vec::from_iter(ranges)));
                (ports, trust_subnet(self.report(blame.pairs[0].0)))
            } else {
                let names: Vec<String> =
                    blocked.iter().map(|port| format!("{} ({})", port.number, port.role)).collect();
                let numbers: Vec<u16> = blocked.iter().map(|port| port.number).collect();
                (format!("port {}", names.join(", ")), open_ports(&numbers))
            };
            let peers = self.peers(blame);
            let finding = if blame.is_target {
                Finding::error("ports", format!("a firewall blocks {ports} for {peers}"), fix)
            } else {
                let problem = format!("a firewall blocks its connections to {ports} of {peers}");
                Finding::error(
                    "ports",
                    problem,
                    "allow these in its outgoing rules, which `nft list ruleset` shows",
                )
            };
            self.on(blame, finding)
        };
        self.blame(has_failed).iter().map(finding).collect()
    }

    fn packet_sizes(&self) -> Vec<Finding> {
        // Each path has tested both directions.
        let mut lost = BTreeMap::<Pair, bool>::new();
        for (&(from, to), path) in &self.all {
            for (pair, passes) in
                [(from, to), (to, from)].into_iter().zip(path.large_packets.into_iter().flatten())
            {
                *lost.entry(pair).or_default() |= !passes;
            }
        }
        let blamed = blame(&lost);
        let mut reported = BTreeSet::new();
        let finding = |blame: &Blame| {
            let is_mutual = blame.pairs.iter().all(|(from, to)| lost.get(&(*to, *from)) == Some(&true));
            let direction = match (is_mutual, blame.is_target) {
                (true, _) => "between it and",
                (false, true) => "to it from",
                (false, false) => "from it to",
            };
            // A path that fails in both directions is reported once, unless either end may be at fault.
            let is_new = blame.pairs.iter().any(|pair| !reported.contains(pair));
            let is_ambiguous = blame.is_total && lost.values().all(|is_lost| *is_lost);
            reported.extend(blame.pairs.iter().map(|(from, to)| (*to, *from)));
            let report = self.report(blame.machine).filter(|_| is_new || is_ambiguous)?;
            let (peers, mtu, interface) = (self.peers(blame), report.mtu, &report.interface);
            let problem = format!(
                "large packets are lost {direction} {peers}, while small ones pass: the network does not carry its \
                 MTU of {mtu}"
            );
            let lower = if mtu > 1500 { 1500 } else { 1280 };
            let fix = format!(
                "raise the MTU of its switch port to {mtu}, or run `ip link set {interface} mtu {lower}`"
            );
            Some(self.on(blame, Finding::error("mtu", problem, fix)))
        };
        blamed.iter().filter_map(finding).collect()
    }

    fn names(&self) -> Vec<Finding> {
        // Equal names have their own finding.
        let is_testable = |(from, to): Pair| self.machines[from].name != self.machines[to].name;
        let is_unknown =
            |pair, path: &Path| path.name.as_ref().filter(|_| is_testable(pair)).map(Vec::is_empty);
        let is_wrong = |pair: Pair, path: &Path| {
            let (found, target) = (path.name.as_ref().filter(|_| is_testable(pair))?, self.report(pair.1)?);
            let is_right = |ip: &std::net::IpAddr| !ip.is_loopback() && target.addresses.contains(ip);
            (!found.is_empty()).then(|| !found.iter().any(is_right))
        };
        let lines = |blame: &Blame| {
            let targets: BTreeSet<usize> = blame.pairs.iter().map(|(_, to)| *to).collect();
            let line = |to: usize| format!("`{} {}`", self.machines[to].host, self.machines[to].name);
            list(&targets.into_iter().map(line).collect::<Vec<_>>())
        };
        let unknown = self.blame(is_unknown).into_iter().map(|blame| {
            let (peers, harm) = (self.peers(&blame), "which matters for jobs that connect by host name");
            let finding = if blame.is_target {
                let fix = "add its address and name to DNS, or to /etc/hosts on every machine";
                Finding::note("names", format!("{peers} cannot resolve its host name, {harm}"), fix)
            } else {
                let fix = format!("add {} to its /etc/hosts, or repair its DNS settings", lines(&blame));
                Finding::note("names", format!("it cannot resolve the host names of {peers}, {harm}"), fix)
            };
            self.on(&blame, finding)
        });
        let wrong = self.blame(is_wrong).into_iter().map(|blame| {
            let (peers, lines) = (self.peers(&blame), lines(&blame));
            let found = list(self.all[&blame.pairs[0]].name.as_deref().unwrap_or_default());
            let finding = if blame.is_target {
                let fix = format!("correct DNS, or write {lines} in /etc/hosts on those machines");
                Finding::warning(
                    "names",
                    format!("its host name resolves to the wrong address {found} on {peers}"),
                    fix,
                )
            } else {
                let problem =
                    format!("it resolves the host names of {peers} to wrong addresses, such as {found}");
                Finding::warning("names", problem, format!("write {lines} in its /etc/hosts"))
            };
            self.on(&blame, finding)
        });
        unknown.chain(wrong).collect()
    }

    fn rdma(&self) -> Vec<Finding> {
        let mut seen = BTreeSet::new();
        let blamed = self.blame(|_, path| path.rdma.as_ref().map(Result::is_err));
        let finding = |blame: &Blame| {
            let why = self.all[&blame.pairs[0]].rdma.clone()?.err()?;
            let problem = format!("RDMA fails between it and {}, so they use TCP: {why}", self.peers(blame));
            let fix = "compare `rdma link` and `ibv_devinfo -v` on both ends: subnet, GID and MTU must match";
            seen.insert(blame.machine).then(|| self.on(blame, Finding::warning("rdma", problem, fix)))
        };
        blamed.iter().filter_map(finding).collect()
    }
}
