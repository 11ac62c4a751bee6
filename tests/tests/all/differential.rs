//! Seeded, concurrent programs on two real mounts, compared with a local directory and with POSIX's rule for listings.
//!
//! Each program owns its files, so its results do not depend on timing. It picks a mount for each call.
//! The submodules add shared mappings, lock files, huge holes and partial outages.
//!
//! | Limit | Size | Exceeded by |
//! | --- | --- | --- |
//! | A FUSE listing reply; glibc's buffer | 4 to 128 KiB | [`NAMES`] of 60 bytes on average |
//! | A page of the mount; of the server | 500; 1,024 entries | [`NAMES`] |
//! | A batch of changes or closes; of acknowledgements | 256; 2,048 | [`NAMES`] |
//! | The journal | 8,192 changes | [`LONG_RUN_NAMES`] |
//! | The metadata cache | 64 KiB on one mount | [`NAMES`] |
//! | A kernel page; inline data; a copied write; a FUSE request and a staged file; a chunk | [`BOUNDARIES`] | Offsets and lengths around each |

mod holes;
mod lock_files;
mod mappings;
mod outages;

use firefly_sim::posix::Lifetimes;
use firefly_tests::Cluster;
use firefly_types::lock;
use fs3_mount::How;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::fs::{RawDir, SeekFrom, seek};
use std::fs::{self, File};
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;

const NAMES: usize = 2400;
const LONG_RUN_NAMES: usize = 9000;
const BOUNDARIES: [usize; 6] = [1, 4 << 10, 16 << 10, 64 << 10, 1 << 20, 4 << 20];
const PROGRAMS: usize = 2;

/// One directory, on each mount and on the local disk.
struct Run {
    mounts: [PathBuf; 2],
    local: PathBuf,
    start: Instant,
    lifetimes: Mutex<Lifetimes>,
    listings: Mutex<Vec<(Vec<String>, Range<u64>)>>,
}

struct Program<'a> {
    run: &'a Run,
    rng: ChaCha8Rng,
    names: Vec<String>,
}

fn metadata_requests(dir: &Path) -> u64 {
    firefly_tests::metadata_requests(dir.parent().unwrap())
}

fn sizes(dir: &Path) -> io::Result<std::collections::BTreeMap<std::ffi::OsString, u64>> {
    fs::read_dir(dir)?
        .map(|entry| entry.and_then(|entry| Ok((entry.file_name(), entry.metadata()?.len()))))
        .collect()
}

/// The seeds of a submodule's test. `make faults` runs more than one.
fn seeds() -> impl Iterator<Item = u64> {
    let all = crate::mounts::number("FIREFLY_FAULTS_SEED").map_or(1..2, |seed| seed * 100..seed * 100 + 4);
    all.inspect(|seed| println!("seed {seed}"))
}

impl Run {
    /// Creates the directory for a seed through the first mount.
    fn new(mounts: &[PathBuf; 2], local: &Path, seed: u64) -> Self {
        let name = format!("seed-{seed}");
        let run = Self {
            mounts: mounts.each_ref().map(|top| top.join(&name)),
            local: local.join(&name),
            start: Instant::now(),
            lifetimes: Mutex::default(),
            listings: Mutex::default(),
        };
        run.compare(0, |dir| fs::create_dir(dir));
        run
    }

    fn now(&self) -> u64 {
        self.start.elapsed().as_nanos() as u64
    }

    /// Makes the call on a mount and on the local disk. Returns when it ran.
    #[track_caller]
    fn compare<T: PartialEq>(&self, mount: usize, call: impl Fn(&Path) -> io::Result<T>) -> Range<u64> {
        let begin = self.now();
        let found = call(&self.mounts[mount]).unwrap();
        let during = begin..self.now();
        assert!(found == call(&self.local).unwrap(), "mount {mount} differs from the local disk");
        during
    }

    /// Changes each file on mount 1 while listing it, after mount 0 has cached them all.
    fn change_all(&self, change: impl Fn(&Path) -> io::Result<()>) {
        // The server grants no lease on an inode that another node has changed recently.
        firefly_tests::eventually("mount 0 has cached the directory", || {
            let before = metadata_requests(&self.mounts[0]);
            self.compare(0, sizes);
            metadata_requests(&self.mounts[0]) - before < 3
        });
        let files = sizes(&self.local).unwrap().len() as u64;
        let before = self.mounts.each_ref().map(|mount| metadata_requests(mount));
        self.compare(1, |dir| {
            fs::read_dir(dir)?.try_for_each(|entry| change(&entry?.path()))?;
            File::open(dir)?.sync_all()
        });
        let [reader, writer] = [0, 1].map(|mount| metadata_requests(&self.mounts[mount]) - before[mount]);
        println!("{files} files: {writer} requests of the writer, {reader} of the reader");
        // A round of recalls takes a poll and an acknowledgement.
        assert!(reader < 2 * writer + files / 2, "the server recalls the files of a batch one by one");
        self.compare(0, sizes);
    }
}

