//! Directory settings under create, rename, clone and restore, and the removal of directories that have a trash.

use crate::clones::{CHUNK, Fixture};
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

impl Fixture {
    /// A cluster with chains for two schemes.
    async fn with_two_schemes() -> Self {
        let fixture = Self::new().await;
        let group =
            |scheme: &str, chains: Range<u32>| ((scheme.parse().unwrap(), 1), chains.map(ChainId).collect());
        fixture.meta.set_layout(ClusterLayout {
            chunk_bytes: CHUNK as u32,
            stripe_chains: vec![1, 2],
            groups: [group("2+1", 3..6), group("4+2", 6..12)].into_iter().collect(),
            ..ClusterLayout::default()
        });
        fixture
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
                let mut fixture = Fixture::with_two_schemes().await;
                let (from, to) = (fixture.dir(ROOT, "from").await, fixture.dir(ROOT, "to").await);
                if name == CODING {
                    fixture.set(from, TRASH, Some("1h")).await;
                }
                fixture.set(from, name, old).await;
                fixture.set(to, name, new).await;
                let top = fixture.dir(from, "top").await;
                fixture.set(top, name, own).await;
                let sub = fixture.dir(top, "sub").await;
                let [top, sub] = fixture.arrive(how, from, [top, sub], to).await;
                let mut dirs = vec![top, sub];
                // At once, and after the worker has stored the settings.
                for round in ["early", "late"] {
                    dirs.push(fixture.dir(sub, round).await);
                    for &dir in &dirs {
                        assert_eq!(
                            fixture.get(dir, name).await.as_deref(),
                            expected,
                            "{case:?} {how:?} {round}"
                        );
                        if name == TRASH {
                            assert_eq!(
                                fixture.protects(dir).await,
                                expected.is_some(),
                                "{case:?} {how:?} {round}"
                            );
                        }
                    }
                    fixture.inherit().await;
                }
            }
        }
    }
}

#[tokio::test]
async fn files_are_erasure_coded_however_they_came_into_the_directory() {
    let mut fixture = Fixture::new().await;
    let coded = fixture.dir(ROOT, "coded").await;
    fixture.set(coded, CODING, Some("2+1")).await;
    let text = vec![1; 4 * CHUNK];
    let tree = fixture.dir(ROOT, "tree").await;
    let sub = fixture.dir(tree, "sub").await;
    let mut files = Vec::new();
    for (dir, name) in [(coded, "created"), (ROOT, "moved"), (ROOT, "linked"), (sub, "deep"), (coded, "left")]
    {
        files.push(fixture.file(dir, name).await);
        fixture.write(*files.last().unwrap(), 0, &text).await.unwrap();
    }
    fixture.mv((coded, "left"), (ROOT, "left")).await;
    let chains = fixture.chains.clone();
    fixture.meta.code_files(&*chains, Duration::ZERO).await.unwrap();
    fixture.meta.code_files(&*chains, Duration::ZERO).await.unwrap();
    fixture.mv((ROOT, "moved"), (coded, "moved")).await;
    fixture.client.link(&fixture.meta, files[2], coded, b"linked").await.unwrap();
    fixture.mv((ROOT, "tree"), (coded, "tree")).await;
    fixture.inherit().await;
    // The first pass finds the files of the directories.
    for _ in 0..2 {
        fixture.meta.code_files(&*chains, Duration::ZERO).await.unwrap();
    }
    for (nth, id) in files.into_iter().enumerate() {
        assert_eq!(fixture.get_attr(id, None).await.unwrap().coded.is_empty(), nth == 4, "file {nth}");
        assert_eq!(fixture.read(id).await, text);
    }
}

#[tokio::test]
async fn a_large_moved_tree_is_protected_at_every_step_of_the_worker() {
    let mut fixture = Fixture::new().await;
    let (home, tree) = (fixture.dir(ROOT, "home").await, fixture.dir(ROOT, "tree").await);
    fixture.set(home, TRASH, Some("7d")).await;
    let mut dirs = Vec::new();
    for nth in 0..600 {
        dirs.push(fixture.dir(tree, &nth.to_string()).await);
    }
    let deep = fixture.dir(dirs[599], "deep").await;
    let (leaving, removed) = (fixture.dir(dirs[1], "inner").await, fixture.dir(dirs[2], "inner").await);
    fixture.mv((ROOT, "tree"), (home, "tree")).await;
    assert_eq!(count(fixture.kv.as_ref(), b's'), 1, "the move itself touches only the top");
    // The worker would undo this change.
    assert_eq!(kind(fixture.client.removexattr(&fixture.meta, deep, TRASH).await), ErrorKind::Unavailable);
    // Subtrees that leave before the worker reaches them take the setting along.
    fixture.mv((tree, "1"), (ROOT, "left")).await;
    fixture.rm_tree(tree, "2").await;
    fixture.restart().await;
    loop {
        for dir in [tree, dirs[0], dirs[599], deep, leaving] {
            assert!(fixture.protects(dir).await);
        }
        if fixture.meta.push_settings_down().await.unwrap() == 0 {
            break;
        }
    }
    fixture.client.restore(&fixture.meta, tree, b"2").await.unwrap();
    for dir in dirs.into_iter().chain([removed]) {
        assert_eq!(fixture.get(dir, TRASH).await.as_deref(), Some("7d"));
    }
    fixture.set(deep, TRASH, None).await;
    assert!(!fixture.protects(deep).await && !fixture.protects(ROOT).await);
}

