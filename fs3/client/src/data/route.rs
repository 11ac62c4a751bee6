//! The chains that a change of a file's data needs, and when it needs them.

use firefly_types::ChainId;
use fs3_core::layout::Layout;
use std::ops::Range;

/// How a change reaches its chains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// Through the write buffer, after the call has returned.
    Buffered,
    /// Through the write buffer, before the call returns.
    Synced,
    /// Directly, even if the file is small.
    Direct,
}

/// The chains of a byte range, each once.
pub(crate) fn chains_of(layout: &Layout, range: Range<u64>) -> impl Iterator<Item = ChainId> {
    let first = range.start / u64::from(layout.chunk_bytes());
    let end = if range.is_empty() { first } else { layout.chunk_count(range.end.min(layout.max_length())) };
    (first..end).take(layout.chains().len()).map(|index| layout.chain_of(index as u32))
}
