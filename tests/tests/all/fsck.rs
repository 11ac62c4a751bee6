//! `ff fs fsck` on real servers: each kind of damage, a server that is down, and changes in the middle of the check.

use crate::faults::client;
use firefly_control::{Link, Manager};
use firefly_local::Shape;
use firefly_net::{BufPool, Call, CallError, Client, Response, Traffic};
use firefly_proto::meta::{ListFilesReply, ListFilesRequest};
use firefly_proto::methods::{meta, storage};
use firefly_proto::storage::{ListChunksReply, ListChunksRequest};
use firefly_tests::{Cluster, eventually};
use firefly_types::{ChainId, DataId, Generation};
use fs3_client::fsck::Report;
use fs3_client::transport::Transport;
use fs3_client::{ChunkClient, Credentials, Durability, Fs3, Inode, SetAttr};
use fs3_core::coding::CODED;
use fs3_core::layout::Layout;
use futures::future::BoxFuture;
use prost::Message;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use tokio::runtime::Runtime;

const ROOT: &Credentials = &Credentials::ROOT;
pub(crate) const CHUNK: usize = 64 << 10;

/// Three storage servers that erase and code without delay, and a client whose files have small chunks.
pub(crate) fn start(runtime: &Runtime) -> (Cluster, Arc<Fs3>) {
    let cluster =
        Cluster::laid_out(&Shape { port_base: 0, storage_servers: 3, agents: 0, ..Shape::default() });
    cluster.configure("meta", |config| {
        let settings = &mut config.meta.as_mut().unwrap().settings;
        (settings.erasure_coding_delay_s, settings.garbage_delay_s) = (0, 0);
    });
    cluster.up();
    eventually("every chain serves", || cluster.is_whole());
    let fs = runtime.block_on(async {
        let fs = Fs3::connect(client(&cluster)).await.unwrap();
        fs.setxattr(ROOT, 1, b"fs3.layout", b"chunk=64KiB", 0).await.unwrap();
        fs.create_dirs(ROOT, b"/coded", 0o755).await.unwrap();
        fs
    });
    cluster.ff(&["fs", "erasure-coding", "on", "/coded", "--scheme", "2+1"]).ok();
    eventually("the chains for erasure coding serve", || cluster.is_whole());
    (cluster, fs)
}

async fn write(fs: &Fs3, path: &str, bytes: usize) -> Inode {
    fs.write_all(ROOT, path.as_bytes(), &vec![7; bytes]).await.unwrap();
    fs.resolve(ROOT, path.as_bytes(), false).await.unwrap()
}

fn write_coded(runtime: &Runtime, fs: &Fs3, path: &str) -> Inode {
    let mut inode = runtime.block_on(write(fs, path, 2 * CHUNK));
    eventually("the file is erasure-coded", || {
        inode = runtime.block_on(fs.getattr(inode.inode_id)).unwrap();
        !inode.coded.is_empty()
    });
    inode
}

pub(crate) fn layout(chains: &[u32]) -> Layout {
    Layout::new(CHUNK as u32, chains.iter().copied().map(ChainId).collect()).unwrap()
}

fn own(inode: &Inode) -> (DataId, Generation, Layout) {
    (DataId(inode.data_id), Generation(inode.generation), layout(&inode.layout.as_ref().unwrap().chains))
}

fn fsck(cluster: &Cluster, code: i32) -> Value {
    let ran = cluster.ff(&["--json", "fs", "fsck"]);
    assert_eq!(ran.code, code, "{ran:?}");
    serde_json::from_str(&ran.out).unwrap()
}

fn columns(rows: &Value, names: &[&str]) -> Value {
    let row = |row: &Value| names.iter().map(|name| row[name].clone()).collect::<Value>();
    rows.as_array().unwrap().iter().map(row).collect()
}

