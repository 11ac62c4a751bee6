//! The speed of a directory on any file system, through ordinary system calls.

use super::timing::{Sample, repeat};
use anyhow::{Context as _, Result};
use rustix::fs::{Advice, fadvise};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

/// The size of a sequential access.
pub const SEQUENTIAL_BYTES: usize = 1 << 20;
const PAGE_BYTES: usize = 4096;
const RANDOM_THREADS: usize = 32;

/// Calls `access` with each offset below `size` and a buffer for the data there, and then calls `finish`.
fn sequential(
    size: u64,
    access: impl Fn(u64, &mut [u8]) -> Result<()> + Sync,
    finish: impl Fn() -> Result<()> + Sync,
) -> Result<Sample> {
    repeat(1, SEQUENTIAL_BYTES, |nth, buffer| {
        let offset = nth * SEQUENTIAL_BYTES as u64;
        match size.saturating_sub(offset).min(SEQUENTIAL_BYTES as u64) as usize {
            0 => finish().map(|()| None),
            length => access(offset, &mut buffer[..length]).map(|()| Some(length)),
        }
    })
}

/// Writes `size` bytes durably. `fill` may set the data for each offset.
pub(super) fn write(file: &File, size: u64, fill: impl Fn(u64, &mut [u8]) + Sync) -> Result<Sample> {
    let access = |offset, data: &mut [u8]| {
        fill(offset, data);
        file.write_all_at(data, offset).context("cannot write the test file")
    };
    sequential(size, access, || file.sync_all().context("cannot fsync the test file"))
}

/// Reads `size` bytes from the disk, and gives them to `check`.
pub(super) fn read(
    file: &File,
    size: u64,
    check: impl Fn(u64, &[u8]) -> Result<()> + Sync,
) -> Result<Sample> {
    fadvise(file, 0, None, Advice::DontNeed).context("cannot drop the test file from the page cache")?;
    let access = |offset, data: &mut [u8]| {
        file.read_exact_at(data, offset).context("cannot read the test file")?;
        check(offset, data)
    };
    sequential(size, access, || Ok(()))
}

/// The offset of access `nth`. The golden-ratio sequence is uniform, and visits most pages before it repeats one.
fn random_offset(nth: u64, pages: u64) -> u64 {
    let golden = (u128::from(nth.wrapping_mul(0x9e37_79b9_7f4a_7c15)) * u128::from(pages)) >> 64;
    golden as u64 * PAGE_BYTES as u64
}

/// Accesses random pages, with `O_DIRECT` if the file system supports it.
fn random(
    path: &Path,
    size: u64,
    duration: Duration,
    access: fn(&File, &mut [u8], u64) -> io::Result<()>,
) -> Result<Sample> {
    let open = |flags| File::options().read(true).write(true).custom_flags(flags | libc::O_DSYNC).open(path);
    let (file, started) = (open(libc::O_DIRECT).or_else(|_| open(0))?, Instant::now());
    repeat(RANDOM_THREADS, 2 * PAGE_BYTES, |nth, buffer| {
        if started.elapsed() >= duration {
            return Ok(None);
        }
        // O_DIRECT needs an aligned buffer.
        let start = buffer.as_ptr().align_offset(PAGE_BYTES);
        access(&file, &mut buffer[start..][..PAGE_BYTES], random_offset(nth, size / PAGE_BYTES as u64))?;
        Ok(Some(PAGE_BYTES))
    })
}

/// Runs the phases on a file of `size` in each of `dirs`, in turns. A random phase lasts for `duration`.
/// Returns the name of each phase, with a sample for each directory.
pub fn measure_large_file(
    dirs: &[&Path],
    size: u64,
    duration: Duration,
) -> Result<Vec<(&'static str, Vec<Sample>)>> {
    type Phase<'a> = &'a dyn Fn(&Path) -> Result<Sample>;
    let phases: [(&str, Phase); 4] = [
        ("write, then fsync", &|path| write(&File::options().write(true).open(path)?, size, |_, _| ())),
        ("read", &|path| read(&File::open(path)?, size, |_, _| Ok(()))),
        ("random read, 4 KiB, 32 at once", &|path| random(path, size, duration, File::read_exact_at)),
        ("random write, 4 KiB, 32 at once, durable", &|path| {
            random(path, size, duration, |file, data, offset| file.write_all_at(data, offset))
        }),
    ];
    let (mut files, mut results) = (Vec::new(), Vec::new());
    for dir in dirs {
        let file = tempfile::NamedTempFile::with_prefix_in("bench.", dir);
        files.push(file.context("cannot create a test file")?.into_temp_path());
    }
    for (name, run) in phases {
        let samples =
            files.iter().map(|file| run(file).with_context(|| format!("{name}: {}", file.display())));
        results.push((name, samples.collect::<Result<_>>()?));
    }
    for file in files {
        file.close().unwrap_or_else(|error| tracing::warn!("cannot remove the test file: {error}"));
    }
    Ok(results)
}

