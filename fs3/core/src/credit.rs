//! Flow control for one disk: which clients may send the payloads of their updates now.
//!
//! The disk has a window of bytes. A client asks for credit before it sends a payload, and holds the credit until the
//! update is answered. The window follows the latency of updates, so the queue at the disks stays short. Writers
//! therefore never reach a timeout, and reads do not wait behind a long queue. Under overload, payloads wait in the
//! clients' memory.

use firefly_types::{ClientId, Nanos, RequestId, TargetId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The smallest window keeps a slow disk busy, and the largest a fast one.
const MIN_WINDOW: u64 = 4 << 20;
const MAX_WINDOW: u64 = 64 << 20;
/// The window of a disk that has been idle, and whose speed is therefore unknown.
const INITIAL_WINDOW: u64 = 8 << 20;
/// The window shrinks while updates take longer than this.
const TARGET_LATENCY: Duration = Duration::from_millis(200);
/// A request is answered after this time even without credit, so that its client knows that the server is alive.
pub const MAX_WAIT: Duration = Duration::from_secs(1);
/// After this time, unused credit expires, an idle disk forgets its window, and an update marks its chain as stalled.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A request for credit.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// The update.
    pub id: RequestId,
    /// The head of its chain.
    pub target: TargetId,
    /// The size of its payload.
    pub bytes: u64,
}

struct Grant {
    request: Request,
    /// When it was granted or, once `has_arrived`, when its payload arrived.
    since: Nanos,
    has_arrived: bool,
}

struct Client<W> {
    waiting: VecDeque<(Request, Nanos, W)>,
    in_flight: u64,
    granted_at: Nanos,
}

/// The credit of one disk. A `W` stands for a waiting request. Each method returns the requests that are to be
/// answered, and whether each has got credit.
pub struct Credit<W> {
    window: u64,
    grants: BTreeMap<RequestId, Grant>,
    in_flight: BTreeMap<TargetId, u64>,
    clients: BTreeMap<ClientId, Client<W>>,
    /// Targets that get no credit and whose credit does not count, so that they cannot block the disk's other chains.
    stalled: BTreeSet<TargetId>,
    /// When the window was last too small for a request.
    limited_at: Nanos,
}

impl<W> Default for Credit<W> {
    fn default() -> Self {
        Self {
            window: INITIAL_WINDOW,
            grants: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            clients: BTreeMap::new(),
            stalled: BTreeSet::new(),
            limited_at: Nanos::ZERO,
        }
    }
}

impl<W> Credit<W> {
    /// A client asks for credit.
    pub fn request(&mut self, request: Request, waiter: W, now: Nanos) -> Vec<(W, bool)> {
        // The reply to an earlier request for this update was lost.
        self.release(request.id);
        let new = || Client { waiting: VecDeque::new(), in_flight: 0, granted_at: Nanos::ZERO };
        self.clients.entry(request.id.client).or_insert_with(new).waiting.push_back((request, now, waiter));
        self.grant(now)
    }

    /// An update's payload has arrived.
    pub fn arrived(&mut self, id: RequestId, now: Nanos) {
        if let Some(grant) = self.grants.get_mut(&id) {
            (grant.since, grant.has_arrived) = (now, true);
        }
    }

    /// An update was answered. `is_written`: it succeeded, so its latency reflects the disks.
    pub fn finished(&mut self, id: RequestId, is_written: bool, now: Nanos) -> Vec<(W, bool)> {
        let Some(Grant { request, since, .. }) = self.release(id) else { return Vec::new() };
        if is_written && now.since(since) > TARGET_LATENCY {
            self.window = self.window.saturating_sub(request.bytes / 2).max(MIN_WINDOW);
        } else if is_written && now.since(self.limited_at) < TARGET_LATENCY {
            // The effect shows only a window later, so doubling near the target would overshoot it.
            let step = if now.since(since) < TARGET_LATENCY / 2 { request.bytes } else { request.bytes / 8 };
            self.window = (self.window + step).min(MAX_WINDOW);
        }
        self.grant(now)
    }

    /// Time has passed.
    pub fn tick(&mut self, now: Nanos) -> Vec<(W, bool)> {
        let overdue = self.grants.values().filter(|grant| now.since(grant.since) > TIMEOUT);
        let (stalled, unused): (Vec<&Grant>, Vec<&Grant>) = overdue.partition(|grant| grant.has_arrived);
        self.stalled = stalled.iter().map(|grant| grant.request.target).collect();
        for id in unused.iter().map(|grant| grant.request.id).collect::<Vec<_>>() {
            self.release(id);
        }
        let mut answers = self.grant(now);
        for client in self.clients.values_mut() {
            let expired = client.waiting.partition_point(|(_, since, _)| now.since(*since) >= MAX_WAIT);
            answers.extend(client.waiting.drain(..expired).map(|(.., waiter)| (waiter, false)));
        }
        self.clients.retain(|_, client| {
            !client.waiting.is_empty() || client.in_flight > 0 || now.since(client.granted_at) < TIMEOUT
        });
        if self.clients.is_empty() {
            self.window = INITIAL_WINDOW;
        }
        answers
    }

