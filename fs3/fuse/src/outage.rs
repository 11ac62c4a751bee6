//! Requests during an outage.
//!
//! A change that has been sent cannot be cancelled. So requests wait here before they start, where a killed or interrupted
//! program leaves no memory behind, and no change that takes effect later. The client does the same for requests
//! that need a stalled chain ([`fs3_client::cancel`]).

use crate::attr::errno;
use crate::handles::Opened;
use crate::kernel::{Errno, ReplyEmpty, Request};
use fs3_client::{Fs3, FsError, cancel};
use futures::future::BoxFuture;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks of a waiting request's program.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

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

/// Starts `operation` once the metadata server responds.
pub(crate) async fn when_connected(fs: Arc<Fs3>, request: Request, operation: BoxFuture<'static, ()>) {
    match unless_cancelled(&request, pin!(fs.wait_connected())).await {
        Some(Err(error @ FsError::NoServer { .. })) => ReplyEmpty::to(&request).error(errno(&error)),
        Some(_) if request.is_pending() => operation.await,
        _ => {}
    }
}

/// Lets the client end `operation` early once its program has been killed.
pub(crate) fn cancellable<F: Future<Output = ()>>(
    request: &Request,
    operation: F,
) -> impl Future<Output = ()> + use<F> {
    cancel::on_behalf_of(Arc::new(request.clone()), operation)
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
