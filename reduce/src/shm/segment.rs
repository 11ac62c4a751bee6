//! A rank's segment: what it holds and where, and its mapping.
//!
//! ```text
//! 0        control page: who, flags, failure notice, progress counters, slot labels
//! 4096     what the owner has issued lately
//! 8192     what is in the owner's device slots, and how far it is with them
//! 12288    one ring per local rank, written by the owner, read by that rank
//! ...      SLOTS staging slots, each [input | output] or one large input, written by the owner, read by all
//! ...      DEVICE_SLOTS slots that the owner's device fills, read by all and by their devices
//! ```
//!
//! Pages that nobody touches take no memory, so a group without device tensors has none for them.
//!
//! Peers never write payload into a rank's segment, only the read position of their ring and the
//! doorbell flag; and a segment never holds user memory. So a peer that goes wild can disturb
//! messages, but cannot write a user's tensor.

use crate::ReduceError;
use crate::cores::{self, Cores};
use crate::header::Descriptor;
use crate::transfer::Flag;
use rustix::fs::{MemfdFlags, SealFlags};
use rustix::mm::{MapFlags, ProtFlags};
use std::cell::UnsafeCell;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering, fence};

/// Payload bytes of one ring: half of a usual second-level cache.
pub(crate) const RING_BYTES: usize = 512 << 10;
/// Staging slots per rank: enough that copying in, reducing and copying out overlap.
pub(crate) const SLOTS: usize = 4;
/// Bytes of a slot's input half, and of its output half. The slots compete with the tensors for
/// the caches: 256 KiB were up to a third slower, and at 32 KiB the overhead per step shows.
pub(crate) const SLOT_BYTES: usize = 128 << 10;
/// Most bytes that a slot takes of an operation in which one rank's slots alone are filled. Where ranks take turns on few
/// cores, each of its four goes further with them.
pub(crate) const ROOT_SLOT_BYTES: usize = 1 << 20;

/// Slots for tensors of devices. A piece holds its slot from the copy down to the last copy up: a millisecond, in which
/// a node that reduces 10 GB/s takes in twenty of them.
pub(crate) const DEVICE_SLOTS: usize = 32;
/// Large enough that a copy costs much more than to order it.
pub(crate) const DEVICE_SLOT_BYTES: usize = 512 << 10;
/// The same in groups with stream-ordered collectives. Each piece takes an entry of the device's queue, which has about
/// a thousand, and a collective of 2 GiB must fit.
pub(crate) const STREAM_SLOT_BYTES: usize = 4 << 20;

const PAGE: usize = 4096;
/// Control page, the page of issued operations and that of the device slots.
const CONTROL: usize = 3 * PAGE;
/// Operations that a rank remembers for its peers to compare with theirs.
pub(crate) const ISSUED: usize = 64;
const MAGIC: u64 = 0x3567_6573_5246_4646; // "FFFRseg5"
/// Longest failure text kept for peers.
const NOTICE_BYTES: usize = 1024;

/// A value alone on its cache lines (two: the prefetcher fetches pairs).
#[repr(C, align(128))]
pub(crate) struct Apart<T>(pub(crate) T);

/// Inputs up to this size lie in the label itself.
pub(crate) const SMALL_BYTES: usize = 40;

/// What a slot holds. To fetch a cache line from another core takes longer than all else about a small
/// operation, so everything that its readers need is on one.
#[repr(C, align(128))]
pub(crate) struct Label {
    /// One more than the step whose input is complete; written last.
    staged: AtomicU64,
    /// Digest of the operations so far: readers compare it with theirs.
    history: AtomicU64,
    factor: AtomicU64,
    small: UnsafeCell<[u8; SMALL_BYTES]>,
}

impl Label {
    /// "The input of `step` is complete."
    pub(crate) fn set(&self, step: u64, history: u64, factor: f64) {
        self.history.store(history, Ordering::Relaxed);
        self.factor.store(factor.to_bits(), Ordering::Relaxed);
        self.staged.store(step + 1, Ordering::Release);
    }

    /// Whether the input of `step` is complete.
    pub(crate) fn is_staged(&self, step: u64) -> bool {
        self.staged.load(Ordering::Acquire) > step
    }

    /// Digest and factor, once the step is staged.
    pub(crate) fn get(&self) -> (u64, f64) {
        (self.history.load(Ordering::Relaxed), f64::from_bits(self.factor.load(Ordering::Relaxed)))
    }

    /// A small input, aligned to 8; written by the owner before it is staged, read by others after.
    pub(crate) fn small(&self) -> *mut u8 {
        self.small.get().cast()
    }
}

