//! The judgement of a benchmark: a pure function of its measurements.
//!
//! Each disk and link carries a known part of every byte that the clients transfer. Its raw rate divided by that part
//! is a limit for fs3.

#[cfg(test)]
mod tests;

use super::measurements::{Flow, Links, Measurements, Workload};
use super::statistics::Baseline;
use crate::finding::Finding;
use crate::words::list;
use firefly_console::plural;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

/// fs3 saturates a resource if it reaches this share of the limit.
const MIN_SATURATION: f64 = 0.7;
/// If fs3 exceeds a limit by this factor, the limit does not hold. Reads can avoid a slow replica, for example.
const MAX_EXCESS: f64 = 1.25;
/// CPUs that are this busy are saturated.
const MIN_SATURATED_CPU: f64 = 0.85;
/// More load before the benchmark distorts the results.
const MAX_IDLE_CPU: f64 = 0.25;
/// The baseline of disks, links and clients.
const MEDIAN: Baseline = Baseline { quantile: 0.5, min_count: 2 };

/// Hardware that can limit fs3.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "kind", content = "name", rename_all = "snake_case")]
pub enum Resource {
    Disks,
    Disk(String),
    StorageLinks,
    ClientLinks,
    /// The link of one machine, or the path between the only two.
    Link(String),
    /// The links are faster in pairs than all together.
    Switches,
}

/// The rate that a resource allows fs3.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Limit {
    pub resource: Resource,
    pub rate: f64,
}

/// The reason why a workload was not faster.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "kind", content = "detail", rename_all = "snake_case")]
pub enum Bottleneck {
    Hardware(Resource),
    /// The CPUs of these machines.
    Cpu(Vec<String>),
    /// Nothing else was saturated, and fs3 avoided this slow part, perhaps only in part.
    Suspect(Resource),
    /// No disk, link or CPU was saturated.
    Software,
    /// The reason why the measurements do not tell.
    Unknown(&'static str),
}

/// One workload on fs3 and on the hardware.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    pub workload: Workload,
    /// The sum over all clients.
    pub fs3: Option<f64>,
    /// The lowest limits that hold.
    pub disks: Option<Limit>,
    pub network: Option<Limit>,
    /// The lowest limit that fs3 has exceeded, and that therefore does not count.
    pub dropped: Option<Limit>,
    /// The rate of fs3 relative to the lower of those.
    pub efficiency: Option<f64>,
    pub bottleneck: Bottleneck,
}

/// The speed of a machine's link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct LinkRates {
    pub send: Option<f64>,
    pub receive: Option<f64>,
    /// fs3 uses RDMA there, so these are not the rates of TCP.
    pub is_rdma: bool,
    /// The rates are those that its RDMA ports report, because the link was not measured.
    pub is_nominal: bool,
}

#[derive(Clone, Debug, Serialize)]
pub struct Verdict {
    pub workloads: Vec<Comparison>,
    /// One for each machine.
    pub links: Vec<LinkRates>,
    pub findings: Vec<Finding>,
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disks => write!(f, "the disks"),
            Self::Disk(name) => write!(f, "the disk {name}"),
            Self::StorageLinks => write!(f, "the links of the storage servers"),
            Self::ClientLinks => write!(f, "the links of the clients"),
            Self::Link(name) => write!(f, "the link of {name}"),
            Self::Switches => write!(f, "the switches between clients and storage servers"),
        }
    }
}

impl fmt::Display for Bottleneck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hardware(resource) => write!(f, "{resource}"),
            Self::Suspect(resource) => write!(f, "probably {resource}"),
            Self::Cpu(machines) => write!(f, "the CPUs of {}", list(machines)),
            Self::Software => write!(f, "fs3 itself: no disk, link or CPU was saturated"),
            Self::Unknown(reason) => write!(f, "unknown: {reason}"),
        }
    }
}

/// Compares fs3 with the hardware, and finds the parts that are slower than their peers.
pub fn judge(measured: &Measurements) -> Verdict {
    let links = link_rates(measured);
    let workloads: Vec<_> = Workload::ALL.map(|workload| compare(measured, &links, workload)).into();
    let mut findings = findings(measured, &links);
    findings.extend(caveats(measured, &links, &workloads));
    Verdict { workloads, links, findings }
}

/// A machine's best round counts, because a slow peer spoils only some rounds.
fn best_rate(links: &Links, is_own: impl Fn(&Flow) -> bool) -> Option<f64> {
    let total = |round: &Vec<Flow>| {
        round.iter().filter(|flow| is_own(flow)).map(|flow| flow.rate).reduce(|a, b| a + b)
    };
    links.rings.iter().chain([&links.to_clients, &links.to_storage]).filter_map(total).reduce(f64::max)
}

