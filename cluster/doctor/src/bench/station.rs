//! A machine's side of a benchmark: it executes the command's orders.

use super::files::{self, TestFile};
use super::orders::{DRAIN_TIMEOUT, Greeting, MAX_PHASE_TIME, Order, Reply, Task};
use super::{disk, hardware, link, rdma};
use crate::probe::locate;
use crate::protocol::{CONTROL, Request, Ticket, receive, send};
use crate::session::{Accepted, Acceptor};
use anyhow::{Context as _, Result, anyhow};
use firefly_context::Context;
use firefly_net::{Client, Identity, Traffic};
use firefly_types::lock;
use futures::StreamExt;
use futures::future::{join_all, try_join_all};
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The streams that a machine receives at once, unless it has more peers. One stream cannot fill a fast link.
const MIN_STREAMS: usize = 2;
const MAX_STREAMS: usize = 16;
/// A worker's wait for its command, which may have been killed while the job was queued.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The process that executes the orders.
#[derive(Clone, Copy)]
pub(crate) enum Role<'a> {
    /// A diagnostics service.
    Service(&'a Identity),
    /// A [`Worker`].
    Client(&'a ClientState),
}

/// The sessions of the benchmark that runs on this machine. The cluster may know it under several addresses.
#[derive(Default)]
pub(crate) struct Benchmarks(Mutex<Vec<(Ticket, CancellationToken)>>);

impl Benchmarks {
    /// Sends data on a connection that has presented `ticket`, if that is valid.
    pub(crate) fn start_flow(&self, stream: TcpStream, ticket: Ticket) -> io::Result<()> {
        let session =
            lock(&self.0).iter().find(|(own, stop)| *own == ticket && !stop.is_cancelled()).cloned();
        if let Some((_, stop)) = session {
            let stream = stream.into_std()?;
            std::thread::Builder::new().name("bench".into()).spawn(move || link::send(stream, &stop))?;
        }
        Ok(())
    }

    /// Executes orders until the command disconnects.
    pub(crate) async fn serve(&self, mut stream: Accepted, ticket: Ticket, role: Role<'_>) -> io::Result<()> {
        let station = Station { ticket, stop: CancellationToken::new(), role };
        let _stop_threads = station.stop.clone().drop_guard();
        if !self.register(ticket, &station.stop) {
            return send(&mut stream, &Reply::<()>::Err("another benchmark is running there".into())).await;
        }
        let greeting = Greeting { system: crate::host::system(), hardware: hardware::describe() };
        send(&mut stream, &Reply::Ok(greeting)).await?;
        loop {
            let order = receive(&mut stream).await?;
            let reply = tokio::select! {
                result = station.execute(order) => reply(result),
                // The command sends nothing while it waits, so it has ended.
                _ = stream.read_u8() => return Ok(()),
            };
            send(&mut stream, &reply).await?;
        }
    }

    /// Fails while another benchmark runs, because each would measure only its part of the hardware.
    fn register(&self, ticket: Ticket, stop: &CancellationToken) -> bool {
        let mut sessions = lock(&self.0);
        sessions.retain(|(_, stop)| !stop.is_cancelled());
        let is_free = sessions.iter().all(|(other, _)| *other == ticket);
        sessions.extend(is_free.then(|| (ticket, stop.clone())));
        is_free
    }
}

fn reply<T>(result: Result<T>) -> Reply<T> {
    result.map_err(|error| format!("{error:#}"))
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, work).await.map_err(|_| anyhow!("timed out after {} s", limit.as_secs()))?
}

struct Station<'a> {
    ticket: Ticket,
    stop: CancellationToken,
    role: Role<'a>,
}