/// An operation that the owner has issued.
#[repr(C, align(64))]
struct Issued {
    sequence: AtomicU64,
    /// op, dtype, redop, in three low bytes; the division in the upper half.
    kinds: AtomicU64,
    root: AtomicU64,
    count: AtomicU64,
}

impl Issued {
    fn set(&self, d: &Descriptor) {
        let kinds = u64::from(d.op) | u64::from(d.dtype) << 8 | u64::from(d.redop) << 16;
        self.kinds.store(kinds | u64::from(d.division) << 32, Ordering::Relaxed);
        self.root.store(u64::from(d.root), Ordering::Relaxed);
        self.count.store(d.count, Ordering::Relaxed);
    }

    fn get(&self) -> Descriptor {
        let kinds = self.kinds.load(Ordering::Relaxed);
        Descriptor {
            op: kinds as u8,
            dtype: (kinds >> 8) as u8,
            redop: (kinds >> 16) as u8,
            root: self.root.load(Ordering::Relaxed) as u32,
            count: self.count.load(Ordering::Relaxed),
            division: (kinds >> 32) as u32,
        }
    }
}

/// The first page of a segment.
#[repr(C)]
pub(crate) struct Control {
    magic: AtomicU64,
    rank: AtomicU64,
    group: AtomicU64,
    /// Where the owner may run.
    cores: [AtomicU64; 16],
    /// 1: the owner waits for its doorbell; who changes it to 0 rings.
    pub(crate) sleeping: Apart<AtomicU32>,
    /// 1: the owner has left in order.
    pub(crate) left: AtomicU32,
    /// Not 0: the owner's group is broken; code of the error. The texts are written before it.
    failed: AtomicU32,
    failed_dead: AtomicU32,
    failed_len: AtomicU32,
    failed_text: [AtomicU32; NOTICE_BYTES / 4],
    /// Steps whose output the owner has reduced.
    pub(crate) reduced: Apart<AtomicU64>,
    /// Steps of which the owner will read nothing more.
    pub(crate) consumed: Apart<AtomicU64>,
    pub(crate) labels: [Label; SLOTS],
}

/// What is in a device slot.
#[repr(C, align(64))]
pub(crate) struct DeviceSlot {
    /// One more than the step whose input is complete in it; written after what follows.
    staged: AtomicU64,
    /// Digest of the operations on devices so far.
    history: AtomicU64,
    factor: AtomicU64,
    /// One more than the step whose result is complete in it, or which needs no result here.
    pub(crate) settled: AtomicU64,
}

impl DeviceSlot {
    /// "The input of `step` is complete."
    pub(crate) fn stage(&self, step: u64, history: u64, factor: f64) {
        self.history.store(history, Ordering::Relaxed);
        self.factor.store(factor.to_bits(), Ordering::Relaxed);
        self.staged.store(step + 1, Ordering::Release);
    }

    /// Digest and factor, once the input of `step` is complete.
    pub(crate) fn staged(&self, step: u64) -> Option<(u64, f64)> {
        let is_there = self.staged.load(Ordering::Acquire) > step;
        is_there.then(|| {
            (self.history.load(Ordering::Relaxed), f64::from_bits(self.factor.load(Ordering::Relaxed)))
        })
    }
}

/// The third page of a segment.
#[repr(C)]
pub(crate) struct DeviceControl {
    /// Steps of which the owner and its device will read nothing more.
    pub(crate) taken: Apart<AtomicU64>,
    pub(crate) slots: [DeviceSlot; DEVICE_SLOTS],
    /// Not 0: the owner has released its streams after a failure, so its slots are invalid.
    pub(crate) overwritten: AtomicU32,
    /// The flags of the owner's streams. A forked child would make private memory copy-on-write.
    pub(crate) stream_flags: [Apart<AtomicU32>; Flag::COUNT],
}

/// Positions of one ring.
#[repr(C)]
pub(crate) struct RingControl {
    /// Bytes ever written.
    pub(crate) head: Apart<AtomicU64>,
    /// Bytes ever read.
    pub(crate) tail: Apart<AtomicU64>,
}

const RING_STRIDE: usize = PAGE + RING_BYTES;

/// Mappings alive in this process, for tests of resource release.
static MAPPED: AtomicUsize = AtomicUsize::new(0);

/// Number of segments mapped by this process.
pub(crate) fn mapped_segments() -> usize {
    MAPPED.load(Ordering::Relaxed)
}

