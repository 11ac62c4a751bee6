//! The loop that runs a role only while its store is the leader.

use crate::files::follow;
use firefly_store::Store;
use firefly_types::ClusterSecret;
use std::path::Path;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Runs `serve` whenever the store is the leader, until `stop` fires. As a follower, it copies the auxiliary
/// `files`. `serve` must return when its token fires, which happens when leadership may be lost. Its error is
/// returned only if the store is still the leader; otherwise it just ends that term.
pub async fn serve_while_leader<E, F: Future<Output = Result<(), E>>>(
    store: Arc<Store>,
    stop: CancellationToken,
    files: Option<(&Path, &ClusterSecret)>,
    mut serve: impl FnMut(Arc<Store>, CancellationToken) -> F,
) -> Result<(), E> {
    let failure = store.failure();
    tokio::pin!(failure);
    loop {
        let following = async {
            match files {
                Some((dir, secret)) => follow(&store, dir, secret).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            // The supervisor restarts the process.
            error = &mut failure => {
                tracing::error!(%error, "the server is exiting because its store has stopped");
                return Ok(());
            }
            () = store.led() => {}
            never = following => never,
        }
        let term = stop.child_token();
        let (ends, deposed) = (term.clone(), store.deposed());
        let watch = tokio::spawn(async move {
            deposed.await;
            ends.cancel();
        });
        let ended = serve(store.clone(), term.clone()).await;
        watch.abort();
        let is_over = term.is_cancelled() || !store.leads();
        term.cancel();
        match ended {
            Err(error) if !is_over => return Err(error),
            _ if stop.is_cancelled() => return Ok(()),
            _ => tracing::info!("this member is no longer the leader"),
        }
    }
}