impl Station<'_> {
    async fn execute(&self, Order { task, duration }: Order) -> Result<Value> {
        let (duration, ticket) = (duration.min(MAX_PHASE_TIME), self.ticket);
        let (identity, client) = match self.role {
            Role::Service(identity) => (Ok(identity), Err(anyhow!("this process is no fs3 client"))),
            Role::Client(client) => (Err(anyhow!("this process is no diagnostics service")), Ok(client)),
        };
        Ok(match task {
            Task::WatchCpus => json!(hardware::watch_cpus(duration).await),
            Task::Disks(disks) => {
                // Each has its own timeout, so that a hung disk is named and the others are reported.
                let runs = disks.into_iter().map(async |(dir, bytes)| {
                    let run = self.on_thread(move |stop| disk::measure(&dir, bytes, duration, stop));
                    reply(within(3 * duration + DRAIN_TIMEOUT, run).await)
                });
                json!(join_all(runs).await)
            }
            Task::Receive(sources) => {
                let streams =
                    (hardware::cores() / 2).clamp(MIN_STREAMS, MAX_STREAMS).div_ceil(sources.len().max(1));
                let flows = sources.into_iter().map(async |source| {
                    let stream =
                        |_| self.on_thread(move |stop| link::receive(source, ticket, duration, stop));
                    reply(try_join_all((0..streams).map(stream)).await.map(|rates| rates.iter().sum::<f64>()))
                });
                json!(join_all(flows).await)
            }
            Task::OfferRdma(ip) => json!(rdma::offer(ip, identity?, &self.stop).await?),
            Task::ReceiveRdma(sources) => {
                let client = Client::of(identity?.clone(), Traffic::Storage);
                let flows = sources.iter().map(async |source| {
                    let flow = rdma::receive(&client, *source, sources.len(), duration);
                    reply(within(duration + DRAIN_TIMEOUT, flow).await)
                });
                json!(join_all(flows).await)
            }
            Task::CreateFile(bytes) => {
                let ClientState { context, file } = client?;
                let create = async {
                    let _ = file.set(Arc::new(TestFile::create(context, bytes).await?));
                    files::uses_rdma(context).await
                };
                json!(within(DRAIN_TIMEOUT, create).await?)
            }
            Task::File(workload) => {
                let file = client?.file.get().context("there is no test file")?;
                json!(within(duration + DRAIN_TIMEOUT, file.run(workload, duration)).await?)
            }
        })
    }

    /// The runtime's pool has too few threads for all streams and disks.
    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&CancellationToken) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (stop, (sender, result)) = (self.stop.clone(), tokio::sync::oneshot::channel());
        let thread = std::thread::Builder::new().name("bench".into());
        thread.spawn(move || drop(sender.send(work(&stop)))).context("cannot start a thread")?;
        result.await.context("the measuring thread panicked")?
    }
}

pub(crate) struct ClientState {
    context: Context,
    file: OnceLock<Arc<TestFile>>,
}

/// An fs3 client that serves one benchmark.
pub struct Worker {
    listener: TcpListener,
    client: ClientState,
}

impl Worker {
    /// Listens at `host`, on a port that the kernel chooses.
    pub async fn bind(context: Context, host: &str) -> io::Result<Self> {
        let listener = TcpListener::bind((locate(host).await?, 0)).await?;
        Ok(Self { listener, client: ClientState { context, file: OnceLock::new() } })
    }

    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until the command disconnects or `stop` completes, and then frees the test file.
    pub async fn serve(self, stop: impl Future<Output = ()>) -> Result<()> {
        let serve = async {
            let (stream, ticket) =
                within(COMMAND_TIMEOUT, self.accept()).await.context("no command has connected")?;
            // Every session ends with a closed connection.
            let _ = Benchmarks::default().serve(stream, ticket, Role::Client(&self.client)).await;
            Ok(())
        };
        let result = tokio::select! {
            result = serve => result,
            () = stop => Ok(()),
        };
        if let Some(file) = self.client.file.get() {
            let _ = timeout(CLOSE_TIMEOUT, file.close()).await;
        }
        result
    }

    /// The first connection that proves the cluster secret. A silent one does not delay it.
    async fn accept(&self) -> Result<(Accepted, Ticket)> {
        let acceptor = Acceptor::new(&self.client.context.secret);
        let admit = async |mut stream: TcpStream| {
            let mut purpose = [0; CONTROL.len()];
            stream.read_exact(&mut purpose).await.ok().filter(|_| purpose == CONTROL)?;
            stream.set_nodelay(true).ok()?;
            let mut stream = acceptor.accept(stream).await.ok()?;
            let Ok(Request::Benchmark { ticket }) = receive(&mut stream).await else { return None };
            Some((stream, ticket))
        };
        let mut guests = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept() => guests.push(admit(accepted?.0)),
                Some(admitted) = guests.next() => if let Some(command) = admitted {
                    return Ok(command);
                },
            }
        }
    }
}
