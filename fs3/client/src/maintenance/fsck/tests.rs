//! The pure parts of the check, on constructed listings.

use super::compare::{Batch, Comparison, Suspects, references};
use super::paths::Resolver;
use super::rules::{Coverage, FileMap, Stored};
use super::sorter::Sorter;
use super::verdict::{FileTrial, Round, Verdict, confirm_mismatch, inspect};
use super::{ChunkReplica, FileFindings};
use firefly_proto::meta::{self as wire, Inode, ListedFile, ListedName};
use firefly_types::{ChainId, ChunkId, DataId, Generation, TargetId};
use fs3_core::coding::{CODED, Coded, Scheme};
use fs3_core::shares::Data;
use std::collections::BTreeSet;

const CHUNK: u32 = 1 << 16;
const FULL: u64 = CHUNK as u64;

fn data(id: u64, generation: u32) -> Data {
    (DataId(id), Generation(generation))
}

/// A file without holes on chains 1 and 2, whose inode number is its data id.
fn file(id: u64, length: u64, change: impl FnOnce(&mut Inode)) -> ListedFile {
    let layout = Some(wire::Layout { chunk_bytes: CHUNK, chains: vec![1, 2] });
    let hole_map = Some(wire::ByteRanges::default());
    let mut inode = Inode { inode_id: id, data_id: id, length, layout, hole_map, ..Inode::default() };
    change(&mut inode);
    ListedFile { inode: Some(inode), ..ListedFile::default() }
}

fn share((first, last): (u32, u32), (data, generation): Data) -> wire::Share {
    wire::Share { first, last, data_id: data.get(), generation: generation.get() }
}

/// Chains 1 and 2 have two targets each. Chains 3 to 5 have one, for erasure coding.
fn coverage() -> Coverage {
    let targets = |chain: u32| (0..if chain < 3 { 2 } else { 1 }).map(|n| TargetId(chain * 10 + n)).collect();
    (1..=5).map(|chain| (ChainId(chain), targets(chain))).collect()
}

fn replicas((data, generation): Data, index: u32, chain: ChainId, length: u32) -> Vec<Stored> {
    let (chunk, state) = (
        ChunkId { data, generation, index },
        ChunkReplica { length, version: 1, digest: Some(7), is_corrupt: false },
    );
    coverage()[&chain].iter().map(|&target| Stored { chunk, chain, target, state }).collect()
}

/// Chunks by index and length, on the chains of [`file`].
fn chunks(data: Data, chunks: &[(u32, u32)]) -> Vec<Stored> {
    chunks.iter().flat_map(|&(index, length)| replicas(data, index, ChainId(index % 2 + 1), length)).collect()
}

fn missing(findings: &FileFindings) -> Vec<(u64, u32)> {
    findings.first_missing.iter().map(|missing| (missing.offset, missing.bytes)).collect()
}

#[test]
fn absent_short_and_misplaced_chunks_are_missing() {
    let file = file(9, 2 * FULL + 100, |_| ());
    let found = |stored: &[Stored]| inspect(&file, stored, &coverage());
    assert!(found(&chunks(data(9, 0), &[(0, CHUNK), (1, CHUNK), (2, 100)])).is_clean());
    let damaged = chunks(data(9, 0), &[(0, CHUNK), (2, 60)]);
    assert_eq!(missing(&found(&damaged)), [(FULL, CHUNK), (2 * FULL + 60, 40)]);
    assert_eq!(found(&damaged).missing_bytes, FULL + 40);
    assert_eq!(found(&chunks(data(9, 1), &[(0, CHUNK), (1, CHUNK), (2, 100)])).missing_chunks, 3);
    assert_eq!(found(&replicas(data(9, 0), 0, ChainId(2), CHUNK)).missing_chunks, 3);

    let mut one_chain = coverage();
    one_chain.remove(&ChainId(2));
    assert_eq!(missing(&inspect(&file, &damaged, &one_chain)), [(2 * FULL + 60, 40)], "chunk 1 is unknown");
}

#[test]
fn a_chunk_is_lost_only_if_every_replica_is_corrupt() {
    let (file, mut stored) = (file(9, 100, |_| ()), chunks(data(9, 0), &[(0, 100)]));
    stored[0].state.is_corrupt = true;
    assert!(inspect(&file, &stored, &coverage()).is_clean());
    stored[1].state.is_corrupt = true;
    assert_eq!(missing(&inspect(&file, &stored, &coverage())), [(0, 100)]);
}

#[test]
fn holes_need_no_chunks_however_large_they_are() {
    let hole_map = Some(wire::ByteRanges { bounds: vec![10, FULL << 30] });
    let sparse = file(9, (FULL << 30) + 5, |inode| inode.hole_map = hole_map);
    assert!(inspect(&sparse, &chunks(data(9, 0), &[(0, 10), (1 << 30, 5)]), &coverage()).is_clean());
    assert_eq!(missing(&inspect(&sparse, &[], &coverage())), [(0, 10), (FULL << 30, 5)]);
}

