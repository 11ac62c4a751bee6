//! Healthy work on a mount beside programs that wait for chains that are down, or were killed while they waited.
//!
//! Two of three storage servers are paused. Each blocked program has a file of its own, with a copy on the local disk.

use super::mappings::Mapping;
use super::{Program, Run, seeds};
use firefly_tests::{Cluster, eventually, eventually_within, observe};
use firefly_types::ChainId;
use fs3_client::{Credentials, Fs3};
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};
use tokio::runtime::Runtime;

const PAUSED: [&str; 2] = ["storage-3", "storage-4"];

/// Too large to be inline, and within the first chunk.
const FILE_BYTES: usize = 20 << 10;

/// It detects programs that are blocked. The outage lasts until they have ended.
const TIMEOUT: Duration = Duration::from_secs(90);

/// A command line that needs the first chunk of `$1`. `$2` is its output, and `$3` has new data.
type Script = &'static str;

const READ: Script = "dd if=$1 of=$2 bs=128k";
const READERS: [Script; 3] = [READ, "dd if=$1 of=$2 bs=4k", "dd if=$1 of=$2 bs=1M iflag=direct"];

/// The metadata server waits for this one, if it has begun before the outage is detected.
const TRUNCATE: Script = "truncate -s 17000 $1";

/// These have no effect if they are killed while they wait for a chain that is known to be down.
const SYNCHRONOUS_WRITERS: [Script; 6] = [
    "dd if=$3 of=$1 bs=1M count=1 conv=notrunc oflag=direct",
    "dd if=$3 of=$1 bs=4k count=1 conv=notrunc oflag=direct",
    "dd if=$3 of=$1 bs=64k count=1 conv=notrunc oflag=dsync",
    "dd if=$3 of=$1 bs=100 count=1 conv=notrunc oflag=append,sync",
    TRUNCATE,
    "fallocate --punch-hole -o 100 -l 9000 $1",
];

const BUFFERED_WRITERS: [Script; 2] =
    ["dd if=$3 of=$1 bs=1M count=1 conv=notrunc", "dd if=$3 of=$1 bs=3000 count=9 conv=notrunc,fsync"];

/// It rewrites a large file in vain, and so fills all memory for dirty data when the outage begins.
const STREAM: Script = "dd if=/dev/zero of=$1 bs=1M count=900 conv=notrunc";

struct Blocked {
    child: Child,
    script: Script,
    name: String,
}

/// It ends the outage and the programs, also after a failure.
struct Outage<'a> {
    cluster: &'a Cluster,
    run: Arc<Run>,
    programs: Vec<Blocked>,
}

fn has_ended(child: &mut Child) -> bool {
    child.try_wait().unwrap().is_some()
}

/// The thread is not scoped, so that a timeout can end the outage.
#[track_caller]
fn join<T>(what: &str, thread: JoinHandle<T>) -> T {
    eventually_within(TIMEOUT, what, || thread.is_finished());
    thread.join().unwrap()
}

