//! The space of snapshots, and the maintenance of the data that only they refer to.

use crate::clones::{CHUNK, Fixture};
use crate::common::{ROOT, call, count, small};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_store::Kv;
use fs3_core::snapshots::View;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::time::Duration;

const BYTES: u64 = CHUNK as u64;

impl Fixture {
    pub(crate) async fn snapshots_with_space(&self) -> Vec<Snapshot> {
        let request =
            ListSnapshotsRequest { caller: self.client.same(), with_space: true, ..Default::default() };
        call::<_, ListSnapshotsReply>(&self.meta, method::LIST_SNAPSHOTS, &request).await.unwrap().snapshots
    }

    /// The exclusive bytes of each snapshot, and the bytes of all.
    async fn space(&self) -> (Vec<u64>, u64) {
        let each = self.snapshots_with_space().await.iter().filter_map(|one| one.exclusive_bytes).collect();
        (each, self.client.statfs(&self.meta).await.snapshot_bytes)
    }

    /// Runs the workers, and returns the bytes on storage. Parity chunks are empty here.
    async fn stored_bytes(&self) -> u64 {
        self.meta.remove_deleted_snapshots().await.unwrap();
        self.meta.collect_small().await.unwrap();
        self.work().await;
        self.chains.chunks.lock().unwrap().values().map(|chunk| chunk.len() as u64).sum()
    }

    async fn sync(&mut self, request: SyncRequest) -> Inode {
        let request = SyncRequest { caller: self.client.next(), ..request };
        call::<_, InodeReply>(&self.meta, method::SYNC, &request).await.unwrap().inode.unwrap()
    }

    async fn chmod(&mut self, inode_id: u64) {
        let request = SetAttrRequest { inode_id, mode: Some(0o600), ..Default::default() };
        self.client.setattr(&self.meta, request).await.unwrap();
    }