    /// The current window in bytes.
    pub fn window(&self) -> u64 {
        self.window
    }

    fn release(&mut self, id: RequestId) -> Option<Grant> {
        let grant = self.grants.remove(&id)?;
        let Request { target, bytes, .. } = grant.request;
        self.in_flight.entry(target).and_modify(|total| *total -= bytes);
        self.in_flight.retain(|_, total| *total > 0);
        self.clients.entry(id.client).and_modify(|client| client.in_flight -= bytes);
        Some(grant)
    }

    /// Fills the window. The client with the least in flight goes first, and equal ones take turns.
    fn grant(&mut self, now: Nanos) -> Vec<(W, bool)> {
        let mut answers = Vec::new();
        loop {
            let stalled = &self.stalled;
            let used: u64 =
                self.in_flight.iter().filter(|(t, _)| !stalled.contains(t)).map(|(_, bytes)| bytes).sum();
            let eligible = self.clients.values_mut().filter_map(|client| {
                let at =
                    client.waiting.iter().position(|(request, ..)| !stalled.contains(&request.target))?;
                Some((client, at))
            });
            let Some((client, at)) = eligible.min_by_key(|(client, _)| (client.in_flight, client.granted_at))
            else {
                return answers;
            };
            if used >= self.window {
                self.limited_at = now;
                return answers;
            }
            let Some((request, _, waiter)) = client.waiting.remove(at) else { return answers };
            client.granted_at = now;
            answers.push((waiter, true));
            // A client that has timed out may have two requests for one update in the queue.
            if !self.grants.contains_key(&request.id) {
                client.in_flight += request.bytes;
                *self.in_flight.entry(request.target).or_default() += request.bytes;
                self.grants.insert(request.id, Grant { request, since: now, has_arrived: false });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn request(client: u64, channel: u32, target: u32) -> Request {
        let id = RequestId { client: ClientId(client), channel, sequence: 1 };
        Request { id, target: TargetId(target), bytes: MIB }
    }

    fn at(millis: u64) -> Nanos {
        Nanos(1).after(Duration::from_millis(millis))
    }

    /// Clients with these numbers of lanes write for a minute to a disk that needs `service_ms` for each update.
    /// Returns the updates of each client, and the longest latency after the first ten seconds.
    fn overload(lanes: &[u32], service_ms: u64) -> (Vec<u64>, u64) {
        let (mut credit, mut disk) = (Credit::default(), VecDeque::new());
        let mut asking: Vec<Request> = (0..)
            .zip(lanes)
            .flat_map(|(client, lanes)| (0..*lanes).map(move |lane| request(client, lane, 1)))
            .collect();
        let (mut written, mut longest) = (vec![0; lanes.len()], 0);
        for now in 1..=60_000 {
            let mut answers = if now % 25 == 0 { credit.tick(at(now)) } else { Vec::new() };
            if now % service_ms == 0
                && let Some((done, since)) = disk.pop_front()
            {
                let done: Request = done;
                written[done.id.client.0 as usize] += 1;
                longest = if now > 10_000 { longest.max(now - since) } else { 0 };
                answers.extend(credit.finished(done.id, true, at(now)));
                asking.push(done);
            }
            for request in std::mem::take(&mut asking) {
                answers.extend(credit.request(request, request, at(now)));
            }
            for (request, is_granted) in answers {
                if is_granted {
                    credit.arrived(request.id, at(now));
                    disk.push_back((request, now));
                } else {
                    asking.push(request);
                }
            }
        }
        (written, longest)
    }

    #[test]
    fn clients_share_an_overloaded_disk_equally_and_its_queue_stays_short() {
        for (service_ms, max_latency) in [(100, 500), (10, 300)] {
            let (written, longest) = overload(&[64, 8, 8, 32, 64], service_ms);
            let (least, most) = (written.iter().min().unwrap(), written.iter().max().unwrap());
            assert!(most * 10 <= least * 12, "{written:?}");
            assert!(written.iter().sum::<u64>() * service_ms >= 59_000, "the disk was idle: {written:?}");
            assert!(longest <= max_latency, "{longest} ms");
        }
    }

    #[test]
    fn a_stalled_chain_or_a_dead_client_does_not_block_the_disk() {
        for has_arrived in [true, false] {
            let mut credit = Credit::default();
            for lane in 0..8 {
                assert_eq!(credit.request(request(1, lane, 1), lane, at(0)), [(lane, true)]);
                if has_arrived {
                    credit.arrived(request(1, lane, 1).id, at(0));
                }
            }
            assert_eq!(credit.request(request(2, 0, 2), 20, at(0)), []);
            assert_eq!(credit.tick(at(1000)), [(20, false)]);
            assert_eq!(credit.request(request(2, 0, 2), 20, at(5000)), []);
            assert_eq!(credit.tick(at(5100)), [(20, true)]);
            // The stalled chain gets nothing more.
            assert_eq!(credit.request(request(2, 1, 1), 21, at(5100)).is_empty(), has_arrived);
        }
    }
}
