//! Detection of reads that race with this client's own writes.
//!
//! A read overlays a snapshot of the write buffer on data that it fetches from storage later. If a
//! newer write reaches storage in between, the result can mix that write with older buffered bytes.
//! Such a read is repeated.

use crate::inode::OpenInode;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Retries of a torn read. After that it may return part of a write, as on other file systems.
pub(crate) const MAX_READ_RETRIES: u32 = 3;

/// Beyond so many, the writes that overlap a read are merged into one range.
const MAX_RECORDED_WRITES: usize = 64;

/// The reads in flight on one file.
#[derive(Default)]
pub(crate) struct ActiveReads {
    last_id: u64,
    /// By number. The reads of one batch share an entry.
    active: BTreeMap<u64, ActiveRead>,
    /// While this is unchanged, a read needs no lock to know that it is not torn.
    write_count: Arc<AtomicU64>,
}

struct ActiveRead {
    from: u64,
    to: u64,
    /// The overlapping writes since it began.
    writes: Vec<Range<u64>>,
}

impl ActiveReads {
    fn begin(&mut self, from: u64, to: u64) -> u64 {
        self.last_id += 1;
        self.active.insert(self.last_id, ActiveRead { from, to, writes: Vec::new() });
        self.last_id
    }

    /// Marks the reads that overlap a range which is being written to storage.
    pub(crate) fn note_write(&mut self, from: u64, to: u64) {
        self.write_count.fetch_add(1, SeqCst);
        for read in self.active.values_mut().filter(|read| from < read.to && read.from < to) {
            let mut write = from..to;
            if read.writes.len() == MAX_RECORDED_WRITES {
                write = read.writes.drain(..).fold(write, |a, b| a.start.min(b.start)..a.end.max(b.end));
            }
            read.writes.push(write);
        }
    }

    fn may_be_torn(&self, number: u64) -> bool {
        self.active.get(&number).is_some_and(|read| !read.writes.is_empty())
    }

    fn end(&mut self, number: u64) {
        self.active.remove(&number);
    }
}

/// Registration of a read, from its snapshot of the write buffer to its end.
pub(crate) struct ReadGuard<'a> {
    inode: &'a OpenInode,
    number: u64,
    write_count: Arc<AtomicU64>,
    /// The count when the read began.
    writes_before: u64,
}

impl<'a> ReadGuard<'a> {
    /// `reads` must belong to `inode`.
    pub(crate) fn begin(inode: &'a OpenInode, reads: &mut ActiveReads, from: u64, to: u64) -> Self {
        let (write_count, writes_before) = (reads.write_count.clone(), reads.write_count.load(SeqCst));
        Self { inode, number: reads.begin(from, to), write_count, writes_before }
    }

    fn has_met_a_write(&self) -> bool {
        self.write_count.load(SeqCst) != self.writes_before
    }

    pub(crate) fn may_be_torn(&self) -> bool {
        self.has_met_a_write() && self.inode.state().reads.may_be_torn(self.number)
    }

    /// The writes that make it so. For a guard that spans many reads, only those that overlap them may be torn.
    pub(crate) fn writes(&self) -> Vec<Range<u64>> {
        if !self.has_met_a_write() {
            return Vec::new();
        }
        self.inode.state().reads.active[&self.number].writes.clone()
    }
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.inode.state().reads.end(self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_that_overlap_a_write_may_be_torn() {
        let mut reads = ActiveReads::default();
        let [before, within, after] = [(0, 8), (4, 20), (16, 24)].map(|(from, to)| reads.begin(from, to));
        reads.note_write(8, 16);
        assert_eq!([before, within, after].map(|read| reads.may_be_torn(read)), [false, true, false]);
        reads.end(within);
        let next = reads.begin(4, 20);
        assert!(!reads.may_be_torn(within) && !reads.may_be_torn(next));
    }

    #[test]
    fn the_record_of_writes_is_bounded_and_covers_all_of_them() {
        let mut reads = ActiveReads::default();
        let batch = reads.begin(0, 1000);
        (0..100).for_each(|write| reads.note_write(10 * write, 10 * write + 1));
        let writes = &reads.active[&batch].writes;
        assert!(writes.len() <= MAX_RECORDED_WRITES);
        assert!((0..100).all(|write| writes.iter().any(|range| range.contains(&(10 * write)))));
    }
}
