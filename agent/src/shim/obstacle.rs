//! Killed processes that cannot exit. The kernel makes them wait for a lock, whose holder waits for fs3.

use crate::check_result::clean;
use crate::checks::unkillable;
use crate::mounts::{self, MountState};
use crate::sys;
use firefly_types::procfs;
use std::collections::BTreeSet;

/// The scheduler keeps only a short description.
const MAX_NAMED_HOLDERS: usize = 3;

/// Describes why the shim's killed descendants have not exited, if fs3 is the likely reason. It can block.
pub(super) fn find(mount_source: &str) -> Option<String> {
    let own = sys::descendants(std::process::id());
    let stuck: Vec<(u32, String)> = own.iter().filter_map(|pid| Some((*pid, stuck_thread(*pid)?))).collect();
    stuck.first()?;
    mounts::list(mount_source).iter().find_map(|mount| {
        let MountState::Serving(affected) = mounts::state(&mount.mountpoint) else { return None };
        // The mount releases a killed process whose own request has reached it.
        let (pid, name) = stuck.iter().find(|(pid, _)| !affected.waiting.contains(pid))?;
        let mut named = BTreeSet::new();
        let describe = |(thread, operation): &(u32, String)| {
            let status = procfs::read(&format!("/proc/{thread}/status")).ok()?;
            let field = |name| status.lines().find_map(|line| Some(line.strip_prefix(name)?.trim()));
            let holder: u32 = field("Tgid:")?.parse().ok().filter(|pid| !own.contains(pid) && named.insert(*pid))?;
            Some(format!("{holder} ({}, in {operation})", clean(field("Name:")?)))
        };
        let holders: Vec<_> = affected.lock_holders.iter().filter_map(describe).take(MAX_NAMED_HOLDERS).collect();
        holders.first()?;
        Some(format!(
            "the killed process {pid} ({name}) waits for a kernel lock, probably of process {}, which waits for fs3; \
             kill that process, or see `ff status`",
            holders.join(" or ")
        ))
    })
}

/// The name of a killed thread of the process that is in uninterruptible sleep.
fn stuck_thread(pid: u32) -> Option<String> {
    std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten().find_map(|thread| {
        Some(clean(unkillable(&procfs::read(thread.path().join("status").to_str()?).ok()?)?))
    })
}
