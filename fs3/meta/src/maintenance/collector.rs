//! Garbage collection: the removal of chunks and inline data that no file refers to.
//!
//! The transaction that drops a reference also adds to the stored queue. So the queue lists exactly the removable data, also
//! after a crash. An entry leaves it only when every chain has confirmed the removal, which is idempotent.

use crate::chunk_store::{ChunkRemover, Garbage, Removed};
use crate::data::retention::{Retention, Verdict};
use crate::error::MetaError;
use crate::failures::Failures;
use crate::history;
use crate::op::Op;
use crate::ops::coding;
use crate::perm::Cred;
use crate::scan::{PAGE, Scan};
use crate::schema::{DroppedRecord, FileLayout, GarbageRecord, InodeRecord, keys};
use crate::txn::Transactor;
use firefly_store::{Txn, transact};
use firefly_types::InodeId;
use fs3_core::shares::{Data, Shares, Span, uncovered};
use futures::{FutureExt, StreamExt, stream};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Files whose chunks are removed together: enough to hide round trips, and few enough to leave the disks to clients.
pub(crate) const MAX_GROUP_FILES: usize = PAGE;

/// Files whose dropped chunks are removed at a time.
const MAX_CONCURRENT_REMOVALS: usize = 8;

/// The longest pause between two groups, for storage servers that are very slow.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Files whose inline data are removed in one transaction, and before the worker turns to its other work.
const MAX_INLINE_PER_TXN: usize = 64;
pub(crate) const MAX_INLINE_PER_PASS: u64 = 16_384;

/// A transaction takes no further file after this many bytes of extended attributes.
const MAX_ATTRIBUTE_BYTES_PER_TXN: usize = 1 << 20;

/// The result of one pass over the garbage queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pass {
    /// Entries whose chunks are gone.
    pub removed: u64,
    /// Chunks removed.
    pub chunks: u64,
    /// Entries that are too young to be removed.
    pub young: u64,
    /// Entries that could not be removed; they stay in the queue.
    pub failed: u64,
}

/// Removes the inline data and the remaining attributes of deleted files, until the transaction is full. Returns the number
/// of files.
fn remove_contents(op: &mut Op<'_>, files: &[InodeId]) -> Result<usize, MetaError> {
    let mut bytes = 0;
    for (done, id) in files.iter().enumerate() {
        if bytes > MAX_ATTRIBUTE_BYTES_PER_TXN {
            return Ok(done);
        }
        op.tx.delete(&keys::small_garbage(*id));
        op.tx.delete(&keys::small(*id));
        for (key, value) in op.all(keys::xattrs(*id))? {
            // Each takes three writes with its history record.
            bytes += value.len() + 3 * (key.len() + 32);
            op.tx.delete(&key);
        }
    }
    Ok(files.len())
}

/// Deletes chunks of shared data. Returns whether all are gone.
async fn remove_spans(chunks: &dyn ChunkRemover, data: Data, spans: Vec<Span>, layout: &FileLayout) -> bool {
    let mut removed = Ok(());
    for span in spans {
        removed = removed.and(chunks.remove_some(data, span, layout).await);
    }
    removed
        .inspect_err(|error| tracing::warn!(error, "cannot delete unreferenced chunks; retrying later"))
        .is_ok()
}

pub(crate) struct Collector {
    txns: Arc<Transactor>,
    retention: Arc<Retention>,
}

impl Collector {
    pub(crate) fn new(txns: Arc<Transactor>, retention: Arc<Retention>) -> Self {
        Self { txns, retention }
    }

