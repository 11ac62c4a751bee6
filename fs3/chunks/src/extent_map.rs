//! Queries for the byte ranges of a file that hold data.

use crate::FsError;
use crate::chunkio::{ChunkIo, decode};
use firefly_proto::methods::storage as method;
use firefly_proto::storage::{MapReply, MapRequest};
use firefly_types::ChainId;
use prost::Message;
use std::ops::Range;

/// Chunks of a file on one chain.
#[derive(Clone, Copy, Debug)]
pub struct ChainChunks {
    pub chain: ChainId,
    pub data: (u64, u32),
    pub from: u32,
    pub stride: u32,
    pub count: u32,
    pub chunk_bytes: u32,
}

impl ChunkIo {
    /// Returns how many of the chunks the reply covers, and their data extents.
    pub async fn map(&self, part: ChainChunks) -> Result<(u32, Vec<Range<u64>>), FsError> {
        let what = format!("reading the extent map of data d{} on chain {}", part.data.0, part.chain);
        let head = self
            .ask_tail(&what, part.chain, method::MAP, |chain_version, target| {
                let request = MapRequest {
                    context: Some(self.context_for(part.data.0, (0, 0))),
                    chain_id: part.chain.get(),
                    chain_version,
                    target_id: target.get(),
                    data_id: part.data.0,
                    generation: part.data.1,
                    from_index: part.from,
                    stride: part.stride,
                    count: part.count,
                    chunk_bytes: part.chunk_bytes,
                };
                request.encode_to_vec()
            })
            .await?;
        let reply: MapReply = decode(&what, &head)?;
        if reply.count == 0 || reply.count > part.count || !reply.bounds.is_sorted() {
            return Err(FsError::protocol(&what, "malformed extent map"));
        }
        Ok((reply.count, reply.bounds.as_chunks::<2>().0.iter().map(|[from, to]| *from..*to).collect()))
    }
}