impl Outage<'_> {
    fn signal_servers(&self, signal: i32) {
        for record in PAUSED.iter().filter_map(|role| self.cluster.local.running(role)) {
            // SAFETY: kill takes no pointers, and the process belongs to this test's cluster.
            unsafe { libc::kill(record.pid, signal) };
        }
    }

    fn output(&self, name: &str) -> PathBuf {
        self.run.local.join(format!("{name}.out"))
    }

    fn spawn(&self, script: Script, dir: &Path, name: &str) -> Child {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {script}"), "sh"]).arg(dir.join(name)).arg(self.output(name));
        command.arg(self.run.local.join("new")).stderr(Stdio::null()).spawn().unwrap()
    }

    fn start(&mut self, script: Script, name: String) {
        self.programs.push(Blocked { child: self.spawn(script, &self.run.mounts[0], &name), script, name });
    }

    /// Waits until each program has opened its file and sleeps.
    fn await_blocked(&mut self) {
        for Blocked { child, name, script } in &mut self.programs {
            let (process, file) =
                (PathBuf::from(format!("/proc/{}", child.id())), self.run.mounts[0].join(&name));
            // The kernel names an open file like this once a busy mount has invalidated all directory entries.
            let names = [file.clone(), file.with_file_name(format!("{name} (deleted)"))];
            eventually_within(TIMEOUT, &format!("`{script}` waits for {name}"), || {
                assert!(!has_ended(child), "`{script}` has ended in the outage");
                let mut open = fs::read_dir(process.join("fd")).unwrap().flatten();
                let is_open = open.any(|descriptor| {
                    fs::read_link(descriptor.path()).is_ok_and(|path| names.contains(&path))
                });
                // `dd` may be waiting in the `close` of its output.
                (is_open || !process.join("fd/1").is_symlink())
                    && !observe(fs::read_to_string(process.join("stat")).unwrap()).contains(") R ")
            });
        }
    }

    /// Kills the programs from the `first` on.
    fn kill(&mut self, first: usize) -> Vec<Blocked> {
        self.programs[first..].iter_mut().for_each(|program| program.child.kill().unwrap());
        eventually_within(TIMEOUT, "the killed programs end", || {
            let mut living = self.programs[first..].iter_mut();
            observe(living.find_map(|program| (!has_ended(&mut program.child)).then_some(program.script)))
                .is_none()
        });
        self.programs.split_off(first)
    }

    /// Reads old files whose chains serve, and runs a program in a new directory.
    fn work(&self, healthy: Vec<String>, seed: u64) {
        let old = self.run.clone();
        let work = move || {
            for name in healthy {
                old.compare(0, |dir| fs::read(dir.join(&name)));
            }
            let run = Run::new(&old.mounts, &old.local, seed);
            let large = vec![seed as u8; 40 << 20];
            run.compare(0, |dir| fs::write(dir.join(".large"), &large));
            run.compare(0, |dir| fs::read(dir.join(".large")));
            let mut program = Program { run: &run, rng: ChaCha8Rng::seed_from_u64(seed), names: Vec::new() };
            (0..100).for_each(|_| program.create(0));
            (0..60).for_each(|_| program.change(&[]));
        };
        join("the healthy work completes", std::thread::spawn(work));
    }

    /// Other programs open a file whose pages a living reader keeps locked.
    fn open_beside_a_reader(&mut self, name: &str) {
        let mut appender = self.spawn(": >> $1", &self.run.mounts[0], name);
        eventually_within(TIMEOUT, "an open that needs no data completes", || has_ended(&mut appender));
        let first = self.programs.len();
        self.start("truncate -s +1 $1", name.to_owned());
        self.await_blocked();
        self.kill(first);
    }

    /// Another node changes the attributes of a file whose pages a living reader keeps locked.
    fn list_beside_a_reader(&self, name: &str) {
        let (run, name) = (self.run.clone(), name.to_owned());
        let list = move || {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 30);
            run.compare(1, |dir| File::open(dir.join(&name))?.set_modified(time));
            let mut entries = fs::read_dir(&run.mounts[0]).unwrap().map(Result::unwrap);
            let entry = entries.find(|entry| entry.file_name() == *name).unwrap();
            assert_eq!(entry.metadata().unwrap().modified().unwrap(), time);
        };
        join("a listing and `stat` complete", std::thread::spawn(list));
    }
}

impl Drop for Outage<'_> {
    fn drop(&mut self) {
        self.signal_servers(libc::SIGCONT);
        for program in &mut self.programs {
            drop(program.child.kill());
        }
    }
}

/// Creates files until `count` of them begin on a chain of the paused servers. Returns those, others, and that chain.
fn create_files(
    cluster: &Cluster,
    run: &Run,
    fs: (&Runtime, &Fs3),
    count: usize,
) -> ([Vec<String>; 2], ChainId) {
    let (runtime, fs) = fs;
    let survivor = cluster.local.configuration("storage-5").unwrap().listens();
    let dir = run.mounts[1].file_name().unwrap().to_str().unwrap();
    let (mut files, mut down) = ([Vec::new(), Vec::new()], None);
    for nth in 0.. {
        let name = format!("file-{nth}");
        let content: Vec<u8> = name.bytes().cycle().take(FILE_BYTES).collect();
        run.compare(1, |dir| fs::write(dir.join(&name), &content));
        let inode =
            runtime.block_on(fs.resolve(&Credentials::ROOT, format!("/{dir}/{name}").as_bytes(), false));
        let (chain, routing) = (ChainId(inode.unwrap().layout.unwrap().chains[0]), fs.routing().current());
        let mut replicas = routing.chain(chain).unwrap().serving.iter();
        let is_healthy = replicas.any(|replica| survivor.iter().any(|at| at.to_string() == replica.address));
        down = down.or((!is_healthy).then_some(chain));
        files[usize::from(is_healthy)].push(name);
        if files[0].len() >= count && files[1].len() >= 20 {
            break;
        }
    }
    (files, down.unwrap())
}

