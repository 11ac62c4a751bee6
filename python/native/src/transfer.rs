//! Any number of reads of any size through one ring, which is refilled as reads complete.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};

use fs3ring::{FileId, Ring};

use crate::data::Memory;

/// Longer reads are split, because a ring limits the size of a request.
const MAX_PART_BYTES: usize = 4 << 20;

/// A file range, and its position in the destination.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Read {
    pub(crate) file: FileId,
    pub(crate) offset: u64,
    pub(crate) bytes: usize,
    pub(crate) place: usize,
}

/// A request in the ring.
#[derive(Clone, Copy)]
struct Part {
    read: usize,
    /// Its position in the read.
    from: usize,
    bytes: usize,
    /// Its position in the ring's memory.
    place: usize,
    is_done: bool,
}

/// Reads in progress. They have the ring to themselves until all are complete.
pub(crate) struct Transfer {
    reads: Vec<Read>,
    /// The destination, to which the parts are copied. `None`: it is the ring's memory.
    outside: Option<Memory>,
    /// The read and the position in it that are submitted next.
    next: (usize, usize),
    /// The parts from the oldest incomplete one on, and the tag of the first.
    window: VecDeque<Part>,
    first_tag: u64,
    /// The valid bytes of each read, once all are complete. A read is short only at the end of its file.
    pub(crate) counts: Vec<usize>,
    /// The index of a read that has failed, and its errno. No read is submitted after that.
    pub(crate) failure: Option<(usize, i32)>,
}

/// Finds space after the newest part. The parts use the ring's memory as a circular buffer of `size` bytes.
fn allocate(window: &VecDeque<Part>, size: usize, bytes: usize) -> Option<usize> {
    let (Some(oldest), Some(newest)) = (window.front(), window.back()) else { return Some(0) };
    let end = newest.place + newest.bytes;
    if newest.place < oldest.place {
        (end + bytes <= oldest.place).then_some(end)
    } else if end + bytes <= size {
        Some(end)
    } else {
        (bytes <= oldest.place).then_some(0)
    }
}

impl Transfer {
    /// # Safety
    /// `outside` is valid, and nobody else uses it during a call of [`Transfer::finish`].
    pub(crate) unsafe fn new(reads: Vec<Read>, outside: Option<Memory>) -> Transfer {
        let counts = reads.iter().map(|read| read.bytes).collect();
        Transfer {
            reads,
            outside,
            next: (0, 0),
            window: VecDeque::new(),
            first_tag: 0,
            counts,
            failure: None,
        }
    }

    /// Submits as many reads as fit into the ring.
    pub(crate) fn submit(&mut self, ring: &mut Ring) -> io::Result<()> {
        // Several parts must fit, so that copies overlap reads.
        let max_bytes = self.outside.map_or(MAX_PART_BYTES, |_| MAX_PART_BYTES.min(ring.size() / 4));
        while let (Some(read), (index, from)) = (self.reads.get(self.next.0), self.next)
            && self.failure.is_none()
            && ring.free_entries() > 0
        {
            let bytes = (read.bytes - from).min(max_bytes);
            if bytes == 0 {
                self.next = (index + 1, 0);
                continue;
            }
            let place = match self.outside {
                Some(_) => allocate(&self.window, ring.size(), bytes),
                None => Some(read.place + from),
            };
            let Some(place) = place else { break };
            let tag = self.first_tag + self.window.len() as u64;
            ring.read(read.file, read.offset + from as u64, place, bytes, tag)?;
            self.window.push_back(Part { read: index, from, bytes, place, is_done: false });
            self.next = if from + bytes == read.bytes { (index + 1, 0) } else { (index, from + bytes) };
        }
        ring.submit()
    }

    /// Returns when no read is in flight any more. After `Interrupted`, it can be called again.
    pub(crate) fn finish(&mut self, ring: &mut Ring) -> io::Result<()> {
        loop {
            self.submit(ring)?;
            if ring.pending() == 0 {
                return Ok(());
            }
            let has_more_work = self.outside.is_some() || self.next.0 < self.reads.len();
            ring.wait(if has_more_work { ring.pending().div_ceil(4) } else { ring.pending() }, None)?;
            while let Some(done) = ring.take() {
                self.complete(ring, done.tag, done.result)?;
            }
        }
    }

    fn complete(&mut self, ring: &Ring, tag: u64, result: i64) -> io::Result<()> {
        let part = self.window.get_mut(tag.wrapping_sub(self.first_tag) as usize);
        let part = part.filter(|part| !part.is_done && result <= part.bytes as i64).ok_or_else(|| {
            io::Error::new(ErrorKind::InvalidData, "the mount completed an unknown request")
        })?;
        part.is_done = true;
        if let Ok(bytes) = usize::try_from(result) {
            if bytes < part.bytes {
                self.counts[part.read] = self.counts[part.read].min(part.from + bytes);
            }
            if let Some(outside) = self.outside {
                let to = outside.slice(self.reads[part.read].place + part.from, bytes);
                // SAFETY: the promise of the caller of `new`.
                ring.copy(part.place, unsafe { to.bytes_mut() });
            }
        } else {
            self.failure.get_or_insert((part.read, -result as i32));
        }
        while self.window.pop_front_if(|part| part.is_done).is_some() {
            self.first_tag += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn parts_in_flight_never_share_memory(sizes in prop::collection::vec(1..=25usize, 0..200)) {
            let mut window = VecDeque::new();
            for bytes in sizes {
                let place = loop {
                    match allocate(&window, 100, bytes) {
                        Some(place) => break place,
                        None => prop_assert!(window.len() > 1 && window.pop_front().is_some()),
                    }
                };
                prop_assert!(place + bytes <= 100);
                prop_assert!(window.iter().all(|part| part.place + part.bytes <= place || place + bytes <= part.place));
                window.push_back(Part { read: 0, from: 0, bytes, place, is_done: false });
            }
        }
    }
}