    pub(crate) async fn listed_files(&self, mut after: u64) -> Vec<ListedFile> {
        let mut files = Vec::new();
        loop {
            let request =
                ListFilesRequest { caller: self.client.same(), after, limit: 0, check_inline: true };
            let page: ListFilesReply = call(&self.meta, method::LIST_FILES, &request).await.unwrap();
            files.extend(page.files);
            after = page.next;
            if after == 0 {
                return files;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn deleting_a_snapshot_frees_exactly_what_was_listed() {
    let mut freed = 0;
    for seed in 0..4 {
        let (mut rng, mut fixture) = (ChaCha8Rng::seed_from_u64(seed), Fixture::new().await);
        let (mut files, mut taken) = (Vec::<(String, u64)>::new(), Vec::<Snapshot>::new());
        for step in 0..100 {
            let (name, bytes) = (format!("n{step}"), vec![1; rng.random_range(1..5 * CHUNK)]);
            match (rng.random_range(0..13), files.choose(&mut rng).cloned()) {
                (0, _) | (_, None) => files.push((name.clone(), fixture.make(&name, &bytes).await)),
                (1..3, _) => taken.push(fixture.snapshot(ROOT, &name, &[]).await.unwrap()),
                (3, Some((_, id))) => {
                    let in_snapshot = taken.choose(&mut rng).map(|snapshot| snapshot.root - ROOT + id);
                    let copy = fixture.clone(ROOT, &[(in_snapshot.unwrap_or(id), &name)]).await.unwrap()[0];
                    files.extend((copy != 0).then_some((name, copy)));
                }
                (4, Some((name, id))) => {
                    fixture.remove(&name).await;
                    files.retain(|(_, other)| *other != id);
                }
                (5, Some((_, id))) => fixture.chmod(id).await,
                (6, _) if seed % 2 == 0 => drop(fixture.code().await),
                (7, Some((_, id))) => {
                    let length = fixture.read(id).await.len() as u64;
                    fixture.truncate(id, length * rng.random_range(0..2) / 2).await.unwrap();
                }
                (8, _) if taken.len() > 2 => {
                    let (before, (each, _)) = (fixture.stored_bytes().await, fixture.space().await);
                    let nth = rng.random_range(0..taken.len());
                    fixture.delete_snapshot(taken.remove(nth).id).await.unwrap();
                    assert_eq!(before - fixture.stored_bytes().await, each[nth], "seed {seed}, step {step}");
                    freed += each[nth];
                }
                (_, Some((_, id))) => {
                    let at = rng.random_range(0..=fixture.read(id).await.len());
                    fixture.write(id, at, &bytes).await.unwrap();
                }
            }
        }
        let (before, (_, total)) = (fixture.stored_bytes().await, fixture.space().await);
        for snapshot in taken {
            fixture.delete_snapshot(snapshot.id).await.unwrap();
        }
        assert_eq!(fixture.space().await, (vec![], total), "the space is not free yet");
        assert_eq!(before - fixture.stored_bytes().await, total, "seed {seed}");
        assert_eq!(fixture.space().await, (vec![], 0));
    }
    assert!(freed > 0);
}

#[tokio::test(start_paused = true)]
async fn holes_do_not_count_and_inline_data_count_also_for_the_budget() {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    let quota = Some(Quota { inode_id: ROOT, bytes: 1 << 50, ..Default::default() });
    let request = SetQuotaRequest { caller: fixture.client.next(), quota, remove: false };
    call::<_, SetQuotaReply>(&meta, method::SET_QUOTA, &request).await.unwrap();
    meta.count_for_quotas().await.unwrap();
    let sparse = fixture.make("sparse", &[1; CHUNK]).await;
    fixture.truncate(sparse, 1 << 30).await.unwrap();
    let inode_id = fixture.make("inline", b"").await;
    fixture.sync(SyncRequest { inode_id, small: Some(small(&[2; 1000])), ..Default::default() }).await;
    fixture.snapshot(ROOT, "one", &[]).await.unwrap();
    assert_eq!(fixture.space().await, (vec![0], 0));
    for name in ["sparse", "inline"] {
        fixture.remove(name).await;
    }
    meta.collect_small().await.unwrap();
    assert_eq!(fixture.space().await, (vec![BYTES + 1000], BYTES + 1000));
    let request = ListQuotasRequest { caller: fixture.client.same() };
    let quota = call::<_, ListQuotasReply>(&meta, method::LIST_QUOTAS, &request).await.unwrap().quotas[0];
    assert_eq!((quota.used_bytes, quota.snapshot_bytes), (0, BYTES + 1000));

    meta.set_inline_budget(1000).await.unwrap();
    let (inode_id, small) = (fixture.make("next", b"").await, Some(small(b"a")));
    let request = SyncRequest { caller: fixture.client.next(), inode_id, small, ..Default::default() };
    assert!(call::<_, InodeReply>(&meta, method::SYNC, &request).await.is_err(), "the budget is spent");
}

#[tokio::test(start_paused = true)]
async fn a_file_in_the_trash_is_in_no_new_snapshot_and_survives_its_purge_in_an_old_one() {
    let mut fixture = Fixture::new().await;
    let meta = fixture.meta.clone();
    fixture.client.setxattr(&meta, ROOT, b"fs3.trash", b"1h", 0).await.unwrap();
    let id = fixture.make("file", &[1; CHUNK]).await;
    let old = fixture.snapshot(ROOT, "old", &[]).await.unwrap();
    fixture.remove("file").await;
    let new = fixture.snapshot(ROOT, "new", &[]).await.unwrap();
    assert!(fixture.client.getattr(&meta, new.root - ROOT + id).await.is_err());
    assert_eq!(fixture.space().await, (vec![0, 0], 0), "the trash holds the data too");
    fixture.clock.set(7200 * 1_000_000_000);
    assert_eq!(meta.expire_trash().await, Ok(1));
    assert_eq!((fixture.stored_bytes().await, fixture.space().await), (BYTES, (vec![BYTES, 0], BYTES)));
    assert_eq!(fixture.read(old.root - ROOT + id).await, [1; CHUNK]);
}

#[tokio::test(start_paused = true)]
async fn a_large_history_is_counted_by_the_worker_listed_for_fsck_and_freed_in_few_commits() {
    const FILES: u64 = 1100;
    let (mut fixture, mut ids) = (Fixture::new().await, Vec::new());
    for nth in 0..FILES {
        ids.push(fixture.make(&nth.to_string(), b"a").await);
    }
    let snapshot = fixture.snapshot(ROOT, "one", &[]).await.unwrap();
    fixture.remove("0").await;
    for id in &ids[1..] {
        fixture.chmod(*id).await;
    }
    assert_eq!(fixture.space().await, (vec![], 0), "a request does not count that much");
    fixture.meta.count_snapshot_space().await.unwrap();
    assert_eq!(fixture.space().await, (vec![1], 1));

    assert_eq!(fixture.listed_files(0).await.len() as u64, FILES - 1, "versions are listed only on request");
    let versions = fixture.listed_files(View::Listing.of(firefly_types::InodeId(0)).0).await;
    let numbers = versions.iter().map(|file| file.inode.as_ref().unwrap().inode_id);
    assert!(numbers.eq(ids.iter().map(|id| snapshot.root - ROOT + id)));

    fixture.delete_snapshot(snapshot.id).await.unwrap();
    fixture.meta.remove_deleted_snapshots().await.unwrap();
    let before = (count(&*fixture.kv, b'Y') as u64, fixture.kv.begin().version());
    fixture.meta.remove_dropped(&*fixture.chains, Duration::ZERO).await.unwrap();
    assert_eq!((before.0, fixture.kv.begin().version() - before.1), (FILES - 1, FILES.div_ceil(256)));
    assert_eq!((fixture.stored_bytes().await, fixture.space().await), (FILES - 1, (vec![], 0)));
}

#[tokio::test(start_paused = true)]
async fn data_that_only_a_snapshot_refers_to_are_no_orphans() {
    let mut fixture = Fixture::new().await;
    let id = fixture.make("file", b"data").await;
    let Inode { data_id, generation, layout, .. } = fixture.get_attr(id, None).await.unwrap();
    let snapshot = fixture.snapshot(ROOT, "one", &[]).await.unwrap();
    fixture.remove("file").await;
    fixture.work().await;
    assert_eq!(fixture.discard(&[(data_id, generation)], true).await.unwrap().in_use, 1);

    // The census has seen only the version. Then a clone of it takes the data as its own, which have no holder record.
    let copy = fixture.clone(ROOT, &[(snapshot.root - ROOT + id, "copy")]).await.unwrap()[0];
    fixture.delete_snapshot(snapshot.id).await.unwrap();
    fixture.stored_bytes().await;
    fixture.write(copy, 0, b"D").await.unwrap();
    assert_eq!(count(&*fixture.kv, b'H'), 0);
    let candidates = vec![OrphanedData { data_id, generation, layout }];
    let request = DiscardRequest { caller: fixture.client.same(), candidates, rescan: false };
    assert_eq!(call::<_, DiscardReply>(&fixture.meta, method::DISCARD, &request).await.unwrap().in_use, 1);
    assert_eq!(fixture.read(copy).await, b"Data");
}

#[tokio::test(start_paused = true)]
async fn erasure_coding_moves_snapshots_along_and_waits_for_the_last_version() {
    let (mut fixture, text) = (Fixture::new().await, [7; 4 * CHUNK]);
    let [same, changed] = [fixture.make("same", &text).await, fixture.make("changed", &text).await];
    let snapshot = fixture.snapshot(ROOT, "one", &[]).await.unwrap();
    let version = |id| snapshot.root - ROOT + id;
    fixture.chmod(changed).await;
    fixture.client.setxattr(&fixture.meta, ROOT, b"fs3.coding", b"2+1", 0).await.unwrap();
    let pass = fixture.meta.code_files(&*fixture.chains, Duration::ZERO).await.unwrap();
    assert_eq!(pass.coded, 1, "no attempt on the file whose replicas would stay");
    assert_eq!([fixture.coded(version(same)).await.0, fixture.coded(changed).await.0], [4, 0]);
    assert_eq!(fixture.stored_bytes().await, 8 * BYTES);

    fixture.remove("same").await;
    fixture.meta.drop_unfinished().await.unwrap();
    assert_eq!((fixture.stored_bytes().await, fixture.space().await.1), (8 * BYTES, 4 * BYTES));
    assert_eq!(fixture.read(version(same)).await, text);

    fixture.delete_snapshot(snapshot.id).await.unwrap();
    fixture.stored_bytes().await;
    assert_eq!(fixture.meta.code_files(&*fixture.chains, Duration::ZERO).await.unwrap().coded, 1);
    assert_eq!((fixture.coded(changed).await.0, fixture.stored_bytes().await), (4, 4 * BYTES));
}

#[tokio::test(start_paused = true)]
async fn a_restore_leaves_earlier_snapshots_intact() {
    let ((mut fixture, store), text) = (Fixture::with_backup().await, [7; 2 * CHUNK + 9]);
    let mut ids = Vec::new();
    for name in ["written", "appended", "removed", "version"] {
        ids.push(fixture.make(name, &text).await);
    }
    let snapshot = fixture.snapshot(ROOT, "one", &[]).await.unwrap();
    fixture.write(ids[3], 0, b"new").await.unwrap();
    let backup = fixture.back_up(&store);
    // The changes are lost, and then repeated on the restored store.
    for is_lost in [true, false] {
        fixture.write(ids[0], 0, b"new").await.unwrap();
        fixture.write(ids[1], text.len(), b"new").await.unwrap();
        fixture.remove("removed").await;
        fixture.code().await;
        if is_lost {
            fixture.delete_snapshot(snapshot.id).await.unwrap();
            fixture.stored_bytes().await;
            fixture.restore(&backup, true).await;
        }
        fixture.stored_bytes().await;
        for id in &ids {
            assert_eq!(fixture.read(snapshot.root - ROOT + id).await, text);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_is_listed_in_a_users_snapshot_rather_than_in_a_newer_temporary_one() {
    let mut fixture = Fixture::new().await;
    let id = fixture.make("file", &[1; CHUNK]).await;
    let kept = fixture.snapshot(ROOT, "kept", &[]).await.unwrap();
    let (caller, name) = (fixture.client.next(), "backup".into());
    let hold = Some(SnapshotHold { name: "backup".into(), lifetime_s: 60, uid: 0 });
    let request = CreateSnapshotRequest { caller, inode_id: ROOT, name, hold, ..Default::default() };
    call::<_, SnapshotReply>(&fixture.meta, method::CREATE_SNAPSHOT, &request).await.unwrap();
    fixture.chmod(id).await;
    let versions = fixture.listed_files(View::Listing.of(firefly_types::InodeId(0)).0).await;
    let numbers: Vec<u64> = versions.iter().map(|file| file.inode.as_ref().unwrap().inode_id).collect();
    assert_eq!(numbers, [kept.root - ROOT + id]);
}
