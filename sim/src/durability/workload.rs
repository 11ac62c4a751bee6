//! The programs, their models, and the classification of errors as expected or unexpected.

use super::client::{self, Victims};
use super::generator::{self, MAX_CHUNKS};
use super::model::{Model, Snapshot};
use super::{DIRECTORIES, LIMITED, Rule, Violation, split};
use crate::mounts::counts::Counts;
use firefly_types::{ErrorKind, lock};
use fs3_client::{ChunkClient, Fs3, FsError};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{RwLock, RwLockWriteGuard};
use tokio::time::Instant;

const PROGRAMS: usize = 3;
/// Paths of one program in each directory.
const NAMES: usize = 2;
/// Events of a program that a violation shows.
const MAX_EVENTS: usize = 100;
/// Time for the requests of a failed operation to arrive, before a read decides what it did.
const IN_FLIGHT: Duration = Duration::from_secs(2);

/// The parameters of a workload.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Decides the operations.
    pub seed: u64,
    /// The cluster's chunk size.
    pub chunk_bytes: usize,
    /// The share of steps that destroy every replica of a chunk.
    pub loss_rate: f64,
    /// Whether erasure-coded files lose chunks too.
    pub loses_coded_chunks: bool,
}

struct Program {
    paths: Vec<String>,
    model: Mutex<Model>,
    rng: Mutex<ChaCha8Rng>,
    /// An operation has failed or the metadata were restored: all files are read before the next operation.
    needs_scan: AtomicBool,
    events: Mutex<VecDeque<String>>,
}

/// Why a step ended early.
enum Interruption {
    Violation(Violation),
    /// A call failed during an outage.
    Outage,
}

impl From<Violation> for Interruption {
    fn from(violation: Violation) -> Self {
        Self::Violation(violation)
    }
}

/// The workload's expectations at the moment of a backup.
#[derive(Clone, Debug)]
pub struct Checkpoint(Vec<Snapshot>);

/// Programs that change and check their files. The caller runs them, and reports what it does to the cluster.
pub struct Workload {
    settings: Settings,
    programs: Vec<Program>,
    /// Each step holds it for reading.
    gate: RwLock<()>,
    /// Counts the beginnings and ends of outages, so it is odd during one.
    outages: AtomicU64,
    counts: Counts,
    began: Instant,
}

impl Workload {
    /// Creates the directories. The caller enables erasure coding for [`super::CODED`].
    pub async fn prepare(fs: &Fs3, settings: Settings) -> Result<Self, FsError> {
        // About half of what the programs would use.
        client::prepare(fs, (PROGRAMS * MAX_CHUNKS * settings.chunk_bytes) as u64).await?;
        let mut rng = ChaCha8Rng::seed_from_u64(settings.seed);
        let program = |number| {
            let paths = |directory| (0..NAMES).map(move |name| format!("{directory}/p{number}-{name}"));
            Program {
                paths: DIRECTORIES.into_iter().flat_map(paths).collect(),
                model: Mutex::new(Model::new()),
                rng: Mutex::new(ChaCha8Rng::seed_from_u64(rng.random())),
                needs_scan: AtomicBool::new(false),
                events: Mutex::default(),
            }
        };
        Ok(Self {
            settings,
            programs: (0..PROGRAMS).map(program).collect(),
            gate: RwLock::new(()),
            outages: AtomicU64::new(0),
            counts: Counts::default(),
            began: Instant::now(),
        })
    }

    /// Runs all programs until `is_over`. Each step uses one of `clients`; some wait up to `max_pause` first.
    pub async fn run(
        &self,
        clients: &[Arc<Fs3>],
        storage: &ChunkClient,
        max_pause: Duration,
        is_over: impl Fn() -> bool,
    ) -> Result<(), Violation> {
        let programs = self.programs.iter().map(async |program| {
            while !is_over() {
                // Bursts meet the caches of other clients, and pauses let background work start.
                let pause = max_pause.mul_f64(lock(&program.rng).random_range(-1.0..1.0f64).max(0.0));
                tokio::time::sleep(pause).await;
                let _running = self.gate.read().await;
                if let Err(Interruption::Violation(violation)) = self.step(program, clients, storage).await {
                    return Err(program.explain(violation));
                }
            }
            Ok(())
        });
        futures::future::try_join_all(programs).await.map(drop)
    }

