//! The loop that runs a role only while its store is the leader.

use crate::files::follow;
use firefly_store::Store;
use firefly_types::ClusterSecret;
use std::path::Path;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pause before a role that has ended by itself starts again.
const RESTART_DELAY: Duration = Duration::from_millis(200);
/// Consecutive failures of a role after which another member gets its chance, and the pause that follows.
const MAX_FAILURES: u32 = 5;
const HANDOVER_DELAY: Duration = Duration::from_secs(2);

/// Runs `serve` whenever the store is the leader, until `stop` fires. As a follower, it copies the auxiliary
/// `files`. `serve` must return when its token fires, which happens when leadership may be lost.
///
/// An error only ends one attempt. The store refuses commits during a leadership transfer, and replies before it
/// announces that it has been deposed, so an error cannot be told from the loss of leadership.
pub async fn serve_while_leader<F: Future<Output = Result<(), String>>>(
    store: &Store,
    stop: &CancellationToken,
    files: Option<(&Path, &ClusterSecret)>,
    mut serve: impl FnMut(CancellationToken) -> F,
) {
    let mut failures = 0;
    loop {
        let following = async {
            match files {
                Some((dir, secret)) => follow(store, dir, secret).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = store.led() => {}
            never = following => never,
        }
        let term = stop.child_token();
        let (ends, deposed) = (term.clone(), store.deposed());
        let watch = tokio::spawn(async move {
            deposed.await;
            ends.cancel();
        });
        let ended = serve(term.clone()).await;
        watch.abort();
        let is_over = term.is_cancelled() || !store.leads();
        term.cancel();
        if is_over {
            failures = 0;
            if !stop.is_cancelled() {
                tracing::info!("this member is no longer the leader");
            }
            continue;
        }
        let error = ended.err().unwrap_or_default();
        tracing::warn!(error, "the role has stopped while this member is the leader; restarting it");
        failures = (failures + 1) % MAX_FAILURES;
        if failures == 0 {
            // If the store has failed, the caller reopens it.
            let _ = store.hand_over().await;
        }
        let delay = if failures == 0 { HANDOVER_DELAY } else { RESTART_DELAY };
        stop.run_until_cancelled(tokio::time::sleep(delay)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_store::{StoreError, StoreOptions};

    #[tokio::test]
    async fn a_refused_commit_restarts_the_role_although_the_member_still_leads() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), StoreOptions::default()).unwrap();
        let (stop, mut starts) = (CancellationToken::new(), 0);
        let serve = |_| {
            starts += 1;
            if starts == 2 {
                stop.cancel();
            }
            std::future::ready(Err(StoreError::NotLeading.to_string()))
        };
        serve_while_leader(&store, &stop, None, serve).await;
        assert_eq!(starts, 2);
    }
}