#[test]
fn bytes_past_the_end_count_only_without_a_writer_or_a_pending_truncation() {
    let (idle, stored) = (file(9, 100, |_| ()), chunks(data(9, 0), &[(0, 150), (1, 5)]));
    assert_eq!(inspect(&idle, &stored, &coverage()), FileFindings { excess_bytes: 55, ..Default::default() });
    for file in [ListedFile { has_writer: true, ..idle.clone() }, ListedFile { has_tail: true, ..idle }] {
        assert!(inspect(&file, &stored, &coverage()).is_clean());
    }
}

#[test]
fn a_clone_needs_shared_and_own_chunks_and_inline_data_need_none() {
    let clone = file(9, 2 * FULL + 1, |inode| {
        inode.shares = vec![share((0, 0), data(4, 2)), share((2, 5), data(4, 2))]
    });
    let (shared, own) =
        (chunks(data(4, 2), &[(0, CHUNK), (2, CHUNK), (3, 9)]), chunks(data(9, 0), &[(1, CHUNK)]));
    assert!(inspect(&clone, &[shared.clone(), own.clone()].concat(), &coverage()).is_clean());
    assert_eq!(missing(&inspect(&clone, &shared, &coverage())), [(FULL, CHUNK)]);
    assert_eq!(missing(&inspect(&clone, &own, &coverage())), [(0, CHUNK), (2 * FULL, 1)]);

    let inline = file(9, 100, |inode| inode.is_small = true);
    assert!(inspect(&inline, &[], &coverage()).is_clean());
    assert!(FileMap::new(&inline).unwrap().chains().is_empty());
    assert!(inspect(&ListedFile { damage: "checksum".into(), ..inline }, &[], &coverage()).has_loss());
    let chains =
        |file| FileMap::new(&file).unwrap().chains().into_iter().map(|c| c.get()).collect::<Vec<_>>();
    assert_eq!(chains(file(9, 100, |_| ())), [1]);
    assert_eq!(chains(ListedFile { has_writer: true, ..file(9, 100, |_| ()) }), [1, 2]);
}

#[test]
fn a_stripe_is_degraded_up_to_its_parity_and_lost_beyond() {
    let (id, length) = ((DataId(4), CODED), 2 * FULL);
    let coded =
        Coded::new(Scheme::new(2, 1).unwrap(), CHUNK, 0, length, [3, 4, 5].map(ChainId).into()).unwrap();
    let file = file(9, length, |inode| {
        inode.shares = vec![share((0, 1), id)];
        let (chunk_bytes, chains) = (CHUNK, vec![3, 4, 5]);
        inode.coded = vec![wire::Coded {
            data_id: 4,
            data_chunks: 2,
            parity_chunks: 1,
            chunk_bytes,
            first: 0,
            length,
            chains,
        }];
    });
    let with = |places: &[usize], coverage: &Coverage| {
        let shards = places.iter().map(|place| coded.shard(0, *place));
        let stored: Vec<_> =
            shards.flat_map(|shard| replicas(id, shard.index, shard.chain, shard.bytes)).collect();
        let findings = inspect(&file, &stored, coverage);
        (findings.degraded_stripes, findings.missing_chunks)
    };
    let mut all = coverage();
    assert_eq!([with(&[0, 1, 2], &all), with(&[0, 1], &all), with(&[1, 2], &all)], [(0, 0), (1, 0), (1, 0)]);
    assert_eq!([with(&[1], &all), with(&[2], &all)], [(0, 1), (0, 2)]);
    all.remove(&ChainId(3));
    assert_eq!(
        [with(&[1, 2], &all), with(&[1], &all)],
        [(0, 0), (1, 0)],
        "a server that is down proves no loss"
    );
}

