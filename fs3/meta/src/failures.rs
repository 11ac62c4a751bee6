//! The errors of a background pass that continues after a bad item.

use crate::error::MetaError;

/// Keeps the first error, for the end of the pass.
#[derive(Default)]
#[must_use]
pub(crate) struct Failures(Option<MetaError>);

impl Failures {
    /// Returns an item's value, or records its error.
    pub(crate) fn note<T>(&mut self, result: Result<T, MetaError>) -> Option<T> {
        result.map_err(|error| self.0.get_or_insert(error)).ok()
    }

    /// The result of the pass.
    pub(crate) fn finish<T>(self, value: T) -> Result<T, MetaError> {
        self.0.map_or(Ok(value), Err)
    }
}
