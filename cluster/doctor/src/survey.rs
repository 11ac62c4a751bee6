//! The collection of facts from all machines, for `ff doctor`.

use crate::protocol::{Path, Port, PortKind, ProbeOrder, Probed, Report, Request, Target, Ticket};
use crate::session::{Connector, Session, Silence};
use firefly_types::interfaces::is_loopback;
use firefly_types::{ClusterSecret, clock};
use futures::future::join_all;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// The longest wait for a machine's own checks, so that a stopped process leaves time to test the others.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for a machine's logs.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(15);
const CLOCK_SAMPLES: usize = 3;
/// A machine cannot make the others open more connections to it.
const MAX_PORTS: usize = 64;

/// A machine's clock, relative to that of the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Clock {
    pub ahead_ms: i64,
    /// Half of the round trip.
    pub error_ms: i64,
}

/// What is known about one machine.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Machine {
    /// Its address or name in the cluster.
    pub host: String,
    /// Its host name, if known.
    pub name: String,
    /// Whether the control plane hears from it.
    pub is_alive: bool,
    /// The ports on which the control plane believes that it listens.
    pub known_ports: BTreeSet<Port>,
    pub report: Option<Report>,
    pub silence: Option<Silence>,
    pub clock: Option<Clock>,
    /// Its tests of the other machines, by their hosts.
    pub paths: BTreeMap<String, Path>,
    /// Whether it has completed all of those tests.
    pub has_tested_all: bool,
    /// Its configuration and logs, for a bug report.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, String>,
}

impl Machine {
    /// Whether the cluster reaches it at `host`. The servers of `ff up` use loopback addresses.
    pub fn has_address(&self, host: &str) -> bool {
        self.host == host || (self.is_local() && is_loopback(host))
    }

    /// Its name in messages.
    pub fn label(&self) -> String {
        if self.name.is_empty() || self.name == self.host {
            self.host.clone()
        } else {
            format!("{} ({})", self.name, self.host)
        }
    }

    /// Whether this command runs on it.
    pub fn is_local(&self) -> bool {
        self.report.as_ref().is_some_and(|report| report.system == crate::host::system())
    }

    /// Records its description of itself.
    pub fn set_report(&mut self, report: Report) {
        self.name.clone_from(&report.host_name);
        self.report = Some(report);
    }
}

/// The parameters of a survey.
#[derive(Clone, Copy)]
pub struct Survey<'a> {
    /// The cluster secret. A key is not accepted by the machines.
    pub secret: &'a ClusterSecret,
    /// The machines' diagnostics port.
    pub port: u16,
    pub deadline: Instant,
    /// Whether to fetch configurations and logs, which may take [`COLLECT_TIMEOUT`] beyond the deadline.
    pub collects_files: bool,
}

impl Session {
    async fn clock(&mut self) -> io::Result<Clock> {
        let mut best = Clock { ahead_ms: 0, error_ms: i64::MAX };
        for _ in 0..CLOCK_SAMPLES {
            let sent = Instant::now();
            let theirs: u64 = self.call(&Request::Clock).await?;
            let error_ms = sent.elapsed().as_millis().div_ceil(2) as i64;
            if error_ms < best.error_ms {
                let ahead_ms = (theirs as i64).saturating_sub(clock::unix_ms() as i64 - error_ms);
                best = Clock { ahead_ms, error_ms };
            }
        }
        Ok(best)
    }
}

