//! Detection of reads that race with this client's own writes.
//!
//! A read overlays a snapshot of the write buffer on data that it fetches from storage later. If a
//! newer write reaches storage in between, the result can mix that write with older buffered bytes.
//! Such a read is repeated.

use crate::inode::OpenInode;
use std::collections::BTreeMap;

/// Retries of a torn read. After that it may return part of a write, as on other file systems.
pub(crate) const MAX_READ_RETRIES: u32 = 3;

/// The reads in flight on one file.
#[derive(Default)]
pub(crate) struct ActiveReads {
    last_id: u64,
    /// By number. Batches keep thousands of reads in flight.
    active: BTreeMap<u64, ActiveRead>,
}

struct ActiveRead {
    from: u64,
    to: u64,
    may_be_torn: bool,
}

impl ActiveReads {
    fn begin(&mut self, from: u64, to: u64) -> u64 {
        self.last_id += 1;
        self.active.insert(self.last_id, ActiveRead { from, to, may_be_torn: false });
        self.last_id
    }

    /// Marks the reads that overlap a range which is being written to storage.
    pub(crate) fn note_write(&mut self, from: u64, to: u64) {
        for read in self.active.values_mut() {
            read.may_be_torn |= from < read.to && read.from < to;
        }
    }

    fn may_be_torn(&self, number: u64) -> bool {
        self.active.get(&number).is_some_and(|read| read.may_be_torn)
    }

    fn end(&mut self, number: u64) {
        self.active.remove(&number);
    }
}

/// Registration of a read, from its snapshot of the write buffer to its end.
pub(crate) struct ReadGuard<'a> {
    inode: &'a OpenInode,
    number: u64,
}

impl<'a> ReadGuard<'a> {
    /// `reads` must belong to `inode`.
    pub(crate) fn begin(inode: &'a OpenInode, reads: &mut ActiveReads, from: u64, to: u64) -> Self {
        Self { inode, number: reads.begin(from, to) }
    }

    pub(crate) fn may_be_torn(&self) -> bool {
        self.inode.state().reads.may_be_torn(self.number)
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
}
