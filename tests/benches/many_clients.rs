//! What many clients cost the metadata server, and what many files cost a client.
//!
//! ```text
//! cargo bench -p firefly-tests --bench many_clients -- [--clients 1000] [--files 3000] [--scanned 10000000]
//! ```
//!
//! The clients are the library's, all in this process, against a real cluster.

use firefly_tests::Cluster;
use fs3_client::{Credentials, Durability, Fs3, OpenMode, ROOT};
use futures::{StreamExt, stream};
use std::sync::Arc;
use std::time::{Duration, Instant};

const WHO: &Credentials = &Credentials::ROOT;
const WRITE: OpenMode = OpenMode { write: true, read: false, execute: false, truncate: false };

/// Files per directory of the tree that all clients open, as in a Python package.
const TREE_FANOUT: usize = 10;
const SCANNED_FANOUT: usize = 1000;
/// Clients that work at once. All of them poll.
const BUSY_CLIENTS: usize = 16;
const CACHE_BYTES: usize = 64 << 20;
/// After this time, inodes that one client has changed get leases for the others.
const QUIET: Duration = Duration::from_secs(4);

fn option(name: &str, default: usize) -> usize {
    let value = std::env::args().skip_while(|argument| argument != name).nth(1);
    value.map_or(default, |value| value.parse().expect("a number"))
}

fn cpu_seconds(pid: i32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("a running process");
    let fields = stat.rsplit_once(") ").expect("a process name").1.split(' ');
    // USER_HZ is 100 on all supported architectures.
    fields.skip(11).take(2).map(|ticks| ticks.parse::<f64>().expect("a number")).sum::<f64>() / 100.0
}

fn resident_mib(pid: i32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a running process");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("its memory");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") >> 10
}

/// Creates `files` files of `bytes` bytes under a new directory.
async fn create_tree(fs: &Fs3, name: &str, (files, fanout): (usize, usize), bytes: usize) -> u64 {
    let top = fs.mkdir(WHO, ROOT, name.as_bytes(), 0o755).await.expect("a directory").inode_id;
    for nth in 0..files.div_ceil(fanout) {
        let dir = fs.mkdir(WHO, top, nth.to_string().as_bytes(), 0o755).await.expect("a directory").inode_id;
        for nth in 0..fanout.min(files - nth * fanout) {
            let created = fs.create(WHO, dir, nth.to_string().as_bytes(), 0o644, true, WRITE).await;
            let (_, file) = created.expect("a file");
            file.write_at(0, &vec![1; bytes], Durability::Buffered).await.expect("a write");
            file.start_flush().await.expect("a flush");
        }
    }
    fs.sync_directories().await.expect("a sync");
    top
}

async fn open_all(fs: &Fs3, top: u64, (files, fanout): (usize, usize)) {
    for nth in 0..files {
        let dir = fs.lookup(WHO, top, (nth / fanout).to_string().as_bytes()).await.expect("a directory");
        let file = fs.lookup(WHO, dir.inode_id, (nth % fanout).to_string().as_bytes()).await.expect("a file");
        let (_, file) = fs.open(WHO, file.inode_id, OpenMode::default()).await.expect("an open file");
        file.close().await.expect("a close");
        // Cached calls never yield, and the client must poll meanwhile.
        tokio::task::coop::consume_budget().await;
    }
}