#[test]
fn each_kind_of_damage_is_reported_by_path_also_while_a_server_is_down() {
    let runtime = Runtime::new().unwrap();
    let (cluster, fs) = start(&runtime);
    let [degraded, lost] = ["/coded/degraded", "/coded/lost"].map(|path| write_coded(&runtime, &fs, path));
    let files = runtime.block_on(async {
        let dir = fs.create_dirs(ROOT, b"/a/b", 0o755).await.unwrap();
        fs.setxattr(ROOT, dir.inode_id, b"fs3.trash", b"1d", 0).await.unwrap();
        write(&fs, "/inline", 100).await;
        let mut files = Vec::new();
        for path in ["/a/short", "/a/b/removed", "/original", "/longer"] {
            files.push(write(&fs, path, 2 * CHUNK + 10).await);
        }
        fs.remove_at(ROOT, b"/a/b/removed", false).await.unwrap();
        fs.clone_path(ROOT, "/original", "/a/clone").await.unwrap();
        let sparse = fs.create_at(ROOT, b"/sparse", 0o644).await.unwrap();
        sparse.write_at(1 << 40, &[1; 100], Durability::Synced).await.unwrap();
        sparse.close().await.unwrap();
        files
    });
    let clean = fsck(&cluster, 0);
    assert_eq!(
        [&clean["files"], &clean["complete"], &clean["warnings"]],
        [&json!(9), &json!(true), &json!([])]
    );
    assert_eq!([&clean["without_file"], &clean["unknown_targets"]], [&json!([]); 2]);

    let mut on_chain = Vec::new();
    let chain = [ChainId(lost.coded[0].chains[0])];
    runtime.block_on(fs.files_on_chains(ROOT, &chain, |path| on_chain.push(path))).unwrap();
    assert_eq!(on_chain, ["/coded/degraded", "/coded/lost"]);

    runtime.block_on(async {
        let options = client(&cluster);
        let chunks = ChunkClient::connect(&options.manager, options.identity).await.unwrap();
        for (inode, length) in files.iter().zip([2 * CHUNK + 4, 0, CHUNK]) {
            let (data, generation, layout) = own(inode);
            chunks.cut(data, generation, &layout, length as u64).await.unwrap();
        }
        // What a restore of the metadata leaves: appended bytes, and a later generation.
        let (data, generation, placement) = own(&files[3]);
        chunks.write(data, generation, &placement, &[7; 2 * CHUNK + 30]).await.unwrap();
        chunks.write(data, Generation(generation.get() + 1), &placement, &[7; 50]).await.unwrap();
        for (inode, count) in [(&degraded, 1), (&lost, 2)] {
            let coded = &inode.coded[0];
            chunks
                .remove_range(DataId(coded.data_id), CODED, &layout(&coded.chains[..count]), 0)
                .await
                .unwrap();
        }
    });
    let found = fsck(&cluster, 1);
    let expected = json!([
        ["/a/b/removed", true, 2 * CHUNK + 10],
        ["/a/clone", false, CHUNK + 10],
        ["/a/short", false, 6],
        ["/coded/lost", false, 2 * CHUNK],
        ["/original", false, CHUNK + 10],
    ]);
    assert_eq!(columns(&found["missing_data"], &["path", "in_trash", "missing_bytes"]), expected);
    let warnings = columns(&found["warnings"], &["path", "degraded_stripes", "excess_bytes"]);
    assert_eq!(warnings, json!([["/coded/degraded", 1, 0], ["/longer", 0, 20]]));
    assert_eq!(columns(&found["without_file"], &["length"]), json!([[50]]));
    let text = cluster.ff(&["fs", "fsck"]);
    assert!(text.out.contains("/a/b/removed (in the trash)"), "{}", text.out);
    text.fails(1, "5 files lack data");

    // Replicated chains are checked on their other replica. A chain of erasure-coded data has none.
    assert!(cluster.local.kill_role("storage-3").unwrap());
    let partial = fsck(&cluster, 1);
    assert_eq!(partial["complete"], false);
    assert_ne!(partial["unchecked"]["chains"], json!([]));
    let paths = columns(&partial["missing_data"], &["path"]);
    let replicated: Vec<_> =
        paths.as_array().unwrap().iter().filter(|path| path[0] != "/coded/lost").collect();
    assert_eq!(json!(replicated), json!([["/a/b/removed"], ["/a/clone"], ["/a/short"], ["/original"]]));
    cluster.ff(&["fs", "fsck", "--salvage"]).fails(1, "start its server");
}

/// The real network with tiny pages. It changes files between the pages of the check, and can falsify replies.
struct Interposer {
    servers: Client,
    manager: Arc<Link>,
    /// The client that makes the changes.
    writer: OnceLock<Arc<Fs3>>,
    changes: AtomicUsize,
    /// The data id whose checksums depend on the target.
    falsified: AtomicU64,
    /// The data id whose file is listed with a chain that does not exist.
    misplaced: AtomicU64,
}

const CHANGES: usize = 40;

impl Interposer {
    /// Each kind of change makes the metadata that the check has listed disagree with the chunks that it lists next.
    async fn change(&self) {
        let Some(fs) = self.writer.get() else { return };
        let nth = self.changes.fetch_add(1, Relaxed);
        if nth >= CHANGES {
            return;
        }
        let path = format!("/{nth}");
        let inode = fs.resolve(ROOT, path.as_bytes(), false).await.unwrap();
        match nth % 5 {
            0 => drop(write(fs, &path, CHUNK + 1).await),
            1 => drop(
                fs.setattr(ROOT, inode.inode_id, &SetAttr { length: Some(9), ..Default::default() })
                    .await
                    .unwrap(),
            ),
            2 => drop(fs.remove_at(ROOT, path.as_bytes(), false).await.unwrap()),
            3 => drop(write(fs, &format!("/coded/{nth}"), 2 * CHUNK).await),
            _ => {
                fs.clone_path(ROOT, &path, &format!("/clone-{nth}")).await.unwrap();
                write(fs, &path, CHUNK).await;
            }
        }
    }
}

