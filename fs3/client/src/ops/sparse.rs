//! Preallocation and the search for holes ([`crate::sparse`]).

use crate::{File, Fs3, FsError};
use firefly_types::ErrorKind;
use futures::future::BoxFuture;

impl Fs3 {
    /// Preallocates `len` bytes at `offset`, and extends the file unless `keep_size`. Space past
    /// the end of the file is checked but not reserved. The space is guaranteed once the file is
    /// synced or flushed.
    pub async fn allocate(&self, file: &File, offset: u64, len: u64, keep_size: bool) -> Result<(), FsError> {
        let (id, end) = (file.inode_id(), offset.saturating_add(len));
        let (space, attr) = tokio::try_join!(self.statfs(id), self.getattr(id))?;
        let (beyond, stored) = (end.saturating_sub(attr.length), attr.stored_bytes.unwrap_or(attr.length));
        let missing = beyond.min(len).max(len.saturating_sub(stored));
        // A total of zero means that the servers have not reported yet.
        let free = if space.total_bytes == 0 { u64::MAX } else { space.free_bytes };
        if missing > free {
            let message =
                format!("cannot allocate {missing} bytes: only {free} bytes of disk space are free");
            let error = FsError::invalid(ErrorKind::NoSpace, message);
            return Err(self.shared.full_disk.explain(&self.shared.meta.connection, error).await);
        }
        file.extend(if keep_size { 0 } else { end }).await?;
        file.inode.preallocate(offset..end.min(file.length()), free).await
    }
}

impl File {
    /// The first offset from `offset` on that is data if `content`, or a hole otherwise. `None`: no
    /// data follow. The end of the file counts as a hole.
    pub fn seek(&self, offset: u64, content: bool) -> BoxFuture<'_, Result<Option<u64>, FsError>> {
        Box::pin(async move {
            let found = self.inode.seek(offset, content).await?;
            self.report()?;
            Ok(found)
        })
    }
}
