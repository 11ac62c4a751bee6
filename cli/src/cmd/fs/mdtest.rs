//! `ff fs mdtest`: the rate of small-file operations, on any file system.

use super::print;
use super::threads::join;
use anyhow::{Context as _, Result, bail};
use firefly_console::table::table;
use firefly_context::Global;
use firefly_types::ByteSize;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Barrier;
use std::time::{Duration, Instant};

/// Arguments of `ff fs mdtest`.
#[derive(clap::Args, Clone, Debug)]
pub struct MdtestArgs {
    /// Directory to benchmark, on any file system. The test files are removed afterwards
    pub dir: PathBuf,
    /// Total number of files
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub files: u32,
    /// Number of threads; each uses its own subdirectory
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub threads: u32,
    /// Size of each file
    #[arg(long, default_value = "10KiB")]
    pub size: ByteSize,
}

/// Larger files would measure the disks instead of metadata operations.
const MAX_FILE_BYTES: u64 = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Create,
    Stat,
    Read,
    Remove,
}

impl Phase {
    const ALL: [Self; 4] = [Self::Create, Self::Stat, Self::Read, Self::Remove];

    fn name(self) -> &'static str {
        match self {
            Self::Create => "create, write, close",
            Self::Stat => "stat",
            Self::Read => "open, read, close",
            Self::Remove => "remove",
        }
    }

    fn run(self, path: &Path, content: &[u8], buffer: &mut Vec<u8>) -> std::io::Result<()> {
        match self {
            Self::Create => File::create_new(path)?.write_all(content),
            Self::Stat => fs::symlink_metadata(path).map(drop),
            Self::Read => {
                buffer.clear();
                File::open(path)?.read_to_end(buffer).map(drop)
            }
            Self::Remove => fs::remove_file(path),
        }
    }
}

/// The number of files for thread `nth` of `threads`.
fn share(files: u32, threads: u32, nth: u32) -> u32 {
    files / threads + u32::from(nth < files % threads)
}

/// Runs one phase on all files and returns its duration.
fn measure(phase: Phase, root: &Path, args: &MdtestArgs, content: &[u8]) -> Result<Duration> {
    let barrier = Barrier::new(args.threads as usize + 1);
    let work = |nth: u32| {
        let (dir, mut buffer) = (root.join(nth.to_string()), Vec::new());
        barrier.wait();
        for file in 0..share(args.files, args.threads, nth) {
            let path = dir.join(file.to_string());
            let done = phase.run(&path, content, &mut buffer);
            done.with_context(|| format!("{}: {}", phase.name(), path.display()))?;
        }
        anyhow::Ok(())
    };
    let work = &work;
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..args.threads).map(|nth| scope.spawn(move || work(nth))).collect();
        barrier.wait();
        let started = Instant::now();
        join(threads)?;
        Ok(started.elapsed())
    })
}

/// A test directory that is removed on drop, even after a failure.
struct ScratchDir(PathBuf);

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("ff: cannot remove {}: {error}", self.0.display());
        }
    }
}

pub(super) fn mdtest(args: &MdtestArgs, global: &Global) -> Result<()> {
    if args.size.0 > MAX_FILE_BYTES {
        bail!("--size {} is too large: use at most {}", args.size, ByteSize(MAX_FILE_BYTES));
    }
    let root = args.dir.join(format!("mdtest.{}", std::process::id()));
    fs::create_dir(&root).with_context(|| format!("cannot create {}", root.display()))?;
    let root = ScratchDir(root);
    for nth in 0..args.threads {
        fs::create_dir(root.0.join(nth.to_string()))?;
    }
    let content: Vec<u8> = (0..args.size.0).map(|nth| (nth % 251) as u8).collect();
    let mut results = Vec::new();
    for phase in Phase::ALL {
        let seconds = measure(phase, &root.0, args, &content)?.as_secs_f64();
        results.push((phase, seconds, f64::from(args.files) / seconds.max(1e-9)));
    }
    drop(root);
    if global.json {
        let phases = results.iter().map(
            |(phase, seconds, rate)| json!({ "phase": phase.name(), "seconds": seconds, "per_second": rate }),
        );
        return print(&json!({
            "dir": args.dir,
            "files": args.files,
            "threads": args.threads,
            "bytes": args.size.0,
            "phases": phases.collect::<Vec<Value>>(),
        }));
    }
    println!("{} files of {}, {} threads", args.files, args.size, args.threads);
    let mut out = table(&["PHASE", "FILES/S", "SECONDS"]);
    for (phase, seconds, rate) in results {
        out.add_row([phase.name().to_owned(), format!("{rate:.0}"), format!("{seconds:.2}")]);
    }
    println!("{out}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_share_all_files() {
        for (files, threads) in [(1, 8), (8, 8), (10, 3), (10_001, 256)] {
            let shares: Vec<u32> = (0..threads).map(|nth| share(files, threads, nth)).collect();
            assert_eq!(shares.iter().sum::<u32>(), files);
            assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1);
        }
    }

    #[test]
    fn the_test_directory_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let args = MdtestArgs { dir: dir.path().into(), files: 10, threads: 3, size: ByteSize(100) };
        let root = ScratchDir(dir.path().join("top"));
        (0..3).for_each(|nth| fs::create_dir_all(root.0.join(nth.to_string())).unwrap());
        measure(Phase::Create, &root.0, &args, &[7; 100]).unwrap();
        assert_eq!(fs::read(root.0.join("0/3")).unwrap(), [7; 100]);
        measure(Phase::Create, &root.0, &args, &[7; 100]).unwrap_err();
        drop(root);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
