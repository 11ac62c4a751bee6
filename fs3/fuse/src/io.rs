//! Opening, reading and writing files.

use crate::attr::{errno, inode_errno};
use crate::caller::Caller;
use crate::fs::{Core, open_mode};
use crate::handles::Opened;
use crate::kernel::{
    CopyRange, Errno, FileAttr, FileHandle, FopenFlags, LockOwner, ReplyData, ReplyEmpty, ReplyLseek,
    ReplyOpen, ReplyWrite,
};
use crate::known::{Name, hash};
use crate::outage::not_fenced;
use crate::stale_retry::Intent;
use fs3_client::{Credentials, Data, Durability, File, FsError, Inode, SetAttr, Source};
use std::sync::Arc;
use std::time::Duration;

/// What a write must have reached when it returns, from the flags of open(2).
pub(crate) fn durability(flags: i32) -> Durability {
    // O_SYNC includes the bit of O_DSYNC.
    if flags & libc::O_SYNC == libc::O_SYNC {
        Durability::Synced
    } else if flags & libc::O_DSYNC != 0 {
        Durability::DataSynced
    } else if flags & libc::O_DIRECT != 0 {
        Durability::Direct
    } else {
        Durability::Buffered
    }
}

/// Mode without the bits that a write by somebody without privilege takes away, if it has them:
/// set-user-id, and set-group-id where the group may execute.
pub(crate) fn without_privilege(mode: u32) -> Option<u32> {
    let mut left = mode & !libc::S_ISUID;
    if mode & libc::S_IXGRP != 0 {
        left &= !libc::S_ISGID;
    }
    (left != mode).then_some(left & 0o7777)
}

pub(crate) fn answer(result: Result<(), FsError>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(&error)),
    }
}

/// As [`answer`], of an open file: that it is gone is no ENOENT, for nobody has named it.
pub(crate) fn answer_open(result: Result<(), FsError>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(inode_errno(&error)),
    }
}

pub(crate) async fn lseek(file: &File, offset: i64, whence: i32, reply: ReplyLseek) {
    let content = match whence {
        libc::SEEK_DATA => true,
        libc::SEEK_HOLE => false,
        _ => return reply.error(Errno::EINVAL),
    };
    let Ok(from) = u64::try_from(offset) else { return reply.error(Errno::ENXIO) };
    match file.seek(from, content).await {
        Ok(Some(found)) => reply.offset(found as i64),
        Ok(None) => reply.error(Errno::ENXIO),
        Err(error) => reply.error(errno(&error)),
    }
}

pub(crate) fn reply_read(
    file: &File,
    (offset, size): (u64, u32),
    read: Result<[Data; 2], FsError>,
    reply: ReplyData,
) {
    match read {
        Ok([first, second]) => reply.parts([&first, &second]),
        Err(error) => {
            tracing::warn!(inode = file.inode_id(), offset, size, %error, "read failed");
            reply.error(errno(&error));
        }
    }
}

impl Core {
    pub(crate) async fn read(&self, file: &File, offset: u64, size: u32, direct: bool, reply: ReplyData) {
        reply_read(file, (offset, size), file.read_parts(offset, size as usize, direct).await, reply);
    }

    /// Flags of an opened file, and what the kernel must forget first.
    async fn opened(&self, inode: &Inode, file: &File, flags: i32) -> FopenFlags {
        let has_attributes = self.known.has_attributes(inode);
        if !has_attributes {
            self.drop_attributes(inode.inode_id);
        }
        // Of a file that is being written the kernel must keep neither pages nor the length: it overlooks changes that
        // another node makes in the moment of a write here. Older kernels cannot map what they do not keep, so there
        // this holds only where no mapping is lost or where several nodes write.
        let is_written = inode.shared || file.is_written_here();
        let may_be_mapped = flags & libc::O_ACCMODE != libc::O_WRONLY;
        let is_direct = flags & (libc::O_DIRECT | libc::O_APPEND) != 0
            || (is_written && (inode.shared || self.maps_direct() || !may_be_mapped));
        let pages = &self.known.pages;
        if !is_direct && flags & libc::O_TRUNC == 0 {
            if self.known.may_lack_size(inode) {
                pages.adopt_unknown(inode.inode_id);
            }
            if pages.is_outdated(inode) {
                self.refresh_pages(inode).await;
            }
        }
        let keep_pages = may_be_mapped && pages.open(inode, has_attributes);
        if is_direct {
            FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES
        } else if keep_pages {
            FopenFlags::FOPEN_KEEP_CACHE
        } else {
            FopenFlags::empty()
        }
    }

