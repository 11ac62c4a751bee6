//! Many reads in one call. Each is checked and answered as if it had come alone; what they share is the
//! way here and back, and that the disk hears of all at once.

use crate::engine::BlockRead;
use crate::host::reads::{Admitted, read_and_repair, read_into_client};
use crate::node::TargetHost;
use crate::server::{Server, Targets};
use crate::wire::{self, bad};
use firefly_net::{BufMut, Landing, Payload, Reply, Request};
use firefly_proto::storage as pb;
use firefly_types::costs::{Cost, count};
use firefly_types::{ChainVersion, TargetId, WireError};
use fs3_core::target::{Context, MAX_BATCH_BYTES, MAX_BATCH_READS};
use prost::Message;

#[cfg(all(test, debug_assertions))]
mod cost_tests;

/// An admitted read, with the index of its target among those of the batch.
type Entry = Result<(usize, Admitted), WireError>;

pub(crate) async fn read(server: &Server, request: &Request) -> Result<Reply, WireError> {
    serve(server, &request.head, request.reply_capacity, |length| request.landing(length)).await
}

async fn serve(
    server: &Server,
    head: &[u8],
    reply_capacity: usize,
    landing: impl Fn(usize) -> Option<Landing>,
) -> Result<Reply, WireError> {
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
    let targets = server.shared.targets();
    let (hosts, mut entries) = admit(server, &targets, &context, &message.reads);
    let (mut reads, mut end) = (Vec::with_capacity(entries.len()), 0);
    for (volume, admitted) in entries.iter_mut().flatten() {
        if let Some((plan, range)) = &mut admitted.data {
            let read = BlockRead::new(plan, range.clone(), *volume, end);
            end = read.blocks().end;
            reads.push(read);
        }
    }
    let (data, crcs) = match read_into_client(&hosts, &mut reads, landing).await {
        Some(landing) => (
            Payload::Landed(landing),
            reads.iter().map(|read| Ok(read.plan.stored_crc(&read.range))).collect(),
        ),
        None => {
            // The only memory that it waits for: calls that hold some and wait for more could do so for ever.
            let buffer = server.shared.pool.alloc(end).await;
            let mut buffer = read_and_repair(&hosts, &mut reads, buffer).await;
            let crcs = pack(&hosts, &reads, &mut buffer);
            (buffer.into(), crcs)
        }
    };
    let mut crcs = crcs.into_iter();
    let results = entries.into_iter().map(|entry| {
        wire::read_result(entry.and_then(|(_, Admitted { meta, dirty, data })| {
            let crc = data.map_or(Ok(0), |_| crcs.next().expect("each read with data has a result"))?;
            Ok(wire::read_reply(meta, dirty, crc))
        }))
    });
    let reply = pb::ReadBatchReply { results: results.collect() };
    Ok(Reply { head: reply.encode_to_vec().into(), data: Some(data).filter(|data| !data.is_empty()) })
}

/// Admits the reads target by target, so that each target is locked once. Returns the targets and an entry for each read.
fn admit<'a>(
    server: &Server,
    targets: &'a Targets,
    context: &Context,
    reads: &[pb::ReadRequest],
) -> (Vec<&'a TargetHost>, Vec<Entry>) {
    let mut order: Vec<(u32, usize)> =
        reads.iter().enumerate().map(|(nth, read)| (read.target_id, nth)).collect();
    order.sort_unstable();
    let mut entries: Vec<Entry> = reads.iter().map(|_| Ok(Default::default())).collect();
    let mut hosts = Vec::new();
    for group in order.chunk_by(|a, b| a.0 == b.0) {
        let target = TargetId(group[0].0);
        let Some(host) = targets.get(target) else {
            let error = server.unavailable(target);
            group.iter().for_each(|(_, nth)| entries[*nth] = Err(error.clone()));
            continue;
        };
        let mut gate = host.read_gate();
        for (_, nth) in group {
            let read = &reads[*nth];
            entries[*nth] = wire::wanted(read).and_then(|wanted| {
                let mut admitted = gate.admit(context, ChainVersion(read.chain_version), &wanted)?;
                // The client asks the tail instead of using what may be outdated.
                admitted.data.take_if(|_| admitted.dirty);
                Ok((hosts.len(), admitted))
            });
        }
        hosts.push(&**host);
    }
    (hosts, entries)
}

/// Closes the gaps that partial blocks and failed reads leave in `buffer`. Returns each read's CRC-32C or its error.
fn pack(hosts: &[&TargetHost], reads: &[BlockRead<'_>], buffer: &mut BufMut) -> Vec<Result<u32, WireError>> {
    let mut end = 0;
    let crcs = reads.iter().map(|read| {
        if let Some(error) = &read.error {
            return Err(hosts[read.volume].unreadable(error));
        }
        let bytes = read.bytes();
        let crc = read.plan.crc(read.range.start, &buffer[bytes.clone()]);
        if bytes.start != end {
            count(Cost::CopiedByte, bytes.len());
            buffer.copy_within(bytes.clone(), end);
        }
        end += bytes.len();
        Ok(crc)
    });
    let crcs = crcs.collect();
    buffer.set_len(end);
    crcs
}
