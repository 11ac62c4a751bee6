//! Threads that do the same at once.

use anyhow::{Error, Result, bail};
use std::thread::ScopedJoinHandle;

/// What each of them returns, or why one failed.
pub(super) fn join<T, E: Into<Error>>(threads: Vec<ScopedJoinHandle<'_, Result<T, E>>>) -> Result<Vec<T>> {
    let joined = threads.into_iter().map(|thread| match thread.join() {
        Ok(done) => done.map_err(Into::into),
        Err(_) => bail!("a worker thread panicked"),
    });
    joined.collect()
}
