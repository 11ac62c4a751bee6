//! Linearizability of three mounts under faults. Programs make random calls on a few shared paths, while
//! storage servers, the metadata server, the manager and mounts are killed, paused and partitioned. An
//! independent POSIX model searches for an order of the calls that respects real time and explains every
//! result.
//!
//! `make faults SECONDS=600` runs it for longer; a failure prints the command that repeats its seed.

mod pauses;

use firefly_sim::posix::{Call, History, Hold, Operation, Reply, Verdict, check, overlapping_holds};
use firefly_tests::programs::{Program, Shared, unshare_descriptors};
use firefly_tests::rig::{Rig, SERVERS, lossy};
use firefly_tests::{eventually, ff};
use fs3_core::leases::LEASE;
use fs3_mount::MountProcess;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Networks of the mounts.
const MOUNTS: [u32; 3] = [11, 12, 13];
/// The number of programs, distributed over the mounts.
const PROGRAMS: usize = 6;
/// The maximum number of calls per program and history.
const CALLS: usize = 60;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Fault {
    Nothing,
    KillServer,
    StopServer,
    PartitionServer,
    KillManager,
    KillMeta,
    RestartMeta,
    StopMeta,
    KillMount,
    StopMount,
    PartitionMount,
}

const FAULTS: [Fault; 11] = [
    Fault::Nothing,
    Fault::KillMeta,
    Fault::KillMount,
    Fault::PartitionMount,
    Fault::StopMount,
    Fault::KillServer,
    Fault::KillManager,
    Fault::PartitionServer,
    Fault::StopMeta,
    Fault::StopServer,
    Fault::RestartMeta,
];

struct Node {
    /// The node id in histories. A mount that replaces a dead one gets a new id.
    number: u32,
    network: u32,
    mount: MountProcess,
}

impl Node {
    fn start(rig: &Rig, network: u32, number: u32) -> Self {
        let program = rig.lab.wrapper(network, &ff(), rig.dir());
        let mountpoint = rig.dir().join(format!("mnt{number}"));
        let mount = MountProcess::start(&program, rig.local.state(), &mountpoint).expect("the mount");
        Self { number, network, mount }
    }

    fn directory(&self, name: &str) -> PathBuf {
        self.mount.mountpoint().join(name)
    }
}

struct Mounts {
    // Declared before the cluster, so that the mounts are dropped first.
    nodes: Vec<Node>,
    rig: Rig,
    rng: ChaCha8Rng,
    histories: u32,
}

impl Mounts {
    fn start(seed: u64) -> Option<Self> {
        let rig = Rig::laid_out(&MOUNTS, lossy)?;
        rig.start();
        let nodes = MOUNTS.map(|network| Node::start(&rig, network, network)).into();
        Some(Self { nodes, rig, rng: ChaCha8Rng::seed_from_u64(seed), histories: 0 })
    }

