//! Write buffers: payload memory that a writer fills and hands to the client, which keeps it as dirty data and sends it
//! without a copy.

use firefly_net::{BUF_ALIGN, Buf, BufMut, BufPool};
use firefly_types::costs::{Cost, count};
use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The largest buffered write, and a page for the header of its request.
const BUFFER_BYTES: usize = (1 << 20) + BUF_ALIGN;

/// Write buffers take at most one part in so many of the pool. The limit on dirty data does not bound them, because a
/// buffer may be almost empty.
const POOL_FRACTION: usize = 4;

/// The write buffers of one client.
pub(crate) struct WriteBuffers {
    pool: BufPool,
    free: Arc<Semaphore>,
}

impl WriteBuffers {
    pub(crate) fn new(pool: BufPool) -> Self {
        Self { free: Arc::new(Semaphore::new(pool.limit() / POOL_FRACTION / BUFFER_BYTES)), pool }
    }

    pub(crate) fn take(&self) -> Option<WriteBuffer> {
        let permit = self.free.clone().try_acquire_owned().ok()?;
        Some(WriteBuffer { memory: self.pool.try_alloc(BUFFER_BYTES)?, start: 0, permit })
    }
}

/// Page-aligned memory for a write of up to 1 MiB and one page more. At first, all of it is content, with arbitrary bytes.
pub struct WriteBuffer {
    /// Its length is the end of the content.
    memory: BufMut,
    start: usize,
    permit: OwnedSemaphorePermit,
}

impl WriteBuffer {
    /// Reduces the content to a part of it.
    ///
    /// # Panics
    /// If the range is not within the content.
    pub fn narrow(&mut self, range: Range<usize>) {
        let len = self[range.clone()].len();
        self.start += range.start;
        self.memory.set_len(self.start + len);
    }

    /// Whether the content can grow by so many bytes.
    pub(crate) fn has_space(&self, bytes: usize) -> bool {
        self.len() + bytes <= self.memory.capacity()
    }

    /// Appends `data`, for which it must [have space](Self::has_space).
    pub(crate) fn extend(&mut self, data: &[u8]) {
        let len = self.len();
        if self.start + len + data.len() > self.memory.capacity() {
            count(Cost::CopiedByte, len);
            self.memory.copy_within(std::mem::take(&mut self.start).., 0);
        }
        count(Cost::CopiedByte, data.len());
        self.memory.set_len(self.start + len + data.len());
        self[len..].copy_from_slice(data);
    }

    pub(crate) fn freeze(self) -> FrozenBuffer {
        FrozenBuffer { payload: self.memory.freeze().slice(self.start..), _permit: self.permit }
    }
}

impl Deref for WriteBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..]
    }
}

impl DerefMut for WriteBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..]
    }
}

/// A write buffer whose content may be in flight, and so never changes.
pub(crate) struct FrozenBuffer {
    pub(crate) payload: Buf,
    _permit: OwnedSemaphorePermit,
}

/// The data of a write.
pub enum Source<'a> {
    /// The caller's memory, which may change after the call. It is copied.
    Borrowed(&'a [u8]),
    /// An immutable payload buffer. It is sent without a copy, or copied if the write is buffered.
    Pooled(&'a Buf),
    /// A write buffer. It is sent without a copy, also if the write is buffered.
    Owned(WriteBuffer),
}

impl Default for Source<'_> {
    fn default() -> Self {
        Self::Borrowed(&[])
    }
}

impl Deref for Source<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Pooled(buf) => buf,
            Self::Owned(buffer) => buffer,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_buffers_leave_most_of_the_pool_to_reads() {
        let pool = BufPool::new(64 << 20);
        let buffers = WriteBuffers::new(pool.clone());
        let mut all: Vec<_> = std::iter::from_fn(|| buffers.take()).map(WriteBuffer::freeze).collect();
        assert!(all.len() == 15 && pool.in_use() < pool.limit() / 3);
        all.pop();
        assert!(buffers.take().is_some());
    }
}
