//! Batched deletion of the chunks of many files, for garbage collection.

use crate::FsError;
use crate::chunkio::{ChunkIo, MOST_PATIENCE, decode};
use crate::parallel::all;
use crate::retry::Retry;
use firefly_net::Call;
use firefly_proto::methods::storage as method;
use firefly_proto::storage::{FileKey, RemoveFilesReply, RemoveFilesRequest};
use firefly_types::{ChainId, DataId, ErrorKind, Generation, WireError};
use fs3_core::layout::Layout;
use futures::future::BoxFuture;
use prost::Message;
use std::collections::BTreeMap;
use std::fmt::Display;

/// Files per request.
const BATCH_SIZE: usize = 128;

type DataKey = (DataId, Generation);

/// The result of a batched deletion.
#[derive(Debug, Default)]
pub struct RemovedFiles {
    /// Total number of deleted chunks.
    pub chunks: u64,
    /// Files that still have chunks, by their index in the request, with the cause. A file can
    /// appear once per chain.
    pub left: Vec<(usize, FsError)>,
}

impl ChunkIo {
    /// Deletes all chunks of files that will never be written again.
    pub(crate) async fn remove_files(&self, files: &[(DataId, Generation, Layout)]) -> RemovedFiles {
        let mut chains: BTreeMap<ChainId, Vec<usize>> = BTreeMap::new();
        for (index, (.., layout)) in files.iter().enumerate() {
            for chain in layout.chains() {
                let indices = chains.entry(*chain).or_default();
                // A layout may name a chain twice.
                if indices.last() != Some(&index) {
                    indices.push(index);
                }
            }
        }
        let mut calls: Vec<BoxFuture<'_, RemovedFiles>> = Vec::new();
        for (chain, indices) in &chains {
            for indices in indices.chunks(BATCH_SIZE) {
                calls.push(Box::pin(self.remove_from_chain(*chain, files, indices)));
            }
        }
        let mut removed = RemovedFiles::default();
        for RemovedFiles { chunks, left } in all(calls).await {
            removed.chunks += chunks;
            removed.left.extend(left);
        }
        removed
    }

    async fn remove_from_chain(
        &self,
        chain: ChainId,
        files: &[(DataId, Generation, Layout)],
        indices: &[usize],
    ) -> RemovedFiles {
        let (mut chunks, mut left): (u64, Vec<usize>) = (0, indices.to_vec());
        let what = format!("removal of the chunks of {} files on chain {chain}", indices.len());
        let mut retry = Retry::new(&what, &self.stats, &self.session);
        while !left.is_empty() {
            let version = self.routing().current().version();
            let wanted: Vec<DataKey> = left.iter().map(|index| (files[*index].0, files[*index].1)).collect();
            let error = match self.remove_once(&what, chain, &wanted).await {
                Ok(reply) => {
                    chunks += u64::from(reply.removed);
                    let before = left.len();
                    left = reply.left.iter().filter_map(|nth| left.get(*nth as usize).copied()).collect();
                    let has_more = reply.error_kind == 0 && reply.removed > 0;
                    if has_more || left.len() < before {
                        continue;
                    }
                    let kind =
                        u16::try_from(reply.error_kind).map_or(ErrorKind::Internal, ErrorKind::from_code);
                    FsError::Remote { what: what.clone(), error: WireError::new(kind, reply.error) }
                }
                Err(error) => error,
            };
            let last = match error.kind().is_retryable() {
                true => retry.again(error, self.routing().wait_newer(version, MOST_PATIENCE)).await.err(),
                false => Some(error),
            };
            if let Some(error) = last {
                return RemovedFiles {
                    chunks,
                    left: left.into_iter().map(|index| (index, error.clone())).collect(),
                };
            }
        }
        retry.done();
        RemovedFiles { chunks, left: Vec::new() }
    }

    async fn remove_once(
        &self,
        what: &(dyn Display + Sync),
        chain: ChainId,
        files: &[DataKey],
    ) -> Result<RemoveFilesReply, FsError> {
        let routing = self.routing().current();
        let Some((chain_version, head)) =
            routing.chain(chain).and_then(|c| Some((c.version, c.serving.first()?.clone())))
        else {
            return Err(self.nobody_serves(what, chain));
        };
        let request = RemoveFilesRequest {
            context: Some(self.context((0, 0))),
            chain_id: chain.get(),
            chain_version,
            target_id: head.target.get(),
            files: files.iter().map(|(d, g)| FileKey { data_id: d.get(), generation: g.get() }).collect(),
        };
        let call = Call {
            method: method::REMOVE_FILES,
            head: request.encode_to_vec().into(),
            send: None,
            recv: None,
            timeout: self.update_timeout,
        };
        let answer = self.net().call(&head.address, call).await;
        decode(what, &answer.map_err(|error| FsError::call(what, error))?.head)
    }
}
