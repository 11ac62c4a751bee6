//! Pending requests, and the ones that a signal may have interrupted.

use super::types::INodeNo;
use firefly_metrics::Call;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Interval for checking a request without an interrupt. The kernel reports only the first signal,
/// and none for asynchronous requests.
const CHECK_TICKS: u32 = 4;

/// The opcode, start time and size of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallStart {
    pub(crate) opcode: u32,
    since: Instant,
    bytes: usize,
    /// The file, for a read into the page cache. The kernel keeps those pages locked until the reply.
    pub(crate) locks_pages_of: Option<INodeNo>,
}

impl CallStart {
    /// A request that has just arrived with `bytes` of data.
    pub(crate) fn new(opcode: u32, bytes: usize) -> Self {
        Self { opcode, since: Instant::now(), bytes, locks_pages_of: None }
    }

    /// The finished call, whose reply had `sent` bytes.
    pub(crate) fn ended(self, failed: bool, sent: usize) -> Call {
        Call { took: self.since.elapsed(), failed, received: self.bytes as u64, sent: sent as u64 }
    }
}

#[derive(Debug)]
struct Waiter {
    call: CallStart,
    pid: u32,
    /// The process of that thread, once it has been looked up.
    process: Option<u32>,
    since: u32,
    interrupted: bool,
    listener: Option<oneshot::Sender<()>>,
    /// The raw request, if a handover may have to replay it.
    request: Option<Box<[u8]>>,
}

/// A request whose thread must be checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Suspect {
    pub(crate) unique: u64,
    pub(crate) pid: u32,
    /// Ticks that it has waited.
    pub(crate) age: u32,
}

/// The pending requests of one channel. The caller counts time in ticks.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests(HashMap<u64, Waiter>);

impl PendingRequests {
    pub(crate) fn begin(&mut self, unique: u64, pid: u32, now: u32, call: CallStart) {
        self.0.insert(
            unique,
            Waiter {
                call,
                pid,
                process: None,
                since: now,
                interrupted: false,
                listener: None,
                request: None,
            },
        );
    }

    pub(crate) fn keep(&mut self, unique: u64, request: &[u8]) {
        if let Some(waiter) = self.0.get_mut(&unique) {
            waiter.request = Some(request.into());
        }
    }

    /// All raw requests, oldest first. `None`: one of them was not saved.
    pub(crate) fn kept(&self) -> Option<Vec<Vec<u8>>> {
        let mut all: Vec<&Waiter> = self.0.values().collect();
        all.sort_by_key(|waiter| waiter.call.since);
        all.iter().map(|waiter| waiter.request.as_deref().map(<[u8]>::to_vec)).collect()
    }

    /// Whether a signal has reached the waiting thread, or the request is answered.
    pub(crate) fn is_interrupted(&self, unique: u64) -> bool {
        self.0.get(&unique).is_none_or(|waiter| waiter.interrupted)
    }

    /// The calling thread and the opcode of a request.
    pub(crate) fn get(&self, unique: u64) -> Option<(u32, u32)> {
        self.0.get(&unique).map(|waiter| (waiter.pid, waiter.call.opcode))
    }

    /// The ID, calling thread and opcode of each request that has waited for at least `age`.
    pub(crate) fn older_than(&self, age: Duration) -> Vec<(u64, u32, u32)> {
        let old = self.0.iter().filter(|(_, waiter)| waiter.call.since.elapsed() >= age);
        old.map(|(unique, waiter)| (*unique, waiter.pid, waiter.call.opcode)).collect()
    }

    pub(crate) fn is_page_read(&self, unique: u64) -> bool {
        self.0.get(&unique).is_some_and(|waiter| waiter.call.locks_pages_of.is_some())
    }

