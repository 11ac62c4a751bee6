//! Shared mappings and `sendfile` on two mounts. Neither makes a call that would let a mount check its pages.

use super::{BOUNDARIES, Run, seeds};
use firefly_tests::{Cluster, eventually_within};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

/// Several pages, and a partial one.
const FILE_BYTES: usize = 9 * 4096 + 1234;

/// A node sees another's synced write within 2 s. The rest is a margin for busy machines.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);

/// A shared mapping of a whole file.
pub(super) struct Mapping {
    start: *mut u8,
    len: usize,
    _file: File,
}

impl Mapping {
    pub(super) fn new(path: &Path, is_writable: bool) -> Self {
        let file = File::options().read(true).write(is_writable).open(path).unwrap();
        let len = file.metadata().unwrap().len() as usize;
        let protection = libc::PROT_READ | if is_writable { libc::PROT_WRITE } else { 0 };
        // SAFETY: the kernel chooses an unused address.
        let start = unsafe {
            libc::mmap(std::ptr::null_mut(), len, protection, libc::MAP_SHARED, file.as_raw_fd(), 0)
        };
        assert_ne!(start, libc::MAP_FAILED, "{}", io::Error::last_os_error());
        Self { start: start.cast(), len, _file: file }
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        // SAFETY: the offsets are within the mapping. The reads are volatile, because the content can change.
        (0..self.len).map(|at| unsafe { self.start.add(at).read_volatile() }).collect()
    }

    fn write(&self, at: usize, byte: u8) {
        assert!(at < self.len);
        // SAFETY: the offset is within the mapping.
        unsafe { self.start.add(at).write_volatile(byte) };
    }

    fn sync(&self) {
        // SAFETY: the range is the mapping.
        let result = unsafe { libc::msync(self.start.cast(), self.len, libc::MS_SYNC) };
        assert_eq!(result, 0, "{}", io::Error::last_os_error());
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is the mapping, which is not used again.
        unsafe { libc::munmap(self.start.cast(), self.len) };
    }
}

fn random_bytes(rng: &mut ChaCha8Rng, len: usize) -> Vec<u8> {
    (0..len).map(|_| rng.random()).collect()
}

/// Both nodes write their rows of one file in a random order, then sync or unmap it.
fn fill_rows(run: &Run, rng: &mut ChaCha8Rng, name: &str) {
    let content = random_bytes(rng, FILE_BYTES);
    run.compare(rng.random_range(0..2), |dir| fs::write(dir.join(name), &content));
    let row_bytes = *[1, 7, 400, 4095, 4097].choose(rng).unwrap();
    let map = |dir: &Path| Mapping::new(&dir.join(name), true);
    let (mappings, local) = (run.mounts.each_ref().map(|mount| map(mount)), map(&run.local));
    for _ in 0..200 {
        let row = rng.random_range(0..FILE_BYTES.div_ceil(row_bytes));
        let (mapping, byte) = (&mappings[row % 2], rng.random());
        for at in row * row_bytes..FILE_BYTES.min((row + 1) * row_bytes) {
            [mapping, &local].into_iter().for_each(|mapping| mapping.write(at, byte));
        }
        if rng.random_bool(0.02) {
            mapping.sync();
        }
    }
    let synced = mappings.map(|mapping| rng.random_bool(0.5).then_some(mapping).inspect(Mapping::sync));
    let expected = local.bytes();
    for mount in &run.mounts {
        let found = fs::read(mount.join(name)).unwrap();
        let wrong = found.iter().zip(&expected).filter(|(found, expected)| found != expected).count();
        assert_eq!((found.len(), wrong), (FILE_BYTES, 0), "bytes were lost in rows of {row_bytes}");
    }
    for mapping in synced.iter().flatten() {
        eventually_within(VISIBILITY_TIMEOUT, "a mapping shows the other node's rows", || {
            mapping.bytes() == expected
        });
    }
}

/// Mount 1 overwrites parts of a file, which mount 0 watches with the function that `watch` returns.
fn watch_writes<F: Fn() -> Vec<u8>>(watch: impl Fn(&Run, &Path) -> F) {
    let mut cluster = Cluster::start();
    let mounts = [cluster.mount(), cluster.mount()];
    for seed in seeds() {
        let (run, mut rng) = (Run::new(&mounts, cluster.dir(), seed), ChaCha8Rng::seed_from_u64(seed));
        // An inline file, and one on the chains.
        for len in [3000, FILE_BYTES] {
            let (name, content) = (len.to_string(), random_bytes(&mut rng, len));
            run.compare(1, |dir| fs::write(dir.join(&name), &content));
            let read = watch(&run, &run.mounts[0].join(&name));
            assert!(read() == content);
            for _ in 0..2 {
                let (at, most) = (rng.random_range(0..len), *BOUNDARIES.choose(&mut rng).unwrap());
                let data = random_bytes(&mut rng, most.min(len - at));
                run.compare(1, |dir| {
                    let file = File::options().write(true).open(dir.join(&name))?;
                    file.write_all_at(&data, at as u64)?;
                    file.sync_all()
                });
                let expected = fs::read(run.local.join(&name)).unwrap();
                eventually_within(VISIBILITY_TIMEOUT, "the other node's write is visible", || {
                    read() == expected
                });
            }
        }
    }
}

#[test]
fn writes_of_two_nodes_to_different_bytes_of_a_mapped_page_all_survive() {
    let mut cluster = Cluster::start();
    let mounts = [cluster.mount(), cluster.mount()];
    for seed in seeds() {
        let (run, mut rng) = (Run::new(&mounts, cluster.dir(), seed), ChaCha8Rng::seed_from_u64(seed));
        (0..5).for_each(|nth| fill_rows(&run, &mut rng, &nth.to_string()));
    }
}

#[test]
fn a_mapping_sees_the_synced_writes_of_another_node() {
    watch_writes(|_, path| {
        let mapping = Mapping::new(path, false);
        move || mapping.bytes()
    });
}

#[test]
fn sendfile_sees_the_synced_writes_of_another_node() {
    watch_writes(|run, path| {
        let (file, copy) = (File::open(path).unwrap(), run.local.join("sent"));
        move || {
            let (out, mut offset) = (File::create(&copy).unwrap(), 0);
            while rustix::fs::sendfile(&out, &file, Some(&mut offset), FILE_BYTES).unwrap() > 0 {}
            fs::read(&copy).unwrap()
        }
    });
}
