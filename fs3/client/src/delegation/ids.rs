//! Inode and session numbers for deferred creates.

use super::Delegations;
use firefly_proto::meta::{NumbersReply, NumbersRequest, NumbersTicket};
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use std::ops::Range;
use std::sync::{Arc, MutexGuard};

/// More ids are preallocated when this many are left.
const REFILL_THRESHOLD: u64 = 256;

#[derive(Default)]
pub(super) struct PreallocatedIds {
    inodes: Range<u64>,
    sessions: Range<u64>,
    ticket: Option<NumbersTicket>,
    is_refilling: bool,
}

impl Delegations {
    /// The inode and session numbers for a new inode, and the ticket that an access key needs for them.
    pub(super) fn next_ids(self: &Arc<Self>) -> Option<(u64, u64, Option<NumbersTicket>)> {
        let mut ids = self.refill_ids();
        Some((ids.inodes.next()?, ids.sessions.next()?, ids.ticket))
    }

    pub(super) fn refill_ids(self: &Arc<Self>) -> MutexGuard<'_, PreallocatedIds> {
        let mut ids = lock(&self.ids);
        let left = ids.inodes.end - ids.inodes.start;
        if left <= REFILL_THRESHOLD && !std::mem::replace(&mut ids.is_refilling, true) {
            self.connection.spawn(self.clone().preallocate_ids());
        }
        ids
    }

    async fn preallocate_ids(self: Arc<Self>) {
        let request = |caller| NumbersRequest { caller: Some(caller) };
        let reply = self.connection.ask("preallocating inode numbers", method::NUMBERS, request).await;
        let mut ids = lock(&self.ids);
        ids.is_refilling = false;
        match reply {
            Ok(NumbersReply { count, inode_id, session, ticket }) => {
                ids.ticket = ticket;
                // Unused ids of the previous range are dropped, which is harmless.
                (ids.inodes, ids.sessions) = (inode_id..inode_id + count, session..session + count);
            }
            Err(error) => {
                tracing::debug!(%error, "cannot preallocate inode numbers; creates stay synchronous")
            }
        }
    }
}