/// Runs the phases on so many `files` of `size`. Each thread has its own directory in `dir`.
pub fn measure_small_files(
    dir: &Path,
    files: u64,
    threads: u64,
    size: u64,
) -> Result<Vec<(&'static str, Sample)>> {
    let root = tempfile::TempDir::with_prefix_in("mdtest.", dir).context("cannot create a test directory")?;
    (0..threads).try_for_each(|thread| fs::create_dir(root.path().join(thread.to_string())))?;
    let content: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
    type Phase<'a> = &'a (dyn Fn(&Path, &mut Vec<u8>) -> io::Result<()> + Sync);
    let phases: [(&str, Phase); 4] = [
        ("create, write, close", &|path, _| File::create_new(path)?.write_all(&content)),
        ("stat", &|path, _| fs::symlink_metadata(path).map(drop)),
        ("open, read, close", &|path, buffer| File::open(path)?.read_to_end(buffer).map(|_| buffer.clear())),
        ("remove", &|path, _| fs::remove_file(path)),
    ];
    let mut results = Vec::new();
    for (name, run) in phases {
        let step = |nth: u64, buffer: &mut Vec<u8>| {
            if nth >= files {
                return Ok(None);
            }
            let path = root.path().join(format!("{}/{}", nth % threads, nth / threads));
            run(&path, buffer).map(|()| Some(0)).with_context(|| format!("{name}: {}", path.display()))
        };
        results.push((name, repeat(threads as usize, 0, step)?));
    }
    root.close().unwrap_or_else(|error| tracing::warn!("cannot remove the test directory: {error}"));
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_offsets_are_in_the_file_and_uniform() {
        let pages = 1000;
        let visited: Vec<u64> = (0..pages).map(|nth| random_offset(nth, pages) / PAGE_BYTES as u64).collect();
        assert!(visited.iter().all(|page| *page < pages));
        let mut tenths = [0; 10];
        visited.iter().for_each(|page| tenths[(page / 100) as usize] += 1);
        assert!(tenths.iter().all(|count| (90..=110).contains(count)), "{tenths:?}");
    }

    #[test]
    fn a_file_is_written_and_read_up_to_its_size() {
        let (file, size) = (tempfile::NamedTempFile::new().unwrap(), 3 << 19);
        let written = write(file.as_file(), size, |offset, data| data.fill((offset >> 20) as u8)).unwrap();
        assert_eq!(fs::read(&file).unwrap(), [vec![0; 1 << 20], vec![1; 1 << 19]].concat());
        for sample in [written, read(file.as_file(), size, |_, _| Ok(())).unwrap()] {
            assert_eq!(
                (sample.accesses, (sample.bytes_per_second * sample.seconds).round() as u64),
                (2, size)
            );
        }
        let second = Duration::from_secs(1);
        let sample = random(file.path(), size, second, |file, data, offset| file.write_all_at(data, offset));
        assert!(sample.unwrap().p99_ms > 0.0);
        assert_eq!(file.as_file().metadata().unwrap().len(), size);
    }

    #[test]
    fn test_files_are_removed_after_success_and_after_failure() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, absent) = (dir.path(), dir.path().join("absent"));
        let phases = measure_large_file(&[dir, dir], 1 << 20, Duration::ZERO).unwrap();
        assert!(phases.len() == 4 && phases.iter().all(|(_, samples)| samples.len() == 2));
        let error = measure_large_file(&[dir, &absent], 1 << 20, Duration::ZERO).unwrap_err();
        assert!(format!("{error:#}").contains("absent"), "{error:#}");
        let phases = measure_small_files(dir, 10, 3, 100).unwrap();
        assert!(phases.len() == 4 && phases.iter().all(|(_, sample)| sample.accesses == 10));
        assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
    }
}
