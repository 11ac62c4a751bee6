//! What a target stores of a file, for those who look for holes.

use crate::node::Node;
use crate::wire::{self, bad};
use firefly_net::{Reply, Request};
use firefly_proto::storage as pb;
use firefly_types::{ChainVersion, ChunkId, DataId, Generation, TargetId, WireError};
use fs3_core::target::MAX_CHUNK_BYTES;
use prost::Message;

/// Chunks that one call is about.
const MOST_CHUNKS: u32 = 4096;
/// Stretches in an answer, about: it fits in a head.
const MOST_STRETCHES: usize = 16 << 10;

/// Answers a [`pb::MapRequest`].
pub(crate) async fn answer(node: &Node, request: &Request) -> Result<Reply, WireError> {
    let message: pb::MapRequest = wire::decode(&request.head)?;
    let (count, bytes) = (message.count, message.chunk_bytes);
    if !(1..=MOST_CHUNKS).contains(&count) || message.stride == 0 || !(1..=MAX_CHUNK_BYTES).contains(&bytes) {
        return Err(bad("a map request needs 1 to 4096 chunks, a stride above 0 and a valid chunk size"));
    }
    let host = node.host(TargetId(message.target_id))?;
    let context = wire::context(message.context.as_ref())?;
    let first = ChunkId {
        data: DataId(message.data_id),
        generation: Generation(message.generation),
        index: message.from_index,
    };
    let version = ChainVersion(message.chain_version);
    let mut bounds: Vec<u64> = Vec::new();
    let place = |chunk: ChunkId| {
        let behind = chunk.index - first.index;
        (behind / message.stride, behind % message.stride)
    };
    let found = host.list(&context, version, first, count as usize)?;
    let mut covered = match found.last() {
        // There may be more behind it.
        Some((last, _)) if found.len() == count as usize => (place(*last).0 + 1).min(count),
        _ => count,
    };
    for (chunk, _) in found {
        let (nth, rest) = place(chunk);
        if nth >= count {
            break;
        }
        if rest != 0 {
            continue;
        }
        if bounds.len() > 2 * MOST_STRETCHES {
            covered = nth;
            break;
        }
        let begin = u64::from(nth) * u64::from(bytes);
        for stretch in host.stored(chunk).await? {
            let (from, to) = (begin + u64::from(stretch.start), begin + u64::from(stretch.end));
            match bounds.last_mut() {
                Some(end) if *end == from => *end = to,
                _ => bounds.extend([from, to]),
            }
        }
    }
    Ok(Reply::head(pb::MapReply { bounds, count: covered }.encode_to_vec()))
}
