//! The files that may have dirty pages of shared mappings, and what those pages held before.
//!
//! The kernel does not report `mmap`. But a writable shared mapping needs a handle that is open for reading and writing.
//! If that handle is direct, the kernel also drops the file's pages when it is mapped, and must read them again.
//!
//! A page that is read while another node writes to the file is *tracked*: the mount keeps its original, so that
//! [writeback](crate::mapped_writes) can tell which bytes a program has changed. The only writer of a file needs no
//! originals. It stores its *untracked* pages before another node writes.

use firefly_types::lock;
use fs3_client::{ChangedPage, File, Original, WriteStart};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The unit of tracking. The kernel's pages are a multiple of it.
pub(crate) const PAGE_BYTES: usize = 4096;

/// Beyond this many queued pages of one file, the kernel waits for their merge.
const MAX_QUEUED_PAGES: usize = 16_384;

/// A program is busy with a mapping for this long after a page fault, unless the file is at most this small.
const BUSY_TIME: Duration = Duration::from_millis(250);
const SMALL_FILE_BYTES: u64 = 1 << 20;

/// The position of an event among the page reads of a mount.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Serial(u64);

#[derive(Default)]
struct MappableFile {
    handles: usize,
    may_have_pages: bool,
    /// A page was read through a handle that can have a writable mapping.
    is_mapped: bool,
    /// By offset.
    originals: BTreeMap<u64, (Serial, Arc<[u8]>)>,
    /// When a large file last got originals.
    tracked_at: Option<Instant>,
    /// The last read of an untracked page, and a moment until which this node was the only writer.
    untracked: Option<(Serial, WriteStart)>,
    /// The invalidations of all pages that are running.
    drops: usize,
    /// The pages of the next merge, by offset.
    queue: BTreeMap<u64, ChangedPage>,
    /// Closed when that merge has ended.
    next_merge: Option<watch::Sender<()>>,
    /// The same for the running merge.
    merge: Option<watch::Sender<()>>,
}

impl MappableFile {
    fn last_merge(&self) -> Option<Merge> {
        self.next_merge.as_ref().or(self.merge.as_ref()).map(|end| Merge(end.subscribe()))
    }

    fn add_untracked(&mut self, serial: Serial, file: &File) {
        let expired = self.untracked.map(|(_, since)| since).filter(|since| file.has_expired_since(*since));
        self.untracked = Some((serial, expired.unwrap_or_else(|| file.write_start())));
    }

    /// Changes the originals of a range. `change` gets each part, and its position in the range.
    fn patch(&mut self, range: Range<u64>, change: impl Fn(&mut [u8], usize)) {
        let first = range.start - range.start % PAGE_BYTES as u64;
        for (offset, (_, original)) in self.originals.range_mut(first..range.end) {
            let (start, end) = (range.start.max(*offset), range.end.min(offset + PAGE_BYTES as u64));
            let part = (start - offset) as usize..(end - offset) as usize;
            change(&mut Arc::make_mut(original)[part], (start - range.start) as usize);
        }
    }
}

/// The end of a merge.
pub(crate) struct Merge(watch::Receiver<()>);

impl Merge {
    pub(crate) async fn wait(mut self) {
        // Nothing is sent, so this ends when the sender is dropped.
        let _ = self.0.changed().await;
    }
}

/// The result of [`Mappings::queue`].
pub(crate) struct Queued {
    /// The caller must run the merges.
    pub(crate) starts_merge: bool,
    /// What the reply to the kernel must wait for.
    pub(crate) merge: Option<Merge>,
}

#[derive(Default)]
struct State {
    files: HashMap<u64, MappableFile>,
    serial: Serial,
    /// The number of originals in all files.
    originals: usize,
}

#[derive(Clone, Default)]
pub(crate) struct Mappings {
    state: Arc<Mutex<State>>,
    /// The number of files with a merge. It is usually 0, and reads and writes then skip the mutex.
    merging: Arc<AtomicUsize>,
}

/// The registration of a handle that is open for reading and writing.
pub(crate) struct Mappable {
    mappings: Mappings,
    inode: u64,
}

/// A running invalidation of all pages of a file.
pub(crate) struct PageDrop<'a> {
    mappings: &'a Mappings,
    inode: u64,
    began: Serial,
}