    /// Removes the entries that are older than `min_age` and not retained for the backup.
    pub(crate) async fn collect(
        &self,
        chunks: &dyn ChunkRemover,
        min_age: Duration,
    ) -> Result<Pass, MetaError> {
        let (mut pass, mut failures) = (Pass::default(), Failures::default());
        let (cutoffs, mut retained) = (self.retention.cutoffs(min_age), 0);
        let mut scan = Scan::new(keys::garbages());
        while let Some(page) = scan.next_page(self.txns.kv())? {
            let mut due = Vec::with_capacity(page.len());
            for (key, value) in page {
                let Some(record) = failures.note(GarbageRecord::decode(&value)) else { continue };
                match cutoffs.judge(u64::try_from(record.since.in_nanos()).unwrap_or(0)) {
                    Verdict::Young => pass.young += 1,
                    Verdict::Retain => retained += 1,
                    verdict @ (Verdict::Release | Verdict::Delete) => {
                        self.retention.note_deletion(verdict);
                        let (data, generation) = keys::data_id(&key)?;
                        due.push(Garbage { data, generation, layout: record.layout });
                    }
                }
            }
            // A lagging backup can make the queue long.
            tokio::task::yield_now().await;
            for group in due.chunks(MAX_GROUP_FILES) {
                let began = Instant::now();
                let done = self.remove(chunks, group).await?;
                pass.chunks += done.chunks;
                pass.removed += done.removed;
                pass.failed += done.failed;
                // Leave half of the disk time to clients.
                tokio::time::sleep(began.elapsed().min(MAX_PAUSE)).await;
            }
        }
        self.retention.set_retained_data(retained);
        failures.finish(pass)
    }

    /// Deletes the chunks of entries of the queue, and then the entries that every chain has confirmed.
    pub(super) async fn remove(
        &self,
        chunks: &dyn ChunkRemover,
        group: &[Garbage],
    ) -> Result<Pass, MetaError> {
        let Removed { chunks, left } = chunks.remove_all(group).await;
        if let Some((_, error)) = left.first() {
            tracing::warn!(error, "cannot delete the chunks of deleted files; retrying later");
        }
        let left: HashSet<usize> = left.into_iter().map(|(index, _)| index).collect();
        let gone = group.iter().enumerate().filter(|(index, _)| !left.contains(index));
        let gone: Vec<_> = gone.map(|(_, one)| keys::garbage(one.data, one.generation)).collect();
        self.delete_keys(&gone).await?;
        Ok(Pass { chunks, removed: gone.len() as u64, failed: left.len() as u64, ..Pass::default() })
    }

    async fn delete_keys(&self, gone: &[Vec<u8>]) -> Result<(), MetaError> {
        // The read turns a concurrent write of the key into a conflict. None is expected, because ids are never reused.
        transact(self.txns.kv(), |tx| {
            for key in gone {
                if tx.get(key)?.is_some() {
                    tx.delete(key);
                }
            }
            Ok::<_, MetaError>(())
        })
        .await
    }

    /// Removes the inline data of deleted files. Returns the number of files.
    pub(crate) async fn collect_inline(&self) -> Result<u64, MetaError> {
        let ((mut from, to), mut removed) = (keys::small_garbages(), 0);
        while removed < MAX_INLINE_PER_PASS {
            let (began, mut gone) = (Instant::now(), Vec::new());
            let tx = self.txns.kv().begin();
            for (key, _) in tx.snapshot_range(&from, &to, MAX_INLINE_PER_TXN)? {
                let id = keys::inode_number(&key)?;
                // This loads the data into the cache, so that the store's commit thread does not wait for the disk.
                tx.snapshot_get(&keys::small(id))?;
                // The read may have blocked this thread, and with it other requests.
                tokio::task::yield_now().await;
                gone.push(id);
            }
            drop(tx);
            if gone.is_empty() {
                break;
            }
            let count = self.txns.internal(&Cred::root(), |op| remove_contents(op, &gone)).await?;
            from = keys::after(&keys::small_garbage(gone[count - 1]));
            removed += count as u64;
            tokio::time::sleep(began.elapsed().min(MAX_PAUSE)).await;
        }
        Ok(removed)
    }

    /// The number of entries in the queue, up to `limit`.
    pub(crate) fn queue_length(&self, limit: usize) -> Result<usize, MetaError> {
        let (from, to) = keys::garbages();
        Ok(self.txns.kv().begin().snapshot_range(&from, &to, limit)?.len())
    }

