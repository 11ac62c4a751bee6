//! The command's side of a benchmark. A machine that fails is recorded and dropped, and the others continue.

use super::measurements::{Client, Disk, Flow, Links, Machine, Measurements, Workload};
use super::orders::{DRAIN_TIMEOUT, DiskRates, Greeting, Order, Reply, Task};
use super::plan;
use super::station::Worker;
use crate::protocol::{PORT, Request, Ticket};
use crate::session::{Connector, Session, Silence};
use anyhow::Result;
use firefly_context::{Context, routing};
use firefly_control::{ChainHealth, host_of};
use firefly_proto::mgmtd::RoutingTable;
use firefly_types::interfaces::is_loopback;
use futures::future::join_all;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::timeout;

const GREETING_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for a reply beyond the machine's own timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which the load before the benchmark is sampled.
const IDLE_SAMPLE_TIME: Duration = Duration::from_millis(500);

/// A diagnostics service or a worker.
struct Peer {
    name: String,
    /// `None` after a failure.
    session: Option<Session>,
    failure: Option<String>,
}

impl Peer {
    /// `None` if the peer has failed, now or earlier.
    async fn order<T: DeserializeOwned>(&mut self, what: &str, task: Task, duration: Duration) -> Option<T> {
        let phases = if matches!(task, Task::Disks(_)) { 3 } else { 1 };
        let (limit, order) = (phases * duration + DRAIN_TIMEOUT + REPLY_TIMEOUT, Order { task, duration });
        let cause = match timeout(limit, self.session.as_mut()?.call::<Reply<T>>(&order)).await {
            Ok(Ok(Ok(value))) => return Some(value),
            Ok(Ok(Err(error))) => error,
            Ok(Err(_)) => "the connection was lost, after a failure or a preemption".to_owned(),
            Err(_) => format!("no reply in {} s", limit.as_secs()),
        };
        (self.session, self.failure) =
            (None, Some(format!("cannot measure {what} on {}: {cause}", self.name)));
        None
    }
}

/// A transport's addresses of the machines that take part in a link test, by index.
struct Sources {
    is_rdma: bool,
    addresses: BTreeMap<usize, SocketAddr>,
}

/// A worker's place.
struct Location {
    host: String,
    system: String,
}

/// One run. Dropping it ends the load on all machines.
pub struct Benchmark<'a> {
    context: &'a Context,
    connector: Connector<'a>,
    ticket: Ticket,
    phase_time: Duration,
    max_file_bytes: u64,
    /// One for each of `results.machines`.
    services: Vec<Peer>,
    /// One of both for each of `results.clients`.
    workers: Vec<Peer>,
    locations: Vec<Location>,
    results: Measurements,
}

impl<'a> Benchmark<'a> {
    /// `context` must have the cluster secret.
    pub fn new(context: &'a Context, phase_time: Duration, max_file_bytes: u64) -> Self {
        Self {
            context,
            connector: Connector::new(&context.secret),
            ticket: rand::random(),
            phase_time,
            max_file_bytes,
            services: Vec::new(),
            workers: Vec::new(),
            locations: Vec::new(),
            results: Measurements::default(),
        }
    }

    async fn greet(&self, host: &str, port: u16) -> Result<(Session, Greeting), String> {
        let greet = async {
            let mut session = self.connector.open(host, port).await.map_err(|silence| match silence {
                Silence::Unreachable(cause) => format!("{cause} at port {port}; run `ff doctor`"),
                _ => format!("no service of this cluster answers at port {port}; run `ff doctor`"),
            })?;
            let reply = session.call::<Reply<Greeting>>(&Request::Benchmark { ticket: self.ticket }).await;
            Ok((session, reply.map_err(|_| "it does not support benchmarks; upgrade Firefly there")??))
        };
        timeout(GREETING_TIMEOUT, greet).await.map_err(|_| "it does not reply; run `ff doctor`")?
    }

