//! Staging: a new file's data are written to a preallocated data id, so that one commit creates the complete file.
//!
//! The data stay in the write buffer until that commit. After any failure, the file is created empty and written as
//! usual.
//!
//! * **Grants:** a slot, which is a data id on one chain that no file refers to.
//! * **Expires:** after [`STAGING_TIMEOUT`]. The client uses it only in the first third of that time.
//! * **Recalled by:** nothing.
//! * **Failover:** no effect, because the server stores the slots.

use crate::chunkio::{ChunkIo, Update};
use crate::clock;
use crate::connection::Connection;
use firefly_net::Buf;
use firefly_proto::meta::{StagedData, StagingSlot, StagingSlotsReply, StagingSlotsRequest};
use firefly_proto::methods::meta as method;
use firefly_proto::storage::UpdateKind;
use firefly_types::{ChainId, ChunkId, DataId, Generation, Nanos, lock};
use fs3_core::leases::STAGING_TIMEOUT;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;

const MIN_REFILL: u32 = 32;
const MAX_REFILL: u32 = 256;

/// More would only queue on the disks, and time out there.
const MAX_UPLOADS: usize = 32;

/// Limits the wait for an upload's start, and again for its end. Other nodes may be waiting for the journal.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Time without staging after a failure.
const BACKOFF: Duration = Duration::from_secs(10);

/// The client's unused slots.
pub(crate) struct Slots {
    connection: Arc<Connection>,
    pool: Mutex<Pool>,
    uploads: Semaphore,
}

#[derive(Default)]
struct Pool {
    /// Each with the time until which it is used, oldest first.
    slots: VecDeque<(Nanos, StagingSlot)>,
    /// It doubles until slots expire unused.
    last_refill: u32,
    is_refilling: bool,
    paused_until: Nanos,
}

impl Slots {
    pub(crate) fn new(connection: Arc<Connection>) -> Arc<Self> {
        Arc::new(Self { connection, pool: Mutex::default(), uploads: Semaphore::new(MAX_UPLOADS) })
    }

    pub(crate) fn take(self: &Arc<Self>) -> Option<StagingSlot> {
        let (mut pool, now) = (lock(&self.pool), clock::now());
        if now < pool.paused_until {
            return None;
        }
        while pool.slots.pop_front_if(|(until, _)| *until <= now).is_some() {
            pool.last_refill = 0;
        }
        if pool.slots.len() <= pool.last_refill as usize / 2
            && !std::mem::replace(&mut pool.is_refilling, true)
        {
            pool.last_refill = (2 * pool.last_refill).clamp(MIN_REFILL, MAX_REFILL);
            self.connection.spawn(self.clone().refill(pool.last_refill));
        }
        pool.slots.pop_front().map(|(_, slot)| slot)
    }

    fn pause(&self) {
        lock(&self.pool).paused_until = clock::now().after(BACKOFF);
    }

    async fn refill(self: Arc<Self>, count: u32) {
        let until = clock::now().after(STAGING_TIMEOUT / 3);
        let request = |caller| StagingSlotsRequest { caller: Some(caller), count };
        let reply = self.connection.change("allocating staging slots", method::STAGING_SLOTS, request).await;
        let reply = reply.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot allocate staging slots; new files take two commits");
            self.pause();
            StagingSlotsReply::default()
        });
        let mut pool = lock(&self.pool);
        pool.slots.extend(reply.slots.into_iter().map(|slot| (until, slot)));
        pool.is_refilling = false;
    }

    /// Makes data durable in a slot. `prepare` [takes](Slots::take) one and the data, once the upload can start.
    pub(crate) async fn upload(
        &self,
        io: &ChunkIo,
        chunk_bytes: u32,
        prepare: impl FnOnce() -> Option<(StagingSlot, Buf)>,
    ) -> Option<StagedData> {
        let _permit = timeout(UPLOAD_TIMEOUT, self.uploads.acquire()).await.ok()?.ok()?;
        let (slot, payload) = prepare()?;
        let mut tickets = io.tickets.holder();
        tickets.add(slot.ticket.as_slice());
        let chunk = ChunkId { data: DataId(slot.data_id), generation: Generation::default(), index: 0 };
        let length = payload.len() as u32;
        let update =
            Update { length, ..Update::new(UpdateKind::Write, chunk, ChainId(slot.chain_id), chunk_bytes) };
        match timeout(UPLOAD_TIMEOUT, io.update(update, Some(payload))).await {
            Ok(Ok(_)) => Some(StagedData { data_id: slot.data_id, length }),
            failure => {
                tracing::debug!(?failure, "cannot stage a new file's data; they follow its create");
                self.pause();
                None
            }
        }
    }
}
