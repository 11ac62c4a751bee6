//! The transport between the members of a group.

use crate::StoreError;
use std::sync::Arc;

/// Carries messages to [`crate::Store::receive`] of the member at `address`.
pub trait Peers: Send + Sync + 'static {
    /// Sends without waiting. It may get lost: raft resends it. Called by the store's thread.
    fn send(&self, address: &str, bytes: Vec<u8>);
    /// Returns when the other member has stored it. Called by a thread of its own, piece after piece.
    fn deliver(&self, address: &str, bytes: Vec<u8>) -> Result<(), StoreError>;
}

/// A store's identity in a group of several.
#[derive(Clone)]
pub struct Membership {
    /// Its number, unique in the group. The first one is 1.
    pub id: u64,
    /// The address at which the other members reach it.
    pub address: String,
    /// The transport to them.
    pub peers: Arc<dyn Peers>,
}
