//! Windows: limits on the bytes in flight that follow the link and the latency.
//!
//! A window doubles with each round trip while it is in use and its calls meet no long queue. It shrinks while they
//! do. So it stays near the bytes that its path carries in a round trip plus [`MAX_QUEUE_DELAY`], or at its maximum.
//! Further calls wait in the client, where they cause neither a timeout nor a hedge.

use firefly_types::lock;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// A window shrinks while calls take this much longer than its fastest call. The value is far below the timeouts, and
/// far above the differences between healthy disks.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(100);

/// After this time without a call, the path may have changed. The window then starts again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The least that a call counts for, because a disk's time for a small call does not depend on its size.
const MIN_CALL_BYTES: u64 = 64 << 10;

/// So many calls fit at any size, so that the largest chunks are pipelined too.
const MIN_CALLS: usize = 4;

/// So many small calls may pass a full window, so that they do not wait behind bulk transfers.
const MAX_EXEMPT_CALLS: usize = 32;

/// The bytes that a call with this payload takes from a window.
pub(crate) fn cost(payload_bytes: u64) -> u64 {
    payload_bytes.max(MIN_CALL_BYTES)
}

/// The range of a window's size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub(crate) min_bytes: u64,
    pub(crate) initial_bytes: u64,
    /// It takes precedence over the other sizes.
    pub(crate) max_bytes: u64,
    pub(crate) max_calls: usize,
}

/// A window's decisions, without a clock or a task.
struct Control {
    bounds: Bounds,
    limit: u64,
    /// The bytes and the number of the calls in flight, without the exempt ones.
    bytes: u64,
    calls: usize,
    exempt_calls: usize,
    min_latency: Duration,
    last_release: Option<Instant>,
}

/// A call's part of a window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Grant {
    cost: u64,
    is_exempt: bool,
}

impl Control {
    fn new(bounds: Bounds) -> Self {
        let limit = bounds.initial_bytes.min(bounds.max_bytes);
        Self {
            bounds,
            limit,
            bytes: 0,
            calls: 0,
            exempt_calls: 0,
            min_latency: Duration::MAX,
            last_release: None,
        }
    }

    fn set_limit(&mut self, limit: u64) {
        self.limit = limit.max(self.bounds.min_bytes).min(self.bounds.max_bytes);
    }

    /// `is_next`: no other call has waited for longer.
    fn admit(&mut self, cost: u64, is_next: bool, now: Instant) -> Option<Grant> {
        let in_flight = self.calls + self.exempt_calls;
        if in_flight >= self.bounds.max_calls.max(1) {
            return None;
        }
        if in_flight == 0 && self.last_release.is_some_and(|last| now - last > IDLE_TIMEOUT) {
            self.limit = self.limit.min(self.bounds.initial_bytes);
            self.min_latency = Duration::MAX;
        }
        if is_next && (self.calls < MIN_CALLS || self.bytes + cost <= self.limit) {
            self.bytes += cost;
            self.calls += 1;
            return Some(Grant { cost, is_exempt: false });
        }
        let is_exempt = cost == MIN_CALL_BYTES && self.exempt_calls < MAX_EXEMPT_CALLS;
        self.exempt_calls += usize::from(is_exempt);
        is_exempt.then_some(Grant { cost, is_exempt })
    }

    /// A call has ended. It has a `latency` if it was answered.
    fn release(&mut self, Grant { cost, is_exempt }: Grant, latency: Option<Duration>, now: Instant) {
        self.last_release = Some(now);
        if is_exempt {
            self.exempt_calls -= 1;
            return;
        }
        if let Some(latency) = latency {
            self.min_latency = self.min_latency.min(latency);
            let delay = latency - self.min_latency;
            if delay > MAX_QUEUE_DELAY {
                self.set_limit(self.limit.saturating_sub(cost / 2));
            } else if 2 * self.bytes >= self.limit {
                // The effect shows only a round trip later, so doubling near the maximum delay would overshoot it.
                self.set_limit(self.limit + if delay < MAX_QUEUE_DELAY / 2 { cost } else { cost / 8 });
            }
        }
        self.bytes -= cost;
        self.calls -= 1;
    }
}

