//! Writes of whole pages to a file that other nodes write too.
//!
//! The kernel writes a shared mapping back in pages, whose untouched bytes may be outdated. So only the bytes that differ
//! from the page's original are applied to the stored data. That is a read and a write, during which a hold keeps the
//! other writers away. Sending each changed range instead would take thousands of requests for one page of numbers.

use crate::FsError;
use crate::cancel::cancellable;
use crate::data::overwrite::WriteStart;
use crate::data::route::Route;
use crate::file::File;
use crate::inode::Access;
use crate::parallel::all;
use crate::write_buffer::Source;
use firefly_proto::meta::GetAttrRequest;
use firefly_types::ErrorKind;
use futures::FutureExt;
use std::sync::Arc;

/// Other writers wait during a hold, so it covers at most this many pages.
const MAX_PAGES_PER_HOLD: usize = 1024;

/// What a page held before a program changed it.
#[derive(Clone, Debug)]
pub enum Original {
    /// These bytes.
    Known(Arc<[u8]>),
    /// The stored bytes, because this client has been the only writer since this moment.
    Stored(WriteStart),
}

/// A page that a program has changed.
#[derive(Debug)]
pub struct ChangedPage {
    pub offset: u64,
    pub original: Original,
    pub data: Arc<[u8]>,
}

impl ChangedPage {
    fn end(&self) -> u64 {
        self.offset + self.data.len() as u64
    }

    /// Applies the changes to `stored`. False: another writer has given one of these bytes another value.
    fn apply(&self, stored: &mut [u8]) -> bool {
        let Original::Known(original) = &self.original else {
            stored.copy_from_slice(&self.data[..stored.len()]);
            return true;
        };
        let mut is_disjoint = true;
        if original.starts_with(stored) {
            stored.copy_from_slice(&self.data[..stored.len()]);
            return true;
        }
        for ((stored, new), old) in stored.iter_mut().zip(&*self.data).zip(&**original) {
            if new != old {
                is_disjoint &= stored == old || stored == new;
                *stored = *new;
            }
        }
        is_disjoint
    }
}

fn span(pages: &[ChangedPage]) -> (u64, u64) {
    (pages[0].offset, pages[pages.len() - 1].end())
}

impl File {
    /// Brings the attributes up to date. Returns whether they are leased, so that no other client writes to the file.
    pub async fn revalidate(&self) -> Result<bool, FsError> {
        Ok(self.inode.enter(false).await?.1 == Access::Cached)
    }

    /// The result of [`File::revalidate`] if it needs no request. Otherwise false.
    pub fn is_leased(&self) -> bool {
        let leases = &self.inode.shared.leases;
        leases.is_active() && self.inode.state().lease.is_cached()
    }

    /// Makes the other writers drop their mapped pages. Call it after a sync: in an outdated page, a program's write
    /// of the outdated value would be no change, and so would be lost.
    pub async fn announce_sync(&self) {
        if self.writable() && self.inode.state().has_other_writers {
            let request = GetAttrRequest { inode_id: self.inode.id, has_synced: true, ..Default::default() };
            // The sync has succeeded, and the other writers also find the change by themselves.
            let _ = cancellable(self.inode.fetch_attr(request)).await;
        }
    }

    /// Stores the changes of these pages, which are sorted. It never extends the file. Each handle reports a failure.
    pub async fn merge(&self, pages: &[ChangedPage]) {
        for pages in pages.chunks(MAX_PAGES_PER_HOLD) {
            let runs: Vec<_> = pages.chunk_by(|page, next| page.end() == next.offset).collect();
            if let Err(error) = Box::pin(self.merge_runs(&runs)).await {
                self.inode.record(error);
            }
        }
    }

    async fn merge_runs(&self, runs: &[&[ChangedPage]]) -> Result<(), FsError> {
        loop {
            for (start, end) in runs.iter().map(|run| span(run)) {
                self.inode.wait_for_chains(start..end, Route::Direct).await?;
            }
            drop(self.inode.enter(true).await?);
            let _alone = self.inode.gate.write().await;
            for (start, end) in runs.iter().map(|run| span(run)) {
                self.inode.prepare(start, end).await?;
            }
            if self.inode.held(self.merge_held(runs)).await? {
                return Ok(());
            }
        }
    }

    /// False: nothing was written, and the caller must prepare the file again.
    async fn merge_held(&self, runs: &[&[ChangedPage]]) -> Result<bool, FsError> {
        let (inode, began) = (&self.inode, self.write_start());
        let spans = runs.iter().map(|run| span(run));
        if !spans.clone().all(|(start, end)| inode.state().is_own(start, end)) {
            return Ok(false);
        }
        let reads = spans.map(|(start, end)| self.read_held(start, (end - start) as usize));
        let mut contents = futures::future::try_join_all(reads.collect::<Vec<_>>()).await?;
        // The hold has ended with the client's session, so other nodes may have written since the read.
        if inode.has_expired_since(began) {
            return Ok(false);
        }
        let (mut result, mut writes) = (Ok(true), Vec::new());
        for (run, content) in runs.iter().zip(&mut contents) {
            let (start, length) = (run[0].offset, content.len());
            let position = |offset: u64| ((offset - start) as usize).min(length);
            for page in *run {
                if matches!(page.original, Original::Stored(since) if inode.is_fenced_since(since)) {
                    result = Err(inode.lost_writes_error());
                } else if !page.apply(&mut content[position(page.offset)..position(page.end())]) {
                    result = Err(conflict(inode.id, page.offset));
                }
            }
            if length > 0 {
                let content = &*content;
                writes.push(
                    async move { inode.write_through(start, &Source::Borrowed(content)).await }.boxed(),
                );
            }
        }
        all(writes).await.into_iter().collect::<Result<(), _>>().and(result)
    }
}

fn conflict(inode: u64, offset: u64) -> FsError {
    let message = format!(
        "cannot merge the mapped page at offset {offset} of inode {inode}: another node has changed the same bytes at \
         the same time; let each node write its own bytes, or lock the file"
    );
    FsError::invalid(ErrorKind::Internal, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(original: &[u8], data: &[u8], stored: &[u8]) -> (Vec<u8>, bool) {
        let page = ChangedPage { offset: 0, original: Original::Known(original.into()), data: data.into() };
        let mut stored = stored.to_vec();
        let is_disjoint = page.apply(&mut stored);
        (stored, is_disjoint)
    }

    #[test]
    fn only_changed_bytes_are_applied_and_an_overlap_is_reported() {
        assert_eq!(merged(b"....", b"a.a.", b".b.b"), (b"abab".into(), true));
        assert_eq!(merged(b"....", b"aa..", b"a..b"), (b"aa.b".into(), true));
        assert_eq!(merged(b"....", b"aa..", b".bb."), (b"aab.".into(), false));
        assert_eq!(merged(b"....", b"aaaa", b".."), (b"aa".into(), true));
    }
}
