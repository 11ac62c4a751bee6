//! The grace period for clients that lost their connections together, as when a switch restarts.
//!
//! They return a few seconds apart, and the first would fence the others. So its requests wait for them. That only adds
//! a delay, which the network could add too.

use firefly_types::{ClientId, Nanos, lock};
use fs3_core::leases::{CLIENT_RETENTION, LIVENESS_TIMEOUT};
use std::collections::{HashMap, HashSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Clients poll once a second, so their last polls before an outage are at most this far apart.
const MAX_POLL_SKEW: Duration = Duration::from_secs(2);

const CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(crate) struct Reconnects {
    /// Saves the lock outside a grace period.
    has_group: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_polls: HashMap<ClientId, Nanos>,
    /// The clients of the outage, those of them that have not polled again, and the end of their grace period.
    group: HashSet<ClientId>,
    absent: HashSet<ClientId>,
    deadline: Option<Instant>,
}

impl Reconnects {
    /// Records a request. It starts a grace period if the client is the first to return from an outage.
    fn arrive<T>(&self, client: ClientId, now: Nanos, then: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut *lock(&self.state);
        if state.deadline.take_if(|deadline| *deadline <= Instant::now()).is_some() {
            (state.group, state.absent) = Default::default();
        }
        if let Some(&own) = state.last_polls.get(&client).filter(|last| now.since(**last) >= LIVENESS_TIMEOUT)
        {
            let together =
                state.last_polls.extract_if(|_, last| own.since(*last).max(last.since(own)) <= MAX_POLL_SKEW);
            state.absent.extend(together.map(|(client, _)| client));
            state.group.extend(&state.absent);
            state.deadline = Some(Instant::now() + GRACE_PERIOD);
        }
        self.has_group.store(state.deadline.is_some(), Ordering::Release);
        then(state)
    }

    pub(crate) fn poll(&self, client: ClientId, now: Nanos) {
        self.arrive(client, now, |State { last_polls, absent, .. }| {
            absent.remove(&client);
            if last_polls.insert(client, now).is_none() && last_polls.len().is_power_of_two() {
                last_polls.retain(|_, last| now.since(*last) < CLIENT_RETENTION);
            }
        });
    }

    pub(crate) fn leave(&self, client: ClientId) {
        lock(&self.state).last_polls.remove(&client);
    }

    /// Waits for the other clients of this client's outage, if it has just had one.
    pub(crate) async fn wait(&self, client: ClientId, is_polling: bool, now: Nanos) {
        let awaits_others = |state: &mut State| {
            state.group.contains(&client) && state.absent.iter().any(|other| *other != client)
        };
        while (!is_polling || self.has_group.load(Ordering::Acquire))
            && self.arrive(client, now, awaits_others)
        {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Whether `holder` is in a grace period, which this request of `client` may start.
    pub(crate) fn protects(&self, holder: ClientId, client: ClientId, now: Nanos) -> bool {
        self.arrive(client, now, |state| state.group.contains(&holder))
    }
}
