//! Reads that put each block where it belongs, so that nobody has to move it afterwards: one request for
//! each stretch of the volume, with a list of places.

use super::BLOCK_BYTES;
use super::buffer::{AlignedBuf, Memory};
use super::disk::Disk;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::sync::{LazyLock, OnceLock};

/// Blocks of others that are read along rather than begin another request. 64 KiB cost less than a
/// request does.
const GAP_BLOCKS: u32 = 16;
/// Blocks that one request fetches at most.
const REQUEST_BLOCKS: u32 = 512;

/// Where the blocks that lie between wanted ones go. Only the kernel touches it.
static WASTE: LazyLock<AlignedBuf> = LazyLock::new(|| AlignedBuf::zeroed(GAP_BLOCKS as usize * BLOCK_BYTES));

/// Memory that a disk may fill.
///
/// # Safety
/// What `bytes` gives can be written to by the kernel for as long as the value lives, wherever that is
/// moved, and nobody looks at it meanwhile who minds what it holds.
pub(crate) unsafe trait Room: Send + Sync + 'static {
    /// Where it is, and how long.
    fn bytes(&mut self) -> (*mut u8, usize);

    /// The same memory, if this process may touch it.
    fn readable(&mut self) -> Option<&mut [u8]> {
        None
    }
}

/// Memory of this process.
pub(crate) struct Own<M>(pub(crate) M);

// SAFETY: it is exclusively this value's, which nobody looks into before the read has ended. That its
// address does not change when it is moved is what makes it memory that is lent, not a value: an array
// moves, so it is asked for its place only where it stays.
unsafe impl<M: Memory> Room for Own<M> {
    fn bytes(&mut self) -> (*mut u8, usize) {
        let len = self.0.len();
        (self.0.as_mut_ptr(), len)
    }

    fn readable(&mut self) -> Option<&mut [u8]> {
        Some(&mut self.0)
    }
}

/// What a request fetches.
#[derive(Clone, Copy)]
pub(super) enum Content {
    /// A leaf, for all reads of the round that need it.
    Leaf,
    /// Data blocks.
    Blocks,
    /// One block of a read that was split, with its index in the chunk.
    Block { index: u32 },
}

/// A read of consecutive blocks of a volume.
pub(super) struct Request {
    /// The indices of its volume and of its read in the batch.
    pub(super) volume: usize,
    pub(super) read: usize,
    pub(super) content: Content,
    /// Its first block in the volume.
    pub(super) block: u32,
    count: u32,
    vectors: Range<usize>,
    error: OnceLock<io::Error>,
}

impl Request {
    pub(super) fn offset(&self) -> u64 {
        u64::from(self.block) * BLOCK_BYTES as u64
    }

    pub(super) fn bytes(&self) -> usize {
        self.count as usize * BLOCK_BYTES
    }

    pub(super) fn set_result(&self, result: io::Result<()>) {
        if let Err(error) = result {
            self.error.get_or_init(|| error);
        }
    }

    pub(super) fn error(&self) -> Option<io::Error> {
        self.error.get().map(|error| io::Error::new(error.kind(), error.to_string()))
    }
}

/// A read's need for a leaf.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LeafUse {
    pub(super) volume: usize,
    pub(super) block: u32,
    pub(super) read: usize,
    /// The leaf's position in the read's plan.
    pub(super) position: usize,
}

impl LeafUse {
    fn has_same_leaf(&self, other: &Self) -> bool {
        (self.volume, self.block) == (other.volume, other.block)
    }
}

/// The requests of one round, with the memory that they fill.
pub(super) struct Requests {
    list: Vec<Request>,
    vectors: Vec<libc::iovec>,
    leaf_uses: Vec<LeafUse>,
    /// Whether this process may touch the memory.
    is_readable: bool,
}

// SAFETY: the vectors are only addresses. Each use of them is an unsafe operation with its own conditions.
unsafe impl Send for Requests {}
// SAFETY: as above.
unsafe impl Sync for Requests {}

impl Requests {
    pub(super) fn new(capacity: usize, is_readable: bool) -> Self {
        Self {
            list: Vec::with_capacity(capacity),
            vectors: Vec::with_capacity(capacity),
            leaf_uses: Vec::new(),
            is_readable,
        }
    }

    pub(super) fn list(&self) -> &[Request] {
        &self.list
    }

    pub(super) fn vectors(&self, request: &Request) -> &[libc::iovec] {
        &self.vectors[request.vectors.clone()]
    }

