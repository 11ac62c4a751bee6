//! `SEEK_DATA`, `SEEK_HOLE` and the disk usage of sparse files.
//!
//! The client queries the storage servers a few stripes at a time and then widens the window, so
//! that a nearby result is found quickly. A hole is a chunk or block that was never written or was
//! punched. Zeros that a program wrote count as data.

use crate::cancel::{self, cancellable};
use crate::chunkio::{ChunkIo, decode};
use crate::data::route::chains_of;
use crate::data::state::{State, layout_of};
use crate::inode::OpenInode;
use crate::parallel::all;
use crate::routing::Routing;
use crate::{FsError, Inode, hole_map};
use firefly_proto::meta::Share;
use firefly_proto::methods::storage as method;
use firefly_proto::storage::{QueryLastChunkReply, QueryLastChunkRequest};
use firefly_types::{ErrorKind, TargetId};
use fs3_chunks::extent_map::ChainChunks;
use fs3_core::coding::{CODED, is_coded};
use futures::future::BoxFuture;
use prost::Message;
use std::collections::BTreeSet;
use std::ops::Range;

/// Chunks per chain in the first query.
const INITIAL_STRIPES: u32 = 16;
/// Limit on chunks per chain in later queries, except within a hole. Servers before 0.6.0 refuse more.
pub(super) const MAX_STRIPES: u32 = 4096;

/// The first offset in `at..end` that is data if `content`, or a hole otherwise. `extents` are the
/// sorted data extents.
fn find(mut at: u64, end: u64, content: bool, extents: &[Range<u64>]) -> Option<u64> {
    for extent in extents {
        if content && extent.end > at {
            at = at.max(extent.start);
            return (at < end).then_some(at);
        }
        if extent.contains(&at) {
            at = extent.end;
        }
    }
    (!content && at < end).then_some(at)
}

impl State {
    /// Narrows a window from `at` until it has at most [`MAX_STRIPES`], or lies in a hole of the hole map. Elsewhere each of
    /// its chunks is checked for lost data.
    fn narrow_to_hole(&self, at: u64, mut stripes: u32) -> u32 {
        let stripe_bytes = u64::from(self.layout.chunk_bytes()) * self.layout.chains().len() as u64;
        let end = |stripes: u32| at.saturating_add(stripe_bytes.saturating_mul(stripes.into()));
        while stripes > MAX_STRIPES && self.required(at..end(stripes)) > at {
            stripes = MAX_STRIPES.max(stripes / 2);
        }
        stripes
    }
}

impl OpenInode {
    /// The data extents from chunk `first` to the returned end offset, which is at most `stripes`
    /// stripes away.
    pub(crate) async fn data_extents(
        &self,
        first: u32,
        stripes: u32,
    ) -> Result<(u64, Vec<Range<u64>>), FsError> {
        let (layout, shared, own, length, last) = {
            let state = self.state();
            let (shared, last) = (state.shares.find(first), state.shares.end_of_part(first));
            (state.layout.clone(), shared, state.data(), state.length(), last)
        };
        let data = shared.map_or(own, |(data, generation)| (data.get(), generation.get()));
        let (chunk_bytes, stride) = (layout.chunk_bytes(), layout.chains().len() as u32);
        // Later chunks belong to another data id.
        let length = length.min((u64::from(last) + 1) * u64::from(chunk_bytes));
        if shared.is_some_and(is_coded) {
            // Only files without holes are erasure-coded.
            let whole = u64::from(first) * u64::from(chunk_bytes)..length;
            return Ok((length, vec![whole]));
        }
        let chunks = u32::try_from(layout.chunk_count(length)).unwrap_or(u32::MAX);
        let mut requests: Vec<BoxFuture<'_, _>> = Vec::new();
        for from in (first..chunks).take(stride as usize) {
            let count = (chunks - from).div_ceil(stride).min(stripes);
            let part = ChainChunks { chain: layout.chain_of(from), data, from, stride, count, chunk_bytes };
            requests.push(Box::pin(async move { (part, self.shared.io.map(part).await) }));
        }
        let bytes = u64::from(chunk_bytes);
        let mut end = length;
        let mut found = Vec::new();
        cancel::check()?;
        for (part, reply) in cancellable(all(requests)).await? {
            let (count, extents) = reply?;
            if count < part.count || count == stripes {
                end = end.min((u64::from(part.from) + u64::from(count) * u64::from(stride)) * bytes);
            }
            for extent in extents {
                // Consecutive chunks of a chain are one stripe apart in the file.
                for nth in extent.start / bytes..extent.end.div_ceil(bytes) {
                    let chunk_start = (u64::from(part.from) + nth * u64::from(stride)) * bytes;
                    let within = extent.start.max(nth * bytes) - nth * bytes;
                    let to = extent.end.min((nth + 1) * bytes) - nth * bytes;
                    found.push(chunk_start + within..(chunk_start + to).min(length));
                }
            }
        }
        found.sort_unstable_by_key(|extent| extent.start);
        let covered = u32::try_from(end.div_ceil(bytes)).unwrap_or(u32::MAX);
        let lost = cancellable(self.lost_ranges(first..covered, &found)).await??;
        found.extend(lost);
        found.sort_unstable_by_key(|extent| extent.start);
        Ok((end, found))
    }

