//! Real processes under a load that checks itself, while servers are killed, stopped for longer than
//! their lease, cut off from everybody; their files damaged, their disks full, failing or read-only;
//! and the manager and the meta server killed. A checker that knows nothing of the system judges the
//! history.
//!
//! To most servers the end of their process is a power cut: what they had not flushed is gone, some of
//! it torn (`FIREFLY_LOSSY_DISK`). One writes to its disk as servers do, with io_uring.
//!
//! `make faults SECONDS=600` runs it for longer; a failure prints the command that repeats its seed.
//! What the machine does in between is not repeated: the seed decides the faults and the load.

use firefly_tests::history::History;
use firefly_tests::load::Plan;
use firefly_tests::rig::{LOSSY, Rig, SERVERS, lossy};
use firefly_tests::{WAIT_TIMEOUT, advances, eventually, eventually_within, ff, ran};
use firefly_types::ByteSize;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Room of a target: little, so that a run can fill it.
const CAPACITY: ByteSize = ByteSize(16 << 20);
/// A server whose disks have less.
const SMALL: (u32, ByteSize) = (3, ByteSize(10 << 20));
/// Fills those, and not the others: chains hold as much of it each.
const FILLS_SMALL: u64 = 6 * (10 << 20);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Fault {
    KillServer,
    StopServer,
    CutServer,
    /// Two do not reach each other, while everybody else reaches both.
    PartServers,
    /// The same partition, for faulty servers that do not wait for their successor and so never notice it.
    UnnoticedPartition,
    /// All servers at once.
    PowerCut,
    KillManager,
    KillMeta,
    DamageBlocks,
    FillDisks,
    /// Those of one server only.
    FillSmallDisks,
    /// Writes fail with EIO.
    FailDisk,
    /// Writes fail with EROFS.
    ReadOnlyDisk,
}

const FAULTS: [Fault; 12] = [
    Fault::KillServer,
    Fault::StopServer,
    Fault::CutServer,
    Fault::PartServers,
    Fault::PowerCut,
    Fault::FillDisks,
    Fault::FillSmallDisks,
    Fault::DamageBlocks,
    Fault::FailDisk,
    Fault::ReadOnlyDisk,
    Fault::KillManager,
    Fault::KillMeta,
];

/// A cluster, and what is done to it.
struct Nemesis {
    rig: Rig,
    rng: ChaCha8Rng,
    /// How long a fault lasts, milliseconds.
    lasts: std::ops::Range<u64>,
}

impl Nemesis {
    /// A cluster whose servers are run with this before them.
    fn planted(seed: u64, environment: &str) -> Option<Self> {
        Self::start_with(seed, 1, |_| environment.to_owned())
    }

    fn start(seed: u64) -> Option<Self> {
        Self::start_with(seed, 1, lossy)
    }

    /// Writes need so many copies.
    fn start_with(seed: u64, copies: u32, environment: impl Fn(u32) -> String) -> Option<Self> {
        let rig = Rig::laid_out(&[], environment)?;
        rig.configure("manager", |config| {
            config.manager.as_mut().unwrap().settings.min_write_replicas = Some(copies);
        });
        for server in SERVERS {
            rig.configure(&format!("storage-{server}"), |config| {
                let capacity = if server == SMALL.0 { SMALL.1 } else { CAPACITY };
                config.storage.as_mut().unwrap().capacity = Some(capacity);
            });
        }
        rig.start();
        // From within the lease to well past it.
        Some(Self { rig, rng: ChaCha8Rng::seed_from_u64(seed), lasts: 300..6000 })
    }

    fn a_while(&mut self) -> Duration {
        Duration::from_millis(self.rng.random_range(self.lasts.clone()))
    }