    pub(crate) fn add_handle(&self, file: File, flags: i32, answer: FopenFlags) -> FileHandle {
        let is_cached = !answer.contains(FopenFlags::FOPEN_DIRECT_IO);
        FileHandle(self.files.add(Opened::new(file, flags, &self.mappings, is_cached)))
    }

    pub(crate) async fn open_file(
        &self,
        caller: Caller,
        id: u64,
        flags: i32,
    ) -> Result<(Inode, File), FsError> {
        match self.fs.open_cached(&caller.unchecked(&self.fs), id, open_mode(flags)) {
            Some(opened) => Ok(opened),
            None => self.fs.open_on_server(&caller.credentials(&self.fs), id, open_mode(flags)).await,
        }
    }

    pub(crate) async fn open(&self, caller: Caller, id: u64, flags: i32, reply: ReplyOpen) {
        let changing = (flags & libc::O_TRUNC != 0).then(|| self.changing(id));
        let opened = self.open_file(caller, id, flags).await;
        drop(changing);
        match opened {
            Ok((inode, file)) => {
                if flags & libc::O_TRUNC != 0 {
                    self.changed_here();
                    self.known.changed(id);
                    self.known.pages.replied(&inode, self.known.is_changing(id));
                }
                self.stale_retries.finished(caller.thread());
                if self.options.relatime
                    && !self.options.read_only
                    && flags & (libc::O_WRONLY | libc::O_NOATIME) == 0
                {
                    self.fs.accessed(&inode);
                }
                let answer = if caller.is_alias() {
                    self.drop_pages(id).await;
                    FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES
                } else {
                    self.opened(&inode, &file, flags).await
                };
                let answer = self.avoid_locked_pages(id, flags, answer).await;
                reply.opened(self.add_handle(file, flags, answer), answer);
            }
            Err(error) => reply.error(self.refused(caller.thread(), Intent::Use, &error)),
        }
    }

    pub(crate) async fn create(
        &self,
        caller: Caller,
        parent: u64,
        name: &[u8],
        mode: u32,
        flags: i32,
        reply: ReplyOpen,
    ) {
        let (exclusive, asked, who) =
            (flags & libc::O_EXCL != 0, self.fs.asking(), caller.credentials(&self.fs));
        match self.fs.create(&who, parent, name, mode, exclusive, open_mode(flags)).await {
            Ok((inode, file)) => {
                self.stale_retries.finished(caller.thread());
                self.changed_here();
                let answer = self.opened(&inode, &file, flags).await;
                let handle = self.add_handle(file, flags, answer);
                // The kernel takes one time for both.
                let created = |attr: &FileAttr, attr_ttl: &Duration, entry_ttl: &Duration| {
                    reply.created(attr_ttl.min(entry_ttl), attr, handle, answer);
                };
                self.reply_new_entry(&inode, Name { parent, name }, asked, created).await;
            }
            Err(error) => reply.error(self.refused(caller.thread(), Intent::Create(hash(name)), &error)),
        }
    }

    /// Close of one descriptor by a process.
    pub(crate) async fn flush(&self, file: &Opened, process: LockOwner, reply: ReplyEmpty) {
        self.mappings.merged(file.inode_id()).await;
        let result = if self.options.relaxed_close { file.start_flush().await } else { file.flush().await };
        file.announce_overwrites().await;
        file.note_close(&self.ranks, &result);
        self.release_process_locks(file.inode_id(), process.0).await;
        if file.writable() {
            self.changed_here();
        }
        answer_open(result, reply);
    }

    /// Close of the last one.
    pub(crate) async fn release(&self, handle: FileHandle, file: &Arc<Opened>, reply: Option<ReplyEmpty>) {
        self.mappings.merged(file.inode_id()).await;
        // Others may wait for the locks that end with it.
        self.release_file_locks(file.inode_id(), handle.0).await;
        // The kernel ignores the result, and its other background requests would queue behind this one.
        reply.into_iter().for_each(ReplyEmpty::ok);
        if let Err(error) = self.close(file).await {
            tracing::debug!(inode = file.inode_id(), %error, "cannot close the file");
        }
        if file.writable() {
            self.changed_here();
        }
    }

