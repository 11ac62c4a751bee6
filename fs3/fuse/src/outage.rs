//! Requests during an outage.
//!
//! A change that has been sent cannot be cancelled. So requests wait here before they start, where a killed or interrupted
//! program leaves no memory behind, and no change that takes effect later.

use crate::attr::errno;
use crate::handles::Opened;
use crate::kernel::{Errno, ReplyEmpty, Request};
use fs3_client::{Fs3, FsError};
use futures::future::BoxFuture;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Interval between checks of a waiting request's program.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The limit on started writes that wait. Each holds up to 1 MiB, also after its program was killed.
pub(crate) const MAX_WAITING_WRITES: usize = 256;

/// Runs `work`, which must be safe to drop and to repeat. `None`: the program was killed or interrupted.
pub(crate) async fn unless_cancelled<T>(
    request: &Request,
    mut work: Pin<&mut impl Future<Output = T>>,
) -> Option<T> {
    loop {
        match tokio::time::timeout(CHECK_INTERVAL, &mut work).await {
            Ok(result) => return Some(result),
            Err(_) if request.cancel_on_signal() => return None,
            Err(_) => {}
        }
    }
}

/// Starts `operation` once the metadata server responds and, with a `limit`, one of its permits is free.
pub(crate) async fn when_connected(
    fs: Arc<Fs3>,
    request: Request,
    limit: Option<Arc<Semaphore>>,
    operation: BoxFuture<'static, ()>,
) {
    let admission = async {
        let permit = match &limit {
            Some(limit) => limit.acquire().await.ok(),
            None => None,
        };
        (fs.wait_connected().await, permit)
    };
    match unless_cancelled(&request, pin!(admission)).await {
        Some((Err(error @ FsError::NoServer { .. }), _)) => {
            ReplyEmpty::to(&request).error(errno(&error));
        }
        Some((_, _permit)) if request.is_pending() => operation.await,
        _ => {}
    }
}

/// Call it when an overwrite arrives, and await it after the wait: see [`fs3_client::File::check_not_fenced`].
pub(crate) fn not_fenced(file: Arc<Opened>) -> impl Future<Output = Result<(), Errno>> {
    let start = file.write_start();
    async move {
        file.check_not_fenced(start).await.map_err(|error| {
            tracing::warn!(inode = file.inode_id(), %error, "write failed");
            errno(&error)
        })
    }
}
