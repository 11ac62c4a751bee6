//! The mount simulator: programs on several nodes that use the same files.
//!
//! The mount ([`fs3_fuse`]), the client ([`fs3_client::Fs3`]) and the metadata server ([`fs3_meta::Meta`])
//! are production code. The network between client and server delays, drops, duplicates and partitions. A
//! model of the kernel's caches sits above the mount. [`crate::posix`] checks every result against one POSIX
//! file system.
//!
//! A run is deterministic if the test binary takes the clock from [`now`] and random numbers from the seed
//! (`sim/tests/all/deterministic.rs`).

#[cfg(test)]
mod batching;
mod bugs;
#[cfg(test)]
mod caching;
mod cluster;
pub(crate) mod counts;
mod kernel;
#[cfg(test)]
mod keys;
mod library;
#[cfg(test)]
mod limits;
mod network;
#[cfg(test)]
mod outages;
#[cfg(test)]
mod page_cache;
mod pauses;
mod program;
mod protocol;
mod recovery;
#[cfg(test)]
mod shared_writers;
mod snapshots;
mod storage;
#[cfg(test)]
mod tests;
mod time;
mod trace;
mod uncommitted;

use crate::posix::{Verdict, check, overlapping_holds};
pub use bugs::{BUGS, Bug, PAUSE_BUGS, RECOVERY_BUGS, SNAPSHOT_BUGS};
use cluster::Cluster;
use firefly_types::Nanos;
use fs3_client::Fs3;
use fs3_client::transport::set_clock;
use futures::future::join_all;
use kernel::Kernel;
use library::Library;
use program::{Absence, Mix, Program, Record, System};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use snapshots::Snapshots;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;
pub use time::now;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use uncommitted::Uncommitted;

/// The maximum duration of the workload, in simulated time.
const WORKLOAD_DURATION: Duration = Duration::from_secs(20);

/// After this time no message is in flight, and every client has reconnected.
const SETTLE_TIME: Duration = Duration::from_secs(15);

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The explanation of a result that no POSIX file system would give.
    pub violation: Option<String>,
    /// There was too much concurrency for the checker to decide.
    pub is_undecided: bool,
    /// The number of calls.
    pub calls: usize,
    /// The number of calls with an unknown result.
    pub unanswered: usize,
    /// Counters of notable events.
    pub reached: BTreeMap<&'static str, u64>,
    /// A hash of the history, for determinism checks.
    pub fingerprint: u64,
}

/// One node: a client, with a kernel model or the library above it.
struct Node {
    number: u32,
    fs: Arc<Fs3>,
    system: Arc<dyn System>,
    killed: CancellationToken,
}

/// `kind` is 0 for the library, 1 for a mount under a new kernel, 2 for a mount under an old one, and 3 for a mount
/// with a relaxed close.
async fn start_node(cluster: &Arc<Cluster>, number: u32, kind: u32) -> Node {
    let (fs, link) = (cluster.client(number).await, (cluster.network.clone(), number));
    let system: Arc<dyn System> = match kind {
        0 => Arc::new(Library::new(fs.clone(), link, cluster.options.seed % 8 == 3)),
        _ => Arc::new(Kernel::mount(fs.clone(), link, (kind != 2, kind == 3), cluster.options)),
    };
    Node { number, fs, system, killed: CancellationToken::new() }
}

/// The parameters of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Options {
    /// Decides everything that happens.
    pub seed: u64,
    /// The bug to inject.
    pub bug: Option<Bug>,
    /// Programs clone files, and files are erasure-coded.
    pub clones: bool,
    /// Snapshots are taken, read, cloned and deleted beside the programs or the durability workload.
    pub snapshots: bool,
    /// Runs the durability workload with lost chunks, restores and the operator's commands instead.
    pub recovery: bool,
    /// Runs the [pause workload](crate::pauses) instead.
    pub pauses: bool,
    /// Prints metadata requests and faults.
    pub verbose: bool,
}