    /// Without an `offset`, it appends.
    #[allow(clippy::too_many_arguments, reason = "one request's fields")]
    pub(crate) async fn write_data(
        &self,
        caller: Caller,
        id: u64,
        file: &File,
        offset: Option<u64>,
        data: Source<'_>,
        durability: Durability,
        kill: bool,
        reply: ReplyWrite,
    ) {
        if kill && let Err(error) = self.drop_privilege(file).await {
            return reply.error(errno(&error));
        }
        let (_writing, bytes) = (self.changing(id), data.len());
        match file.write(offset, data, durability).await {
            Ok(()) => {
                if caller.is_alias() {
                    self.drop_pages(id).await;
                }
                reply.written(bytes as u32);
            }
            Err(error) => {
                tracing::warn!(inode = id, ?offset, bytes, %error, "write failed");
                // The kernel believes that the file has grown.
                self.drop_attributes(id);
                reply.error(errno(&error));
            }
        }
    }

    /// Copies by sharing the data. Where that cannot be, the kernel does it with reads and writes.
    pub(crate) async fn copy_range(
        &self,
        caller: Caller,
        from: &File,
        to: &Arc<Opened>,
        range: CopyRange,
        reply: ReplyWrite,
    ) {
        let id = to.inode_id();
        self.mappings.merged(id).await;
        if !caller.is_root()
            && let Err(error) = self.drop_privilege(to).await
        {
            return reply.error(errno(&error));
        }
        let _resize = self.resizes.begin(id);
        let changing = self.changing(id);
        let most = if range.is_wide { u64::MAX } else { u32::MAX.into() };
        let unfenced = not_fenced(to.clone());
        let filled = to.clone_range(from, range.offset, range.length.min(most)).await;
        drop(changing);
        match filled {
            Ok(Some(copied)) => {
                self.changed_here();
                self.known.changed(id);
                self.known.pages.extended(id, range.offset.saturating_add(copied));
                match u32::try_from(copied) {
                    Ok(copied) if !range.is_wide => reply.written(copied),
                    _ => reply.copied(copied),
                }
            }
            // The kernel's writes would not know that the copy has waited.
            Ok(None) => reply.error(unfenced.await.err().unwrap_or(Errno::EOPNOTSUPP)),
            Err(error) => reply.error(inode_errno(&error)),
        }
    }

    /// Clears the set-ID bits before an unprivileged user changes the file's data.
    pub(crate) async fn drop_privilege(&self, file: &File) -> Result<(), FsError> {
        if let Some(mode) = without_privilege(file.current_mode().await?) {
            let change = SetAttr { mode: Some(mode), ..SetAttr::default() };
            self.fs.setattr(&Credentials::ROOT, file.inode_id(), &change).await?;
            self.drop_attributes(file.inode_id());
        }
        Ok(())
    }

    #[allow(clippy::too_many_arguments, reason = "one request's fields")]
    pub(crate) async fn fallocate(
        &self,
        caller: Caller,
        id: u64,
        file: &File,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        const KNOWN: i32 =
            libc::FALLOC_FL_KEEP_SIZE | libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE;
        if mode & !KNOWN != 0 {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let keep_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
        let _resize = (!keep_size).then(|| self.resizes.begin(id));
        let changing = (!keep_size).then(|| self.changing(id));
        let done = async {
            // The kernel leaves this to the mount, but has no flag that says when.
            if !caller.is_root() {
                self.drop_privilege(file).await?;
            }
            if mode & (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) != 0 {
                file.zero_range(offset, length, keep_size).await?;
                self.mappings.record_zeros(id, offset..offset.saturating_add(length));
            }
            match mode & libc::FALLOC_FL_PUNCH_HOLE {
                0 => self.fs.allocate(file, offset, length, keep_size).await,
                _ => Ok(()),
            }
        };
        let result = done.await;
        drop(changing);
        self.changed_here();
        self.known.changed(id);
        if result.is_ok() && !keep_size {
            self.known.pages.extended(id, offset.saturating_add(length));
        }
        if caller.is_alias() {
            self.drop_pages(id).await;
        }
        answer_open(result, reply);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn privilege_bits_go_as_linux_takes_them() {
        assert_eq!(without_privilege(0o4755), Some(0o755));
        assert_eq!(without_privilege(0o6755), Some(0o755));
        // Set-group-id without group execute is mandatory locking, not privilege.
        assert_eq!(without_privilege(0o2745), None);
        assert_eq!(without_privilege(0o644), None);
    }

    #[test]
    fn durability_follows_the_open_flags() {
        assert_eq!(durability(libc::O_WRONLY), Durability::Buffered);
        assert_eq!(durability(libc::O_DIRECT), Durability::Direct);
        assert_eq!(durability(libc::O_SYNC | libc::O_DIRECT), Durability::Synced);
        assert_eq!(durability(libc::O_DSYNC), Durability::DataSynced);
        assert_eq!(durability(libc::O_SYNC), Durability::Synced);
    }
}