/// A file in memory that can be sealed.
pub(crate) fn memory_file(name: &str) -> rustix::io::Result<OwnedFd> {
    let make = |more| rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING | more);
    // Some hosts allow only memory that can never be run; older kernels do not know that flag.
    make(MemfdFlags::NOEXEC_SEAL).or_else(|_| make(MemfdFlags::empty()))
}

/// A mapped segment, one's own or a peer's.
pub(crate) struct Segment {
    base: NonNull<u8>,
    len: usize,
    local_size: usize,
}

// SAFETY: the mapping is shared memory that other processes change at any time anyway; all access
// goes through atomics or raw copies whose order the protocols of ring and arena establish.
unsafe impl Send for Segment {}
// SAFETY: as above.
unsafe impl Sync for Segment {}

/// Bytes of a segment in a node of `local_size` ranks.
fn segment_bytes(local_size: usize) -> usize {
    device_offset(local_size) + DEVICE_SLOTS * STREAM_SLOT_BYTES
}

/// Where the device slots begin.
fn device_offset(local_size: usize) -> usize {
    CONTROL + local_size * RING_STRIDE + SLOTS * ROOT_SLOT_BYTES
}

impl Segment {
    /// Makes this rank's segment; the descriptor is for handing to peers.
    pub(crate) fn create(rank: u32, group: u32, local_size: usize) -> Result<(Self, OwnedFd), ReduceError> {
        const { assert!(size_of::<Control>() <= PAGE && ISSUED * size_of::<Issued>() <= PAGE) };
        const { assert!(size_of::<DeviceControl>() <= PAGE && 2 * SLOT_BYTES <= ROOT_SLOT_BYTES) };
        let fd = memory_file("firefly-reduce").map_err(|e| ReduceError::system("memfd_create", e))?;
        rustix::fs::ftruncate(&fd, segment_bytes(local_size) as u64)
            .map_err(|e| ReduceError::system("ftruncate of a shared memory segment", e))?;
        // Sealed, so that no peer can shrink it under another's feet (SIGBUS).
        rustix::fs::fcntl_add_seals(&fd, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)
            .map_err(|e| ReduceError::system("sealing a shared memory segment", e))?;
        let segment = Self::map(fd.as_fd(), local_size)?;
        let control = segment.control();
        control.rank.store(u64::from(rank), Ordering::Relaxed);
        control.group.store(u64::from(group), Ordering::Relaxed);
        for (word, cores) in control.cores.iter().zip(cores::own()) {
            word.store(cores, Ordering::Relaxed);
        }
        control.magic.store(MAGIC, Ordering::Release);
        Ok((segment, fd))
    }

    /// Maps the segment that `rank` sent, after checking that it is one and cannot shrink.
    pub(crate) fn open(
        fd: BorrowedFd<'_>,
        rank: u32,
        group: u32,
        local_size: usize,
    ) -> Result<Self, ReduceError> {
        let bad =
            |what: &str| ReduceError::protocol(format!("rank {rank} sent a shared memory segment {what}"));
        let size = rustix::fs::fstat(fd).map_err(|e| ReduceError::system("fstat", e))?.st_size;
        if size != segment_bytes(local_size) as i64 {
            return Err(bad(&format!("of {size} bytes instead of {}", segment_bytes(local_size))));
        }
        let seals = rustix::fs::fcntl_get_seals(fd).map_err(|_| bad("that cannot be sealed"))?;
        if !seals.contains(SealFlags::SHRINK) {
            return Err(bad("that is not sealed"));
        }
        let segment = Self::map(fd, local_size)?;
        let control = segment.control();
        if control.magic.load(Ordering::Acquire) != MAGIC
            || control.rank.load(Ordering::Relaxed) != u64::from(rank)
            || control.group.load(Ordering::Relaxed) != u64::from(group)
        {
            return Err(bad("of another rank, group or version"));
        }
        Ok(segment)
    }

    fn map(fd: BorrowedFd<'_>, local_size: usize) -> Result<Self, ReduceError> {
        let len = segment_bytes(local_size);
        // SAFETY: a new mapping at an address of the kernel's choice.
        let base = unsafe {
            rustix::mm::mmap(
                std::ptr::null_mut(),
                len,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                fd,
                0,
            )
        }
        .map_err(|e| ReduceError::system("mmap of a shared memory segment", e))?;
        // A forked child has no business in it. Failure would only waste address space.
        // SAFETY: the range was mapped just now.
        let _ = unsafe { rustix::mm::madvise(base, len, rustix::mm::Advice::LinuxDontFork) };
        MAPPED.fetch_add(1, Ordering::Relaxed);
        Ok(Self { base: NonNull::new(base.cast()).expect("mmap returns no null"), len, local_size })
    }

