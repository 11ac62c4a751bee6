//! Files that clients with restricted keys have open without a session. Such a client may still open a session after
//! the file and its directory were deleted, or its mode was changed.

use crate::readers::BRIEF;
use firefly_types::{ClientId, InodeId, Nanos, lock};
use std::collections::HashSet;
use std::sync::Mutex;

/// Limits the memory of [`BriefOpens`].
const MAX_BRIEF_OPENS: usize = 1 << 20;

/// An entry lasts for one or two periods of [`BRIEF`].
#[derive(Default)]
pub(super) struct BriefOpens(Mutex<Periods>);

#[derive(Default)]
struct Periods {
    started: Nanos,
    current: HashSet<(ClientId, InodeId)>,
    previous: HashSet<(ClientId, InodeId)>,
}

impl Periods {
    fn advance(&mut self, now: Nanos) {
        let age = now.since(self.started);
        if age >= BRIEF {
            let current = std::mem::take(&mut self.current);
            (self.started, self.previous) = (now, if age < 2 * BRIEF { current } else { HashSet::new() });
        }
    }
}

impl BriefOpens {
    pub(super) fn add(&self, client: ClientId, id: InodeId, now: Nanos) {
        let mut periods = lock(&self.0);
        periods.advance(now);
        if periods.current.len() < MAX_BRIEF_OPENS {
            periods.current.insert((client, id));
        }
    }

    pub(super) fn contains(&self, client: ClientId, id: InodeId, now: Nanos) -> bool {
        let mut periods = lock(&self.0);
        periods.advance(now);
        periods.current.contains(&(client, id)) || periods.previous.contains(&(client, id))
    }
}