    /// Breaks something, lets the load go on with it, and mends it.
    fn inflict(&mut self, fault: Fault, plan: &Plan) {
        let server = SERVERS[self.rng.random_range(0..SERVERS.len())];
        let other = SERVERS.into_iter().find(|other| *other != server).expect("there are three");
        let duration = self.a_while();
        match fault {
            Fault::KillServer => {
                assert!(self.rig.local.kill_role(&format!("storage-{server}")).unwrap());
                self.wait(duration / 4);
                self.rig.start_server(server);
            }
            Fault::StopServer => {
                self.rig.signal(server, libc::SIGSTOP);
                self.wait(duration);
                self.rig.signal(server, libc::SIGCONT);
            }
            Fault::CutServer => {
                self.rig.lab.cut(server);
                self.wait(duration);
                self.rig.lab.join(server);
            }
            Fault::PartServers => {
                self.rig.lab.part([server, other]);
                let failed_before = plan.unwritten.load(Ordering::Relaxed);
                eventually("a replica leaves a chain of the partitioned servers", || {
                    self.targets().iter().any(|t| t["reason"].as_str().unwrap().contains("its neighbour"))
                });
                // Enough for every writer to come to a chunk that both have.
                advances("writes continue while two servers are partitioned", &plan.written, 300);
                assert_eq!(plan.unwritten.load(Ordering::Relaxed), failed_before, "a write failed");
                self.rig.lab.reunite([server, other]);
            }
            Fault::UnnoticedPartition => {
                self.rig.lab.part([server, other]);
                self.wait(duration);
                self.rig.lab.reunite([server, other]);
            }
            Fault::PowerCut => {
                for server in SERVERS {
                    assert!(self.rig.local.kill_role(&format!("storage-{server}")).unwrap());
                }
                self.wait(duration / 4);
                SERVERS.into_iter().for_each(|server| drop(self.rig.start_server(server)));
            }
            Fault::FillDisks => {
                let (filled, refused) = self.rig.runtime.block_on(plan.fill_disks(u64::MAX));
                assert!(refused > 0, "{} were written without an error", ByteSize(filled));
                let before = plan.failed.load(Ordering::Relaxed);
                // The load overwrites: that takes room too, until what was replaced is free.
                self.wait(duration / 4);
                let refused = plan.failed.load(Ordering::Relaxed) - before;
                println!(
                    "disks full after {} more; {refused} operations of the workload were rejected",
                    ByteSize(filled)
                );
                // What it lacks when it returns has to find room beside what it has.
                assert!(self.rig.local.kill_role(&format!("storage-{server}")).unwrap());
                self.wait(duration / 4);
                self.rig.start_server(server);
                self.wait(duration / 4);
                self.rig.runtime.block_on(plan.give_room());
                eventually("the disk space is reclaimed", || {
                    self.targets().iter().all(|t| t["used_bytes"].as_u64().unwrap() < CAPACITY.0 / 2)
                });
            }
            Fault::FillSmallDisks => {
                let (filled, refused) = self.rig.runtime.block_on(plan.fill_disks(FILLS_SMALL));
                assert_eq!(
                    refused,
                    0,
                    "writes were rejected after {}: full replicas must leave their chains",
                    ByteSize(filled)
                );
                eventually("the operator sees which disks are full", || {
                    self.targets().iter().any(|t| {
                        // One that has looked for room again in vain says so in other words.
                        let reason = t["reason"].as_str().unwrap();
                        let is_said = reason.contains("is full") || reason.contains("filled up");
                        t["node"] == SMALL.0 && t["state"] == "offline" && is_said
                    })
                });
                self.wait(duration / 4);
                self.rig.runtime.block_on(plan.give_room());
            }
            Fault::FailDisk => self.break_disk("failing", "Input/output error", plan),
            Fault::ReadOnlyDisk => self.break_disk("read-only", "Read-only file system", plan),
            Fault::KillManager => {
                assert!(self.rig.local.kill_role("manager").unwrap());
                self.wait(duration / 4);
                self.rig.start_role("manager");
            }
            Fault::KillMeta => {
                assert!(self.rig.local.kill_role("meta").unwrap());
                self.rig.start_role("meta");
            }
            Fault::DamageBlocks => {
                let damaged = self.damage(server);
                let state = self.rig.local.state().to_str().unwrap().to_owned();
                let mut command = std::process::Command::new(ff());
                command
                    .args(["--state", &state, "--json", "fs", "scrub", "start", "--rate", "1GiB", "--wait"]);
                let shown = ran(command).ok();
                assert!(damaged > 0, "n{server} holds no data that could be damaged");
                let repaired = shown.lines().find(|l| l.contains("blocks_repaired")).unwrap_or_default();
                println!(
                    "n{server}: corrupted {damaged} blocks, including unused ones; scrub result:{repaired}"
                );
                // Its tables were in memory. Now it sees what became of them on disk.
                assert!(self.rig.local.kill_role(&format!("storage-{server}")).unwrap());
                self.rig.start_server(server);
            }
        }
    }

