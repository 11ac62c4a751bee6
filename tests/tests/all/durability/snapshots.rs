//! Snapshots on real servers that are killed: each is one instant of a relay between three clients, for ever.
//!
//! In each lap, a client overwrites a counter, another appends to a log, and a mount creates a marker in a new directory. Nothing
//! is synced, so only the barrier keeps the three in step.

use super::site::{SERVERS, Site, role};
use super::variable;
use firefly_proto::meta::{CreateSnapshotRequest, Snapshot};
use fs3_client::{Credentials, Durability, Fs3, FsError, OpenMode};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

static WHO: Credentials = Credentials::ROOT;

/// The counter is beyond the limit of inline files, so that it is overwritten in place.
const COUNTER_OFFSET: usize = 32 << 10;
const MAX_KEPT_SNAPSHOTS: usize = 8;

/// Runs laps until `stop`. `laps` counts the complete ones.
fn relay(site: &Site, laps: &AtomicU64, stop: &CancellationToken) -> Result<(), FsError> {
    site.runtime.block_on(async {
        let (clients, mode) =
            ([site.connect().await, site.connect().await], OpenMode { write: true, ..OpenMode::default() });
        let counter = clients[0].open_at(&WHO, b"/relay/counter", mode).await?;
        let log = clients[1].open_at(&WHO, b"/relay/log", mode).await?;
        for lap in (1u64..).take_while(|_| !stop.is_cancelled()) {
            counter.write_at(COUNTER_OFFSET as u64, &lap.to_be_bytes(), Durability::Buffered).await?;
            log.append(&lap.to_be_bytes(), Durability::Buffered).await?;
            let directory = |lap: u64| site.mount.join(format!("relay/markers/{lap}"));
            std::fs::create_dir(directory(lap)).expect("a new directory");
            std::fs::write(directory(lap).join("marker"), lap.to_be_bytes()).expect("a new file");
            if lap > 4 {
                std::fs::remove_dir_all(directory(lap - 4)).expect("an old directory");
            }
            laps.store(lap, SeqCst);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        counter.close().await.and(log.close().await)
    })
}

/// The newest lap in the counter, the log and the markers of a snapshot.
async fn laps_in(fs: &Fs3, snapshot: &Snapshot) -> Result<[u64; 3], FsError> {
    let find = async |name: &[u8]| fs.lookup(&WHO, snapshot.root, name).await.map(|inode| inode.inode_id);
    let read = async |name: &[u8]| {
        let (_, file) =
            fs.open(&WHO, find(name).await?, OpenMode { read: true, ..OpenMode::default() }).await?;
        file.read_at(0, file.length() as usize, true).await
    };
    let counter =
        u64::from_be_bytes(read(b"counter").await?[COUNTER_OFFSET..].try_into().expect("one number"));
    let log = read(b"log").await?;
    let logged = log.len() as u64 / 8;
    assert!(
        log.iter().copied().eq((1..=logged).flat_map(u64::to_be_bytes)),
        "the log of {} is wrong",
        snapshot.name
    );
    let markers = fs.list_inode(&WHO, find(b"markers").await?).await?;
    let marked =
        markers.iter().map(|entry| String::from_utf8_lossy(&entry.name).parse().expect("a lap")).max();
    Ok([counter, logged, marked.unwrap_or(0)])
}

/// Takes, checks and deletes snapshots until `stop`. Returns their number.
async fn take_snapshots(site: &Site, laps: &AtomicU64, stop: &CancellationToken) -> Result<usize, FsError> {
    let (fs, mut kept, mut count) = (site.connect().await, Vec::new(), 0);
    let inode_id = fs.resolve(&WHO, b"/relay", false).await?.inode_id;
    while !stop.is_cancelled() {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let (request, before) = (
            CreateSnapshotRequest { inode_id, name: count.to_string(), ..Default::default() },
            laps.load(SeqCst),
        );
        let snapshot = fs.create_snapshot(&WHO, &request).await?;
        let after = laps.load(SeqCst);
        let found @ [counter, logged, marked] = laps_in(&fs, &snapshot).await?;
        assert!(
            [before, marked, logged, counter, marked + 1].is_sorted() && counter <= after + 1,
            "snapshot {count} was taken between the laps {before} and {after}, and has {found:?}"
        );
        kept.push((snapshot, found));
        count += 1;
        for (snapshot, found) in &kept {
            assert_eq!(laps_in(&fs, snapshot).await?, *found, "snapshot {} has changed", snapshot.name);
        }
        if kept.len() > MAX_KEPT_SNAPSHOTS {
            fs.delete_snapshot(&WHO, kept.remove(count % MAX_KEPT_SNAPSHOTS).0.id, false).await?;
        }
    }
    Ok(count)
}

/// Kills the mount after a failure. Otherwise the relay could wait for ever for a server that nobody restarts.
struct KillMountOnPanic<'a>(&'a Site);

impl Drop for KillMountOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.cluster.signal_mount(libc::SIGKILL);
        }
    }
}

#[test]
#[ignore = "takes a minute or more; make faults runs it"]
fn snapshots_are_one_instant_while_servers_are_killed() {
    let seed = variable("FIREFLY_FAULTS_SEED").unwrap_or(1);
    let limit = Duration::from_secs(variable("FIREFLY_FAULTS_SECONDS").unwrap_or(60));
    let (site, mut rng) = (Site::start(), ChaCha8Rng::seed_from_u64(seed));
    std::fs::create_dir_all(site.mount.join("relay/markers")).expect("the directories");
    std::fs::write(site.mount.join("relay/counter"), vec![0; COUNTER_OFFSET + 8]).expect("the counter");
    std::fs::write(site.mount.join("relay/log"), []).expect("the log");
    let (laps, stop, started) = (AtomicU64::new(0), CancellationToken::new(), Instant::now());
    let snapshots = std::thread::scope(|scope| {
        // Also if this thread panics.
        let (running, _mount) = (stop.clone().drop_guard(), KillMountOnPanic(&site));
        let writers = scope.spawn(|| relay(&site, &laps, &stop));
        let user = scope.spawn(|| site.runtime.block_on(take_snapshots(&site, &laps, &stop)));
        while started.elapsed() < limit && !writers.is_finished() && !user.is_finished() {
            std::thread::sleep(Duration::from_millis(rng.random_range(2000..6000)));
            let victim =
                if rng.random_bool(0.7) { "meta".into() } else { role(*SERVERS.choose(&mut rng).unwrap()) };
            println!("{:6.1} s: killing {victim}", started.elapsed().as_secs_f64());
            site.kill(&victim);
            site.start_all();
            firefly_tests::eventually("every chain serves", || site.is_healthy());
        }
        drop(running);
        firefly_tests::eventually("the workload ends", || writers.is_finished() && user.is_finished());
        writers.join().expect("the relay ends").expect("every write succeeds");
        user.join().expect("every snapshot is right").expect("every request succeeds")
    });
    println!("seed {seed}: {snapshots} snapshots of {} laps", laps.load(SeqCst));
    assert!(snapshots > 0 && laps.load(SeqCst) > 0, "the workload hardly ran");
}