    /// As [`File::seek`](crate::File::seek).
    pub(crate) async fn seek(&self, offset: u64, content: bool) -> Result<Option<u64>, FsError> {
        // As for a read, make other clients flush and block truncation. This client's buffer is
        // flushed below, because the servers report only what they store.
        let (_gate, _) = self.enter(false).await?;
        if !self.state().is_on_chains() {
            // Inline data have no holes.
            let length = self.state().length();
            return Ok((offset < length).then_some(if content { offset } else { length }));
        }
        cancellable(self.flush_data()).await?;
        let (mut at, mut stripes) = (offset, INITIAL_STRIPES);
        let mut max_stripes = u32::MAX;
        loop {
            let length = self.state().length();
            if at >= length {
                return Ok((!content && offset < length).then_some(length));
            }
            let (first, _) = self.state().layout.locate(at)?;
            stripes = self.state().narrow_to_hole(at, stripes.min(max_stripes));
            let (end, extents) = match self.data_extents(first, stripes).await {
                Err(error) if error.kind() == ErrorKind::InvalidArgument && stripes > MAX_STRIPES => {
                    max_stripes = MAX_STRIPES;
                    continue;
                }
                window => window?,
            };
            if let Some(found) = find(at, end, content, &extents) {
                return Ok(Some(found));
            }
            (at, stripes) = (end, stripes.saturating_mul(4));
        }
    }
}

/// Adds the disk usage to the attributes of a sparse file. It is the sum of the chunk lengths,
/// which the servers know without disk I/O.
pub(crate) async fn with_disk_usage(io: &ChunkIo, mut inode: Inode) -> Inode {
    if inode.has_holes {
        match stored_bytes(io, &inode).await {
            // Lost data count too: `tar --sparse` does not read a file that takes no space.
            Ok(bytes) => inode.stored_bytes = Some(bytes.max(hole_map(&inode).required_bytes(inode.length))),
            Err(error) => {
                tracing::debug!(%error, "cannot query the disk usage of a sparse file; reporting its full size")
            }
        }
    }
    inode
}

/// Shared data count in full, up to the file's size.
async fn stored_bytes(io: &ChunkIo, inode: &Inode) -> Result<u64, FsError> {
    let layout = layout_of(inode)?;
    let chunks = usize::try_from(layout.chunk_count(inode.length)).unwrap_or(usize::MAX);
    let mut tickets = io.tickets.holder();
    tickets.add(&inode.tickets);
    let what = format!("querying the disk usage of inode {}", inode.inode_id);
    let is_coded = |share: &&Share| share.generation == CODED.get();
    let chunks_of = |share: &Share| u64::from(share.last - share.first) + 1;
    let coded = inode.shares.iter().filter(is_coded).map(chunks_of).sum::<u64>();
    let shared = inode.shares.iter().filter(|share| !is_coded(share));
    let shared = shared.map(|share| (share.data_id, share.generation));
    let data: BTreeSet<(u64, u32)> = shared.chain([(inode.data_id, inode.generation)]).collect();
    let chains = layout.chains().iter().copied().take(chunks);
    let mut requests: Vec<BoxFuture<'_, Result<u64, FsError>>> = Vec::new();
    for (chain, data) in chains.flat_map(|chain| data.iter().map(move |data| (chain, *data))) {
        let what = &what;
        requests.push(Box::pin(async move {
            let request = |chain_version, target: TargetId| {
                let request = QueryLastChunkRequest {
                    context: Some(io.context_for(data.0, (0, 0))),
                    chain_id: chain.get(),
                    chain_version,
                    target_id: target.get(),
                    data_id: data.0,
                    generation: data.1,
                };
                request.encode_to_vec()
            };
            let head = io.ask_tail(what, chain, method::QUERY_LAST_CHUNK, request).await?;
            Ok(decode::<QueryLastChunkReply>(what, &head)?.bytes)
        }));
    }
    // A lookup must not wait for storage: the kernel keeps the directory locked meanwhile.
    let is_down = |routing: &Routing| chains_of(&layout, 0..inode.length).any(|chain| routing.is_down(chain));
    let stored: u64 = tokio::select! {
        biased;
        () = io.routing().wait_until(is_down) => {
            return Err(FsError::NoServer { what: what.clone(), missing: "a chain is down".into() });
        }
        replies = all(requests) => replies.into_iter().sum::<Result<_, _>>()?,
    };
    let stored = stored.saturating_add(coded.saturating_mul(layout.chunk_bytes().into()));
    Ok(if inode.shares.is_empty() { stored } else { stored.min(inode.length) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_and_holes_are_found_from_any_offset() {
        let extents = [10..20, 20..30, 50..60];
        for (at, content, hole) in [
            (0, Some(10), Some(0)),
            (10, Some(10), Some(30)),
            (15, Some(15), Some(30)),
            (30, Some(50), Some(30)),
            (59, Some(59), Some(60)),
            (60, None, Some(60)),
        ] {
            assert_eq!(find(at, 100, true, &extents), content, "content from {at}");
            assert_eq!(find(at, 100, false, &extents), hole, "a hole from {at}");
        }
        assert_eq!(find(50, 60, false, &extents), None, "offsets past the end are not reported");
        assert_eq!((find(5, 9, true, &extents), find(5, 9, false, &[])), (None, Some(5)));
    }
}
