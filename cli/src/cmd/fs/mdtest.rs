//! `ff fs mdtest`: the rate of small-file operations, on any file system.

use super::print;
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::Global;
use firefly_doctor::bench::directory::measure_small_files;
use firefly_types::ByteSize;
use serde_json::{Value, json};
use std::path::PathBuf;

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

pub(super) fn mdtest(args: &MdtestArgs, global: &Global) -> Result<()> {
    if args.size.0 > MAX_FILE_BYTES {
        bail!("--size {} is too large: use at most {}", args.size, ByteSize(MAX_FILE_BYTES));
    }
    let results = measure_small_files(&args.dir, args.files.into(), args.threads.into(), args.size.0)?;
    let results =
        results.iter().map(|(phase, sample)| (*phase, sample.seconds, sample.accesses_per_second()));
    if global.json {
        let phases = results
            .map(|(phase, seconds, rate)| json!({ "phase": phase, "seconds": seconds, "per_second": rate }));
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
        out.add_row([phase.to_owned(), format!("{rate:.0}"), format!("{seconds:.2}")]);
    }
    println!("{out}");
    Ok(())
}