    /// Deletes the chunks of shared data that files have dropped, unless another file refers to them. No
    /// reference can appear later, because a file gets shared data only from a file that refers to it.
    pub(crate) async fn remove_dropped(
        &self,
        chunks: &dyn ChunkRemover,
        min_age: Duration,
    ) -> Result<(), MetaError> {
        let (cutoffs, mut retained) = (self.retention.cutoffs(min_age), 0);
        let (mut scan, mut failures) = (Scan::new(keys::all_dropped()), Failures::default());
        while let Some(page) = scan.next_page(self.txns.kv())? {
            let (began, is_full, mut removals) =
                (tokio::time::Instant::now(), page.len() == PAGE, Vec::new());
            for (key, value) in page {
                let data = keys::data_id(&key)?;
                let verdict = cutoffs.judge(keys::dropped_at(&key)?);
                if matches!(verdict, Verdict::Young | Verdict::Retain) {
                    retained += u64::from(verdict == Verdict::Retain);
                    continue;
                }
                let unneeded = DroppedRecord::decode(&value).and_then(|DroppedRecord { layout, spans }| {
                    Ok((layout, self.unneeded(data, spans, cutoffs.first_kept())?))
                });
                let Some((layout, spans)) = failures.note(unneeded) else { continue };
                spans.iter().for_each(|_| self.retention.note_deletion(verdict));
                removals.push(
                    async move { remove_spans(chunks, data, spans, &layout).await.then_some((key, data)) }
                        .boxed(),
                );
            }
            let done: Vec<_> = stream::iter(removals).buffered(MAX_CONCURRENT_REMOVALS).collect().await;
            let done: Vec<(Vec<u8>, Data)> = done.into_iter().flatten().collect();
            if !done.is_empty() {
                // One commit for the page, because a deleted snapshot can leave a record for each of millions of files.
                let forget = |tx: &mut Txn| {
                    done.iter().try_for_each(|(key, data)| {
                        tx.delete(key);
                        coding::note_last_holder(tx, *data)
                    })
                };
                failures.note(transact(self.txns.kv(), forget).await);
            }
            if is_full {
                // Leave half of the time to clients.
                tokio::time::sleep(began.elapsed().min(MAX_PAUSE)).await;
            }
        }
        self.retention.set_retained_chunks(retained);
        failures.finish(())
    }

    /// Which of these chunks of shared data no file refers to. Where none refers to any of the data, those are in the garbage
    /// queue as a whole. Chunks that another file dropped at the tick `first_kept` or later are left to that file's record.
    fn unneeded(&self, data: Data, mut spans: Vec<Span>, first_kept: u64) -> Result<Vec<Span>, MetaError> {
        let mut tx = self.txns.kv().begin();
        let mut scan = Scan::new(keys::holders(data));
        let mut has_holder = false;
        // Among thousands of clones, the first few usually still need the chunks.
        while !spans.is_empty()
            && let Some(page) = scan.next_page_in(&tx)?
        {
            has_holder = true;
            for (key, _) in &page {
                let id = keys::holder_inode(key)?;
                let mut held = Vec::new();
                let mut add = |extents: &Shares| {
                    held.extend(extents.iter().filter(|share| share.data == data).map(|share| share.span));
                };
                if *key == keys::version_holder(data, id) {
                    history::versions(&tx, id)?.iter().for_each(|(_, version)| add(&version.extents()));
                } else if let Some(stored) = tx.get(&keys::inode(id))? {
                    let inode = InodeRecord::decode(id, &stored)?;
                    // A file may still add chunks to its own data.
                    if (inode.data, inode.generation) == data {
                        return Ok(Vec::new());
                    }
                    add(&inode.shares);
                }
                spans = spans.into_iter().flat_map(|span| uncovered(span, held.iter().copied())).collect();
                if spans.is_empty() {
                    break;
                }
            }
        }
        if !has_holder {
            return Ok(Vec::new());
        }
        let mut scan = Scan::new(keys::dropped_since(data, first_kept));
        while !spans.is_empty()
            && let Some(page) = scan.next_page_in(&tx)?
        {
            for (_, value) in &page {
                let kept = DroppedRecord::decode(value)?.spans;
                spans = spans.into_iter().flat_map(|span| uncovered(span, kept.iter().copied())).collect();
            }
        }
        Ok(spans)
    }
}
