//! What a target stores, whoever it belongs to: for those who look for data without a file.

use crate::node::Node;
use crate::wire;
use firefly_net::{Reply, Request};
use firefly_proto::storage as pb;
use firefly_types::{ChainVersion, ChunkId, DataId, Generation, TargetId, WireError};
use fs3_core::target::Meta;
use prost::Message;

/// Chunks in an answer: it fits in a head.
const MOST: usize = 1024;

/// Answers a [`pb::ListChunksRequest`].
pub(crate) fn answer(node: &Node, request: &Request) -> Result<Reply, WireError> {
    let message: pb::ListChunksRequest = wire::decode(&request.head)?;
    let host = node.host(TargetId(message.target_id))?;
    let context = wire::context(message.context.as_ref())?;
    let after = message.after.map(|key| ChunkId {
        data: DataId(key.data_id),
        generation: Generation(key.generation),
        index: key.index,
    });
    let last = DataId(message.last_data_id.unwrap_or(u64::MAX));
    let limit = if message.limit == 0 { MOST } else { MOST.min(message.limit as usize) };
    let found = host.list_all(&context, ChainVersion(message.chain_version), after, last, limit)?;
    let stored = |(chunk, meta): &(ChunkId, Meta)| pb::StoredChunk {
        data_id: chunk.data.get(),
        generation: chunk.generation.get(),
        index: chunk.index,
        length: meta.length,
        version: meta.version,
        digest: Some(meta.digest),
    };
    let reply =
        pb::ListChunksReply { chunks: found.iter().map(stored).collect(), is_last: found.len() < limit };
    Ok(Reply::head(reply.encode_to_vec()))
}
