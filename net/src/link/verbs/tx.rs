//! The sending half: a request names its memory and is sent, a reply pushes its payload first.

use super::wire::{self, EXTENT_BYTES, Kind, MESSAGE_HEADER, PART_HEADER};
use super::{Failure, Half, How, SLOT, Shared, Work, ends_call};
use crate::buf::{Buf, BufMut};
use crate::error::LinkError;
use crate::link::{LinkTx, Outgoing, Register, Window};
use crate::rpc::frame::FrameKind;
use crate::scatter::Scatter;
use crate::verbs::queue::{WindowAccess, piece};
use crate::verbs::{Device, Op, Remote};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

struct Memory(Arc<Device>, Failure);

impl Register for Memory {
    fn window(&self, buf: &mut BufMut) -> Result<Option<Window>, LinkError> {
        let keys = self.0.keys_of_mut(buf).inspect_err(|error| self.1.record(error))?;
        let len = u32::try_from(buf.capacity()).unwrap_or(u32::MAX);
        Ok(Some(Window { address: buf.as_ptr() as u64, key: self.0.key_of(keys), len }))
    }

    fn register_payload(&self, payload: &Buf) -> Result<(), LinkError> {
        if !payload.is_empty() {
            self.0.keys_of(payload).inspect_err(|error| self.1.record(error))?;
        }
        Ok(())
    }

    fn scatter(&self, scatter: &Scatter) -> Option<(Window, Bytes)> {
        let extents = scatter.extents();
        let span = extents.iter().map(|e| e.start).min()?..extents.iter().map(|e| e.end).max()?;
        let len = u32::try_from(span.len()).ok()?;
        let key = self.0.key_of(self.0.keys_of_external(scatter.memory())?);
        let list =
            wire::encode_extents(extents.iter().map(|e| ((e.start - span.start) as u32, e.len() as u32)));
        Some((Window { address: scatter.memory().address(&span) as u64, key, len }, list.into()))
    }

    fn needs_copy(&self, payload: &Buf) -> bool {
        payload.external().is_some_and(|memory| self.0.keys_of_external(memory).is_none())
    }
}

/// The part of a reply's payload whose WRITEs are posted.
#[derive(Default)]
pub(super) struct Pushed {
    extents: usize,
    bytes: usize,
}

/// Sends on a queue pair.
pub(crate) struct VerbsTx {
    pub(super) half: Half,
    /// Bytes of the first message that are already sent, and how much of its payload.
    pub(super) begun: usize,
    pub(super) pushed: Pushed,
    /// What the first message, a request, tells the peer of its payload and of the reply's place.
    pub(super) named: Option<[Option<Window>; 2]>,
}

impl VerbsTx {
    pub(crate) fn failure(&self) -> Failure {
        self.half.0.failure.clone()
    }

