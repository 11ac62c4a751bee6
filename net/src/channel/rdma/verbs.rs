//! Drives a queue pair with the core's decisions. The TCP connection over which both sides proved
//! themselves stays open beside it: it carried the addresses, and its end is how a peer's death is
//! noticed when nothing is under way.
//!
//! Teardown: the queue pair is destroyed first, then the registrations, then the memory. So a
//! write that is under way when a channel is dropped lands in the channel's own ring, in a region
//! that its owner still holds, or nowhere.

use super::common::{Common, Inbox, SharedQueue};
use super::core::{Core, Key, Shape, To, Work};
use super::credit::{MAX_RECEIVES, MAX_RING, MIN_RECEIVES, MIN_RING};
use super::note::NOTE_BYTES;
use crate::channel::negotiate::Endpoint;
use crate::channel::region;
use crate::channel::{Channel, ChannelCounters, ChannelError, Completion, HEADER_BYTES, Incoming};
use crate::error::{LinkError, WorkError};
use crate::fabric::{NetOptions, Traffic};
use crate::verbs::negotiate::{End, Place};
use crate::verbs::queue::piece;
use crate::verbs::{
    self, ActiveRail, Completion as Completed, Device, Done, Op, Queue, QueueOptions, Reach, Remote, Request,
};
use firefly_types::lock;
use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsRawFd, RawFd};
use std::ptr::NonNull;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Bytes of the ring, and of the stage: four of the largest pieces, each far above the size from
/// which a WRITE runs at the wire's speed. A group with a thousand remote peers then pins half a
/// gigabyte per rank.
const RING: usize = 256 << 10;
const STAGE: usize = 256 << 10;
/// Receives posted, and requests in flight.
const RECEIVES: usize = 128;
const SENDS: usize = 128;
/// Memory of a receive: a note, with room for a longer one of a later version to be refused as such.
const SLOT: usize = 64;
/// Completions taken by one `progress` before it returns, so that a fast peer does not keep the
/// caller from its other channels.
const BATCHES: usize = 16;
/// A channel that is dropped waits so long for what it has sent to be acknowledged, as the kernel
/// would for a socket. Only a peer whose machine is gone takes all of it.
const FLUSH: Duration = Duration::from_millis(200);
/// The largest MTU of verbs.
const MAX_PACKET_BYTES: usize = 4096;
/// Marks completions of receives.
const RECEIVE: u64 = 1 << 63;

/// Pages of this channel: ring, stage, memory of receives.
struct Pages {
    base: NonNull<u8>,
    layout: Layout,
}

// SAFETY: plain memory.
unsafe impl Send for Pages {}

impl Pages {
    fn new(len: usize) -> Pages {
        let layout = Layout::from_size_align(len, 4096).expect("a fixed, small size");
        // SAFETY: the size is not zero.
        let base = NonNull::new(unsafe { alloc_zeroed(layout) });
        Pages { base: base.unwrap_or_else(|| handle_alloc_error(layout)), layout }
    }

    fn at(&self, offset: usize) -> *mut u8 {
        debug_assert!(offset < self.layout.size());
        // SAFETY: within the allocation.
        unsafe { self.base.as_ptr().add(offset) }
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: allocated by `new` with this layout.
        unsafe { dealloc(self.base.as_ptr(), self.layout) }
    }
}

/// The peer's half as the core sees it, if it can be one: what a peer says is not trusted.
fn shape_of(Endpoint { end, ring: (at, _) }: &Endpoint) -> Result<Shape, ChannelError> {
    let (ring, receives) = (end.bytes as usize, end.receives as usize);
    let sizes = (MIN_RING..=MAX_RING).contains(&ring) && (MIN_RECEIVES..=MAX_RECEIVES).contains(&receives);
    match sizes && at.checked_add(u64::from(end.bytes)).is_some() {
        true => Ok(Shape { ring, receives }),
        false => Err(ChannelError::Protocol(format!(
            "a ring of {} bytes with {receives} receives: rings have {MIN_RING} to {MAX_RING} bytes, and \
             {MIN_RECEIVES} to {MAX_RECEIVES} receives",
            end.bytes
        ))),
    }
}

/// This side's half: receives are posted, nobody is connected yet. Fields in the order in which
/// they must go.
pub(in crate::channel) struct Half {
    queue: Queue,
    shared_queue: Arc<SharedQueue>,
    inbox: Arc<Inbox>,
    ring: verbs::Region,
    rest: verbs::Region,
    pages: Pages,
    place: Place,
}

