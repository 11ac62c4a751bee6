//! Snapshots: each stays what the live tree was, whatever happens later, and leaves nothing behind.

use crate::acl::{ACCESS, acl};
use crate::clones::{CHUNK, Fixture};
use crate::common::{Client, ROOT, call, count, kind, small};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_types::ErrorKind;
use fs3_core::snapshots::PATH_TTL;
use fs3_meta::MetaError;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// What a program can see of an inode.
#[derive(Clone, PartialEq, Debug)]
struct Seen {
    id: u64,
    is_directory: bool,
    attributes: (u32, Option<Time>, Option<Time>),
    data: Vec<u8>,
    holes: Option<ByteRanges>,
    /// An extended attribute and the ACL.
    xattrs: [Option<Vec<u8>>; 2],
}

type Tree = BTreeMap<String, Seen>;

impl Fixture {
    pub(crate) async fn snapshot(
        &mut self,
        inode_id: u64,
        name: &str,
        exclude: &[&str],
    ) -> Result<Snapshot, MetaError> {
        let (name, exclude) = (name.into(), exclude.iter().map(|item| item.to_string()).collect());
        let request = CreateSnapshotRequest {
            caller: self.client.next(),
            inode_id,
            name,
            exclude,
            ..Default::default()
        };
        Ok(call::<_, SnapshotReply>(&self.meta, method::CREATE_SNAPSHOT, &request).await?.snapshot.unwrap())
    }

    pub(crate) async fn delete_snapshot(&mut self, id: u64) -> Result<(), MetaError> {
        let request = DeleteSnapshotRequest { caller: self.client.next(), id, force: false };
        call::<_, SnapshotReply>(&self.meta, method::DELETE_SNAPSHOT, &request).await.map(drop)
    }

    async fn differences(&self, from: u64, to: u64) -> BTreeSet<String> {
        let (mut paths, mut cursor) = (BTreeSet::new(), Vec::new());
        loop {
            let request = DiffSnapshotsRequest { caller: self.client.same(), from, to, cursor };
            let page: DiffSnapshotsReply = call(&self.meta, method::DIFF_SNAPSHOTS, &request).await.unwrap();
            paths.extend(page.differences.into_iter().map(|one| String::from_utf8(one.path).unwrap()));
            cursor = page.next;
            if cursor.is_empty() {
                return paths;
            }
        }
    }

    async fn entries(&self, inode_id: u64) -> Vec<Entry> {
        let mut entries: Vec<Entry> = Vec::new();
        loop {
            let cursor = entries.last().map(|entry| entry.cursor.clone()).unwrap_or_default();
            let request =
                ReadDirRequest { caller: self.client.same(), inode_id, cursor, ..Default::default() };
            let page: ReadDirReply = call(&self.meta, method::READ_DIR, &request).await.unwrap();
            entries.extend(page.entries);
            if page.end {
                return entries;
            }
        }
    }

    async fn tree(&self, top: u64) -> Tree {
        let (mut tree, mut pending) = (Tree::new(), vec![(String::new(), top)]);
        while let Some((path, id)) = pending.pop() {
            let inode = self.client.getattr(&self.meta, id).await.unwrap();
            let is_directory = inode.kind() == InodeKind::Directory;
            let mut data = Vec::new();
            if is_directory {
                for entry in self.entries(id).await {
                    let name = String::from_utf8(entry.name).unwrap();
                    pending.push((format!("{path}/{name}").trim_start_matches('/').into(), entry.inode_id));
                }
            } else if inode.is_small {
                data = self.get_attr(id, None).await.unwrap().small.unwrap().data;
            } else {
                data = self.read(id).await;
            }
            let xattr = async |name| self.client.getxattr(&self.meta, id, name).await.ok();
            let xattrs =
                [xattr(b"user.a").await, if inode.has_access_list { xattr(ACCESS).await } else { None }];
            let attributes = (inode.mode, inode.mtime, inode.ctime);
            tree.insert(path, Seen { id, is_directory, attributes, data, holes: inode.hole_map, xattrs });
        }
        tree
    }

    /// Frees what can be freed, which must not change the live tree.
    async fn run_workers(&self, seed: u64) {
        self.meta.delete_condemned().await.unwrap();
        let live = self.tree(ROOT).await;
        self.meta.remove_deleted_snapshots().await.unwrap();
        self.meta.collect_small().await.unwrap();
        self.work().await;
        assert_eq!(differences(&self.tree(ROOT).await, &live), BTreeSet::new(), "seed {seed}");
    }
}

