//! Files that were opened for reading a moment ago, without a session.
//!
//! Most files are read and closed within moments, and a session would cost their reader two durable
//! transactions. So a file can be opened *briefly*: the server only remembers, in memory, that it
//! was, and keeps a file that loses its last name meanwhile. Who reads for longer than [`BRIEF`]
//! opens a session before that.

use firefly_types::{ClientId, InodeId, Nanos};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// How long a brief open holds a file, at least. Clients open a session after 1 to 2 s; the rest is
/// for retries.
pub const BRIEF: Duration = Duration::from_secs(5);

/// Whose sessions keep files for brief readers. No client has this number.
pub(crate) const BRIEF_READERS: ClientId = ClientId(0);

/// The number of such a session: one for each file, and no other session's.
pub(crate) fn brief_session(id: InodeId) -> u64 {
    1 << 63 | id.0
}

/// Who may be reading.
pub(crate) struct Readers {
    /// Of files opened before this server started nothing is known: until then all count as read.
    unknown_until: Nanos,
    state: Mutex<State>,
    settled: Notify,
}

#[derive(Default)]
struct State {
    /// Files opened since `turned`, and in the [`BRIEF`] before that, with their reader. `None`: several clients.
    young: HashMap<InodeId, Option<ClientId>>,
    old: HashMap<InodeId, Option<ClientId>>,
    /// Files that a client without a lease was told of by name, in the same two halves.
    found: [HashSet<InodeId>; 2],
    turned: Nanos,
    /// Files that a running transaction is removing, and how many such there are.
    going: HashMap<InodeId, u32>,
    /// The holders of delegations that a running lookup has made flush, once for each lookup.
    flushed: Vec<ClientId>,
}

impl State {
    fn turn(&mut self, now: Nanos) {
        let since = now.since(self.turned);
        if since >= BRIEF {
            self.old = std::mem::take(&mut self.young);
            self.found = [HashSet::new(), std::mem::take(&mut self.found[0])];
            if since >= 2 * BRIEF {
                self.old = HashMap::new();
                self.found[1] = HashSet::new();
            }
            self.turned = now;
        }
    }

    fn add(&mut self, client: ClientId, id: InodeId) {
        self.young.entry(id).or_insert(Some(client)).take_if(|reader| *reader != client);
    }
}

impl Readers {
    /// Of a file system that had no readers before `now`, or had some unknown ones.
    pub(crate) fn new(now: Nanos, is_new: bool) -> Arc<Self> {
        Arc::new(Self {
            unknown_until: if is_new { now } else { now.after(BRIEF) },
            state: Mutex::new(State { turned: now, ..State::default() }),
            settled: Notify::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a brief open: from now on the file stays. Where its removal is being decided, waits
    /// for that; the caller looks afterwards whether the file is there.
    pub(crate) async fn enter(&self, client: ClientId, id: InodeId, now: Nanos) {
        loop {
            let settled = self.settled.notified();
            {
                let mut state = self.lock();
                if !state.going.contains_key(&id) {
                    state.turn(now);
                    state.add(client, id);
                    return;
                }
            }
            settled.await;
        }
    }

    /// Notes files that a client has opened under a lease. Their removal waits for that client, so it is
    /// not decided yet.
    pub(crate) fn opened_under_lease(&self, client: ClientId, ids: &[u64], now: Nanos) {
        let mut state = self.lock();
        state.turn(now);
        ids.iter().for_each(|id| state.add(client, InodeId(*id)));
    }

    /// A client was told of the file by its name, and gets no lease on it: it may be about to open it.
    pub(crate) fn found(&self, id: InodeId, now: Nanos) {
        let mut state = self.lock();
        state.turn(now);
        state.found[0].insert(id);
    }

    /// For a lookup that makes `holder` flush. Until it ends, it may find any file of the holder's directory.
    pub(crate) fn begin_lookup(&self, holder: ClientId) -> RunningLookup<'_> {
        self.lock().flushed.push(holder);
        RunningLookup(self, holder)
    }

    /// For a transaction that may remove files.
    pub(crate) fn leaving(self: &Arc<Self>, now: Nanos) -> Leaving {
        Leaving { readers: self.clone(), now, going: Vec::new() }
    }
}

pub(crate) struct RunningLookup<'a>(&'a Readers, ClientId);

impl Drop for RunningLookup<'_> {
    fn drop(&mut self) {
        let flushed = &mut self.0.lock().flushed;
        if let Some(at) = flushed.iter().position(|holder| *holder == self.1) {
            flushed.swap_remove(at);
        }
    }
}

