//! Scatter lists: the final addresses of a reply's payload, and the revocation of a transport's access to them.
//!
//! | Transport | Placement | Revocation |
//! | --- | --- | --- |
//! | RDMA | The server posts a WRITE for each extent | The reply arrives, or the queue pair is destroyed |
//! | TCP | This process calls `readv` | A flag, which is locked during each `readv` |
//! | Shared memory, TLS | None: the payload arrives in the call's buffer | |
//!
//! A server on this machine gets no access, because nothing can take a mapping away from a stopped process.

use crate::buf::ExternalMemory;
use firefly_types::costs::{Cost, count};
use firefly_types::lock;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// The limit of `readv`.
pub(crate) const MAX_EXTENTS: usize = 1024;

/// How long a revocation waits for the reply. Ending the connection also fails its other calls.
const REVOCATION_TIMEOUT: Duration = Duration::from_millis(100);

/// The ranges of external memory that a reply's payload fills, in order. See [`crate::BufMut::set_scatter`].
///
/// The transport may write to them until the call has returned a response, or [`Scatter::revoke`] has returned.
pub struct Scatter {
    memory: ExternalMemory,
    extents: Vec<Range<usize>>,
    bytes: usize,
    is_placed: AtomicBool,
    state: Mutex<State>,
    /// Signals the end of an [`Exposure`].
    released: Notify,
}

#[derive(Default)]
struct State {
    is_revoked: bool,
    is_exposed: bool,
    /// Ends the connection that has the exposure.
    disconnect: Option<Box<dyn FnOnce() + Send>>,
}

/// A peer's ability to write to a [`Scatter`]. The transport drops it only when no write can arrive any more.
pub struct Exposure(Arc<Scatter>);

impl Scatter {
    /// Panics if a range is out of bounds, or if there are more than 1,024 that are not adjacent.
    pub fn new(memory: &ExternalMemory, ranges: impl Iterator<Item = Range<usize>>) -> Arc<Self> {
        let mut extents: Vec<Range<usize>> = Vec::with_capacity(ranges.size_hint().0);
        for range in ranges.filter(|range| !range.is_empty()) {
            memory.address(&range);
            match extents.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => extents.push(range),
            }
        }
        assert!(extents.len() <= MAX_EXTENTS, "a scatter list of {} extents", extents.len());
        let bytes = extents.iter().map(Range::len).sum();
        let (memory, state) = (memory.clone(), Mutex::default());
        Arc::new(Self {
            memory,
            extents,
            bytes,
            is_placed: AtomicBool::new(false),
            state,
            released: Notify::new(),
        })
    }

    /// The ranges, with adjacent ones merged.
    pub fn extents(&self) -> &[Range<usize>] {
        &self.extents
    }

    pub(crate) fn memory(&self) -> &ExternalMemory {
        &self.memory
    }

    /// The total length of the ranges.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the response's payload is in the ranges. The content of its buffer is then meaningless.
    pub fn is_placed(&self) -> bool {
        self.is_placed.load(Ordering::Acquire)
    }

    /// Copies the start of a placed payload to `buffer`.
    pub fn gather(&self, mut buffer: &mut [u8]) {
        for extent in &self.extents {
            let (part, rest) = buffer.split_at_mut(extent.len().min(buffer.len()));
            part.copy_from_slice(self.memory.bytes(extent.start..extent.start + part.len()));
            count(Cost::CopiedByte, part.len());
            buffer = rest;
        }
    }

    /// Ends the transport's access after a call has failed or was abandoned.
    pub async fn revoke(&self) {
        lock(&self.state).is_revoked = true;
        if tokio::time::timeout(REVOCATION_TIMEOUT, self.until_released()).await.is_err() {
            let disconnect = lock(&self.state).disconnect.take();
            disconnect.into_iter().for_each(|disconnect| disconnect());
            self.until_released().await;
        }
    }

    async fn until_released(&self) {
        loop {
            let released = self.released.notified();
            if !lock(&self.state).is_exposed {
                return;
            }
            released.await;
        }
    }

    /// For a transport, before it names the ranges to a peer. `disconnect` must lead to the end of the exposure.
    /// `None`: the transport must use the call's buffer.
    pub fn expose(self: &Arc<Self>, disconnect: impl FnOnce() + Send + 'static) -> Option<Exposure> {
        let mut state = lock(&self.state);
        if state.is_revoked || state.is_exposed {
            return None;
        }
        state.is_exposed = true;
        state.disconnect = Some(Box::new(disconnect));
        Some(Exposure(self.clone()))
    }

    /// For a transport that writes from this process. Runs `write`, which must not block, unless access is revoked.
    pub(crate) fn write<T>(&self, write: impl FnOnce() -> T) -> Option<T> {
        let state = lock(&self.state);
        (!state.is_revoked).then(write)
    }

    pub(crate) fn set_placed(&self) {
        self.is_placed.store(true, Ordering::Release);
    }
}

