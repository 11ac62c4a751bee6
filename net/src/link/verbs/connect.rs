//! A link in the making: a queue pair with its receives posted, which becomes a link once a probe
//! has made its way over it and back. Dropped before that, it leaves nothing behind.

use super::{
    Half, INLINE, Kind, LinkOptions, LinkWork, PART_HEADER, RECEIVES, SEND_SLOTS, SENDS, SLOT, Shared, State,
    VerbsRx, VerbsTx, pump,
};
use crate::error::LinkError;
use crate::link::verbs::How;
use crate::link::verbs::credits::Credits;
use crate::verbs::negotiate::{End, Place};
use crate::verbs::slab::Slab;
use crate::verbs::{ActiveRail, Queue, QueueOptions};
use std::collections::{HashMap, VecDeque};
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;

/// Time for the probe. A path that carries nothing shows in the device's own retransmissions a
/// little later; a handshake (5 s) must have time left to report the reason.
pub(crate) const PROBE_TIME: Duration = Duration::from_secs(2);

/// A queue pair that is not a link yet.
pub(crate) struct Draft {
    shared: Arc<Shared>,
    tx: VerbsTx,
    rx: VerbsRx,
    events: AsyncFd<OwnedFd>,
    place: Place,
}

impl Draft {
    /// Makes a queue pair at that rail's port.
    pub(crate) fn new(at: &ActiveRail, link: &LinkOptions) -> Result<Draft, LinkError> {
        let (rail, place) = (&at.rail, at.place());
        let options = QueueOptions {
            sends: SENDS as u32,
            receives: RECEIVES as u32,
            pieces: 1,
            inline: INLINE as u32,
            class: link.class,
            ..QueueOptions::default()
        };
        let slab = Slab::new(&rail.device, SLOT, RECEIVES + SEND_SLOTS)?;
        let queue = Queue::new(&rail.device, &at.port, &options, None)?;
        if (queue.options().sends as usize) < SENDS || (queue.options().receives as usize) < RECEIVES {
            let reason = format!("its queues hold only {} requests", rail.device.limits().queue);
            return Err(LinkError::Device { device: rail.name(), what: "creating a queue pair", reason });
        }
        let inline_limit = queue.inline_limit();
        let events = queue.completions().events()?;
        let shared = Arc::new(Shared {
            rail: rail.clone(),
            state: Mutex::new(State {
                queue: Some(queue),
                slab,
                credits: Credits::new(RECEIVES as u32, RECEIVES as u32),
                next: 0,
                posted: VecDeque::new(),
                unsignaled: 0,
                free: (RECEIVES..RECEIVES + SEND_SLOTS).collect(),
                arrived: VecDeque::new(),
                probes: Some(VecDeque::new()),
                free_windows: Vec::new(),
                bound: HashMap::new(),
                calls: HashMap::new(),
                sources: HashMap::new(),
                invalidate_theirs: false,
                over: None,
                halves: 2,
            }),
            arrival: Notify::new(),
            room: Notify::new(),
            read_slots: Semaphore::new(0),
            stop: CancellationToken::new(),
            counters: link.counters.clone(),
            work: LinkWork::default(),
            heads: link.heads.clone(),
            stall: link.stall,
            inline_limit,
            windows: rail.device.has_windows(),
            gone: CancellationToken::new(),
            failure: Default::default(),
        });
        let tx = VerbsTx { half: Half(shared.clone()), begun: 0, pushed: Default::default(), named: None };
        let rx = VerbsRx { half: Half(shared.clone()) };
        {
            let state = shared.lock();
            for index in 0..RECEIVES {
                shared.post_slot(&state, index)?;
            }
            if let Some(queue) = &state.queue {
                // Weak: the device outlives its queue pairs.
                let weak = Arc::downgrade(&shared);
                queue.on_failure(move |reason| {
                    if let Some(shared) = weak.upgrade() {
                        shared.end(shared.device_says("using the queue pair", reason.to_owned()));
                    }
                });
            }
        }
        // SAFETY: the descriptor is owned by the `AsyncFd` and stays open until it is dropped.
        let events = unsafe { AsyncFd::register_with_interest(events, Interest::READABLE) };
        let events = events.map_err(std::io::Error::from)?;
        Ok(Draft { shared, tx, rx, events, place })
    }

    /// What to tell the peer.
    pub(crate) fn end(&self) -> Option<End> {
        let state = self.shared.lock();
        let address = state.queue.as_ref()?.address();
        let place = self.place.clone();
        Some(End {
            place,
            address,
            receives: RECEIVES as u32,
            bytes: SLOT as u32,
            windows: self.shared.windows,
        })
    }

