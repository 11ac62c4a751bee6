//! The parts of this process that have something to tell.

use crate::Sample;
use firefly_types::lock;
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// What a part tells, as soon as it can.
pub type Told = Pin<Box<dyn Future<Output = Vec<Sample>> + Send>>;

type Look = Arc<dyn Fn() -> Told + Send + Sync>;
type Stand = Arc<dyn Fn() -> Standing + Send + Sync>;

enum Part {
    Tells(Look),
    Stands(&'static str, Stand),
}

/// One table for the process: Prometheus asks processes.
static PARTS: Mutex<Vec<(u64, Part)>> = Mutex::new(Vec::new());
static NUMBERS: AtomicU64 = AtomicU64::new(0);

/// A part tells as long as this lives.
#[derive(Debug)]
#[must_use = "dropping this unregisters the collector"]
pub struct Offer(u64);

impl Offer {
    /// As long as the process lives.
    pub fn for_good(self) {
        std::mem::forget(self);
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        lock(&PARTS).retain(|(number, _)| *number != self.0);
    }
}

fn add(part: Part) -> Offer {
    let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
    lock(&PARTS).push((number, part));
    Offer(number)
}

/// Has a part tell what `look` finds, whenever somebody asks.
pub fn offer<F: Future<Output = Vec<Sample>> + Send + 'static>(
    look: impl Fn() -> F + Send + Sync + 'static,
) -> Offer {
    add(Part::Tells(Arc::new(move || Box::pin(look()))))
}

/// Begins to ask all parts. They are to be awaited together, and given up when they take too long.
pub fn look() -> Vec<Told> {
    let looks: Vec<Look> = {
        let parts = lock(&PARTS);
        let looks = parts.iter().filter_map(|(_, part)| match part {
            Part::Tells(look) => Some(look.clone()),
            Part::Stands(..) => None,
        });
        looks.collect()
    };
    looks.iter().map(|look| look()).collect()
}

/// Whether a role does its work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It answers.
    Serves,
    /// It answers, and others stand by.
    Leads,
    /// Another one answers. It is ready to take over.
    StandsBy,
    /// It cannot do its work now, because of this.
    Waits(String),
}

impl Standing {
    /// Whether the role is as it shall be.
    pub fn is_ready(&self) -> bool {
        !matches!(self, Self::Waits(_))
    }
}

impl fmt::Display for Standing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Serves => f.write_str("serves"),
            Self::Leads => f.write_str("leads"),
            Self::StandsBy => f.write_str("stands by: another one leads"),
            Self::Waits(why) => write!(f, "not ready: {why}"),
        }
    }
}

/// Has a role say how it stands, whenever somebody asks.
pub fn stands(role: &'static str, look: impl Fn() -> Standing + Send + Sync + 'static) -> Offer {
    add(Part::Stands(role, Arc::new(look)))
}

/// How all roles of this process stand.
pub fn standings() -> Vec<(&'static str, Standing)> {
    let stands: Vec<(&'static str, Stand)> = {
        let parts = lock(&PARTS);
        let stands = parts.iter().filter_map(|(_, part)| match part {
            Part::Stands(role, look) => Some((*role, look.clone())),
            Part::Tells(_) => None,
        });
        stands.collect()
    };
    stands.into_iter().map(|(role, look)| (role, look())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_is_told_of_as_long_as_it_is_there() {
        let first = stands("manager", || Standing::StandsBy);
        let second = stands("meta", || Standing::Waits("no manager answers".into()));
        assert_eq!(standings().len(), 2);
        drop(first);
        let [(role, standing)] = &standings()[..] else { panic!("one role") };
        assert_eq!((*role, standing.is_ready()), ("meta", false));
        assert_eq!(standing.to_string(), "not ready: no manager answers");
        drop(second);
    }
}
