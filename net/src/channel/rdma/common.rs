//! Completion queues shared by all channels of a caller. Even with a thousand peers, the caller waits on few
//! descriptors and polls few queues. Each poll dispatches the completions to the inboxes of their channels.

use crate::channel::ChannelError;
use crate::error::LinkError;
use crate::verbs::{Completion, Completions, Device};
use firefly_types::lock;
use std::collections::HashMap;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// Channels per completion queue. A full queue pins four megabytes of memory.
const MAX_CHANNELS: usize = 256;
/// Batches of completions taken from a queue per poll, so that a fast peer cannot starve the others.
const MAX_BATCHES: usize = 16;

/// The state shared by the channels of one caller; clones refer to the same state. The caller polls for all
/// channels ([`Common::collect`]) and waits for all of them ([`Common::arm`], [`Common::poll_fds`]).
#[derive(Clone)]
pub struct Common(Arc<Inner>);

struct Inner {
    queues: Mutex<Vec<Arc<SharedQueue>>>,
    /// The expected number of channels.
    channels: usize,
    ready: Arc<ReadyList>,
}

/// The channels with pending work, each listed once, and the last channel number assigned.
#[derive(Default)]
struct ReadyList(Mutex<(Vec<u32>, u32)>);

impl std::fmt::Debug for Common {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Common").field("channels", &self.0.channels).finish_non_exhaustive()
    }
}

impl Common {
    /// Sized for this many channels, though more can be added.
    pub fn new(channels: usize) -> Common {
        Common(Arc::new(Inner { queues: Mutex::default(), channels, ready: Arc::default() }))
    }

    /// A queue of `device` with capacity for another channel. Each channel has up to `each` completions in
    /// flight.
    pub(super) fn shared_queue(
        &self,
        device: &Arc<Device>,
        each: usize,
    ) -> Result<Arc<SharedQueue>, LinkError> {
        let mut queues = lock(&self.0.queues);
        let found = queues.iter().find(|t| Arc::ptr_eq(t.queue.device(), device) && t.has_capacity());
        if let Some(shared_queue) = found {
            return Ok(shared_queue.clone());
        }
        let max_channels = device.limits().completions as usize / each;
        let channels = self.0.channels.clamp(1, MAX_CHANNELS).min(max_channels).max(1);
        let queue = Completions::new(device, (channels * each) as u32)?;
        // A new queue is armed.
        let state = State { armed: true, inboxes: HashMap::new() };
        let shared_queue =
            Arc::new(SharedQueue { queue, channels, state: Mutex::new(state), ready: self.0.ready.clone() });
        queues.push(shared_queue.clone());
        Ok(shared_queue)
    }

    /// Polls the devices, and appends the [numbers](crate::Channel::number) of the channels with new work to
    /// `ready`. Returns whether there were completions.
    ///
    /// # Errors
    /// If polling a device fails.
    pub fn collect(&self, ready: &mut Vec<u32>) -> Result<bool, ChannelError> {
        let mut any = false;
        for shared_queue in lock(&self.0.queues).iter() {
            let mut batches = 0;
            while batches < MAX_BATCHES && shared_queue.collect().map_err(|e| shared_queue.failed(e))? > 0 {
                batches += 1;
            }
            any |= batches > 0;
        }
        ready.append(&mut lock(&self.0.ready.0).0);
        Ok(any)
    }

    /// Makes the next completion signal a descriptor. Earlier completions do not, so collect once more before
    /// waiting. `woken` says that a descriptor was readable.
    ///
    /// # Errors
    /// If a device fails.
    pub fn arm(&self, woken: bool) -> Result<(), ChannelError> {
        let mut queues = lock(&self.0.queues);
        queues
            .iter_mut()
            .try_for_each(|shared_queue| shared_queue.arm(woken).map_err(|e| shared_queue.failed(e)))
    }