    /// Injects a fault and then repairs it. Returns a death record if a mount may have lost data.
    fn inject(&mut self, fault: Fault, shared: &Shared) -> Option<Operation> {
        let server = SERVERS[self.rng.random_range(0..SERVERS.len())];
        let node = self.rng.random_range(0..self.nodes.len());
        // From within a lease to well past it.
        let duration = Duration::from_millis(self.rng.random_range(200..4000));
        let begin = shared.now();
        let signal_role = |rig: &Rig, signal| {
            let meta = rig.local.running("meta").expect("it runs").pid;
            // SAFETY: kill takes no pointers; the process was just seen to be the one that we started.
            assert_eq!(unsafe { libc::kill(meta, signal) }, 0);
        };
        match fault {
            Fault::Nothing => {}
            Fault::KillServer => {
                assert!(self.rig.local.kill_role(&format!("storage-{server}")).unwrap());
                std::thread::sleep(duration / 4);
                self.rig.start_server(server);
            }
            Fault::StopServer => {
                self.rig.signal(server, libc::SIGSTOP);
                std::thread::sleep(duration);
                self.rig.signal(server, libc::SIGCONT);
            }
            Fault::PartitionServer => {
                self.rig.lab.cut(server);
                std::thread::sleep(duration);
                self.rig.lab.join(server);
            }
            Fault::KillManager | Fault::KillMeta => {
                let role = if fault == Fault::KillMeta { "meta" } else { "manager" };
                assert!(self.rig.local.kill_role(role).unwrap());
                std::thread::sleep(duration / 4);
                self.rig.start_role(role);
            }
            Fault::RestartMeta => {
                signal_role(&self.rig, libc::SIGTERM);
                eventually("the metadata server has exited", || self.rig.local.running("meta").is_none());
                self.rig.start_role("meta");
            }
            Fault::StopMeta => {
                signal_role(&self.rig, libc::SIGSTOP);
                std::thread::sleep(duration);
                signal_role(&self.rig, libc::SIGCONT);
            }
            Fault::KillMount => self.nodes[node].mount.signal(libc::SIGKILL).unwrap(),
            Fault::StopMount => {
                let mount = &self.nodes[node].mount;
                mount.signal(libc::SIGSTOP).unwrap();
                std::thread::sleep(duration);
                mount.signal(libc::SIGCONT).unwrap();
            }
            Fault::PartitionMount => {
                let network = self.nodes[node].network;
                self.rig.lab.cut(network);
                std::thread::sleep(duration);
                self.rig.lab.join(network);
            }
        }
        // A mount that was unreachable beyond its lease counts as dead: its unsynced writes may be lost.
        let is_lost = matches!(fault, Fault::KillMount | Fault::StopMount | Fault::PartitionMount);
        let death = Operation {
            node: self.nodes[node].number,
            program: 0,
            begin,
            end: shared.now(),
            call: Call::Death,
            reply: Reply::Done,
        };
        is_lost.then_some(death)
    }

    /// Runs programs in a new directory and injects a fault meanwhile. `Err` has two overlapping holds of one
    /// lock. With `is_cached`, all mounts first cache the files, and the fault begins with the programs.
    fn history(&mut self, seed: u64, fault: Fault, is_cached: bool) -> Result<History, [Hold; 2]> {
        self.histories += 1;
        let name = format!("history-{}", self.histories);
        let shared = Shared::default();
        std::fs::create_dir(self.nodes[0].directory(&name)).unwrap();
        let directories: Vec<_> =
            self.nodes.iter().map(|node| (node.directory(&name), node.number)).collect();
        let program = |(directory, node): &(PathBuf, u32), number| {
            Program::new(&shared, directory, *node, number, seed)
        };
        let mut all = program(&directories[0], 0).prepare();
        if is_cached {
            all.add(program(&directories[0], 100).run(CALLS, Duration::ZERO));
            // The server grants no lease on an inode that another node has changed recently.
            std::thread::sleep(3 * LEASE);
            for directory in &directories {
                all.add(program(directory, 500_000 + directory.1).read_all());
            }
        }
        let ready = &AtomicUsize::new(0);
        let death = std::thread::scope(|scope| {
            let mut programs = Vec::new();
            for directory in directories.iter().cycle().take(PROGRAMS) {
                let (program, number) = (&program, programs.len() as u32 + 1);
                let pause = Duration::from_millis(if fault == Fault::Nothing { 2 } else { 40 });
                programs.push(scope.spawn(move || {
                    unshare_descriptors();
                    let program = program(directory, number);
                    ready.fetch_add(1, Ordering::Relaxed);
                    program.run(CALLS, pause)
                }));
            }
            eventually("the programs open their directory", || ready.load(Ordering::Relaxed) == PROGRAMS);
            if !is_cached {
                let begun = self.rng.random_range(1..PROGRAMS * CALLS / 3) as u64;
                eventually("the programs begin", || shared.calls.load(Ordering::Relaxed) >= begun);
            }
            let death = self.inject(fault, &shared);
            programs.into_iter().for_each(|program| all.add(program.join().expect("a program ends")));
            death
        });
        eventually("every chain is healthy again", || self.rig.is_whole());
        // A call with an unknown result has taken effect by now, or never will.
        let settled = shared.now();
        for operation in all.operations.iter_mut().filter(|operation| operation.reply == Reply::Unknown) {
            operation.end = settled;
        }
        if let Some(death) = death {
            // A dead node loses its locks.
            for hold in all.holds.iter_mut().filter(|h| h.node == death.node && h.from < death.end) {
                hold.to = hold.to.min(death.begin);
            }
            if fault == Fault::KillMount {
                let dead = self.nodes.iter_mut().find(|node| node.number == death.node).expect("its node");
                *dead = Node::start(&self.rig, dead.network, dead.number + 100);
            }
            all.operations.push(death);
        }
        for node in &self.nodes {
            all.add(program(&(node.directory(&name), node.number), 1000 + node.number).read_all());
        }
        std::fs::remove_dir_all(self.nodes[0].directory(&name)).unwrap();
        match overlapping_holds(&all.holds) {
            Some(both) => Err(both),
            None => Ok(History { operations: all.operations, piece: 4096 }),
        }
    }
}

