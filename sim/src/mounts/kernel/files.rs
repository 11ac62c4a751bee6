//! File contents, modelled on fs/fuse/file.c.

use super::super::program::LockCall;
use super::super::protocol::{Body, Fields, opcode};
use super::{Handle, Kernel, PAGE, Result, State};
use crate::posix::{Errno, Fd};
use std::sync::Arc;
use tokio::time::Instant;

/// The error for an access to a mapped page beyond the end of the file.
const FAULT: Errno = Errno(14);

/// `FUSE_LK_FLOCK`.
const BY_FLOCK: u32 = 1 << 0;

/// Types of locks for fcntl(2) on Linux.
const WRITE_LOCK: u32 = 1;
const NO_LOCK: u32 = 2;

/// `FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE`.
const PUNCH_HOLE: u32 = 3;

/// `FATTR_SIZE` and `FATTR_FH`.
const SET_SIZE: u32 = 1 << 3;
const BY_HANDLE: u32 = 1 << 6;

impl Kernel {
    async fn read_from_mount(&self, handle: Handle, at: u64, want: u64) -> Result<Vec<u8>> {
        let body = Body::default().u64(handle.number).u64(at).u32(want as u32).u32(0).u64(0);
        self.request(opcode::READ, handle.inode, body.u32(handle.flags).u32(0)).await
    }

    pub(super) async fn read(&self, handle: Handle, at: u64, want: u64) -> Result<Vec<u8>> {
        if handle.is_direct {
            return self.read_from_mount(handle, at, want).await;
        }
        self.attributes(handle.inode, Some(handle.number)).await?;
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < want {
            let position = at + bytes.len() as u64;
            if self.state().size(handle.inode) <= position {
                break;
            }
            let (number, from) = (position / PAGE, (position % PAGE) as usize);
            let page = self.page(handle, number).await?;
            // Only now: reading the page may have shown that the file is shorter.
            let end = self.state().size(handle.inode).min(at + want).min((number + 1) * PAGE);
            if end <= position {
                break;
            }
            bytes.extend(&page[from..from + (end - position) as usize]);
        }
        Ok(bytes)
    }

    /// Reads through a temporary mapping. An access beyond the cached file size faults.
    pub(super) async fn read_mapped(&self, handle: Handle, at: u64, want: u64) -> Result<Vec<u8>> {
        if handle.is_direct
            && let Some(cached) = self.state().inodes.get_mut(&handle.inode)
        {
            cached.drop_pages();
        }
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < want {
            let position = at + bytes.len() as u64;
            if self.state().size(handle.inode) <= position {
                return Err(FAULT);
            }
            let (number, from) = (position / PAGE, (position % PAGE) as usize);
            let page = self.page(handle, number).await?;
            let end = (at + want).min((number + 1) * PAGE);
            bytes.extend(&page[from..from + (end - position) as usize]);
        }
        Ok(bytes)
    }

    async fn page(&self, handle: Handle, number: u64) -> Result<Vec<u8>> {
        let (asked, invalidations) = {
            let state = self.state();
            let cached = &state.inodes[&handle.inode];
            if let Some(page) = cached.pages.get(&number) {
                return Ok(page.clone());
            }
            (state.versions, cached.invalidations)
        };
        let mut page = self.read_from_mount(handle, number * PAGE, PAGE).await?;
        let end = number * PAGE + page.len() as u64;
        let is_short = page.len() < PAGE as usize;
        page.resize(PAGE as usize, 0);
        let state = &mut *self.state();
        let cached = state.inodes.get_mut(&handle.inode).expect("an open file");
        if is_short && cached.version <= asked && end < cached.attributes.size && !cached.is_unstable {
            state.versions += 1;
            (cached.version, cached.attributes.size) = (state.versions, end);
        }
        if cached.invalidations == invalidations {
            cached.pages.insert(number, page.clone());
        }
        Ok(page)
    }

