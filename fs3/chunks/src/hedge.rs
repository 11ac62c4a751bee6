//! Reads that turn to another source when the first is late.

use crate::chunkio::ChunkIo;
use crate::latency::{Kind, MIN_HEDGE_DELAY};
use firefly_types::lock;
use futures::future::BoxFuture;
use std::pin::pin;
use std::time::{Duration, Instant};

/// The longest time for which a slow read does not reconsider its hedge.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
        let began = Instant::now();
        let alternative = async {
            self.wait_until_late(node, kind, began).await;
            let hedge = hedge()?;
            while !self.may_hedge(node, began) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            hedge.await
        };
        tokio::select! {
            biased;
            result = pin!(read) => {
                lock(&self.latencies).answered(node, kind, began, Instant::now());
                result
            }
            Some(result) = alternative => {
                let window = lock(&self.latencies).overtaken(node, began, Instant::now());
                window.back_off();
                result
            }
        }
    }

    /// Awaits a read that has no alternative, and so needs no timer.
    pub(crate) async fn unhedged<T>(&self, node: u32, kind: Kind, read: impl Future<Output = T>) -> T {
        let (began, result) = (Instant::now(), read.await);
        lock(&self.latencies).answered(node, kind, began, Instant::now());
        result
    }

    fn may_hedge(&self, node: u32, began: Instant) -> bool {
        let mut latencies = lock(&self.latencies);
        latencies.is_silent(node, began, Instant::now()) || latencies.may_hedge()
    }

    /// The delay is computed again after each wait, because a burst of reads makes all of them slower together.
    async fn wait_until_late(&self, node: u32, kind: Kind, began: Instant) {
        let (mut waited, mut delay) = (Duration::ZERO, MIN_HEDGE_DELAY);
        while waited < delay {
            let wait = (delay - waited).min(POLL_INTERVAL);
            tokio::time::sleep(wait).await;
            waited += wait;
            delay = lock(&self.latencies).hedge_delay(node, kind, began);
        }
    }
}