fn link_rates(measured: &Measurements) -> Vec<LinkRates> {
    let has_rdma_clients = measured.clients.iter().any(|client| client.uses_rdma);
    let rates = measured.machines.iter().enumerate().map(|(at, machine)| {
        let nominal: f64 = machine.hardware.iter().flat_map(|hardware| hardware.rdma_ports.values()).sum();
        let mut own_clients = measured.clients.iter().filter(|client| client.machine == at);
        let is_rdma = has_rdma_clients && nominal > 0.0 && own_clients.all(|client| client.uses_rdma);
        let links = if is_rdma { &measured.rdma_links } else { &measured.links };
        let (send, receive) =
            (best_rate(links, |flow| flow.from == at), best_rate(links, |flow| flow.to == at));
        if is_rdma && send.and(receive).is_none() {
            return LinkRates { send: Some(nominal), receive: Some(nominal), is_rdma, is_nominal: true };
        }
        LinkRates { send, receive, is_rdma, is_nominal: false }
    });
    rates.collect()
}

/// A disk, or one direction of a link.
struct Part {
    resource: Resource,
    raw_rate: Option<f64>,
    /// The bytes that it carries for each byte of the workload.
    load: f64,
}

/// The limits of one kind of hardware.
#[derive(Default)]
struct Limits {
    all: Vec<Limit>,
    /// Whether a part that carries load was not measured.
    has_gaps: bool,
}

impl Limits {
    /// Adds the limit of a group. If files are striped over the parts, each can also hold up the others.
    fn add(&mut self, group: Resource, parts: impl Iterator<Item = Part>, is_striped: bool) {
        let parts: Vec<Part> = parts.filter(|part| part.load > 1e-9).collect();
        let known: Vec<(&Part, f64)> = parts.iter().filter_map(|part| Some((part, part.raw_rate?))).collect();
        self.has_gaps |= known.len() < parts.len();
        if known.is_empty() {
            return;
        }
        let (raw, load) = known.iter().fold((0.0, 0.0), |sum, (part, raw)| (sum.0 + raw, sum.1 + part.load));
        let resource = if let [only] = &parts[..] { only.resource.clone() } else { group };
        self.all.push(Limit { resource, rate: raw / load });
        let each =
            known.iter().map(|(part, raw)| Limit { resource: part.resource.clone(), rate: raw / part.load });
        self.all.extend(each.filter(|limit| is_striped && limit.rate < MIN_SATURATION * raw / load));
    }

    /// The lowest limit that `fs3` has not disproved.
    fn lowest(&self, fs3: f64) -> Option<Limit> {
        let holding = self.all.iter().filter(|limit| fs3 <= limit.rate * MAX_EXCESS);
        holding.min_by(|a, b| a.rate.total_cmp(&b.rate)).cloned()
    }
}

/// The replicas that the workload touches for each of its bytes.
fn replicas(measured: &Measurements, workload: Workload) -> f64 {
    if workload == Workload::Write { measured.replication.into() } else { 1.0 }
}

fn disk_limits(measured: &Measurements, workload: Workload) -> Limits {
    let parts = measured.disks.iter().map(|disk| Part {
        resource: Resource::Disk(measured.disk_name(disk)),
        raw_rate: disk.rates.get(&workload).copied(),
        load: disk.data_share * replicas(measured, workload),
    });
    let mut limits = Limits::default();
    limits.add(Resource::Disks, parts, true);
    limits
}