    pub(super) async fn write(&self, handle: Handle, at: Option<u64>, data: &[u8]) -> Result<()> {
        let (inode, file) = (handle.inode, self.inode_lock(handle.inode));
        // Direct writes that do not extend the file run concurrently.
        let grows = at.is_none_or(|at| at + data.len() as u64 > self.state().size(inode));
        let (_shared, _exclusive) = match handle.is_direct && !grows {
            true => (Some(file.read().await), None),
            false => (None, Some(file.write().await)),
        };
        let at = at.unwrap_or_else(|| self.state().size(inode));
        let end = at + data.len() as u64;
        let touched = at / PAGE..end.div_ceil(PAGE);
        if let Some(cached) = self.state().inodes.get_mut(&inode) {
            if handle.is_direct {
                cached.pages.retain(|number, _| !touched.contains(number));
            } else {
                cached.is_unstable = end > cached.attributes.size;
                for (number, page) in cached.pages.range_mut(touched.clone()) {
                    let (from, to) = (at.max(number * PAGE), end.min((number + 1) * PAGE));
                    page[(from - number * PAGE) as usize..(to - number * PAGE) as usize]
                        .copy_from_slice(&data[(from - at) as usize..(to - at) as usize]);
                }
            }
        }
        let body = Body::default().u64(handle.number).u64(at).u32(data.len() as u32).u32(0).u64(0);
        let written = self.request(opcode::WRITE, inode, body.u32(handle.flags).u32(0).bytes(data)).await;
        let mut state = self.state();
        state.invalidate_attributes(inode);
        if let Some(cached) = state.inodes.get_mut(&inode) {
            cached.is_unstable = false;
            match written {
                Ok(_) => cached.attributes.size = cached.attributes.size.max(end),
                Err(_) => cached.pages.retain(|number, _| !touched.contains(number)),
            }
        }
        written.map(drop)
    }

    /// `fuse_file_fallocate`, for a hole.
    pub(super) async fn punch(&self, handle: Handle, at: u64, length: u64) -> Result<()> {
        let _exclusive = self.lock_exclusive(handle.inode).await;
        let body = Body::default().u64(handle.number).u64(at).u64(length).u32(PUNCH_HOLE).u32(0);
        self.request(opcode::FALLOCATE, handle.inode, body).await?;
        let (mut state, end) = (self.state(), at + length);
        if let Some(cached) = state.inodes.get_mut(&handle.inode) {
            for (number, page) in cached.pages.range_mut(at / PAGE..end.div_ceil(PAGE)) {
                let (from, to) = (at.max(number * PAGE), end.min((number + 1) * PAGE));
                page[(from - number * PAGE) as usize..(to - number * PAGE) as usize].fill(0);
            }
        }
        state.invalidate_attributes(handle.inode);
        Ok(())
    }

    pub(super) async fn truncate(&self, path: &str, length: u64, revalidate: bool) -> Result<()> {
        let inode = self.resolve(path, revalidate).await?;
        if self.is_directory(inode) {
            return Err(Errno::ISDIR);
        }
        self.set_length(inode, None, length).await
    }

    pub(super) async fn set_length(&self, inode: u64, handle: Option<Handle>, length: u64) -> Result<()> {
        let _exclusive = self.lock_exclusive(inode).await;
        let valid = SET_SIZE | if handle.is_some() { BY_HANDLE } else { 0 };
        let body = Body::default().u32(valid).u32(0).u64(handle.map_or(0, |h| h.number)).u64(length);
        if let Some(cached) = self.state().inodes.get_mut(&inode) {
            cached.is_unstable = true;
        }
        let apply = move |state: &mut State, reply: &[u8]| {
            let attributes = Fields(reply).attr_out(inode);
            state.versions += 1;
            let cached = state.inodes.get_mut(&inode).expect("a file that is used");
            if cached.attributes.size != attributes.size {
                cached.drop_pages();
            }
            let until = Some(Instant::now() + attributes.valid);
            (cached.attributes, cached.version, cached.until) = (attributes, state.versions, until);
        };
        let reply = self.request_and(opcode::SETATTR, inode, body.bytes(&[0; 64]), apply).await;
        self.state().inodes.get_mut(&inode).expect("a file that is used").is_unstable = false;
        reply.map(drop)
    }

    pub(super) async fn close(self: &Arc<Self>, handle: Handle) -> Result<()> {
        let flushed =
            self.request(opcode::FLUSH, handle.inode, Body::default().u64(handle.number).u64(0).u64(1));
        let flushed = flushed.await;
        // The release is asynchronous.
        let kernel = self.clone();
        tokio::spawn(async move {
            let body = Body::default().u64(handle.number).u32(handle.flags).u32(0).u64(0);
            kernel.request(opcode::RELEASE, handle.inode, body).await
        });
        flushed.map(drop)
    }

    /// flock(2), or fcntl(2) with F_OFD_SETLK: the open file owns the lock.
    pub(super) async fn set_lock(&self, handle: Handle, fd: Fd, call: LockCall) -> Result<()> {
        let LockCall { takes, waits, is_record } = call;
        let opcode = if waits { opcode::SETLKW } else { opcode::SETLK };
        let (kind, flags) = (if takes { WRITE_LOCK } else { NO_LOCK }, if is_record { 0 } else { BY_FLOCK });
        let body = Body::default().u64(handle.number).u64(fd).u64(0).u64(i64::MAX as u64);
        self.request(opcode, handle.inode, body.u32(kind).u32(0).u32(flags).u32(0)).await.map(drop)
    }
}
