//! Threads that each serve their own connections.
//!
//! A shard is a single-threaded runtime. It has its own epoll instance, its connections' completion queues, and whatever the
//! service keeps per thread. A call that [runs on it](super::Service::runs_on_shard) never meets another core. An idle shard
//! sleeps in epoll.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

struct Shard {
    runtime: Handle,
    /// Each connection has a clone.
    load: Arc<()>,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Shard {
    fn start(number: usize) -> io::Result<Self> {
        let ((stop, stopped), (started, handle)) = (oneshot::channel(), std::sync::mpsc::channel());
        // The thread builds its runtime, because one must not be dropped in an asynchronous context.
        let thread = std::thread::Builder::new().name(format!("shard-{number}")).spawn(move || {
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
}

/// The shards of a server. Their threads end when this is dropped.
pub(super) struct Shards(Vec<Shard>);

impl Shards {
    pub(super) fn start(count: usize) -> io::Result<Self> {
        (0..count).map(Shard::start).collect::<io::Result<_>>().map(Self)
    }

    /// The runtime for a new connection, and a guard that counts the connection. `None`: there are no shards.
    pub(super) fn least_loaded(&self) -> Option<(&Handle, Arc<()>)> {
        let shard = self.0.iter().min_by_key(|shard| Arc::strong_count(&shard.load))?;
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
    use super::super::{Client, Reply, Request, Server, ServerOptions, Service};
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
}
