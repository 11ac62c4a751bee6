//! Durable commits per second with three members on one disk and 64 clients: our store, etcd, and three bare
//! files that append the same bytes. Rounds are interleaved, because disk speed drifts. Run `deploy/setup.sh
//! servers` to install etcd, and then `cargo bench -p firefly-tests --bench agreement`.

use etcd_client::Client;
use firefly_group::MemberSettings;
use firefly_store::{Kv, Store, StoreOptions};
use firefly_tests::servers::{Etcd, ports};
use firefly_types::ClusterSecret;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const TIME: Duration = Duration::from_secs(3);
const ROUNDS: usize = 7;
const CLIENTS: usize = 64;
const VALUE: [u8; 200] = [1; 200];

/// Commits per second of clients that each commit sequentially.
async fn rate<F: Future<Output = ()> + Send + 'static>(
    commit: impl Fn(usize, String) -> F + Clone + Send + 'static,
) -> f64 {
    let started = Instant::now();
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let commit = commit.clone();
        clients.spawn(async move {
            let mut n = 0usize;
            while started.elapsed() < TIME {
                commit(client, format!("{:08x}/{client}", (n * 7919) % 100_000)).await;
                n += 1;
            }
            n
        });
    }
    clients.join_all().await.iter().sum::<usize>() as f64 / started.elapsed().as_secs_f64()
}

/// The baseline: three files, each written and synced once per batch of all clients. The second fastest
/// counts, as a quorum.
fn bare(dir: &Path) -> f64 {
    let started = Instant::now();
    let record = 8 + 1 + 2 + VALUE.len();
    let files = (0..3).map(|i| {
        let mut file = std::fs::File::create(dir.join(format!("bare{i}"))).expect("a file");
        std::thread::spawn(move || {
            let mut n = 0;
            while started.elapsed() < TIME {
                file.write_all(&vec![1; CLIENTS * record]).and_then(|()| file.sync_data()).expect("a sync");
                n += CLIENTS;
            }
            n
        })
    });
    let threads: Vec<_> = files.collect();
    let mut done: Vec<usize> = threads.into_iter().map(|it| it.join().expect("a file's thread")).collect();
    done.sort_unstable();
    done[1] as f64 / started.elapsed().as_secs_f64()
}

/// A group of three stores. The first is the leader.
async fn group(dir: &Path) -> Vec<Arc<Store>> {
    let (secret, stop) = (ClusterSecret::generate(), CancellationToken::new());
    let ports = ports::<3>();
    let mut stores = Vec::new();
    for (id, port) in (1..).zip(ports) {
        let listen = ([127, 0, 0, 1], port).into();
        let member = MemberSettings { id, listen, advertise: None };
        let dir = dir.join(format!("store{id}"));
        let host = firefly_group::Host::bind("meta", &dir, None, &member, "", &secret, &stop).await;
        stores.push(host.expect("a port").open(StoreOptions::default()).await.expect("a member"));
    }
    stores[0].led().await;
    for (id, port) in (2..).zip(&ports[1..]) {
        stores[0].add(id, &format!("127.0.0.1:{port}")).await.expect("one more member");
    }
    stores
}

/// Connections to the etcd leader, so that no request is forwarded.
async fn clients(etcd: &Etcd) -> Vec<Client> {
    loop {
        for endpoint in &etcd.endpoints() {
            let mut client = Client::connect([endpoint], None).await.expect("an address");
            let Ok(status) = client.status().await else { continue };
            if status.header().is_some_and(|header| header.member_id() == status.leader()) {
                let more = (0..8).map(|_| Client::connect([endpoint], None));
                return futures::future::try_join_all(more).await.expect("an address");
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn median(mut all: Vec<f64>) -> String {
    all.sort_by(f64::total_cmp);
    let digits = if all[0] < 10.0 { 2 } else { 0 };
    format!("{:.digits$} [{:.digits$}–{:.digits$}]", all[all.len() / 2], all[0], all[all.len() - 1])
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let dir = tempfile::tempdir_in(".").expect("a directory on the disk under test");
    let etcd = Etcd::start(dir.path(), 3, 2 << 30).expect("etcd: `deploy/setup.sh servers` fetches it");
    let clients = clients(&etcd).await;
    let stores = group(dir.path()).await;
    let (mut files, mut ours, mut theirs) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        files.push(bare(dir.path()));
        let store = stores[0].clone();
        let commit = move |_, key: String| {
            let store = store.clone();
            async move {
                let mut txn = store.begin();
                txn.put(key.as_bytes(), &VALUE);
                txn.commit().await.expect("a commit");
            }
        };
        ours.push(rate(commit).await);
        let clients = clients.clone();
        let commit = move |client: usize, key: String| {
            let mut etcd = clients[client % clients.len()].clone();
            async move { _ = etcd.put(key, VALUE, None).await.expect("a commit") }
        };
        theirs.push(rate(commit).await);
    }
    let ratio = |of: &[f64], by: &[f64]| median(of.iter().zip(by).map(|(of, by)| of / by).collect());
    println!("{CLIENTS} clients, puts of {} B, three members on one disk, {ROUNDS} rounds", VALUE.len());
    println!("relative to etcd: {}; relative to bare files: {}", ratio(&ours, &theirs), ratio(&ours, &files));
    println!("store {}/s, etcd {}/s, bare files {}/s", median(ours), median(theirs), median(files));
}
