//! Salvage and deletion of orphaned data. The client only proposes data. The metadata server checks that no file refers to
//! them, and it deletes the chunks.

use crate::cache::changes::Scope;
use crate::connection::reply_inode;
use crate::{Credentials, Fs3, FsError, Inode, Orphan};
use firefly_proto::meta::{AdoptRequest, DiscardReply, DiscardRequest, InodeReply, Layout, OrphanedData};
use firefly_proto::methods::meta as method;

/// Orphans in one request. With the longest layouts they still fit in its head.
const BATCH: usize = 64;

fn wire_layout(orphan: &Orphan) -> Layout {
    let chains = orphan.layout.chains().iter().map(|chain| chain.get()).collect();
    Layout { chunk_bytes: orphan.layout.chunk_bytes(), chains }
}

impl Fs3 {
    /// Gives the data to an empty file. Refused if another file refers to them.
    pub async fn adopt(&self, who: &Credentials, inode_id: u64, orphan: &Orphan) -> Result<Inode, FsError> {
        // In a large file system, the server's scan takes longer than the retries of one request.
        self.propose(who, &[], false).await?;
        let request = |caller| AdoptRequest {
            caller: Some(caller),
            inode_id,
            data_id: orphan.data.get(),
            generation: orphan.generation.get(),
            length: orphan.length,
            layout: Some(wire_layout(orphan)),
        };
        let what = "salvaging orphaned data";
        let reply: InodeReply =
            self.shared.meta.change(what, method::ADOPT, (who, Scope::Unknown), request).await?;
        reply_inode(what, reply.inode)
    }

    /// Deletes the data permanently, except those that a file refers to. Returns the number of chunks deleted so far, and the
    /// error that ended the work early. Chunks on unreachable servers are deleted in the background.
    pub async fn discard(&self, orphans: &[Orphan]) -> (u64, Option<FsError>) {
        let mut chunks = 0;
        for (nth, batch) in orphans.chunks(BATCH).enumerate() {
            match self.propose(&Credentials::ROOT, batch, nth == 0).await {
                Ok(reply) => {
                    chunks += reply.chunks;
                    if reply.in_use > 0 {
                        tracing::warn!(
                            count = reply.in_use,
                            "kept data that looked orphaned, because a file refers to them"
                        );
                    }
                }
                Err(error) => return (chunks, Some(error)),
            }
        }
        (chunks, None)
    }

    /// Proposes data for deletion, and waits until the server has checked them.
    async fn propose(
        &self,
        who: &Credentials,
        orphans: &[Orphan],
        rescan: bool,
    ) -> Result<DiscardReply, FsError> {
        let candidate = |orphan: &Orphan| OrphanedData {
            data_id: orphan.data.get(),
            generation: orphan.generation.get(),
            layout: Some(wire_layout(orphan)),
        };
        let candidates: Vec<_> = orphans.iter().map(candidate).collect();
        let request =
            |caller| DiscardRequest { caller: Some(caller), candidates: candidates.clone(), rescan };
        loop {
            match self.shared.meta.ask("checking orphaned data", method::DISCARD, who, request).await {
                Ok(DiscardReply { pending: true, .. }) => {}
                done => return done,
            }
        }
    }
}
