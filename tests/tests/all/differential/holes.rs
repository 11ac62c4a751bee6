//! Punches of huge ranges that are mostly holes.

use super::{BOUNDARIES, Run, seeds};
use firefly_tests::{Cluster, eventually};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// A request for each of its chunks would take many minutes.
const FILE_BYTES: u64 = 4 << 40;

fn punch_around_islands(run: &Run, mut rng: ChaCha8Rng) {
    let open = |dir: &Path| File::options().read(true).write(true).open(dir.join("sparse"));
    run.compare(0, |dir| File::create(dir.join("sparse"))?.set_len(FILE_BYTES));
    let islands = [(); 8]
        .map(|()| (rng.random_range(0..FILE_BYTES - (4 << 20)), *BOUNDARIES.choose(&mut rng).unwrap()));
    for has_second_writer in [false, true] {
        let _second = has_second_writer.then(|| open(&run.mounts[1]).unwrap());
        let [from, to] =
            [(); 2].map(|()| islands.choose(&mut rng).map(|(at, len)| at + *len as u64 / 2).unwrap());
        run.compare(0, |dir| {
            // These data are not in the file's hole map yet.
            let file = open(dir)?;
            islands.iter().try_for_each(|(at, len)| file.write_all_at(&vec![7; *len], *at))?;
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&file, flags, 1, from.min(to))?;
            Ok(fallocate(&file, flags, from.max(to) + 1, FILE_BYTES)?)
        });
        for (at, len) in islands {
            run.compare(rng.random_range(0..2), |dir| {
                let mut data = vec![1; len];
                File::open(dir.join("sparse"))?.read_exact_at(&mut data, at).map(|()| data)
            });
        }
    }
}

#[test]
fn a_punch_skips_the_holes_and_no_data() {
    let mut cluster = Cluster::start();
    let mounts = [cluster.mount(), cluster.mount()];
    for seed in seeds() {
        let run = Run::new(&mounts, cluster.dir(), seed);
        let program = std::thread::spawn(move || punch_around_islands(&run, ChaCha8Rng::seed_from_u64(seed)));
        eventually("the punches end", || program.is_finished());
        program.join().unwrap();
    }
}
