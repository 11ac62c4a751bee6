//! Written bytes of one chunk that are not on storage yet: a map of disjoint, non-adjacent ranges.
//! Pure.

use crate::write_buffer::{FrozenBuffer, Source, WriteBuffer};
use firefly_net::Buf;
use firefly_types::costs::{Cost, count};
use std::collections::BTreeMap;
use std::ops::Deref;

/// The memory of one range.
enum Bytes {
    Heap(Vec<u8>),
    Pooled(WriteBuffer),
    Frozen(FrozenBuffer),
}

impl Deref for Bytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Heap(bytes) => bytes,
            Self::Pooled(buffer) => buffer,
            Self::Frozen(buffer) => &buffer.payload,
        }
    }
}

impl Bytes {
    fn copy_of(data: &[u8]) -> Self {
        count(Cost::CopiedByte, data.len());
        Self::Heap(data.to_vec())
    }

    /// Puts `data` at position `at`, which is at most the length.
    fn write(&mut self, at: usize, data: &[u8]) {
        let (replaced, appended) = data.split_at(data.len().min(self.len() - at));
        let bytes: &mut [u8] = match self {
            Self::Heap(bytes) => {
                count(Cost::CopiedByte, appended.len());
                bytes.extend_from_slice(appended);
                bytes
            }
            Self::Pooled(buffer) if buffer.has_space(appended.len()) => {
                buffer.extend(appended);
                buffer
            }
            Self::Pooled(_) | Self::Frozen(_) => {
                *self = Self::copy_of(self);
                return self.write(at, data);
            }
        };
        count(Cost::CopiedByte, replaced.len());
        bytes[at..at + replaced.len()].copy_from_slice(replaced);
    }
}

/// Disjoint ranges, by their start.
#[derive(Default)]
pub(crate) struct Extents {
    ranges: BTreeMap<u32, Bytes>,
    bytes: usize,
}

