//! Threads that each serve their own connections.
//!
//! A shard is a single-threaded runtime. It has its own epoll instance, its connections' completion queues, and whatever the
//! service keeps per thread. A call that [runs on it](super::Service::runs_on_shard) never meets another core. An idle shard
//! sleeps in epoll.
//!
//! A server has its own [`Shards`]. All clients of a process share the threads behind [`ClientShard`].

use firefly_types::lock;
use std::cell::Cell;
use std::io;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::sync::oneshot;

/// Each client shard has a connection to every server that it reads from, and a server accepts 16,384.
pub(super) const MAX_CLIENT_SHARDS: usize = 8;

/// They never end, because a client could not notice that the tasks of its connections were dropped.
static CLIENT_SHARDS: Mutex<Vec<Shard>> = Mutex::new(Vec::new());

thread_local! {
    static CLIENT_SHARD: Cell<Option<usize>> = const { Cell::new(None) };
}

/// The number of the client shard that this thread is.
pub(super) fn current_client_shard() -> Option<usize> {
    CLIENT_SHARD.get()
}

struct Shard {
    runtime: Handle,
    /// Each connection of a server, or each [`ClientShard`], has a clone.
    load: Arc<()>,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Shard {
    fn start(name: String, client_shard: Option<usize>) -> io::Result<Self> {
        let ((stop, stopped), (started, handle)) = (oneshot::channel(), std::sync::mpsc::channel());
        // The thread builds its runtime, because one must not be dropped in an asynchronous context.
        let thread = std::thread::Builder::new().name(name).spawn(move || {
            CLIENT_SHARD.set(client_shard);
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = started.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(stopped);
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        Ok(Self { runtime: handle.recv().map_err(io::Error::other)??, load: Arc::default(), stop, thread })
    }

    fn users(&self) -> usize {
        Arc::strong_count(&self.load) - 1
    }
}

/// A reader's place on a thread whose reads have their own connections. That thread sends each read of any
/// [`Client`](super::Client), and receives its reply.
pub struct ClientShard {
    runtime: Handle,
    _load: Arc<()>,
}

impl ClientShard {
    /// The shard with the fewest readers. Another one starts if all have some, up to one for each worker of the current
    /// runtime. `None`: that is single-threaded, or no thread can be started.
    pub fn least_loaded() -> Option<Self> {
        let runtime = Handle::current();
        if runtime.runtime_flavor() == RuntimeFlavor::CurrentThread {
            return None;
        }
        let max_count = runtime.metrics().num_workers().min(MAX_CLIENT_SHARDS);
        let mut shards = lock(&CLIENT_SHARDS);
        let number = shards.len();
        if number < max_count && shards.iter().all(|shard| shard.users() > 0) {
            match Shard::start(format!("reader-{number}"), Some(number)) {
                Ok(shard) => shards.push(shard),
                Err(error) => {
                    tracing::warn!(%error, "cannot start another thread for reads; using the existing ones")
                }
            }
        }
        let shard = shards.iter().min_by_key(|shard| shard.users())?;
        Some(Self { runtime: shard.runtime.clone(), _load: shard.load.clone() })
    }

    /// The runtime for the reader's tasks. They must not block.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }
}

/// The shards of a server. Their threads end when this is dropped.
pub(super) struct Shards(Vec<Shard>);

impl Shards {
    pub(super) fn start(count: usize) -> io::Result<Self> {
        (0..count)
            .map(|number| Shard::start(format!("shard-{number}"), None))
            .collect::<io::Result<_>>()
            .map(Self)
    }

    /// The runtime for a new connection, and a guard that counts the connection. `None`: there are no shards.
    pub(super) fn least_loaded(&self) -> Option<(&Handle, Arc<()>)> {
        let shard = self.0.iter().min_by_key(|shard| shard.users())?;
        Some((&shard.runtime, shard.load.clone()))
    }

    /// Waits until the threads have dropped their tasks, and so all that those held.
    pub(super) async fn stop(self) {
        for Shard { stop, thread, .. } in self.0 {
            drop(stop);
            let _ = tokio::task::spawn_blocking(move || thread.join()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{LONG, call, identity};
    use super::super::{Call, Client, Reply, Request, Server, ServerOptions, Service};
    use super::ClientShard;
    use firefly_types::WireError;
    use futures::future::BoxFuture;
    use std::sync::Arc;
    use tokio_util::sync::CancellationToken;

    const ON_SHARD: u16 = 1;
    const ELSEWHERE: u16 = 2;

    /// Replies with the name of the thread that finishes the call.
    struct ThreadNames;

    impl Service for ThreadNames {
        fn payload_limit(&self, _: u16) -> usize {
            0
        }

        fn runs_on_shard(&self, method: u16) -> bool {
            method == ON_SHARD
        }

        fn handle<'a>(&'a self, _: Request) -> BoxFuture<'a, Result<Reply, WireError>> {
            Box::pin(async {
                tokio::task::yield_now().await;
                Ok(Reply::head(std::thread::current().name().unwrap_or_default().as_bytes().to_vec()))
            })
        }
    }

    #[tokio::test]
    async fn connections_spread_over_the_shards_and_stay_there() {
        let options = ServerOptions { shards: 3, ..Default::default() };
        let address = ([127, 0, 0, 1], 0).into();
        let server = Server::bind_with(address, identity(1), Arc::new(ThreadNames), options).unwrap();
        let (peer, stop) = (server.local_addr().to_string(), CancellationToken::new());
        let running = tokio::spawn(server.run(stop.clone()));
        let clients: Vec<_> = (0..6).map(|_| Client::new(identity(1))).collect();
        let thread =
            async |client: &Client, method| client.call(&peer, call(method, b"")).await.unwrap().head;
        for _ in 0..3 {
            for (number, client) in clients.iter().enumerate() {
                assert_eq!(thread(client, ON_SHARD).await, format!("shard-{}", number % 3));
                assert_eq!(thread(client, ELSEWHERE).await, std::thread::current().name().unwrap());
            }
        }
        stop.cancel();
        tokio::time::timeout(LONG, running).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_single_threaded_runtime_has_no_client_shards() {
        assert!(ClientShard::least_loaded().is_none());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 3)]
    async fn each_client_shard_reads_on_one_connection_of_its_own() {
        let server = Server::bind(([127, 0, 0, 1], 0).into(), identity(1), Arc::new(ThreadNames)).unwrap();
        let (peer, stop) = (server.local_addr().to_string(), CancellationToken::new());
        tokio::spawn(server.run(stop.clone()));
        let client = Client::new(identity(1));
        // Returns the name of the calling thread.
        let calls = async |shard: &ClientShard, sizes: &'static [usize]| {
            let (client, peer) = (client.clone(), peer.clone());
            let task = shard.runtime().spawn(async move {
                let one = async |size: usize| {
                    let recv = if size > 0 { Some(client.pool().alloc(size).await) } else { None };
                    client.call(&peer, Call { recv, ..call(ON_SHARD, b"") }).await.unwrap();
                };
                futures::future::join_all(sizes.iter().copied().map(one)).await;
                std::thread::current().name().unwrap().to_owned()
            });
            task.await.unwrap()
        };
        let connections = || client.peers().iter().map(|peer| peer.connections.len()).collect::<Vec<_>>();
        let mut shards: Vec<_> = (0..4).map(|_| ClientShard::least_loaded().unwrap()).collect();
        for _ in 0..2 {
            for (number, shard) in shards.iter().enumerate() {
                let sizes = &[4096, 4 << 20, 4 << 20, 4096];
                assert_eq!(calls(shard, sizes).await, format!("reader-{}", number % 3));
                calls(shard, sizes).await;
            }
            assert_eq!(connections(), [3]);
            client.disconnect(&peer);
            assert_eq!((connections(), client.transport(&peer)), (vec![0], None));
        }

        // Calls that read nothing share a connection, whatever their thread.
        for shard in &shards {
            calls(shard, &[0]).await;
        }
        assert_eq!(connections(), [1]);

        shards.remove(2);
        assert_eq!(calls(&ClientShard::least_loaded().unwrap(), &[]).await, "reader-2");
        stop.cancel();
    }
}
