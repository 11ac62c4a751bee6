//! The diagnostics service of `ff serve`. It has its own thread, so a check never delays a role, and a busy role never
//! delays a check.

use crate::bench::{Benchmarks, Role};
use crate::host::Host;
use crate::machine::missing_mount;
use crate::protocol::{
    CONTROL, ECHO, FLOW, MAX_RUN_TIME, Port, PortKind, ProbeOrder, Probed, Request, StopOrder, Ticket,
    receive, send,
};
use crate::session::{Accepted, Acceptor};
use crate::{echo, probe};
use firefly_agent::requirements::JobPort;
use firefly_net::Identity;
use firefly_types::listen::with_max_backlog;
use firefly_types::{clock, lock};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::LocalSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The time that a connection gets without having proved the cluster secret.
const GUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Further such connections wait in the kernel.
const MAX_GUESTS: usize = 1024;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Threads for name lookups and checks.
const MAX_BLOCKING_THREADS: usize = 32;

struct Service {
    host: Host,
    identity: Identity,
    listen: SocketAddr,
    acceptor: Acceptor,
    benchmarks: Benchmarks,
    /// The tickets of the runs in progress.
    tickets: Mutex<Vec<Ticket>>,
}

/// Serves `ff doctor` at `listen` until `stop`. While the port is taken, the service waits for it.
pub fn serve(host: Host, identity: Identity, listen: SocketAddr, stop: CancellationToken) {
    let (acceptor, benchmarks) = (Acceptor::new(&identity.secret), Benchmarks::default());
    let service =
        Arc::new(Service { host, identity, listen, acceptor, benchmarks, tickets: Mutex::default() });
    let run = move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        match builder.max_blocking_threads(MAX_BLOCKING_THREADS).enable_all().build() {
            Ok(runtime) => {
                LocalSet::new().block_on(&runtime, stop.run_until_cancelled(service.run()));
                runtime.shutdown_background();
            }
            Err(error) => tracing::warn!(%error, "cannot start the service for `ff doctor`"),
        }
    };
    if let Err(error) = std::thread::Builder::new().name("doctor".into()).spawn(run) {
        tracing::warn!(%error, "cannot start the service for `ff doctor`");
    }
}

impl Service {
    async fn run(self: Arc<Self>) {
        let (listener, guests) = (self.bind().await, Arc::new(Semaphore::new(MAX_GUESTS)));
        while let Ok(guest) = guests.clone().acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                // The process may be out of file descriptors.
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };
            let service = self.clone();
            tokio::task::spawn_local(async move {
                let admitted = timeout(GUEST_TIMEOUT, service.admit(stream)).await;
                drop(guest);
                if let Ok(Ok(Some(stream))) = admitted {
                    let _ = timeout(MAX_RUN_TIME, service.converse(stream)).await;
                }
            });
        }
    }

    async fn bind(&self) -> TcpListener {
        let mut is_reported = false;
        loop {
            match TcpListener::bind(self.listen).await.and_then(with_max_backlog) {
                Ok(listener) => return listener,
                Err(error) if !std::mem::replace(&mut is_reported, true) => {
                    tracing::info!(address = %self.listen, %error, "cannot listen for `ff doctor`; retrying");
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Answers a test from another machine, or returns the connection of a peer that has proved the cluster secret.
    async fn admit(&self, mut stream: TcpStream) -> io::Result<Option<Accepted>> {
        stream.set_nodelay(true)?;
        let (mut purpose, mut ticket) = ([0; CONTROL.len()], Ticket::default());
        stream.read_exact(&mut purpose).await?;
        if purpose == CONTROL {
            return self.acceptor.accept(stream).await.map(Some);
        }
        stream.read_exact(&mut ticket).await?;
        if purpose == ECHO && lock(&self.tickets).contains(&ticket) {
            echo::answer(stream).await?;
        } else if purpose == FLOW {
            self.benchmarks.start_flow(stream, ticket)?;
        }
        Ok(None)
    }

    async fn converse(&self, mut stream: Accepted) -> io::Result<()> {
        let mut _run = None;
        loop {
            match receive(&mut stream).await? {
                Request::Clock => send(&mut stream, &clock::unix_ms()).await?,
                Request::Inspect { ticket } => {
                    let (run, mut report) = (Run::start(self, ticket), self.host.inspect().await);
                    report.ports.extend(run.ports());
                    _run = Some(run);
                    send(&mut stream, &report).await?;
                }
                Request::Probe(order) => send(&mut stream, &self.probe(order).await).await?,
                Request::Collect => {
                    send(&mut stream, &self.host.collect(Some(&self.identity.secret)).await).await?;
                }
                Request::Stop(order) => {
                    let orders = self.host.stop_orders.as_ref().ok_or(io::ErrorKind::Unsupported)?;
                    let (sender, reply) = tokio::sync::oneshot::channel();
                    // The node acts on the last order only after its reply has left.
                    let is_last = order == StopOrder::StopServers;
                    let first = if is_last { StopOrder::Query } else { order };
                    orders.send((first, sender)).await.map_err(io::Error::other)?;
                    send(&mut stream, &reply.await.map_err(io::Error::other)?).await?;
                    if is_last {
                        // The kernel closes the connection when the process exits.
                        std::mem::forget(stream);
                        return orders
                            .send((order, tokio::sync::oneshot::channel().0))
                            .await
                            .map_err(io::Error::other);
                    }
                }
                Request::Benchmark { ticket } => {
                    return self.benchmarks.serve(stream, ticket, Role::Service(&self.identity)).await;
                }
            }
        }
    }

    async fn probe(&self, order: ProbeOrder) -> Probed {
        let ProbeOrder { ticket, targets, mount_points, timeout_ms } = order;
        let limit = Duration::from_millis(timeout_ms).min(MAX_RUN_TIME);
        let mounts =
            tokio::task::spawn_blocking(move || mount_points.iter().map(|dir| missing_mount(dir)).collect());
        let (paths, mounts) =
            tokio::join!(probe::paths(targets, ticket, &self.identity, limit), timeout(limit, mounts));
        Probed { paths, findings: mounts.ok().and_then(Result::ok).unwrap_or_default() }
    }
}

/// What a machine offers to the others during one run: packet size tests, and ports like those of a job.
struct Run<'a> {
    service: &'a Service,
    ticket: Ticket,
    rendezvous: Option<JobPort>,
    /// Gloo and NCCL listen on ports that the kernel chooses.
    ephemeral: Option<std::net::TcpListener>,
}

impl<'a> Run<'a> {
    fn start(service: &'a Service, ticket: Ticket) -> Self {
        lock(&service.tickets).push(ticket);
        let ip = service.host.plan.agent.then_some(service.listen.ip());
        let rendezvous = ip.and_then(|_| JobPort::listen().ok());
        let ephemeral =
            ip.and_then(|ip| std::net::TcpListener::bind((ip, 0)).and_then(with_max_backlog).ok());
        Self { service, ticket, rendezvous, ephemeral }
    }

    fn ports(&self) -> Vec<Port> {
        let port = |role: &str, kind, number| Port { number, kind, role: role.to_owned() };
        let ephemeral = self.ephemeral.as_ref().and_then(|listener| listener.local_addr().ok());
        let mut ports = vec![port("doctor", PortKind::Server, self.service.listen.port())];
        ports.extend(self.rendezvous.as_ref().map(|open| port("rendezvous", PortKind::Job, open.port())));
        ports.extend(ephemeral.map(|address| port("collectives", PortKind::Job, address.port())));
        ports
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        lock(&self.service.tickets).retain(|ticket| *ticket != self.ticket);
    }
}