/// The pages of `len` bytes at `offset`. As in the kernel, zeros follow the end of `data`.
fn pages(offset: u64, len: usize, data: &[u8]) -> Vec<(u64, Arc<[u8]>)> {
    let page = |at: usize| {
        let (mut page, rest) = ([0; PAGE_BYTES], data.get(at..).unwrap_or_default());
        let len = rest.len().min(PAGE_BYTES);
        page[..len].copy_from_slice(&rest[..len]);
        (offset + at as u64, Arc::from(page) as Arc<[u8]>)
    };
    (0..len).step_by(PAGE_BYTES).map(page).collect()
}

impl Mappings {
    fn with<T>(&self, inode: u64, change: impl FnOnce(&mut MappableFile, Serial) -> T) -> Option<T> {
        let state = &mut *lock(&self.state);
        let file = state.files.get_mut(&inode)?;
        state.serial.0 += 1;
        state.originals -= file.originals.len();
        let result = change(file, state.serial);
        state.originals += file.originals.len();
        Some(result)
    }

    fn is(&self, inode: u64, condition: impl FnOnce(&MappableFile) -> bool) -> bool {
        lock(&self.state).files.get(&inode).is_some_and(condition)
    }

    /// `may_have_pages`: the handle is not direct, or may have been mapped already.
    pub(crate) fn register(&self, file: &File, may_have_pages: bool) -> Mappable {
        let inode = file.inode_id();
        lock(&self.state).files.entry(inode).or_default().handles += 1;
        if may_have_pages {
            self.with(inode, |mappable, serial| {
                mappable.may_have_pages = true;
                mappable.add_untracked(serial, file);
            });
        }
        Mappable { mappings: self.clone(), inode }
    }

    pub(crate) fn is_mappable(&self, inode: u64) -> bool {
        self.is(inode, |_| true)
    }

    pub(crate) fn is_mapped(&self, inode: u64) -> bool {
        self.is(inode, |file| file.is_mapped)
    }

    pub(crate) fn may_have_dirty_pages(&self, inode: u64) -> bool {
        self.is(inode, |file| file.may_have_pages)
    }

    pub(crate) fn has_tracked_pages(&self, inode: u64) -> bool {
        self.is(inode, |file| !file.originals.is_empty())
    }

    /// Whether a program is working through the file's tracked pages, and would have to read dropped ones again.
    pub(crate) fn is_busy(&self, inode: u64) -> bool {
        self.is(inode, |file| file.tracked_at.is_some_and(|at| at.elapsed() < BUSY_TIME))
    }

    pub(crate) fn has_untracked_pages(&self, inode: u64) -> bool {
        self.is(inode, |file| file.untracked.is_some())
    }

    /// Whether any mapping depends on originals.
    pub(crate) fn is_tracking(&self) -> bool {
        lock(&self.state).files.values().any(|file| file.is_mapped && !file.originals.is_empty())
    }

    /// Records the start of a read into the page cache, through any handle. Returns whether the pages must be tracked.
    pub(crate) fn begin_read(&self, file: &File, range: Range<u64>) -> bool {
        let begin = |mappable: &mut MappableFile, serial| {
            mappable.may_have_pages = true;
            mappable.is_mapped |= file.writable();
            // Under the lock, so that a flush after the end of the lease finds these pages.
            let is_only_writer = file.is_leased();
            if is_only_writer {
                mappable.add_untracked(serial, file);
                mappable.originals.extract_if(range, |_, _| true).for_each(drop);
            } else if file.length() > SMALL_FILE_BYTES {
                mappable.tracked_at = Some(Instant::now());
            }
            !is_only_writer
        };
        self.with(file.inode_id(), begin).unwrap_or(false)
    }

    /// Keeps the originals of a read of `len` bytes. Call it before the reply.
    pub(crate) fn track(&self, inode: u64, offset: u64, len: usize, data: &[u8]) {
        let pages = pages(offset, len, data).into_iter();
        self.with(inode, |file, serial| {
            file.originals.extend(pages.map(|(at, page)| (at, (serial, page))));
            file.tracked_at = file.tracked_at.map(|_| Instant::now());
        });
    }

