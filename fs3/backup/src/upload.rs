//! The copy of one file from a snapshot into the repository.

use crate::content::{Client, Content};
use crate::node;
use crate::packer::Packer;
use crate::repository::{CHUNK_BYTES, Operation};
use crate::throttle::Throttle;
use anyhow::Result;
use fs3_client::Inode;
use rustic_core::DataId;
use rustic_core::repofile::Node;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tokio::sync::{Mutex, OnceCell, OwnedSemaphorePermit, Semaphore};

const MAX_CHUNKS_IN_FLIGHT: usize = 16;
/// restic lists a chunk for each 4 MiB of a hole. A file with larger holes is split into its extents.
const MAX_LISTED_HOLE_BYTES: u64 = 16 << 30;

pub(crate) struct Uploader {
    operation: Operation,
    client: Client,
    packer: Arc<Packer>,
    throttle: Throttle,
    /// One permit for each byte that is between fs3 and its pack.
    buffers: Arc<Semaphore>,
    /// Large files request their chunks in turn. A pack then has few files, and is freed with them.
    turn: Mutex<()>,
    zeros: OnceCell<Vec<DataId>>,
    pub(crate) files_read: AtomicU64,
    pub(crate) bytes_read: AtomicU64,
}

/// The smallest ranges of whole chunks that have all data.
fn extents(size: u64, holes: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut extents: Vec<Range<u64>> = Vec::new();
    for data in node::data_ranges(0..size, holes) {
        let (start, end) =
            (data.start - data.start % CHUNK_BYTES, size.min(data.end.next_multiple_of(CHUNK_BYTES)));
        match extents.last_mut().filter(|last| last.end >= start) {
            Some(last) => last.end = end,
            None => extents.push(start..end),
        }
    }
    extents
}

impl Uploader {
    pub(crate) fn new(operation: &Operation, client: &Client, packer: Arc<Packer>) -> Arc<Self> {
        Arc::new(Self {
            operation: operation.clone(),
            client: client.clone(),
            packer,
            throttle: Throttle::new(operation.repository.bytes_per_second),
            buffers: Arc::new(Semaphore::new(MAX_CHUNKS_IN_FLIGHT * CHUNK_BYTES as usize)),
            turn: Mutex::default(),
            zeros: OnceCell::new(),
            files_read: AtomicU64::new(0),
            bytes_read: AtomicU64::new(0),
        })
    }

    /// Adds the extended attributes and the content to the node of anything but a directory.
    pub(crate) async fn store(self: &Arc<Self>, mut node: Node, inode: &Inode) -> Result<Node> {
        let size = node.meta.size;
        let open =
            async { if size == 0 { Ok(None) } else { Content::open(&self.client, inode).await.map(Some) } };
        let (xattrs, content) = tokio::try_join!(self.client.xattrs(inode.inode_id), open)?;
        node::add_xattrs(&mut node, xattrs);
        let Some(content) = content.map(Arc::new) else {
            return Ok(Node { content: node.is_file().then(Vec::new), ..node });
        };
        self.files_read.fetch_add(1, Ordering::Relaxed);
        node::add_holes(&mut node, &content.holes);
        if size - node::data_bytes(0..size, &content.holes) <= MAX_LISTED_HOLE_BYTES {
            return Ok(Node { content: Some(self.chunks(&content, 0..size).await?), ..node });
        }
        let mut stored = Vec::new();
        for range in extents(size, &content.holes) {
            stored.push(node::extent(&node, &range, self.chunks(&content, range.clone()).await?));
        }
        Ok(Node { subtree: Some(self.packer.add_tree(stored).await?), ..node })
    }

    async fn chunks(self: &Arc<Self>, content: &Arc<Content>, all: Range<u64>) -> Result<Vec<DataId>> {
        let reserve =
            |range: &Range<u64>| self.buffers.clone().acquire_many_owned((range.end - range.start) as u32);
        if all.end - all.start <= CHUNK_BYTES {
            let permit = reserve(&all).await?;
            return self.clone().chunk(content.clone(), all, permit).await;
        }
        let (mut ids, mut tasks, turn) = (Vec::new(), VecDeque::new(), self.turn.lock().await);
        for start in all.clone().step_by(CHUNK_BYTES as usize) {
            let range = start..all.end.min(start + CHUNK_BYTES);
            let permit = reserve(&range).await?;
            tasks.push_back(tokio::spawn(self.clone().chunk(content.clone(), range, permit)));
            if tasks.len() > MAX_CHUNKS_IN_FLIGHT
                && let Some(task) = tasks.pop_front()
            {
                ids.extend(task.await??);
            }
        }
        drop(turn);
        for task in tasks {
            ids.extend(task.await??);
        }
        Ok(ids)
    }

    async fn chunk(
        self: Arc<Self>,
        content: Arc<Content>,
        range: Range<u64>,
        _buffer: OwnedSemaphorePermit,
    ) -> Result<Vec<DataId>> {
        let bytes = node::data_bytes(range.clone(), &content.holes);
        if bytes == 0 && range.end - range.start == CHUNK_BYTES {
            return self
                .zeros
                .get_or_try_init(|| self.packer.add_chunk(vec![0; CHUNK_BYTES as usize]))
                .await
                .cloned();
        }
        let delay = self.throttle.delay(bytes, Instant::now());
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.operation.health.check()?;
        self.bytes_read.fetch_add(bytes, Ordering::Relaxed);
        self.packer.add_chunk(content.read(range).await?).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_are_whole_chunks_around_the_data() {
        let (chunk, size) = (CHUNK_BYTES, (1 << 50) + 5);
        let holes = [0..chunk - 1, chunk + 1..2 * chunk + 7, 2 * chunk + 9..size - 1];
        assert_eq!(extents(size, &holes), [0..3 * chunk, size - 5..size]);
        assert_eq!(extents(size, std::slice::from_ref(&(0..size))), []);
    }
}