async fn many_clients(cluster: &Cluster, writer: &Fs3, meta: i32) {
    let (count, shape) = (option("--clients", 1000), (option("--files", 3000), TREE_FANOUT));
    let top = create_tree(writer, "tree", shape, 5000).await;
    let clients: Vec<Arc<Fs3>> = stream::iter(0..count).map(|_| cluster.client()).buffered(8).collect().await;
    tokio::time::sleep(QUIET).await;
    let requests = || clients.iter().map(|client| client.stats().meta_calls).sum::<u64>();
    for when in ["first", "again"] {
        let (cpu, before, began) = (cpu_seconds(meta), requests(), Instant::now());
        let work = |client: &Arc<Fs3>| {
            let client = client.clone();
            tokio::spawn(async move { open_all(&client, top, shape).await })
        };
        stream::iter(&clients)
            .for_each_concurrent(BUSY_CLIENTS, async |client| work(client).await.expect("a client"))
            .await;
        println!(
            "{count} clients open {} files, {when}: {:.1} CPU s on the server (target: under 30), {} requests with polls, {:.0?}",
            shape.0,
            cpu_seconds(meta) - cpu,
            requests() - before,
            began.elapsed(),
        );
    }
    let began = Instant::now();
    writer.mkdir(WHO, top, b"new", 0o755).await.expect("a directory");
    println!("one change of a directory that all have cached: {:.0?} (target: under 1 s)", began.elapsed());
    println!("memory of the metadata server: {} MiB", resident_mib(meta));
    for client in clients {
        client.lookup(WHO, top, b"new").await.expect("every client sees the change");
        client.shutdown().await.expect("a shutdown");
    }
}

/// Each client writes small files durably, as the ranks of a job write their logs or checkpoint shards.
async fn many_writers(cluster: &Cluster, meta: i32) {
    const FILES: usize = 200;
    let clients: Vec<Arc<Fs3>> = stream::iter(0..BUSY_CLIENTS).then(|_| cluster.client()).collect().await;
    let shared = clients[0].mkdir(WHO, ROOT, b"shared", 0o755).await.expect("a directory").inode_id;
    for (place, shared) in [("a directory each", None), ("one directory", Some(shared))] {
        let write = async |fs: &Arc<Fs3>| {
            fs.defer_changes();
            let dir = match shared {
                Some(dir) => dir,
                None => create_tree(fs, &fs.client_id().to_string(), (0, 1), 0).await,
            };
            for name in (0..FILES).map(|nth| format!("{}-{nth}", fs.client_id())) {
                let (_, file) =
                    fs.create(WHO, dir, name.as_bytes(), 0o644, true, WRITE).await.expect("a file");
                file.write_at(0, &[1; 5000], Durability::Buffered).await.expect("a write");
                file.close().await.expect("a close");
            }
        };
        let (cpu, began, files) = (cpu_seconds(meta), Instant::now(), (BUSY_CLIENTS * FILES) as f64);
        futures::future::join_all(clients.iter().map(write)).await;
        println!(
            "{BUSY_CLIENTS} clients create files in {place}: {:.0} per second, {:.0} CPU us each on the server",
            files / began.elapsed().as_secs_f64(),
            (cpu_seconds(meta) - cpu) / files * 1e6,
        );
    }
    for client in clients {
        client.shutdown().await.expect("a shutdown");
    }
}

async fn many_files(cluster: &Cluster, writer: &Fs3, meta: i32) {
    let (shape, own) = ((option("--scanned", 10_000_000), SCANNED_FANOUT), std::process::id() as i32);
    writer.set_metadata_cache_bytes(CACHE_BYTES / 16);
    let top = create_tree(writer, "scanned", shape, 0).await;
    let reader = cluster.client().await;
    reader.set_metadata_cache_bytes(CACHE_BYTES);
    tokio::time::sleep(QUIET).await;
    let before = resident_mib(own);
    open_all(&reader, top, shape).await;
    println!(
        "one client opens {} files with a cache of {} MiB: its memory grows by {} MiB; the server has {} MiB",
        shape.0,
        CACHE_BYTES >> 20,
        resident_mib(own).saturating_sub(before),
        resident_mib(meta),
    );
    reader.shutdown().await.expect("a shutdown");
}

fn main() {
    firefly_context::process::raise_descriptor_limit();
    let cluster = Cluster::start();
    let meta = cluster.local.running("meta").expect("a metadata server").pid;
    firefly_net::runtime().expect("threads").block_on(async {
        let writer = cluster.client().await;
        writer.defer_changes();
        // First, because the other part leaves freed memory in this process.
        many_files(&cluster, &writer, meta).await;
        many_writers(&cluster, meta).await;
        many_clients(&cluster, &writer, meta).await;
        writer.shutdown().await.expect("a shutdown");
    });
}
