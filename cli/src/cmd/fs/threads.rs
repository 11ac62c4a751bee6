//! Helpers for groups of scoped worker threads.

use anyhow::{Error, Result, bail};
use std::thread::ScopedJoinHandle;

/// Joins the threads and returns their results, or the first error.
pub(super) fn join<T, E: Into<Error>>(threads: Vec<ScopedJoinHandle<'_, Result<T, E>>>) -> Result<Vec<T>> {
    let joined = threads.into_iter().map(|thread| match thread.join() {
        Ok(done) => done.map_err(Into::into),
        Err(_) => bail!("a worker thread panicked"),
    });
    joined.collect()
}