/// The files that one transaction removes. Until this is dropped, which must be after the commit,
/// nobody can open them briefly.
pub(crate) struct Leaving {
    readers: Arc<Readers>,
    now: Nanos,
    going: Vec<InodeId>,
}

impl Leaving {
    /// Whether a client without a lease was told of the file by its name a moment ago.
    pub(crate) fn was_found(&self, id: InodeId) -> bool {
        let mut state = self.readers.lock();
        state.turn(self.now);
        state.found.iter().any(|half| half.contains(&id))
    }

    /// Whether another client may have the file open without a session, or may be about to open it.
    pub(crate) fn has_other_readers(&self, client: ClientId, id: InodeId) -> bool {
        // In this order, because a lookup records its file before it ends.
        let may_be_found = self.readers.lock().flushed.contains(&client);
        let was_found = may_be_found || self.was_found(id);
        let state = self.readers.lock();
        let mut readers = [&state.young, &state.old].into_iter().filter_map(|half| half.get(&id));
        was_found || self.now < self.readers.unknown_until || readers.any(|reader| *reader != Some(client))
    }

    /// Whether the file, which has no session, may go: no for those that somebody may be reading.
    pub(crate) fn may_go(&mut self, id: InodeId) -> bool {
        let mut state = self.readers.lock();
        state.turn(self.now);
        let unknown = self.now < self.readers.unknown_until;
        if unknown || state.young.contains_key(&id) || state.old.contains_key(&id) {
            return false;
        }
        *state.going.entry(id).or_default() += 1;
        self.going.push(id);
        true
    }
}

impl Drop for Leaving {
    fn drop(&mut self) {
        if self.going.is_empty() {
            return;
        }
        let mut state = self.readers.lock();
        for id in self.going.drain(..) {
            if let Some(count) = state.going.get_mut(&id) {
                *count -= 1;
                if *count == 0 {
                    state.going.remove(&id);
                }
            }
        }
        drop(state);
        self.readers.settled.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    const FILE: InodeId = InodeId(7);

    #[test]
    fn a_brief_open_holds_for_its_time_and_not_for_long() {
        let readers = Readers::new(Nanos(0), true);
        let at = |seconds| Nanos::ZERO.after(Duration::from_secs(seconds));
        readers.enter(ClientId(1), FILE, at(4)).now_or_never().unwrap();
        let has_others = |client| readers.leaving(at(4)).has_other_readers(ClientId(client), FILE);
        let lookup = readers.begin_lookup(ClientId(1));
        assert!(has_others(1));
        drop(lookup);
        assert_eq!([has_others(1), has_others(2)], [false, true]);
        assert!(readers.leaving(at(4)).may_go(InodeId(8)));
        for held in [4, 6, 9] {
            assert!(!readers.leaving(at(held)).may_go(FILE), "after {} s", held - 4);
        }
        assert!(readers.leaving(at(15)).may_go(FILE));
    }

    #[test]
    fn after_a_restart_every_file_may_have_readers() {
        let readers = Readers::new(Nanos(0), false);
        assert!(!readers.leaving(Nanos(1)).may_go(FILE));
        assert!(readers.leaving(Nanos::ZERO.after(BRIEF)).may_go(FILE));
    }

    #[test]
    fn a_file_that_is_being_removed_is_opened_only_when_that_is_decided() {
        let readers = Readers::new(Nanos(0), true);
        let (mut one, mut two) = (readers.leaving(Nanos(1)), readers.leaving(Nanos(1)));
        assert!(one.may_go(FILE) && two.may_go(FILE));
        let mut enter = Box::pin(readers.enter(ClientId(1), FILE, Nanos(2)));
        assert!(enter.as_mut().now_or_never().is_none());
        drop(one);
        assert!(enter.as_mut().now_or_never().is_none(), "the other transaction goes on");
        drop(two);
        enter.now_or_never().unwrap();
        assert!(!readers.leaving(Nanos(3)).may_go(FILE));
    }
}