impl Half {
    /// Makes a queue pair and its memory at that rail's port.
    pub(in crate::channel) fn new(
        at: &ActiveRail,
        net: &NetOptions,
        common: &Common,
    ) -> Result<Half, LinkError> {
        let device = &at.rail.device;
        let (timeout, retries) = net.collective_repeats();
        let options = QueueOptions {
            sends: SENDS as u32,
            receives: RECEIVES as u32,
            pieces: 1,
            class: net.class(Traffic::Collective),
            timeout,
            retries,
            ..QueueOptions::default()
        }
        .within(device);
        let shared_queue = common.shared_queue(device, (options.sends + options.receives) as usize)?;
        let pages = Pages::new(RING + STAGE + RECEIVES * SLOT);
        // SAFETY: the pages are freed after the registrations (order of fields), and are accessed
        // by raw pointers only.
        let (ring, rest) = unsafe {
            let rest = STAGE + RECEIVES * SLOT;
            (
                verbs::Region::new(device, pages.at(0), RING, Reach::Peer)?,
                verbs::Region::new(device, pages.at(RING), rest, Reach::Local)?,
            )
        };
        let queue = Queue::new(device, &at.port, &options, Some(shared_queue.queue()))?;
        let inbox = shared_queue.add(queue.number());
        let half = Half { queue, shared_queue, inbox, ring, rest, pages, place: at.place() };
        for slot in 0..half.receives() {
            half.post_receive(slot)?;
        }
        Ok(half)
    }

    /// Fewer where the device allows no more.
    fn receives(&self) -> usize {
        self.queue.options().receives as usize
    }

    fn slot(&self, slot: usize) -> *mut u8 {
        self.pages.at(RING + STAGE + slot * SLOT)
    }

    fn post_receive(&self, slot: usize) -> Result<(), LinkError> {
        let into = piece(self.slot(slot), SLOT, self.rest.keys().local);
        // SAFETY: the slot is left alone until its completion, and freed after the queue.
        unsafe { self.queue.post_recv(RECEIVE | slot as u64, Some(into)) }
    }

    /// What the peer needs to know to write to this side.
    pub(in crate::channel) fn endpoint(&self) -> Endpoint {
        let end = End {
            place: self.place.clone(),
            address: self.queue.address(),
            receives: self.receives() as u32,
            bytes: RING as u32,
            // The ring's key is good as long as its channel.
            windows: false,
        };
        Endpoint { end, ring: (self.pages.at(0) as u64, self.ring.keys().remote) }
    }

    /// Connects to the peer's half. [`VerbsChannel::attach`] comes when both sides are content.
    pub(in crate::channel) fn connect(self, peer: &Endpoint) -> Result<VerbsChannel, ChannelError> {
        let theirs = shape_of(peer)?;
        let connected = self.queue.connect(&peer.end.address);
        connected.map_err(|e| ChannelError::device(self.queue.device().name(), e))?;
        let alarm = Arc::new(Mutex::new(None));
        let (heard, inbox) = (alarm.clone(), self.inbox.clone());
        self.queue.on_failure(move |reason| {
            lock(&heard).get_or_insert_with(|| reason.to_owned());
            inbox.ring();
        });
        let mine = Shape { ring: RING, receives: self.receives() };
        let stage = (self.pages.at(RING), STAGE);
        let depth = self.queue.options().sends as usize;
        // SAFETY: the pages live as long as the half, which the channel holds beside the core.
        let core = unsafe { Core::new((self.pages.at(0).cast_const(), mine), stage, theirs, depth) };
        Ok(VerbsChannel {
            half: self,
            core,
            ring: peer.ring,
            probe_bytes: theirs.ring.min(MAX_PACKET_BYTES),
            side: None,
            watched: false,
            alarm,
            rests: false,
            batch: Vec::new(),
            ending: None,
            failed: None,
            operations: 0,
            completions: 0,
        })
    }
}

impl Drop for Half {
    fn drop(&mut self) {
        self.shared_queue.remove(self.queue.number());
    }
}

pub(in crate::channel) struct VerbsChannel {
    /// Destroyed first, and its queue pair before its memory.
    half: Half,
    core: Core,
    /// Where the peer's ring is, and its key.
    ring: (u64, u32),
    probe_bytes: usize,
    /// Absent as long as the negotiation is spoken on it.
    side: Option<TcpStream>,
    /// Somebody waits for all channels of the completion queue.
    watched: bool,
    /// What the device has said about the queue pair outside of any work.
    alarm: Arc<Mutex<Option<String>>>,
    /// Nothing is to be done before something is posted or comes.
    rests: bool,
    batch: Vec<Completed>,
    /// Nothing more comes, for this reason; what has come is still to be taken.
    ending: Option<ChannelError>,
    failed: Option<ChannelError>,
    operations: u64,
    completions: u64,
}

