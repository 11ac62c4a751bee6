//! Cancellation of the operations of programs that have ended.
//!
//! Not every operation may be dropped at any point. So it ends itself, with an error, at the waits where that is safe.

use crate::FsError;
use firefly_types::ErrorKind;
use futures::future::poll_immediate;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::futures::TaskLocalFuture;

/// Interval between checks of a waiting operation's program.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The program, or its request, for which an operation runs.
pub trait Requester: Send + Sync {
    /// Whether nobody will see the result.
    fn has_ended(&self) -> bool;
}

tokio::task_local! {
    static REQUESTER: Option<Arc<dyn Requester>>;
}

/// Runs `operation`. It may fail with [`ErrorKind::Cancelled`] once `requester` has ended.
pub fn on_behalf_of<F: Future>(
    requester: Arc<dyn Requester>,
    operation: F,
) -> TaskLocalFuture<Option<Arc<dyn Requester>>, F> {
    REQUESTER.scope(Some(requester), operation)
}

/// Runs a part of an operation that must not be cancelled.
pub(crate) fn to_completion<F: Future>(part: F) -> TaskLocalFuture<Option<Arc<dyn Requester>>, F> {
    REQUESTER.scope(None, part)
}

/// Fails if the running operation's requester has ended.
pub fn check() -> Result<(), FsError> {
    match REQUESTER.try_with(|requester| requester.as_ref().is_some_and(|it| it.has_ended())) {
        Ok(true) => Err(FsError::invalid(ErrorKind::Cancelled, "the calling program has ended")),
        _ => Ok(()),
    }
}

/// Awaits `wait`, which must be safe to drop, unless the requester ends first.
pub(crate) async fn cancellable<T>(wait: impl Future<Output = T>) -> Result<T, FsError> {
    let mut wait = pin!(wait);
    // Most waits need no timer.
    if let Some(result) = poll_immediate(&mut wait).await {
        return Ok(result);
    }
    if !REQUESTER.try_with(Option::is_some).unwrap_or(false) {
        return Ok(wait.await);
    }
    loop {
        match Box::pin(tokio::time::timeout(CHECK_INTERVAL, &mut wait)).await {
            Ok(result) => return Ok(result),
            Err(_) => check()?,
        }
    }
}
