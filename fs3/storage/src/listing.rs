//! Listing of all chunks of a target, for the search for orphaned data.

use crate::server::Server;
use crate::wire;
use firefly_net::{Reply, Request};
use firefly_proto::storage as pb;
use firefly_types::{ChainVersion, ChunkId, DataId, Generation, TargetId, WireError, lock};
use fs3_core::target::Meta;
use prost::Message;

/// Chunks per reply, so that it fits in the head of a frame.
const MAX_CHUNKS: usize = 1024;

/// Handles a [`pb::ListChunksRequest`].
pub(crate) fn handle(server: &Server, request: &Request) -> Result<Reply, WireError> {
    let message: pb::ListChunksRequest = wire::decode(&request.head)?;
    let host = server.host(TargetId(message.target_id))?;
    let context = wire::context(message.context.as_ref())?;
    let after = message.after.map(|key| ChunkId {
        data: DataId(key.data_id),
        generation: Generation(key.generation),
        index: key.index,
    });
    let last = DataId(message.last_data_id.unwrap_or(u64::MAX));
    let limit = if message.limit == 0 { MAX_CHUNKS } else { MAX_CHUNKS.min(message.limit as usize) };
    let found = host.list_all(&context, ChainVersion(message.chain_version), after, last, limit)?;
    let corrupt = lock(&host.corrupt);
    let stored = |(chunk, meta): &(ChunkId, Meta)| pb::StoredChunk {
        data_id: chunk.data.get(),
        generation: chunk.generation.get(),
        index: chunk.index,
        length: meta.length,
        version: meta.version,
        digest: Some(meta.digest),
        is_corrupt: corrupt.contains(*chunk),
    };
    let reply =
        pb::ListChunksReply { chunks: found.iter().map(stored).collect(), is_last: found.len() < limit };
    Ok(Reply::head(reply.encode_to_vec()))
}
