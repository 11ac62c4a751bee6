//! Seeded simulation of the backup. The real [`Copier`] writes to a location that loses, corrupts, hides, delays and refuses
//! files, while the store is written to, leaders change, clocks jump, and an empty store tries to use the same location.
//!
//! Invariants, checked after every verification and at random times:
//!
//! * If the backup is reported healthy and nothing was damaged since its last verification, a restore reaches a state
//!   that the store really had, and that contains every commit before the reported moment.
//! * Without faults, the backup stays current during a full copy.
//!
//! After the faults end, the backup must become healthy and restorable again.

use super::catalog::Listing;
use super::copier::{Clock, Copier, InjectedBug, Limits};
use super::files::{Entry, Files, read_checked};
use super::keeper::Source;
use super::restore::locate;
use super::tests::{replay, secret};
use crate::group::{Change, Committed};
use crate::group_sim::seeds;
use crate::lossy::LossyDisk;
use crate::machine::{Founding, Machine, Position};
use crate::members::{FIRST, Members};
use crate::record::TxnRecord;
use crate::store::Shared;
use firefly_types::lock;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

/// Small files, so that a full copy takes many steps.
const LIMITS: Limits = Limits { file_bytes: 100, max_run_age: Duration::from_secs(45) };
const MAX_UPLOAD_TIME: Duration = Duration::from_millis(400);

type Objects = BTreeMap<String, Vec<u8>>;
type Contents = BTreeMap<Vec<u8>, Vec<u8>>;

/// The location and the time.
struct World {
    rng: ChaCha8Rng,
    now: Duration,
    /// Offset of the leader's clock.
    epoch_ms: u64,
    objects: Objects,
    /// Files that a mount covers, or that listings lag behind.
    hidden: Objects,
    /// Uploads that timed out and may still arrive.
    in_flight: Objects,
    failure_rate: f64,
    down_until: Duration,
    refuses_deletes: bool,
}

impl World {
    /// Lets the time of a request pass, and decides whether it fails.
    fn request(&mut self, max_time: Duration) -> io::Result<()> {
        self.now += self.rng.random_range(Duration::from_millis(1)..max_time);
        let fails = self.now < self.down_until || self.rng.random_bool(self.failure_rate);
        if fails { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }
}

#[derive(Clone)]
struct Handle(Arc<Mutex<World>>);

impl Handle {
    fn new(seed: u64, objects: Objects) -> Self {
        Self(Arc::new(Mutex::new(World {
            rng: ChaCha8Rng::seed_from_u64(seed),
            now: Duration::ZERO,
            epoch_ms: 1_700_000_000_000,
            objects,
            hidden: Objects::new(),
            in_flight: Objects::new(),
            failure_rate: 0.0,
            down_until: Duration::ZERO,
            refuses_deletes: false,
        })))
    }
}

impl Clock for Handle {
    fn unix_ms(&self) -> u64 {
        let world = lock(&self.0);
        world.epoch_ms + world.now.as_millis() as u64
    }

    fn monotonic(&self) -> Duration {
        lock(&self.0).now
    }
}

const SHORT_REQUEST: Duration = Duration::from_millis(10);

impl Files for Handle {
    fn describe(&self) -> String {
        "the simulated location".into()
    }

    fn prepare(&self) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, after: &str) -> io::Result<Vec<Entry>> {
        let mut world = lock(&self.0);
        world.request(SHORT_REQUEST)?;
        let objects = world.objects.iter().filter(|(name, _)| name.as_str() > after);
        Ok(objects
            .map(|(name, bytes)| Entry { name: name.clone(), bytes: Some(bytes.len() as u64) })
            .collect())
    }

    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let mut world = lock(&self.0);
        let result = world.request(MAX_UPLOAD_TIME);
        match (result.is_ok(), world.rng.random_range(0..3)) {
            (true, _) | (false, 0) => _ = world.objects.insert(name.into(), bytes.into()),
            (false, 1) => _ = world.in_flight.insert(name.into(), bytes.into()),
            _ => {}
        }
        result
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let world = &mut *lock(&self.0);
        world.request(SHORT_REQUEST)?;
        let mut bytes = world.objects.get(name).ok_or(io::ErrorKind::NotFound)?.clone();
        if world.rng.random_bool(world.failure_rate) {
            bytes.pop();
        }
        Ok(bytes)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut world = lock(&self.0);
        world.request(SHORT_REQUEST)?;
        if world.refuses_deletes {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        world.objects.remove(name);
        Ok(())
    }
}

fn new_machine() -> Machine {
    let founding = Founding { store_id: 7, member: FIRST, members: Members::alone(7) };
    Machine::open(&LossyDisk::new(), 1 << 20, founding).unwrap()
}

fn new_copier(machine: &Machine, origin: u64, world: &Handle, bug: Option<InjectedBug>) -> Copier {
    let mut shared = Shared::default();
    (shared.lease, shared.group) = (u64::MAX.into(), (origin << 32).into());
    let (data, writes) = (machine.data.clone(), machine.writes.clone());
    let source = Source { data, writes, shared: Arc::new(shared), started_empty: false, secret: secret() };
    let mut copier = Copier::new(source, Box::new(world.clone()), Box::new(world.clone()), LIMITS);
    copier.bug = bug.into();
    copier
}