/// Runs a simulation on this thread.
pub fn run(options: Options) -> Outcome {
    if options.recovery {
        run_in_simulated_time(recovery::run(options))
    } else if options.pauses {
        run_in_simulated_time(pauses::run(options))
    } else {
        run_in_simulated_time(simulate(options))
    }
}

/// Runs a future in simulated time.
pub(crate) fn run_in_simulated_time<T>(what: impl Future<Output = T>) -> T {
    run_on(tokio::runtime::Builder::new_current_thread(), what)
}

/// As [`run_in_simulated_time`], on a runtime of one thread with further settings.
pub(crate) fn run_on<T>(mut runtime: tokio::runtime::Builder, what: impl Future<Output = T>) -> T {
    let runtime = runtime.enable_time().start_paused(true).build();
    runtime.expect("a runtime of one thread").block_on(async {
        let _running = time::Running::begin();
        // The offset exceeds every duration that is subtracted from the current time.
        set_clock(|| Nanos::ZERO.after(time::elapsed() + Duration::from_secs(1000)));
        what.await
    })
}

async fn simulate(options: Options) -> Outcome {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
    let cluster = Cluster::new(rng.random(), options).await;
    let record = Record::default();
    let mut nodes = Vec::new();
    for number in 1..=rng.random_range(2..=3) {
        let kind = rng.random_range(0..4);
        nodes.push(start_node(&cluster, number, if options.clones && number == 1 { 0 } else { kind }).await);
    }
    let mix = [Mix::Log, Mix::Files, Mix::Files, Mix::All, Mix::Names, Mix::Names][rng.random_range(0..6)];
    if mix == Mix::Names {
        nodes[0].fs.defer_changes();
    }
    if rng.random_bool(0.2) {
        // A few entries, so that the cache evicts all the time.
        nodes[0].fs.set_metadata_cache_bytes(8 << 10);
    }
    let program = |node: &Node, number, seed| {
        let names = (node.number, 10 * node.number + number);
        let mix = if mix == Mix::Names && node.number > 1 { Mix::Watch } else { mix };
        Program::new(
            node.system.clone(),
            names,
            record.clone(),
            node.killed.clone(),
            (seed, mix, options.clones),
        )
    };
    program(&nodes[0], 8, 0).prepare().await;
    let snapshots = match options.snapshots {
        true => Some(Snapshots::with_history(&cluster, record.clone()).await),
        false => None,
    };
    let uncommitted = Uncommitted::watch(nodes.iter().map(|node| (node.number, node.fs.clone())).collect());
    let until = time::elapsed() + WORKLOAD_DURATION;
    let mut programs = Vec::new();
    for node in &nodes {
        for number in 1..=rng.random_range(1..=2) {
            programs.push(program(node, number, rng.random()).run(rng.random_range(20..60), until));
        }
    }
    let faults = inject_faults(&cluster, &nodes, &record, rng.random(), until);
    let pause = async {
        if mix == Mix::Names {
            pause_with_deferred_changes(&cluster, &nodes[0], until).await;
        }
    };
    let users: Vec<_> = nodes.iter().map(|node| (node.fs.clone(), node.killed.clone())).collect();
    let work = async {
        tokio::join!(join_all(programs), faults, pause);
    };
    match &snapshots {
        Some(snapshots) => {
            let take_snapshots = async {
                // The first snapshot recalls the delegations, which clients then avoid for a while.
                while mix == Mix::Names && nodes[0].fs.uncommitted_changes() == 0 && time::elapsed() < until {
                    sleep(Duration::from_millis(2)).await;
                }
                snapshots.run(&users, until).await;
            };
            tokio::join!(work, take_snapshots);
        }
        None => work.await,
    }
    cluster.network.calm();
    sleep(SETTLE_TIME).await;
    for node in nodes.iter().filter(|node| !node.killed.is_cancelled()) {
        program(node, 9, 0).read_all().await;
    }
    let snapshot_violation = match snapshots {
        Some(snapshots) => snapshots.finish().await.err(),
        None => None,
    };
    let away = cluster.absences();
    away.iter().for_each(|away| record.death(away.node, away.begin, away.end));
    let hidden: Vec<Absence> = away.into_iter().chain(cluster.late()).collect();
    let mut history = record.take(kernel::PAGE, &hidden);
    for loss in uncommitted.losses(|number| nodes[number as usize - 1].killed.is_cancelled()) {
        cluster.counts.add("lost deferred changes");
        if !uncommitted::make_optional(&mut history, &loss) {
            cluster.counts.add("histories that end at a large loss");
            uncommitted::truncate(&mut history, loss.begin);
        }
    }
    if options.verbose {
        let mut operations = history.operations.clone();
        operations.sort_by_key(|operation| operation.end);
        operations.iter().for_each(|operation| println!("{operation}"));
    }
    let mut hasher = DefaultHasher::new();
    format!("{history:?}").hash(&mut hasher);
    let shared =
        overlapping_holds(&record.holds()).map(|both| format!("two programs held the same lock: {both:?}"));
    let (violation, is_undecided) = match check(&history) {
        _ if snapshot_violation.is_some() => (snapshot_violation, false),
        _ if shared.is_some() => (shared, false),
        Verdict::Fits => (None, false),
        Verdict::Broken(mismatch) => (Some(mismatch.to_string()), false),
        Verdict::Undecided(_) => (None, true),
    };
    let unanswered = history.operations.iter().filter(|o| o.reply == crate::posix::Reply::Unknown).count();
    Outcome {
        violation,
        is_undecided,
        calls: history.operations.len(),
        unanswered,
        reached: cluster.counts.all(),
        fingerprint: hasher.finish(),
    }
}