    /// Connects to [`Worker`]s, each given with its name. Returns the errors.
    pub async fn add_clients(&mut self, workers: Vec<(String, SocketAddr)>) -> Vec<String> {
        let greet = async |address: SocketAddr| self.greet(&address.ip().to_string(), address.port()).await;
        let greeted = join_all(workers.iter().map(|(_, address)| greet(*address))).await;
        let mut errors = Vec::new();
        for ((name, address), result) in workers.into_iter().zip(greeted) {
            match result {
                Ok((session, Greeting { system, .. })) => {
                    self.results.clients.push(Client { name: name.clone(), ..Client::default() });
                    self.workers.push(Peer { name, session: Some(session), failure: None });
                    self.locations.push(Location { host: address.ip().to_string(), system });
                }
                Err(cause) => errors.push(format!("cannot connect to the client on {name}: {cause}")),
            }
        }
        errors
    }

    pub fn has_clients(&self) -> bool {
        !self.workers.is_empty()
    }

    /// Runs all phases. `names` has the machines' names by address, and `progress` gets the name of each phase.
    pub async fn run(
        mut self,
        table: &RoutingTable,
        names: &BTreeMap<String, String>,
        progress: impl Fn(&str),
    ) -> Result<Measurements> {
        self.results.replication = table.replication;
        let machine_of = self.add_machines(table, names).await?;
        let before = watch_cpus(&mut self.services, IDLE_SAMPLE_TIME).await;
        self.results.machines.iter_mut().zip(before).for_each(|(machine, busy)| machine.cpu_before = busy);
        progress("the disks");
        self.measure_disks(table, &machine_of).await;
        self.measure_links(&progress).await;
        progress("fs3");
        self.measure_files(table).await;
        self.check_chains(table).await;
        let peers = self.services.into_iter().chain(self.workers);
        self.results.failures.extend(peers.filter_map(|peer| peer.failure));
        Ok(self.results)
    }

    /// A server that has failed and returned since `before` shows only in the versions of its chains.
    async fn check_chains(&mut self, before: &RoutingTable) {
        let ChainHealth { degraded, down, .. } = ChainHealth::of(before);
        let versions = |table: &RoutingTable| {
            BTreeSet::from_iter(table.chains.iter().map(|chain| (chain.chain_id, chain.version)))
        };
        let changed = match async { routing(&mut self.context.manager().await?).await }.await {
            Ok(after) => versions(before).difference(&versions(&after)).count(),
            Err(error) => {
                self.results.failures.push(format!("cannot check the chains after the benchmark: {error:#}"));
                0
            }
        };
        self.results.degraded_chains = changed.max(degraded + down);
    }