    /// Adds one request for each leaf of the sorted `uses`, into consecutive `pages`. They precede all other requests.
    pub(super) fn push_leaves(&mut self, uses: Vec<LeafUse>, pages: &mut [u8]) {
        debug_assert!(self.list.is_empty());
        for (uses, page) in uses.chunk_by(LeafUse::has_same_leaf).zip(pages.as_chunks_mut::<BLOCK_BYTES>().0)
        {
            self.push((uses[0].volume, uses[0].read), Content::Leaf, uses[0].block, page.as_mut_ptr());
        }
        self.leaf_uses = uses;
    }

    /// The request and the uses of each leaf, in the order of their pages.
    pub(super) fn leaves(&self) -> impl Iterator<Item = (&Request, &[LeafUse])> {
        self.list.iter().zip(self.leaf_uses.chunk_by(LeafUse::has_same_leaf))
    }

    fn push(&mut self, (volume, read): (usize, usize), content: Content, block: u32, memory: *mut u8) {
        let vectors = self.vectors.len()..self.vectors.len() + 1;
        self.vectors.push(libc::iovec { iov_base: memory.cast(), iov_len: BLOCK_BYTES });
        self.list.push(Request { volume, read, content, block, count: 1, vectors, error: OnceLock::new() });
    }

    /// Adds the requests for `blocks`, which are pairs of a block of the volume and its index in the chunk. The block
    /// with the index `first` goes to `memory`. Nearby blocks share a request, unless `is_split`.
    pub(super) fn push_data(
        &mut self,
        owner: (usize, usize),
        blocks: &mut [(u32, u32)],
        (first, memory): (u32, *mut u8),
        is_split: bool,
    ) {
        blocks.sort_unstable();
        let earlier = self.list.len();
        for &(block, index) in blocks.iter() {
            let to = memory.wrapping_add((index - first) as usize * BLOCK_BYTES);
            let nearby = self.list[earlier..].last_mut().and_then(|last| {
                let gap = block.checked_sub(last.block + last.count)?;
                (!is_split && gap <= GAP_BLOCKS && block - last.block < REQUEST_BLOCKS).then_some((last, gap))
            });
            let Some((request, gap)) = nearby else {
                self.push(
                    owner,
                    if is_split { Content::Block { index } } else { Content::Blocks },
                    block,
                    to,
                );
                continue;
            };
            if gap > 0 {
                let iov_len = gap as usize * BLOCK_BYTES;
                self.vectors.push(libc::iovec { iov_base: WASTE.start().cast(), iov_len });
            }
            match self.vectors.last_mut() {
                Some(last) if gap == 0 && last.iov_base.wrapping_byte_add(last.iov_len) == to.cast() => {
                    last.iov_len += BLOCK_BYTES;
                }
                _ => self.vectors.push(libc::iovec { iov_base: to.cast(), iov_len: BLOCK_BYTES }),
            }
            request.count += gap + 1;
            request.vectors.end = self.vectors.len();
        }
    }

    /// Carries out one request with a blocking call.
    ///
    /// # Safety
    /// The request's memory must be alive, and nothing else may use it meanwhile.
    pub(super) unsafe fn read_blocking<D: Disk + ?Sized>(
        &self,
        request: &Request,
        disk: &D,
    ) -> io::Result<()> {
        let vectors = self.vectors(request);
        if let Some(file) = disk.file() {
            let (count, offset) = (vectors.len() as libc::c_int, request.offset() as libc::off_t);
            loop {
                // SAFETY: the caller guarantees that the kernel may write to the memory.
                match unsafe { libc::preadv(file.as_raw_fd(), vectors.as_ptr(), count, offset) } {
                    ..0 if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
                    ..0 => return Err(io::Error::last_os_error()),
                    read if read as usize == request.bytes() => return Ok(()),
                    _ => return Err(io::ErrorKind::UnexpectedEof.into()),
                }
            }
        }
        // Simulated disks have no file, and fill only contiguous memory.
        if !self.is_readable {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let mut buffer = AlignedBuf::zeroed(request.bytes());
        disk.read(request.offset(), &mut buffer)?;
        let mut rest = &buffer[..];
        for vector in vectors {
            let part = rest.split_off(..vector.iov_len).expect("the vectors add up to the request");
            if vector.iov_base != WASTE.start().cast() {
                // SAFETY: the memory is readable, and the caller guarantees exclusive use.
                unsafe { vector.iov_base.cast::<u8>().copy_from_nonoverlapping(part.as_ptr(), part.len()) };
            }
        }
        Ok(())
    }
}
