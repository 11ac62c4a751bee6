//! The growth of each operation's work with its size. Steps are counted as heap allocations, because every read of the
//! store, recall and repeated attempt makes some.

use crate::common::ROOT;
use crate::common::node::{Node, request, server, step};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_types::costs::{Costs, CountingAllocator};
use firefly_types::key::{KeyGrant, KeyUsers, VerifiedKey};
use firefly_types::{ClusterSecret, InodeId};
use fs3_core::leases::{LEASE, LIVENESS_TIMEOUT};
use fs3_core::snapshots::View;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::sleep;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

#[derive(Clone, Copy, Debug)]
struct Shape {
    /// The depth grows together with the width.
    is_deep: bool,
    is_cached: bool,
    has_snapshots: bool,
}

/// An operation, its steps, and its rounds of recalls.
type Count = (String, u64, u64);

struct Tree {
    shape: Shape,
    reader: Node,
    /// The deepest directory, which has the files.
    dir: u64,
    counts: Vec<Count>,
}

impl Tree {
    /// Takes a new snapshot and fills the other node's cache, as far as the shape has them.
    async fn prepare(&self) {
        if self.shape.has_snapshots {
            self.reader.snapshot(ROOT).await;
        }
        if self.shape.is_cached {
            // Recently changed inodes get no lease.
            sleep(3 * LEASE).await;
            let list = request!(self.reader, ReadDirRequest { inode_id: self.dir, with_attributes: true });
            self.reader.send::<()>(method::READ_DIR, &list).await;
        }
    }

    async fn count<T>(&mut self, name: String, work: impl Future<Output = T>) -> T {
        self.reader.rounds.store(0, Relaxed);
        let (start, result) = (Costs::now(), work.await);
        self.counts.push((name, Costs::since(start).allocations, self.reader.rounds.load(Relaxed)));
        result
    }
}

async fn keyed(node: &Node, root: u64) -> Node {
    let users = KeyUsers::One { uid: 7, gid: 7, groups: Vec::new() };
    let grant =
        KeyGrant { id: 7, root: InodeId(root), expires_unix_s: 0, read_only: false, node: None, users };
    let mut keyed = Node::start(&node.meta, grant.client(root).0).await;
    keyed.key = Some(Arc::new(VerifiedKey::new(&ClusterSecret::from_bytes([1; 32]), grant)));
    keyed
}

