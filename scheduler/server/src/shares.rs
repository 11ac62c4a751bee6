//! Each user's share of the actor's queues.
//!
//! A thousand ranks that all run `squeue` would otherwise put a thousand requests before everybody else's. Requests
//! beyond a user's share wait outside the queues, and none is refused.

use firefly_types::lock;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::futures::TaskLocalFuture;

/// One batch of the actor, so that one user's submissions still share their commits.
pub(crate) const MAX_QUEUED_PER_USER: usize = 32;

/// `None` for servers and agents, which have no limit.
pub(crate) type Share = Option<Arc<Semaphore>>;

tokio::task_local! {
    static SHARE: Share;
}

/// The shares of the users with requests in flight.
#[derive(Clone, Default)]
pub(crate) struct Shares(Arc<Mutex<HashMap<String, Weak<Semaphore>>>>);

impl Shares {
    /// Charges the queued work of `request` to `user`. An empty name is that of a server.
    pub(crate) fn charge<F: Future>(&self, user: &str, request: F) -> TaskLocalFuture<Share, F> {
        SHARE.scope((!user.is_empty()).then(|| self.of(user)), request)
    }

    fn of(&self, user: &str) -> Arc<Semaphore> {
        let mut shares = lock(&self.0);
        shares.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            shares.retain(|_, share| share.strong_count() > 0);
            let share = Arc::new(Semaphore::new(MAX_QUEUED_PER_USER));
            shares.insert(user.to_owned(), Arc::downgrade(&share));
            share
        })
    }
}

/// Waits until the current request may join a queue. Hold the result until the actor has replied.
pub(crate) async fn wait_for_turn() -> Option<OwnedSemaphorePermit> {
    SHARE.try_with(Share::clone).ok()??.acquire_owned().await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn only_the_user_who_has_used_up_a_share_waits() {
        let shares = Shares::default();
        let turn = |user| shares.charge(user, wait_for_turn()).now_or_never();
        let mut held: Vec<_> = (0..MAX_QUEUED_PER_USER).map(|_| turn("ann").unwrap().unwrap()).collect();
        assert!(turn("ann").is_none());
        assert!(turn("bob").is_some() && turn("").is_some() && wait_for_turn().now_or_never().is_some());
        held.pop();
        assert!(turn("ann").is_some());
    }
}