struct State {
    control: Control,
    waiting: VecDeque<(u64, oneshot::Sender<Permit>)>,
}

/// A window, and the calls that wait for it in order of arrival.
pub struct Window {
    state: Mutex<State>,
    /// A copy that needs no lock.
    limit: AtomicU64,
}

/// A call's right to be in flight. It ends when this is dropped.
pub(crate) struct Permit {
    window: Arc<Window>,
    grant: Grant,
    latency: Option<Duration>,
}

impl Window {
    pub(crate) fn new(bounds: Bounds) -> Arc<Self> {
        let control = Control::new(bounds);
        let limit = control.limit.into();
        Arc::new(Self { state: Mutex::new(State { control, waiting: VecDeque::new() }), limit })
    }

    /// The current size in bytes.
    pub fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// Waits until a call with this payload fits. `None` only after [`Window::back_off`].
    pub(crate) async fn acquire(self: &Arc<Self>, payload_bytes: u64) -> Option<Permit> {
        let granted = {
            let (cost, now, mut state) = (cost(payload_bytes), Instant::now(), lock(&self.state));
            let is_next = state.waiting.is_empty();
            if let Some(grant) = state.control.admit(cost, is_next, now) {
                return Some(self.permit(grant));
            }
            let (sender, granted) = oneshot::channel();
            state.waiting.push_back((cost, sender));
            granted
        };
        granted.await.ok()
    }

    /// Halves the window and evicts the waiting calls, because its server is late or does not answer. They would
    /// otherwise meet the timeout a few at a time.
    pub(crate) fn back_off(&self) {
        let mut state = lock(&self.state);
        let half = state.control.limit / 2;
        state.control.set_limit(half);
        self.limit.store(state.control.limit, Relaxed);
        let evicted = std::mem::take(&mut state.waiting);
        drop(state);
        drop(evicted);
    }

    fn permit(self: &Arc<Self>, grant: Grant) -> Permit {
        Permit { window: self.clone(), grant, latency: None }
    }

    fn admit_waiting(self: &Arc<Self>, mut state: MutexGuard<'_, State>, now: Instant) {
        let (State { control, waiting }, mut admitted) = (&mut *state, Vec::new());
        while let Some((cost, sender)) = waiting.pop_front() {
            if sender.is_closed() {
                continue;
            }
            let Some(grant) = control.admit(cost, true, now) else {
                waiting.push_front((cost, sender));
                break;
            };
            admitted.push((sender, grant));
        }
        self.limit.store(control.limit, Relaxed);
        drop(state);
        // Without the lock, because the permit of a call that was cancelled meanwhile is released here.
        for (sender, grant) in admitted {
            let _ = sender.send(self.permit(grant));
        }
    }
}