async fn count_all(shape: Shape, n: usize) -> Vec<Count> {
    let meta = server().await;
    let node = Node::start(&meta, 1).await;
    let (top, other) = (node.mkdir(ROOT, "top").await, node.mkdir(ROOT, "other").await);
    let mut dir = top;
    for _ in 0..if shape.is_deep { n } else { 1 } {
        dir = node.mkdir(dir, "d").await;
    }
    let (mut opened, mut dirs) = (Vec::new(), Vec::new());
    for i in 0..n {
        opened.push(node.write(dir, &format!("f{i}"), 1).await);
        dirs.push(node.mkdir(dir, &format!("d{i}")).await);
    }
    let files: Vec<u64> = opened.iter().map(|file| file.inode_id).collect();
    let mut tree = Tree { shape, reader: Node::start(&meta, 2).await, dir, counts: Vec::new() };
    macro_rules! count {
        ($node:ident, $method:ident, $($request:tt)*) => {{
            tree.prepare().await;
            let (request, name) = (request!($node, $($request)*), format!("{} in line {}", stringify!($method), line!()));
            tree.count(name, $node.send(method::$method, &request)).await
        }};
    }
    macro_rules! batch {
        ($method:ident, $i:ident, $($request:tt)*) => {{
            tree.prepare().await;
            let session = node.delegate(dir).await;
            let steps = (0..n).map(|$i| step(method::$method, &request!(node, $($request)*), dir, session)).collect();
            let (request, name) = (request!(node, BatchRequest { steps }), format!("batch of {}", stringify!($method)));
            tree.count(name, node.send::<()>(method::BATCH, &request)).await;
            let opened = vec![Opened { inode_id: dir, session }];
            node.send::<()>(method::END_SESSIONS, &request!(node, EndSessionsRequest { opened })).await;
        }};
    }
    let name = |prefix: &str, i: usize| format!("{prefix}{i}").into_bytes();
    let originals =
        |ids: &[u64]| ids.iter().map(|id| Original { inode_id: *id, name: id.to_string().into() }).collect();
    let (inode_id, parent) = (files[0], dir);

    () = count!(node, END_SESSIONS, EndSessionsRequest { opened });
    () = count!(node, LOOKUP, LookupRequest { parent, name: name("f", 0) });
    () = count!(node, GET_ATTR, GetAttrRequest { inode_id, settled: true });
    () = count!(node, SET_ATTR, SetAttrRequest { inode_id, length: Some(2) });
    let OpenReply { session, .. } = count!(node, OPEN, OpenRequest { inode_id, write: true });
    () = count!(node, SYNC, SyncRequest { inode_id, length: Some(3) });
    () = count!(node, CLOSE, CloseRequest { inode_id, session, length: Some(4) });
    let new: CreateReply =
        count!(node, CREATE, CreateRequest { parent, name: "new".into(), kind: InodeKind::File.into() });
    () = count!(node, FILL, FillRequest { inode_id: new.inode.unwrap().inode_id, from: inode_id, length: 4 });
    () = count!(node, LINK, LinkRequest { inode_id, parent, name: "link".into() });
    () = count!(node, UNLINK, UnlinkRequest { parent, name: "link".into() });
    () = count!(node, SET_XATTR, SetXattrRequest { inode_id, name: "user.a".into() });
    () = count!(node, GET_XATTR, GetXattrRequest { inode_id, name: "user.a".into() });
    () = count!(node, LIST_XATTR, ListXattrRequest { inode_id });
    () = count!(node, REMOVE_XATTR, RemoveXattrRequest { inode_id, name: "user.a".into() });
    () = count!(node, ACCESSED, AccessedRequest { inode_ids: files.clone() });
    () = count!(node, STAGING_SLOTS, StagingSlotsRequest { count: n as u32 });
    () = count!(node, STAT_FS, StatFsRequest { inode_id });
    () = count!(node, LIST_FILES, ListFilesRequest {});
    () = count!(node, LIST_NAMES, ListNamesRequest {});
    let (inside, outside) = (keyed(&node, top).await, keyed(&node, other).await);
    () = count!(
        inside,
        READ_DIR,
        ReadDirRequest { inode_id: dir, with_attributes: true, prefetch: dirs.clone() }
    );
    () = count!(inside, READ_INLINE, ReadInlineRequest { inode_ids: files.clone() });
    () = count!(outside, READ_INLINE, ReadInlineRequest { inode_ids: files.clone() });
    () = count!(inside, FIND_UNSHARED, FindUnsharedRequest { inode_ids: files.clone() });
    () = count!(outside, WATCH, WatchRequest { held: dirs.clone() });

    // The move leaves a setting that the whole tree has yet to inherit.
    () = count!(
        node,
        SET_XATTR,
        SetXattrRequest { inode_id: other, name: "fs3.trash".into(), value: "1d".into() }
    );
    () = count!(
        node,
        RENAME,
        RenameRequest { parent: ROOT, name: "top".into(), new_parent: other, new_name: "top".into() }
    );
    () = count!(node, CLONE, CloneRequest { parent: dirs[0], originals: originals(&files) });
    () = count!(node, CLONE, CloneRequest { parent: dirs[0], originals: originals(&dirs) });
    let ids: NumbersReply = count!(node, NUMBERS, NumbersRequest {});
    let (made, chunk_bytes) = (Some(Time::default()), 1 << 20);
    batch!(
        NEW_FILE,
        i,
        NewFileRequest {
            parent,
            name: name("n", i),
            inode_id: ids.inode_id + i as u64,
            session: ids.session + i as u64,
            made,
            chunk_bytes
        }
    );
    batch!(SET_ATTR, i, SetAttrRequest { inode_id: files[i], mode: Some(0o600) });
    batch!(RENAME, i, RenameRequest { parent, name: name("f", i), new_parent: dir, new_name: name("g", i) });
    batch!(UNLINK, i, UnlinkRequest { parent, name: name("g", i) });
    // Open files go to the trash too.
    let (session, unlink) =
        (node.delegate(dir).await, |i| request!(node, UnlinkRequest { parent, name: name("n", i) }));
    let steps = (0..n).map(|i| step(method::UNLINK, &unlink(i), dir, session)).collect();
    node.send::<()>(method::BATCH, &request!(node, BatchRequest { steps })).await;
    let ListTrashReply { mut names, .. } = count!(node, LIST_TRASH, ListTrashRequest { inode_id: dir });
    let KeptName { name, removed, .. } = names.pop().unwrap();
    () = count!(
        node,
        RESTORE,
        RestoreRequest { inode_id: dir, name, removed, new_parent: dir, new_name: "back".into() }
    );
    () = count!(node, EMPTY_TRASH, EmptyTrashRequest { inode_id: dir, names });

    () = count!(node, HOLD_NAMES, HoldNamesRequest { inode_id: dir, prefetch: dirs.clone() });
    () = count!(
        node,
        SET_QUOTA,
        SetQuotaRequest { quota: Some(Quota { inode_id: top, bytes: 1 << 30, ..Default::default() }) }
    );
    tree.count("quota scan".into(), Box::pin(meta.count_for_quotas())).await.unwrap();
    () = count!(node, LIST_QUOTAS, ListQuotasRequest {});

    let (mut dead, mut abandoned) = (Node::start(&meta, 3).await, Vec::new());
    for dir in &dirs {
        abandoned.push(dead.write(*dir, "open", 1).await.inode_id);
        dead.delegate(*dir).await;
    }
    dead.disconnect();
    sleep(2 * LIVENESS_TIMEOUT).await;
    () = count!(node, CLONE, CloneRequest { parent: other, originals: originals(&abandoned) });
    let old: SnapshotReply =
        count!(node, CREATE_SNAPSHOT, CreateSnapshotRequest { inode_id: top, name: "old".into() });
    let Snapshot { id, root, .. } = old.snapshot.unwrap();
    for dir in &dirs {
        node.mkdir(*dir, "change").await;
    }
    () = count!(node, DIFF_SNAPSHOTS, DiffSnapshotsRequest { from: id, to: node.snapshot(top).await.id });
    let view = |id: &u64| View::split(InodeId(root)).0.of(InodeId(*id)).0;
    () = count!(
        inside,
        READ_DIR,
        ReadDirRequest {
            inode_id: view(&dir),
            with_attributes: true,
            prefetch: dirs.iter().map(view).collect()
        }
    );
    () = count!(node, LIST_SNAPSHOTS, ListSnapshotsRequest { inode_id: dir, with_space: true });
    () = count!(node, UPDATE_SNAPSHOT, UpdateSnapshotRequest { id, is_protected: Some(false) });
    () = count!(node, DELETE_SNAPSHOT, DeleteSnapshotRequest { id });
    tree.count("snapshot removal".into(), Box::pin(meta.remove_deleted_snapshots())).await.unwrap();
    () = count!(node, REMOVE_TREE, RemoveTreeRequest { parent: other, name: "top".into() });
    node.send::<()>(method::EMPTY_TRASH, &request!(node, EmptyTrashRequest {})).await;
    tree.count("tree removal".into(), Box::pin(meta.delete_condemned())).await.unwrap();
    tree.counts
}