/// `scripts`: the choices for each group of blocked programs, and its size.
fn run(seed: u64, scripts: &[(&[Script], usize)]) {
    let (mut cluster, runtime) = (Cluster::start(), Runtime::new().unwrap());
    let (mounts, mut rng) = ([cluster.mount(), cluster.mount()], ChaCha8Rng::seed_from_u64(seed));
    let (run, client) =
        (Arc::new(Run::new(&mounts, cluster.dir(), seed)), runtime.block_on(cluster.client()));
    let has_writers = scripts.iter().any(|(choices, _)| **choices != READERS);
    let mut scripts: Vec<Script> = scripts
        .iter()
        .flat_map(|(choices, count)| vec![*choices; *count])
        .map(|choices| *choices.choose(&mut rng).unwrap())
        .collect();
    scripts.shuffle(&mut rng);
    let ([mut down, mut healthy], chain) =
        create_files(&cluster, &run, (&runtime, &client), scripts.len() + 3);
    fs::write(run.local.join("new"), (0..1 << 20).map(|_| rng.random()).collect::<Vec<u8>>()).unwrap();
    let mut outage = Outage { cluster: &cluster, run: run.clone(), programs: Vec::new() };

    outage.signal_servers(libc::SIGSTOP);
    let contested = down.pop().unwrap();
    outage.start(READ, contested.clone());
    // These start before the outage is detected.
    let early = scripts.split_off(scripts.len() * 3 / 4);
    let stream = has_writers.then_some(STREAM);
    stream.into_iter().chain(early).for_each(|script| outage.start(script, down.pop().unwrap()));
    eventually("the chain is down", || client.routing().current().chain(chain).unwrap().serving.is_empty());
    outage.work(healthy.split_off(healthy.len() - 5), 0);
    let late: Vec<String> = down.split_off(down.len() - scripts.len());
    scripts.into_iter().zip(late.clone()).for_each(|(script, name)| outage.start(script, name));
    outage.await_blocked();
    outage.work(healthy.split_off(healthy.len() - 5), 1);
    outage.list_beside_a_reader(&contested);
    outage.open_beside_a_reader(&contested);

    // The first two stay in place: the contested reader survives, and the stream does not.
    outage.programs[2..].shuffle(&mut rng);
    let last = outage.programs.len() - 1;
    outage.programs.swap(1, last);
    let killed = outage.kill(outage.programs.len() / 4);
    // A living reader takes over the pages that a killed one had asked for.
    let inherited = killed.iter().find(|program| program.script == READ).map(|program| program.name.clone());
    let mapper = inherited.map(|name| {
        let run = run.clone();
        std::thread::spawn(move || run.compare(0, |dir| Ok(Mapping::new(&dir.join(&name), false).bytes())))
    });
    outage.work(healthy.split_off(healthy.len() - 5), 2);

    outage.signal_servers(libc::SIGCONT);
    if let Some(mapper) = mapper {
        join("the mapping is read", mapper);
    }
    while let Some(Blocked { mut child, script, name }) = outage.programs.pop() {
        eventually_within(TIMEOUT, "the program ends after the outage", || has_ended(&mut child));
        assert!(child.wait().unwrap().success(), "`{script}` has failed");
        if READERS.contains(&script) {
            assert!(fs::read(outage.output(&name)).unwrap() == fs::read(run.local.join(&name)).unwrap());
        }
        assert!(outage.spawn(script, &run.local, &name).wait().unwrap().success());
        run.compare(1, |dir| fs::read(dir.join(&name)));
    }
    for Blocked { script, name, .. } in killed {
        if READERS.contains(&script) || (SYNCHRONOUS_WRITERS.contains(&script) && late.contains(&name)) {
            run.compare(0, |dir| fs::read(dir.join(&name)));
        }
    }
}

#[test]
#[ignore = "slow"]
fn slow_blocked_and_killed_readers_delay_nobody_else() {
    run(seeds().next().unwrap(), &[(&READERS, 240)]);
}

#[test]
#[ignore = "slow"]
fn slow_blocked_and_killed_writers_delay_nobody_else() {
    run(seeds().next().unwrap(), &[(&SYNCHRONOUS_WRITERS, 90), (&BUFFERED_WRITERS, 60)]);
}

#[test]
#[ignore = "takes a minute or more; make faults runs it"]
fn blocked_truncations_delay_no_other_change() {
    run(seeds().next().unwrap(), &[(&[TRUNCATE], 400)]);
}

#[test]
#[ignore = "takes a minute or more; make faults runs it"]
fn healthy_work_completes_beside_a_thousand_blocked_programs() {
    run(seeds().next().unwrap(), &[(&READERS, 400), (&SYNCHRONOUS_WRITERS, 450), (&BUFFERED_WRITERS, 200)]);
}