impl Program<'_> {
    fn new_name(&mut self) -> String {
        format!("{:016x}{}", self.rng.random::<u64>(), "-".repeat(self.rng.random_range(0..88)))
    }

    fn size(&mut self) -> usize {
        BOUNDARIES.choose(&mut self.rng).unwrap() - 1 + self.rng.random_range(0..3)
    }

    fn create(&mut self, mount: usize) {
        let name = self.new_name();
        let call = self.run.compare(mount, |dir| File::create_new(dir.join(&name)).map(drop));
        lock(&self.run.lifetimes).created(&name, call);
        self.names.push(name);
    }

    /// `listed` are the names so far. Programs tend to delete or rename those that they have just seen.
    fn change(&mut self, listed: &[(String, u64)]) {
        let (run, mount) = (self.run, self.rng.random_range(0..2));
        // Data calls share a few files, so that they build on each other.
        let file = self.names[self.rng.random_range(0..3)].clone();
        let open = |dir: &Path, appends| File::options().write(true).append(appends).open(dir.join(&file));
        let (at, data) = (self.size() as u64, vec![self.rng.random::<u8>(); self.size()]);
        match self.rng.random_range(0..12) {
            0..3 => return self.create(mount),
            kind @ 3..9 => {
                let seen = listed
                    .iter()
                    .rev()
                    .find_map(|(name, _)| self.names[3..].iter().position(|own| own == name));
                let old = self.names.swap_remove(3 + seen.unwrap_or(0));
                let new = (kind < 5).then(|| self.new_name());
                let call = run.compare(mount, |dir| match &new {
                    Some(new) => fs::rename(dir.join(&old), dir.join(new)),
                    None => fs::remove_file(dir.join(&old)),
                });
                lock(&run.lifetimes).removed(&old, call.clone());
                new.iter().for_each(|new| lock(&run.lifetimes).created(new, call.clone()));
                return self.names.extend(new);
            }
            9 => run.compare(mount, |dir| open(dir, false)?.write_all_at(&data, at)),
            10 => run.compare(mount, |dir| open(dir, true)?.write_all(&data)),
            _ => run.compare(mount, |dir| open(dir, false)?.set_len(at)),
        };
        run.compare(self.rng.random_range(0..2), |dir| fs::read(dir.join(&file)));
    }

    /// Lists the directory from its start. With `is_busy`, it makes changes and seeks back between the calls.
    fn list(&mut self, dir: &File, is_busy: bool) {
        let (begin, mut listed) = (self.run.now(), Vec::<(String, u64)>::new());
        seek(dir, SeekFrom::Start(0)).unwrap();
        loop {
            let mut buffer = vec![
                MaybeUninit::uninit();
                *[512, 4 << 10, 32 << 10, 128 << 10].choose(&mut self.rng).unwrap()
            ];
            let (mut entries, count) = (RawDir::new(dir, &mut buffer), listed.len());
            while let Some(entry) = entries.next() {
                let entry = entry.unwrap();
                listed.push((entry.file_name().to_str().unwrap().to_owned(), entry.next_entry_cookie()));
                if entries.is_buffer_empty() {
                    break;
                }
            }
            if listed.len() == count {
                break;
            }
            if is_busy {
                self.change(&listed);
                if self.rng.random_bool(0.25) {
                    listed.truncate(listed.len().saturating_sub(self.rng.random_range(0..700)).max(1));
                    seek(dir, SeekFrom::Start(listed.last().unwrap().1)).unwrap();
                }
            }
        }
        let names = listed.into_iter().map(|(name, _)| name).filter(|name| !name.starts_with('.'));
        lock(&self.run.listings).push((names.collect(), begin..self.run.now()));
    }

    fn work(&mut self, rounds: usize) {
        for _ in 0..rounds {
            let mount = self.run.mounts.choose(&mut self.rng).unwrap();
            // The first two passes fill every cache.
            self.list(&File::open(mount).unwrap(), false);
            let dir = File::open(mount).unwrap();
            [false, true].into_iter().for_each(|is_busy| self.list(&dir, is_busy));
        }
    }
}

fn run(seeds: impl Iterator<Item = u64>, names: usize, rounds: usize) {
    let mut cluster = Cluster::start();
    let small = How { relaxed_close: true, metadata_cache: Some("64KiB".parse().unwrap()), ..How::default() };
    let plain = cluster.mount();
    let mounts = [cluster.mount_as(How { metadata_cache: None, ..small }), cluster.mount_as(small)];
    for seed in seeds {
        println!("seed {seed}");
        let mut run = Run::new(&mounts, cluster.dir(), seed);
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut programs = [(); PROGRAMS].map(|()| Program {
            run: &run,
            rng: ChaCha8Rng::from_rng(&mut rng),
            names: Vec::new(),
        });
        (0..names).for_each(|nth| programs[nth % PROGRAMS].create(0));
        // Alone first, because the changes of the others would keep the caches empty.
        programs.iter_mut().for_each(|program| program.work(1));
        std::thread::scope(|scope| {
            for mut program in programs {
                scope.spawn(move || program.work(rounds));
            }
        });
        for (listed, during) in lock(&run.listings).iter() {
            assert_eq!(lock(&run.lifetimes).check(listed, during), Ok(()));
        }
        // A mount defers only changes of cached entries.
        run.mounts[1] = plain.join(run.local.file_name().unwrap());
        if seed % 2 == 0 {
            run.change_all(|path| fs::rename(path, path.with_extension("new")));
        }
        run.change_all(|path| fs::remove_file(path));
    }
}

#[test]
fn mounts_give_the_results_of_a_local_disk() {
    run(1..2, NAMES, 1);
}

#[test]
#[ignore = "takes a minute or more; make faults runs it"]
fn mounts_give_the_results_of_a_local_disk_with_more_seeds() {
    let first = crate::mounts::number("FIREFLY_FAULTS_SEED").unwrap_or(1) * 100;
    run(first..first + 2, LONG_RUN_NAMES, 5);
}