    /// The file whose pages must be dropped so that at most `limit` bytes of originals remain.
    pub(crate) fn excess(&self, limit: u64) -> Option<u64> {
        let state = lock(&self.state);
        let files = state.files.iter().filter(|_| (state.originals * PAGE_BYTES) as u64 > limit);
        let (inode, largest) = files.max_by_key(|(_, file)| file.originals.len())?;
        (largest.drops == 0).then_some(*inode)
    }

    /// Records a write that the kernel has also made in its pages. It creates the pages that it covers without a read.
    pub(crate) fn record_write(&self, file: &File, offset: u64, data: &[u8]) {
        let (inode, end) = (file.inode_id(), offset + data.len() as u64);
        let copy = |part: &mut [u8], at: usize| part.copy_from_slice(&data[at..at + part.len()]);
        self.with(inode, |mappable, _| mappable.patch(offset..end, copy));
        let (first, last) = (offset.next_multiple_of(PAGE_BYTES as u64), end - end % PAGE_BYTES as u64);
        if first < last && self.begin_read(file, first..last) {
            self.track(inode, first, (last - first) as usize, &data[(first - offset) as usize..]);
        }
    }

    /// Records that the kernel has zeroed a range in its pages.
    pub(crate) fn record_zeros(&self, inode: u64, range: Range<u64>) {
        self.with(inode, |file, _| file.patch(range, |part, _| part.fill(0)));
    }

    /// Call it before all pages are invalidated, and drop the result afterwards.
    pub(crate) fn begin_drop(&self, inode: u64) -> Option<PageDrop<'_>> {
        let began = self.with(inode, |file, serial| {
            file.drops += 1;
            serial
        });
        Some(PageDrop { mappings: self, inode, began: began? })
    }

    /// The current position, for [`Mappings::end_untracked`].
    pub(crate) fn serial(&self) -> Serial {
        lock(&self.state).serial
    }

    /// Records that the untracked pages which were read until `serial` are stored and dropped.
    pub(crate) fn end_untracked(&self, inode: u64, serial: Serial) {
        self.with(inode, |file, _| file.untracked.take_if(|(read, _)| *read <= serial));
    }

    /// Confirms that the untracked pages are still valid, unless `is_in_doubt` of the last confirmation. Returns that.
    pub(crate) fn confirm(&self, file: &File, is_in_doubt: impl FnOnce(WriteStart) -> bool) -> bool {
        let confirm = |mappable: &mut MappableFile, _| {
            let (_, since) = mappable.untracked.as_mut()?;
            let is_in_doubt = is_in_doubt(*since);
            if !is_in_doubt {
                *since = file.write_start();
            }
            Some(is_in_doubt)
        };
        self.with(file.inode_id(), confirm).flatten().unwrap_or(false)
    }

    /// Whether the file's dirty pages cannot be written like other data.
    pub(crate) fn needs_merge(&self, file: &File) -> bool {
        self.is(file.inode_id(), |mappable| {
            !mappable.originals.is_empty()
                || mappable.last_merge().is_some()
                || mappable.untracked.is_some_and(|(_, since)| file.has_expired_since(since))
        })
    }

    /// Adds the pages of a writeback to the next merge. `None`: the file cannot be mapped.
    pub(crate) fn queue(&self, file: &File, offset: u64, data: &[u8]) -> Option<Queued> {
        let written: Vec<Arc<[u8]>> = data.chunks(PAGE_BYTES).map(Arc::from).collect();
        self.with(file.inode_id(), |mappable, _| {
            let since = mappable.untracked.map_or_else(|| file.write_start(), |(_, since)| since);
            for (offset, page) in (offset..).step_by(PAGE_BYTES).zip(written) {
                let known = mappable.originals.get(&offset).map(|(_, known)| Original::Known(known.clone()));
                match mappable.queue.entry(offset) {
                    Entry::Occupied(queued) => queued.into_mut().data = page,
                    Entry::Vacant(slot) => {
                        let original = known.unwrap_or(Original::Stored(since));
                        slot.insert(ChangedPage { offset, original, data: page });
                    }
                }
            }
            let copy = |part: &mut [u8], at: usize| part.copy_from_slice(&data[at..at + part.len()]);
            mappable.patch(offset..offset + data.len() as u64, copy);
            let starts_merge = mappable.last_merge().is_none();
            self.merging.fetch_add(starts_merge.into(), Ordering::AcqRel);
            mappable.next_merge.get_or_insert_default();
            // When it drops pages, the kernel writes one and waits for it. Each would take a merge of its own.
            let must_wait = mappable.queue.len() > MAX_QUEUED_PAGES;
            Queued { starts_merge, merge: mappable.last_merge().filter(|_| must_wait) }
        })
    }

    /// Ends the running merge, and returns the pages of the next one.
    pub(crate) fn next_merge(&self, inode: u64) -> Option<Vec<ChangedPage>> {
        let next = |file: &mut MappableFile, _| {
            file.merge = file.next_merge.take();
            self.merging.fetch_sub(file.merge.is_none().into(), Ordering::AcqRel);
            file.merge.as_ref().map(|_| std::mem::take(&mut file.queue).into_values().collect())
        };
        self.with(inode, next).flatten()
    }

    pub(crate) fn merging_files(&self) -> Vec<u64> {
        let state = lock(&self.state);
        state.files.iter().filter(|(_, file)| file.last_merge().is_some()).map(|(inode, _)| *inode).collect()
    }

    /// The merge after which all pages are stored that the kernel has written back so far.
    pub(crate) fn pending_merge(&self, inode: u64) -> Option<Merge> {
        if self.merging.load(Ordering::Acquire) == 0 {
            return None;
        }
        lock(&self.state).files.get(&inode)?.last_merge()
    }

    /// Waits for [`Mappings::pending_merge`].
    pub(crate) async fn merged(&self, inode: u64) {
        if let Some(merge) = self.pending_merge(inode) {
            merge.wait().await;
        }
    }
}

