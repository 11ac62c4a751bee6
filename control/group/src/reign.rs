//! A server that answers only while its store leads.

use crate::files::follow;
use firefly_store::Store;
use firefly_types::ClusterSecret;
use std::path::Path;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Runs `serve` each time the store leads, until `stop` fires; in between the `files` that go with the store are copied.
/// `serve` is to end when its token fires, which happens when another member may lead. Its error counts only if the store still leads then: else it is the end of the reign.
pub async fn reign<E, F: Future<Output = Result<(), E>>>(
    store: Arc<Store>,
    stop: CancellationToken,
    files: Option<(&Path, &ClusterSecret)>,
    mut serve: impl FnMut(Arc<Store>, CancellationToken) -> F,
) -> Result<(), E> {
    let failure = store.failure();
    tokio::pin!(failure);
    loop {
        let stands_by = async {
            match files {
                Some((folder, secret)) => follow(&store, folder, secret).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            // Whoever watches the process starts it again.
            error = &mut failure => {
                tracing::error!(%error, "the server is exiting because its store has stopped");
                return Ok(());
            }
            () = store.led() => {}
            never = stands_by => never,
        }
        let reign = stop.child_token();
        let (ends, deposed) = (reign.clone(), store.deposed());
        let watch = tokio::spawn(async move {
            deposed.await;
            ends.cancel();
        });
        let ended = serve(store.clone(), reign.clone()).await;
        watch.abort();
        let is_over = reign.is_cancelled() || !store.leads();
        reign.cancel();
        match ended {
            Err(error) if !is_over => return Err(error),
            _ if stop.is_cancelled() => return Ok(()),
            _ => tracing::info!("this member is no longer the leader"),
        }
    }
}