#[tokio::test(start_paused = true)]
async fn the_work_of_each_operation_is_linear_in_its_size() {
    let (mut faults, mut uncached) = (Vec::new(), HashMap::new());
    for bits in 0..8 {
        let shape = Shape { is_deep: bits & 1 != 0, is_cached: bits & 2 != 0, has_snapshots: bits & 4 != 0 };
        let (small, large) = (Box::pin(count_all(shape, 8)).await, Box::pin(count_all(shape, 80)).await);
        for ((name, steps, rounds), (_, more_steps, more_rounds)) in small.into_iter().zip(large) {
            assert!(
                name != "batch of UNLINK" || (rounds > 0) == shape.is_cached,
                "{shape:?}: {rounds} rounds"
            );
            let base =
                *uncached.entry((name.clone(), shape.is_deep, shape.has_snapshots)).or_insert(more_steps);
            if matches!(&name[..], "batch of UNLINK" | "batch of RENAME") && 2 * more_steps > 3 * base {
                faults.push(format!("{name}, {shape:?}: {more_steps} steps, but {base} without a cache"));
            }
            if more_steps > 13 * steps || more_rounds > rounds + 1 {
                faults.push(format!(
                    "{name}, {shape:?}: {steps} to {more_steps} steps, {rounds} to {more_rounds} rounds"
                ));
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
