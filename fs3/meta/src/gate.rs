//! What every request passes before its operation runs, inside the same transaction: fencing by
//! session and attempt epochs, and the exactly-once record of its lane.

use crate::caller::Caller;
use crate::error::MetaError;
use crate::schema::codec::fixed;
use crate::schema::{ClientRecord, LaneRecord, LaneReply, Tally, keys};
use firefly_store::Txn;
use firefly_types::ClientId;

/// What is known of a client; nothing yet is the zero record.
pub(crate) fn client_record(tx: &mut Txn, client: ClientId) -> Result<ClientRecord, MetaError> {
    Ok(match tx.get(&keys::client(client))? {
        Some(bytes) => ClientRecord::decode(&bytes)?,
        None => ClientRecord::default(),
    })
}

/// The serial number of a fence, or 0.
pub(crate) fn fence_serial(tx: &mut Txn, key: &[u8]) -> Result<u64, MetaError> {
    tx.get(key)?.map_or(Ok(0), |bytes| fixed("fence serial", &bytes).map(u64::from_be_bytes))
}

/// Whether the caller's changes may be those of a fenced job attempt.
pub(crate) fn is_cut_off(tx: &mut Txn, caller: &Caller) -> Result<bool, MetaError> {
    Ok(caller.fence_serial > 0 && caller.fence_serial < fence_serial(tx, &keys::enforced_fence())?)
}

/// Refuses an older session epoch of the client and an older attempt of the job. Of a change,
/// newer ones are noted, so that from its commit on the older are refused.
pub(crate) fn pass(tx: &mut Txn, caller: &Caller, is_change: bool) -> Result<(), MetaError> {
    let mut client = client_record(tx, caller.client)?;
    let known = client.lowest_epoch();
    if caller.epoch < known {
        return Err(MetaError::StaleEpoch { client: caller.client, got: caller.epoch, known });
    }
    if is_change && is_cut_off(tx, caller)? {
        return Err(MetaError::StaleFence(caller.client));
    }
    if is_change && caller.epoch > client.epoch {
        client.epoch = caller.epoch;
        tx.put(&keys::client(caller.client), &client.encode());
    }
    let Some((job, got)) = caller.attempt else { return Ok(()) };
    let key = keys::job(job);
    let known = tx.get(&key)?.map_or(Ok(0), |bytes| fixed("job attempt", &bytes).map(u32::from_be_bytes))?;
    if got < known {
        return Err(MetaError::StaleAttempt { job, got, known });
    }
    if is_change && got > known {
        tx.put(&key, &got.to_be_bytes());
    }
    Ok(())
}

/// Looks the request up on its lane. Returns the recorded outcome, or `None` if the request is new.
pub(crate) fn lane(tx: &mut Txn, caller: &Caller, method: u16) -> Result<Option<LaneReply>, MetaError> {
    let Some(bytes) = tx.get(&keys::lane(caller.client, caller.channel))? else { return Ok(None) };
    let last = LaneRecord::decode(&bytes)?;
    if caller.sequence > last.sequence {
        return Ok(None);
    }
    if caller.sequence < last.sequence {
        return Err(MetaError::StaleSequence {
            client: caller.client,
            channel: caller.channel,
            got: caller.sequence,
            known: last.sequence,
        });
    }
    if method != last.method {
        return Err(MetaError::Invalid(format!(
            "sequence number {} of channel {} was used for method {:#06x} and cannot be reused for \
             {method:#06x}",
            caller.sequence, caller.channel, last.method
        )));
    }
    Ok(Some(last.reply))
}

/// Notes the outcome; commits with the request's effects.
pub(crate) fn record(tx: &mut Txn, caller: &Caller, method: u16, reply: LaneReply) {
    let record = LaneRecord { epoch: caller.epoch, sequence: caller.sequence, method, reply };
    tx.put(&keys::lane(caller.client, caller.channel), &record.encode());
}

/// Adds to the totals of `key`.
pub(crate) fn add_usage(tx: &mut Txn, key: &[u8], delta: &Tally) -> Result<(), MetaError> {
    if *delta == Tally::default() {
        return Ok(());
    }
    let mut sum = match tx.get(key)? {
        Some(bytes) => Tally::decode(&bytes)?,
        None => Tally::default(),
    };
    sum.add(delta);
    tx.put(key, &sum.encode());
    Ok(())
}
