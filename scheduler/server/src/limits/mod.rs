//! Limits on requests: the size of each field, and each user's open streams.
//!
//! [`Limits`] applies them to every gRPC message before a handler sees it. The web UI applies [`Limited::limit`] to the
//! requests that it builds. The limits on a user's jobs are in the core. `docs/status.md#limits` lists them all.

mod fields;
mod layer;
mod rules;
mod streams;

#[cfg(test)]
mod tests;

pub(crate) use layer::Limits;
pub(crate) use rules::Limited;
pub(crate) use streams::{Permit, StreamKind, Streams};