/// In every second run, pauses the node beyond the liveness timeout at a moment when it has uncommitted changes. Random
/// faults rarely meet one.
async fn pause_with_deferred_changes(cluster: &Cluster, node: &Node, until: Duration) {
    let mut rng = ChaCha8Rng::seed_from_u64(!cluster.options.seed);
    let mut moments = if rng.random() { rng.random_range(1..8) } else { return };
    while time::elapsed() < until {
        sleep(Duration::from_millis(5)).await;
        moments -= u32::from(node.fs.uncommitted_changes() > 0);
        if moments == 0 {
            cluster.record_event("nodes paused with deferred changes", Some(node.number));
            cluster.network.stop(node.number);
            sleep(Duration::from_millis(rng.random_range(5000..9000))).await;
            return cluster.network.resume(node.number);
        }
    }
}

/// Injects random faults into nodes and servers.
async fn inject_faults(cluster: &Arc<Cluster>, nodes: &[Node], record: &Record, seed: u64, until: Duration) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let millis = |rng: &mut ChaCha8Rng, from: u64, to: u64| Duration::from_millis(rng.random_range(from..to));
    while time::elapsed() < until {
        sleep(millis(&mut rng, 100, 6000)).await;
        let alive: Vec<&Node> = nodes.iter().filter(|node| !node.killed.is_cancelled()).collect();
        let node = alive[rng.random_range(0..alive.len())];
        match rng.random_range(0..7) {
            0 => {
                cluster.record_event("metadata servers killed", None);
                cluster.kill_meta();
                sleep(millis(&mut rng, 1, 2000)).await;
                cluster.start_meta().await;
            }
            1 => {
                cluster.record_event("short partitions", Some(node.number));
                cluster.network.cut(node.number);
                sleep(millis(&mut rng, 10, 1200)).await;
                cluster.network.join(node.number);
            }
            2 => {
                cluster.record_event("long partitions", Some(node.number));
                cluster.network.cut(node.number);
                sleep(millis(&mut rng, 3000, 12_000)).await;
                cluster.network.join(node.number);
            }
            3 if alive.len() > 1 => {
                cluster.record_event("nodes killed", Some(node.number));
                node.killed.cancel();
                cluster.network.cut(node.number);
                let now = time::moment();
                record.death(node.number, now, now);
            }
            4 => {
                cluster.record_event("nodes paused", Some(node.number));
                cluster.network.stop(node.number);
                sleep(millis(&mut rng, 10, 12_000)).await;
                cluster.network.resume(node.number);
            }
            _ => {}
        }
    }
}