    /// The files with a read into the page cache that has waited for a whole tick.
    pub(crate) fn files_with_locked_pages(&self, now: u32) -> impl Iterator<Item = u64> {
        let old = self.0.values().filter(move |waiter| waiter.since != now);
        old.filter_map(|waiter| Some(waiter.call.locks_pages_of?.0))
    }

    pub(crate) fn process(&self, unique: u64) -> Option<u32> {
        self.0.get(&unique)?.process
    }

    pub(crate) fn set_process(&mut self, unique: u64, process: u32) {
        self.0.entry(unique).and_modify(|waiter| waiter.process = Some(process));
    }

    pub(crate) fn contains(&self, unique: u64) -> bool {
        self.0.contains_key(&unique)
    }

    /// The opcode of a request that a signal has reached, if it has waited for at least `duration`.
    pub(crate) fn interrupted_after(&self, unique: u64, duration: Duration) -> Option<u32> {
        let waiter = self.0.get(&unique)?;
        (waiter.interrupted && waiter.call.since.elapsed() >= duration).then_some(waiter.call.opcode)
    }

    /// Removes a request. Only the caller that gets `Some` may reply.
    pub(crate) fn end(&mut self, unique: u64) -> Option<CallStart> {
        self.0.remove(&unique).map(|waiter| waiter.call)
    }

    /// Marks request `unique` as interrupted. `None`: it is not pending here.
    pub(crate) fn interrupt(&mut self, unique: u64, now: u32) -> Option<Suspect> {
        let waiter = self.0.get_mut(&unique)?;
        waiter.interrupted = true;
        if let Some(listener) = waiter.listener.take() {
            // The listener may be gone.
            let _ = listener.send(());
        }
        Some(Suspect { unique, pid: waiter.pid, age: now.wrapping_sub(waiter.since) })
    }

    /// Resolves, with any result, when a signal reaches the calling thread or the request is
    /// answered.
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

    /// Requests whose threads may have been killed since the last check.
    pub(crate) fn suspects(&self, now: u32) -> Vec<Suspect> {
        let is_due = |age: u32| age > 0 && age.is_multiple_of(CHECK_TICKS);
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
        let mut pending = PendingRequests::default();
        pending.begin(2, 10, 0, CallStart::new(1, 0));
        assert!(pending.end(2).is_some());
        assert!(pending.end(2).is_none());
        assert_eq!(pending.interrupt(2, 0), None);
    }

    #[test]
    fn interrupted_and_old_requests_are_checked() {
        let mut pending = PendingRequests::default();
        pending.begin(2, 10, u32::MAX, CallStart::new(1, 0));
        pending.begin(4, 11, 0, CallStart::new(1, 0));
        // It has no calling thread.
        pending.begin(6, 0, 0, CallStart::new(1, 0));
        assert!(pending.suspects(1).is_empty());
        assert_eq!(pending.interrupt(4, 1), Some(Suspect { unique: 4, pid: 11, age: 1 }));
        assert_eq!(pending.suspects(1), [Suspect { unique: 4, pid: 11, age: 1 }]);
        let mut uniques: Vec<_> =
            pending.suspects(CHECK_TICKS - 1).iter().map(|s| (s.unique, s.age)).collect();
        uniques.sort_unstable();
        assert_eq!(uniques, [(2, CHECK_TICKS), (4, CHECK_TICKS - 1)]);
    }

    #[test]
    fn a_listener_wakes_on_a_signal_a_reply_or_an_earlier_signal() {
        let mut pending = PendingRequests::default();
        for unique in [2, 4, 6, 8] {
            pending.begin(unique, 10, 0, CallStart::new(1, 0));
        }
        let (mut signal, mut answer) = (pending.listen(2), pending.listen(4));
        assert_eq!(signal.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        assert_eq!(answer.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        pending.interrupt(2, 0);
        pending.end(4);
        assert_eq!(signal.try_recv(), Ok(()));
        assert_eq!(answer.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        pending.interrupt(6, 0);
        assert_eq!(pending.listen(6).try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
}
