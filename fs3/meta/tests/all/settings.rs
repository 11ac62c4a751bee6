//! Directory settings under create, rename, clone and restore, and the removal of directories that have a trash.

use crate::clones::{CHUNK, World};
use crate::common::{ROOT, call, count, kind};
use firefly_proto::meta::{Quota, RemoveTreeReply, RemoveTreeRequest};
use firefly_proto::methods::meta as method;
use firefly_types::{ChainId, ErrorKind};
use fs3_meta::layout::ClusterLayout;
use std::ops::Range;
use std::time::Duration;

const TRASH: &[u8] = b"fs3.trash";
const CODING: &[u8] = b"fs3.coding";
const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
const EXCHANGE: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Arrival {
    Rename,
    Exchange,
    Clone,
    Restore,
}

impl World {
    /// A cluster with chains for two schemes.
    async fn with_two_schemes() -> Self {
        let world = Self::new().await;
        let group =
            |scheme: &str, chains: Range<u32>| ((scheme.parse().unwrap(), 1), chains.map(ChainId).collect());
        world.meta.set_layout(ClusterLayout {
            chunk_bytes: CHUNK as u32,
            stripe_chains: vec![1, 2],
            groups: [group("2+1", 3..6), group("4+2", 6..12)].into_iter().collect(),
            ..ClusterLayout::default()
        });
        world
    }

    async fn dir(&mut self, parent: u64, name: &str) -> u64 {
        self.client.mkdir(&self.meta, parent, name.as_bytes()).await.unwrap()
    }

    async fn file(&mut self, parent: u64, name: &str) -> u64 {
        self.client.create(&self.meta, parent, name.as_bytes()).await.unwrap().inode.unwrap().inode_id
    }

    async fn set(&mut self, dir: u64, name: &[u8], value: Option<&str>) {
        if let Some(value) = value {
            self.client.setxattr(&self.meta, dir, name, value.as_bytes(), 0).await.unwrap();
        } else if self.get(dir, name).await.is_some() {
            self.client.removexattr(&self.meta, dir, name).await.unwrap();
        }
    }

    async fn get(&self, dir: u64, name: &[u8]) -> Option<String> {
        self.client.getxattr(&self.meta, dir, name).await.ok().map(|value| String::from_utf8(value).unwrap())
    }

    async fn mv(&mut self, from: (u64, &str), to: (u64, &str)) {
        self.client
            .rename(&self.meta, (from.0, from.1.as_bytes()), (to.0, to.1.as_bytes()), 0)
            .await
            .unwrap();
    }

    async fn rm(&mut self, parent: u64, name: &str, is_directory: bool) {
        self.client.unlink(&self.meta, parent, name.as_bytes(), is_directory).await.unwrap();
    }

    async fn rm_tree(&mut self, parent: u64, name: &str) {
        let request = RemoveTreeRequest { caller: self.client.next(), parent, name: name.into() };
        call::<_, RemoveTreeReply>(&self.meta, method::REMOVE_TREE, &request).await.unwrap();
    }

    async fn inherit(&self) {
        while self.meta.push_settings_down().await.unwrap() > 0 {}
        assert_eq!(count(self.kv.as_ref(), b's'), 0);
    }

    /// Whether a file that is removed from `dir` goes to the trash.
    async fn protects(&mut self, dir: u64) -> bool {
        let before = self.client.removed(&self.meta, dir).await.unwrap().len();
        self.file(dir, "probe").await;
        self.rm(dir, "probe", false).await;
        self.client.removed(&self.meta, dir).await.unwrap().len() > before
    }

    /// Brings the tree `from`/top/sub to `to`/top. Returns the two directories there.
    async fn arrive(&mut self, how: Arrival, from: u64, tree: [u64; 2], to: u64) -> [u64; 2] {
        match how {
            Arrival::Rename => self.mv((from, "top"), (to, "top")).await,
            Arrival::Exchange => {
                self.file(to, "top").await;
                self.client.rename(&self.meta, (to, b"top"), (from, b"top"), EXCHANGE).await.unwrap();
            }
            Arrival::Clone => {
                let top = self.clone(to, &[(tree[0], "top")]).await.unwrap()[0];
                return [top, self.clone(top, &[(tree[1], "sub")]).await.unwrap()[0]];
            }
            Arrival::Restore => {
                self.rm_tree(from, "top").await;
                let removed = self.client.removed(&self.meta, from).await.unwrap()[0].removed;
                self.client.restore_as(&self.meta, (from, b"top", removed), (to, b"top")).await.unwrap();
            }
        }
        tree
    }
}