    pub(crate) fn control(&self) -> &Control {
        // SAFETY: the mapping is at least a page long, page aligned, and all fields are atomics
        // or cells.
        unsafe { self.base.cast::<Control>().as_ref() }
    }

    /// Where the owner may run.
    pub(crate) fn cores(&self) -> Cores {
        std::array::from_fn(|i| self.control().cores[i].load(Ordering::Relaxed))
    }

    fn issued(&self, sequence: u64) -> &Issued {
        let at = PAGE + (sequence as usize % ISSUED) * size_of::<Issued>();
        // SAFETY: inside the second page, aligned to 64, atomics only.
        unsafe { self.base.add(at).cast::<Issued>().as_ref() }
    }

    /// Records what the owner has issued as `sequence`, for [`Segment::issued_as`] of its peers.
    pub(crate) fn announce(&self, sequence: u64, descriptor: &Descriptor) {
        let entry = self.issued(sequence);
        // Sequence 0 is never issued: readers skip an entry that is being written.
        entry.sequence.store(0, Ordering::Relaxed);
        fence(Ordering::Release);
        entry.set(descriptor);
        entry.sequence.store(sequence, Ordering::Release);
    }

    /// What the owner has issued as `sequence`, if it has and still remembers.
    pub(crate) fn issued_as(&self, sequence: u64) -> Option<Descriptor> {
        let entry = self.issued(sequence);
        if sequence == 0 || entry.sequence.load(Ordering::Acquire) != sequence {
            return None;
        }
        let descriptor = entry.get();
        fence(Ordering::Acquire);
        (entry.sequence.load(Ordering::Relaxed) == sequence).then_some(descriptor)
    }

    fn ring_offset(&self, local: usize) -> usize {
        assert!(local < self.local_size);
        CONTROL + local * RING_STRIDE
    }

    /// Positions of the ring from the owner to local rank `local`.
    pub(crate) fn ring_control(&self, local: usize) -> &RingControl {
        // SAFETY: inside the mapping, page aligned, atomics only.
        unsafe { self.base.add(self.ring_offset(local)).cast::<RingControl>().as_ref() }
    }

    /// The ring's bytes, [`RING_BYTES`] of them.
    pub(crate) fn ring_data(&self, local: usize) -> *mut u8 {
        // SAFETY: inside the mapping.
        unsafe { self.base.as_ptr().add(self.ring_offset(local) + PAGE) }
    }

    fn slot(&self, step: u64) -> usize {
        CONTROL + self.local_size * RING_STRIDE + (step as usize % SLOTS) * ROOT_SLOT_BYTES
    }

    /// Input half of the slot of `step`, [`SLOT_BYTES`] long; without an output it goes on to [`ROOT_SLOT_BYTES`].
    pub(crate) fn slot_input(&self, step: u64) -> *mut u8 {
        // SAFETY: inside the mapping.
        unsafe { self.base.as_ptr().add(self.slot(step)) }
    }

    /// Output half of the slot of `step`, [`SLOT_BYTES`] long.
    pub(crate) fn slot_output(&self, step: u64) -> *mut u8 {
        // SAFETY: inside the mapping.
        unsafe { self.base.as_ptr().add(self.slot(step) + SLOT_BYTES) }
    }

    pub(crate) fn device_control(&self) -> &DeviceControl {
        // SAFETY: the third page, atomics only.
        unsafe { self.base.add(2 * PAGE).cast::<DeviceControl>().as_ref() }
    }

    /// Memory for a step of an operation on devices, in a group whose slots have `slot_bytes`.
    pub(crate) fn device_slot(&self, step: u64, slot_bytes: usize) -> *mut u8 {
        assert!(slot_bytes <= STREAM_SLOT_BYTES);
        let at = device_offset(self.local_size) + step as usize % DEVICE_SLOTS * slot_bytes;
        // SAFETY: inside the mapping.
        unsafe { self.base.as_ptr().add(at) }
    }

    /// The memory of all device slots.
    pub(crate) fn device_memory(&self, slot_bytes: usize) -> (*mut u8, usize) {
        (self.device_slot(0, slot_bytes), DEVICE_SLOTS * slot_bytes)
    }

