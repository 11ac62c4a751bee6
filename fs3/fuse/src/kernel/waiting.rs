//! Requests that wait for their answer, and which of them a signal may have reached.

use firefly_metrics::Call;
use std::collections::HashMap;
use std::time::Instant;
use tokio::sync::oneshot;

/// So many ticks apart a request is looked after even if the kernel reports no signal: it does so for
/// the first signal only, and never for asynchronous requests.
const OLD: u32 = 4;

/// What a program waits for, and since when.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wish {
    pub(crate) opcode: u32,
    since: Instant,
    bytes: usize,
}

impl Wish {
    /// A request that has come just now, with so many bytes.
    pub(crate) fn new(opcode: u32, bytes: usize) -> Self {
        Self { opcode, since: Instant::now(), bytes }
    }

    /// It has ended, and so many bytes went back.
    pub(crate) fn ended(self, failed: bool, sent: usize) -> Call {
        Call { took: self.since.elapsed(), failed, received: self.bytes as u64, sent: sent as u64 }
    }
}

#[derive(Debug)]
struct Waiter {
    wish: Wish,
    pid: u32,
    since: u32,
    interrupted: bool,
    listener: Option<oneshot::Sender<()>>,
    /// As it was read, if another process may have to take it anew.
    request: Option<Box<[u8]>>,
}

/// A request whose thread should be looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Suspect {
    pub(crate) unique: u64,
    pub(crate) pid: u32,
    /// Ticks that it has waited.
    pub(crate) age: u32,
}

/// Requests that were read from one descriptor. Time is counted in ticks by the caller.
#[derive(Debug, Default)]
pub(crate) struct Waiting(HashMap<u64, Waiter>);

impl Waiting {
    pub(crate) fn begin(&mut self, unique: u64, pid: u32, now: u32, wish: Wish) {
        self.0.insert(
            unique,
            Waiter { wish, pid, since: now, interrupted: false, listener: None, request: None },
        );
    }

    pub(crate) fn keep(&mut self, unique: u64, request: &[u8]) {
        if let Some(waiter) = self.0.get_mut(&unique) {
            waiter.request = Some(request.into());
        }
    }

    /// All requests, oldest first. None: one of them was not kept.
    pub(crate) fn kept(&self) -> Option<Vec<Vec<u8>>> {
        let mut all: Vec<&Waiter> = self.0.values().collect();
        all.sort_by_key(|waiter| waiter.wish.since);
        all.iter().map(|waiter| waiter.request.as_deref().map(<[u8]>::to_vec)).collect()
    }

    /// Whether a signal has reached the waiting thread, or the request is answered.
    pub(crate) fn is_interrupted(&self, unique: u64) -> bool {
        self.0.get(&unique).is_none_or(|waiter| waiter.interrupted)
    }

    /// Whoever gets it may answer the request; nobody else does.
    pub(crate) fn end(&mut self, unique: u64) -> Option<Wish> {
        self.0.remove(&unique).map(|waiter| waiter.wish)
    }

    /// A signal reached the thread that waits for `unique`. None: no such request is known here.
    pub(crate) fn interrupt(&mut self, unique: u64, now: u32) -> Option<Suspect> {
        let waiter = self.0.get_mut(&unique)?;
        waiter.interrupted = true;
        if let Some(listener) = waiter.listener.take() {
            // Nobody listens any more: then nobody needs to know.
            let _ = listener.send(());
        }
        Some(Suspect { unique, pid: waiter.pid, age: now.wrapping_sub(waiter.since) })
    }

    /// Resolves (to whatever) when a signal reaches the waiting thread, or the request is answered.
    pub(crate) fn listen(&mut self, unique: u64) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        // Dropping the sender resolves it at once.
        if let Some(waiter) = self.0.get_mut(&unique)
            && !waiter.interrupted
        {
            waiter.listener = Some(sender);
        }
        receiver
    }

    /// Requests whose threads may have been killed since the last look.
    pub(crate) fn suspects(&self, now: u32) -> Vec<Suspect> {
        let is_due = |age: u32| age > 0 && age.is_multiple_of(OLD);
        self.0
            .iter()
            .map(|(unique, waiter)| (unique, waiter, now.wrapping_sub(waiter.since)))
            .filter(|(_, waiter, age)| waiter.pid != 0 && (waiter.interrupted || is_due(*age)))
            .map(|(unique, waiter, age)| Suspect { unique: *unique, pid: waiter.pid, age })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_answered_once() {
        let mut waiting = Waiting::default();
        waiting.begin(2, 10, 0, Wish::new(1, 0));
        assert!(waiting.end(2).is_some());
        assert!(waiting.end(2).is_none());
        assert_eq!(waiting.interrupt(2, 0), None);
    }

    #[test]
    fn interrupted_and_old_requests_are_looked_after() {
        let mut waiting = Waiting::default();
        waiting.begin(2, 10, u32::MAX, Wish::new(1, 0));
        waiting.begin(4, 11, 0, Wish::new(1, 0));
        // Nobody waits for it.
        waiting.begin(6, 0, 0, Wish::new(1, 0));
        assert!(waiting.suspects(1).is_empty());
        assert_eq!(waiting.interrupt(4, 1), Some(Suspect { unique: 4, pid: 11, age: 1 }));
        assert_eq!(waiting.suspects(1), [Suspect { unique: 4, pid: 11, age: 1 }]);
        let mut uniques: Vec<_> = waiting.suspects(OLD - 1).iter().map(|s| (s.unique, s.age)).collect();
        uniques.sort_unstable();
        assert_eq!(uniques, [(2, OLD), (4, OLD - 1)]);
    }

    #[test]
    fn who_listens_hears_signal_answer_and_what_came_before() {
        let mut waiting = Waiting::default();
        for unique in [2, 4, 6, 8] {
            waiting.begin(unique, 10, 0, Wish::new(1, 0));
        }
        let (mut signal, mut answer) = (waiting.listen(2), waiting.listen(4));
        assert_eq!(signal.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        assert_eq!(answer.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        waiting.interrupt(2, 0);
        waiting.end(4);
        assert_eq!(signal.try_recv(), Ok(()));
        assert_eq!(answer.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        waiting.interrupt(6, 0);
        assert_eq!(waiting.listen(6).try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
}
