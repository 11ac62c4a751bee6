//! Many reads in one call. Each is checked and answered as if it had come alone; what they share is the
//! way here and back, and that the disk hears of all at once.

use crate::host::Admitted;
use crate::node::TargetHost;
use crate::server::Server;
use crate::wire::{self, bad};
use firefly_net::{Reply, Request};
use firefly_proto::storage as pb;
use firefly_types::{ChainVersion, TargetId, WireError};
use fs3_core::target::{Context, MAX_BATCH_BYTES, MAX_BATCH_READS};
use futures::future::join_all;
use prost::Message;
use std::sync::Arc;

#[cfg(all(test, debug_assertions))]
mod cost_tests;

type Begun = Result<(Arc<TargetHost>, Admitted), WireError>;

pub(crate) async fn read(server: &Server, request: &Request) -> Result<Reply, WireError> {
    serve(server, &request.head, request.reply_capacity).await
}

async fn serve(server: &Server, head: &[u8], reply_capacity: usize) -> Result<Reply, WireError> {
    let message: pb::ReadBatchRequest = wire::decode(head)?;
    let context = wire::context(message.context.as_ref())?;
    let most = reply_capacity.min(MAX_BATCH_BYTES as usize);
    let asked: u64 = message.reads.iter().map(|read| u64::from(read.length)).sum();
    if message.reads.len() > MAX_BATCH_READS || asked > most as u64 {
        return Err(bad(format!(
            "the call has {} reads of {asked} bytes in total: the limits are {MAX_BATCH_READS} reads and \
             {most} bytes",
            message.reads.len()
        )));
    }
    let begun: Vec<Begun> = message.reads.iter().map(|read| begin(server, &context, read)).collect();
    let lengths: Vec<usize> = begun.iter().map(|b| b.as_ref().map_or(0, |(_, a)| a.length)).collect();
    // The only memory that it waits for: calls that hold some and wait for more could do so for ever.
    let mut data = server.shared.pool.alloc(lengths.iter().sum()).await;
    let mut rest = &mut data[..];
    let reads = begun.into_iter().zip(&lengths).map(|(begun, length)| {
        let (out, behind) = std::mem::take(&mut rest).split_at_mut(*length);
        rest = behind;
        finish(begun, out)
    });
    let results = join_all(reads).await;
    // Those that failed leave no gap.
    let (mut from, mut to) = (0, 0);
    for (result, length) in results.iter().zip(&lengths) {
        if result.is_ok() {
            if from != to {
                data.copy_within(from..from + length, to);
            }
            to += length;
        }
        from += length;
    }
    data.set_len(to);
    let reply = pb::ReadBatchReply { results: results.into_iter().map(wire::read_result).collect() };
    Ok(Reply { head: reply.encode_to_vec().into(), data: (to > 0).then(|| data.into()) })
}

fn begin(server: &Server, context: &Context, read: &pb::ReadRequest) -> Begun {
    let host = server.host(TargetId(read.target_id))?;
    let admitted = host.admit(context, ChainVersion(read.chain_version), &wire::wanted(read)?)?;
    // The client asks the tail instead of using what may be outdated.
    let admitted = if admitted.dirty { admitted.without_bytes() } else { admitted };
    Ok((host, admitted))
}

async fn finish(begun: Begun, out: &mut [u8]) -> Result<pb::ReadReply, WireError> {
    let (host, admitted) = begun?;
    let (meta, dirty) = (admitted.meta, admitted.dirty);
    let crc = host.read_to(admitted, out).await?;
    Ok(wire::read_reply(meta, dirty, crc))
}