impl Transport for Interposer {
    fn call<'a>(&'a self, peer: &'a str, mut call: Call) -> BoxFuture<'a, Result<Response, CallError>> {
        Box::pin(async move {
            if call.method == meta::LIST_FILES {
                let request = ListFilesRequest::decode(call.head.clone()).unwrap();
                let limit = if request.limit == 0 { 7 } else { request.limit };
                call.head = ListFilesRequest { limit, ..request }.encode_to_vec().into();
                let mut reply = ListFilesReply::decode(self.servers.call(peer, call).await?.head).unwrap();
                let inodes = reply.files.iter_mut().flat_map(|file| &mut file.inode);
                for inode in inodes.filter(|inode| inode.data_id == self.misplaced.load(Relaxed)) {
                    inode.layout.as_mut().unwrap().chains = vec![99_999];
                }
                return Ok(Response { head: reply.encode_to_vec().into(), data: None });
            }
            if call.method != storage::LIST_CHUNKS {
                return self.servers.call(peer, call).await;
            }
            self.change().await;
            let request = ListChunksRequest::decode(call.head.clone()).unwrap();
            let target = request.target_id;
            call.head = ListChunksRequest { limit: 2, ..request }.encode_to_vec().into();
            let mut reply = ListChunksReply::decode(self.servers.call(peer, call).await?.head).unwrap();
            for chunk in reply.chunks.iter_mut().filter(|chunk| chunk.data_id == self.falsified.load(Relaxed))
            {
                chunk.digest = Some(target);
            }
            Ok(Response { head: reply.encode_to_vec().into(), data: None })
        })
    }

    fn pool(&self) -> &BufPool {
        self.servers.pool()
    }

    fn manager(&self) -> Arc<dyn Manager> {
        self.manager.clone()
    }
}

#[test]
fn concurrent_changes_raise_no_alarm_and_differing_replicas_do() {
    let runtime = Runtime::new().unwrap();
    let (cluster, fs) = start(&runtime);
    runtime.block_on(async {
        let options = client(&cluster);
        let interposer = Arc::new(Interposer {
            servers: Client::of(options.identity.clone(), Traffic::Storage),
            manager: Arc::new(Link::open(&options.manager, &options.identity.secret).unwrap()),
            writer: OnceLock::new(),
            changes: AtomicUsize::new(0),
            falsified: AtomicU64::new(0),
            misplaced: AtomicU64::new(0),
        });
        let checker = Fs3::connect_through(interposer.clone(), options).await.unwrap();
        for nth in 0..CHANGES {
            write(&fs, &format!("/{nth}"), 3 * CHUNK).await;
        }
        let (busy, other) =
            (fs.create_at(ROOT, b"/busy", 0o644).await.unwrap(), write(&fs, "/other", CHUNK).await);
        let overwrite = async {
            for byte in (0..=u8::MAX).cycle() {
                busy.write_at(0, &vec![byte; CHUNK], Durability::Synced).await.unwrap();
            }
        };
        assert!(interposer.writer.set(fs.clone()).is_ok());
        let suspects = AtomicU64::new(0);
        let count = |progress: fs3_client::fsck::Progress| {
            if progress.phase == fs3_client::fsck::Phase::Verification {
                suspects.fetch_max(progress.total, Relaxed);
            }
        };
        let report: Report = tokio::select! {
            report = checker.fsck(ROOT, &count) => report.unwrap(),
            () = overwrite => unreachable!(),
        };
        assert!(
            interposer.changes.load(Relaxed) >= CHANGES && suspects.load(Relaxed) > 0,
            "the scan met no change"
        );
        assert!(report.damaged_files.is_empty() && report.mismatches.is_empty(), "{report:?}");
        assert!(report.orphans.is_empty() && report.odd == 0 && report.is_complete(), "{report:?}");

        interposer.falsified.store(other.data_id, Relaxed);
        let report = checker.fsck(ROOT, &|_| ()).await.unwrap();
        let differing: Vec<_> =
            report.mismatches.iter().map(|m| (m.files[0].to_string(), m.chunks)).collect();
        assert_eq!((differing, report.has_damage()), (vec![("/other".to_owned(), 1)], true));

        // As after a restore of the manager from a backup that is older than the chain.
        interposer.misplaced.store(other.data_id, Relaxed);
        let report = checker.fsck(ROOT, &|_| ()).await.unwrap();
        let lost: Vec<_> =
            report.damaged_files.iter().map(|f| (f.name.to_string(), f.findings.missing_chunks)).collect();
        assert_eq!(lost, [("/other".to_owned(), 1)]);
    });
}
