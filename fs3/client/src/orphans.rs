//! Data on storage servers that no file has: left when the names were lost, or went back to a backup. They can get files
//! again, since each chunk knows which data it is a part of, and where in them it lies.

use firefly_types::{ChainId, DataId, Generation};
use fs3_core::coding::CODED;
use fs3_core::layout::Layout;
use fs3_core::shares::Data;
use std::collections::BTreeSet;

/// Chains that one file is striped over at most.
const MOST_CHAINS: usize = 128;

/// Nobody cuts files into smaller chunks than this.
const LEAST_CHUNK: u32 = 64 << 10;

/// Data without a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Orphan {
    /// Which data.
    pub data: DataId,
    /// Which generation of them.
    pub generation: Generation,
    /// How long the file was at least: up to the last byte that was written.
    pub length: u64,
    /// What is stored.
    pub bytes: u64,
    /// Where the chunks lie.
    pub layout: Layout,
}

/// A chunk's place in its data, its chain and its length.
pub(crate) type Found = (u32, ChainId, u32);

/// Erasure-coded data. How long the file was, nobody can say: they can only be removed.
fn coded(data: DataId, found: &[Found], usual: u32) -> Option<Orphan> {
    let chains: BTreeSet<ChainId> = found.iter().map(|(_, chain, _)| *chain).collect();
    let layout = Layout::new(usual, chains.into_iter().collect()).ok()?;
    let bytes = found.iter().map(|(.., length)| u64::from(*length)).sum();
    Some(Orphan { data, generation: CODED, length: 0, bytes, layout })
}

/// From where its chunks were found: `None` if they cannot be those of one file. `usual`: bytes in a chunk where nobody
/// wanted it otherwise.
fn orphan(data: DataId, generation: Generation, mut found: Vec<Found>, usual: u32) -> Option<Orphan> {
    found.sort_unstable();
    let (last, _, end) = *found.last()?;
    let longest = found.iter().map(|(.., length)| *length).max()?;
    // Of data in one piece all chunks but the last are full. Where one is shorter, only that may have ended early.
    let (first, before_last) = (found[0].2, &found[..found.len() - 1]);
    let is_whole = !before_last.is_empty() && found.len() as u64 == u64::from(last) + 1;
    let is_full = first >= LEAST_CHUNK && first.is_power_of_two() && before_last.iter().all(|c| c.2 == first);
    let chunk_bytes = match is_whole && is_full {
        true => first,
        false => usual.max(longest.checked_next_power_of_two()?),
    };
    // Chunk i lies on chain i of the list, which begins anew at its end.
    let chains = (1..=MOST_CHAINS).find_map(|width| {
        let mut chains = vec![None; width];
        for (index, chain, _) in &found {
            let place: &mut Option<ChainId> = &mut chains[*index as usize % width];
            if place.get_or_insert(*chain) != chain {
                return None;
            }
        }
        // Where nothing was written any chain is right.
        Some(chains.into_iter().map(|chain| chain.unwrap_or(found[0].1)).collect::<Vec<_>>())
    })?;
    let length = u64::from(last) * u64::from(chunk_bytes) + u64::from(end);
    let bytes = found.iter().map(|(.., length)| u64::from(*length)).sum();
    let layout = Layout::new(chunk_bytes, chains).ok().filter(|_| longest <= chunk_bytes)?;
    Some(Orphan { data, generation, length, bytes, layout })
}

/// Reconstructs data without a file from their chunks. `None`: the chunks cannot be those of one file.
pub(crate) fn reconstruct((data, generation): Data, found: Vec<Found>, usual: u32) -> Option<Orphan> {
    match generation {
        CODED => coded(data, &found, usual),
        generation => orphan(data, generation, found, usual),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: u32 = 1 << 20;
    const SMALL: u32 = 1 << 16;

    #[test]
    fn chunks_say_how_their_file_lay() {
        let found = |chunks: &[(u32, u32, u32)]| -> Option<(u64, u32, Vec<u32>)> {
            let found =
                chunks.iter().map(|(index, chain, length)| (*index, ChainId(*chain), *length)).collect();
            let orphan = orphan(DataId(1), Generation(0), found, USUAL)?;
            let chains = orphan.layout.chains().iter().map(|chain| chain.get()).collect();
            Some((orphan.length, orphan.layout.chunk_bytes(), chains))
        };
        assert_eq!(found(&[(0, 5, 7)]), Some((7, USUAL, vec![5])));
        // Smaller chunks than usual, over two chains, in whatever order they were found.
        let whole = [(2, 5, SMALL), (0, 5, SMALL), (1, 6, SMALL), (3, 6, 9)];
        assert_eq!(found(&whole), Some((3 * u64::from(SMALL) + 9, SMALL, vec![5, 6])));
        // A few bytes at the beginning of each chunk.
        assert_eq!(found(&[(0, 5, 10), (1, 6, 10)]), Some((u64::from(USUAL) + 10, USUAL, vec![5, 6])));
        // With holes, every chunk is still found where it lies.
        let (length, _, chains) = found(&[(1, 6, USUAL), (7, 8, 30), (300, 6, 1)]).unwrap();
        assert_eq!(length, 300 * u64::from(USUAL) + 1);
        assert_eq!([1, 7, 300].map(|index| chains[index % chains.len()]), [6, 8, 6]);
        assert_eq!(found(&[]), None);
        assert_eq!(found(&[(0, 5, 7), (0, 6, 7)]), None, "one chunk on two chains");
    }
}
