//! The network between clients and servers: slow, lossy, and cut now and then. Calls overtake each other, and some
//! arrive twice.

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

/// What one call meets on its way.
struct Trip {
    there: Duration,
    back: Duration,
    request_lost: bool,
    answer_lost: bool,
    /// The request arrives once more, so much later.
    again: Option<Duration>,
    /// A lost message is noticed by the end of its connection, or not at all.
    breaks: bool,
}

struct State {
    rng: ChaCha8Rng,
    is_calm: bool,
    /// Nodes that reach nobody.
    cut: BTreeSet<u32>,
    /// Nodes whose client stands still, as after SIGSTOP.
    stopped: BTreeSet<u32>,
    /// Methods whose answers take so long.
    late: BTreeMap<u16, Duration>,
}

pub(super) struct Network {
    state: Mutex<State>,
    go_on: Notify,
    counts: Counts,
}

/// Who calls whom.
pub(super) struct Route {
    pub(super) node: u32,
    pub(super) peer: String,
    pub(super) method: u16,
}

/// Hands a request to its server, which answers through the channel. None: nobody listens there.
pub(super) type Serve<T> = Box<dyn Fn() -> Option<oneshot::Receiver<T>> + Send + Sync>;

impl Network {
    pub(super) fn new(seed: u64, counts: Counts) -> Self {
        let rng = ChaCha8Rng::seed_from_u64(seed);
        let state = State {
            rng,
            is_calm: false,
            cut: BTreeSet::new(),
            stopped: BTreeSet::new(),
            late: BTreeMap::new(),
        };
        Self { state: Mutex::new(state), go_on: Notify::new(), counts }
    }

    /// Has all answers to a method take so long.
    #[cfg(test)]
    pub(super) fn delay_answers(&self, method: u16, by: Duration) {
        lock(&self.state).late.insert(method, by);
    }

    /// A node's client neither sends nor takes anything.
    pub(super) fn stop(&self, node: u32) {
        lock(&self.state).stopped.insert(node);
    }

    pub(super) fn go_on(&self, node: u32) {
        lock(&self.state).stopped.remove(&node);
        self.go_on.notify_waiters();
    }

    /// Waits while a node's client stands still.
    pub(super) async fn runs(&self, node: u32) {
        loop {
            let goes_on = self.go_on.notified();
            if !lock(&self.state).stopped.contains(&node) {
                return;
            }
            goes_on.await;
        }
    }

    pub(super) fn cut(&self, node: u32) {
        lock(&self.state).cut.insert(node);
    }

    pub(super) fn join(&self, node: u32) {
        lock(&self.state).cut.remove(&node);
    }

    /// No message is lost any more.
    pub(super) fn calm(&self) {
        lock(&self.state).is_calm = true;
    }

    fn is_cut(&self, node: u32) -> bool {
        lock(&self.state).cut.contains(&node)
    }

    /// A time for one way: mostly none that a program notices.
    pub(super) fn delay(&self) -> Duration {
        let rng = &mut lock(&self.state).rng;
        Duration::from_micros(match rng.random_range(0..100) {
            0..70 => rng.random_range(20..200),
            70..95 => rng.random_range(200..5_000),
            95..99 => rng.random_range(5_000..60_000),
            _ => rng.random_range(60_000..600_000),
        })
    }

    fn trip(&self, method: u16) -> Trip {
        let (there, back, later) = (self.delay(), self.delay(), self.delay());
        let state = &mut *lock(&self.state);
        let back = state.late.get(&method).copied().unwrap_or(back);
        let mut happens = |odds| !state.is_calm && state.rng.random_bool(odds);
        Trip {
            there,
            back,
            request_lost: happens(0.004),
            answer_lost: happens(0.008),
            again: happens(0.01).then_some(later),
            breaks: happens(0.7),
        }
    }

    /// Carries a call to a server and its answer back.
    pub(super) fn carry<T: Send + 'static>(
        self: std::sync::Arc<Self>,
        Route { node, peer, method }: Route,
        limit: Duration,
        serve: Serve<T>,
    ) -> BoxFuture<'static, Result<T, CallError>> {
        Box::pin(async move {
            let (deadline, trip) = (Instant::now() + limit, self.trip(method));
            self.runs(node).await;
            let timeout = |peer| CallError::Timeout { peer, method, after: limit };
            let broken = |peer| CallError::Disconnected { peer, reason: "simulated".into() };
            // What is on its way arrives, whoever gives up here.
            let (sender, arrived) = oneshot::channel();
            let (network, serve) = (self.clone(), std::sync::Arc::new(serve));
            tokio::spawn(async move {
                sleep(trip.there).await;
                if trip.request_lost || network.is_cut(node) {
                    network.counts.add("requests lost");
                    return;
                }
                let _ = sender.send(serve());
                if let Some(later) = trip.again {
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
            let answer = match timeout_at(deadline, arrived).await {
                Err(_) => return Err(timeout(peer)),
                Ok(Err(_)) => return Err(lost(peer).await),
                Ok(Ok(None)) => {
                    sleep(Duration::from_millis(1)).await;
                    return Err(CallError::Unreachable {
                        peer,
                        source: io::ErrorKind::ConnectionRefused.into(),
                    });
                }
                Ok(Ok(Some(answer))) => answer,
            };
            let answer = match timeout_at(deadline, answer).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(_)) => return Err(broken(peer)),
                Err(_) => return Err(timeout(peer)),
            };
            sleep(trip.back).await;
            if trip.answer_lost || self.is_cut(node) {
                self.counts.add("replies lost");
                return Err(lost(peer).await);
            }
            Ok(answer)
        })
    }
}
