//! The bytes of a read that this client has in memory: buffered writes, and the data of an inline file.

use crate::data::state::{Patches, State};
use fs3_core::layout::Piece;
use std::ops::Range;

/// The source of a hole's bytes.
static ZEROS: [u8; 64 << 10] = [0; _];

/// Stores bytes at a position of a read. A later part replaces an earlier one.
pub(crate) type Write<'a> = &'a mut (dyn FnMut(usize, &[u8]) + Send);

/// Where the data of a file are stored.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Place {
    #[default]
    Chains,
    /// With the inode: the patches are all that there is.
    Inode,
    /// The same, and they are not cached.
    Unknown,
}

/// A snapshot of those bytes for one read. It allocates nothing if there are none.
#[derive(Default)]
pub(crate) struct Overlay {
    /// Of the read.
    pub(crate) len: usize,
    pub(crate) place: Place,
    pub(crate) patches: Patches,
}

impl Overlay {
    /// `pieces` are those of the `len` bytes at `offset`.
    pub(crate) fn new(state: &State, offset: u64, len: usize, pieces: &[Piece]) -> Self {
        let mut patches = state.patches(pieces);
        let place = match state.committed_inline() {
            _ if state.is_on_chains() => Place::Chains,
            None => Place::Unknown,
            Some(held) => {
                // First, because buffered writes replace it.
                let within = |at: u64| held.len().min(at as usize);
                patches.insert(0, (0, held[within(offset)..within(offset + len as u64)].to_vec()));
                Place::Inode
            }
        };
        Self { len, place, patches }
    }

    /// Whether the read's pieces must be fetched from storage.
    pub(crate) fn needs_storage(&self) -> bool {
        self.place == Place::Chains && !self.is_complete()
    }

    /// Whether buffered writes are laid over data on the chains.
    pub(crate) fn overlays_storage(&self) -> bool {
        self.place == Place::Chains && !self.patches.is_empty()
    }

    /// Whether the patches cover the whole read. They may overlap, so their sum does not tell.
    fn is_complete(&self) -> bool {
        let mut sorted: Vec<(usize, usize)> =
            self.patches.iter().map(|(at, b)| (*at, at + b.len())).collect();
        sorted.sort_unstable();
        let mut reached = 0;
        for (from, to) in sorted {
            if from > reached {
                return false;
            }
            reached = reached.max(to);
        }
        reached >= self.len
    }

    /// The last step of a read, after all pieces.
    pub(crate) fn write(&self, write: Write<'_>) {
        if self.place == Place::Inode && !self.is_complete() {
            write_zeros(0..self.len, write);
        }
        self.patches.iter().for_each(|(at, bytes)| write(*at, bytes));
    }
}

pub(crate) fn write_zeros(range: Range<usize>, write: Write<'_>) {
    for at in range.clone().step_by(ZEROS.len()) {
        write(at, &ZEROS[..ZEROS.len().min(range.end - at)]);
    }
}
