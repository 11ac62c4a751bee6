//! Storage nodes in one process, over loopback, with a manager that knows one chain.

mod support;

use firefly_proto::methods::storage as method;
use firefly_proto::storage as sp;
use firefly_types::{ErrorKind, TargetId};
use fs3_core::chain::{Chain, PublicState};
use fs3_core::target::Digest;
use prost::Message;
use std::time::Duration;
use support::{Cluster, TestClient, corrupt_block, is_stale, key, pattern};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_target_keeps_what_it_acknowledged() {
    let mut cluster = Cluster::start(1).await;
    let mut client = cluster.client(1);
    let whole = pattern(1, 300_000);
    let reply = client.write(0, 0, &whole).await;
    assert_eq!((reply.version, reply.chunk_length), (1, 300_000));
    // A retry under the same number is answered, not done again.
    let kind = sp::UpdateKind::Write;
    let again = client.repeat(kind, key(0), 0, whole.len() as u32, Some(&whole)).await.unwrap();
    assert_eq!(again, reply);
    // An unaligned overwrite over a block border, and a hole.
    client.write(0, 16_000, &[7; 1000]).await;
    client.write(0, 600_000, &[9; 10]).await;
    let mut model = whole.clone();
    model[16_000..17_000].fill(7);
    model.resize(600_000, 0);
    model.extend([9; 10]);
    assert_eq!(client.read_everywhere(0, 1 << 20).await, model);
    client.update(sp::UpdateKind::Punch, key(0), 5000, 100_000, None).await.unwrap();
    model[5000..105_000].fill(0);
    client.update(sp::UpdateKind::Truncate, key(0), 0, 250_001, None).await.unwrap();
    model.truncate(250_001);
    client.update(sp::UpdateKind::Truncate, key(0), 0, 400_000, None).await.unwrap();
    model.resize(400_000, 0);
    assert_eq!(client.read_everywhere(0, 1 << 20).await, model);
    let (part, bytes) = client.read_at(TargetId(1), 0, 4990, 20).await.unwrap();
    assert_eq!((part.version, part.chunk_length, &bytes[..]), (6, 400_000, &model[4990..5010]));

    // After a restart the data and the records are there, and old sessions stay refused.
    client.epoch = 2;
    let last = client.write(1, 0, &[1; 100]).await;
    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    cluster.manager.wait_serving(1).await;
    assert_eq!(client.read_everywhere(0, 1 << 20).await, model);
    let again = client.repeat(kind, key(1), 0, 100, Some(&[1; 100])).await.unwrap();
    assert_eq!(again, last);
    let mut old = cluster.client(1);
    (old.epoch, old.sequence) = (1, 100);
    let refused = old.update(kind, key(1), 0, 100, Some(&[2; 100])).await.unwrap_err();
    assert!(is_stale(&refused), "{refused}");

    // Many files' chunks go in bounded steps.
    for index in 2..100 {
        client.write(index, 0, &[3; 10]).await;
    }
    let context = client.plain_context();
    let last: sp::QueryLastChunkReply = client
        .call_head(method::QUERY_LAST_CHUNK, |chain, head| {
            sp::QueryLastChunkRequest {
                context: Some(context),
                chain_id: 1,
                chain_version: chain.version.0,
                target_id: head.0,
                data_id: 5,
                generation: 0,
            }
            .encode_to_vec()
        })
        .await;
    assert_eq!((last.exists, last.index, last.chunk_length, last.chunks), (true, 99, 10, 100));
    let remove = async |client: &TestClient| -> sp::RemoveRangeReply {
        let build = |chain: &Chain, head: TargetId| {
            sp::RemoveRangeRequest {
                context: Some(client.plain_context()),
                chain_id: 1,
                chain_version: chain.version.0,
                target_id: head.0,
                data_id: 5,
                generation: 0,
                from_index: 1,
            }
            .encode_to_vec()
        };
        client.call_head(method::REMOVE_RANGE, build).await
    };
    let mut steps = Vec::new();
    while steps.last().is_none_or(|(_, remaining)| *remaining) {
        client.sequence += 1;
        let step = remove(&client).await;
        steps.push((step.removed, step.remaining));
    }
    assert_eq!(steps, [(64, true), (35, false)]);
    assert_eq!(client.read_at(TargetId(1), 50, 0, 10).await.unwrap().0.version, 0);

    // A copy of the last step that comes late removes nothing.
    let mut other = cluster.client(2);
    let written = other.write(50, 0, &[4; 10]).await;
    remove(&client).await;
    assert_eq!(client.read_at(TargetId(1), 50, 0, 10).await.unwrap().0.version, written.version);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chain_survives_the_loss_of_its_head_and_fills_it_when_it_returns() {
    let mut cluster = Cluster::start(3).await;
    let mut client = cluster.client(1);
    let mut model = Vec::new();
    for index in 0..20 {
        model.push(pattern(u64::from(index), 100_000));
        client.write(index, 0, &model[index as usize]).await;
    }
    for index in 100..150 {
        client.write(index, 0, &pattern(u64::from(index), 30_000)).await;
    }
    cluster.stop_node(1).await;
    for index in 0..20 {
        let bytes = pattern(u64::from(index) + 100, 5000);
        model[index as usize][40_000..45_000].copy_from_slice(&bytes);
        client.write(index, 40_000, &bytes).await;
    }
    // One goes away while the head is out, so the copy must not bring it back.
    client.update(sp::UpdateKind::Remove, key(19), 0, 0, None).await.unwrap();
    cluster.start_node(1).await;
    // Writes go on while the target is filled.
    for index in 0..19 {
        let bytes = pattern(u64::from(index) + 200, 20_000);
        model[index as usize][70_000..90_000].copy_from_slice(&bytes);
        client.write(index, 70_000, &bytes).await;
    }
    cluster.manager.wait_serving(3).await;
    for index in 0..19 {
        assert!(client.read_everywhere(index, 1 << 20).await == model[index as usize], "chunk {index}");
    }
    assert_eq!(client.read_everywhere(19, 100).await, b"");
    for index in 100..150 {
        assert!(client.read_everywhere(index, 1 << 20).await == pattern(u64::from(index), 30_000));
    }
    // Only what had changed was copied, if a client's write had not brought it before; what was gone
    // was forgotten.
    let resync = cluster.manager.resynced(1);
    assert_eq!((resync.chunks, resync.removed), (69, 1), "{resync:?}");
    assert!(resync.kept >= 50 && resync.copied <= 69 - resync.kept, "{resync:?}");
    // The records travelled: the returned target, alone, knows the last request.
    let last = client.write(0, 0, &[1; 10]).await;
    for node in [2, 3] {
        cluster.stop_node(node).await;
    }
    cluster.manager.wait(|c| c.in_state(PublicState::Serving).eq([TargetId(1)])).await;
    let again = client.repeat(sp::UpdateKind::Write, key(0), 0, 10, Some(&[1; 10])).await.unwrap();
    assert_eq!(again, last);
    assert!(client.read_everywhere(5, 1 << 20).await == model[5]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_that_finds_no_room_returns_by_itself_when_there_is_some() {
    let mut cluster = Cluster::start(2).await;
    let mut client = cluster.client(1);
    cluster.stop_node(2).await;
    for index in 0..24 {
        client.write(index, 0, &pattern(u64::from(index), 1 << 20)).await;
    }
    cluster.capacity_bytes = 16 << 20;
    cluster.start_node(2).await;
    eventually(|| cluster.manager.reason(2).contains("filled up")).await;
    // The chain goes on without it.
    client.write(24, 0, &[1; 100]).await;
    for index in 0..16 {
        client.update(sp::UpdateKind::Remove, key(index), 0, 0, None).await.unwrap();
    }
    cluster.manager.wait_serving(2).await;
    for index in 16..24 {
        assert!(client.read_everywhere(index, 1 << 20).await == pattern(u64::from(index), 1 << 20));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_blocks_are_read_from_the_other_replica_and_healed() {
    let cluster = Cluster::start(2).await;
    let mut client = cluster.client(1);
    let whole = pattern(1, 200_000);
    client.write(0, 0, &whole).await;
    corrupt_block(&cluster.target_dir(1), &whole[32 << 10..33 << 10]);
    corrupt_block(&cluster.target_dir(2), &whole[64 << 10..65 << 10]);
    assert!(client.read_everywhere(0, 1 << 20).await == whole);
    let repaired = |n| cluster.nodes[&n].running.repaired_blocks();
    assert_eq!((repaired(1), repaired(2)), (1, 1));
    // An overwrite of part of a corrupt block heals it first.
    corrupt_block(&cluster.target_dir(2), &whole[64 << 10..65 << 10]);
    client.write(0, (64 << 10) + 100, &[1; 50]).await;
    let mut model = whole;
    model[(64 << 10) + 100..(64 << 10) + 150].fill(1);
    assert!(client.read_everywhere(0, 1 << 20).await == model);
    assert_eq!((repaired(1), repaired(2)), (1, 2));
    assert_eq!(cluster.manager.reason(2), "");
}

/// A reader that verifies gets whole blocks as the disk gave them, with the checksum of what was written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_verifies_notices_damage_and_has_it_healed() {
    let cluster = Cluster::start(2).await;
    let mut client = cluster.client(1);
    let whole = pattern(1, 200_000);
    client.write(0, 0, &whole).await;
    corrupt_block(&cluster.target_dir(1), &whole[32 << 10..33 << 10]);
    let (target, block) = (TargetId(1), 32 << 10..36 << 10);
    let range = (block.start as u32, block.len() as u32);
    let (reply, data) = client.ask(target, 0, range, true).await.unwrap();
    assert!(data != whole[block.clone()] && reply.crc32c == crc32c::crc32c(&whole[block.clone()]));
    assert_eq!(cluster.nodes[&1].running.repaired_blocks(), 0);
    // It says so by asking for bytes that the target has verified.
    let (reply, data) = client.ask(target, 0, range, false).await.unwrap();
    assert!(data == whole[block.clone()] && reply.crc32c == crc32c::crc32c(&data));
    assert_eq!(cluster.nodes[&1].running.repaired_blocks(), 1);
    // Parts of blocks have no checksum of their own: the target never leaves them to others.
    corrupt_block(&cluster.target_dir(1), &whole[32 << 10..33 << 10]);
    let (_, data) = client.ask(target, 0, (range.0 + 1, 100), true).await.unwrap();
    assert!(data == whole[block.start + 1..block.start + 101]);
    assert_eq!(cluster.nodes[&1].running.repaired_blocks(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scrub_finds_what_nobody_reads_repairs_it_and_goes_on_after_a_restart() {
    let mut cluster = Cluster::start(2).await;
    let mut client = cluster.client(1);
    for index in 0..200 {
        client.write(index, 0, &pattern(u64::from(index), 40_000)).await;
    }
    let rotten = pattern(150, 40_000);
    corrupt_block(&cluster.target_dir(2), &rotten[16 << 10..17 << 10]);
    // Slow enough to be seen on its way.
    cluster.manager.scrub(7, 4_000_000);
    eventually(|| cluster.manager.scrubbed(2).chunks_checked > 70).await;
    assert!(!cluster.manager.scrubbed(2).done);
    cluster.stop_node(2).await;
    // The chain went on without it, and it is filled; its pass goes on behind what it has checked.
    cluster.start_node(2).await;
    cluster.manager.wait_serving(2).await;
    cluster.manager.scrub(7, 1 << 30);
    eventually(|| (1..=2).all(|t| cluster.manager.scrubbed(t).done)).await;
    let done = cluster.manager.scrubbed(2);
    assert_eq!((done.pass, done.chunks_checked, done.chunks_bad), (7, 200, 0));
    // A new pass over a block that rots now.
    corrupt_block(&cluster.target_dir(1), &rotten[16 << 10..17 << 10]);
    cluster.manager.scrub(8, 1 << 30);
    eventually(|| (1..=2).all(|t| cluster.manager.scrubbed(t).done && cluster.manager.scrubbed(t).pass == 8))
        .await;
    let repaired = [1, 2].map(|t| cluster.manager.scrubbed(t).blocks_repaired);
    assert_eq!(repaired, [1, 0]);
    assert!(client.read_everywhere(150, 1 << 20).await == rotten);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_no_replica_can_repair_is_counted() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(1);
    let whole = pattern(1, 40_000);
    client.write(0, 0, &whole).await;
    corrupt_block(&cluster.target_dir(1), &whole[16 << 10..17 << 10]);
    cluster.manager.scrub(1, 1 << 30);
    eventually(|| cluster.manager.scrubbed(1).done && cluster.manager.scrubbed(1).pass == 1).await;
    assert_eq!((cluster.manager.scrubbed(1).chunks_bad, cluster.manager.scrubbed(1).blocks_repaired), (1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_finding_reaches_every_replica_outlasts_a_restart_and_ends_with_an_overwrite() {
    let mut cluster = Cluster::start(2).await;
    let mut client = cluster.client(1);
    let whole = pattern(1, 40_000);
    client.write(0, 0, &whole).await;
    for target in [1, 2] {
        corrupt_block(&cluster.target_dir(target), &whole[16 << 10..17 << 10]);
    }
    assert!(client.ask(TargetId(1), 0, (0, 40_000), false).await.is_err());
    eventually(|| (1..=2).all(|target| cluster.manager.scrubbed(target).chunks_bad == 1)).await;
    let before = cluster.manager.scrubbed(2).last_finding;
    cluster.stop_node(2).await;
    assert!(
        std::fs::read_to_string(cluster.target_dir(2).with_extension("scrub")).unwrap().lines().count() == 3
    );
    cluster.start_node(2).await;
    cluster.manager.wait_serving(2).await;
    eventually(|| cluster.manager.scrubbed(2).last_finding > before).await;
    client.write(0, 0, &whole).await;
    eventually(|| (1..=2).all(|target| cluster.manager.scrubbed(target).chunks_bad == 0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_that_is_asked_to_stop_does_and_is_removed_only_when_it_is_buried() {
    let mut cluster = Cluster::start(3).await;
    let mut client = cluster.client(1);
    let whole = pattern(1, 100_000);
    client.write(0, 0, &whole).await;
    cluster.manager.retire(Some(3));
    cluster.manager.wait_serving(2).await;
    assert!(
        cluster.manager.reason(3).contains("replaced by another target"),
        "{}",
        cluster.manager.reason(3)
    );
    assert!(cluster.target_dir(3).join("volume").exists());
    // A restart does not bring it back.
    cluster.stop_node(3).await;
    cluster.start_node(3).await;
    client.write(0, 50_000, &[7; 100]).await;
    assert_eq!(cluster.manager.chain().in_state(PublicState::Serving).count(), 2);
    // Wanted back, it is filled like any other.
    cluster.manager.retire(None);
    cluster.manager.wait_serving(3).await;
    let mut model = whole;
    model[50_000..50_100].fill(7);
    assert!(client.read_everywhere(0, 1 << 20).await == model);
    cluster.manager.retire(Some(3));
    cluster.manager.wait_serving(2).await;
    cluster.manager.bury(3);
    let dir = cluster.target_dir(3);
    eventually(|| !dir.exists()).await;
    assert!(client.read_everywhere(0, 1 << 20).await == model);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_block_that_no_replica_can_repair_is_named_and_nothing_else_suffers() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(1);
    let whole = pattern(1, 40_000);
    client.write(0, 0, &whole).await;
    corrupt_block(&cluster.target_dir(1), &whole[16 << 10..17 << 10]);
    let kind = sp::UpdateKind::Write;
    let refused = client.update(kind, key(0), (16 << 10) + 100, 50, Some(&[7; 50])).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Corrupt, "{refused}");
    assert!(refused.to_string().contains("block 4 of chunk"), "{refused}");
    // The target goes on, with other blocks and with this one once it is written as a whole.
    assert_eq!(cluster.manager.reason(1), "");
    client.write(0, 100, &[8; 50]).await;
    client.write(0, 16 << 10, &[9; 4096]).await;
    let mut model = whole;
    model[100..150].fill(8);
    model[16 << 10..20 << 10].fill(9);
    assert!(client.read_everywhere(0, 1 << 20).await == model);
}

/// What no replica has is copied as lost: the target serves, and only reads of it fail. And what the
/// target has itself is not given up because the one that fills it has lost it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_is_filled_though_blocks_are_lost_and_keeps_what_only_it_has() {
    let mut cluster = Cluster::start(2).await;
    let mut client = cluster.client(1);
    let (lost, mut kept) = (pattern(1, 40_000), pattern(2, 40_000));
    client.write(1, 0, &kept).await;
    cluster.stop_node(2).await;
    client.write(0, 0, &lost).await;
    client.write(1, 100, &[7; 50]).await;
    for content in [&lost, &kept] {
        corrupt_block(&cluster.target_dir(1), &content[16 << 10..17 << 10]);
    }
    cluster.start_node(2).await;
    cluster.manager.wait_serving(2).await;
    kept[100..150].fill(7);
    // The one that filled it gets its block back, as soon as both act on the table in which both serve.
    let repaired = async { while client.ask(TargetId(1), 1, (16 << 10, 100), false).await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(30), repaired).await.expect("it is repaired");
    assert!(client.read_everywhere(1, 1 << 20).await == kept);
    assert_eq!(cluster.nodes[&1].running.repaired_blocks(), 1);
    for target in [TargetId(1), TargetId(2)] {
        let refused = client.ask(target, 0, (16 << 10, 100), false).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Corrupt, "{refused}");
        assert!(refused.to_string().contains("block 4 of chunk"), "{refused}");
        let (_, data) = client.ask(target, 0, (0, 16 << 10), false).await.unwrap();
        assert!(data == lost[..16 << 10]);
    }
    client.write(0, 16 << 10, &[9; 4096]).await;
    let mut model = lost;
    model[16 << 10..20 << 10].fill(9);
    assert!(client.read_everywhere(0, 1 << 20).await == model);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_is_kept_emptied_or_left_alone_as_its_content_deserves() {
    use std::os::unix::fs::FileExt;
    let mut cluster = Cluster::start(2).await;
    let mut client = cluster.client(1);
    for index in 0..10 {
        client.write(index, 0, &pattern(u64::from(index), 50_000)).await;
    }
    let volume = |node: u32| cluster.target_dir(node).join("volume");
    let (mine, other) = (volume(2), volume(1));
    /// Changes a byte of both superblocks.
    fn patch(volume: &std::path::Path, at: u64, byte: u8) {
        let file = std::fs::OpenOptions::new().write(true).open(volume).unwrap();
        [0, 4096].iter().for_each(|block| file.write_all_at(&[byte], block + at).unwrap());
    }
    // Damaged, but ours: of no use, since the chain has everything.
    cluster.stop_node(2).await;
    patch(&mine, 60, 0xee);
    cluster.start_node(2).await;
    cluster.manager.wait_serving(2).await;
    let resync = cluster.manager.resynced(2);
    assert_eq!((resync.kept, resync.copied), (0, 10), "{resync:?}");
    // Another target's, and a later release's: somebody may need them.
    cluster.stop_node(2).await;
    let aside = mine.with_extension("aside");
    for (is_foreign, reason) in [(true, "belongs to target"), (false, "format version 9 is newer")] {
        if is_foreign {
            std::fs::rename(&mine, &aside).unwrap();
            std::fs::copy(&other, &mine).unwrap();
        } else {
            std::fs::rename(&aside, &mine).unwrap();
            patch(&mine, 8, 9);
        }
        let written = || mine.metadata().unwrap().modified().unwrap();
        let before = written();
        cluster.start_node(2).await;
        eventually(|| cluster.manager.reason(2).contains(reason)).await;
        client.write(0, 0, &pattern(77, 50_000)).await;
        cluster.stop_node(2).await;
        assert_eq!(written(), before, "{reason}: something was written");
    }
    // What it was is welcome again.
    patch(&mine, 8, 2);
    cluster.start_node(2).await;
    cluster.manager.wait_serving(2).await;
    let resync = cluster.manager.resynced(2);
    assert_eq!((resync.kept, resync.copied), (9, 1), "{resync:?}");
    assert!(client.read_everywhere(0, 1 << 20).await == pattern(77, 50_000));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_requests_are_refused_by_name_and_change_nothing() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(1);
    let whole = pattern(1, 40_000);
    client.write(0, 0, &whole).await;
    let version = cluster.manager.chain().version.0;
    let good = sp::UpdateRequest {
        context: Some(sp::RequestContext { sequence: 99, ..client.plain_context() }),
        chain_id: 1,
        chain_version: version,
        target_id: 1,
        chunk: Some(key(0)),
        kind: sp::UpdateKind::Write.into(),
        offset: 0,
        length: 4,
        crc32c: crc32c::crc32c(b"evil"),
        chunk_bytes: 1 << 20,
        expected_length: 0,
    };
    type Change = fn(&mut sp::UpdateRequest);
    let cases: [(Change, ErrorKind, &str); 12] = [
        (|r| r.context = None, ErrorKind::InvalidArgument, "no context"),
        (|r| r.context.as_mut().unwrap().client_id = 0, ErrorKind::InvalidArgument, "client id"),
        (|r| r.context.as_mut().unwrap().session_epoch = 0, ErrorKind::Stale, "session"),
        (|r| r.chain_version -= 1, ErrorKind::Stale, "chain"),
        (|r| r.chain_version += 1, ErrorKind::Stale, "chain"),
        (|r| r.target_id = 5, ErrorKind::Stale, "not on this server"),
        (|r| r.chunk = None, ErrorKind::InvalidArgument, "no chunk"),
        (|r| r.kind = 77, ErrorKind::InvalidArgument, "kind of update 77"),
        (
            |r| (r.kind, r.crc32c) = (sp::UpdateKind::Replace.into(), Digest::of(b"evil")),
            ErrorKind::InvalidArgument,
            "only a predecessor in the chain may replace",
        ),
        (|r| r.offset = (1 << 20) - 3, ErrorKind::InvalidArgument, "does not fit"),
        (|r| (r.offset, r.chunk_bytes) = (u32::MAX, u32::MAX), ErrorKind::InvalidArgument, "does not fit"),
        (|r| r.crc32c ^= 1, ErrorKind::Corrupt, "checksum"),
    ];
    for (change, kind, what) in cases {
        let mut request = good;
        change(&mut request);
        let head = request.encode_to_vec();
        let sent = client.try_call::<sp::UpdateReply>(TargetId(1), method::UPDATE, head, Some(b"evil"), 0);
        let refused = sent.await.unwrap_err();
        assert!(refused.kind() == kind && refused.to_string().contains(what), "{what:?}: {refused}");
    }
    for (method, head, kind) in [
        (method::UPDATE, vec![0xff; 40], ErrorKind::InvalidArgument),
        (method::FORWARD, vec![0xff; 40], ErrorKind::InvalidArgument),
        (0x02ff, Vec::new(), ErrorKind::Unsupported),
    ] {
        let refused =
            client.try_call::<sp::UpdateReply>(TargetId(1), method, head, None, 0).await.unwrap_err();
        assert_eq!(refused.kind(), kind, "{refused}");
    }
    // Larger than any chunk: refused before it is taken in.
    let huge = vec![1; (64 << 20) + 1];
    let sent =
        client.try_call::<sp::UpdateReply>(TargetId(1), method::UPDATE, good.encode_to_vec(), Some(&huge), 0);
    assert!(!sent.await.unwrap_err().kind().is_retryable());
    assert_eq!(client.read_at(TargetId(1), 0, 0, 1 << 20).await.unwrap().1, whole);
    assert!(client.read_at(TargetId(1), 0, u32::MAX, u32::MAX).await.unwrap().1.is_empty());
}

/// Reads of one call are checked and answered each for itself, and those that fail leave no gap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_reads_in_one_call_are_answered_one_by_one() {
    let cluster = Cluster::start(2).await;
    let mut client = cluster.client(1);
    let (whole, lost) = (pattern(1, 200_000), pattern(2, 40_000));
    client.write(0, 0, &whole).await;
    client.write(1, 0, &lost).await;
    // One block that the other replica has, and one that nobody has.
    corrupt_block(&cluster.target_dir(1), &whole[32 << 10..33 << 10]);
    for target in [1, 2] {
        corrupt_block(&cluster.target_dir(target), &lost[16 << 10..17 << 10]);
    }
    let chain_version = cluster.manager.chain().version.0;
    let read = |index, offset, length| sp::ReadRequest {
        chain_id: 1,
        chain_version,
        target_id: 1,
        chunk: Some(key(index)),
        offset,
        length,
        ..sp::ReadRequest::default()
    };
    let reads = vec![
        read(0, 5, 100),
        read(1, 16 << 10, 100),
        read(0, (32 << 10) + 7, 5000),
        sp::ReadRequest { chain_version: chain_version - 1, ..read(0, 0, 10) },
        read(0, 199_990, 100),
        sp::ReadRequest { target_id: 2, ..read(0, 0, 10) },
        read(9, 0, 100),
        sp::ReadRequest { chunk: None, ..read(0, 0, 10) },
        read(0, u32::MAX, 100),
        sp::ReadRequest { verifies: true, ..read(0, 4096, 8192) },
    ];
    let call = async |reads: Vec<sp::ReadRequest>, room| {
        let head = sp::ReadBatchRequest { context: Some(client.plain_context()), reads }.encode_to_vec();
        client.try_call::<sp::ReadBatchReply>(TargetId(1), method::READ_BATCH, head, None, room).await
    };
    let (reply, data) = call(reads.clone(), 64 << 10).await.unwrap();
    let kinds: Vec<Option<ErrorKind>> = reply
        .results
        .iter()
        .map(|r| r.reply.is_none().then(|| ErrorKind::from_code(r.error_kind as u16)))
        .collect();
    let (corrupt, stale, bad) =
        (Some(ErrorKind::Corrupt), Some(ErrorKind::Stale), Some(ErrorKind::InvalidArgument));
    assert_eq!(kinds, [None, corrupt, None, stale, None, stale, None, bad, None, None]);
    let parts = [5..105, (32 << 10) + 7..(32 << 10) + 5007, 199_990..200_000, 4096..12_288];
    assert!(data == parts.clone().map(|part| &whole[part]).concat());
    let sums = reply.results.iter().filter_map(|r| r.reply.filter(|r| r.crc32c != 0)).map(|r| r.crc32c);
    assert!(sums.eq(parts.map(|part| crc32c::crc32c(&whole[part]))));
    assert_eq!(cluster.nodes[&1].running.repaired_blocks(), 1);
    // Bounds of the whole, and of what the caller has room for.
    for (reads, room) in [
        (vec![read(0, 0, 1); 513], 64 << 10),
        (vec![read(0, 0, 1 << 20); 5], 8 << 20),
        (vec![read(0, 0, u32::MAX); 2], 8 << 20),
        (reads, 4096),
    ] {
        let refused = call(reads, room).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidArgument, "{refused}");
    }
}

/// The disk writes such a batch to the memory of a client on the same machine, unless it has a hole.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_of_whole_blocks_is_left_to_the_clients_check() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(1);
    let mut whole = pattern(1, 100_000);
    whole[40_960..49_152].fill(0);
    client.write(0, 0, &whole[..40_960]).await;
    client.write(0, 49_152, &whole[49_152..]).await;
    // Whether each read has the right bytes. Its checksum must be that of the right bytes in any case.
    let read = async |ranges: &[(usize, usize)]| -> Vec<bool> {
        let request = |&(offset, length): &(usize, usize)| sp::ReadRequest {
            chain_version: cluster.manager.chain().version.0,
            target_id: 1,
            chunk: Some(key(0)),
            offset: offset as u32,
            length: length as u32,
            verifies: true,
            ..sp::ReadRequest::default()
        };
        let reads = ranges.iter().map(request).collect();
        let head = sp::ReadBatchRequest { context: Some(client.plain_context()), reads }.encode_to_vec();
        let call =
            client.try_call::<sp::ReadBatchReply>(TargetId(1), method::READ_BATCH, head, None, 1 << 20);
        let (reply, data) = call.await.unwrap();
        let mut data = &data[..];
        let check = |(&(offset, length), result): (&(usize, usize), sp::ReadResult)| {
            let expected = &whole[offset..whole.len().min(offset + length)];
            assert_eq!(result.reply.unwrap().crc32c, crc32c::crc32c(expected));
            data.split_off(..expected.len()).unwrap() == expected
        };
        let are_right = ranges.iter().zip(reply.results).map(check).collect();
        assert!(data.is_empty());
        are_right
    };
    let (block, blocks, hole, tail) = ((8192, 4096), (53_248, 16_384), (36_864, 16_384), (94_208, 8192));
    for ranges in
        [[block, blocks, block], [blocks, block, tail], [tail, block, blocks], [block, hole, blocks]]
    {
        assert_eq!(read(&ranges).await, [true; 3], "{ranges:?}");
    }
    corrupt_block(&cluster.target_dir(1), &whole[8192..9000]);
    assert_eq!(read(&[blocks, block, tail]).await, [true, false, true]);
}

/// Waits until `condition` holds; a hang fails.
async fn eventually(condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), waiting).await.expect("it does not come to be");
}