struct Simulation {
    rng: ChaCha8Rng,
    bug: Option<InjectedBug>,
    world: Handle,
    machine: Machine,
    copier: Copier,
    /// Every state of the store, with the monotonic time of its commit.
    history: Vec<(Duration, Contents)>,
    /// When a file was last removed or added behind the copier's back, and when one was last corrupted.
    tampered_at: Duration,
    corrupted_at: Duration,
    /// Checks that restored a healthy backup, and steps in which verification had failed.
    restores: usize,
    detections: usize,
}

impl Simulation {
    fn new(seed: u64, bug: Option<InjectedBug>) -> Self {
        let (world, machine) = (Handle::new(!seed, Objects::new()), new_machine());
        let mut simulation = Self {
            rng: ChaCha8Rng::seed_from_u64(seed),
            bug,
            copier: new_copier(&machine, 1, &world, bug),
            world,
            machine,
            history: vec![Default::default()],
            tampered_at: Duration::ZERO,
            corrupted_at: Duration::ZERO,
            restores: 0,
            detections: 0,
        };
        (0..100).for_each(|_| simulation.commit());
        simulation
    }

    fn commit(&mut self) {
        let mut contents = self.history[self.history.len() - 1].1.clone();
        let applied = self.history.len() as u64;
        let key = vec![self.rng.random_range(1..60u8)];
        let value = self.rng.random_bool(0.8).then(|| vec![self.rng.random(); self.rng.random_range(0..60)]);
        // Key 0 names the state.
        let writes: crate::writes::Written =
            [(key, value), (vec![0], Some(applied.to_le_bytes().into()))].into();
        for (key, value) in writes.clone() {
            match value {
                Some(value) => contents.insert(key, value),
                None => contents.remove(&key),
            };
        }
        let change = Change::Transaction(TxnRecord { writes, ..TxnRecord::default() }.encode());
        self.machine.apply(&[Committed { position: Position { applied, term: 1 }, change }]).unwrap();
        self.history.push((self.world.monotonic(), contents));
    }

    fn inject_fault(&mut self) {
        let (rng, handle) = (&mut self.rng, self.world.clone());
        let mut guard = lock(&handle.0);
        let world = &mut *guard;
        let victim =
            world.objects.keys().nth(rng.random_range(0..=world.objects.len())).cloned().unwrap_or_default();
        match rng.random_range(0..11) {
            0 => _ = world.objects.remove(&victim),
            // A lifecycle rule expires the oldest files.
            1 => world.objects.retain(|name, _| *name > victim),
            2 => world.hidden.extend(world.objects.remove_entry(&victim)),
            // A file system is mounted or unmounted.
            3 => std::mem::swap(&mut world.objects, &mut world.hidden),
            4 => {
                world.objects.append(&mut world.hidden);
                // A hidden file may have been corrupted after the last verification that could see it.
                self.corrupted_at = world.now;
            }
            5 => world.objects.append(&mut world.in_flight),
            6 => {
                if let Some(bytes) = world.objects.get_mut(&victim) {
                    let at = rng.random_range(0..bytes.len());
                    bytes[at] ^= 1;
                }
                return self.corrupted_at = world.now;
            }
            7 => return world.down_until = world.now + Duration::from_secs(rng.random_range(1..30)),
            8 => return world.refuses_deletes = rng.random_bool(0.5),
            // A member with another clock becomes the leader.
            9 => {
                world.epoch_ms = world.epoch_ms + rng.random_range(0..200_000) - 100_000;
                return self.copier.reset();
            }
            _ => return self.copier.reset(),
        }
        self.tampered_at = world.now;
    }

    /// A role with an empty directory runs in place of the real one for a while.
    fn run_empty_store(&mut self) -> Result<(), String> {
        let (before, machine) = (self.restore(), new_machine());
        let newest = Listing::read(&self.snapshot(), 0).unwrap();
        // Without its origin file, a run looks like one of an older release.
        let is_marked = newest.finished_runs().all(|run| newest.origins.contains_key(&run[0].run));
        if before.is_err() || !is_marked {
            return Ok(());
        }
        let mut impostor = new_copier(&machine, 2, &self.world, self.bug);
        for _ in 0..20 {
            let pause = impostor.step();
            lock(&self.world.0).now += pause;
        }
        self.copier.reset();
        if self.restore() == before { Ok(()) } else { Err("an empty store displaced the backup".into()) }
    }

    /// The location as it is now, without request failures.
    fn snapshot(&self) -> Handle {
        Handle::new(0, lock(&self.world.0).objects.clone())
    }