#[test]
fn the_join_finds_the_same_suspects_in_memory_and_through_the_temporary_file() {
    let clone = |id| file(id, 10, |inode| inode.shares = vec![share((0, 0), data(2, 0))]);
    let rewritten = file(5, 10, |inode| inode.generation = 1);
    let files =
        [file(30, 10, |_| ()), clone(21), file(7, 10, |_| ()), rewritten, clone(20), file(6, 10, |_| ())];
    let mut stored: Vec<Stored> = [(1, 0), (2, 0), (5, 1), (5, 2), (7, 0)]
        .iter()
        .flat_map(|&(id, of)| chunks(data(id, of), &[(0, 10)]))
        .collect();
    stored[3].state.digest = Some(8);
    stored.pop();
    for buffer_bytes in [1, 200, 1 << 20] {
        let mut sorter = Sorter::new(buffer_bytes);
        for (data, reference) in files.iter().cloned().flat_map(references) {
            sorter.push(data, &reference).unwrap();
        }
        let mut comparison = Comparison::new(sorter.finish().unwrap(), Suspects::default());
        for (stored, last) in [(&stored[..8], 6), (&stored[8..], u64::MAX)] {
            comparison
                .advance(&Batch { stored: stored.to_vec(), last: DataId(last), coverage: coverage() })
                .unwrap();
        }
        assert_eq!((comparison.references, comparison.chunks), (8, 5));
        let mut found = comparison.suspects;
        found.replicas.values_mut().for_each(|files| files.sort_unstable());
        let replicas = [((data(2, 0), ChainId(1)), vec![20, 21]), ((data(7, 0), ChainId(1)), vec![7])].into();
        assert_eq!(
            found,
            Suspects {
                files: [6, 30].into(),
                oversized: [].into(),
                replicas,
                orphans: [data(1, 0), data(5, 2)].into()
            }
        );
    }
}

/// Judges a file of two chunks. `round` gives the chunks that are stored and the change of the inode for each round.
fn verdict(round: impl Fn(u32) -> (Vec<(u32, u32)>, fn(&mut Inode))) -> Verdict {
    let mut trial = FileTrial::default();
    let judge = |nth| {
        let (stored, change) = round(nth);
        let (before, after) = (&file(9, 2 * FULL, |_| ()), &file(9, 2 * FULL, change));
        trial.judge(&Round { before, stored: &chunks(data(9, 0), &stored), coverage: &coverage(), after })
    };
    (0..10).map(judge).find(|verdict| *verdict != Verdict::Repeat).unwrap()
}

#[test]
fn only_a_loss_that_no_concurrent_change_explains_is_confirmed() {
    let written: fn(&mut Inode) = |inode| inode.version += 1;
    let truncated: fn(&mut Inode) = |inode| (inode.version, inode.truncate_version) = (1, 1);
    let is_loss =
        |verdict| matches!(verdict, Verdict::Confirmed(findings) if missing(&findings) == [(FULL, CHUNK)]);
    assert!(is_loss(verdict(|_| (vec![(0, CHUNK)], |_| ()))));
    assert!(is_loss(verdict(|_| (vec![(0, CHUNK)], written))), "a writer does not hide a loss");
    assert_eq!(
        verdict(|nth| ([(0, CHUNK), (1, CHUNK)][..(nth as usize + 1).min(2)].into(), truncated)),
        Verdict::Clean
    );
    assert_eq!(verdict(|nth| (vec![(nth % 2, CHUNK)], written)), Verdict::Clean);
    assert_eq!(verdict(|_| (vec![(0, CHUNK)], truncated)), Verdict::Busy);
}

#[test]
fn replicas_differ_only_if_no_update_is_in_flight() {
    let mut first = chunks(data(9, 0), &[(0, 10), (2, 10)]);
    first[1].state.digest = Some(8);
    let idle = BTreeSet::from([first[0].chunk]);
    let found = confirm_mismatch(&first, &idle, &first, &coverage()).unwrap();
    assert_eq!((found.chunks, found.chunk.index, found.replicas[1].1), (1, 0, Some(first[1].state)));
    assert_eq!(confirm_mismatch(&first, &BTreeSet::new(), &first, &coverage()), None, "an update is pending");
    let mut second = first.clone();
    second[1].state.version += 1;
    assert_eq!(confirm_mismatch(&first, &idle, &second, &coverage()), None, "another update has come");
    first[1].state.digest = None;
    assert_eq!(confirm_mismatch(&first, &idle, &first, &coverage()), None, "a server may send no checksum");
}

#[test]
fn paths_are_found_with_any_cache_size_and_despite_cycles() {
    let entry = |parent, name: &str, inode_id, is_in_trash| ListedName {
        parent,
        name: name.into(),
        inode_id,
        is_directory: inode_id < 10,
        is_in_trash,
    };
    let names = [
        entry(1, "a", 2, false),
        entry(2, "b", 3, false),
        entry(3, "file", 10, false),
        entry(4, "old", 11, false),
        entry(5, "loop", 6, false),
        entry(6, "loop", 5, false),
        entry(6, "file", 12, false),
        entry(1, "link", 10, true),
        entry(3, "removed", 4, true),
    ];
    for cache in [0, 2, 100] {
        let mut resolver = Resolver::new(&[10, 11, 12, 13].into(), cache);
        while resolver.needs_pass() {
            names.iter().cloned().for_each(|name| resolver.offer(name));
        }
        let expected =
            ["/a/b/file", "/a/b/removed/old (in the trash)", "inode 12 (no name)", "inode 13 (no name)"];
        assert_eq!([10, 11, 12, 13].map(|id| resolver.name(id).to_string()), expected);
    }
}