impl Permit {
    /// Ends a call that was answered after `latency`.
    pub(crate) fn answered(mut self, latency: Duration) {
        self.latency = Some(latency);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let (now, mut state) = (Instant::now(), lock(&self.window.state));
        state.control.release(self.grant, self.latency, now);
        self.window.admit_waiting(state, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    const MIB: u64 = 1 << 20;
    const BOUNDS: Bounds =
        Bounds { min_bytes: MIB, initial_bytes: 4 * MIB, max_bytes: 256 * MIB, max_calls: 4096 };

    /// Keeps the window full of 1 MiB calls for 10 s on a link of `rate` MiB/s. Returns the end and the longest latency.
    fn saturate(
        control: &mut Control,
        start: Instant,
        rate: u32,
        round_trip: Duration,
    ) -> (Instant, Duration) {
        let (mut now, mut link_free, mut max_latency) = (start, start, Duration::ZERO);
        let mut in_flight = VecDeque::new();
        loop {
            while now < start + Duration::from_secs(10)
                && let Some(grant) = control.admit(MIB, true, now)
            {
                link_free = link_free.max(now + round_trip) + Duration::from_secs(1) / rate;
                in_flight.push_back((grant, now, link_free));
            }
            let Some((grant, sent, done)) = in_flight.pop_front() else { return (now, max_latency) };
            (now, max_latency) = (done, max_latency.max(done - sent));
            control.release(grant, Some(done - sent), now);
        }
    }

    #[test]
    fn a_window_follows_the_link_and_the_latency() {
        for (rate, round_trip_ms) in [(100, 1), (400, 1), (400, 300)] {
            let (mut control, round_trip) = (Control::new(BOUNDS), Duration::from_millis(round_trip_ms));
            let (_, max_latency) = saturate(&mut control, Instant::now(), rate, round_trip);
            // A round trip of slow calls halves the window.
            let expected = f64::from(rate) * (round_trip + MAX_QUEUE_DELAY).as_secs_f64();
            let ratio = (control.limit / MIB) as f64 / expected;
            assert!((0.45..1.25).contains(&ratio), "{rate}, {round_trip:?}: {ratio}");
            // The last doubling overshoots.
            assert!(max_latency < 2 * (round_trip + MAX_QUEUE_DELAY), "{rate}: {max_latency:?}");
        }
    }

    #[test]
    fn a_window_shrinks_on_a_slower_link_and_after_a_pause() {
        let (mut control, round_trip) = (Control::new(BOUNDS), Duration::from_millis(1));
        let (now, _) = saturate(&mut control, Instant::now(), 4000, round_trip);
        assert_eq!(control.limit, BOUNDS.max_bytes);
        let (now, _) = saturate(&mut control, now, 200, round_trip);
        assert!((12 * MIB..25 * MIB).contains(&control.limit), "{}", control.limit);
        control.admit(MIB, true, now + 2 * IDLE_TIMEOUT).unwrap();
        assert_eq!(control.limit, BOUNDS.initial_bytes);
    }

    #[test]
    fn an_unused_window_does_not_grow() {
        let (mut control, now) = (Control::new(BOUNDS), Instant::now());
        for _ in 0..100 {
            let grant = control.admit(MIB, true, now).unwrap();
            control.release(grant, Some(Duration::from_millis(1)), now);
        }
        assert_eq!(control.limit, BOUNDS.initial_bytes);
    }

    #[test]
    fn a_few_calls_of_any_size_fit_and_a_few_small_ones_pass_a_full_window() {
        let admitted = |control: &mut Control, bytes| {
            std::iter::from_fn(|| control.admit(cost(bytes), true, Instant::now())).count()
        };
        let mut control = Control::new(BOUNDS);
        assert_eq!(admitted(&mut control, 64 * MIB), MIN_CALLS);
        assert_eq!(admitted(&mut control, 4096), MAX_EXEMPT_CALLS);
        assert_eq!(admitted(&mut Control::new(Bounds { max_calls: 2, ..BOUNDS }), 4096), 2);
    }

    #[test]
    fn waiting_calls_are_admitted_in_order_or_cancelled_or_evicted() {
        let window = Window::new(Bounds { max_calls: 1, ..BOUNDS });
        let first = window.acquire(MIB).now_or_never().unwrap();
        let mut waiting = [(); 4].map(|()| Box::pin(window.acquire(MIB)));
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        let [cancelled, cancelled_late, mut next, mut evicted] = waiting;
        drop((cancelled, first));
        assert!((&mut next).now_or_never().is_none());
        drop(cancelled_late);
        assert!((&mut evicted).now_or_never().is_none());
        let next = next.now_or_never().unwrap().unwrap();
        window.back_off();
        assert!(evicted.now_or_never().unwrap().is_none());
        drop(next);
        let state = lock(&window.state);
        assert_eq!((state.control.bytes, state.control.calls, window.limit()), (0, 0, 2 * MIB));
    }
}
