//! Reads that turn to another source when the first is late.

use crate::chunkio::ChunkIo;
use crate::latency::Kind;
use firefly_types::lock;
use futures::future::BoxFuture;
use std::pin::pin;
use std::time::Instant;

/// Counts a read as in flight until it is dropped.
struct InFlight<'a>(&'a ChunkIo, u32);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        lock(&self.0.latencies).end(self.1);
    }
}

impl ChunkIo {
    /// Awaits `read` from the disk `node`. If that is late, `hedge` may start an alternative. The alternative's result is
    /// used if it comes first and is not `None`.
    pub(crate) async fn hedged<'a, T>(
        &self,
        node: u32,
        kind: Kind,
        read: impl Future<Output = T>,
        hedge: impl FnOnce() -> Option<BoxFuture<'a, Option<T>>>,
    ) -> T {
        let (began, delay) = (Instant::now(), lock(&self.latencies).begin(node, kind));
        let _in_flight = InFlight(self, node);
        let alternative = async {
            tokio::time::sleep(delay).await;
            let hedge = hedge().filter(|_| lock(&self.latencies).may_hedge())?;
            hedge.await
        };
        tokio::select! {
            biased;
            result = pin!(read) => {
                lock(&self.latencies).answered(node, kind, began, Instant::now());
                result
            }
            Some(result) = alternative => {
                lock(&self.latencies).overtaken(node, began, Instant::now());
                result
            }
        }
    }
}
