//! Locks that programs take with `mkdir` or an exclusive create, in a directory that both mounts have used.
//! As on a local disk, a lock never has two holders.

use super::{Run, seeds};
use firefly_tests::Cluster;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

#[derive(Clone, Copy, Debug)]
enum Kind {
    Directory,
    ClosedFile,
    OpenFile,
}

const KINDS: [Kind; 3] = [Kind::Directory, Kind::ClosedFile, Kind::OpenFile];

struct Lock {
    path: PathBuf,
    kind: Kind,
    _file: Option<File>,
}

impl Lock {
    /// `None`: another program holds it.
    fn take(dir: &Path, kind: Kind) -> io::Result<Option<Self>> {
        let path = dir.join(format!("{kind:?}.lock"));
        let made = match kind {
            Kind::Directory => fs::create_dir(&path).map(|()| None),
            Kind::ClosedFile => File::create_new(&path).map(|_| None),
            Kind::OpenFile => File::create_new(&path).map(Some),
        };
        match made {
            Ok(file) => Ok(Some(Self { path, kind, _file: file })),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn release(self) {
        match self.kind {
            Kind::Directory => fs::remove_dir(&self.path).unwrap(),
            Kind::ClosedFile | Kind::OpenFile => fs::remove_file(&self.path).unwrap(),
        }
    }
}

/// Makes so many changes that the mount would like to defer the next ones.
fn keep_busy(dir: &Path, rng: &mut ChaCha8Rng) {
    for _ in 0..rng.random_range(40..80) {
        File::create(dir.join(format!("{:016x}", rng.random::<u64>()))).unwrap();
    }
}

#[test]
fn competing_programs_never_hold_a_lock_together() {
    let mut cluster = Cluster::start();
    let mounts = [cluster.mount(), cluster.mount()];
    for seed in seeds() {
        let run = Run::new(&mounts, cluster.dir(), seed);
        run.compare(1, |dir| fs::write(dir.join("used"), "by both"));
        let holders = KINDS.map(|_| AtomicUsize::new(0));
        let compete = |program: u64| {
            let (dir, mut rng) =
                (&run.mounts[program as usize % 2], ChaCha8Rng::seed_from_u64(seed << 8 | program));
            let mut taken = 0;
            while taken < 15 {
                let nth = rng.random_range(0..KINDS.len());
                let Some(lock) = Lock::take(dir, KINDS[nth]).unwrap() else { continue };
                let others = holders[nth].fetch_add(1, SeqCst);
                if rng.random_bool(0.2) {
                    keep_busy(dir, &mut rng);
                }
                holders[nth].fetch_sub(1, SeqCst);
                lock.release();
                assert_eq!(others, 0, "{:?} had two holders", KINDS[nth]);
                taken += 1;
            }
        };
        std::thread::scope(|scope| {
            for program in 0..4 {
                scope.spawn(move || compete(program));
            }
        });
    }
}

#[test]
fn the_lock_of_a_paused_node_gets_no_second_holder() {
    let mut cluster = Cluster::start();
    let (other, paused) = (cluster.mount(), cluster.mount());
    for seed in seeds() {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let run = Run::new(&[paused.clone(), other.clone()], cluster.dir(), seed);
        run.compare(1, |dir| fs::write(dir.join("used"), "by both"));
        keep_busy(&run.mounts[0], &mut rng);
        // The create of a file that is open holds back the changes behind it.
        let log = File::create(run.mounts[0].join("log")).unwrap();
        let first = rng.random_range(0..KINDS.len());
        let kinds = [0, 1, 2].map(|nth| KINDS[(first + nth) % KINDS.len()]);
        let held = kinds.map(|kind| Lock::take(&run.mounts[0], kind).unwrap().expect("a free lock"));
        cluster.signal_mount(libc::SIGSTOP);
        let seconds = kinds.map(|kind| Lock::take(&run.mounts[1], kind));
        cluster.signal_mount(libc::SIGCONT);
        for (kind, second) in kinds.iter().zip(seconds) {
            assert!(second.unwrap().is_none(), "{kind:?} has two holders");
        }
        held.into_iter().for_each(Lock::release);
        drop(log);
    }
}
