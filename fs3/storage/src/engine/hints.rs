//! Location hints, which let a cold read fetch its leaf and its data at the same time.
//!
//! The index keeps a hint beside each leaf pointer, in memory only. A leaf on disk never changes, and a hint is replaced
//! together with its pointer. A hint therefore names only blocks of its own chunk, and cannot expose other data to a
//! client. A read still compares the hint with the leaf that it fetches.
//!
//! Checkpoints and reads set hints. After a restart, [`Core::load_hints`] restores the rest.

use super::BLOCK_BYTES;
use super::buffer::{AlignedBuf, Payload};
use super::core::Core;
use super::disk::Disk;
use super::format::{PageKind, page_crc};
use super::index::DIRTY;
use super::leaf::Leaf;
use firefly_types::{ChunkId, lock};

/// A step of the scan ends after this many leaves or chunks, so that it delays other work only briefly.
const MAX_STEP_LEAVES: usize = 256;
const MAX_STEP_CHUNKS: usize = 4096;

impl<B: Payload> Core<B> {
    /// Reads the leaves without a hint of some chunks after `after`. Returns the `after` of the next step, or `None` at
    /// the end of the index. It blocks on the disk.
    pub fn load_hints<D: Disk + ?Sized>(&self, disk: &D, after: Option<ChunkId>) -> Option<ChunkId> {
        let (mut leaves, mut next) = (Vec::new(), None);
        for (visited, (id, entry)) in (1..).zip(lock(&self.shared).state.index.iter_after(after)) {
            let unknown = (0..).zip(entry.leaves()).filter(|(_, l)| l.at.block < DIRTY && !l.hint.is_known());
            leaves.extend(unknown.map(|(number, leaf)| (leaf.at, (id, number))));
            if leaves.len() >= MAX_STEP_LEAVES || visited == MAX_STEP_CHUNKS {
                next = Some(id);
                break;
            }
        }
        // A checkpoint writes its leaves side by side, so few requests fetch them all.
        leaves.sort_unstable_by_key(|(at, _)| at.block);
        let (mut pages, mut hints) = (AlignedBuf::zeroed(leaves.len() * BLOCK_BYTES), Vec::new());
        for run in leaves.chunk_by(|(a, _), (b, _)| a.block + 1 == b.block) {
            let pages = &mut pages[..run.len() * BLOCK_BYTES];
            // A leaf that fails here was replaced meanwhile or is damaged. Reads and the scrub report damage.
            if disk.read(u64::from(run[0].0.block) * BLOCK_BYTES as u64, pages).is_err() {
                continue;
            }
            for (&(at, key), page) in run.iter().zip(pages.as_chunks::<BLOCK_BYTES>().0) {
                if page_crc(PageKind::Leaf(key.0, key.1), page) == at.crc
                    && let Ok(leaf) = Leaf::decode(page)
                {
                    hints.push((key, at, leaf.hint()));
                }
            }
        }
        let mut shared = lock(&self.shared);
        hints.into_iter().for_each(|(key, at, hint)| shared.state.index.set_hint(key, at, hint));
        next.filter(|_| shared.failed.is_none())
    }
}
