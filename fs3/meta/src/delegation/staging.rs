//! Staging slots: data ids that a client may write before a file refers to them.
//!
//! A slot's record ends in exactly one transaction. Either a new file takes the data, or they expire into the garbage
//! queue. So a crashed client leaks no chunk, and no file gets data that are being deleted.

use crate::error::MetaError;
use crate::ids::Ids;
use crate::layout::ClusterLayout;
use crate::op::Op;
use crate::ops::reclaim;
use crate::scan::PAGE;
use crate::schema::{FileLayout, GarbageRecord, InodeRecord, keys};
use firefly_proto::meta::{DataTicket, StagedData, StagingSlot, StagingSlotsReply};
use firefly_store::{Kv, transact};
use firefly_types::key::Permit;
use firefly_types::{DataId, Generation};
use fs3_core::leases::STAGING_TIMEOUT;

/// Gives the client a slot for each of these unused ids.
pub(crate) fn allocate(
    op: &mut Op<'_>,
    ids: impl Iterator<Item = DataId>,
    cluster: &ClusterLayout,
) -> Result<StagingSlotsReply, MetaError> {
    let mut slots = Vec::new();
    for data in ids {
        let layout = cluster.place(data, &FileLayout { stripe: 1, ..FileLayout::default() })?;
        let ticket = op.cred.key.as_ref().map(|key| key.ticket(Permit::Write(data)));
        let ticket = ticket.map(|write| DataTicket { data_id: data.0, read: 0, write });
        slots.push(StagingSlot { data_id: data.0, chain_id: layout.chains[0], ticket });
        op.tx.put(&keys::staging_slot(data, op.client), &GarbageRecord { since: op.began, layout }.encode());
    }
    Ok(StagingSlotsReply { slots })
}

/// Gives the staged data to a new, empty file. It stays empty unless the client still has the slot.
pub(crate) fn take(op: &mut Op<'_>, inode: &mut InodeRecord, staged: StagedData) -> Result<(), MetaError> {
    let key = keys::staging_slot(DataId(staged.data_id), op.client);
    let Some(slot) = op.tx.get(&key)? else { return Ok(()) };
    let Some(&first) = GarbageRecord::decode(&slot)?.layout.chains.first() else { return Ok(()) };
    op.tx.delete(&key);
    let chains = &mut inode.layout.chains;
    match chains.iter().position(|chain| *chain == first) {
        Some(at) => chains.rotate_left(at),
        None => chains[0] = first,
    }
    (inode.data, inode.length) = (DataId(staged.data_id), staged.length.into());
    Ok(())
}

/// Drops the slots of a restored store, and keeps their chunks. Lost files may have taken them, and can be salvaged.
pub(crate) async fn drop_all(kv: &dyn Kv) -> Result<(), MetaError> {
    let (from, to) = keys::staging_slots();
    loop {
        let dropped = transact(kv, |tx| {
            let slots = tx.range(&from, &to, PAGE)?;
            slots.iter().for_each(|(key, _)| tx.delete(key));
            Ok::<_, MetaError>(slots.len())
        });
        if dropped.await? < PAGE {
            return Ok(());
        }
    }
}

/// No file that is created from now on has a lower data id.
pub(crate) fn data_horizon(kv: &dyn Kv, ids: &Ids) -> Result<u64, MetaError> {
    // First, so that an allocation in flight is either above it or in the snapshot.
    let horizon = ids.data_horizon();
    let (from, to) = keys::staging_slots();
    match kv.begin().snapshot_range(&from, &to, 1)?.first() {
        Some((key, _)) => Ok(horizon.min(keys::staging_data(key)?.0)),
        None => Ok(horizon),
    }
}

/// Moves up to one page of expired slots to the garbage queue. Returns whether there may be more.
pub(crate) fn expire_page(op: &mut Op<'_>) -> Result<bool, MetaError> {
    let (from, to) = keys::staging_slots();
    let mut expired = 0;
    for (key, value) in op.tx.snapshot_range(&from, &to, PAGE)? {
        let slot = GarbageRecord::decode(&value)?;
        // After a clock jump in either direction, an early expiry only makes a client write again.
        if op.began.seconds.abs_diff(slot.since.seconds) < STAGING_TIMEOUT.as_secs() {
            break;
        }
        // This read conflicts with a create that takes the slot.
        op.tx.get(&key)?;
        op.tx.delete(&key);
        reclaim::condemn(op, (keys::staging_data(&key)?, Generation::default()), slot.layout)?;
        expired += 1;
    }
    Ok(expired == PAGE)
}
