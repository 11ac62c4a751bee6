//! Nodes whose programs use the same files.
//!
//! The mount ([`fs3_fuse`]), the client ([`fs3_client::Fs3`]) and the meta server ([`fs3_meta::Meta`]) are the shipped
//! ones. Between the last two lies a network that delays, loses, repeats and cuts; above the mount is a model of what the
//! kernel keeps. What every program was told is held against one POSIX file system ([`crate::posix`]).
//!
//! The seed decides everything, if the program that runs worlds has the machine's clock and random numbers come from
//! [`now`] and the seed on threads that run one (`sim/tests/all/steady.rs`).

mod bugs;
mod cluster;
pub(crate) mod counts;
mod kernel;
mod library;
#[cfg(test)]
mod limits;
mod network;
mod program;
mod protocol;
mod recovery;
mod storage;
mod tell;
#[cfg(test)]
mod tests;
mod time;

use crate::posix::{Verdict, check, shared_lock};
pub use bugs::{BUGS, Bug, RECOVERY_BUGS};
use cluster::Cluster;
use firefly_types::Nanos;
use fs3_client::world::set_clock;
use futures::future::join_all;
use kernel::Kernel;
use library::Library;
use program::{Away, Habit, Program, Record, System};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;
pub use time::now;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How long programs work at most, in the world's time.
const WORK: Duration = Duration::from_secs(20);

/// Time after which nothing is on its way any more, and every client is there again.
const REST: Duration = Duration::from_secs(15);

/// What came of a world.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Somebody was told what no file system would have said: the explanation.
    pub violation: Option<String>,
    /// Too much happened at once to judge.
    pub is_undecided: bool,
    /// Calls of programs.
    pub calls: usize,
    /// Those that got no answer.
    pub unanswered: usize,
    /// How often interesting things have happened.
    pub reached: BTreeMap<&'static str, u64>,
    /// Differs where anything differs that a program was told.
    pub fingerprint: u64,
}

/// One node: a client, what is above it, and programs.
struct Node {
    number: u32,
    system: Arc<dyn System>,
    killed: CancellationToken,
}

/// `kind`: whether programs use the client as a library, or a mount of it, by way of a newer or an older kernel.
async fn start_node(cluster: &Arc<Cluster>, number: u32, kind: u32) -> Node {
    let fs = cluster.client(number).await;
    let system: Arc<dyn System> = match kind {
        0 => Arc::new(Library::new(fs, (cluster.network.clone(), number))),
        _ => Arc::new(Kernel::mount(fs, (cluster.network.clone(), number), kind == 1, cluster.options)),
    };
    Node { number, system, killed: CancellationToken::new() }
}

/// Which world to run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Options {
    /// Decides everything that happens.
    pub seed: u64,
    /// Something that is wrong.
    pub bug: Option<Bug>,
    /// Programs clone files, and files are erasure-coded.
    pub clones: bool,
    /// Runs the durability workload with lost chunks, restores and the operator's commands instead.
    pub recovery: bool,
    /// Prints what clients ask the meta server, and what happens to them.
    pub tells: bool,
}

/// Runs a world on this thread.
pub fn run(options: Options) -> Outcome {
    if options.recovery { run_in_time(recovery::run(options)) } else { run_in_time(world(options)) }
}

/// Runs something in a time of its own.
fn run_in_time<T>(what: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime of one thread").block_on(async {
        let _running = time::Running::begin();
        // Longer than anything that is counted back from the present.
        set_clock(|| Nanos::ZERO.after(time::elapsed() + Duration::from_secs(1000)));
        what.await
    })
}

