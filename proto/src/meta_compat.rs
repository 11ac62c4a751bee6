//! The flags that the clients and metadata servers of 0.5.0 still read.
//!
//! Each once announced a feature that every supported peer has, so they are always set. A peer that does not set them is
//! too old, and is refused.

use crate::meta::{Caller, WatchReply};

/// Set in the number of every session. A server of 0.5.0 recalls and fences only the writers whose sessions have it.
pub const SESSION_FLAG: u64 = 1 << 62;

/// A caller with its flags set, and defaults otherwise.
pub fn caller() -> Caller {
    Caller { leases: true, shares: true, renews: true, ..Caller::default() }
}

/// Whether the server can serve this client.
pub fn is_supported_client(caller: &Caller) -> bool {
    caller.leases && caller.shares && caller.renews
}

/// The reply to a poll with its flag set, and defaults otherwise.
pub fn watch_reply() -> WatchReply {
    WatchReply { has_batches: true, ..WatchReply::default() }
}

/// Whether a client can use this server. One of 0.5.0 clears the flag while an earlier upgrade is unfinished.
pub fn is_supported_server(reply: &WatchReply) -> bool {
    reply.has_batches
}
