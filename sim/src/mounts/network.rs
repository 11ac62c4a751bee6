//! The network between clients and servers. It delays, drops, reorders and duplicates messages, and
//! partitions nodes.

use super::counts::Counts;
use firefly_net::CallError;
use firefly_types::lock;
use futures::future::BoxFuture;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The delays and faults of one call.
struct Trip {
    request_delay: Duration,
    reply_delay: Duration,
    request_lost: bool,
    answer_lost: bool,
    /// A duplicate of the request arrives after this delay.
    duplicate_after: Option<Duration>,
    /// Whether a lost message closes the connection. Otherwise the call times out.
    breaks: bool,
}

struct State {
    rng: ChaCha8Rng,
    is_calm: bool,
    is_fast: bool,
    /// Partitioned nodes.
    cut: BTreeSet<u32>,
    /// Nodes whose client is paused, as by SIGSTOP.
    stopped: BTreeSet<u32>,
    /// Fixed reply delays, by method.
    late: BTreeMap<u16, Duration>,
    /// Fixed request delays, by method.
    slow: BTreeMap<u16, Duration>,
}

pub(super) struct Network {
    state: Mutex<State>,
    resume: Notify,
    counts: Counts,
}

/// The caller, the peer and the method of a call.
pub(super) struct Route {
    pub(super) node: u32,
    pub(super) peer: String,
    pub(super) method: u16,
}

/// Delivers a request to its server, and returns the channel for the reply. `None` if the server is down.
pub(super) type Serve<T> = Box<dyn Fn() -> Option<oneshot::Receiver<T>> + Send + Sync>;

impl Network {
    pub(super) fn new(seed: u64, counts: Counts) -> Self {
        let rng = ChaCha8Rng::seed_from_u64(seed);
        let state = State {
            rng,
            is_calm: false,
            is_fast: false,
            cut: BTreeSet::new(),
            stopped: BTreeSet::new(),
            late: BTreeMap::new(),
            slow: BTreeMap::new(),
        };
        Self { state: Mutex::new(state), resume: Notify::new(), counts }
    }

    /// Delays all replies to a method.
    #[cfg(test)]
    pub(super) fn delay_answers(&self, method: u16, by: Duration) {
        lock(&self.state).late.insert(method, by);
    }

    /// Delays the requests of a method that are sent from now on.
    #[cfg(test)]
    pub(super) fn delay_requests(&self, method: u16, by: Duration) {
        lock(&self.state).slow.insert(method, by);
    }

    /// Pauses a node's client.
    pub(super) fn stop(&self, node: u32) {
        lock(&self.state).stopped.insert(node);
    }

    pub(super) fn resume(&self, node: u32) {
        lock(&self.state).stopped.remove(&node);
        self.resume.notify_waiters();
    }

    /// Waits while a node's client is paused.
    pub(super) async fn wait_while_paused(&self, node: u32) {
        loop {
            let resumed = self.resume.notified();
            if !lock(&self.state).stopped.contains(&node) {
                return;
            }
            resumed.await;
        }
    }

    pub(super) fn cut(&self, node: u32) {
        lock(&self.state).cut.insert(node);
    }

    pub(super) fn join(&self, node: u32) {
        lock(&self.state).cut.remove(&node);
    }

    /// Stops dropping and duplicating messages.
    pub(super) fn calm(&self) {
        lock(&self.state).is_calm = true;
    }

    /// Makes every delay negligible.
    #[cfg(test)]
    pub(super) fn make_fast(&self) {
        lock(&self.state).is_fast = true;
    }

    fn is_cut(&self, node: u32) -> bool {
        lock(&self.state).cut.contains(&node)
    }

    /// A random one-way delay, usually negligible.
    pub(super) fn delay(&self) -> Duration {
        let State { rng, is_fast, .. } = &mut *lock(&self.state);
        Duration::from_micros(match rng.random_range(0..if *is_fast { 70 } else { 100 }) {
            0..70 => rng.random_range(20..200),
            70..95 => rng.random_range(200..5_000),
            95..99 => rng.random_range(5_000..60_000),
            _ => rng.random_range(60_000..600_000),
        })
    }

    fn trip(&self, method: u16) -> Trip {
        let (request_delay, reply_delay, later) = (self.delay(), self.delay(), self.delay());
        let state = &mut *lock(&self.state);
        let reply_delay = state.late.get(&method).copied().unwrap_or(reply_delay);
        let request_delay = state.slow.get(&method).copied().unwrap_or(request_delay);
        let mut happens = |odds| !state.is_calm && state.rng.random_bool(odds);
        Trip {
            request_delay,
            reply_delay,
            request_lost: happens(0.004),
            answer_lost: happens(0.008),
            duplicate_after: happens(0.01).then_some(later),
            breaks: happens(0.7),
        }
    }

    /// Carries a call to a server and its reply back.
    pub(super) fn carry<T: Send + 'static>(
        self: std::sync::Arc<Self>,
        Route { node, peer, method }: Route,
        limit: Duration,
        serve: Serve<T>,
    ) -> BoxFuture<'static, Result<T, CallError>> {
        Box::pin(async move {
            let (deadline, trip) = (Instant::now() + limit, self.trip(method));
            self.wait_while_paused(node).await;
            let timeout = |peer| CallError::Timeout { peer, method, after: limit };
            let broken = |peer| CallError::Disconnected { peer, reason: "simulated".into() };
            // A request in flight arrives even if the caller gives up.
            let (sender, arrived) = oneshot::channel();
            let (network, serve) = (self.clone(), std::sync::Arc::new(serve));
            tokio::spawn(async move {
                sleep(trip.request_delay).await;
                if trip.request_lost || network.is_cut(node) {
                    network.counts.add("requests lost");
                    return;
                }
                let _ = sender.send(serve());
                if let Some(later) = trip.duplicate_after {
                    sleep(later).await;
                    network.counts.add("requests duplicated");
                    drop(serve());
                }
            });
            let lost = async |peer| {
                if trip.breaks {
                    return broken(peer);
                }
                sleep_until(deadline).await;
                timeout(peer)
            };
            let reply = match timeout_at(deadline, arrived).await {
                Err(_) => return Err(timeout(peer)),
                Ok(Err(_)) => return Err(lost(peer).await),
                Ok(Ok(None)) => {
                    sleep(Duration::from_millis(1)).await;
                    return Err(CallError::Unreachable {
                        peer,
                        source: io::ErrorKind::ConnectionRefused.into(),
                    });
                }
                Ok(Ok(Some(reply))) => reply,
            };
            let reply = match timeout_at(deadline, reply).await {
                Ok(Ok(reply)) => reply,
                Ok(Err(_)) => return Err(broken(peer)),
                Err(_) => return Err(timeout(peer)),
            };
            sleep(trip.reply_delay).await;
            if trip.answer_lost || self.is_cut(node) {
                self.counts.add("replies lost");
                return Err(lost(peer).await);
            }
            Ok(reply)
        })
    }
}