    /// What an operator sees of the targets.
    fn targets(&self) -> Vec<serde_json::Value> {
        let mut command = std::process::Command::new(ff());
        command.arg("--state").arg(self.rig.local.state()).args(["--json", "fs", "target", "ls"]);
        serde_json::from_str(&ran(command).ok()).unwrap()
    }

    /// A disk that takes no more writes: its targets go out as they notice, the operator reads why,
    /// and the others go on. Then somebody mends it and starts the server anew.
    fn break_disk(&mut self, how: &str, shown: &str, plan: &Plan) {
        let server = LOSSY[self.rng.random_range(0..LOSSY.len())];
        let fault = self.rig.local.state().join(format!("storage-{server}/disk-fault"));
        std::fs::write(&fault, how).unwrap();
        eventually("the operator sees what is wrong with the disk", || {
            self.targets().iter().any(|t| {
                t["node"] == server
                    && t["state"] == "offline"
                    && t["reason"].as_str().unwrap().contains(shown)
            })
        });
        advances("the workload continues without the disk", &plan.answered, 200);
        std::fs::remove_file(&fault).unwrap();
        assert!(self.rig.local.kill_role(&format!("storage-{server}")).unwrap());
        self.rig.start_server(server);
    }

    /// The duration of a fault is a part of the fault; nothing is waited for by it.
    fn wait(&self, duration: Duration) {
        std::thread::sleep(duration);
    }

    /// Flips a byte in a quarter of the blocks that a server has ever written; returns how many.
    fn damage(&mut self, server: u32) -> usize {
        let mut damaged = 0;
        let data = self.rig.local.state().join(format!("storage-{server}"));
        for target in std::fs::read_dir(data).unwrap().flatten() {
            let Some(path) = data_file(&target.path()) else { continue };
            let file = std::fs::OpenOptions::new().read(true).write(true).open(&path).unwrap();
            let mut block = vec![0; 16_384];
            for at in (0..file.metadata().unwrap().len()).step_by(block.len()) {
                if file.read_exact_at(&mut block, at).is_err() || block.iter().all(|b| *b == 0) {
                    continue;
                }
                if self.rng.random_bool(0.25) {
                    let inside = self.rng.random_range(0..block.len());
                    file.write_all_at(&[block[inside] ^ 0x40], at + inside as u64).unwrap();
                    damaged += 1;
                }
            }
            file.sync_all().unwrap();
        }
        damaged
    }
}

/// The file of a target that holds its data: the largest, if it holds any; the log is small.
fn data_file(target: &Path) -> Option<PathBuf> {
    let length = |path: &PathBuf| path.metadata().map_or(0, |m| m.len());
    let files = std::fs::read_dir(target).ok()?.flatten().map(|e| e.path()).filter(|p| p.is_file());
    files.max_by_key(length).filter(|path| length(path) > 1 << 20)
}

/// Runs the load over `faults`, one after the other, each mended and healed before the next.
fn run(
    nemesis: &mut Nemesis,
    seed: u64,
    faults: impl Iterator<Item = Fault>,
) -> (History, BTreeMap<Fault, u32>) {
    let context = nemesis.rig.local.context().unwrap();
    let plan = Plan::new(seed, context.cluster.manager.clone(), context.identity("faults").unwrap());
    nemesis.rig.runtime.block_on(plan.prepare());
    let outside: Vec<_> =
        (0..2).map(|client| nemesis.rig.runtime.spawn(Arc::clone(&plan).run(client, 3, 5))).collect();
    // One reader beside each server: when that is cut off, it still reaches it, and has an old table.
    let inside: Vec<_> = SERVERS
        .into_iter()
        .map(|server| {
            let plan = Arc::clone(&plan);
            nemesis.rig.lab.spawn(server, move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(plan.run_reader(u64::from(server), 4))
            })
        })
        .collect();
    let clients = (outside.len() + inside.len()) as u64;
    eventually("every client is ready", || plan.ready.load(Ordering::Relaxed) == clients);
    eventually("the workload writes to every target", || {
        nemesis.targets().iter().all(|target| target["used_bytes"].as_u64().unwrap() > 64 << 10)
    });
    let mut inflicted = BTreeMap::new();
    for fault in faults {
        // Every fault has something to break: acknowledged writes, and reads that saw them.
        advances("the workload makes progress", &plan.answered, 300);
        let (started, written) = (Instant::now(), plan.written.load(Ordering::Relaxed));
        nemesis.inflict(fault, &plan);
        // A target's backoff doubles while its fault lasts, so it may stay out for as long again.
        let timeout = WAIT_TIMEOUT + started.elapsed();
        eventually_within(timeout, "every chain is healthy again", || nemesis.rig.is_whole());
        let written = plan.written.load(Ordering::Relaxed) - written;
        println!("{fault:?}: recovered after {:.1?}, {written} writes meanwhile", started.elapsed());
        *inflicted.entry(fault).or_default() += 1;
    }
    plan.stop.store(true, Ordering::Relaxed);
    let mut history = History::default();
    for client in outside {
        history.merge(nemesis.rig.runtime.block_on(client).expect("a client ends"));
    }
    for client in inside {
        history.merge(client.join().expect("a client ends"));
    }
    history.merge(nemesis.rig.runtime.block_on(plan.read_all()));
    println!(
        "{} operations succeeded, {} failed, {} cell operations checked",
        plan.answered.load(Ordering::Relaxed),
        plan.failed.load(Ordering::Relaxed),
        history.len()
    );
    (history, inflicted)
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}, not a number")))
}

