//! Bulk work for the metadata server: copy-on-write, erasure coding and its rebuild. The server reads and writes the
//! chunks as a client does, so the data never pass through the metadata server.

use crate::server::Server;
use crate::service::updated;
use crate::wire::{self, bad};
use firefly_metrics::{Sample, names};
use firefly_net::{Reply, Request};
use firefly_proto::storage as pb;
use firefly_types::{ChainVersion, ErrorKind, TargetId, WireError};
use fs3_chunks::{COPY_DEADLINE, ChunkClient, FsError};
use fs3_core::target::{Event, Meta, payload_crc};
use prost::Message;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::{OnceCell, Semaphore};

/// Stripes that a server works on at a time. Each holds up to 19 MiB.
const MAX_STRIPES: usize = 8;

pub(crate) struct Tasks {
    client: OnceCell<ChunkClient>,
    stripes: Semaphore,
    copied: AtomicU64,
    encoded: AtomicU64,
    rebuilt: AtomicU64,
}

fn failure(error: &FsError) -> WireError {
    WireError::new(error.kind(), error.to_string())
}

impl Tasks {
    pub(crate) fn new() -> Self {
        let (client, stripes) = (OnceCell::new(), Semaphore::new(MAX_STRIPES));
        Self { client, stripes, copied: 0.into(), encoded: 0.into(), rebuilt: 0.into() }
    }

    pub(crate) fn samples(&self) -> [Sample; 3] {
        let kinds = [("copy", &self.copied), ("encode", &self.encoded), ("rebuild", &self.rebuilt)];
        kinds.map(|(kind, count)| names::TASKS.counts(&[kind], count.load(Relaxed)))
    }

    async fn client(&self, server: &Server) -> Result<&ChunkClient, WireError> {
        let config = &server.shared.config;
        let connect = || ChunkClient::connect(&config.manager, config.identity.clone());
        self.client.get_or_try_init(connect).await.map_err(|error| failure(&error))
    }

    pub(crate) async fn copy(&self, server: &Server, request: &Request) -> Result<Reply, WireError> {
        let began = crate::clock::now();
        let task: pb::CopyRequest = wire::decode(&request.head)?;
        let message = task.update.ok_or_else(|| bad("the copy names no update"))?;
        let host = server.host(TargetId(message.target_id))?;
        let read =
            async { self.client(server).await?.read_for_copy(&task).await.map_err(|error| failure(&error)) };
        let bytes = tokio::time::timeout(COPY_DEADLINE, read).await.ok();
        // The leader may have given up by then, and a client may have written to the chunk.
        let Some(bytes) = bytes.filter(|_| crate::clock::now().since(began) < COPY_DEADLINE).transpose()?
        else {
            return Err(WireError::new(
                ErrorKind::Unavailable,
                "cannot read the source of the copy in time; retry",
            ));
        };
        if bytes.is_empty() {
            return Ok(Reply::head(pb::UpdateReply::default().encode_to_vec()));
        }
        let message =
            pb::UpdateRequest { kind: pb::UpdateKind::Write.into(), crc32c: payload_crc(&bytes), ..message };
        let (update, chain_version) =
            (wire::update(&message, Some(bytes))?, ChainVersion(message.chain_version));
        let Meta { version, length, .. } =
            updated(host.ask(|reply| Event::Update { reply, chain_version, update }).await?)?;
        self.copied.fetch_add(1, Relaxed);
        Ok(Reply::head(pb::UpdateReply { version, chunk_length: length }.encode_to_vec()))
    }

    pub(crate) async fn stripe(&self, server: &Server, request: &Request) -> Result<Reply, WireError> {
        let task: pb::StripeRequest = wire::decode(&request.head)?;
        let context = wire::context(task.context.as_ref())?;
        let _permit = self.stripes.acquire().await;
        server.host(TargetId(task.target_id))?.check_request(&context, ChainVersion(task.chain_version))?;
        let has_written =
            self.client(server).await?.run_stripe(&task).await.map_err(|error| failure(&error))?;
        if task.rebuild.is_some() { &self.rebuilt } else { &self.encoded }
            .fetch_add(has_written.into(), Relaxed);
        Ok(Reply::head(pb::StripeReply { has_written }.encode_to_vec()))
    }
}