impl Survey<'_> {
    /// Has each machine check itself, and then test its paths to the others.
    pub async fn run(self, machines: Vec<Machine>) -> Vec<Machine> {
        let (connector, ticket) = (Connector::new(self.secret), rand::random());
        let inspected =
            join_all(machines.into_iter().map(|machine| self.inspect(machine, &connector, ticket))).await;
        // The cluster may know one machine under a name and under an address.
        let mut seen = BTreeSet::new();
        let is_new = |(machine, session): &(Machine, Option<Session>)| {
            let address = session.as_ref().and_then(|session| session.address());
            machine.report.as_ref().is_none_or(|report| seen.insert((report.system.clone(), address)))
        };
        let (machines, sessions): (Vec<_>, Vec<_>) = inspected.into_iter().filter(is_new).unzip();
        let orders: Vec<ProbeOrder> =
            machines.iter().map(|from| self.order(from, &machines, ticket)).collect();
        let work = machines.into_iter().zip(sessions).zip(orders);
        // Each session stays open until all have finished, because it keeps its machine's test ports open.
        let done =
            join_all(work.map(|((machine, session), order)| self.probe(machine, session, order))).await;
        done.into_iter().map(|(machine, _)| machine).collect()
    }

    async fn inspect(
        self,
        mut machine: Machine,
        connector: &Connector<'_>,
        ticket: Ticket,
    ) -> (Machine, Option<Session>) {
        let attempt = async {
            let mut session = connector.open(&machine.host, self.port).await?;
            let clock = session.clock().await.map_err(|_| Silence::Stalled)?;
            let report = session.call(&Request::Inspect { ticket }).await.map_err(|_| Silence::Stalled)?;
            Ok((session, clock, report))
        };
        let deadline = self.deadline.min(Instant::now() + INSPECT_TIMEOUT);
        match timeout_at(deadline, attempt).await.unwrap_or(Err(Silence::Stalled)) {
            Ok((session, clock, report)) => {
                machine.set_report(report);
                machine.clock = Some(clock);
                (machine, Some(session))
            }
            Err(silence) => (Machine { silence: Some(silence), ..machine }, None),
        }
    }

    fn order(self, from: &Machine, all: &[Machine], ticket: Ticket) -> ProbeOrder {
        let mut order = ProbeOrder { ticket, targets: Vec::new(), mount_points: Vec::new(), timeout_ms: 0 };
        let Some(own) = &from.report else { return order };
        let others = all.iter().filter(|to| to.host != from.host);
        order.targets = others.map(|to| self.target(own, to)).collect();
        if own.runs_jobs && own.mount_points.is_empty() {
            let reports =
                all.iter().filter_map(|machine| machine.report.as_ref()).filter(|other| other.runs_jobs);
            order.mount_points.extend(reports.flat_map(|other| &other.mount_points).next().cloned());
        }
        // The rest is for the reply.
        order.timeout_ms =
            self.deadline.saturating_duration_since(Instant::now()).as_millis() as u64 * 9 / 10;
        order
    }

    fn target(self, own: &Report, to: &Machine) -> Target {
        let is_needed = |port: &&Port| match port.kind {
            PortKind::Server => true,
            PortKind::Member => own.is_member,
            PortKind::Job => own.runs_jobs,
        };
        let theirs = to.report.as_ref();
        let offered = to.known_ports.iter().chain(theirs.iter().flat_map(|report| &report.ports));
        let mut ports: BTreeMap<u16, Port> =
            offered.filter(is_needed).take(MAX_PORTS).map(|port| (port.number, port.clone())).collect();
        if matches!(to.silence, Some(Silence::Unreachable(_))) {
            // This tells a fault of the command's own machine from one of the target.
            ports
                .insert(self.port, Port { number: self.port, kind: PortKind::Server, role: "doctor".into() });
        }
        let have_rdma =
            own.why_no_rdma.is_none() && theirs.is_some_and(|report| report.why_no_rdma.is_none());
        let rdma_port =
            ports.values().find(|port| have_rdma && port.role == "storage").map(|port| port.number);
        Target {
            host: to.host.clone(),
            ports: ports.into_values().collect(),
            echo_port: theirs.map(|_| self.port),
            name: theirs
                .filter(|report| report.runs_jobs && own.runs_jobs)
                .map(|report| report.host_name.clone()),
            rdma_port,
        }
    }

    async fn probe(
        self,
        mut machine: Machine,
        session: Option<Session>,
        order: ProbeOrder,
    ) -> (Machine, Option<Session>) {
        let Some(mut session) = session else { return (machine, None) };
        let (count, request) = (order.targets.len(), Request::Probe(order));
        let Ok(Ok(probed)) = timeout_at(self.deadline, session.call::<Probed>(&request)).await else {
            return (machine, Some(session));
        };
        machine.has_tested_all = probed.paths.len() == count;
        machine.paths = probed.paths;
        if let Some(report) = &mut machine.report {
            report.findings.extend(probed.findings);
        }
        if self.collects_files {
            let files = timeout(COLLECT_TIMEOUT, session.call(&Request::Collect)).await;
            machine.files = files.ok().and_then(Result::ok).unwrap_or_default();
        }
        (machine, Some(session))
    }
}