fn network_limits(measured: &Measurements, links: &[LinkRates], workload: Workload) -> Limits {
    let (mut limits, machines) = (Limits::default(), &measured.machines);
    if machines.len() < 2 {
        return limits;
    }
    let mut client_shares = vec![0.0; machines.len()];
    measured
        .clients
        .iter()
        .for_each(|client| client_shares[client.machine] += 1.0 / measured.clients.len() as f64);
    let as_client = |at: usize| client_shares[at] * (1.0 - machines[at].data_share);
    let part = |at: usize, is_sending: bool| {
        let data = machines[at].data_share;
        // Each replica but the last forwards a write along its chain.
        let forwarded = data * (replicas(measured, workload) - 1.0);
        let is_client_end = is_sending == (workload == Workload::Write);
        let name = match &machines[..] {
            [a, b] if !links[at].is_nominal => format!("{} or {}", a.name, b.name),
            _ => machines[at].name.clone(),
        };
        Part {
            resource: Resource::Link(name),
            raw_rate: if is_sending { links[at].send } else { links[at].receive },
            load: forwarded + if is_client_end { as_client(at) } else { data * (1.0 - client_shares[at]) },
        }
    };
    let storage = (0..machines.len()).filter(|at| machines[*at].data_share > 0.0);
    for is_sending in [true, false] {
        limits.add(Resource::StorageLinks, storage.clone().map(|at| part(at, is_sending)), true);
    }
    let clients = (0..machines.len()).filter(|at| client_shares[*at] > 0.0);
    limits.add(Resource::ClientLinks, clients.map(|at| part(at, workload == Workload::Write)), false);

    let rounds = if links[0].is_rdma { &measured.rdma_links } else { &measured.links };
    let round = if workload == Workload::Write { &rounds.to_storage } else { &rounds.to_clients };
    let is_comparable = links.iter().all(|link| link.is_rdma == links[0].is_rdma && !link.is_nominal);
    let total: f64 = round.iter().map(|flow| flow.rate).sum();
    if is_comparable && total < MIN_SATURATION * unhindered_rate(round, links) {
        let rate = total / (0..machines.len()).map(as_client).sum::<f64>();
        limits.all.push(Limit { resource: Resource::Switches, rate });
    }
    limits
}

/// The total rate of a round if only the machines' own links limited it.
fn unhindered_rate(round: &[Flow], links: &[LinkRates]) -> f64 {
    let (mut outgoing, mut incoming) = (vec![0.0; links.len()], vec![0.0; links.len()]);
    for flow in round {
        outgoing[flow.from] += 1.0;
        incoming[flow.to] += 1.0;
    }
    let rate = |&Flow { from, to, .. }: &Flow| {
        Some(f64::min(links[from].send? / outgoing[from], links[to].receive? / incoming[to]))
    };
    round.iter().filter_map(rate).sum()
}

fn compare(measured: &Measurements, links: &[LinkRates], workload: Workload) -> Comparison {
    let rates: Vec<f64> =
        measured.clients.iter().filter_map(|client| client.rates.get(&workload).copied()).collect();
    let fs3 = rates.iter().copied().reduce(|a, b| a + b);
    let kinds = [disk_limits(measured, workload), network_limits(measured, links, workload)];
    let [disks, network] = kinds.each_ref().map(|limits| limits.lowest(fs3.unwrap_or(0.0)));
    let is_disproved =
        kinds.iter().zip([&disks, &network]).any(|(kind, low)| !kind.all.is_empty() && low.is_none());
    let lowest = disks.iter().chain(&network).min_by(|a, b| a.rate.total_cmp(&b.rate));
    let efficiency = fs3.zip(lowest).map(|(fs3, limit)| fs3 / limit.rate);
    let limits = kinds.iter().flat_map(|kind| &kind.all);
    let avoided = limits.min_by(|a, b| a.rate.total_cmp(&b.rate)).filter(|limit| Some(*limit) != lowest);
    let is_saturated = |load: &f64| *load >= MIN_SATURATED_CPU;
    let busy =
        measured.machines.iter().filter(|machine| machine.cpu.get(&workload).is_some_and(is_saturated));
    let busy: Vec<String> = busy.map(|machine| machine.name.clone()).collect();
    let has_lost_machine = measured.machines.iter().any(|machine| !machine.cpu.contains_key(&workload));
    let bottleneck = match lowest.filter(|_| efficiency.is_some_and(|share| share >= MIN_SATURATION)) {
        _ if fs3.is_none() => Bottleneck::Unknown("fs3 was not measured"),
        Some(limit) => Bottleneck::Hardware(limit.resource.clone()),
        None if has_lost_machine || rates.len() < measured.clients.len() => {
            Bottleneck::Unknown("a machine or a client failed")
        }
        None if !busy.is_empty() => Bottleneck::Cpu(busy),
        None if is_disproved => Bottleneck::Unknown("fs3 was faster than the raw test; repeat the benchmark"),
        None if kinds.iter().any(|kind| kind.has_gaps) => {
            Bottleneck::Unknown("a disk or link was not measured")
        }
        None => avoided.map_or(Bottleneck::Software, |limit| Bottleneck::Suspect(limit.resource.clone())),
    };
    let dropped = avoided.filter(|limit| fs3.is_some_and(|fs3| fs3 > limit.rate * MAX_EXCESS)).cloned();
    Comparison { workload, fs3, disks, network, dropped, efficiency, bottleneck }
}