#[test]
#[ignore = "takes a minute or more; make faults runs it"]
fn no_history_of_a_cluster_under_faults_is_inexplicable() {
    let seed = number("FIREFLY_FAULTS_SEED").unwrap_or(0xfa_17);
    let seconds = number("FIREFLY_FAULTS_SECONDS");
    let long = seconds.map(|s| format!(" FIREFLY_FAULTS_SECONDS={s}")).unwrap_or_default();
    let again = format!(
        "repeat with FIREFLY_FAULTS_SEED={seed}{long} cargo test -p firefly-tests --test all nemesis::no_history -- --ignored"
    );
    println!("seed {seed}; {again}");
    let Some(mut nemesis) = Nemesis::start(seed) else { return };
    let started = Instant::now();
    let mut choice = ChaCha8Rng::seed_from_u64(seed);
    let (history, inflicted) = match seconds {
        None => run(&mut nemesis, seed, FAULTS.into_iter()),
        Some(seconds) => {
            // Each kind once, then at random until the time is over.
            let more = std::iter::from_fn(move || {
                let goes_on = started.elapsed().as_secs() < seconds;
                goes_on.then(|| FAULTS[choice.random_range(0..FAULTS.len())])
            });
            run(&mut nemesis, seed, FAULTS.into_iter().chain(more))
        }
    };
    let (gap, at) = history.longest_gap();
    for (fault, count) in &inflicted {
        println!("{fault:<14?} {count:>4}");
    }
    println!(
        "longest time without an acknowledged write: {} ms, at {} s",
        gap / 1_000_000,
        at / 1_000_000_000
    );
    if let Err(why) = history.check() {
        panic!("{why}\n{again}");
    }
    assert!(history.len() > 1000, "the workload made too few operations");
    assert!(inflicted.len() == FAULTS.len());
}

/// What [`Fault::FillSmallDisks`] rests on: where writes need every copy, none gives way, and the same data
/// finds full disks.
#[test]
fn full_copies_that_writes_need_stay_and_say_so() {
    // On a thread of its own: the lab moves its thread.
    let run = || {
        let nemesis = Nemesis::start_with(1, 2, |_| String::new())?;
        let context = nemesis.rig.local.context().unwrap();
        let identity = context.identity("full").unwrap();
        let plan = Plan::new(1, context.cluster.manager.clone(), identity);
        let (filled, refused) = nemesis.rig.runtime.block_on(plan.fill_disks(FILLS_SMALL));
        assert!(refused > 0, "all {} were written without an error", ByteSize(filled));
        assert!(nemesis.rig.is_whole());
        let is_full = |t: &serde_json::Value| t["reason"].as_str().unwrap().contains("full");
        assert!(
            nemesis.targets().iter().any(|t| t["node"] == SMALL.0 && t["state"] == "serving" && is_full(t))
        );
        nemesis.rig.runtime.block_on(plan.give_room());
        Some(())
    };
    std::thread::spawn(run).join().expect("it ends");
}

