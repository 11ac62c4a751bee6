//! The check's requests to the metadata server.

use crate::metaio::MetaIo;
use crate::{Credentials, Fs3, FsError};
use firefly_proto::meta::{
    Caller, DamageReply, DamageRequest, DataGeneration, FindReferencedReply, FindReferencedRequest,
    GetAttrRequest, InodeReply, ListFilesReply, ListFilesRequest, ListNamesReply, ListNamesRequest,
    ListedFile, StatFsReply, StatFsRequest,
};
use firefly_proto::methods::meta as method;
use firefly_types::{DataId, Generation, InodeId};
use fs3_core::shares::Data;
use fs3_core::snapshots::{View, is_read_only};
use prost::Message;
use std::collections::BTreeSet;

/// The server's limit for one [`FindReferencedRequest`].
const MAX_DATA_PER_REQUEST: usize = 1024;

pub(super) struct Metadata<'a> {
    io: &'a MetaIo,
    who: &'a Credentials,
}

impl<'a> Metadata<'a> {
    pub(super) fn new(fs: &'a Fs3, who: &'a Credentials) -> Self {
        Self { io: &fs.shared.meta, who }
    }

    async fn ask<Q: Message, R: Message + Default>(
        &self,
        what: &str,
        method: u16,
        request: impl Fn(Caller) -> Q + Sync,
    ) -> Result<R, FsError> {
        self.io.ask(what, method, self.who, request).await
    }

    pub(super) async fn inode_count(&self) -> Result<u64, FsError> {
        let request = |caller| StatFsRequest { caller: Some(caller), ..Default::default() };
        Ok(self.ask::<_, StatFsReply>("counting inodes", method::STAT_FS, request).await?.inodes)
    }

    async fn files(&self, after: u64, limit: u32, check_inline: bool) -> Result<ListFilesReply, FsError> {
        let request = |caller| ListFilesRequest { caller: Some(caller), after, limit, check_inline };
        self.ask("listing files", method::LIST_FILES, request).await
    }

    /// The current record of a file, after its writers have flushed. `None`: it no longer exists.
    pub(super) async fn file(&self, inode_id: u64) -> Result<Option<ListedFile>, FsError> {
        let read = || async {
            let files = self.files(inode_id.saturating_sub(1), 1, true).await?.files;
            Ok::<_, FsError>(files.into_iter().find(|file| super::rules::inode_of(file) == inode_id))
        };
        let file = read().await?;
        if !file.as_ref().is_some_and(|file| file.has_writer) {
            return Ok(file);
        }
        let request = |caller| GetAttrRequest { caller: Some(caller), inode_id, ..Default::default() };
        let flushed = self.ask::<_, InodeReply>("reading attributes", method::GET_ATTR, request).await;
        if let Err(error) = flushed {
            // The file was removed, or its writer waits for storage. Neither is a reason to end the check.
            tracing::debug!(%error, inode_id, "the file's writers did not flush their changes");
        }
        read().await
    }

    pub(super) async fn damage(&self, suspects: &[u64], check: bool) -> Result<DamageReply, FsError> {
        let suspects = &suspects[..suspects.len().min(MAX_DATA_PER_REQUEST)];
        let request = |caller| DamageRequest { caller: Some(caller), suspects: suspects.to_vec(), check };
        self.ask("listing damaged files", method::DAMAGE, request).await
    }

    pub(super) async fn names(&self, cursor: &[u8]) -> Result<ListNamesReply, FsError> {
        let request = |caller| ListNamesRequest { caller: Some(caller), cursor: cursor.to_vec() };
        self.ask("listing directory entries", method::LIST_NAMES, request).await
    }

    /// Removes those data from the set that are shared, being erasure-coded or queued for deletion.
    pub(super) async fn remove_referenced(&self, suspects: &mut BTreeSet<Data>) -> Result<(), FsError> {
        let wire =
            |(data, generation): &Data| DataGeneration { data_id: data.get(), generation: generation.get() };
        let all: Vec<DataGeneration> = suspects.iter().map(wire).collect();
        for some in all.chunks(MAX_DATA_PER_REQUEST) {
            let request = |caller| FindReferencedRequest { caller: Some(caller), data: some.to_vec() };
            let reply: FindReferencedReply =
                self.ask("finding references to data", method::FIND_REFERENCED, request).await?;
            for data in reply.data {
                suspects.remove(&(DataId(data.data_id), Generation(data.generation)));
            }
        }
        Ok(())
    }
}

/// A cursor over all files, and then over their versions in snapshots.
pub(super) struct FilePages {
    /// `None` after the last page.
    after: Option<u64>,
    check_inline: bool,
}

impl FilePages {
    pub(super) fn new(check_inline: bool) -> Self {
        Self { after: Some(0), check_inline }
    }

    pub(super) async fn next(&mut self, metadata: &Metadata<'_>) -> Result<Option<ListFilesReply>, FsError> {
        let Some(after) = self.after else { return Ok(None) };
        let page = metadata.files(after, 0, self.check_inline).await?;
        self.after = match page.next {
            0 if is_read_only(InodeId(after)) => None,
            // A server without snapshots has no inode after this number.
            0 => Some(View::Listing.of(InodeId(0)).0),
            next => Some(next),
        };
        Ok(Some(page))
    }
}
