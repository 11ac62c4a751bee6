//! One call of a batched read: its request, the revocation of its placement, and the verification of its reply.

use crate::FsError;
use crate::batch::{Batch, Placement, Received, ReplySink, Route};
use crate::chunkio::{ChunkIo, Wanted, decode};
use crate::latency::Kind;
use crate::stats::add;
use firefly_net::{BufMut, Call, Scatter};
use firefly_proto::methods::storage as method;
use firefly_proto::storage::{ReadBatchReply, ReadBatchRequest, ReadReply, ReadRequest, ReadResult};
use firefly_types::ErrorKind;
use futures::future::BoxFuture;
use prost::Message;
use std::ops::Range;
use std::sync::Arc;

/// What the calls of one operation share. The slices are indexed by read.
pub(crate) struct BatchCall<'a> {
    pub(crate) io: &'a ChunkIo,
    pub(crate) wanted: &'a [Wanted],
    pub(crate) routes: &'a [Option<Route<'a>>],
    pub(crate) placement: Option<&'a Placement>,
}

/// A well-formed reply, whose payload is not verified yet.
pub(crate) struct Answer {
    results: Vec<ReadResult>,
    data: BufMut,
    /// The payload is at the reads' placement instead of in `data`.
    is_placed: bool,
}

impl BatchCall<'_> {
    fn route(&self, read: usize) -> &Route<'_> {
        self.routes[read].as_ref().expect("a read without a route is in no batch")
    }

    fn range(&self, placement: &Placement, read: usize) -> Range<usize> {
        let start = placement.positions[read];
        start..start + self.wanted[read].length as usize
    }

    /// The bytes that a read has in the payload.
    fn payload_len(&self, read: usize, result: &ReadResult) -> usize {
        let Wanted { offset, length, .. } = self.wanted[read];
        let clean = result.reply.filter(|reply| !reply.dirty);
        clean.map_or(0, |reply| reply.chunk_length.saturating_sub(offset).min(length) as usize)
    }

    /// Asks the server once. `None`: the call has failed or is late. The transport has no access to the placement when
    /// this returns.
    pub(crate) async fn send(&self, batch: &Batch, may_place: bool) -> Option<Answer> {
        let placement = self.placement.filter(|_| may_place);
        let Some(placement) = placement else { return self.attempt(batch, None).await };
        let scatter =
            Scatter::new(&placement.memory, batch.reads.iter().map(|read| self.range(placement, *read)));
        let mut answer = self.attempt(batch, Some(&scatter)).await;
        match &mut answer {
            None => scatter.revoke().await,
            // A read with fewer bytes has shifted the later ones.
            Some(Answer { data, is_placed: is_placed @ true, .. }) if data.len() != batch.bytes as usize => {
                scatter.gather(data);
                *is_placed = false;
            }
            Some(_) => return answer,
        }
        // A faulty disk may have returned bytes of another file.
        scatter.extents().iter().for_each(|extent| placement.memory.zero(extent.clone()));
        answer
    }

    async fn attempt(&self, batch: &Batch, scatter: Option<&Arc<Scatter>>) -> Option<Answer> {
        // The first read's disk stands for the server.
        let (io, node) = (self.io, self.route(batch.reads[0]).node);
        let admission = io.admit_read(node, batch.bytes).await?;
        let give_up = || -> Option<BoxFuture<'_, _>> { Some(Box::pin(std::future::ready(Some(Ok(None))))) };
        let kind = if batch.reads.len() == 1 { Kind::of(batch.bytes) } else { Kind::Batch };
        let call = std::pin::pin!(async { self.call(batch, scatter).await.map(Some) });
        let result = if batch.reads.iter().all(|read| self.route(*read).has_alternative) {
            io.hedged(node, kind, admission.run(call), give_up).await
        } else {
            io.unhedged(node, kind, admission.run(call)).await
        };
        result.unwrap_or_else(|error| {
            tracing::debug!(%error, reads = batch.reads.len(), "batched read failed; retrying each read separately");
            add(&io.stats.retries, 1);
            batch.reads.iter().for_each(|read| io.failed(self.route(*read).replica.target, error.kind()));
            None
        })
    }

    /// The method and the message. A single read uses the method that has no limit on its length.
    fn request(&self, batch: &Batch) -> (u16, Vec<u8>) {
        let ticket = self.io.tickets.reader();
        let request = |read: &usize| {
            let (wanted, route) = (&self.wanted[*read], self.route(*read));
            self.io.request_with(wanted, route.chain_version, route.replica, ticket(wanted.chunk.data.get()))
        };
        let reads: Vec<ReadRequest> = batch.reads.iter().map(request).collect();
        drop(ticket);
        let context = Some(self.io.context((0, 0)));
        match reads[..] {
            [read] => (method::READ, ReadRequest { context, ..read }.encode_to_vec()),
            _ => (method::READ_BATCH, ReadBatchRequest { context, reads }.encode_to_vec()),
        }
    }

    async fn call(&self, batch: &Batch, scatter: Option<&Arc<Scatter>>) -> Result<Answer, FsError> {
        let (net, address) = (self.io.net(), &self.route(batch.reads[0]).replica.address);
        let what = format!("{} reads from {address}", batch.reads.len());
        let mut recv = net.pool().alloc(batch.bytes as usize).await;
        scatter.into_iter().for_each(|scatter| recv.set_scatter(scatter.clone()));
        let (method, head) = self.request(batch);
        let call =
            Call { method, head: head.into(), send: None, recv: Some(recv), timeout: self.io.call_timeout };
        let response = net.call(address, call).await.map_err(|error| FsError::call(&what, error))?;
        let results = match method {
            method::READ => {
                let reply = Some(decode::<ReadReply>(&what, &response.head)?);
                vec![ReadResult { reply, ..ReadResult::default() }]
            }
            _ => decode::<ReadBatchReply>(&what, &response.head)?.results,
        };
        let mut data = response.data.ok_or_else(|| FsError::protocol(&what, "no data buffer"))?;
        if results.len() != batch.reads.len() {
            return Err(FsError::protocol(&what, format!("wrong number of results: {}", results.len())));
        }
        let expected: usize =
            batch.reads.iter().zip(&results).map(|(read, result)| self.payload_len(*read, result)).sum();
        if data.len() < expected {
            return Err(FsError::protocol(&what, format!("short reply of {} bytes", data.len())));
        }
        // A single read that is dirty may come with bytes, which do not count.
        data.set_len(expected);
        Ok(Answer { results, data, is_placed: scatter.is_some_and(|scatter| scatter.is_placed()) })
    }

    /// Verifies each read and hands it to `sink` at once, while its bytes are in the cache. `retry` gets the reads that
    /// have failed. Returns the placed reads with a wrong checksum: the program may have changed its buffer, so they
    /// must be repeated without placement before the replica is blamed.
    pub(crate) fn deliver(
        &self,
        batch: &Batch,
        answer: Answer,
        sink: &mut dyn ReplySink,
        mut retry: impl FnMut(usize),
    ) -> Batch {
        let (io, data) = (self.io, answer.data.freeze());
        let placement = self.placement.filter(|_| answer.is_placed);
        let (mut unverified, mut end, mut reads, mut bytes) = (Batch::default(), 0, 0, 0);
        for (&read, result) in batch.reads.iter().zip(&answer.results) {
            let len = self.payload_len(read, result);
            end += len;
            let Some(reply) = &result.reply else {
                let kind = u16::try_from(result.error_kind).map_or(ErrorKind::Internal, ErrorKind::from_code);
                io.failed(self.route(read).replica.target, kind);
                retry(read);
                continue;
            };
            if reply.dirty || !self.wanted[read].is_complete(len) {
                retry(read);
                continue;
            }
            let received = match placement {
                Some(placement)
                    if io.is_intact(reply, placement.memory.bytes(self.range(placement, read))) =>
                {
                    Received::Placed(len)
                }
                Some(placement) => {
                    placement.memory.zero(self.range(placement, read));
                    unverified.reads.push(read);
                    unverified.bytes += len as u32;
                    continue;
                }
                None if io.is_intact(reply, &data[end - len..end]) => {
                    Received::Buffer(data.slice(end - len..end))
                }
                None => {
                    add(&io.stats.checksum_mismatches, 1);
                    retry(read);
                    continue;
                }
            };
            (reads, bytes) = (reads + 1, bytes + len as u64);
            sink.receive(read, Ok(received));
        }
        add(&io.stats.reads, reads);
        add(&io.stats.bytes_read, bytes);
        unverified
    }
}