fn with_live_numbers(mut tree: Tree) -> Tree {
    tree.values_mut().for_each(|seen| seen.id %= fs3_core::snapshots::MAX_INODE);
    tree
}

/// The paths that differ, without those below an entry that was added, removed or replaced.
fn differences(old: &Tree, new: &Tree) -> BTreeSet<String> {
    let is_same_inode = |path: &str| old.get(path).map(|seen| seen.id) == new.get(path).map(|seen| seen.id);
    let is_top = |path: &&String| path.match_indices('/').all(|(end, _)| is_same_inode(&path[..end]));
    old.keys()
        .chain(new.keys())
        .filter(|path| old.get(*path) != new.get(*path))
        .filter(is_top)
        .cloned()
        .collect()
}

/// Changes the tree in one of all the ways that there are. Most refusals are part of the mix.
async fn change(fixture: &mut Fixture, rng: &mut ChaCha8Rng, live: &Tree, sources: Vec<u64>) {
    let (meta, names) = (fixture.meta.clone(), ["a", "b", "c", "skip"]);
    let dir = live.values().filter(|seen| seen.is_directory).choose(rng).unwrap().id;
    let name = *names.iter().choose(rng).unwrap();
    let (path, any) = live.iter().choose(rng).unwrap();
    let (parent, old_name) = path.rsplit_once('/').unwrap_or(("", path));
    let (parent, old_name) = (live[parent].id, old_name.as_bytes());
    let file = live.values().filter(|seen| !seen.is_directory).choose(rng);
    let bytes = vec![rng.random_range(1..=255); rng.random_range(1..3 * CHUNK)];
    let client = &mut fixture.client;
    let result = match (rng.random_range(0..19), file) {
        (16, _) => client.setxattr(&meta, any.id, ACCESS, &acl([7, 5, 7, 5], (bytes[0].into(), 4)), 0).await,
        (17, _) => match client.removed(&meta, dir).await.unwrap().pop() {
            Some(kept) => {
                client.restore_as(&meta, (dir, &kept.name, kept.removed), (dir, name.as_bytes())).await
            }
            None => Ok(()),
        },
        (18, Some(file)) => {
            // The file outlives its last name.
            let session = client.open(&meta, file.id, false).await.unwrap().session;
            let unlinked = client.unlink(&meta, parent, old_name, false).await;
            client.close(&meta, file.id, session, None).await.and(unlinked)
        }
        (0..2, _) => client.mkdir(&meta, dir, name.as_bytes()).await.map(drop),
        (2..4, _) | (_, None) => client.create(&meta, dir, name.as_bytes()).await.map(drop),
        (4..6, _) => client.rename(&meta, (parent, old_name), (dir, name.as_bytes()), 0).await,
        (6, Some(file)) => client.link(&meta, file.id, dir, name.as_bytes()).await.map(drop),
        (7, _) if any.is_directory && rng.random_bool(0.3) => {
            let request = RemoveTreeRequest { caller: client.next(), parent, name: old_name.into() };
            call::<_, RemoveTreeReply>(&meta, method::REMOVE_TREE, &request).await.map(drop)
        }
        (7, _) => client.unlink(&meta, parent, old_name, any.is_directory).await,
        (8, _) => client.setxattr(&meta, any.id, b"user.a", &bytes[..1], 0).await,
        (9, Some(file)) if file.data.is_empty() => {
            let small = Some(small(&bytes[..1]));
            let request =
                SyncRequest { caller: client.next(), inode_id: file.id, small, ..Default::default() };
            call::<_, InodeReply>(&meta, method::SYNC, &request).await.map(drop)
        }
        (9, _) => {
            fixture.code().await;
            Ok(())
        }
        (10..12, Some(file)) => {
            let source = sources.into_iter().choose(rng).unwrap_or(file.id);
            fixture.clone(dir, &[(source, name)]).await.map(drop)
        }
        (_, Some(file)) if client.getattr(&meta, file.id).await.unwrap().is_small => {
            fixture.truncate(file.id, 0).await
        }
        (12, Some(file)) => fixture.truncate(file.id, rng.random_range(0..3) * 5000).await,
        (_, Some(file)) => {
            let at = rng.random_range(0..=file.data.len());
            fixture.write(file.id, at, &bytes).await.unwrap();
            assert_eq!(fixture.read(file.id).await[at..][..bytes.len()], bytes);
            Ok(())
        }
    };
    assert!(result.as_ref().err().is_none_or(|error| !error.kind().is_fault()), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn snapshots_of_any_directories_never_change_and_leak_nothing() {
    let seeds = std::env::var("FIREFLY_SIM_SEEDS").map_or(6, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let (mut rng, mut fixture) = (ChaCha8Rng::seed_from_u64(seed), Fixture::new().await);
        let mut taken: Vec<(Snapshot, Tree)> = Vec::new();
        fixture.meta.set_inline_limit(CHUNK);
        let meta = fixture.meta.clone();
        if seed % 2 == 1 {
            fixture.client.setxattr(&meta, ROOT, b"fs3.trash", b"24h", 0).await.unwrap();
        }
        fixture
            .client
            .limit(&meta, Quota { inode_id: ROOT, bytes: 1 << 30, ..Quota::default() })
            .await
            .unwrap();
        meta.count_for_quotas().await.unwrap();
        for step in 0..160 {
            let live = fixture.tree(ROOT).await;
            match rng.random_range(0..16) {
                0..2 if step > 10 => {
                    let roots =
                        taken.iter().map(|(snapshot, _)| snapshot.inode_id).filter(|_| rng.random_bool(0.5));
                    let roots: Vec<u64> = roots.collect();
                    let dirs = || live.values().filter(|seen| seen.is_directory).map(|seen| seen.id);
                    let root =
                        dirs().find(|dir| roots.contains(dir)).or_else(|| dirs().choose(&mut rng)).unwrap();
                    let exclude: &[&str] = if root % 2 == 0 { &["sk*p", "./c"] } else { &[] };
                    let mut tree = fixture.tree(root).await;
                    let is_excluded = |path: &str| path == "c" || path.rsplit('/').next() == Some("skip");
                    for (top, _) in
                        tree.clone().iter().filter(|(path, seen)| seen.is_directory && is_excluded(path))
                    {
                        tree.retain(|path, _| {
                            exclude.is_empty() || !format!("{path}/").starts_with(&format!("{top}/"))
                        });
                    }
                    taken.push((fixture.snapshot(root, &format!("s{step}"), exclude).await.unwrap(), tree));
                }
                2 if taken.len() > 3 => {
                    let (snapshot, _) = taken.remove(rng.random_range(0..taken.len()));
                    fixture.delete_snapshot(snapshot.id).await.unwrap();
                    assert_eq!(
                        kind(fixture.client.getattr(&fixture.meta, snapshot.root).await),
                        ErrorKind::NotFound
                    );
                }
                3 => {
                    if rng.random_bool(0.3) {
                        fixture.restart().await;
                        fixture.meta.set_inline_limit(CHUNK);
                    }
                    fixture.run_workers(seed).await;
                }
                _ => {
                    let mut sources = Vec::new();
                    if let Some((snapshot, tree)) = taken.iter().choose(&mut rng) {
                        let files = tree.values().filter(|seen| !seen.is_directory);
                        sources.extend(files.map(|seen| snapshot.root - snapshot.inode_id + seen.id));
                    }
                    change(&mut fixture, &mut rng, &live, sources).await;
                }
            }
            for (snapshot, tree) in taken.iter().filter(|_| step % 8 == 7) {
                let found = with_live_numbers(fixture.tree(snapshot.root).await);
                assert!(found == *tree, "seed {seed}, step {step}: {:?}", differences(&found, tree));
            }
        }
        for (nth, (new, new_tree)) in taken.iter().enumerate() {
            for (old, old_tree) in taken[..nth].iter().filter(|(old, _)| old.inode_id == new.inode_id) {
                assert_eq!(
                    fixture.differences(old.id, new.id).await,
                    differences(old_tree, new_tree),
                    "seed {seed}"
                );
            }
        }
        for (snapshot, _) in taken {
            fixture.delete_snapshot(snapshot.id).await.unwrap();
        }
        fixture.run_workers(seed).await;
        for Entry { name, kind, .. } in fixture.entries(ROOT).await {
            if kind == i32::from(InodeKind::Directory) {
                let request = RemoveTreeRequest { caller: fixture.client.next(), parent: ROOT, name };
                call::<_, RemoveTreeReply>(&fixture.meta, method::REMOVE_TREE, &request).await.unwrap();
            } else {
                fixture.client.unlink(&fixture.meta, ROOT, &name, false).await.unwrap();
            }
        }
        while fixture.client.empty(&fixture.meta, 0, Vec::new()).await.unwrap() > 0 {}
        fixture.run_workers(seed).await;
        assert_eq!(fixture.client.used(&fixture.meta).await, [(1, 0)], "seed {seed}");
        assert!(fixture.is_empty(), "seed {seed}");
        assert_eq!(b"nhcblE".map(|tag| count(&*fixture.kv, tag)), [0; 6], "seed {seed}");
    }
}

#[tokio::test]
async fn a_large_directory_is_listed_and_compared_across_pages() {
    let mut fixture = Fixture::new().await;
    let name = |nth: u32| format!("{nth:0120}").into_bytes();
    for nth in (0..1200).step_by(2) {
        fixture.client.create(&fixture.meta, ROOT, &name(nth)).await.unwrap();
    }
    let old = fixture.snapshot(ROOT, "old", &[]).await.unwrap();
    for nth in 0..1200 {
        match nth % 4 {
            0 => fixture.client.unlink(&fixture.meta, ROOT, &name(nth), false).await.unwrap(),
            1 | 3 => drop(fixture.client.create(&fixture.meta, ROOT, &name(nth)).await.unwrap()),
            _ => {}
        }
    }
    let new = fixture.snapshot(ROOT, "new", &[]).await.unwrap();
    let listed = fixture.entries(old.root).await.into_iter().map(|entry| entry.name);
    assert!(listed.eq((0..1200).step_by(2).map(name)));
    assert_eq!(fixture.differences(old.id, new.id).await.len(), 900 + 1, "the entries and the directory");
}

#[tokio::test]
async fn snapshots_are_hidden_read_only_and_belong_to_their_owner() {
    let mut fixture = Fixture::new().await;
    let (meta, mut user) = (fixture.meta.clone(), Client::new(9, 0, 1000));
    let dir = fixture.client.mkdir(&meta, ROOT, b"dir").await.unwrap();
    let inner = fixture.client.mkdir(&meta, dir, b"inner").await.unwrap();
    let snapshot = fixture.snapshot(dir, "one", &[]).await.unwrap();
    assert_eq!(kind(fixture.snapshot(dir, "one", &[]).await), ErrorKind::AlreadyExists);
    assert_eq!(kind(user.lookup(&meta, ROOT, b".snapshots").await), ErrorKind::NotFound);
    let nested = fixture.snapshot(inner, "one", &[]).await.unwrap();
    let listing = user.lookup(&meta, inner, b".snapshots").await.unwrap().inode_id;
    let names: Vec<_> = fixture.entries(listing).await.into_iter().map(|entry| entry.name).collect();
    assert_eq!(names, [&b"one"[..], b"one@1"]);
    assert_eq!(user.lookup(&meta, listing, b"one").await.unwrap().inode_id, nested.root);
    assert_eq!(fixture.entries(inner).await, []);

    for dir in [listing, snapshot.root] {
        assert_eq!(kind(fixture.client.mkdir(&meta, dir, b"new").await), ErrorKind::ReadOnly);
    }
    let request = DeleteSnapshotRequest { caller: user.next(), id: snapshot.id, force: true };
    let refused = call::<_, SnapshotReply>(&meta, method::DELETE_SNAPSHOT, &request).await;
    assert_eq!(kind(refused), ErrorKind::PermissionDenied);

    let own = fixture.client.mkdir(&meta, inner, b".snapshots").await.unwrap();
    assert_eq!(user.lookup(&meta, inner, b".snapshots").await.unwrap().inode_id, own);
}

#[tokio::test(start_paused = true)]
async fn holds_and_protection_keep_a_snapshot() {
    const SECOND: u64 = 1_000_000_000;
    let mut fixture = Fixture::new().await;
    let (meta, mut user) = (fixture.meta.clone(), Client::new(9, 0, 1000));
    let update = async |client: &mut Client, request| {
        let request = UpdateSnapshotRequest { caller: client.next(), ..request };
        call::<_, SnapshotReply>(&meta, method::UPDATE_SNAPSHOT, &request).await
    };
    let hold = |lifetime_s| Some(SnapshotHold { name: "job".into(), lifetime_s, uid: 0 });
    let id = fixture.snapshot(ROOT, "kept", &[]).await.unwrap().id;
    let protect = |on| UpdateSnapshotRequest { id, is_protected: Some(on), ..Default::default() };
    update(&mut fixture.client, protect(true)).await.unwrap();
    assert_eq!(kind(update(&mut user, protect(false)).await), ErrorKind::PermissionDenied);
    let forced = DeleteSnapshotRequest { caller: fixture.client.next(), id, force: true };
    assert!(call::<_, SnapshotReply>(&meta, method::DELETE_SNAPSHOT, &forced).await.is_err());
    update(&mut fixture.client, UpdateSnapshotRequest { hold: hold(10), ..protect(false) }).await.unwrap();
    let release = UpdateSnapshotRequest { id, release: "job".into(), ..Default::default() };
    assert_eq!(kind(update(&mut user, release).await), ErrorKind::PermissionDenied);
    assert!(fixture.delete_snapshot(id).await.is_err());

    let (caller, name) = (user.next(), "temporary".into());
    let request =
        CreateSnapshotRequest { caller, inode_id: ROOT, name, hold: hold(20), ..Default::default() };
    let create = async || call::<_, SnapshotReply>(&meta, method::CREATE_SNAPSHOT, &request).await.unwrap();
    let temporary = create().await.snapshot.unwrap();
    assert_eq!(create().await.snapshot.unwrap(), temporary, "a repeated request gets the same reply");
    fixture.clock.set(fixture.clock.now() + 15 * SECOND);
    fixture.delete_snapshot(id).await.unwrap();
    meta.remove_deleted_snapshots().await.unwrap();
    user.getattr(&meta, temporary.root).await.unwrap();
    fixture.clock.set(fixture.clock.now() + 15 * SECOND);
    meta.remove_deleted_snapshots().await.unwrap();
    assert_eq!(count(&*fixture.kv, b'n'), 0);
}

#[tokio::test]
async fn backlinks_follow_concurrent_changes() {
    const FILES: usize = 1100;
    let mut fixture = Fixture::new().await;
    let (meta, mut other) = (fixture.meta.clone(), Client::new(9, 0, 0));
    let (file, name) = (fixture.make("0", b"").await, |nth: usize| nth.to_string().into_bytes());
    for nth in 1..FILES {
        other.link(&meta, file, ROOT, &name(nth)).await.unwrap();
    }
    assert_eq!(count(&*fixture.kv, b'b'), FILES);
    let renames = async {
        for nth in (0..FILES).step_by(50) {
            other.rename(&meta, (ROOT, &name(nth)), (ROOT, &name(2 * FILES - nth)), 0).await.unwrap();
            tokio::task::yield_now().await;
        }
    };
    let empty = fixture.client.mkdir(&meta, ROOT, b"empty").await.unwrap();
    tokio::join!(fixture.snapshot(empty, "first", &[]), renames).0.unwrap();
    assert_eq!(count(&*fixture.kv, b'b'), FILES + 1);

    // This would take minutes if each change of a file read all its links.
    let snapshot = fixture.snapshot(ROOT, "all", &[]).await.unwrap();
    for entry in fixture.entries(ROOT).await.into_iter().filter(|entry| entry.inode_id == file) {
        other.unlink(&meta, ROOT, &entry.name, false).await.unwrap();
    }
    assert_eq!(other.getattr(&meta, snapshot.root - ROOT + file).await.unwrap().nlink as usize, FILES);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_deletion_also_waits_for_cached_paths() {
    let mut fixture = Fixture::new().await;
    let id = fixture.snapshot(ROOT, "s", &[]).await.unwrap().id;
    fixture.client.lookup(&fixture.meta, ROOT, b".snapshots").await.unwrap();
    let (request, start) =
        (DeleteSnapshotRequest { caller: fixture.client.next(), id, force: false }, Instant::now());
    let delete = || call::<_, SnapshotReply>(&fixture.meta, method::DELETE_SNAPSHOT, &request);
    assert!(tokio::time::timeout(PATH_TTL / 2, delete()).await.is_err());
    delete().await.unwrap();
    assert!(start.elapsed() >= PATH_TTL);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_clone_that_hides_snapshots_also_waits_for_cached_paths() {
    let mut fixture = Fixture::new().await;
    let originals = vec![Original { inode_id: fixture.make("file", b"").await, name: ".snapshots".into() }];
    fixture.snapshot(ROOT, "s", &[]).await.unwrap();
    fixture.client.lookup(&fixture.meta, ROOT, b".snapshots").await.unwrap();
    let (request, start) =
        (CloneRequest { caller: fixture.client.next(), parent: ROOT, originals }, Instant::now());
    let clone = || call::<_, CloneReply>(&fixture.meta, method::CLONE, &request);
    assert!(tokio::time::timeout(PATH_TTL / 2, clone()).await.is_err());
    clone().await.unwrap();
    assert!(start.elapsed() >= PATH_TTL);
}
