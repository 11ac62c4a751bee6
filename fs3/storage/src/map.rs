//! The byte ranges that a target stores of a file, for the search for holes.

use crate::server::Server;
use crate::wire::{self, bad};
use firefly_net::{Reply, Request};
use firefly_proto::storage as pb;
use firefly_types::{ChainVersion, ChunkId, DataId, Generation, TargetId, WireError};
use fs3_core::target::MAX_CHUNK_BYTES;
use prost::Message;

/// Stored chunks per call.
const MAX_CHUNKS: u32 = 4096;
/// Approximate limit on the ranges in a reply, so that it fits in the head of a frame.
const MAX_RANGES: usize = 16 << 10;

/// Handles a [`pb::MapRequest`].
pub(crate) async fn handle(server: &Server, request: &Request) -> Result<Reply, WireError> {
    let message: pb::MapRequest = wire::decode(&request.head)?;
    let (count, bytes) = (message.count, message.chunk_bytes);
    if count == 0 || message.stride == 0 || !(1..=MAX_CHUNK_BYTES).contains(&bytes) {
        return Err(bad("a map request needs at least one chunk, a stride above 0 and a valid chunk size"));
    }
    let host = server.host(TargetId(message.target_id))?;
    let context = wire::context(message.context.as_ref())?;
    let first = ChunkId {
        data: DataId(message.data_id),
        generation: Generation(message.generation),
        index: message.from_index,
    };
    let version = ChainVersion(message.chain_version);
    let mut bounds: Vec<u64> = Vec::new();
    let position = |chunk: ChunkId| {
        let offset = chunk.index - first.index;
        (offset / message.stride, offset % message.stride)
    };
    // Absent chunks cost nothing, so one request can cover a hole of any size.
    let limit = count.min(MAX_CHUNKS) as usize;
    let found = host.list(&context, version, first, limit)?;
    let mut covered = match found.last() {
        // More chunks may follow.
        Some((last, _)) if found.len() == limit => position(*last).0.saturating_add(1).min(count),
        _ => count,
    };
    for (chunk, _) in found {
        let (nth, rest) = position(chunk);
        if nth >= count {
            break;
        }
        if rest != 0 {
            continue;
        }
        if bounds.len() > 2 * MAX_RANGES {
            covered = nth;
            break;
        }
        let begin = u64::from(nth) * u64::from(bytes);
        for range in host.stored(chunk).await? {
            let (from, to) = (begin + u64::from(range.start), begin + u64::from(range.end));
            match bounds.last_mut() {
                Some(end) if *end == from => *end = to,
                _ => bounds.extend([from, to]),
            }
        }
    }
    Ok(Reply::head(pb::MapReply { bounds, count: covered }.encode_to_vec()))
}