fn findings(measured: &Measurements, links: &[LinkRates]) -> Vec<Finding> {
    let Measurements { machines, disks, clients, .. } = measured;
    // A part is reported once, for the first test in which it is slow.
    let mut found = BTreeMap::new();
    let mut report = |check: &'static str, at: usize, machine: &str, problem: String, fix: &str| {
        found.entry((check, at)).or_insert_with(|| Finding::warning(check, problem, fix).on(machine));
    };
    // Storage servers often have faster links than pure clients, so each is compared with its own kind.
    for (verb, is_sending) in [("sends", true), ("receives", false)] {
        let rate = |link: &LinkRates| if is_sending { link.send } else { link.receive };
        let stores = |at: usize| machines[at].data_share > 0.0;
        let slow_among = |kind: bool| {
            MEDIAN.slow((0..links.len()).map(|at| rate(&links[at]).filter(|_| stores(at) == kind)))
        };
        for (at, rate, median) in [slow_among(true), slow_among(false)].concat() {
            let [rate, median] = [rate, median].map(|rate| Workload::Read.format(rate));
            let fix = "check the cable, the switch port, and the speed in `ethtool` or `ibstat`";
            report(
                "link",
                at,
                &machines[at].name,
                format!("its link {verb} {rate}; the median is {median}"),
                fix,
            );
        }
    }
    for workload in Workload::ALL {
        let rates = |rate, median| {
            format!(
                "{} ({}); the median is {}",
                workload.format(rate),
                workload.name(),
                workload.format(median)
            )
        };
        for (at, rate, median) in MEDIAN.slow(disks.iter().map(|disk| disk.rates.get(&workload).copied())) {
            let problem = format!("the disk {} reaches {}", disks[at].path, rates(rate, median));
            let fix =
                "check it with `smartctl -a` and `dmesg`; `ff fs disk drain` moves its data to other disks";
            report("disk", at, &machines[disks[at].machine].name, problem, fix);
        }
        for (at, rate, median) in
            MEDIAN.slow(clients.iter().map(|client| client.rates.get(&workload).copied()))
        {
            let problem = format!("its fs3 client reaches {}", rates(rate, median));
            report(
                "client",
                at,
                &clients[at].name,
                problem,
                "compare its link, transport and CPU load with the others",
            );
        }
    }
    let mut findings: Vec<Finding> = found.into_values().collect();
    let busy = machines.iter().filter(|machine| machine.cpu_before.is_some_and(|load| load > MAX_IDLE_CPU));
    let busy: Vec<&String> = busy.map(|machine| &machine.name).collect();
    if !busy.is_empty() {
        let problem = "other work was using the CPUs, so the results may be too low";
        findings
            .push(Finding::note("load", problem, "repeat the benchmark on an idle cluster").on(list(&busy)));
    }
    findings
}

/// The circumstances that the reader needs to interpret the tables.
fn caveats(measured: &Measurements, links: &[LinkRates], workloads: &[Comparison]) -> Vec<Finding> {
    let mut caveats = Vec::new();
    if measured.degraded_chains > 0 {
        let chains = plural(measured.degraded_chains, "chain");
        let problem = format!(
            "replicas were missing or changed in {chains}, so the results are not those of a healthy cluster"
        );
        caveats.push(Finding::warning(
            "chains",
            problem,
            "repeat the benchmark when `ff status --check` passes",
        ));
    }
    for &Comparison { workload, ref dropped, .. } in workloads {
        let Some(Limit { resource, rate }) = dropped else { continue };
        let (name, rate) = (workload.name(), workload.format(*rate));
        let problem = format!(
            "fs3 ({name}) exceeded the limit of {rate} for {resource}, so the table omits that limit: fs3 avoided a \
             slow part, a cache served it, or other load slowed the raw test"
        );
        caveats.push(Finding::note(
            "limit",
            problem,
            "repeat the benchmark on an idle cluster, with a larger --size",
        ));
    }
    let nominal = measured.machines.iter().zip(links).filter(|(_, link)| link.is_nominal);
    let nominal: Vec<&String> = nominal.map(|(machine, _)| &machine.name).collect();
    if !nominal.is_empty() {
        let problem = "the RDMA link was not measured: the network limit uses the ports' nominal rates, and misses a \
                       faulty cable or a congested switch";
        let fix = "run `ff doctor`, or measure the link with `ib_write_bw`";
        caveats.push(Finding::note("rdma", problem, fix).on(list(&nominal)));
    }
    caveats
}