async fn world(options: Options) -> Outcome {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
    let cluster = Cluster::new(rng.random(), options).await;
    let record = Record::default();
    let mut nodes = Vec::new();
    for number in 1..=rng.random_range(2..=3) {
        let kind = rng.random_range(0..3);
        nodes.push(start_node(&cluster, number, if options.clones && number == 1 { 0 } else { kind }).await);
    }
    let habit = [Habit::Log, Habit::Files, Habit::Files, Habit::All][rng.random_range(0..4)];
    let program = |node: &Node, number, seed| {
        let names = (node.number, 10 * node.number + number);
        Program::new(
            node.system.clone(),
            names,
            record.clone(),
            node.killed.clone(),
            (seed, habit, options.clones),
        )
    };
    program(&nodes[0], 8, 0).prepare().await;
    let until = time::elapsed() + WORK;
    let mut programs = Vec::new();
    for node in &nodes {
        for number in 1..=rng.random_range(1..=2) {
            programs.push(program(node, number, rng.random()).run(rng.random_range(20..60), until));
        }
    }
    let faults = trouble(&cluster, &nodes, &record, rng.random(), until);
    tokio::join!(join_all(programs), faults);
    cluster.network.calm();
    sleep(REST).await;
    for node in nodes.iter().filter(|node| !node.killed.is_cancelled()) {
        program(node, 9, 0).look().await;
    }
    let away = cluster.away();
    away.iter().for_each(|away| record.death(away.node, away.begin, away.end));
    let hidden: Vec<Away> = away.into_iter().chain(cluster.late()).collect();
    let history = record.take(kernel::PAGE, &hidden);
    if options.tells {
        let mut operations = history.operations.clone();
        operations.sort_by_key(|operation| operation.end);
        operations.iter().for_each(|operation| println!("{operation}"));
    }
    let mut hasher = DefaultHasher::new();
    format!("{history:?}").hash(&mut hasher);
    let shared =
        shared_lock(&record.holds()).map(|both| format!("two programs held the same lock: {both:?}"));
    let (violation, is_undecided) = match check(&history) {
        _ if shared.is_some() => (shared, false),
        Verdict::Fits => (None, false),
        Verdict::Broken(misfit) => (Some(misfit.to_string()), false),
        Verdict::Undecided(_) => (None, true),
    };
    let unanswered = history.operations.iter().filter(|o| o.answer == crate::posix::Answer::Unknown).count();
    Outcome {
        violation,
        is_undecided,
        calls: history.operations.len(),
        unanswered,
        reached: cluster.counts.all(),
        fingerprint: hasher.finish(),
    }
}

/// What happens to nodes and servers meanwhile.
async fn trouble(cluster: &Arc<Cluster>, nodes: &[Node], record: &Record, seed: u64, until: Duration) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let millis = |rng: &mut ChaCha8Rng, from: u64, to: u64| Duration::from_millis(rng.random_range(from..to));
    while time::elapsed() < until {
        sleep(millis(&mut rng, 100, 6000)).await;
        let alive: Vec<&Node> = nodes.iter().filter(|node| !node.killed.is_cancelled()).collect();
        let node = alive[rng.random_range(0..alive.len())];
        match rng.random_range(0..7) {
            0 => {
                cluster.happens("metadata servers killed", None);
                cluster.kill_meta();
                sleep(millis(&mut rng, 1, 2000)).await;
                cluster.start_meta().await;
            }
            1 => {
                cluster.happens("short partitions", Some(node.number));
                cluster.network.cut(node.number);
                sleep(millis(&mut rng, 10, 1200)).await;
                cluster.network.join(node.number);
            }
            2 => {
                cluster.happens("long partitions", Some(node.number));
                cluster.network.cut(node.number);
                sleep(millis(&mut rng, 3000, 12_000)).await;
                cluster.network.join(node.number);
            }
            3 if alive.len() > 1 => {
                cluster.happens("nodes killed", Some(node.number));
                node.killed.cancel();
                cluster.network.cut(node.number);
                let now = time::moment();
                record.death(node.number, now, now);
            }
            4 => {
                cluster.happens("nodes paused", Some(node.number));
                cluster.network.stop(node.number);
                sleep(millis(&mut rng, 10, 12_000)).await;
                cluster.network.go_on(node.number);
            }
            _ => {}
        }
    }
}
