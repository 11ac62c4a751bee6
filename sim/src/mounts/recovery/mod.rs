//! The durability workload ([`crate::durability`]) on the production client and metadata server, while an operator runs `gc` and
//! `fsck`, the metadata server is killed or restored from a lagging backup, and storage loses chunks for good.

mod operator;
mod store;

use super::cluster::{CHUNK_BYTES, Cluster, scheme};
use super::snapshots::Snapshots;
use super::time::elapsed;
use super::{Options, Outcome};
use crate::durability::{CODED, Checkpoint, Rule, Settings, Violation, Workload};
use fs3_client::{Credentials, Fs3};
use operator::Operator;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::cell::{Cell, RefCell};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;
use store::BackedUpStore;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Programs work for this long in simulated time: several times the delay of the garbage worker.
const WORKLOAD_DURATION: Duration = Duration::from_secs(50);
/// Longest pause of a program between two operations.
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// Between two backups, as in the store.
const BACKUP_INTERVAL: Duration = Duration::from_millis(500);

struct Run {
    cluster: Arc<Cluster>,
    store: Arc<BackedUpStore>,
    workload: Workload,
    /// The workload's expectations at the moment of the store's backup.
    checkpoint: RefCell<Checkpoint>,
    /// The backup's location is unreachable.
    is_lagging: Cell<bool>,
}

fn millis(rng: &mut ChaCha8Rng, range: std::ops::Range<u64>) -> Duration {
    Duration::from_millis(rng.random_range(range))
}

/// Half of the runs destroy chunks. The seed's lowest two bits choose the size of inline files.
fn has_losses(seed: u64) -> bool {
    seed / 4 % 2 == 1
}

/// Three quarters of the runs have restores. With neither losses nor restores, every error is a violation.
fn has_restores(seed: u64) -> bool {
    seed / 8 % 4 != 3
}

fn is_over() -> bool {
    elapsed() >= WORKLOAD_DURATION
}

impl Run {
    fn back_up(&self) {
        if !self.is_lagging.get() {
            self.store.back_up();
            self.checkpoint.replace(self.workload.checkpoint());
        }
    }

    async fn keep_backing_up(&self) -> ! {
        loop {
            sleep(BACKUP_INTERVAL).await;
            self.back_up();
        }
    }

