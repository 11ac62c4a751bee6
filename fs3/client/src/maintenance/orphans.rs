//! Orphaned data: chunks that belong to no file, after the metadata were lost or restored from a
//! backup. They can be salvaged, because each chunk records its data id and index.

use firefly_types::{ChainId, DataId, Generation};
use fs3_core::coding::CODED;
use fs3_core::layout::Layout;
use fs3_core::shares::Data;
use std::collections::BTreeSet;

/// Limit on the chains that one file is striped over.
const MAX_CHAINS: usize = 128;

/// The smallest chunk size that is inferred from stored chunks.
const MIN_CHUNK_BYTES: u32 = 64 << 10;

/// Stored data that belong to no file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Orphan {
    /// The data id.
    pub data: DataId,
    /// Its generation.
    pub generation: Generation,
    /// A lower bound on the file's size: the end of the last stored byte.
    pub length: u64,
    /// Stored bytes.
    pub bytes: u64,
    /// The inferred layout.
    pub layout: Layout,
}

/// A chunk's index, chain and length.
pub(crate) type FoundChunk = (u32, ChainId, u32);

/// An erasure-coded orphan. Its size is unknown, so it can only be deleted.
fn coded(data: DataId, found: &[FoundChunk], default_chunk_bytes: u32) -> Option<Orphan> {
    let chains: BTreeSet<ChainId> = found.iter().map(|(_, chain, _)| *chain).collect();
    let layout = Layout::new(default_chunk_bytes, chains.into_iter().collect()).ok()?;
    let bytes = found.iter().map(|(.., length)| u64::from(*length)).sum();
    Some(Orphan { data, generation: CODED, length: 0, bytes, layout })
}

/// Infers size and layout from the chunks. `None`: they cannot belong to one file.
fn orphan(
    data: DataId,
    generation: Generation,
    mut found: Vec<FoundChunk>,
    default_chunk_bytes: u32,
) -> Option<Orphan> {
    found.sort_unstable();
    let (last, _, end) = *found.last()?;
    let longest = found.iter().map(|(.., length)| *length).max()?;
    // In a file without holes, all chunks but the last are full, which reveals the chunk size.
    let (first, before_last) = (found[0].2, &found[..found.len() - 1]);
    let is_contiguous = !before_last.is_empty() && found.len() as u64 == u64::from(last) + 1;
    let is_full =
        first >= MIN_CHUNK_BYTES && first.is_power_of_two() && before_last.iter().all(|c| c.2 == first);
    let chunk_bytes = match is_contiguous && is_full {
        true => first,
        false => default_chunk_bytes.max(longest.checked_next_power_of_two()?),
    };
    // Chunk i is stored on chain i modulo the number of chains.
    let chains = (1..=MAX_CHAINS).find_map(|width| {
        let mut chains = vec![None; width];
        for (index, chain, _) in &found {
            let slot: &mut Option<ChainId> = &mut chains[*index as usize % width];
            if slot.get_or_insert(*chain) != chain {
                return None;
            }
        }
        // Any chain will do for a slot without chunks.
        Some(chains.into_iter().map(|chain| chain.unwrap_or(found[0].1)).collect::<Vec<_>>())
    })?;
    let length = u64::from(last) * u64::from(chunk_bytes) + u64::from(end);
    let bytes = found.iter().map(|(.., length)| u64::from(*length)).sum();
    let layout = Layout::new(chunk_bytes, chains).ok().filter(|_| longest <= chunk_bytes)?;
    Some(Orphan { data, generation, length, bytes, layout })
}

/// Reconstructs an orphan from its chunks. `None`: they cannot belong to one file.
pub(crate) fn reconstruct(
    (data, generation): Data,
    found: Vec<FoundChunk>,
    default_chunk_bytes: u32,
) -> Option<Orphan> {
    match generation {
        CODED => coded(data, &found, default_chunk_bytes),
        generation => orphan(data, generation, found, default_chunk_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT: u32 = 1 << 20;
    const SMALL: u32 = 1 << 16;

    #[test]
    fn the_layout_is_inferred_from_the_chunks() {
        let found = |chunks: &[(u32, u32, u32)]| -> Option<(u64, u32, Vec<u32>)> {
            let found =
                chunks.iter().map(|(index, chain, length)| (*index, ChainId(*chain), *length)).collect();
            let orphan = orphan(DataId(1), Generation(0), found, DEFAULT)?;
            let chains = orphan.layout.chains().iter().map(|chain| chain.get()).collect();
            Some((orphan.length, orphan.layout.chunk_bytes(), chains))
        };
        assert_eq!(found(&[(0, 5, 7)]), Some((7, DEFAULT, vec![5])));
        // Smaller chunks than the default, on two chains, in any order.
        let whole = [(2, 5, SMALL), (0, 5, SMALL), (1, 6, SMALL), (3, 6, 9)];
        assert_eq!(found(&whole), Some((3 * u64::from(SMALL) + 9, SMALL, vec![5, 6])));
        // A few bytes at the beginning of each chunk.
        assert_eq!(found(&[(0, 5, 10), (1, 6, 10)]), Some((u64::from(DEFAULT) + 10, DEFAULT, vec![5, 6])));
        // Despite holes, each chunk maps to its chain.
        let (length, _, chains) = found(&[(1, 6, DEFAULT), (7, 8, 30), (300, 6, 1)]).unwrap();
        assert_eq!(length, 300 * u64::from(DEFAULT) + 1);
        assert_eq!([1, 7, 300].map(|index| chains[index % chains.len()]), [6, 8, 6]);
        assert_eq!(found(&[]), None);
        assert_eq!(found(&[(0, 5, 7), (0, 6, 7)]), None, "one chunk on two chains");
    }
}