pub(crate) fn number(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}, not a number")))
}

#[test]
#[ignore = "takes a minute or more; make faults runs it"]
fn histories_of_three_mounts_under_faults_are_linearizable() {
    let seed = number("FIREFLY_FAULTS_SEED").unwrap_or(0xfa_17);
    let seconds = number("FIREFLY_FAULTS_SECONDS");
    let long = seconds.map(|s| format!(" FIREFLY_FAULTS_SECONDS={s}")).unwrap_or_default();
    let again = format!(
        "repeat with FIREFLY_FAULTS_SEED={seed}{long} cargo test -p firefly-tests --test all mounts::histories -- --ignored"
    );
    println!("seed {seed}; {again}");
    let Some(mut mounts) = Mounts::start(seed) else { return };
    let started = Instant::now();
    let (mut count, mut unknown, mut undecided) = (0, 0, 0);
    let mut injected = BTreeMap::new();
    for round in 0.. {
        // Each kind without and with cached files, then at random until the time is over.
        let fault = FAULTS
            .get(round / 2)
            .copied()
            .unwrap_or_else(|| FAULTS[mounts.rng.random_range(0..FAULTS.len())]);
        if round >= 2 * FAULTS.len() && started.elapsed().as_secs() >= seconds.unwrap_or(0) {
            break;
        }
        let history = mounts.history(seed + round as u64, fault, round % 2 == 1).unwrap_or_else(|[one, other]| {
            panic!(
                "history {round}, {fault:?}: two programs held the same lock: {one:?} and {other:?}\n{again}"
            )
        });
        count += history.operations.len();
        println!(
            "history {round}, {fault:?}: {} calls, {:.1} s",
            history.operations.len(),
            started.elapsed().as_secs_f64()
        );
        unknown += history.operations.iter().filter(|o| o.reply == Reply::Unknown).count();
        *injected.entry(fault).or_insert(0) += 1;
        match check(&history) {
            Verdict::Fits => {}
            Verdict::Broken(mismatch) => panic!("history {round}, {fault:?}: {mismatch}\n{again}"),
            Verdict::Undecided(why) => {
                println!("history {round}, {fault:?}, is undecided: {why}");
                undecided += 1;
            }
        }
    }
    println!(
        "{count} calls, {unknown} with an unknown result; histories: {injected:?}, {undecided} undecided"
    );
    assert!(unknown * 4 < count, "too many calls have an unknown result");
    assert!(undecided * 10 <= injected.values().sum::<u32>(), "too many histories are undecided");
}
