//! File locks across several clients: exclusion, blocking, server restarts and client shutdown.

use firefly_net::Identity;
use firefly_types::{ClusterId, ClusterSecret, NodeId};
use fs3_client::{ClientOptions, FileLock, Fs3, LockError, LockFamily, LockMode, LockOwner, LockRange};
use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

/// A manager and a metadata server. Locks need no storage.
struct Cluster {
    identity: Identity,
    manager: String,
    dir: PathBuf,
    stop: CancellationToken,
    meta: Option<(fs3_meta::Running, CancellationToken)>,
}

impl Cluster {
    async fn start() -> Cluster {
        let dir =
            std::env::temp_dir().join(format!("fs3-locks-{}-{}", std::process::id(), rand::random::<u32>()));
        std::fs::create_dir_all(&dir).unwrap();
        let stop = CancellationToken::new();
        let identity = Identity {
            cluster: ClusterId(rand::random()),
            secret: ClusterSecret::generate(),
            name: "test".into(),
        };
        let settings = fs3_mgmtd::MgmtdSettings::new([3, 4, 5].map(NodeId).to_vec());
        let (listen, data_dir) = (([127, 0, 0, 1], 0).into(), dir.join("manager"));
        let config = fs3_mgmtd::MgmtdConfig { listen, data_dir, identity: identity.clone(), settings };
        let manager = fs3_mgmtd::serve(config, stop.clone()).await.unwrap().addr.to_string();
        let mut cluster = Cluster { identity, manager, dir, stop, meta: None };
        cluster.start_meta().await;
        cluster
    }

    async fn start_meta(&mut self) {
        let config = fs3_meta::MetaConfig {
            node_id: NodeId(2),
            listen: ([127, 0, 0, 1], 0).into(),
            manager: self.manager.clone(),
            data_dir: self.dir.join("meta"),
            identity: self.identity.clone(),
            settings: fs3_meta::MetaSettings::default(),
        };
        let stop = self.stop.child_token();
        self.meta = Some((fs3_meta::serve(config, stop.clone()).await.unwrap(), stop));
    }

    async fn stop_meta(&mut self) {
        let (meta, stop) = self.meta.take().unwrap();
        stop.cancel();
        meta.stopped().await.expect("the server shuts down cleanly");
    }

    fn options(&self) -> ClientOptions {
        ClientOptions::new(self.manager.clone(), self.identity.clone())
    }