impl Extents {
    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Bytes held.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.ranges.iter().map(|(start, data)| (*start, &**data))
    }

    /// Where the last range ends.
    pub(crate) fn end(&self) -> u64 {
        self.ranges.last_key_value().map_or(0, |(start, data)| u64::from(*start) + data.len() as u64)
    }

    /// Longest range, bytes.
    pub(crate) fn longest(&self) -> usize {
        // Writers are mostly sequential, so there is mostly one range.
        self.ranges.values().map(|data| data.len()).max().unwrap_or(0)
    }

    /// Makes the ranges in write buffers available to [`Extents::payload`]. A later write to one of them copies it.
    pub(crate) fn freeze(&mut self) {
        for data in self.ranges.values_mut() {
            *data = match std::mem::replace(data, Bytes::Heap(Vec::new())) {
                Bytes::Pooled(buffer) => Bytes::Frozen(buffer.freeze()),
                other => other,
            };
        }
    }

    /// The range at `start`, if it can be sent without a copy.
    pub(crate) fn payload(&self, start: u32) -> Option<Buf> {
        match self.ranges.get(&start)? {
            Bytes::Frozen(buffer) => Some(buffer.payload.clone()),
            Bytes::Heap(_) | Bytes::Pooled(_) => None,
        }
    }

    /// Puts `data` at `start`, over whatever was there.
    pub(crate) fn insert(&mut self, start: u32, data: Source<'_>) {
        if data.is_empty() {
            return;
        }
        let end = start as usize + data.len();
        // The range that begins at or before us may reach or overlap us: extend it in place, which
        // makes a sequential writer's append cheap.
        if let Some((&before, held)) = self.ranges.range_mut(..=start).next_back() {
            let at = (start - before) as usize;
            if at <= held.len() {
                let old = held.len();
                held.write(at, &data);
                self.bytes += held.len() - old;
                if held.len() > old {
                    self.absorb_followers(before);
                }
                return;
            }
        }
        self.bytes += data.len();
        let data = match data {
            Source::Owned(buffer) => Bytes::Pooled(buffer),
            borrowed => Bytes::copy_of(&borrowed),
        };
        self.ranges.insert(start, data);
        debug_assert!(end <= u32::MAX as usize + 1);
        self.absorb_followers(start);
    }

    /// Merges into the range at `start` those that it now overlaps or touches; its bytes are newer.
    fn absorb_followers(&mut self, start: u32) {
        let Some(mut held) = self.ranges.remove(&start) else { return };
        while let Some((&next, _)) = self.ranges.range(start..).next() {
            let end = start as usize + held.len();
            if next as usize > end {
                break;
            }
            if let Some(follower) = self.ranges.remove(&next) {
                let covered = end - next as usize;
                if follower.len() > covered {
                    held.write(held.len(), &follower[covered..]);
                }
                self.bytes -= covered.min(follower.len());
            }
        }
        self.ranges.insert(start, held);
    }

    /// The parts of `start .. start + len` that are held: where each begins, and its bytes.
    pub(crate) fn cut(&self, start: u32, len: u32) -> impl Iterator<Item = (u32, &[u8])> {
        let end = u64::from(start) + u64::from(len);
        let first = self.ranges.range(..=start).next_back().map_or(start, |(s, _)| *s);
        self.ranges.range(first..).take_while(move |(at, _)| u64::from(**at) < end).filter_map(
            move |(&at, data)| {
                let from = at.max(start);
                let to = (u64::from(at) + data.len() as u64).min(end);
                (u64::from(from) < to)
                    .then(|| (from, &data[(from - at) as usize..(to - u64::from(at)) as usize]))
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write_buffer::WriteBuffers;
    use firefly_net::BufPool;
    use proptest::prelude::*;

    /// A write buffer with `data`, which are followed by `spare` unused bytes.
    fn filled(buffers: &WriteBuffers, data: &[u8], spare: usize) -> Source<'static> {
        let mut buffer = buffers.take().unwrap();
        while buffer.has_space(4096) {
            buffer.extend(&[0; 4096]);
        }
        let end = buffer.len() - spare;
        buffer.narrow(end - data.len()..end);
        buffer.copy_from_slice(data);
        Source::Owned(buffer)
    }

    #[test]
    fn a_range_that_outgrows_its_write_buffer_moves_to_the_heap() {
        let (buffers, mut extents) = (WriteBuffers::new(BufPool::new(8 << 20)), Extents::default());
        extents.insert(0, filled(&buffers, &[1; 100], 0));
        extents.insert(50, Source::Borrowed(&vec![2; 2 << 20]));
        let expected = [vec![1; 50], vec![2; 2 << 20]].concat();
        assert!(extents.iter().eq([(0, &expected[..])]) && buffers.take().is_some());
    }

    proptest! {
        /// Against a flat array: after any writes, cut shows exactly the newest bytes, and
        /// ranges are disjoint, non-adjacent and counted.
        #[test]
        fn extents_are_the_newest_bytes(
            writes in prop::collection::vec((0u32..200, 1usize..60, 0usize..8), 1..40),
            probe in 0u32..200, probe_len in 1usize..100,
        ) {
            let mut model: Vec<Option<u8>> = vec![None; 400];
            let mut extents = Extents::default();
            let (buffers, mut sent) = (WriteBuffers::new(BufPool::new(256 << 20)), Vec::new());
            for (nth, (start, len, kind)) in writes.iter().enumerate() {
                let data = vec![nth as u8 + 1; *len];
                let source = if *kind < 2 { filled(&buffers, &data, 30 * kind) } else { Source::Borrowed(&data) };
                extents.insert(*start, source);
                if *kind == 2 {
                    extents.freeze();
                    sent.extend(extents.iter().filter_map(|(at, data)| Some((extents.payload(at)?, data.to_vec()))));
                }
                for cell in &mut model[*start as usize..*start as usize + len] {
                    *cell = Some(nth as u8 + 1);
                }
            }
            prop_assert!(sent.iter().all(|(payload, data)| **payload == **data), "a payload in flight has changed");
            let mut out = vec![0xEE; probe_len];
            for (at, bytes) in extents.cut(probe, probe_len as u32) {
                out[(at - probe) as usize..][..bytes.len()].copy_from_slice(bytes);
            }
            let expected: Vec<u8> =
                model[probe as usize..probe as usize + probe_len].iter().map(|c| c.unwrap_or(0xEE)).collect();
            prop_assert_eq!(out, expected);
            prop_assert_eq!(extents.bytes(), model.iter().flatten().count());
            let mut last_end = None;
            for (start, data) in extents.iter() {
                prop_assert!(last_end.is_none_or(|end| (start as usize) > end));
                last_end = Some(start as usize + data.len());
            }
        }
    }
}
