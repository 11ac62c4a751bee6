//! The methods 0x02xx of the storage service.

use crate::access;
use crate::admission;
use crate::batch;
use crate::checked::Checked;
use crate::host::Wanted;
use crate::listing;
use crate::map;
use crate::node::TargetHost;
use crate::removal;
use crate::server::Server;
use crate::tasks::Tasks;
use crate::wire::{self, bad};
use firefly_metrics::Calls;
use firefly_net::{Buf, Later, Reply, Request, Service};
use firefly_proto::{methods::storage as method, storage as pb};
use firefly_types::{ChainVersion, ChunkId, DataId, ErrorKind, Generation, TargetId, WireError};
use fs3_core::target::{Answer, Event, Handle, MAX_CHUNK_BYTES, Meta};
use futures::future::BoxFuture;
use prost::Message;
use std::sync::Arc;
use std::time::Instant;

/// A payload that takes longer to check than the task that reads requests has time.
const LONG: usize = 32 << 10;

type Encoder = dyn FnOnce(Result<Answer, WireError>) -> Result<Vec<u8>, WireError> + Send;

/// What a message asks of a target.
struct Asked {
    host: Arc<TargetHost>,
    event: Box<dyn FnOnce(Handle) -> Event<Checked> + Send>,
    /// The message that says the answer.
    reply: Box<Encoder>,
}

pub(crate) struct StorageService {
    pub(crate) server: Arc<Server>,
    pub(crate) tasks: Tasks,
}

impl Service for StorageService {
    fn payload_limit(&self, method: u16) -> usize {
        match method {
            method::UPDATE | method::FORWARD => MAX_CHUNK_BYTES as usize,
            _ => 0,
        }
    }

    fn accepts_keys(&self) -> bool {
        true
    }

    fn runs_on_shard(&self, method: u16) -> bool {
        matches!(method, method::READ | method::READ_BATCH)
    }

    fn calls(&self) -> Option<&Calls> {
        Some(&self.server.shared.calls)
    }

    /// Updates, and what follows them down the chain: their answers are known to disk threads first, or
    /// to who reads the next replica's answer.
    fn begin(&self, request: Request, later: Later) -> Option<(Request, Later)> {
        let message = match request.method {
            method::UPDATE => update,
            method::FORWARD => forward,
            method::PREFIX_DURABLE => prefix_durable,
            _ => return Some((request, later)),
        };
        self.server.shared.prober.note_request();
        let server = Arc::clone(&self.server);
        let bytes = request.payload.as_ref().map_or(0, |p| p.len());
        let take_up = move || match access::check(&server, &request).and_then(|()| message(&server, request))
        {
            Ok(Asked { host, event, reply }) => {
                host.tell(event, move |answer| later.answer(reply(answer).map(Reply::head)))
            }
            Err(refusal) => drop(later.answer(Err(refusal))),
        };
        if bytes > LONG {
            // Its checksum takes longer than a change of task.
            tokio::spawn(async move { take_up() });
        } else {
            take_up();
        }
        None
    }

    fn handle<'a>(&'a self, request: Request) -> BoxFuture<'a, Result<Reply, WireError>> {
        if let Err(refusal) = access::check(&self.server, &request) {
            return Box::pin(std::future::ready(Err(refusal)));
        }
        if request.method != method::PROBE {
            self.server.shared.prober.note_request();
        }
        // The commonest call has its own future, which is much smaller.
        if request.method == method::READ {
            return Box::pin(self.read(request));
        }
        Box::pin(async move {
            match request.method {
                method::READ_BATCH => batch::read(&self.server, &request).await,
                method::REMOVE_RANGE => self.remove_range(&request).await,
                method::REMOVE_FILES => removal::remove_files(&self.server, &request).await,
                method::QUERY_LAST_CHUNK => self.query_last_chunk(&request),
                method::MAP => map::handle(&self.server, &request).await,
                method::LIST_CHUNKS => listing::handle(&self.server, &request),
                method::ADMIT => admission::admit(&self.server, &request).await,
                method::PROGRESS => admission::progress(&self.server, &request),
                method::PROBE => {
                    Ok(Reply::head(self.server.shared.prober.reply(wire::decode(&request.head)?)))
                }
                // Boxed, because these futures are large and every read would carry them.
                method::COPY => Box::pin(self.tasks.copy(&self.server, &request)).await,
                method::STRIPE => Box::pin(self.tasks.stripe(&self.server, &request)).await,
                method::SYNC_DONE => self.sync_done(&request).await,
                method::RESOLVE => self.resolve(&request).await,
                method::SYNC_RECORDS => self.sync_records(&request).await,
                method::SYNC_COMPARE => self.sync_compare(&request).await,
                other => Err(WireError::new(
                    ErrorKind::Unsupported,
                    format!(
                        "the storage service has no method {other:#06x}: check that both sides run the same \
                         release"
                    ),
                )),
            }
        })
    }
}