#[tokio::test]
async fn a_tree_inherits_each_setting_that_it_has_not_chosen_itself() {
    for (name, ours, theirs) in [(TRASH, Some("1h"), Some("7d")), (CODING, Some("2+1"), Some("4+2"))] {
        // The old parent, the tree, the new parent, and the tree afterwards.
        let cases = [
            (None, None, None, None),
            (None, None, theirs, theirs),
            (None, ours, None, ours),
            (None, ours, theirs, ours),
            (ours, ours, None, ours),
            (ours, ours, theirs, ours),
            (ours, None, None, None),
            (ours, None, theirs, None),
        ];
        for case @ (old, own, new, expected) in cases {
            for how in [Arrival::Rename, Arrival::Exchange, Arrival::Clone, Arrival::Restore] {
                if how == Arrival::Restore && name == TRASH && old.or(own).is_none() {
                    continue;
                }
                let mut world = World::with_two_schemes().await;
                let (from, to) = (world.dir(ROOT, "from").await, world.dir(ROOT, "to").await);
                if name == CODING {
                    world.set(from, TRASH, Some("1h")).await;
                }
                world.set(from, name, old).await;
                world.set(to, name, new).await;
                let top = world.dir(from, "top").await;
                world.set(top, name, own).await;
                let sub = world.dir(top, "sub").await;
                let [top, sub] = world.arrive(how, from, [top, sub], to).await;
                let mut dirs = vec![top, sub];
                // At once, and after the worker has stored the settings.
                for round in ["early", "late"] {
                    dirs.push(world.dir(sub, round).await);
                    for &dir in &dirs {
                        assert_eq!(
                            world.get(dir, name).await.as_deref(),
                            expected,
                            "{case:?} {how:?} {round}"
                        );
                        if name == TRASH {
                            assert_eq!(
                                world.protects(dir).await,
                                expected.is_some(),
                                "{case:?} {how:?} {round}"
                            );
                        }
                    }
                    world.inherit().await;
                }
            }
        }
    }
}

#[tokio::test]
async fn files_are_erasure_coded_however_they_came_into_the_directory() {
    let mut world = World::new().await;
    let coded = world.dir(ROOT, "coded").await;
    world.set(coded, CODING, Some("2+1")).await;
    let text = vec![1; 4 * CHUNK];
    let tree = world.dir(ROOT, "tree").await;
    let sub = world.dir(tree, "sub").await;
    let mut files = Vec::new();
    for (dir, name) in [(coded, "created"), (ROOT, "moved"), (ROOT, "linked"), (sub, "deep"), (coded, "left")]
    {
        files.push(world.file(dir, name).await);
        world.write(*files.last().unwrap(), 0, &text).await.unwrap();
    }
    world.mv((coded, "left"), (ROOT, "left")).await;
    let chains = world.chains.clone();
    world.meta.code_files(&*chains, Duration::ZERO).await.unwrap();
    world.meta.code_files(&*chains, Duration::ZERO).await.unwrap();
    world.mv((ROOT, "moved"), (coded, "moved")).await;
    world.client.link(&world.meta, files[2], coded, b"linked").await.unwrap();
    world.mv((ROOT, "tree"), (coded, "tree")).await;
    world.inherit().await;
    // The first pass finds the files of the directories.
    for _ in 0..2 {
        world.meta.code_files(&*chains, Duration::ZERO).await.unwrap();
    }
    for (nth, id) in files.into_iter().enumerate() {
        assert_eq!(world.look(id, None).await.unwrap().coded.is_empty(), nth == 4, "file {nth}");
        assert_eq!(world.read(id).await, text);
    }
}

#[tokio::test]
async fn a_large_moved_tree_is_protected_at_every_step_of_the_worker() {
    let mut world = World::new().await;
    let (home, tree) = (world.dir(ROOT, "home").await, world.dir(ROOT, "tree").await);
    world.set(home, TRASH, Some("7d")).await;
    let mut dirs = Vec::new();
    for nth in 0..600 {
        dirs.push(world.dir(tree, &nth.to_string()).await);
    }
    let deep = world.dir(dirs[599], "deep").await;
    let (leaving, removed) = (world.dir(dirs[1], "inner").await, world.dir(dirs[2], "inner").await);
    world.mv((ROOT, "tree"), (home, "tree")).await;
    assert_eq!(count(world.kv.as_ref(), b's'), 1, "the move itself touches only the top");
    // The worker would undo this change.
    assert_eq!(kind(world.client.removexattr(&world.meta, deep, TRASH).await), ErrorKind::Unavailable);
    // Subtrees that leave before the worker reaches them take the setting along.
    world.mv((tree, "1"), (ROOT, "left")).await;
    world.rm_tree(tree, "2").await;
    world.restart().await;
    loop {
        for dir in [tree, dirs[0], dirs[599], deep, leaving] {
            assert!(world.protects(dir).await);
        }
        if world.meta.push_settings_down().await.unwrap() == 0 {
            break;
        }
    }
    world.client.restore(&world.meta, tree, b"2").await.unwrap();
    for dir in dirs.into_iter().chain([removed]) {
        assert_eq!(world.get(dir, TRASH).await.as_deref(), Some("7d"));
    }
    world.set(deep, TRASH, None).await;
    assert!(!world.protects(deep).await && !world.protects(ROOT).await);
}