    /// Connects to the machines that have disks or clients. Returns their indices by host.
    async fn add_machines(
        &mut self,
        table: &RoutingTable,
        names: &BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, usize>> {
        let directories = plan::data_directories(table);
        let storage =
            directories.iter().filter(|(node, _)| node.alive).map(|(node, _)| host_of(&node.address));
        let hosts: BTreeSet<&str> = storage.chain(self.locations.iter().map(|place| &*place.host)).collect();
        // Loopback comes last, because this machine may also have a service at another address.
        let (local, remote): (Vec<&str>, Vec<&str>) = hosts.into_iter().partition(|host| is_loopback(host));
        let mut greeted = join_all(remote.iter().map(|host| self.greet(host, PORT))).await;
        for host in &local {
            let worker = Worker::bind(self.context.clone(), host).await?;
            let port = worker.address()?.port();
            tokio::spawn(worker.serve(std::future::pending()));
            greeted.push(self.greet(host, port).await);
        }
        let (mut by_host, mut by_system) = (BTreeMap::new(), BTreeMap::new());
        for (host, result) in remote.into_iter().chain(local).zip(greeted) {
            // Machines that were installed from one image may have the same name.
            let name =
                names.get(host).filter(|name| names.values().filter(|other| other == name).count() == 1);
            let (name, new) = (name.map_or(host, String::as_str).to_owned(), self.services.len());
            let system = result.as_ref().map(|(_, greeting)| greeting.system.clone());
            let index = system.map_or(new, |system| *by_system.entry(system).or_insert(new));
            by_host.insert(host.to_owned(), index);
            if index == new {
                let failure = result.as_ref().err();
                let failure =
                    failure.map(|cause| format!("cannot measure the disks and links of {name}: {cause}"));
                let (session, hardware) =
                    result.ok().map(|(session, greeting)| (session, greeting.hardware)).unzip();
                self.results.machines.push(Machine { name: name.clone(), hardware, ..Machine::default() });
                self.services.push(Peer { name, session, failure });
            }
        }
        for (client, place) in self.results.clients.iter_mut().zip(&self.locations) {
            client.machine = *by_system.get(&place.system).unwrap_or(&by_host[&place.host]);
        }
        Ok(by_host)
    }

    async fn measure_disks(&mut self, table: &RoutingTable, machine_of: &BTreeMap<String, usize>) {
        let mut tests: Vec<Vec<(usize, PathBuf)>> = vec![Vec::new(); self.services.len()];
        let mut by_file_system = BTreeMap::new();
        let Measurements { machines, disks, skipped, failures, .. } = &mut self.results;
        for (node, share) in plan::data_directories(table) {
            let (host, size) =
                (host_of(&node.address), plan::disk_file_bytes(table, node, self.max_file_bytes));
            if let Err(reason) = size {
                skipped.push(format!("disk n{} ({host}:{}): {reason}", node.node_id, node.path));
            }
            let Some(&machine) = machine_of.get(host).filter(|_| node.alive) else { continue };
            machines[machine].data_share += share;
            // Data directories on one file system share its speed.
            let id = node.space.as_ref().map(|space| space.file_system_id).filter(|_| size.is_ok());
            let index = id.map_or(disks.len(), |id| *by_file_system.entry(id).or_insert(disks.len()));
            if index == disks.len() {
                let file_bytes = size.unwrap_or(0);
                disks.push(Disk { machine, path: node.path.clone(), file_bytes, ..Disk::default() });
                // The paths of `ff up` are relative to its state directory.
                let dir =
                    if is_loopback(host) { self.context.state.join(&node.path) } else { (&node.path).into() };
                tests[machine].extend(size.is_ok().then_some((index, dir)));
            }
            disks[index].data_share += share;
        }
        let orders = self.services.iter_mut().zip(&tests).map(|(service, tests)| {
            let task = Task::Disks(
                tests.iter().map(|(index, dir)| (dir.clone(), disks[*index].file_bytes)).collect(),
            );
            service.order::<Vec<Reply<DiskRates>>>("the disks", task, self.phase_time)
        });
        for (tests, replies) in tests.iter().zip(join_all(orders).await) {
            for ((index, _), reply) in tests.iter().zip(replies.unwrap_or_default()) {
                let disk = &mut disks[*index];
                match reply {
                    Ok(DiskRates { model, rates }) => (disk.model, disk.rates) = (model, rates),
                    Err(cause) => {
                        let machine = &machines[disk.machine].name;
                        failures.push(format!("cannot measure the disk {machine}:{}: {cause}", disk.path));
                    }
                }
            }
        }
    }

    /// The address at which other machines reach a machine's diagnostics service.
    fn service_address(&self, machine: usize) -> Option<SocketAddr> {
        self.services[machine].session.as_ref()?.address().filter(|address| !address.ip().is_loopback())
    }

    async fn measure_links(&mut self, progress: impl Fn(&str)) {
        let addresses = (0..self.services.len()).filter_map(|at| Some((at, self.service_address(at)?)));
        let tcp = Sources { is_rdma: false, addresses: addresses.collect() };
        if tcp.addresses.len() < 2 {
            return;
        }
        progress("the links");
        self.results.links = self.measure_rounds(&tcp).await;
        let rdma = self.offer_rdma(tcp).await;
        if rdma.addresses.len() >= 2 {
            progress("the RDMA links");
            self.results.rdma_links = self.measure_rounds(&rdma).await;
        }
    }

    /// Makes the machines of `tcp` that have RDMA ports listen.
    async fn offer_rdma(&mut self, tcp: Sources) -> Sources {
        let (tcp, machines) = (&tcp, &self.results.machines);
        let offers = self.services.iter_mut().enumerate().map(async |(at, service)| {
            machines[at].hardware.as_ref().filter(|hardware| !hardware.rdma_ports.is_empty())?;
            let task = Task::OfferRdma(tcp.addresses.get(&at)?.ip());
            Some((at, service.order::<SocketAddr>("the RDMA links", task, Duration::ZERO).await?))
        });
        Sources { is_rdma: true, addresses: join_all(offers).await.into_iter().flatten().collect() }
    }

    async fn measure_rounds(&mut self, sources: &Sources) -> Links {
        let (all, mut links) = (Vec::from_iter(sources.addresses.keys().copied()), Links::default());
        for pairs in plan::rings(&all) {
            links.rings.push(self.measure_round(sources, &pairs).await);
        }
        let Measurements { machines, clients, .. } = &self.results;
        let storage: Vec<usize> = all.iter().copied().filter(|at| machines[*at].data_share > 0.0).collect();
        let clients: Vec<usize> =
            all.into_iter().filter(|at| clients.iter().any(|c| c.machine == *at)).collect();
        links.to_clients = self.measure_round(sources, &plan::across(&storage, &clients)).await;
        links.to_storage = self.measure_round(sources, &plan::across(&clients, &storage)).await;
        links
    }

    async fn measure_round(&mut self, sources: &Sources, pairs: &[(usize, usize)]) -> Vec<Flow> {
        let mut senders = vec![Vec::new(); self.services.len()];
        for &(from, to) in pairs.iter().filter(|(from, _)| self.services[*from].session.is_some()) {
            senders[to].push(from);
        }
        let task = if sources.is_rdma { Task::ReceiveRdma } else { Task::Receive };
        let phase_time = self.phase_time;
        let orders = self.services.iter_mut().zip(&senders).map(async |(service, senders)| {
            senders.first()?;
            let task = task(senders.iter().map(|from| sources.addresses[from]).collect());
            service.order::<Vec<Reply<f64>>>("the links", task, phase_time).await
        });
        let mut flows = Vec::new();
        for (to, replies) in join_all(orders).await.into_iter().enumerate() {
            for (&from, reply) in senders[to].iter().zip(replies.unwrap_or_default()) {
                let [sender, receiver] = [from, to].map(|at| &self.services[at].name);
                let (list, text) = match reply {
                    Ok(rate) => {
                        flows.push(Flow { from, to, rate });
                        continue;
                    }
                    // Machines on separate fabrics are no fault: fs3 uses TCP between them.
                    Err(cause) if sources.is_rdma => (
                        &mut self.results.skipped,
                        format!("RDMA from {sender} to {receiver}: {cause}; run `ff doctor`"),
                    ),
                    Err(cause) => (
                        &mut self.results.failures,
                        format!("cannot send from {sender} to {receiver}: {cause}; run `ff doctor`"),
                    ),
                };
                if !list.contains(&text) {
                    list.push(text);
                }
            }
        }
        flows
    }

    async fn measure_files(&mut self, table: &RoutingTable) {
        let Some(bytes) = plan::client_file_bytes(table, self.workers.len(), self.max_file_bytes) else {
            let failure =
                "cannot measure fs3: it has too little free space, or no disk serves; see `ff fs disk ls`";
            return self.results.failures.push(failure.into());
        };
        let time = self.phase_time;
        let orders = self.workers.iter_mut().map(|worker| worker.order("fs3", Task::CreateFile(bytes), time));
        for (client, uses_rdma) in self.results.clients.iter_mut().zip(join_all(orders).await) {
            (client.file_bytes, client.uses_rdma) = (bytes, uses_rdma.unwrap_or(false));
        }
        for workload in Workload::ALL {
            let what = format!("fs3 ({})", workload.name());
            let orders =
                self.workers.iter_mut().map(|worker| worker.order::<f64>(&what, Task::File(workload), time));
            let (rates, loads) = tokio::join!(join_all(orders), watch_cpus(&mut self.services, time));
            for (client, rate) in self.results.clients.iter_mut().zip(rates) {
                client.rates.extend(rate.map(|rate| (workload, rate)));
            }
            for (machine, load) in self.results.machines.iter_mut().zip(loads) {
                machine.cpu.extend(load.map(|load| (workload, load)));
            }
        }
    }
}

async fn watch_cpus(services: &mut [Peer], duration: Duration) -> Vec<Option<f64>> {
    join_all(services.iter_mut().map(|service| service.order("the CPU load", Task::WatchCpus, duration)))
        .await
}