    /// Adds the file descriptors to poll for readability.
    pub fn poll_fds(&self, out: &mut Vec<RawFd>) {
        out.extend(lock(&self.0.queues).iter().map(|shared_queue| shared_queue.fd()));
    }
}

/// The completions of one channel.
pub(super) struct Inbox {
    pub(super) number: u32,
    /// The channel must run, because of completions or for another reason.
    any: AtomicBool,
    arrived: Mutex<Vec<Completion>>,
    ready: Arc<ReadyList>,
}

impl Inbox {
    pub(super) fn has_news(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// Marks the channel as ready.
    pub(super) fn ring(&self) {
        if !self.any.swap(true, Ordering::AcqRel) {
            lock(&self.ready.0).0.push(self.number);
        }
    }

    /// Appends the channel's completions to `out`. Returns whether `out` has any.
    pub(super) fn take(&self, out: &mut Vec<Completion>) -> bool {
        if !self.any.swap(false, Ordering::AcqRel) {
            return false;
        }
        let mut arrived = lock(&self.arrived);
        out.append(&mut arrived);
        !out.is_empty()
    }
}

struct State {
    /// The next completion raises an event.
    armed: bool,
    /// By queue pair.
    inboxes: HashMap<u32, Arc<Inbox>>,
}

/// One completion queue and the inboxes of its channels.
pub(super) struct SharedQueue {
    queue: Arc<Completions>,
    channels: usize,
    state: Mutex<State>,
    ready: Arc<ReadyList>,
}

impl SharedQueue {
    fn has_capacity(&self) -> bool {
        lock(&self.state).inboxes.len() < self.channels
    }

    fn failed(&self, error: LinkError) -> ChannelError {
        ChannelError::device(self.queue.device().name(), error)
    }

    pub(super) fn queue(&self) -> &Arc<Completions> {
        &self.queue
    }

    pub(super) fn fd(&self) -> RawFd {
        self.queue.fd()
    }

    /// Creates the inbox for a queue pair's completions.
    pub(super) fn add(&self, queue_pair: u32) -> Arc<Inbox> {
        let number = {
            let (_, numbers) = &mut *lock(&self.ready.0);
            *numbers += 1;
            *numbers
        };
        let (any, arrived, ready) = (AtomicBool::new(false), Mutex::default(), self.ready.clone());
        let inbox = Arc::new(Inbox { number, any, arrived, ready });
        lock(&self.state).inboxes.insert(queue_pair, inbox.clone());
        inbox
    }

    /// Removes the inbox of a destroyed queue pair.
    pub(super) fn remove(&self, queue_pair: u32) {
        lock(&self.state).inboxes.remove(&queue_pair);
    }

    /// Dispatches one batch of completions. Returns their number.
    fn collect(&self) -> Result<usize, LinkError> {
        let mut state = lock(&self.state);
        let taken = self.queue.poll(|queue_pair, completion| {
            // A completion without an inbox belongs to a closed channel.
            if let Some(inbox) = state.inboxes.get(&queue_pair) {
                lock(&inbox.arrived).push(completion);
                inbox.ring();
            }
        })?;
        // A completion has raised the event, or is about to.
        state.armed &= taken == 0;
        Ok(taken)
    }

    /// See [`Common::arm`].
    fn arm(&self, woken: bool) -> Result<(), LinkError> {
        let mut state = lock(&self.state);
        if woken || !state.armed {
            self.queue.take_events();
            self.queue.arm()?;
            state.armed = true;
        }
        Ok(())
    }

    /// Polls, and appends the completions of `inbox` to `out`. Returns whether there were completions for any
    /// channel. After `false`, the next completion raises an event.
    pub(super) fn take(
        &self,
        inbox: &Inbox,
        woken: bool,
        out: &mut Vec<Completion>,
    ) -> Result<bool, LinkError> {
        if inbox.take(out) {
            return Ok(true);
        }
        let mut any = self.collect()? > 0;
        if !any {
            self.arm(woken)?;
            any = self.collect()? > 0;
        }
        inbox.take(out);
        Ok(any)
    }
}