    async fn inject_faults(&self, mut rng: ChaCha8Rng) -> Result<(), Violation> {
        while !is_over() {
            sleep(millis(&mut rng, 500..10_000)).await;
            match rng.random_range(0..if has_restores(self.cluster.options.seed) { 6 } else { 2 }) {
                0 | 1 => {
                    self.workload.record("metadata servers killed");
                    self.cluster.kill_meta();
                    sleep(millis(&mut rng, 1..2000)).await;
                    self.cluster.start_meta().await;
                }
                2 => self.restore(&mut rng).await,
                3 | 4 => {
                    self.workload.record("backups that lag");
                    self.is_lagging.set(true);
                    sleep(millis(&mut rng, 1000..25_000)).await;
                    if rng.random_bool(0.8) {
                        self.restore(&mut rng).await;
                    }
                    // The location is still unreachable, so the same backup is restored twice.
                    if rng.random_bool(0.15) {
                        sleep(millis(&mut rng, 1000..8000)).await;
                        self.restore(&mut rng).await;
                    }
                    self.is_lagging.set(false);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The metadata server loses its disk. Clients keep running, but no operation of theirs spans the restore.
    async fn restore(&self, rng: &mut ChaCha8Rng) {
        let was_lagging = self.is_lagging.get();
        let lose = || {
            self.is_lagging.set(true);
            self.workload.set_outage(true);
            self.cluster.kill_meta();
        };
        // Operations in flight then fail, and leave behind what they have done so far.
        if rng.random_bool(0.3) {
            lose();
        }
        let _paused = self.workload.pause().await;
        lose();
        sleep(millis(rng, 2000..6000)).await;
        self.store.restore().await;
        self.workload.restore(&self.checkpoint.borrow());
        self.workload.record(if was_lagging {
            "restores from a lagging backup"
        } else {
            "restores from a current backup"
        });
        self.cluster.start_meta().await;
        self.workload.set_outage(false);
        self.is_lagging.set(was_lagging);
    }

    async fn work(&self, clients: &[Arc<Fs3>], mut rng: ChaCha8Rng) -> Result<(), Violation> {
        let operator = Operator { cluster: &self.cluster, workload: &self.workload };
        let console = self.cluster.client(3).await;
        let storage = self.cluster.chunk_client().await;
        let mut fork = || ChaCha8Rng::seed_from_u64(rng.random());
        let snapshots = match self.cluster.options.snapshots {
            true => Some(Snapshots::new(&self.cluster).await),
            false => None,
        };
        let take_snapshots = async {
            if let Some(snapshots) = &snapshots {
                let users = Vec::from_iter(clients.iter().map(|fs| (fs.clone(), CancellationToken::new())));
                snapshots.run(&users, WORKLOAD_DURATION).await;
            }
            Ok(())
        };
        tokio::try_join!(
            biased;
            self.workload.run(clients, &storage, MAX_PAUSE, is_over),
            self.inject_faults(fork()),
            operator.work(&console, fork(), is_over),
            take_snapshots,
        )?;
        self.cluster.network.calm();
        if has_restores(self.cluster.options.seed) {
            // A file that was open at the backup's moment is open again after a restore, until its client ends.
            for client in clients {
                // The final flush fails for a file that the restore has undone. The client ends all the same.
                let _ = client.shutdown().await;
            }
        }
        if let Some(snapshots) = snapshots {
            snapshots.finish().await.map_err(|detail| Violation::new(Rule::ImmutableSnapshots, detail))?;
        }
        operator.audit(&*self.cluster.client(4).await).await
    }
}

pub(super) async fn run(options: Options) -> Outcome {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
    let store = Arc::new(BackedUpStore::new(options.bug));
    let cluster = Cluster::with_store(rng.random(), options, store.clone()).await;
    let clients = [cluster.client(1).await, cluster.client(2).await];
    let settings = Settings {
        seed: rng.random(),
        chunk_bytes: CHUNK_BYTES as usize,
        loss_rate: if has_losses(options.seed) && !options.snapshots { 0.05 } else { 0.0 },
        loses_coded_chunks: true,
    };
    let workload = Workload::prepare(&clients[0], settings).await.expect("the cluster is healthy");
    enable_coding(&clients[0]).await;
    store.back_up();
    let checkpoint = RefCell::new(workload.checkpoint());
    let run = Run { cluster, store, workload, checkpoint, is_lagging: Cell::new(false) };
    let verdict = tokio::select! {
        biased;
        verdict = run.work(&clients, rng) => verdict,
        never = run.keep_backing_up() => never,
    };
    // The server's tasks refer to the cluster, which would keep both in memory.
    run.cluster.kill_meta();
    let mut reached = run.workload.counts();
    let calls = reached.values().sum::<u64>() as usize;
    reached.extend(run.cluster.counts.all());
    let mut hasher = DefaultHasher::new();
    (&reached, elapsed()).hash(&mut hasher);
    let violation = verdict.err().map(|violation| violation.to_string());
    Outcome { violation, calls, reached, fingerprint: hasher.finish(), ..Outcome::default() }
}

async fn enable_coding(fs: &Fs3) {
    let directory =
        fs.resolve(&Credentials::ROOT, CODED.as_bytes(), false).await.expect("the cluster is healthy");
    let scheme = scheme().to_string();
    let set = fs.setxattr(&Credentials::ROOT, directory.inode_id, b"fs3.coding", scheme.as_bytes(), 0).await;
    set.expect("the cluster has chains for the scheme");
}