    /// Waits for the steps in flight. No new one begins until the guard is dropped.
    pub async fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.gate.write().await
    }

    /// Calls that overlap an outage may fail. Wrong data are never permitted.
    pub fn set_outage(&self, is_outage: bool) {
        if (self.outages.load(Ordering::SeqCst) % 2 == 1) != is_outage {
            self.outages.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// To be taken at the moment of a backup.
    pub fn checkpoint(&self) -> Checkpoint {
        Checkpoint(self.programs.iter().map(|program| lock(&program.model).snapshot()).collect())
    }

    /// The metadata were restored from the backup of `checkpoint`. The workload must be paused.
    pub fn restore(&self, checkpoint: &Checkpoint) {
        for (program, snapshot) in self.programs.iter().zip(&checkpoint.0) {
            let changed = lock(&program.model).restore(snapshot);
            (0..changed).for_each(|_| self.counts.add("restored files that were changed in place"));
            program.needs_scan.store(true, Ordering::SeqCst);
        }
    }

    /// Counts an event.
    pub fn count(&self, event: &'static str) {
        self.counts.add(event);
    }

    /// Counts an event, and adds it to the explanation of a later violation.
    pub fn record(&self, event: &'static str) {
        self.counts.add(event);
        self.programs.iter().for_each(|program| self.log(program, format!("({event})")));
    }

    /// How often each operation and event has happened.
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.counts.all()
    }

    /// Checks all names and files, and returns the paths that cannot be read. The workload must be paused, without an outage.
    pub(super) async fn verify(&self, fs: &Fs3) -> Result<BTreeSet<String>, Violation> {
        let mut unreadable = BTreeSet::new();
        for program in &self.programs {
            match self.scan(program, fs).await {
                Ok(paths) => unreadable.extend(paths),
                Err(Interruption::Violation(violation)) => return Err(program.explain(violation)),
                Err(Interruption::Outage) => panic!("files cannot be verified during an outage"),
            }
        }
        Ok(unreadable)
    }

    /// Checks what another reader, such as a mount, returned for a whole file after [`Workload::audit`].
    pub fn verify_with(&self, read: impl Fn(&str) -> std::io::Result<Vec<u8>>) -> Result<(), Violation> {
        for program in &self.programs {
            for path in program.files() {
                let (result, mut model) = (read(&path), lock(&program.model));
                let checked = match result {
                    Ok(bytes) => model.observe_file(&path, bytes.len(), &[(0, bytes)]),
                    Err(_) if model.is_damaged(&path) => Ok(()),
                    Err(error) => {
                        Err(Violation::new(Rule::NoErrorWithoutLoss, format!("read {path}: {error}")))
                    }
                };
                checked.map_err(|violation| program.explain(violation))?;
            }
        }
        Ok(())
    }

    /// Checks the quota's usage. The workload must be paused, and removed files must have been released.
    pub async fn verify_quota(&self, fs: &Fs3) -> Result<(), Violation> {
        match client::quota_usage(fs).await {
            Ok((counted, sum)) if counted == sum => Ok(()),
            Ok((counted, sum)) => {
                let detail = format!("the quota of {LIMITED} counts {counted} bytes, its files have {sum}");
                Err(Violation::new(Rule::ExactQuota, detail))
            }
            Err(error) => Err(Violation::new(Rule::NoErrorWithoutLoss, format!("list the quota: {error}"))),
        }
    }

    fn owner(&self, path: &str) -> &Program {
        self.programs
            .iter()
            .find(|program| program.paths.iter().any(|own| own == path))
            .expect("a path of the workload")
    }

    pub(super) fn was_ever_damaged(&self, path: &str) -> bool {
        lock(&self.owner(path).model).was_ever_damaged(path)
    }

    /// Adds the last events of the program that owns `path`.
    pub(super) fn explain(&self, path: &str, violation: Violation) -> Violation {
        self.owner(path).explain(violation)
    }

    fn log(&self, program: &Program, event: String) {
        let mut events = lock(&program.events);
        if events.len() == MAX_EVENTS {
            events.pop_front();
        }
        events.push_back(format!("  {:9.3} {event}", self.began.elapsed().as_secs_f64()));
    }

    /// Runs a call that only an outage may fail.
    async fn call<T>(
        &self,
        what: &str,
        call: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, Interruption> {
        let outages = self.outages.load(Ordering::SeqCst);
        call.await.map_err(|error| self.unexpected(what, &error, outages))
    }

    /// An error that neither damage nor the quota explains.
    fn unexpected(&self, what: &str, error: &FsError, outages_before: u64) -> Interruption {
        if outages_before % 2 == 1 || self.outages.load(Ordering::SeqCst) != outages_before {
            self.counts.add("calls failed during an outage");
            return Interruption::Outage;
        }
        Violation::new(Rule::NoErrorWithoutLoss, format!("{what}: {error}")).into()
    }

    async fn step(
        &self,
        program: &Program,
        clients: &[Arc<Fs3>],
        storage: &ChunkClient,
    ) -> Result<(), Interruption> {
        let mut rng = ChaCha8Rng::seed_from_u64(lock(&program.rng).random());
        let client = rng.random_range(0..clients.len());
        let fs = &clients[client];
        if program.needs_scan.load(Ordering::SeqCst) || rng.random_bool(0.02) {
            return self.scan(program, fs).await.map(drop);
        }
        match program.files().choose(&mut rng) {
            Some(path) if rng.random_bool(self.settings.loss_rate) => {
                self.destroy(program, (fs, storage), path, &mut rng).await
            }
            Some(path) if rng.random_bool(0.2) => self.read(program, fs, path).await.map(drop),
            _ => {
                let changed = self.change(program, (client, fs), &mut rng).await?;
                match changed.filter(|path| rng.random_bool(0.5) && program.files().contains(path)) {
                    Some(path) => self
                        .read(program, &clients[rng.random_range(0..clients.len())], &path)
                        .await
                        .map(drop),
                    None => Ok(()),
                }
            }
        }
    }

    /// Carries out a random operation. Returns its path if it was acknowledged.
    async fn change(
        &self,
        program: &Program,
        (client, fs): (usize, &Fs3),
        rng: &mut ChaCha8Rng,
    ) -> Result<Option<String>, Interruption> {
        let operation =
            generator::next(rng, lock(&program.model).state(), &program.paths, self.settings.chunk_bytes);
        let (path, action) = (&operation.path, &operation.action);
        let what = format!("client {client}: {path} {action:?}");
        lock(&program.model).begin(&operation);
        let is_damaged = action
            .source()
            .into_iter()
            .chain([path.as_str()])
            .any(|path| lock(&program.model).is_damaged(path));
        let outages = self.outages.load(Ordering::SeqCst);
        let result = client::execute(fs, &operation).await;
        lock(&program.model).end(result.is_ok());
        let Err(error) = result else {
            self.log(program, what);
            self.counts.add(action.counter());
            return Ok(Some(operation.path));
        };
        self.log(program, format!("{what} failed: {error}"));
        program.needs_scan.store(true, Ordering::SeqCst);
        if error.kind() == ErrorKind::QuotaExceeded && split(path).0 == LIMITED {
            self.counts.add("operations refused by the quota");
            return Ok(None);
        }
        tokio::time::sleep(IN_FLIGHT).await;
        if !is_damaged {
            return Err(self.unexpected(&what, &error, outages));
        }
        self.counts.add("operations failed on damaged files");
        Ok(None)
    }

    /// Checks a file. Returns whether all of it could be read.
    async fn read(&self, program: &Program, fs: &Fs3, path: &str) -> Result<bool, Interruption> {
        let (what, outages) = (format!("read {path}"), self.outages.load(Ordering::SeqCst));
        let reading = client::read(fs, path, self.settings.chunk_bytes).await;
        let reading = reading.map_err(|error| self.unexpected(&what, &error, outages))?;
        let inode = &reading.inode;
        self.log(
            program,
            format!("{what}: inode {}, data {}.{}", inode.inode_id, inode.data_id, inode.generation),
        );
        lock(&program.model).observe_file(path, reading.length, &reading.parts)?;
        self.counts.add(match inode {
            _ if inode.is_small => "reads of inline files",
            _ if !inode.coded.is_empty() => "reads of erasure-coded files",
            _ if !inode.shares.is_empty() => "reads of files with shared data",
            _ => "reads of replicated files",
        });
        match reading.error {
            None => Ok(true),
            Some(error) if lock(&program.model).is_damaged(path) => {
                self.log(program, format!("{what} failed: {error}"));
                self.counts.add("reads failed on damaged files");
                Ok(false)
            }
            Some(error) => Err(self.unexpected(&what, &error, outages)),
        }
    }

    /// Checks the names and all files. Returns the paths that cannot be read.
    async fn scan(&self, program: &Program, fs: &Fs3) -> Result<Vec<String>, Interruption> {
        let listing = self.call("list the directories", client::list(fs, &program.paths)).await?;
        lock(&program.model).observe_listing(&listing)?;
        let mut unreadable = Vec::new();
        for path in listing.files {
            if !self.read(program, fs, &path).await? {
                unreadable.push(path);
            }
        }
        program.needs_scan.store(false, Ordering::SeqCst);
        Ok(unreadable)
    }

    /// Destroys a random chunk of a file for good.
    async fn destroy(
        &self,
        program: &Program,
        (fs, storage): (&Fs3, &ChunkClient),
        path: &str,
        rng: &mut ChaCha8Rng,
    ) -> Result<(), Interruption> {
        let length = lock(&program.model).state().files[path].content.length();
        let index = (rng.random_range(0..length.max(1)) / self.settings.chunk_bytes) as u32;
        let what = format!("destroy chunk {index} of {path}");
        let victims = self.call(&what, Victims::of(fs, path, index, rng.random())).await?;
        let Some(victims) =
            victims.filter(|victims| self.settings.loses_coded_chunks || !victims.are_coded())
        else {
            return Ok(());
        };
        if victims.are_redundant {
            self.counts.add("chunks lost within the parity");
        } else {
            lock(&program.model).destroy(path);
            self.counts.add("chunks lost permanently");
        }
        self.log(program, format!("{what}, within the parity: {}", victims.are_redundant));
        self.call(&what, victims.destroy(storage)).await
    }
}

impl Program {
    fn files(&self) -> Vec<String> {
        lock(&self.model).state().files.keys().cloned().collect()
    }

    fn explain(&self, violation: Violation) -> Violation {
        let events = Vec::from(lock(&self.events).clone()).join("\n");
        Violation::new(violation.rule, format!("{}\nthe program's last events:\n{events}", violation.detail))
    }
}
