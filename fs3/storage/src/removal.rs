//! All chunks of many files in one call. Each file is removed as if it had been asked for alone; what they share is the
//! way here and back, and that the disks hear of all at once.

use crate::node::Node;
use crate::service::unexpected;
use crate::wire::{self, bad};
use firefly_net::{Reply, Request};
use firefly_proto::storage as pb;
use firefly_types::{ChainVersion, ChunkId, DataId, Generation, TargetId, WireError};
use fs3_core::target::{Answer, Context, Event};
use futures::future::join_all;
use prost::Message;

/// Most files in one call: bounds what waits for the disks at once.
const MOST: usize = 512;

pub(crate) async fn remove_files(node: &Node, request: &Request) -> Result<Reply, WireError> {
    let message: pb::RemoveFilesRequest = wire::decode(&request.head)?;
    if message.files.len() > MOST {
        return Err(bad(format!("the call has {} files: the limit is {MOST}", message.files.len())));
    }
    let host = node.host(TargetId(message.target_id))?;
    // Nobody writes them again, so a copy of the request that comes late does no harm: nothing need remember it.
    let context = Context { channel: 0, sequence: 0, ..wire::context(message.context.as_ref())? };
    let chain_version = ChainVersion(message.chain_version);
    let removals = message.files.iter().map(|file| {
        let from = ChunkId { data: DataId(file.data_id), generation: Generation(file.generation), index: 0 };
        host.ask(move |reply| Event::RemoveRange { reply, chain_version, context, from })
    });
    let mut reply = pb::RemoveFilesReply::default();
    for (place, answer) in join_all(removals).await.into_iter().enumerate() {
        let place = place as u32;
        match answer {
            Ok(Answer::Removed { chunks, remaining }) => {
                reply.removed += chunks;
                reply.left.extend(remaining.then_some(place));
            }
            other => {
                let error = other.map_or_else(|error| error, |answer| unexpected(&answer));
                if reply.error_kind == 0 {
                    (reply.error_kind, reply.error) = (error.kind.code().into(), error.message);
                }
                reply.left.push(place);
            }
        }
    }
    Ok(Reply::head(reply.encode_to_vec()))
}