    /// Sends what there is room for of the first message; says whether that was all of it.
    fn step(&mut self, batch: &mut VecDeque<Outgoing>) -> Result<bool, LinkError> {
        let Some(message) = batch.front_mut() else { return Ok(true) };
        let shared = &self.half.0;
        let request = message.header.kind == FrameKind::Request;
        let answer = ends_call(message.header.kind);
        let payload = message.payload.as_ref().filter(|p| !p.is_empty());
        // Outside of the lock: the first use of a segment registers it.
        let keys = payload.map(|p| shared.device().keys_of(p)).transpose()?;
        let payload = payload.zip(keys);
        let mut state = shared.lock();
        if state.over.is_some() {
            return Err(shared.ended(&state));
        }
        // A reply's payload goes into the caller's window. The SEND that follows on the same queue
        // pair arrives after it.
        while let Some((payload, keys)) =
            payload.filter(|(payload, _)| answer && self.pushed.bytes < payload.len())
        {
            let rest = &payload[self.pushed.bytes..];
            let extent = match message.scatter.is_empty() {
                true => message.window.map(|w| (0, w.len)).filter(|(_, len)| *len as usize >= rest.len()),
                false => wire::extents(&message.scatter[self.pushed.extents * EXTENT_BYTES..]).next(),
            };
            let Some((window, (offset, len))) = message.window.zip(extent) else {
                return Err(LinkError::Protocol(
                    "the reply's payload has no window that is large enough".into(),
                ));
            };
            if !Shared::has_room(&state, 1) {
                return Ok(false);
            }
            let len = rest.len().min(len as usize);
            let into = Remote { address: window.address.wrapping_add(offset.into()), key: window.key };
            let local = piece(rest.as_ptr(), len, keys.local);
            let work = Work::Write { _from: payload.clone() };
            shared.post(&mut state, Op::Write(into), Some(local), work, How::default())?;
            self.pushed = Pushed { extents: self.pushed.extents + 1, bytes: self.pushed.bytes + len };
        }
        let named = match self.named {
            Some(named) => named,
            // A reply's window is the peer's own business already.
            None if !request => [None; 2],
            None => {
                if !Shared::has_room(&state, 2) {
                    return Ok(false);
                }
                let source = payload.map(|(payload, keys)| Window {
                    address: payload.as_ptr() as u64,
                    key: shared.device().key_of(keys),
                    len: payload.len() as u32,
                });
                let mut name = |window: Option<Window>, access| {
                    window.map(|w| shared.name(&mut state, message.header.call, w, access)).transpose()
                };
                [name(source, WindowAccess::Read)?, name(message.window, WindowAccess::Write)?]
            }
        };
        self.named = Some(named);
        let [source, window] = named;
        let start = wire::message_header(&message.header, source, window);
        let scatter = if request { &message.scatter[..] } else { &[] };
        let total = MESSAGE_HEADER + scatter.len() + message.head.len();
        while self.begun < total {
            if !Shared::has_room(&state, 1) || !state.credits.take() {
                return Ok(false);
            }
            let len = (total - self.begun).min(SLOT - PART_HEADER);
            let end = self.begun + len;
            let mut position = 0;
            let pieces = [&start[..], scatter, &message.head].map(|piece| {
                let within = |at: usize| at.saturating_sub(position).min(piece.len());
                let part = &piece[within(self.begun)..within(end)];
                position += piece.len();
                part
            });
            let last = end == total;
            let permit = if last { message.permit.take() } else { None };
            let mut how = How { signaled: last && answer, permit, ..How::default() };
            if last && answer && state.invalidate_theirs {
                // The answer takes back a right that the call gave; the client takes back the other
                // one, if there are two.
                let source = state.sources.remove(&message.header.call);
                how.invalidate = message.window.map(|w| w.key).or(source);
            }
            shared.send_part(&mut state, Kind::Part, pieces, how)?;
            self.begun = end;
        }
        drop(state);
        // The peer's READ moves it.
        shared.counters.add_sent(source.map_or(0, |w| w.len as usize));
        (self.begun, self.pushed, self.named) = (0, Pushed::default(), None);
        batch.pop_front();
        Ok(true)
    }
}

impl LinkTx for VerbsTx {
    const NAME: &'static str = "rdma";

    fn device(&self) -> Option<String> {
        Some(self.half.0.rail.name())
    }

    fn register(&self) -> Arc<dyn Register> {
        Arc::new(Memory(self.half.0.device().clone(), self.failure()))
    }

    fn try_send(&mut self, batch: &mut VecDeque<Outgoing>) -> Result<(), LinkError> {
        while !batch.is_empty() && self.step(batch).inspect_err(|error| self.half.0.failure.record(error))? {}
        Ok(())
    }

    async fn send(&mut self, batch: &mut VecDeque<Outgoing>) -> Result<(), LinkError> {
        let shared = self.half.0.clone();
        while !batch.is_empty() {
            let room = shared.room.notified();
            tokio::pin!(room);
            // Before looking, so that what comes free meanwhile is not missed.
            room.as_mut().enable();
            if self.step(batch).inspect_err(|error| self.half.0.failure.record(error))? {
                continue;
            }
            shared.work.waits.fetch_add(1, Ordering::Relaxed);
            tokio::select! {
                () = room => {}
                () = shared.stop.cancelled() => {}
                () = tokio::time::sleep(shared.stall) => {
                    // Neither a credit nor a completion: the peer or the path is stuck.
                    shared.end(LinkError::Stalled(shared.stall));
                }
            }
        }
        Ok(())
    }
}
