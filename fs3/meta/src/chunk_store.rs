//! The metadata server's access to chunks on storage servers.

use crate::schema::FileLayout;
use firefly_net::Identity;
use firefly_types::{ChainId, ClientId, DataId, ErrorKind, Generation, WireError};
use fs3_chunks::{ChunkClient, Rebuilt};
use fs3_core::coding::Coded;
use fs3_core::layout::Layout;
use fs3_core::shares::{Data, Share, Shares, Span};
use fs3_core::sparse::HoleMap;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::StreamExt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use tokio::sync::{OnceCell, SemaphorePermit};

/// Removals in flight, if each file needs its own call.
const MAX_CONCURRENT_CALLS: usize = 8;

/// Data that nothing refers to.
#[derive(Clone, Debug)]
pub struct Garbage {
    /// The data id.
    pub data: DataId,
    /// The generation of the data.
    pub generation: Generation,
    /// The chains that may have chunks of it.
    pub layout: FileLayout,
}

/// The result of [`ChunkRemover::remove_all`].
#[derive(Clone, Debug, Default)]
pub struct Removed {
    /// The number of chunks removed.
    pub chunks: u64,
    /// The indexes of the files that still have chunks, each with an error message. An index may repeat.
    pub left: Vec<(usize, String)>,
}

/// The operations that the metadata server itself performs on chunks.
pub trait ChunkRemover: Send + Sync + 'static {
    /// Sets the leader's term, before any other call.
    fn set_term(&self, _term: u32) {}

    /// Returns once storage servers refuse the requests of earlier leaders. Every other request also waits for that.
    fn fence(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns once storage servers refuse the requests that the client has sent so far.
    fn fence_client(&self, _client: ClientId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Removes all chunks of this generation of `data` on every chain of `layout`, and returns how
    /// many there were. Repeating it is harmless. The error is a message for the log.
    fn remove<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<u64, String>>;

    /// As [`ChunkRemover::remove`], of many files.
    fn remove_all<'a>(&'a self, garbage: &'a [Garbage]) -> BoxFuture<'a, Removed> {
        Box::pin(async move {
            let mut removals: Vec<BoxFuture<'_, (usize, Result<u64, String>)>> = Vec::new();
            for (index, Garbage { data, generation, layout }) in garbage.iter().enumerate() {
                let removal = self.remove(*data, *generation, layout);
                removals.push(removal.map(move |removed| (index, removed)).boxed());
            }
            let mut running = futures::stream::iter(removals).buffer_unordered(MAX_CONCURRENT_CALLS);
            let mut all = Removed::default();
            while let Some((index, removed)) = running.next().await {
                match removed {
                    Ok(chunks) => all.chunks += chunks,
                    Err(error) => all.left.push((index, error)),
                }
            }
            all
        })
    }

    /// Removes all bytes of this generation of `data` from `length` on. Repeating it is harmless.
    fn cut<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
        length: u64,
    ) -> BoxFuture<'a, Result<(), WireError>>;

    /// Copies chunks of one file's data to the same positions in another's. Both are on the chains of `layout`, unless the
    /// source is `coded`. Repeating it is harmless as long as nobody writes there.
    fn copy<'a>(
        &'a self,
        _from: &'a Share,
        _coded: Option<&'a Arc<Coded>>,
        _to: Data,
        _layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), WireError>> {
        Box::pin(std::future::ready(Err(WireError::new(
            ErrorKind::Unsupported,
            "this server does not support clones",
        ))))
    }

    /// Removes some chunks of `data`. Repeating it is harmless.
    fn remove_some<'a>(
        &'a self,
        _data: Data,
        _span: Span,
        _layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(std::future::ready(Err("this server does not support clones".into())))
    }

    /// Writes chunks of a file, which nobody changes, as erasure-coded data. Releases `slot` when it only waits.
    fn encode<'a>(
        &'a self,
        _from: &'a Shares,
        _holes: &'a HoleMap,
        _layout: &'a FileLayout,
        _to: DataId,
        _coded: &'a Coded,
        _slot: SemaphorePermit<'a>,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(std::future::ready(Err("this server does not support erasure coding".into())))
    }

    /// Rebuilds the chunks of these stripes that are missing or corrupt on a chain. Repeating it is harmless.
    fn refill<'a>(
        &'a self,
        _data: DataId,
        _coded: &'a Coded,
        _chain: ChainId,
        _stripes: Range<u32>,
    ) -> BoxFuture<'a, Result<Rebuilt, String>> {
        Box::pin(std::future::ready(Err("this server does not support erasure coding".into())))
    }

    /// Writes the first bytes of `data`, which has no chunks yet.
    fn write<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
        bytes: &'a [u8],
    ) -> BoxFuture<'a, Result<(), WireError>>;
}

/// Removes chunks as any other client would, through `fs3-chunks`.
pub struct ClusterChunks {
    /// The manager's address and who connects to it; `None` if the client was given.
    cluster: Option<(String, Identity)>,
    term: OnceLock<u32>,
    client: OnceCell<ChunkClient>,
}

impl ClusterChunks {
    /// Connects to the cluster of `manager` on first use.
    pub fn new(manager: String, identity: Identity) -> Self {
        Self { cluster: Some((manager, identity)), term: OnceLock::new(), client: OnceCell::new() }
    }