    /// The index in `history` of the state that a restore reaches.
    fn restore(&self) -> Result<usize, String> {
        let files = self.snapshot();
        let state =
            locate(&files, false).map_err(|error| error.to_string())?.0.newest.ok_or("there is no backup")?;
        if let Some(name) = state.names.iter().find(|name| read_checked(&files, **name).is_err()) {
            return Err(format!("{} is damaged", name.text()));
        }
        let contents = replay(&files, &state.names);
        let index = contents.get(&[0][..]).ok_or("the restored store is empty")?;
        let index = u64::from_le_bytes(index[..].try_into().unwrap()) as usize;
        assert_eq!(contents, self.history[index].1, "the store never had the restored state");
        Ok(index)
    }

    /// The reported moment in monotonic time, if the backup is reported healthy.
    fn healthy_moment(&self) -> Option<Duration> {
        let status = self.copier.status(String::new());
        let moment = status.moment.filter(|_| status.why.is_none())?.duration_since(UNIX_EPOCH).unwrap();
        Some(moment - Duration::from_millis(lock(&self.world.0).epoch_ms))
    }

    fn step(&mut self, commit_rate: f64) -> Result<(), String> {
        if self.rng.random_bool(commit_rate) {
            self.commit();
        }
        let verified_before = self.copier.verified_at();
        let pause = self.copier.step();
        let is_checked = self.copier.verified_at() != verified_before || self.rng.random_bool(0.01);
        let why = self.copier.status(String::new()).why;
        self.detections += usize::from(why.is_some_and(|why| why.starts_with("verification failed")));
        if let Some((moment, (listed_at, read_at))) = self.healthy_moment().zip(self.copier.verified_at())
            && is_checked
            && listed_at > self.tampered_at
            && read_at > self.corrupted_at
        {
            let index = self.restore().map_err(|why| format!("reported healthy, but {why}"))?;
            if self.history.get(index + 1).is_some_and(|(committed_at, _)| *committed_at < moment) {
                return Err(format!("the restore ends at commit {index}, before the reported moment"));
            }
            self.restores += 1;
        }
        lock(&self.world.0).now += pause + Duration::from_millis(1);
        Ok(())
    }

    fn run(mut self) -> Result<Self, String> {
        let until = |simulation: &Self, seconds| simulation.world.monotonic() < Duration::from_secs(seconds);
        let commit_rate = [0.01, 0.1, 0.4][self.rng.random_range(0..3)];
        // No faults, for long enough that the run is replaced because of its age.
        let mut runs = std::collections::BTreeSet::new();
        while until(&self, 80) {
            self.step(commit_rate)?;
            runs.extend(lock(&self.world.0).objects.keys().last().map(|name| name[..13].to_owned()));
            let age = self.healthy_moment().map(|moment| self.world.monotonic() - moment);
            if age.is_some_and(|age| age > Duration::from_secs(3)) {
                return Err(format!("the backup is {age:?} old without any fault"));
            }
        }
        if runs.len() < 2 {
            return Err("the run was not replaced at its maximum age".into());
        }
        lock(&self.world.0).failure_rate = [0.0, 0.02, 0.1][self.rng.random_range(0..3)];
        while until(&self, 400) {
            match self.rng.random_range(0..1000) {
                0..12 => self.inject_fault(),
                12 => self.run_empty_store()?,
                _ => {}
            }
            self.step(commit_rate)?;
        }
        {
            let world = &mut *lock(&self.world.0);
            (world.failure_rate, world.down_until, world.refuses_deletes) = (0.0, Duration::ZERO, false);
        }
        let mut restores = self.restores;
        while until(&self, 900) && (until(&self, 560) || self.restores == restores) {
            restores = self.restores;
            self.step(0.01)?;
        }
        if self.restores == restores {
            return Err(format!("not healthy after the faults: {:?}", self.copier.status(String::new())));
        }
        while self.copier.flush_step() {}
        if self.restore()? + 1 != self.history.len() {
            return Err("the last commits are missing after closing".into());
        }
        Ok(self)
    }
}

#[test]
fn a_backup_that_is_reported_healthy_can_be_restored() {
    let (mut restores, mut detections) = (0, 0);
    for seed in seeds(20) {
        let simulation = Simulation::new(seed, None).run().unwrap_or_else(|error| {
            panic!("seed {seed}: {error}\nrepeat with FIREFLY_SIM_FROM={seed} FIREFLY_SIM_SEEDS=1 cargo test -p firefly-store reported_healthy")
        });
        restores += simulation.restores;
        detections += simulation.detections;
    }
    println!("{restores} restores, {detections} steps with detected damage");
    assert!(
        restores > 20 * seeds(20).count() && detections > 0,
        "{restores} restores, {detections} detections"
    );
}

#[test]
fn injected_bugs_are_found() {
    use InjectedBug::*;
    for (bug, symptom) in [
        (IgnoresListing, "reported healthy, but"),
        (IgnoresContents, "is damaged"),
        (IgnoresOrigin, "displaced"),
        (StopsDuringCopy, "old without any fault"),
    ] {
        let found = (0..100).find_map(|seed| Simulation::new(seed, Some(bug)).run().err());
        assert!(found.as_ref().is_some_and(|error| error.contains(symptom)), "{bug:?}: {found:?}");
    }
}