#[tokio::test]
async fn quotas_apply_to_all_that_arrives_and_acls_only_to_what_is_created() {
    let mut fixture = Fixture::new().await;
    let (team, plain) = (fixture.dir(ROOT, "team").await, fixture.dir(ROOT, "plain").await);
    // user::rwx, group::r-x, other::---
    let entries =
        [(1u8, 7u8), (4, 5), (0x20, 0)].map(|(tag, rights)| [tag, 0, rights, 0, 255, 255, 255, 255]);
    let acl = [&[2, 0, 0, 0][..], &entries.concat()].concat();
    fixture.client.setxattr(&fixture.meta, team, DEFAULT_ACL, &acl, 0).await.unwrap();
    let created = fixture.dir(team, "created").await;
    let cloned = fixture.clone(team, &[(plain, "cloned")]).await.unwrap()[0];
    fixture.mv((ROOT, "plain"), (team, "moved")).await;
    let clone_of_created = fixture.clone(ROOT, &[(created, "copy")]).await.unwrap()[0];
    for (dir, has_acl) in [(created, true), (cloned, false), (plain, false), (clone_of_created, true)] {
        assert_eq!(
            fixture.client.getxattr(&fixture.meta, dir, DEFAULT_ACL).await.ok(),
            has_acl.then(|| acl.clone())
        );
    }

    fixture
        .client
        .limit(&fixture.meta, Quota { inode_id: team, inodes: 100, ..Quota::default() })
        .await
        .unwrap();
    fixture.meta.count_for_quotas().await.unwrap();
    let before = fixture.client.used(&fixture.meta).await[0].0;
    let outside = fixture.file(ROOT, "file").await;
    fixture.file(team, "new").await;
    fixture.clone(team, &[(outside, "file-clone"), (clone_of_created, "dir-clone")]).await.unwrap();
    fixture.mv((ROOT, "file"), (team, "file")).await;
    assert_eq!(fixture.client.used(&fixture.meta).await[0].0, before + 4);
    let moved = fixture.client.rename(&fixture.meta, (ROOT, b"copy"), (team, b"copy"), 0).await;
    assert_eq!(kind(moved), ErrorKind::CrossDevice, "`mv` copies it, so that it is counted");
}

#[tokio::test]
async fn a_removed_directory_that_has_a_trash_or_contains_one_is_restored() {
    for (how, removes_parent) in
        [("rm -r", false), ("rm -r", true), ("tree", false), ("tree", true), ("rename", false)]
    {
        let mut fixture = Fixture::new().await;
        let data = fixture.dir(ROOT, "data").await;
        let ann = fixture.dir(data, "ann").await;
        fixture.set(ann, TRASH, Some("7d")).await;
        let file = fixture.file(ann, "file").await;
        let (parent, name) = if removes_parent { (ROOT, "data") } else { (data, "ann") };
        if how != "tree" {
            fixture.rm(ann, "file", false).await;
        }
        match how {
            "tree" => fixture.rm_tree(parent, name).await,
            "rename" => {
                fixture.dir(data, "other").await;
                fixture.mv((data, "other"), (data, "ann")).await;
                fixture.rm(data, "ann", true).await;
            }
            _ => {
                fixture.rm(data, "ann", true).await;
                if removes_parent {
                    fixture.rm(ROOT, "data", true).await;
                }
            }
        }
        fixture.meta.delete_condemned().await.unwrap();
        fixture.clock.set(fixture.clock.now() + Duration::from_secs(6 * 86_400).as_nanos() as u64);
        assert_eq!(fixture.meta.expire_trash().await.unwrap(), 0);
        let kept = fixture.client.removed(&fixture.meta, parent).await.unwrap();
        assert_eq!(kept.len(), 1, "{how}: a directory without any trash is not kept");
        fixture.client.restore(&fixture.meta, parent, name.as_bytes()).await.unwrap();
        assert_eq!(fixture.client.lookup(&fixture.meta, data, b"ann").await.unwrap().inode_id, ann, "{how}");
        assert_eq!(fixture.client.lookup(&fixture.meta, ann, b"file").await.unwrap().inode_id, file, "{how}");
    }
}
