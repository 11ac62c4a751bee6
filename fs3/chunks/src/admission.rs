//! Admission of reads: each needs a place in its disk's window, and then one in the client's.
//!
//! The client's window protects its link and its memory. A disk's window protects a slow disk among fast ones, and
//! keeps that disk's reads from filling the client's window.

use crate::FsError;
use crate::chunkio::ChunkIo;
use crate::latency::DiskLoad;
use crate::window::{Permit, Window};
use firefly_types::lock;
use std::sync::Arc;
use std::time::Instant;

/// A read's right to be sent.
pub(crate) struct Admission {
    disk: Arc<Window>,
    permits: [Permit; 2],
    _load: DiskLoad,
}

impl ChunkIo {
    /// Waits until `bytes` may be read from the disk `node`. `None`: another read from that disk has failed or was
    /// overtaken meanwhile, so the caller should choose a replica again.
    pub(crate) async fn admit_read(&self, node: u32, bytes: u32) -> Option<Admission> {
        let (disk, load) = lock(&self.latencies).begin(node);
        let permits = [disk.acquire(bytes.into()).await?, self.reads.acquire(bytes.into()).await?];
        Some(Admission { disk, permits, _load: load })
    }
}

impl Admission {
    /// Runs the read, and adapts the windows to its result.
    pub(crate) async fn run<T>(self, read: impl Future<Output = Result<T, FsError>>) -> Result<T, FsError> {
        let sent = Instant::now();
        let result = read.await;
        match &result {
            Ok(_) => {
                let latency = sent.elapsed();
                self.permits.into_iter().for_each(|permit| permit.answered(latency));
            }
            // One silent server says nothing about the client's link.
            Err(FsError::Call { .. }) => self.disk.back_off(),
            Err(_) => {}
        }
        result
    }
}
