//! The substitute for a memory limit on a node without cgroups. Nothing stops a job that exceeds its request there, but
//! it loses the OOM score that the request earned. So the kernel kills it before a job that keeps to its own.

use crate::files::{Prepare, Status};
use crate::key::Key;
use crate::{oom, state_file, sys};
use std::path::{Path, PathBuf};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(500);

/// Watches the job for the rest of the shim's life, on a thread, because reading a process's memory map can block.
pub(super) fn start(prepare: &Prepare, rank_dir: &Path) {
    let requested = prepare.process_limits.watched_memory_bytes;
    if requested == 0 {
        return;
    }
    let (first, ranks) = (prepare.rank.saturating_sub(prepare.local_rank), prepare.local_world_size.max(1));
    let dir =
        |rank| rank_dir.with_file_name(Key { job: prepare.job, epoch: prepare.epoch, rank }.to_string());
    let dirs: Vec<PathBuf> = (first..first + ranks).map(dir).collect();
    let watch = move || {
        let shim = std::process::id();
        loop {
            std::thread::sleep(INTERVAL);
            // A job exceeds its request only if one rank exceeds an equal share, which is cheaper to find out.
            if sys::used_below(shim, &sys::descendants(shim)).1 > requested / u64::from(ranks) {
                let processes: Vec<u32> = dirs.iter().flat_map(|dir| processes(dir)).collect();
                if processes.iter().copied().filter_map(proportional_bytes).sum::<u64>() > requested {
                    processes.into_iter().for_each(oom::set_max_score);
                }
            }
        }
    };
    if let Err(e) = std::thread::Builder::new().spawn(watch) {
        firefly_types::eprintln!("cannot watch the job's memory: {e}");
    }
}

fn processes(rank_dir: &Path) -> Vec<u32> {
    let status = state_file::read::<Status>(&rank_dir.join("status.json")).ok().flatten();
    let shim = status.map(|status| status.shim).filter(|shim| sys::exists(*shim));
    shim.map_or_else(Vec::new, |shim| sys::descendants(shim.pid.cast_unsigned()))
}

/// A process's memory, with each shared page divided among its users: forked workers share most of theirs.
fn proportional_bytes(pid: u32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
    let kib = text.lines().find_map(|line| line.strip_prefix("Pss:")?.split_whitespace().next());
    Some(kib?.parse::<u64>().ok()? << 10)
}
