//! Batched removal of all chunks of many files. Each file is removed independently, but they share one round
//! trip and reach the disks together.

use crate::server::Server;
use crate::service::unexpected;
use crate::wire::{self, bad};
use firefly_net::{Reply, Request};
use firefly_proto::storage as pb;
use firefly_types::{ChainVersion, ChunkId, DataId, Generation, TargetId, WireError};
use fs3_core::target::{Answer, Context, Event};
use futures::future::join_all;
use prost::Message;

/// Files per call, which bounds the work queued for the disks.
const MAX_FILES: usize = 512;

pub(crate) async fn remove_files(server: &Server, request: &Request) -> Result<Reply, WireError> {
    let message: pb::RemoveFilesRequest = wire::decode(&request.head)?;
    if message.files.len() > MAX_FILES {
        return Err(bad(format!("the call has {} files: the limit is {MAX_FILES}", message.files.len())));
    }
    let host = server.host(TargetId(message.target_id))?;
    // Nothing writes these chunks again, so a late duplicate is harmless and needs no deduplication.
    let context = Context { channel: 0, sequence: 0, ..wire::context(message.context.as_ref())? };
    let chain_version = ChainVersion(message.chain_version);
    let removals = message.files.iter().map(|file| {
        let from = ChunkId { data: DataId(file.data_id), generation: Generation(file.generation), index: 0 };
        host.ask(move |reply| Event::RemoveRange { reply, chain_version, context, from })
    });
    let mut reply = pb::RemoveFilesReply::default();
    for (index, answer) in join_all(removals).await.into_iter().enumerate() {
        let index = index as u32;
        match answer {
            Ok(Answer::Removed { chunks, remaining }) => {
                reply.removed += chunks;
                reply.left.extend(remaining.then_some(index));
            }
            other => {
                let error = other.map_or_else(|error| error, |answer| unexpected(&answer));
                if reply.error_kind == 0 {
                    (reply.error_kind, reply.error) = (error.kind.code().into(), error.message);
                }
                reply.left.push(index);
            }
        }
    }
    Ok(Reply::head(reply.encode_to_vec()))
}