#[tokio::test]
async fn quotas_apply_to_all_that_arrives_and_acls_only_to_what_is_created() {
    let mut world = World::new().await;
    let (team, plain) = (world.dir(ROOT, "team").await, world.dir(ROOT, "plain").await);
    // user::rwx, group::r-x, other::---
    let entries =
        [(1u8, 7u8), (4, 5), (0x20, 0)].map(|(tag, rights)| [tag, 0, rights, 0, 255, 255, 255, 255]);
    let acl = [&[2, 0, 0, 0][..], &entries.concat()].concat();
    world.client.setxattr(&world.meta, team, DEFAULT_ACL, &acl, 0).await.unwrap();
    let created = world.dir(team, "created").await;
    let cloned = world.clone(team, &[(plain, "cloned")]).await.unwrap()[0];
    world.mv((ROOT, "plain"), (team, "moved")).await;
    let clone_of_created = world.clone(ROOT, &[(created, "copy")]).await.unwrap()[0];
    for (dir, has_acl) in [(created, true), (cloned, false), (plain, false), (clone_of_created, true)] {
        assert_eq!(
            world.client.getxattr(&world.meta, dir, DEFAULT_ACL).await.ok(),
            has_acl.then(|| acl.clone())
        );
    }

    world.client.limit(&world.meta, Quota { inode_id: team, inodes: 100, ..Quota::default() }).await.unwrap();
    world.meta.count_for_quotas().await.unwrap();
    let before = world.client.used(&world.meta).await[0].0;
    let outside = world.file(ROOT, "file").await;
    world.file(team, "new").await;
    world.clone(team, &[(outside, "file-clone"), (clone_of_created, "dir-clone")]).await.unwrap();
    world.mv((ROOT, "file"), (team, "file")).await;
    assert_eq!(world.client.used(&world.meta).await[0].0, before + 4);
    let moved = world.client.rename(&world.meta, (ROOT, b"copy"), (team, b"copy"), 0).await;
    assert_eq!(kind(moved), ErrorKind::CrossDevice, "`mv` copies it, so that it is counted");
}

#[tokio::test]
async fn a_removed_directory_that_has_a_trash_or_contains_one_is_restored() {
    for (how, removes_parent) in
        [("rm -r", false), ("rm -r", true), ("tree", false), ("tree", true), ("rename", false)]
    {
        let mut world = World::new().await;
        let data = world.dir(ROOT, "data").await;
        let ann = world.dir(data, "ann").await;
        world.set(ann, TRASH, Some("7d")).await;
        let file = world.file(ann, "file").await;
        let (parent, name) = if removes_parent { (ROOT, "data") } else { (data, "ann") };
        if how != "tree" {
            world.rm(ann, "file", false).await;
        }
        match how {
            "tree" => world.rm_tree(parent, name).await,
            "rename" => {
                world.dir(data, "other").await;
                world.mv((data, "other"), (data, "ann")).await;
                world.rm(data, "ann", true).await;
            }
            _ => {
                world.rm(data, "ann", true).await;
                if removes_parent {
                    world.rm(ROOT, "data", true).await;
                }
            }
        }
        world.meta.dismantle().await.unwrap();
        world.clock.set(world.clock.now() + Duration::from_secs(6 * 86_400).as_nanos() as u64);
        assert_eq!(world.meta.expire_kept().await.unwrap(), 0);
        let kept = world.client.removed(&world.meta, parent).await.unwrap();
        assert_eq!(kept.len(), 1, "{how}: a directory without any trash is not kept");
        world.client.restore(&world.meta, parent, name.as_bytes()).await.unwrap();
        assert_eq!(world.client.lookup(&world.meta, data, b"ann").await.unwrap().inode_id, ann, "{how}");
        assert_eq!(world.client.lookup(&world.meta, ann, b"file").await.unwrap().inode_id, file, "{how}");
    }
}