    async fn connect(&self) -> Arc<Fs3> {
        Fs3::connect(self.options()).await.unwrap()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stop.cancel();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

fn whole(owner: u64) -> LockOwner {
    LockOwner { inode: 7, family: LockFamily::Flock, owner }
}

fn records(inode: u64, owner: u64) -> LockOwner {
    LockOwner { inode, family: LockFamily::Posix, owner }
}

fn exclusive() -> FileLock {
    FileLock { range: LockRange::ALL, mode: LockMode::Exclusive, pid: 42 }
}

fn bytes(first: u64, last: u64) -> FileLock {
    FileLock { range: LockRange::new(first, last).unwrap(), ..exclusive() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_exclude_other_owners_on_the_same_and_other_clients() {
    let cluster = Cluster::start().await;
    let (a, b) = (cluster.connect().await, cluster.connect().await);
    a.lock(records(7, 1), bytes(0, 9), false, pending()).await.unwrap();
    for (client, owner, pid) in [(&a, 2, 42), (&b, 1, 0)] {
        let refused = client.lock(records(7, owner), bytes(5, 14), false, pending()).await;
        assert!(matches!(refused, Err(LockError::Conflict)), "{refused:?}");
        let found = client.get_lock(records(7, owner), bytes(5, 14)).await.unwrap();
        assert_eq!(found, Some(FileLock { pid, ..bytes(0, 9) }));
        client.lock(records(7, owner), bytes(10, 14), false, pending()).await.unwrap();
        client.release_owner(records(7, owner)).await.unwrap();
        assert!(!client.holds_lock(records(7, owner)));
    }
    // flock and fcntl locks do not conflict.
    b.lock(whole(1), exclusive(), false, pending()).await.unwrap();

    // A deadlock across two files and two clients.
    b.lock(records(8, 1), exclusive(), false, pending()).await.unwrap();
    let first = a.clone();
    let waiting = tokio::spawn(async move { first.lock(records(8, 1), exclusive(), true, pending()).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    let refused = b.lock(records(7, 1), exclusive(), true, pending()).await;
    assert!(matches!(refused, Err(LockError::Deadlock)), "{refused:?}");
    b.release_owner(records(8, 1)).await.unwrap();
    waiting.await.unwrap().unwrap();

    // An interrupted or dropped request is not granted later.
    let interrupted = b.lock(records(7, 1), exclusive(), true, tokio::time::sleep(Duration::from_millis(50)));
    assert!(matches!(interrupted.await, Err(LockError::Interrupted)));
    let dropped = b.lock(records(7, 1), exclusive(), true, pending());
    assert!(tokio::time::timeout(Duration::from_millis(50), dropped).await.is_err());
    a.release_owner(records(7, 1)).await.unwrap();
    a.lock(records(7, 1), exclusive(), true, pending()).await.unwrap();
}

/// Increments a counter that only the lock protects.
async fn count(client: Arc<Fs3>, owner: u64, number: Arc<AtomicU64>, locks: bool) {
    for _ in 0..50 {
        if locks {
            client.lock(whole(owner), exclusive(), true, pending()).await.unwrap();
        }
        let seen = number.load(Ordering::SeqCst);
        tokio::time::sleep(Duration::from_micros(100)).await;
        number.store(seen + 1, Ordering::SeqCst);
        client.unlock(whole(owner), LockRange::ALL).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_protects_a_shared_counter() {
    let cluster = Cluster::start().await;
    let clients = [cluster.connect().await, cluster.connect().await];
    // Negative control: without the lock, increments are lost.
    for locks in [true, false] {
        let number = Arc::new(AtomicU64::new(0));
        let counting =
            (0..6).map(|n| tokio::spawn(count(clients[n % 2].clone(), n as u64, number.clone(), locks)));
        for one in counting.collect::<Vec<_>>() {
            one.await.unwrap();
        }
        assert_eq!(number.load(Ordering::SeqCst) == 300, locks);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_survive_a_server_restart() {
    let mut cluster = Cluster::start().await;
    let (a, b) = (cluster.connect().await, cluster.connect().await);
    let session = a.lock(whole(1), exclusive(), false, pending()).await.unwrap();
    let second = b.clone();
    let waiting = tokio::spawn(async move { second.lock(whole(1), exclusive(), true, pending()).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.stop_meta().await;
    // Longer than the session timeout.
    tokio::time::sleep(fs3_meta::locks::SESSION_TIMEOUT).await;
    assert!(!session.is_valid() && !session.is_lost());
    cluster.start_meta().await;
    assert!(session.wait_valid().await);
    tokio::time::sleep(fs3_meta::locks::GRACE_PERIOD + Duration::from_secs(1)).await;
    assert!(session.is_valid() && !waiting.is_finished());
    a.release_owner(whole(1)).await.unwrap();
    waiting.await.unwrap().unwrap();
}

/// A TCP proxy that forwards until `partition` is cancelled.
async fn relay(to: String, partition: CancellationToken) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (mut near, _) = listener.accept().await.unwrap();
            let (to, partition) = (to.clone(), partition.clone());
            tokio::spawn(async move {
                if partition.is_cancelled() {
                    return;
                }
                let mut far = TcpStream::connect(&to).await.unwrap();
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                    () = partition.cancelled() => {}
                }
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_client_stops_trusting_its_locks_before_they_are_reassigned() {
    let cluster = Cluster::start().await;
    let partition = CancellationToken::new();
    let meta = cluster.meta.as_ref().unwrap().0.addr.to_string();
    let meta = Some(relay(meta, partition.clone()).await);
    let a = Fs3::connect(ClientOptions { meta, ..cluster.options() }).await.unwrap();
    let b = cluster.connect().await;
    let session = a.lock(whole(1), exclusive(), false, pending()).await.unwrap();
    // The timeout runs from the last renewal, not from the lock request.
    tokio::time::sleep(fs3_meta::locks::SESSION_TIMEOUT + Duration::from_secs(1)).await;
    let refused = b.lock(whole(1), exclusive(), false, pending()).await;
    assert!(matches!(refused, Err(LockError::Conflict)) && session.is_valid());
    partition.cancel();
    let begun = Instant::now();
    b.lock(whole(1), exclusive(), true, pending()).await.unwrap();
    assert!(!session.is_valid(), "both hold the lock");
    assert!(begun.elapsed() < 3 * fs3_meta::locks::SESSION_TIMEOUT, "reassigned after {:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_releases_locks_immediately() {
    let cluster = Cluster::start().await;
    let (a, b) = (cluster.connect().await, cluster.connect().await);
    a.lock(whole(1), exclusive(), false, pending()).await.unwrap();
    a.shutdown().await.unwrap();
    b.lock(whole(1), exclusive(), false, pending()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_does_not_wait_for_a_stopped_metadata_server() {
    let mut cluster = Cluster::start().await;
    let client = cluster.connect().await;
    cluster.stop_meta().await;
    let begun = Instant::now();
    client.shutdown().await.unwrap();
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
}
