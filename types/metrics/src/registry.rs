//! The registry of this process's metric collectors and readiness checks.

use crate::Sample;
use firefly_types::lock;
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// The pending samples of one collector.
pub type PendingSamples = Pin<Box<dyn Future<Output = Vec<Sample>> + Send>>;

type Collector = Arc<dyn Fn() -> PendingSamples + Send + Sync>;
type ReadinessCheck = Arc<dyn Fn() -> Readiness + Send + Sync>;

#[derive(Clone)]
enum Entry {
    Samples(Collector),
    Readiness(&'static str, ReadinessCheck),
}

/// The registry is global, because Prometheus scrapes processes.
static REGISTRY: Mutex<Vec<(u64, Entry)>> = Mutex::new(Vec::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// The registration of a collector or readiness check. Dropping it unregisters.
#[derive(Debug)]
#[must_use = "dropping this unregisters the collector"]
pub struct Registration(u64);

impl Registration {
    /// Keeps the registration for the life of the process.
    pub fn keep_forever(self) {
        std::mem::forget(self);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        lock(&REGISTRY).retain(|(number, _)| *number != self.0);
    }
}

/// A copy, so that no callback runs under the lock.
fn entries() -> Vec<(u64, Entry)> {
    lock(&REGISTRY).clone()
}

fn add(entry: Entry) -> Registration {
    let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    lock(&REGISTRY).push((number, entry));
    Registration(number)
}

/// Registers a collector, which is called on every scrape.
pub fn register_collector<F: Future<Output = Vec<Sample>> + Send + 'static>(
    callback: impl Fn() -> F + Send + Sync + 'static,
) -> Registration {
    add(Entry::Samples(Arc::new(move || Box::pin(callback()))))
}

/// Starts all collectors. The caller awaits them together, with a timeout.
pub fn collect() -> Vec<PendingSamples> {
    let collect = |(_, entry)| match entry {
        Entry::Samples(callback) => Some(callback()),
        Entry::Readiness(..) => None,
    };
    entries().into_iter().filter_map(collect).collect()
}

/// The readiness of a role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// It is serving.
    Serves,
    /// It is the leader of a replicated role.
    Leads,
    /// It is a follower, and ready to take over.
    StandsBy,
    /// It cannot serve, for this reason.
    Waits(String),
}

impl Readiness {
    /// Whether the role is healthy.
    pub fn is_ready(&self) -> bool {
        !matches!(self, Self::Waits(_))
    }
}

impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Serves => f.write_str("serves"),
            Self::Leads => f.write_str("leads"),
            Self::StandsBy => f.write_str("stands by: another one leads"),
            Self::Waits(why) => write!(f, "not ready: {why}"),
        }
    }
}

/// Registers a role's readiness check.
pub fn register_readiness(
    role: &'static str,
    callback: impl Fn() -> Readiness + Send + Sync + 'static,
) -> Registration {
    add(Entry::Readiness(role, Arc::new(callback)))
}

/// The readiness of all roles of this process.
pub fn readiness() -> Vec<(&'static str, Readiness)> {
    let check = |(_, entry)| match entry {
        Entry::Readiness(role, callback) => Some((role, callback())),
        Entry::Samples(_) => None,
    };
    entries().into_iter().filter_map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_is_reported_while_it_is_registered() {
        let first = register_readiness("manager", || Readiness::StandsBy);
        let second = register_readiness("meta", || Readiness::Waits("no manager answers".into()));
        assert_eq!(readiness().len(), 2);
        drop(first);
        let [(role, state)] = &readiness()[..] else { panic!("one role") };
        assert_eq!((*role, state.is_ready()), ("meta", false));
        assert_eq!(state.to_string(), "not ready: no manager answers");
        drop(second);
    }
}