// SAFETY: the raw pointers are handed to the device or copied from and to, under promises made for
// the time until completion and not for a thread.
unsafe impl Send for VerbsChannel {}

impl VerbsChannel {
    fn device(&self) -> &Arc<Device> {
        self.half.queue.device()
    }

    fn check(&self) -> Result<(), ChannelError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn broken(&self, error: LinkError) -> ChannelError {
        ChannelError::device(self.device().name(), error)
    }

    /// Says "can you hear me?".
    pub(in crate::channel) fn probe(&mut self) -> Result<(), ChannelError> {
        // Verbs has no path MTU discovery. The queue pair keeps the order, so the probe arrives only if this packet does.
        let padding = self.core.padding(self.ring, self.probe_bytes);
        self.post_work(&padding).map_err(|e| self.broken(e))?;
        self.core.probe();
        self.progress(&mut Vec::new()).map(drop)
    }

    /// Whether both directions are proven: the peer's probe has come and this side's was
    /// acknowledged.
    pub(in crate::channel) fn heard(&self) -> bool {
        self.core.probed() && !self.core.unacknowledged()
    }

    /// `side` stays open beside the queue pair. `watched`: somebody waits for all channels of the completion queue.
    pub(in crate::channel) fn attach(&mut self, side: TcpStream, watched: bool) {
        (self.side, self.watched) = (Some(side), watched);
    }

    /// Nobody will use it: what is under way is not worth waiting for.
    pub(in crate::channel) fn give_up(&mut self) {
        self.failed = Some(ChannelError::Closed { reason: "it was abandoned".into() });
    }

    fn take(&mut self, completed: Completed) -> Result<(), ChannelError> {
        let receive = completed.id & RECEIVE != 0;
        let done = completed.result.map_err(|error| {
            // A queue pair flushes what was posted when it fails; the cause is told elsewhere.
            let what = if receive { "receiving" } else { "writing to the peer" };
            let reason = match (error, lock(&self.alarm).take()) {
                (WorkError::Flushed, Some(alarm)) => alarm,
                _ => error.to_string(),
            };
            ChannelError::Device {
                device: self.device().name().to_owned(),
                what: format!("{what} failed"),
                reason,
            }
        })?;
        let slot = (completed.id & !RECEIVE) as usize;
        match done {
            Done::Request => {
                self.core.completed(completed.id);
                Ok(())
            }
            Done::Received { .. } | Done::Written { .. } if slot >= self.half.receives() => {
                Err(ChannelError::Protocol("a receive that was not posted".into()))
            }
            Done::Received { len } => {
                let mut note = [0; SLOT];
                let len = (len as usize).min(SLOT);
                // SAFETY: the slot is ours until it is posted again, and holds SLOT bytes.
                unsafe { std::ptr::copy_nonoverlapping(self.half.slot(slot), note.as_mut_ptr(), len) };
                self.repost(slot)?;
                self.core.note_arrived(&note[..len])
            }
            Done::Written { len, imm } => {
                self.repost(slot)?;
                self.core.piece_arrived(len as usize, imm)
            }
        }
    }

    fn repost(&self, slot: usize) -> Result<(), ChannelError> {
        self.half.post_receive(slot).map_err(|e| self.broken(e))
    }

    /// Takes what the device has done; whether it was anything.
    fn poll(&mut self, woken: bool) -> Result<bool, ChannelError> {
        let mut any = false;
        for _ in 0..BATCHES {
            let mut batch = std::mem::take(&mut self.batch);
            let polled = match self.watched && !woken {
                true => Ok(self.half.inbox.take(&mut batch)),
                false => self.half.shared_queue.take(&self.half.inbox, woken, &mut batch),
            };
            self.completions += batch.len() as u64;
            let taken = batch.drain(..).try_for_each(|completed| self.take(completed));
            self.batch = batch;
            taken?;
            if !polled.map_err(|e| self.broken(e))? {
                break;
            }
            any = true;
            self.post()?;
        }
        Ok(any)
    }

    /// Gives the device what may be sent; whether it was anything.
    fn post(&mut self) -> Result<bool, ChannelError> {
        let mut any = false;
        while let Some(work) = self.core.next() {
            self.post_work(&work).map_err(|e| self.broken(e))?;
            self.operations += 1;
            any = true;
        }
        Ok(any)
    }