    /// Uses a client that is connected already.
    pub fn with_client(client: ChunkClient) -> Self {
        Self { cluster: None, term: OnceLock::new(), client: client.into() }
    }

    async fn client(&self) -> Result<&ChunkClient, String> {
        let connect = || {
            let (manager, identity) = self.cluster.as_ref().expect("there is a client or an address");
            ChunkClient::connect_as_leader(manager, identity.clone(), self.term.get().copied().unwrap_or(0))
        };
        self.client.get_or_try_init(connect).await.map_err(|e| e.to_string())
    }

    async fn client_for(&self, layout: &FileLayout) -> Result<(&ChunkClient, Layout), WireError> {
        let client = self.client().await.map_err(|why| WireError::new(ErrorKind::Unavailable, why))?;
        Ok((client, chunk_layout(layout).map_err(|why| WireError::new(ErrorKind::Corrupt, why))?))
    }
}

fn wire_error(error: fs3_chunks::FsError) -> WireError {
    WireError::new(error.kind(), error.to_string())
}

pub(crate) fn chunk_layout(layout: &FileLayout) -> Result<Layout, String> {
    let chains = layout.chains.iter().copied().map(ChainId).collect();
    Layout::new(layout.chunk_bytes, chains).map_err(|e| e.to_string())
}

impl ChunkRemover for ClusterChunks {
    fn set_term(&self, term: u32) {
        let _ = self.term.set(term);
    }

    fn fence(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { self.client().await.map(drop) })
    }

    fn fence_client(&self, client: ClientId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(
            async move { self.client().await?.revoke_session(client.0).await.map_err(|e| e.to_string()) },
        )
    }

    fn remove<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<u64, String>> {
        Box::pin(async move {
            let (client, layout) = (self.client().await?, chunk_layout(layout)?);
            client.remove_range(data, generation, &layout, 0).await.map_err(|e| e.to_string())
        })
    }

    fn remove_all<'a>(&'a self, garbage: &'a [Garbage]) -> BoxFuture<'a, Removed> {
        Box::pin(async move {
            let (mut all, mut indexes, mut files) = (Removed::default(), Vec::new(), Vec::new());
            for (index, one) in garbage.iter().enumerate() {
                match chunk_layout(&one.layout) {
                    Ok(layout) => {
                        indexes.push(index);
                        files.push((one.data, one.generation, layout));
                    }
                    Err(error) => all.left.push((index, error)),
                }
            }
            match self.client().await {
                Ok(client) => {
                    let removed = client.remove_files(&files).await;
                    all.chunks = removed.chunks;
                    all.left
                        .extend(removed.left.iter().map(|(nth, error)| (indexes[*nth], error.to_string())));
                }
                Err(error) => all.left.extend(indexes.iter().map(|index| (*index, error.clone()))),
            }
            all
        })
    }

    fn cut<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
        length: u64,
    ) -> BoxFuture<'a, Result<(), WireError>> {
        Box::pin(async move {
            let (client, layout) = self.client_for(layout).await?;
            client.cut(data, generation, &layout, length).await.map_err(wire_error)
        })
    }

    fn copy<'a>(
        &'a self,
        from: &'a Share,
        coded: Option<&'a Arc<Coded>>,
        to: Data,
        layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), WireError>> {
        Box::pin(async move {
            let (client, layout) = self.client_for(layout).await?;
            client.copy(from, coded, to, &layout).await.map_err(wire_error)
        })
    }

    fn encode<'a>(
        &'a self,
        from: &'a Shares,
        holes: &'a HoleMap,
        layout: &'a FileLayout,
        to: DataId,
        coded: &'a Coded,
        slot: SemaphorePermit<'a>,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let (client, layout) = (self.client().await?, chunk_layout(layout)?);
            let versions = client.chain_versions(coded);
            client.encode(from, holes, &layout, to, coded).await.map_err(|e| e.to_string())?;
            drop(slot);
            client.confirm(to, coded, versions).await.map_err(|e| e.to_string())
        })
    }

    fn refill<'a>(
        &'a self,
        data: DataId,
        coded: &'a Coded,
        chain: ChainId,
        stripes: Range<u32>,
    ) -> BoxFuture<'a, Result<Rebuilt, String>> {
        Box::pin(async move {
            self.client().await?.rebuild(data, coded, chain, stripes).await.map_err(|e| e.to_string())
        })
    }

    fn remove_some<'a>(
        &'a self,
        data: Data,
        span: Span,
        layout: &'a FileLayout,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let (client, layout) = (self.client().await?, chunk_layout(layout)?);
            client.remove_some(data, span, &layout).await.map_err(|e| e.to_string())
        })
    }

    fn write<'a>(
        &'a self,
        data: DataId,
        generation: Generation,
        layout: &'a FileLayout,
        bytes: &'a [u8],
    ) -> BoxFuture<'a, Result<(), WireError>> {
        Box::pin(async move {
            let (client, layout) = self.client_for(layout).await?;
            client.write(data, generation, &layout, bytes).await.map_err(wire_error)
        })
    }
}
