//! Several requests of one operation at once, bounded.

use futures::StreamExt;
use futures::future::BoxFuture;

/// Requests of one operation in flight at once.
const PARALLEL: usize = 16;

/// Runs all of `work`, some at once; results in order of completion.
///
/// Boxed futures and not a generic stream of closures: the compiler cannot prove `Send` for
/// closures over references inside spawned futures.
pub async fn all<T: Send>(work: Vec<BoxFuture<'_, T>>) -> Vec<T> {
    let mut results = Vec::with_capacity(work.len());
    each(work, &mut |result| results.push(result)).await;
    results
}

/// The same, but `take` gets each result as soon as it is there.
pub async fn each<T: Send>(work: Vec<BoxFuture<'_, T>>, take: &mut (dyn FnMut(T) + Send)) {
    let mut results = futures::stream::iter(work).buffer_unordered(PARALLEL);
    while let Some(result) = results.next().await {
        take(result);
    }
}