impl Exposure {
    /// The reply has arrived, after its payload.
    pub fn finish(self) {
        self.0.set_placed();
    }
}

impl Drop for Exposure {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.is_exposed = false;
        let disconnect = state.disconnect.take();
        drop(state);
        drop(disconnect);
        self.0.released.notify_waiters();
    }
}

/// The part of a [`Scatter`] that a stream has yet to fill.
pub(crate) struct Cursor<'a> {
    scatter: &'a Scatter,
    /// The next extent, and its bytes that are filled.
    extent: usize,
    filled: usize,
    /// Of the payload.
    pub(crate) remaining: usize,
}

impl<'a> Cursor<'a> {
    /// `None`: the payload does not fit.
    pub(crate) fn new(scatter: &'a Scatter, payload_bytes: usize) -> Option<Self> {
        (payload_bytes <= scatter.bytes).then_some(Self {
            scatter,
            extent: 0,
            filled: 0,
            remaining: payload_bytes,
        })
    }

    fn ranges(&self) -> impl Iterator<Item = Range<usize>> {
        let (mut skip, mut remaining) = (self.filled, self.remaining);
        self.scatter.extents[self.extent..].iter().map_while(move |extent| {
            let start = extent.start + std::mem::take(&mut skip);
            let len = (extent.end - start).min(remaining);
            remaining -= len;
            (len > 0).then_some(start..start + len)
        })
    }

    fn advance(&mut self, bytes: usize) {
        self.remaining -= bytes;
        self.filled += bytes;
        while let Some(extent) =
            self.scatter.extents.get(self.extent).filter(|extent| extent.len() <= self.filled)
        {
            self.filled -= extent.len();
            self.extent += 1;
        }
    }

    /// Places `bytes`, which are at most the rest of the payload. `None`: access is revoked.
    pub(crate) fn copy(&mut self, bytes: &[u8]) -> Option<()> {
        self.scatter.write(|| {
            let mut rest = bytes;
            for range in self.ranges() {
                if rest.is_empty() {
                    break;
                }
                let part;
                (part, rest) = rest.split_at(range.len().min(rest.len()));
                self.scatter.memory.write(range.start, part);
            }
        })?;
        self.advance(bytes.len());
        Some(())
    }

    /// Places what a non-blocking socket holds, and returns its length. `None`: access is revoked.
    pub(crate) fn receive(&mut self, socket: impl std::os::fd::AsRawFd) -> std::io::Result<Option<usize>> {
        let mut vectors = [const { std::mem::MaybeUninit::<libc::iovec>::uninit() }; MAX_EXTENTS];
        let mut count = 0;
        for (vector, range) in vectors.iter_mut().zip(self.ranges()) {
            vector.write(libc::iovec {
                iov_base: self.scatter.memory.address(&range).cast(),
                iov_len: range.len(),
            });
            count += 1;
        }
        let received = self.scatter.write(|| {
            // SAFETY: the first `count` vectors are initialised, and lie in memory that `scatter` keeps alive.
            let result = unsafe { libc::readv(socket.as_raw_fd(), vectors.as_ptr().cast(), count) };
            usize::try_from(result).map_err(|_| std::io::Error::last_os_error())
        });
        Ok(received.transpose()?.inspect(|bytes| self.advance(*bytes)))
    }
}
