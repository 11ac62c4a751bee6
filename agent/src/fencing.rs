//! The markers by which mounts find this node's ranks, and the helper with which they kill fenced ones.

use crate::files::{self, Prepare, State, Status};
use crate::worker::Worker;
use crate::{mounts, processes, state_file, sys};
use firefly_types::NodeId;
use firefly_types::attempts::{
    EXIT_STILL_EXITING, MARKER_DIR, RECORDS_DIR, is_held, marker_path, markers, record_dir, scope_link,
};
use rustix::process::Signal;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// A shim locks its directory of records long before this.
const MAX_UNLOCKED_AGE: Duration = Duration::from_secs(60);

/// Mounts act on markers as root, so no other user may create one.
pub(crate) fn is_supported(mount_source: &str) -> bool {
    rustix::process::geteuid().is_root() && !mount_source.is_empty()
}

/// The name has the node, because agents in containers can share `/run` and have equal paths.
pub(crate) fn marker_of(prepare: &Prepare) -> PathBuf {
    let mut path = marker_path(prepare.attempt_id(), prepare.rank).into_os_string();
    path.push(format!("-{}", NodeId(prepare.node_id)));
    path.into()
}

/// Call it before the rank can write.
pub(crate) fn mark(prepare: &Prepare, rank_dir: &Path) -> io::Result<()> {
    if !is_supported(&prepare.mount_source) {
        return Ok(());
    }
    let unless_present =
        |error: io::Error| if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) };
    files::outside_dir()?;
    files::passage(Path::new(MARKER_DIR)).or_else(unless_present)?;
    std::os::unix::fs::symlink(rank_dir, marker_of(prepare)).or_else(unless_present)
}

/// Exempts the rank's marker from [`sweep`], which cannot flush a detached mount. The next boot removes it.
/// Returns the new marker.
pub(crate) fn keep_marker(prepare: &Prepare) -> PathBuf {
    let marker = marker_of(prepare);
    let kept = marker.with_extension(format!("{}-kept", prepare.rank));
    let _ = fs::hard_link(&marker, &kept);
    kept
}

/// Lets a fence wait for only the changes that mounts know as those of this shim's rank. Without it, they flush everything.
pub(crate) fn limit_scope(marker: &Path, shim: u32) {
    let _ = std::os::unix::fs::symlink(record_dir(shim), scope_link(marker));
}

/// Removes the markers that shims had to leave, once no mount holds writes of their ranks. It can block.
pub(crate) fn sweep(node: NodeId, state_dir: &Path, mount_source: &str) {
    sweep_records();
    let mut left = markers().unwrap_or_default();
    left.retain(|marker| marker.path.to_string_lossy().ends_with(&format!("-{node}")));
    left.retain(|marker| {
        fs::read_link(&marker.path).is_ok_and(|dir| dir.starts_with(state_dir) && !dir.exists())
    });
    // After `umount -l`, the mount's process can still hold writes.
    let is_flushed = |all: Vec<_>| !all.is_empty() && mounts::flush(&all);
    if !left.is_empty() && is_flushed(mounts::list(mount_source)) {
        let files = left.into_iter().flat_map(|marker| [scope_link(&marker.path), marker.path]);
        files.for_each(|path| _ = fs::remove_file(path));
    }
}

/// Removes the records of ranks whose shims were killed.
fn sweep_records() {
    let is_left = |dir: &fs::File| {
        let age = dir.metadata().ok().and_then(|dir| dir.modified().ok()?.elapsed().ok());
        age.is_some_and(|age| age > MAX_UNLOCKED_AGE) && !is_held(dir)
    };
    for dir in fs::read_dir(RECORDS_DIR).into_iter().flatten().flatten() {
        if fs::File::open(dir.path()).is_ok_and(|dir| is_left(&dir)) {
            let _ = scheduler_job::remove_tree(&dir.path());
        }
    }
}

/// Runs `ff shim --fence MARKER...`.
pub(crate) fn helper_main(markers: impl Iterator<Item = OsString>) -> ! {
    let worker = Worker::for_helper(KILL_TIMEOUT);
    let mut ranks: Vec<(PathBuf, PathBuf)> =
        markers.filter_map(|marker| Some((fs::read_link(&marker).ok()?, marker.into()))).collect();
    loop {
        ranks.retain(|(dir, marker)| !kill(&worker, dir, marker));
        if ranks.is_empty() || !worker.has_time() {
            std::process::exit(if ranks.is_empty() { 0 } else { EXIT_STILL_EXITING });
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Kills a rank and its shim, which writes the output files. Returns whether all have exited.
fn kill(worker: &Worker, dir: &Path, marker: &Path) -> bool {
    let status = state_file::read::<Status>(&dir.join("status.json")).ok().flatten();
    let shim = status.as_ref().map(|status| status.shim).filter(|shim| is_alive(*shim));
    // A stopped shim starts nothing, and still inherits the orphans.
    shim.iter().for_each(|shim| sys::signal(*shim, Signal::STOP));
    let prepare = state_file::read::<Prepare>(&dir.join("prepare.json")).ok().flatten();
    let is_cgroup_empty = prepare.and_then(|prepare| prepare.cell).is_none_or(|cgroup| cgroup.kill());
    let Some(shim) = shim else {
        if dir.exists() && status.is_none_or(|status| status.state != State::Exited) {
            processes::kill_shim(worker, dir);
            processes::kill_rank(worker, dir);
        }
        return is_cgroup_empty;
    };
    let descendants = sys::descendants(shim.pid.cast_unsigned()).into_iter();
    let mut victims: Vec<_> =
        descendants.map(|pid| sys::identify(pid.cast_signed())).filter(|one| is_alive(*one)).collect();
    if victims.is_empty() {
        // A shim of 0.5.0 has no records.
        if record_dir(shim.pid.cast_unsigned()).exists() {
            limit_scope(marker, shim.pid.cast_unsigned());
        }
        victims.push(shim);
    }
    victims.into_iter().for_each(|process| sys::signal(process, Signal::KILL));
    false
}

/// A zombie without other threads has closed its files, and does not count.
fn is_alive(process: sys::Process) -> bool {
    firefly_control::process::start_ticks(process.pid) == Some(process.start)
}