    fn post_work(&self, work: &Work) -> Result<(), LinkError> {
        let key = match work.key {
            Key::Stage => self.half.rest.keys().local,
            Key::Region(key) => key,
        };
        let op = match work.to {
            To::Note => Op::Send,
            To::Ring { at, imm } => {
                let remote = Remote { address: self.ring.0 + at as u64, key: self.ring.1 };
                Op::WriteImm(remote, imm)
            }
            To::Memory { address, key, imm: Some(imm) } => Op::WriteImm(Remote { address, key }, imm),
            To::Memory { address, key, imm: None } => Op::Write(Remote { address, key }),
        };
        let inline = work.key == Key::Stage && work.len <= self.half.queue.inline_limit();
        let request = Request { id: work.id, op, signaled: work.signaled, inline };
        // SAFETY: the core keeps the memory until it is told of the completion: the stage is this
        // channel's, freed after the queue; a region is registered memory, which posting promised
        // to keep until the send is reported or the channel destroyed.
        unsafe { self.half.queue.post(&request, &[piece(work.from, work.len, key)]) }
    }

    /// Whether the peer is still there, as far as the side connection tells.
    fn look_at_side(&self) -> Result<(), ChannelError> {
        let Some(side) = &self.side else { return Ok(()) };
        let mut byte = [0u8; 1];
        let flags = libc::MSG_DONTWAIT | libc::MSG_PEEK;
        // SAFETY: one byte of a live variable.
        let got = unsafe { libc::recv(side.as_raw_fd(), byte.as_mut_ptr().cast(), 1, flags) };
        match got {
            0 => Err(ChannelError::Closed { reason: "the peer closed it".into() }),
            1.. => {
                Err(ChannelError::Protocol("unexpected data on the TCP connection of the queue pair".into()))
            }
            _ => {
                let e = io::Error::last_os_error();
                match e.kind() {
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted => Ok(()),
                    _ => Err(ChannelError::closed("the TCP connection of the queue pair failed", &e)),
                }
            }
        }
    }

    /// Moves what can be moved until nothing more comes. `woken`: a descriptor may be readable, also that of the connection
    /// beside the queue pair; to look costs system calls.
    fn advance(&mut self, woken: bool) -> Result<bool, ChannelError> {
        if self.ending.is_some() {
            return self.core.read_stream().map(|()| false);
        }
        self.core.read_stream()?;
        let mut moved = self.post()?;
        moved |= self.poll(woken)?;
        if moved {
            return Ok(true);
        }
        // What the peer sent before it closed is there by the time that the end is seen: one more
        // look. What else the device says by then is a consequence.
        if woken && let Err(end) = self.look_at_side() {
            let _ = self.poll(true);
            return Err(end);
        }
        if let Some(reason) = lock(&self.alarm).take() {
            let device = self.device().name().to_owned();
            return Err(ChannelError::Device { device, what: "the queue pair failed".into(), reason });
        }
        Ok(false)
    }

    fn move_on(&mut self, out: &mut Vec<Completion>, woken: bool) -> Result<bool, ChannelError> {
        self.check()?;
        let advanced = self.advance(woken);
        let reported = self.core.take_completions(out);
        self.rests = !reported && matches!(advanced, Ok(false));
        let moved = match advanced {
            Ok(moved) => moved,
            Err(error) => {
                // That the peer is gone explains what the device says.
                let error = match (&error, self.look_at_side()) {
                    (ChannelError::Device { .. }, Err(end @ ChannelError::Closed { .. })) => end,
                    _ => error,
                };
                // A lie ends it at once; an end lets the caller take what came before.
                let ending = self.ending.get_or_insert(error);
                if let (ChannelError::Protocol(_), false) = (&*ending, reported) {
                    self.failed = Some(ending.clone());
                    return Err(ending.clone());
                }
                false
            }
        };
        if reported {
            return Ok(true);
        }
        if let Some(ending) = &self.ending
            && self.core.nothing_to_take()
        {
            self.failed = Some(ending.clone());
            return Err(ending.clone());
        }
        Ok(moved)
    }
}

impl Channel for VerbsChannel {
    unsafe fn post_send(
        &mut self,
        token: u64,
        header: &[u8; HEADER_BYTES],
        ptr: *const u8,
        len: usize,
    ) -> Result<(), ChannelError> {
        self.check()?;
        self.rests = false;
        let key = self.core.wants_region(len).then(|| region::find(self.device(), ptr, len)).flatten();
        self.core.post_send(token, header, (ptr, len), key.map(|k| k.local))
    }

    fn peek(&mut self) -> Result<Option<Incoming>, ChannelError> {
        // What has arrived stays readable after a failure.
        match self.core.peek() {
            Some(incoming) => Ok(Some(incoming)),
            None => self.check().map(|()| None),
        }
    }