    /// Connects to the peer's queue pair. The kernel asks for the hardware address of the peer's
    /// (or the router's) port on the way and waits for seconds if nobody answers, hence a thread of
    /// its own.
    pub(crate) async fn connect(&self, peer: &End) -> Result<(), LinkError> {
        if peer.bytes < SLOT as u32 {
            let what =
                format!("the peer's receive buffers have {} bytes; this side sends up to {SLOT}", peer.bytes);
            return Err(LinkError::Protocol(what));
        }
        let (shared, peer) = (self.shared.clone(), peer.clone());
        let connecting = tokio::task::spawn_blocking(move || {
            // Out of its place meanwhile: whoever gives up waiting must not wait for the lock.
            let queue = {
                let mut state = shared.lock();
                state.credits = Credits::new(RECEIVES as u32, peer.receives);
                state.invalidate_theirs = peer.windows && shared.windows;
                state.queue.take().ok_or(LinkError::Closed)?
            };
            shared.read_slots.add_permits(queue.max_reads(&peer.address).into());
            let connected = queue.connect(&peer.address);
            let mut state = shared.lock();
            if state.halves > 0 {
                state.queue = Some(queue);
            } else {
                // Given up: the queue pair goes, and only then the slots, which `shared` holds.
                drop(state);
                drop(queue);
            }
            connected
        });
        connecting.await.unwrap_or_else(|e| {
            Err(LinkError::Protocol(format!("the connection attempt was interrupted: {e}")))
        })
    }

    /// Sends `probe` to the peer.
    fn send_probe(&self, probe: &[u8]) -> Result<(), LinkError> {
        let mut state = self.shared.lock();
        self.shared.send_part(
            &mut state,
            Kind::Probe,
            [probe, &[], &[]],
            How { signaled: true, ..How::default() },
        )
    }

    async fn next_probe(&self) -> Result<Vec<u8>, LinkError> {
        loop {
            self.shared.pump()?;
            {
                let mut state = self.shared.lock();
                if let Some(probe) = state.probes.as_mut().and_then(VecDeque::pop_front) {
                    return Ok(probe);
                }
                if state.over.is_some() {
                    return Err(self.shared.ended(&state));
                }
            }
            tokio::select! {
                ready = self.events.readable() => ready?.clear_ready(),
                () = self.shared.stop.cancelled() => {}
            }
        }
    }

    /// The client's part of the probe: a message over the queue pair, and the same back. Verbs has no path MTU
    /// discovery, so with `is_full_size` a second message fills a slot, which is the largest MTU.
    pub(crate) async fn probe(&self, timeout: Duration) -> Result<(), LinkError> {
        self.echo(8, timeout).await?;
        if let Err(error) = self.echo(SLOT - PART_HEADER, timeout).await {
            tracing::debug!(%error, "a full-size RDMA probe failed");
            let reason = "large packets are lost; set the same MTU on all adapters and switch ports";
            return Err(self.shared.device_says("probing the path", reason.into()));
        }
        Ok(())
    }

    async fn echo(&self, len: usize, timeout: Duration) -> Result<(), LinkError> {
        let mut probe = vec![0; len];
        rand::Rng::fill_bytes(&mut rand::rng(), &mut probe);
        self.send_probe(&probe)?;
        match tokio::time::timeout(timeout, self.next_probe()).await {
            Ok(Ok(back)) if back == probe => Ok(()),
            Ok(Ok(_)) => Err(LinkError::Protocol("the probe reply does not match".into())),
            Ok(Err(e)) => Err(e),
            Err(_) => {
                let reason = format!("no probe reply within {timeout:?}");
                Err(self.shared.device_says("probing the path", reason))
            }
        }
    }

    /// The server's part: sends back what comes. Ends with an error only; the client says over TCP
    /// when it is content.
    pub(crate) async fn answer_probes(&self) -> LinkError {
        loop {
            let answered = match self.next_probe().await {
                Ok(probe) => self.send_probe(&probe),
                Err(e) => Err(e),
            };
            if let Err(e) = answered {
                return e;
            }
        }
    }

    /// Whether the client's probe has arrived at this server, in time or not.
    pub(crate) fn has_received_probe(&self) -> bool {
        // A server sends nothing before the probe, so its first completion is the probe's.
        self.shared.pump().is_ok() && self.shared.work.completions.load(Ordering::Relaxed) > 0
    }

    /// Both sides are content: a link. `side` is the connection beside it.
    pub(crate) fn finish(self, side: TcpStream) -> (VerbsTx, VerbsRx) {
        let Draft { shared, tx, rx, events, .. } = self;
        shared.lock().probes = None;
        tokio::spawn(pump(shared, events, side));
        (tx, rx)
    }
}