impl StorageService {
    fn host(&self, target: u32) -> Result<Arc<TargetHost>, WireError> {
        self.server.host(TargetId(target))
    }

    async fn read(&self, request: Request) -> Result<Reply, WireError> {
        let message: pb::ReadRequest = wire::decode(&request.head)?;
        let host = self.host(message.target_id)?;
        let context = wire::context(message.context.as_ref())?;
        let wanted = wire::wanted(&message)?;
        let length = wanted.length.min(u32::try_from(request.reply_capacity).unwrap_or(u32::MAX));
        let wanted = Wanted { length, ..wanted };
        let admitted = host.read_gate().admit(&context, ChainVersion(message.chain_version), &wanted)?;
        let (meta, dirty) = (admitted.meta, admitted.dirty);
        let read = host.read(admitted, &self.server.shared.pool, |length| request.landing(length)).await?;
        let (data, crc) = read.map_or((None, 0), |(data, crc)| (Some(data), crc));
        let reply = wire::read_reply(meta, dirty, crc);
        Ok(Reply { head: reply.encode_to_vec().into(), data })
    }

    async fn resolve(&self, request: &Request) -> Result<Reply, WireError> {
        let message: pb::ResolveRequest = wire::decode(&request.head)?;
        let query = wire::resolve(&message)?;
        let host = self.host(message.target_id)?;
        match host.ask(|reply| Event::Resolve { reply, query }).await? {
            Answer::Resolved(resolution) => {
                Ok(Reply::head(wire::resolution_message(resolution).encode_to_vec()))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn sync_records(&self, request: &Request) -> Result<Reply, WireError> {
        let message: pb::SyncRecordsRequest = wire::decode(&request.head)?;
        let (from, chain_version) = (TargetId(message.from_target), ChainVersion(message.chain_version));
        let page = wire::page(&message);
        let host = self.host(message.target_id)?;
        host.ask(|reply| Event::SyncRecords { reply, from, chain_version, page }).await?;
        Ok(Reply::head(pb::SyncRecordsReply {}.encode_to_vec()))
    }

    async fn sync_compare(&self, request: &Request) -> Result<Reply, WireError> {
        let message: pb::SyncCompareRequest = wire::decode(&request.head)?;
        let (from, chain_version) = (TargetId(message.from_target), ChainVersion(message.chain_version));
        let page = wire::compare_page(&message)?;
        let host = self.host(message.target_id)?;
        match host.ask(|reply| Event::SyncCompare { reply, from, chain_version, page }).await? {
            Answer::Differ(differ) => Ok(Reply::head(pb::SyncCompareReply { differ }.encode_to_vec())),
            other => Err(unexpected(&other)),
        }
    }

    async fn sync_done(&self, request: &Request) -> Result<Reply, WireError> {
        let message: pb::SyncDoneRequest = wire::decode(&request.head)?;
        let (from, chain_version) = (TargetId(message.from_target), ChainVersion(message.chain_version));
        let host = self.host(message.target_id)?;
        host.ask(|reply| Event::SyncDone { reply, from, chain_version }).await?;
        Ok(Reply::head(pb::SyncDoneReply {}.encode_to_vec()))
    }

    async fn remove_range(&self, request: &Request) -> Result<Reply, WireError> {
        let message: pb::RemoveRangeRequest = wire::decode(&request.head)?;
        let host = self.host(message.target_id)?;
        let context = wire::context(message.context.as_ref())?;
        let chain_version = ChainVersion(message.chain_version);
        let from = ChunkId {
            data: DataId(message.data_id),
            generation: Generation(message.generation),
            index: message.from_index,
        };
        let event = |reply| Event::RemoveRange { reply, chain_version, context, from };
        match host.ask(event).await? {
            Answer::Removed { chunks, remaining } => {
                Ok(Reply::head(pb::RemoveRangeReply { removed: chunks, remaining }.encode_to_vec()))
            }
            other => Err(unexpected(&other)),
        }
    }

    fn query_last_chunk(&self, request: &Request) -> Result<Reply, WireError> {
        let message: pb::QueryLastChunkRequest = wire::decode(&request.head)?;
        let host = self.host(message.target_id)?;
        let context = wire::context(message.context.as_ref())?;
        let file =
            ChunkId { data: DataId(message.data_id), generation: Generation(message.generation), index: 0 };
        let (last, chunks, bytes) = host.summary(&context, ChainVersion(message.chain_version), file)?;
        let reply = pb::QueryLastChunkReply {
            exists: last.is_some(),
            index: last.map_or(0, |(chunk, _)| chunk.index),
            chunk_length: last.map_or(0, |(_, meta)| meta.length),
            chunks,
            bytes,
        };
        Ok(Reply::head(reply.encode_to_vec()))
    }
}

fn update(server: &Server, request: Request) -> Result<Asked, WireError> {
    let message: pb::UpdateRequest = wire::decode(&request.head)?;
    let node = server.disk_of(TargetId(message.target_id))?;
    let host = node.host(TargetId(message.target_id))?;
    // Client updates may hold half of the memory only: forwards of other heads need the rest, or two
    // nodes that wait for each other would wait for ever.
    let budget = server.shared.admit_bytes(request.payload.as_ref().map_or(0, |p| p.len()))?;
    let update = wire::update(&message, request.payload.map(Buf::from))?;
    if update.context.client.0 == 0 {
        return Err(bad("an update needs a client id: open a session first"));
    }
    let (chain_version, id) = (ChainVersion(message.chain_version), update.context.request());
    id.into_iter().for_each(|id| node.admission.arrived(id));
    let event = Box::new(move |reply| Event::Update { reply, chain_version, update });
    let reply = Box::new(move |answer: Result<Answer, WireError>| {
        drop(budget);
        id.into_iter().for_each(|id| node.admission.finished(id, answer.is_ok()));
        let Meta { version, length, .. } = updated(answer?)?;
        Ok(pb::UpdateReply { version, chunk_length: length }.encode_to_vec())
    });
    Ok(Asked { host, event, reply })
}

fn forward(server: &Server, request: Request) -> Result<Asked, WireError> {
    let arrived = Instant::now();
    let message: pb::ForwardRequest = wire::decode(&request.head)?;
    let target = message.update.as_ref().map_or(0, |u| u.target_id);
    let host = server.host(TargetId(target))?;
    let forward = wire::forward(&message, request.payload.map(Buf::from))?;
    if !message.lost.is_empty() {
        host.note_corrupt(forward.update.chunk);
    }
    let event = Box::new(move |reply| Event::Forward { reply, forward });
    let reply = Box::new(move |answer: Result<Answer, WireError>| {
        let Meta { version, length, digest } = updated(answer?)?;
        let handling_us = (arrived.elapsed().as_micros() as u64).max(1);
        Ok(pb::ForwardReply { version, chunk_length: length, chunk_crc32c: digest, handling_us }
            .encode_to_vec())
    });
    Ok(Asked { host, event, reply })
}

fn prefix_durable(server: &Server, request: Request) -> Result<Asked, WireError> {
    let message: pb::PrefixDurableRequest = wire::decode(&request.head)?;
    let token = wire::token(&message)?;
    let host = server.host(TargetId(message.target_id))?;
    let event = Box::new(move |reply| Event::Token { reply, token });
    Ok(Asked {
        host,
        event,
        reply: Box::new(|answer| answer.map(|_| pb::PrefixDurableReply {}.encode_to_vec())),
    })
}

pub(crate) fn updated(answer: Answer) -> Result<Meta, WireError> {
    match answer {
        Answer::Updated(meta) => Ok(meta),
        other => Err(unexpected(&other)),
    }
}

pub(crate) fn unexpected(answer: &Answer) -> WireError {
    WireError::new(ErrorKind::Internal, format!("unexpected reply from the target: {answer:?}"))
}