    unsafe fn post_recv(&mut self, token: u64, ptr: *mut u8, len: usize) -> Result<(), ChannelError> {
        self.check()?;
        self.rests = false;
        let key = self.core.wants_region(len).then(|| region::find(self.device(), ptr, len)).flatten();
        self.core.post_recv(token, (ptr, len), key.map(|k| k.remote))
    }

    fn progress(&mut self, out: &mut Vec<Completion>) -> Result<bool, ChannelError> {
        self.move_on(out, true)
    }

    fn progress_posted(&mut self, out: &mut Vec<Completion>) -> Result<bool, ChannelError> {
        self.move_on(out, false)
    }

    fn is_idle(&self) -> bool {
        let over = self.ending.is_some() || self.failed.is_some();
        self.rests && !over && self.core.peek().is_none() && !self.half.inbox.has_news()
    }

    fn number(&self) -> Option<u32> {
        self.watched.then_some(self.half.inbox.number)
    }

    fn poll_fds(&self, out: &mut Vec<(RawFd, bool)>) {
        if !self.watched {
            out.push((self.half.shared_queue.fd(), false));
        }
        out.extend(self.side.iter().map(|side| (side.as_raw_fd(), false)));
    }

    fn fork_fds(&self, out: &mut Vec<RawFd>) {
        out.push(self.half.shared_queue.fd());
        out.extend(self.side.iter().map(AsRawFd::as_raw_fd));
        // As long as a child holds the device open, the kernel keeps the queue pair alive.
        out.extend(self.device().fork_fds());
    }

    fn counters(&self) -> ChannelCounters {
        let moved = self.core.moved();
        ChannelCounters {
            bytes_sent: moved.sent,
            bytes_received: moved.received,
            bytes_copied: moved.copied,
            operations: self.operations,
            completions: self.completions,
            registrations: 2,
        }
    }

    fn transport(&self) -> &'static str {
        "rdma"
    }
}

impl Drop for VerbsChannel {
    fn drop(&mut self) {
        // Only completions are looked at: the memory of what is still posted may be gone.
        let until = Instant::now() + FLUSH;
        let healthy = self.ending.is_none() && self.failed.is_none();
        let mut batch = Vec::new();
        while healthy && self.core.unacknowledged() && self.look_at_side().is_ok() {
            let polled = self.half.shared_queue.take(&self.half.inbox, true, &mut batch);
            let idle = matches!(polled, Ok(false));
            let failed = polled.is_err() || batch.iter().any(|c| c.result.is_err());
            for completed in batch.drain(..) {
                if completed.result == Ok(Done::Request) {
                    self.core.completed(completed.id);
                }
            }
            let left = until.saturating_duration_since(Instant::now());
            if failed || left.is_zero() {
                return;
            }
            if idle {
                let fds = self.side.iter().map(AsRawFd::as_raw_fd).chain([self.half.shared_queue.fd()]);
                let mut fds: Vec<_> =
                    fds.map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 }).collect();
                // SAFETY: a live array of its length.
                unsafe {
                    libc::poll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, left.as_millis() as i32 + 1)
                };
            }
        }
    }
}

const _: () = assert!(NOTE_BYTES <= SLOT && RING <= MAX_RING && RECEIVES <= MAX_RECEIVES);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_impossible_ring_is_refused() {
        let gid = [1; 16];
        let place =
            Place { link: crate::verbs::port::LinkLayer::Ethernet, gid, rail: 0, name: "rxe0".into() };
        let address = crate::verbs::queue::Address { qp: 17, psn: 0, gid, lid: 0, mtu: 5, reads: 1 };
        let end = End { place, address, receives: 64, bytes: 4096, windows: false };
        let good = Endpoint { end, ring: (1 << 40, 9) };
        assert_eq!(shape_of(&good).unwrap(), Shape { ring: 4096, receives: 64 });
        let spoil: [&dyn Fn(&mut Endpoint); 5] = [
            &|e| e.end.bytes = MIN_RING as u32 - 1,
            &|e| e.end.bytes = MAX_RING as u32 + 1,
            &|e| e.end.receives = MIN_RECEIVES as u32 - 1,
            &|e| e.end.receives = MAX_RECEIVES as u32 + 1,
            &|e| e.ring.0 = u64::MAX - 100,
        ];
        for (i, spoil) in spoil.iter().enumerate() {
            let mut bad = good.clone();
            spoil(&mut bad);
            assert!(matches!(shape_of(&bad), Err(ChannelError::Protocol(_))), "{i}");
        }
    }
}