/// The same checker over servers that break a promise: it must find it. Servers know the switches in
/// builds with assertions only.
#[test]
#[ignore = "slow: make test-all"]
fn slow_a_broken_promise_is_found() {
    let cases = [
        // A kill alone shows it only if it falls between an answer and its copy; where copies cannot follow, every answer does.
        ("FIREFLY_PLANTED_BUG=commit-before-successor", vec![Fault::UnnoticedPartition, Fault::KillServer]),
        // Long past the lease: the others must have gone on before the one that is cut off is asked.
        ("FIREFLY_PLANTED_BUG=ignore-lease", vec![Fault::CutServer; 2]),
        ("FIREFLY_PLANTED_BUG=no-checksums", vec![Fault::DamageBlocks]),
        ("FIREFLY_PLANTED_BUG=no-flush FIREFLY_LOSSY_DISK=0", vec![Fault::PowerCut]),
    ];
    // What a bug does to a history depends on where the faults fall: a few seeds must suffice.
    const SEEDS: u64 = 5;
    for (planted, faults) in cases {
        let mut found = None;
        for seed in 1..=SEEDS {
            let faults = faults.clone();
            // On a thread of its own: the lab moves its thread.
            let judged = std::thread::spawn(move || {
                let mut nemesis = Nemesis::planted(seed, planted)?;
                nemesis.lasts = 8000..10_000;
                let (history, _) = run(&mut nemesis, seed, faults.into_iter());
                Some(history.check())
            });
            let Some(judged) = judged.join().expect("the run ends") else { return };
            found = judged.err().map(|why| (seed, why));
            if found.is_some() {
                break;
            }
        }
        let (seed, why) = found.unwrap_or_else(|| panic!("{planted} was not found with {SEEDS} seeds"));
        println!("{planted}: found with seed {seed}: {why}");
    }
}

/// How a server is lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Loss {
    /// The manager runs on the same machine and sees that the process is gone.
    Killed,
    /// The manager runs elsewhere; the server's supervisor starts it again a second later
    /// (`deploy/systemd`).
    KilledElsewhere,
    /// The same, and nobody starts it again.
    KilledForGood,
    CutOff,
}

/// One client writes 4 KiB after 4 KiB, each durable before the next, at random places of files that lie
/// on all chains, while one server is lost, each in turn. Printed and not judged: what a fail-over takes
/// depends on the lease, and on the machine.
#[test]
#[ignore = "a measurement; `make faults` runs it"]
fn the_longest_gap_in_a_write_stream_when_a_server_is_lost() {
    for loss in [Loss::Killed, Loss::KilledElsewhere, Loss::KilledForGood, Loss::CutOff] {
        // On a thread of its own: the lab moves its thread.
        let Some(mut gaps) = std::thread::spawn(move || gaps(loss)).join().expect("the run ends") else {
            return;
        };
        gaps.sort_unstable();
        println!("{loss:?}: longest gap between 4 KiB writes: median {} ms of {gaps:?}", gaps[1]);
    }
}

/// Milliseconds, for each server.
fn gaps(loss: Loss) -> Option<Vec<u128>> {
    // Out of the manager's sight: in a process id namespace of their own.
    let is_hidden = matches!(loss, Loss::KilledElsewhere | Loss::KilledForGood);
    let hidden = if is_hidden { "unshare --pid --fork --kill-child" } else { "" };
    let nemesis = Nemesis::planted(1, hidden)?;
    let context = nemesis.rig.local.context().unwrap();
    let plan = |seed| Plan::new(seed, context.cluster.manager.clone(), context.identity("gap").unwrap());
    nemesis.rig.runtime.block_on(plan(0).prepare());
    let mut gaps = Vec::new();
    for server in SERVERS {
        let plan = plan(server.into());
        let stream = nemesis.rig.runtime.spawn(Arc::clone(&plan).stream());
        eventually("the stream flows", || plan.ready.load(Ordering::Relaxed) == 1);
        nemesis.wait(Duration::from_millis(500));
        match loss {
            Loss::CutOff => nemesis.rig.lab.cut(server),
            _ => assert!(nemesis.rig.local.kill_role(&format!("storage-{server}")).unwrap()),
        }
        nemesis.wait(Duration::from_secs(1));
        if loss == Loss::KilledElsewhere {
            nemesis.rig.start_server(server);
        }
        nemesis.wait(Duration::from_secs(5));
        plan.stop.store(true, Ordering::Relaxed);
        let (gap, count) = nemesis.rig.runtime.block_on(stream).expect("the stream ends");
        assert!(count > 0);
        gaps.push(gap.as_millis());
        match loss {
            Loss::Killed | Loss::KilledForGood => drop(nemesis.rig.start_server(server)),
            Loss::KilledElsewhere => {}
            Loss::CutOff => nemesis.rig.lab.join(server),
        }
        eventually("every chain is healthy again", || nemesis.rig.is_whole());
    }
    Some(gaps)
}