impl Drop for PageDrop<'_> {
    fn drop(&mut self) {
        self.mappings.with(self.inode, |file, _| {
            // The file may have been closed and opened again.
            file.drops = file.drops.saturating_sub(1);
            file.originals.retain(|_, (read, _)| *read > self.began);
        });
    }
}

impl Drop for Mappable {
    fn drop(&mut self) {
        let state = &mut *lock(&self.mappings.state);
        let Some(file) = state.files.get_mut(&self.inode) else { return };
        file.handles -= 1;
        if file.handles == 0 {
            state.originals -= file.originals.len();
            state.files.remove(&self.inode);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mappable(inodes: &[u64]) -> Mappings {
        let mappings = Mappings::default();
        lock(&mappings.state).files.extend(inodes.iter().map(|inode| (*inode, MappableFile::default())));
        mappings
    }

    fn originals(mappings: &Mappings, inode: u64) -> Vec<(u64, Vec<u8>)> {
        let of = |file: &mut MappableFile, _| {
            file.originals.iter().map(|(offset, (_, page))| (*offset, page.to_vec())).collect()
        };
        mappings.with(inode, of).unwrap()
    }

    #[test]
    fn originals_follow_the_kernels_pages_past_the_end_of_the_file_and_through_a_punch() {
        let mappings = mappable(&[5]);
        mappings.track(5, 4096, 8192, &[1; 5000]);
        mappings.record_zeros(5, 4100..8200);
        let page = |ones: Range<usize>| (0..4096).map(|at| u8::from(ones.contains(&at))).collect::<Vec<u8>>();
        assert_eq!(originals(&mappings, 5), [(4096, page(0..4)), (8192, page(8..904))]);
    }

    #[test]
    fn an_invalidation_frees_only_the_originals_of_earlier_reads() {
        let mappings = mappable(&[5, 6]);
        mappings.track(5, 0, 8192, &[]);
        mappings.track(6, 0, 4096, &[]);
        assert_eq!([mappings.excess(3 * 4096), mappings.excess(2 * 4096)], [None, Some(5)]);
        let running = mappings.begin_drop(5);
        assert_eq!(mappings.excess(0), None);
        mappings.track(5, 4096, 4096, &[]);
        drop(running);
        assert_eq!(originals(&mappings, 5), [(4096, vec![0; 4096])]);
        assert_eq!(mappings.excess(2 * 4096), None);
    }
}
