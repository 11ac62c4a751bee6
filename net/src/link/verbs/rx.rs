//! The receiving half: messages put together from their parts, payloads pulled.

use super::wire::{self, EXTENT_BYTES, MESSAGE_HEADER, PART_HEADER};
use super::{Half, How, SLOWEST, Shared, Work, ends_call};
use crate::buf::{BufMut, BufPool, HeadRoom};
use crate::error::LinkError;
use crate::link::{Incoming, LinkRx, Window};
use crate::verbs::queue::piece;
use crate::verbs::{Op, Remote};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Receives from a queue pair.
pub(crate) struct VerbsRx {
    pub(super) half: Half,
}

impl VerbsRx {
    /// The bytes of the next part; its slot goes back to the device.
    async fn part(&mut self, out: &mut Vec<u8>) -> Result<(), LinkError> {
        let shared = &self.half.0;
        loop {
            {
                let mut state = shared.lock();
                if let Some((index, len)) = state.arrived.pop_front() {
                    // SAFETY: it arrived, and is posted again only below.
                    out.extend_from_slice(unsafe { &state.slab.read(index, len)[PART_HEADER..] });
                    return shared.give_back(&mut state, index);
                }
                if state.over.is_some() {
                    return Err(shared.ended(&state));
                }
            }
            tokio::select! {
                biased;
                () = shared.arrival.notified() => {}
                () = shared.stop.cancelled() => {}
            }
        }
    }
}

impl LinkRx for VerbsRx {
    fn is_ahead(&self) -> bool {
        !self.half.0.lock().arrived.is_empty()
    }

    async fn recv(&mut self) -> Result<Incoming, LinkError> {
        let mut bytes = Vec::new();
        self.part(&mut bytes).await?;
        let (header, source, window) = wire::decode_message(&bytes)?;
        let head_len = header.head_len as usize;
        let head_start = MESSAGE_HEADER + usize::from(header.extents) * EXTENT_BYTES;
        let total = head_start + head_len;
        let mut room = HeadRoom::default();
        if head_len > 0 {
            // What the peer sends meanwhile stays in the slots, of which there are few.
            room = self.half.0.heads.take(head_len).await;
            bytes.reserve_exact(total.saturating_sub(bytes.len()));
        }
        while bytes.len() < total {
            self.part(&mut bytes).await?;
        }
        if bytes.len() != total {
            return Err(LinkError::Protocol("a message is longer than its header says".into()));
        }
        // A copy, because the list is kept for longer than the head is accounted for.
        let scatter = Bytes::copy_from_slice(&bytes[MESSAGE_HEADER..head_start]);
        wire::check_extents(&scatter, window, header.aux)?;
        let shared = self.half.0.clone();
        if ends_call(header.kind) {
            shared.end_call(header.call).await?;
        } else if let Some(source) = source {
            let mut state = shared.lock();
            if state.invalidate_theirs {
                state.sources.insert(header.call, source.key);
            }
        }
        let head = Bytes::from(bytes).slice(head_start..);
        Ok(Incoming { header, head, source, window, scatter, room })
    }

    async fn pull(&mut self, from: &Incoming, into: BufMut) -> Result<BufMut, LinkError> {
        read(&self.half.0, from.source, into).await
    }

    fn pull_concurrently(
        &self,
        from: &Incoming,
        pool: &BufPool,
    ) -> Option<BoxFuture<'static, Option<BufMut>>> {
        let (shared, pool) = (self.half.0.clone(), pool.clone());
        let (source, len) = (from.source, from.header.payload_len as usize);
        Some(Box::pin(async move {
            // The slot comes first, so that waiting requests hold no memory.
            let reserve = async { (shared.read_slots.acquire().await, pool.alloc(len).await) };
            let (_slot, into) = shared.stop.run_until_cancelled(reserve).await?;
            read(&shared, source, into).await.map_err(|error| shared.end(error)).ok()
        }))
    }

    async fn land(&mut self, _reply: &Incoming, into: &mut BufMut) -> Result<(), LinkError> {
        // The WRITE came before the SEND on the same queue pair (RC ordering).
        self.half.0.counters.add_received(into.len());
        Ok(())
    }

    async fn skip(&mut self, _from: &Incoming) -> Result<(), LinkError> {
        // What is not read was never moved.
        Ok(())
    }
}

/// Reads the peer's memory `source` into `into`, which has the same length.
async fn read(shared: &Shared, source: Option<Window>, into: BufMut) -> Result<BufMut, LinkError> {
    let Some(source) = source.filter(|w| w.len as usize == into.len()) else {
        return Err(LinkError::Protocol("the message has no matching payload to read".into()));
    };
    let len = into.len();
    let local = piece(into.as_ptr(), len, shared.device().keys_of_mut(&into)?.local);
    // READs complete in order, so this one also waits for the bytes of those in flight.
    let bytes = len + shared.lock().posted.iter().map(|posted| posted.work.read_bytes()).sum::<usize>();
    let patience = shared.stall + Duration::from_micros(bytes as u64 * 1_000_000 / SLOWEST);
    let deadline = Instant::now() + patience;
    let stalled = || {
        shared.end(LinkError::Stalled(patience));
        shared.ended(&shared.lock())
    };
    let (done, mut pulled) = oneshot::channel();
    let mut work = Some(Work::Read { into, done });
    while let Some(mine) = work.take() {
        let room = shared.room.notified();
        tokio::pin!(room);
        room.as_mut().enable();
        {
            let mut state = shared.lock();
            if state.over.is_some() {
                return Err(shared.ended(&state));
            }
            if Shared::has_room(&state, 1) {
                let from = Op::Read(Remote { address: source.address, key: source.key });
                let how = How { signaled: true, ..How::default() };
                shared.post(&mut state, from, Some(local), mine, how)?;
                break;
            }
        }
        work = Some(mine);
        tokio::select! {
            () = room => {}
            () = shared.stop.cancelled() => {}
            () = tokio::time::sleep_until(deadline) => return Err(stalled()),
        }
    }
    tokio::select! {
        biased;
        got = &mut pulled => got.map_err(|_| shared.ended(&shared.lock())),
        () = shared.stop.cancelled() => Err(shared.ended(&shared.lock())),
        () = tokio::time::sleep_until(deadline) => Err(stalled()),
    }
}
