//! The limits of access keys. A storage server knows no files, so each request must carry the ticket that a metadata
//! server has issued to this key for the request's data.

use crate::server::Server;
use crate::wire::{self, bad};
use firefly_control::check_key;
use firefly_net::Request;
use firefly_proto::{methods::storage as method, storage as pb};
use firefly_types::key::{Permit, VerifiedKey};
use firefly_types::{ClientId, DataId, ErrorKind, WireError};
use fs3_core::coding::CODED;

/// Refuses a request that its access key does not permit. Members may do everything.
pub(crate) fn check(server: &Server, request: &Request) -> Result<(), WireError> {
    let Some(key) = &request.key else { return Ok(()) };
    check_key(&server.shared.tables.borrow(), &key.grant)?;
    check_ticket(key, request.method, &request.head)
}

/// Refuses a request unless a valid key may make it, with the ticket that it carries.
pub fn check_ticket(key: &VerifiedKey, number: u16, head: &[u8]) -> Result<(), WireError> {
    match number {
        method::PROGRESS | method::PROBE => Ok(()),
        method::READ => {
            let read: pb::ReadRequest = wire::decode(head)?;
            check_read(key, read.context.as_ref(), &read)
        }
        method::READ_BATCH => {
            let batch: pb::ReadBatchRequest = wire::decode(head)?;
            batch.reads.iter().try_for_each(|read| check_read(key, batch.context.as_ref(), read))
        }
        method::UPDATE => check_update(key, &wire::decode(head)?),
        method::ADMIT => {
            check_update(key, &wire::decode::<pb::AdmitRequest>(head)?.update.unwrap_or_default())
        }
        method::REMOVE_RANGE => {
            let remove: pb::RemoveRangeRequest = wire::decode(head)?;
            check_write(key, remove.context.as_ref(), DataId(remove.data_id), remove.generation)
        }
        method::QUERY_LAST_CHUNK => {
            let query: pb::QueryLastChunkRequest = wire::decode(head)?;
            check_query(key, query.context.as_ref(), DataId(query.data_id))
        }
        method::MAP => {
            let map: pb::MapRequest = wire::decode(head)?;
            check_query(key, map.context.as_ref(), DataId(map.data_id))
        }
        _ => Err(denied("this storage request requires the cluster secret, not an access key".into())),
    }
}

fn denied(message: String) -> WireError {
    WireError::new(ErrorKind::AccessDenied, message)
}

/// The context's ticket. Targets keep records by client and by job, which a key must not be able to disturb.
fn ticket_of(key: &VerifiedKey, context: Option<&pb::RequestContext>) -> Result<u64, WireError> {
    let context = context.ok_or_else(|| bad("the request has no context"))?;
    if !key.grant.owns(ClientId(context.client_id)) || context.job_id != 0 {
        return Err(denied(format!("the request's client or job does not belong to key {}", key.grant.id)));
    }
    Ok(context.ticket)
}

fn need(key: &VerifiedKey, ticket: u64, permit: Permit) -> Result<(), WireError> {
    if ticket == key.ticket(permit) {
        return Ok(());
    }
    let verb = if matches!(permit, Permit::Read(_)) { "read" } else { "write" };
    Err(denied(format!(
        "key {} may not {verb} this file: check its permissions and open it again",
        key.grant.id
    )))
}

fn check_read(
    key: &VerifiedKey,
    context: Option<&pb::RequestContext>,
    read: &pb::ReadRequest,
) -> Result<(), WireError> {
    ticket_of(key, context)?;
    need(key, read.ticket, Permit::Read(wire::chunk_id(read.chunk.as_ref())?.data))
}

fn check_update(key: &VerifiedKey, update: &pb::UpdateRequest) -> Result<(), WireError> {
    let chunk = wire::chunk_id(update.chunk.as_ref())?;
    check_write(key, update.context.as_ref(), chunk.data, chunk.generation.get())
}

fn check_write(
    key: &VerifiedKey,
    context: Option<&pb::RequestContext>,
    data: DataId,
    generation: u32,
) -> Result<(), WireError> {
    if generation == CODED.get() {
        return Err(denied("only servers may write erasure-coded data".into()));
    }
    need(key, ticket_of(key, context)?, Permit::Write(data))
}

/// Readers and writers both need to know which chunks exist.
fn check_query(
    key: &VerifiedKey,
    context: Option<&pb::RequestContext>,
    data: DataId,
) -> Result<(), WireError> {
    let ticket = ticket_of(key, context)?;
    need(key, ticket, Permit::Write(data)).or_else(|_| need(key, ticket, Permit::Read(data)))
}
