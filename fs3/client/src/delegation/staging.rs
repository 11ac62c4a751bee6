//! Staging: a new file's data are written to a preallocated data id, so that one commit creates the complete file.
//!
//! The data stay in the write buffer until that commit. After any failure, the file is created empty and written as
//! usual.

use crate::cache::changes::Scope;
use crate::chunkio::Update;
use crate::data::state::State;
use crate::inode::OpenInode;
use crate::shared::Shared;
use crate::{Credentials, FsError, lease};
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
    pool: Mutex<Pool>,
    uploads: Semaphore,
}

impl Default for Slots {
    fn default() -> Self {
        Self { pool: Mutex::default(), uploads: Semaphore::new(MAX_UPLOADS) }
    }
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
    fn take(&self, shared: &Arc<Shared>) -> Option<StagingSlot> {
        let (mut pool, now) = (lock(&self.pool), lease::now());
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
            shared.runtime.spawn(refill(shared.clone(), pool.last_refill));
        }
        pool.slots.pop_front().map(|(_, slot)| slot)
    }

    fn pause(&self) {
        lock(&self.pool).paused_until = lease::now().after(BACKOFF);
    }
}

async fn refill(shared: Arc<Shared>, count: u32) {
    let until = lease::now().after(STAGING_TIMEOUT / 3);
    let request = |caller| StagingSlotsRequest { caller: Some(caller), count };
    let who = (&Credentials::ROOT, Scope::Nothing);
    let reply: Result<StagingSlotsReply, FsError> =
        shared.meta.change("allocating staging slots", method::STAGING_SLOTS, who, request).await;
    let reply = reply.unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot allocate staging slots; new files take two commits");
        shared.staging.pause();
        StagingSlotsReply::default()
    });
    let mut pool = lock(&shared.staging.pool);
    pool.slots.extend(reply.slots.into_iter().map(|slot| (until, slot)));
    pool.is_refilling = false;
}

/// The file's data, if they are one extent of one chunk.
fn stageable_data(state: &State) -> Option<&[u8]> {
    let (_, data) = state.chunks.get(&0).filter(|_| state.goes_to_chains)?.dirty.iter().next()?;
    (data.len() as u64 == state.length()).then_some(data)
}

impl OpenInode {
    /// `None` unless the file can be staged, and a slot and memory are available at once.
    fn prepare_upload(&self) -> Option<(StagingSlot, Buf)> {
        let (shared, state) = (&self.shared, self.state());
        let data = stageable_data(&state)?;
        let mut payload = shared.io.net().pool().try_alloc(data.len())?;
        let slot = shared.staging.take(shared)?;
        payload.copy_from_slice(data);
        Some((slot, payload.freeze()))
    }

    /// Makes the buffered data durable in a slot. `None`: they must follow the create.
    pub(crate) async fn stage(&self) -> Option<StagedData> {
        let (shared, chunk_bytes) = (&self.shared, self.state().layout.chunk_bytes());
        // Otherwise the journal would wait for a permit in vain.
        stageable_data(&self.state())?;
        let _permit = timeout(UPLOAD_TIMEOUT, shared.staging.uploads.acquire()).await.ok()?.ok()?;
        let (slot, payload) = self.prepare_upload()?;
        let mut tickets = shared.io.tickets.holder();
        tickets.add(slot.ticket.as_slice());
        let chunk = ChunkId { data: DataId(slot.data_id), generation: Generation::default(), index: 0 };
        let length = payload.len() as u32;
        let update =
            Update { length, ..Update::new(UpdateKind::Write, chunk, ChainId(slot.chain_id), chunk_bytes) };
        match timeout(UPLOAD_TIMEOUT, shared.io.update(update, Some(payload))).await {
            Ok(Ok(_)) => Some(StagedData { data_id: slot.data_id, length }),
            failure => {
                tracing::debug!(?failure, "cannot stage a new file's data; they follow its create");
                shared.staging.pause();
                None
            }
        }
    }
}