    /// Leaves word for the peers that this rank's group is broken.
    pub(crate) fn leave_notice(&self, error: &ReduceError, dead: u32) {
        let control = self.control();
        let text = error.to_string();
        let text = &text.as_bytes()[..text.len().min(NOTICE_BYTES)];
        for (word, bytes) in control.failed_text.iter().zip(text.chunks(4)) {
            let mut padded = [0; 4];
            padded[..bytes.len()].copy_from_slice(bytes);
            word.store(u32::from_le_bytes(padded), Ordering::Relaxed);
        }
        control.failed_len.store(text.len() as u32, Ordering::Relaxed);
        control.failed_dead.store(dead, Ordering::Relaxed);
        control.failed.store(error.code(), Ordering::Release);
    }

    /// The owner's notice, if it left one: code, dead rank, text.
    pub(crate) fn notice(&self) -> Option<(u32, u32, String)> {
        let control = self.control();
        let code = control.failed.load(Ordering::Acquire);
        if code == 0 {
            return None;
        }
        let len = (control.failed_len.load(Ordering::Relaxed) as usize).min(NOTICE_BYTES);
        let words = control.failed_text.iter().flat_map(|w| w.load(Ordering::Relaxed).to_le_bytes());
        let text: Vec<u8> = words.take(len).collect();
        let text = String::from_utf8_lossy(&text).into_owned();
        Some((code, control.failed_dead.load(Ordering::Relaxed), text))
    }
}

/// What two ranks of a node disagree about, whose digests of the operations up to `sequence` differ.
pub(crate) fn disagreement(
    (me, mine): (u32, &Segment),
    (they, theirs): (u32, &Segment),
    sequence: u64,
) -> ReduceError {
    let known = sequence.saturating_sub(ISSUED as u64)..=sequence;
    let difference = known.filter_map(|sequence| {
        let (mine, theirs) = (mine.issued_as(sequence)?, theirs.issued_as(sequence)?);
        mine.compare(sequence, me, they, &theirs).err()
    });
    difference.into_iter().next().unwrap_or_else(|| ReduceError::Mismatch {
        detail: format!(
            "ranks disagree about an operation before {sequence}: rank {me} and rank {they} have not issued the same \
             collectives in the same order"
        ),
    })
}

impl Drop for Segment {
    fn drop(&mut self) {
        // SAFETY: mapped by us with this length; links and arena hold the segment by Arc, so no
        // pointer into it is used any more.
        let _ = unsafe { rustix::mm::munmap(self.base.as_ptr().cast(), self.len) };
        MAPPED.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_of_the_wrong_shape_is_refused() {
        let (mine, fd) = Segment::create(1, 7, 2).unwrap();
        assert!(Segment::open(fd.as_fd(), 1, 7, 2).is_ok());
        for (rank, group, local) in [(0, 7, 2), (1, 8, 2), (1, 7, 3)] {
            assert!(Segment::open(fd.as_fd(), rank, group, local).is_err());
        }
        let plain = rustix::fs::memfd_create("x", MemfdFlags::ALLOW_SEALING).unwrap();
        rustix::fs::ftruncate(&plain, segment_bytes(2) as u64).unwrap();
        let error = match Segment::open(plain.as_fd(), 1, 7, 2) {
            Err(error) => error.to_string(),
            Ok(_) => panic!("an unsealed segment was accepted"),
        };
        assert!(error.contains("not sealed"), "{error}");
        drop(mine);
    }

    #[test]
    fn issued_operations_are_remembered_for_a_while() {
        let (mine, fd) = Segment::create(1, 7, 2).unwrap();
        let theirs = Segment::open(fd.as_fd(), 1, 7, 2).unwrap();
        let d = |count| Descriptor { op: 1, dtype: 2, redop: 3, root: 4, count, division: 5 };
        assert_eq!(theirs.issued_as(5), None);
        for sequence in 1..100 {
            mine.announce(sequence, &d(sequence * 10));
        }
        assert_eq!(theirs.issued_as(99), Some(d(990)));
        assert_eq!(theirs.issued_as(40), Some(d(400)));
        assert_eq!(theirs.issued_as(35), None, "overwritten");
        assert_eq!(theirs.issued_as(100), None, "not yet");
    }

    #[test]
    fn a_notice_crosses_the_segment() {
        let (mine, fd) = Segment::create(1, 7, 2).unwrap();
        let theirs = Segment::open(fd.as_fd(), 1, 7, 2).unwrap();
        assert_eq!(theirs.notice(), None);
        let error = ReduceError::PeerDied { rank: 3, detail: "rank 3 is gone".into() };
        mine.leave_notice(&error, 3);
        assert_eq!(theirs.notice(), Some((error.code(), 3, "rank 3 is gone".into())));
    }
}
