//! Cgroups that enforce a job's resource limits and track all of its processes, including daemons.
//!
//! ```text
//! the agent's cgroup/
//!   firefly-agent/    the processes that were in the agent's cgroup; only with cgroup v2
//!   firefly-…/        the limits of all jobs together; named after the agent's state directory
//!     j3.a1/          the job's limits on this node
//!       r0/           the processes of one rank
//! ```
//!
//! cgroup v1 has one such tree per controller, and v2 has a single one. The agent creates a rank's
//! cgroups, and the rank's shim removes them.

mod devices;
mod layout;
mod leaf;
mod limits;
mod pool;

use crate::config::JobLimits;
use crate::features::Feature;
use crate::key::Key;
use crate::sys;
use firefly_proto::scheduler as wire;
use layout::OwnCgroups;
use limits::{Limits, Setting, Version, number};
pub(crate) use pool::{Machine, Pool, kernel_processes};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Time for killed processes to exit, unless they are stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// Controllers without which no limits are enforced.
const REQUIRED_CONTROLLERS: [&str; 2] = ["memory", "pids"];

/// The cgroups of all jobs of one agent.
#[derive(Clone, Debug)]
pub(crate) struct JobCgroups {
    version: Version,
    /// For each hierarchy: its controllers and the parent directory of all jobs.
    trees: Vec<(Vec<String>, PathBuf)>,
    /// The parent directory of all jobs under the v1 devices controller. Only ranks with device
    /// rules join it.
    devices: Option<PathBuf>,
    pool: Pool,
    /// The optional features that do not work, with the cause.
    missing: BTreeMap<Feature, String>,
}

impl JobCgroups {
    /// Finds the hierarchies and checks that a process can join them. The error says why limits
    /// cannot be enforced.
    pub(crate) fn open(state_dir: &Path, limits: &JobLimits) -> Result<Self, String> {
        let own =
            OwnCgroups::read().map_err(|e| format!("cannot read the agent's cgroups from /proc: {e}"))?;
        let name = name(state_dir).map_err(|e| e.to_string())?;
        let devices = own.by_controller.get("devices").map(|own| own.join(&name));
        let (version, trees) = trees(own, &name)?;
        let parents = Vec::from_iter(trees.iter().filter_map(|(_, jobs)| Some(jobs.parent()?.to_owned())));
        let pool = Pool::new(Machine::read(&parents), limits);
        let mut groups = Self { version, trees, devices, pool, missing: BTreeMap::new() };
        let has_cpu =
            groups.trees.iter().any(|(controllers, _)| controllers.iter().any(|name| name == "cpu"));
        let no_cpu = match has_cpu {
            // It cannot be enabled while real-time processes are outside the root cgroup, for example.
            true => groups.probe().err().map(|e| format!("cannot use the cgroup controller cpu: {e}")),
            false => Some("the cgroup controller cpu is not available".into()),
        };
        if let Some(cause) = no_cpu {
            groups.trees.iter_mut().for_each(|(controllers, _)| controllers.retain(|name| name != "cpu"));
            groups.trees.retain(|(controllers, _)| !controllers.is_empty());
            groups.probe().map_err(|e| format!("the agent cannot use cgroups: {e}"))?;
            groups.missing.insert(Feature::CpuLimit, cause);
        }
        if let Err(e) = groups.probe_device_filter() {
            groups.missing.insert(Feature::DeviceFilter, format!("cannot set device rules: {e}"));
        }
        Ok(groups)
    }

    pub(crate) fn pool(&self) -> Pool {
        self.pool
    }

    /// The reason why a feature does not work with these cgroups, if there is one.
    pub(crate) fn missing(&self, feature: Feature) -> Option<String> {
        self.missing.get(&feature).cloned()
    }

    fn probe_device_filter(&self) -> io::Result<()> {
        // No job has the number 0.
        let key = Key { job: 0, epoch: 0, rank: 0 };
        let mut cgroup = self.create(&key.attempt(), "r0", Limits::default())?;
        let outcome = self.deny_gpus(&mut cgroup, key, &[0]);
        cgroup.remove();
        outcome
    }

    /// Checks that a process can join a cgroup with limits, then removes that cgroup.
    fn probe(&self) -> io::Result<()> {
        let limits = Limits { memory_bytes: 1 << 30, cores: 1, processes: 100 };
        let outcome = self.create("try", "r0", limits).and_then(|cgroup| {
            let procs_files = cgroup.procs_files()?;
            let mut command = Command::new("/");
            // SAFETY: the child only writes to open files between fork and exit.
            unsafe {
                command.pre_exec(move || {
                    enter(&procs_files)?;
                    Err(io::Error::from_raw_os_error(libc::ECANCELED))
                });
            }
            command.spawn().map(drop)
        });
        self.cgroup("try", "r0", limits).remove();
        match outcome {
            Err(e) if e.raw_os_error() == Some(libc::ECANCELED) => Ok(()),
            outcome => outcome,
        }
    }

    fn cgroup(&self, job: &str, rank: &str, limits: Limits) -> RankCgroup {
        RankCgroup { dirs: self.trees.iter().map(|(_, jobs)| jobs.join(job).join(rank)).collect(), limits }
    }

    /// Creates the cgroups that limit a rank to its job's allocation.
    pub(crate) fn create_for_rank(&self, key: Key, order: &wire::PrepareRank) -> io::Result<RankCgroup> {
        let limits = Limits {
            memory_bytes: order.part.map_or(0, |part| part.memory_bytes),
            cores: order.part.map_or_else(cores, |part| part.cores.max(order.local_world_size)),
            processes: self.pool.processes_per_job,
        };
        self.create(&key.attempt(), &format!("r{}", key.rank), limits)
    }

    /// Denies a rank access to the GPUs with these device minors.
    pub(crate) fn deny_gpus(&self, cgroup: &mut RankCgroup, key: Key, minors: &[u32]) -> io::Result<()> {
        if self.version == Version::Two {
            return cgroup.dirs.iter().try_for_each(|dir| devices::deny(Version::Two, dir, minors));
        }
        let missing = || io::Error::other("the cgroup controller devices is not available");
        let dir =
            self.devices.as_ref().ok_or_else(missing)?.join(key.attempt()).join(format!("r{}", key.rank));
        // The last rank of another job may remove the shared parent directory meanwhile.
        fs::create_dir_all(&dir).or_else(|_| fs::create_dir_all(&dir))?;
        cgroup.dirs.push(dir.clone());
        devices::deny(Version::One, &dir, minors)
    }

    fn create(&self, job: &str, rank: &str, limits: Limits) -> io::Result<RankCgroup> {
        let create = || -> io::Result<RankCgroup> {
            for (controllers, jobs) in &self.trees {
                self.create_in(jobs, controllers, job, rank, limits)?;
            }
            Ok(self.cgroup(job, rank, limits))
        };
        match create() {
            // The last rank of another job has just removed the shared parent directory.
            Err(e) if e.kind() == io::ErrorKind::NotFound => create(),
            made => made,
        }
    }

    fn create_in(
        &self,
        jobs: &Path,
        controllers: &[String],
        job: &str,
        rank: &str,
        limits: Limits,
    ) -> io::Result<()> {
        let has = |name: &str| controllers.iter().any(|controller| controller == name);
        create_dir(jobs)?;
        if self.version == Version::Two {
            for above in [jobs.parent().unwrap_or(jobs), jobs] {
                for name in ["memory", "pids", "cpu"].into_iter().filter(|name| has(name)) {
                    leaf::enable_controller(above, name)?;
                }
            }
        }
        let hierarchy = jobs.join("memory.use_hierarchy");
        if fs::read_to_string(&hierarchy).is_ok_and(|text| text.trim() == "0") {
            write(&hierarchy, "1")?;
        }
        let used_bytes = first_number(jobs, &["memory.current", "memory.usage_in_bytes"]).unwrap_or(0);
        let job = jobs.join(job);
        create_dir(&job)?;
        let (all, own) = (self.pool.settings(self.version, used_bytes), limits.settings(self.version));
        for (dir, settings) in [(jobs, all), (&job, own)] {
            for setting in settings.iter().filter(|setting| has(setting.controller)) {
                apply(dir, setting)?;
            }
        }
        create_dir(&job.join(rank))
    }

    /// Kills the processes and removes the cgroups of ranks that are no longer `known`.
    pub(crate) fn sweep(&self, known: impl Fn(&str, &str) -> bool) {
        for jobs in self.trees.iter().map(|(_, jobs)| jobs).chain(&self.devices) {
            for (job, name) in subdirs(jobs) {
                for (rank, _) in subdirs(&job).into_iter().filter(|(_, rank)| !known(&name, rank)) {
                    RankCgroup { dirs: vec![rank], limits: Limits::default() }.remove();
                }
                // Fails if the cgroup is still in use.
                let _ = fs::remove_dir(job);
            }
            let _ = fs::remove_dir(jobs);
        }
    }
}

/// The cgroups of one rank.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RankCgroup {
    /// One directory per hierarchy.
    #[serde(rename = "folders")]
    dirs: Vec<PathBuf>,
    limits: Limits,
}

impl RankCgroup {
    /// Opens the `cgroup.procs` files for [`enter`].
    pub(crate) fn procs_files(&self) -> io::Result<Vec<File>> {
        let open = |dir: &PathBuf| OpenOptions::new().write(true).open(dir.join("cgroup.procs"));
        self.dirs.iter().map(open).collect()
    }

    /// Sends SIGKILL to all of the rank's processes and prevents new forks. Returns true if none is
    /// left.
    pub(crate) fn kill(&self) -> bool {
        let mut is_empty = true;
        for dir in &self.dirs {
            if write(&dir.join("cgroup.kill"), "1").is_err() {
                // cgroup v1 and kernels before 5.14 have no `cgroup.kill`. Block forks first, or a
                // fork bomb would outrun the kills.
                let _ = write(&dir.join("cgroup.freeze"), "1");
                let _ = write(&dir.join("pids.max"), "0");
                let group = dir.iter().rev().take(3).collect::<Vec<_>>();
                let group: PathBuf = group.into_iter().rev().collect();
                processes(dir).into_iter().for_each(|pid| sys::kill_in_group(pid, &group));
            }
            is_empty &= processes(dir).is_empty();
        }
        is_empty
    }

    /// The out-of-memory message, if the kernel OOM-killed a process of this rank.
    pub(crate) fn out_of_memory(&self) -> Option<String> {
        self.dirs.iter().find_map(|rank| {
            let job = rank.parent()?;
            let read = |path: PathBuf| fs::read_to_string(path).ok();
            // v1 counts kills in the process's own cgroup, v2 in the cgroup that has the limit.
            let events = read(rank.join("memory.oom_control")).or_else(|| read(job.join("memory.events")))?;
            number(&events, "oom_kill").filter(|count| *count > 0)?;
            let used = ["memory.max_usage_in_bytes", "memory.peak", "memory.current"];
            let used = first_number(job, &used).unwrap_or(0);
            // Only v2 counts how often the job's own limit was the cause.
            let is_near_limit = used >= self.limits.memory_bytes / 10 * 9;
            let has_reached_limit = number(&events, "oom").map_or(is_near_limit, |count| count > 0);
            Some(self.limits.out_of_memory(used, has_reached_limit))
        })
    }

    /// Kills the remaining processes and removes the rank's cgroups, and their parents once those
    /// are empty.
    pub(crate) fn remove(&self) {
        let until = Instant::now() + KILL_TIMEOUT;
        while !self.kill() && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(2));
        }
        for dir in &self.dirs {
            // Stops at the first cgroup in use. The next agent sweeps up any that the kernel
            // refuses to remove.
            let _ = dir.ancestors().take(3).try_for_each(|dir| match fs::remove_dir(dir) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
                _ => Ok(()),
            });
        }
    }
}

/// The name of the parent cgroup of an agent's jobs.
pub(crate) fn name(state_dir: &Path) -> io::Result<String> {
    fs::metadata(state_dir).map(|dir| format!("firefly-{:x}-{:x}", dir.dev(), dir.ino()))
}

/// Moves the calling process into the cgroups opened by [`RankCgroup::procs_files`]. Safe between fork and
/// exec.
pub(crate) fn enter(procs_files: &[File]) -> io::Result<()> {
    procs_files.iter().try_for_each(|mut file| file.write_all(b"0"))
}

/// The available hierarchies, each with its controllers and the directory `name`. The error names
/// the missing controller.
#[allow(clippy::type_complexity, reason = "a pair of fields")]
fn trees(own: OwnCgroups, name: &str) -> Result<(Version, Vec<(Vec<String>, PathBuf)>), String> {
    if let Some((top, own)) = own.unified {
        let own = leaf::original(&own);
        // systemd cannot restart a service whose own cgroup has children with limits.
        let is_service = own.extension().is_some_and(|kind| kind == "service");
        let above = if is_service { &top } else { own };
        // A service's own cgroup lacks controllers that the root has, usually cpu.
        let has = fs::read_to_string(above.join("cgroup.controllers")).unwrap_or_default();
        let has: Vec<String> = has.split_whitespace().map(str::to_owned).collect();
        if REQUIRED_CONTROLLERS.iter().all(|needed| has.iter().any(|name| name == needed)) {
            return Ok((Version::Two, vec![(has, above.join(name))]));
        }
    }
    if let Some(missing) =
        REQUIRED_CONTROLLERS.iter().find(|needed| !own.by_controller.contains_key(**needed))
    {
        return Err(format!("the cgroup controller {missing} is not available"));
    }
    let trees =
        own.by_controller.into_iter().filter(|(name, _)| ["cpu", "memory", "pids"].contains(&name.as_str()));
    Ok((Version::One, trees.map(|(controller, own)| (vec![controller], own.join(name))).collect()))
}

/// The reason why this machine's cgroups cannot enforce limits, if it is visible without creating one.
pub(crate) fn unsupported_reason() -> Option<String> {
    let own = OwnCgroups::read().map_err(|e| format!("cannot read the cgroups from /proc: {e}"));
    own.and_then(|own| trees(own, "")).err()
}

/// The agent's own cgroup in each hierarchy.
pub(crate) fn own_dirs() -> Vec<PathBuf> {
    let own = OwnCgroups::read().unwrap_or_default();
    own.unified.map(|(_, dir)| dir).into_iter().chain(own.by_controller.into_values()).collect()
}

/// The number in the first of these files that has one.
fn first_number(dir: &Path, files: &[&str]) -> Option<u64> {
    files.iter().find_map(|file| fs::read_to_string(dir.join(file)).ok()?.trim().parse().ok())
}

/// The number of cores that the agent may use.
pub(crate) fn cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX))
}

fn create_dir(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(e),
        _ => Ok(()),
    }
}

/// Writes to a cgroup file without creating it.
fn write(path: &Path, text: &str) -> io::Result<()> {
    OpenOptions::new().write(true).open(path)?.write_all(text.as_bytes())
}

fn apply(dir: &Path, setting: &Setting) -> io::Result<()> {
    match write(&dir.join(setting.file), &setting.value) {
        Err(e) if !(setting.is_optional && e.kind() == io::ErrorKind::NotFound) => {
            Err(io::Error::new(e.kind(), format!("{}: {e}", setting.file)))
        }
        _ => Ok(()),
    }
}

/// The subdirectories of `path`, with their names.
fn subdirs(path: &Path) -> Vec<(PathBuf, String)> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.filter_map(|entry| Some((entry.path(), entry.file_name().into_string().ok()?))).collect()
}

fn processes(dir: &Path) -> Vec<i32> {
    let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_writes_the_expected_files() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("node.scope");
        let job = own.join("firefly/j1.a1");
        fs::create_dir_all(&job).unwrap();
        fs::write(own.join("cgroup.controllers"), "cpuset cpu io memory pids").unwrap();
        // The kernel would create these. memory.swap.max is missing, as on a kernel without swap.
        for file in ["cgroup.subtree_control", "firefly/cgroup.subtree_control", "firefly/cpu.weight"] {
            fs::write(own.join(file), "").unwrap();
        }
        for file in ["cpu.weight", "pids.max", "memory.max"] {
            fs::write(job.join(file), "").unwrap();
        }
        let unified = |own: &Path| OwnCgroups {
            unified: Some((dir.path().into(), own.into())),
            ..OwnCgroups::default()
        };
        let (version, trees) = trees(unified(&own), "firefly").unwrap();
        let groups =
            JobCgroups { version, trees, devices: None, pool: Pool::default(), missing: BTreeMap::new() };
        let cgroup =
            groups.create("j1.a1", "r0", Limits { memory_bytes: 4096, cores: 2, processes: 7 }).unwrap();
        assert_eq!(cgroup.dirs, [job.join("r0")]);
        let written = |file: &str| fs::read_to_string(job.join(file)).unwrap();
        assert_eq!(["cpu.weight", "pids.max", "memory.max"].map(written), ["20", "7", "4096"]);
        assert!(fs::read_to_string(own.join("cgroup.subtree_control")).unwrap().starts_with("+cpu"));
        assert_eq!(cgroup.out_of_memory(), None);
        fs::write(job.join("memory.events"), "max 9\noom 1\noom_kill 1\n").unwrap();
        fs::write(job.join("memory.peak"), "4096\n").unwrap();
        assert!(
            cgroup
                .out_of_memory()
                .unwrap()
                .ends_with("used 4KiB on this node and requested 4KiB; request more with --memory")
        );
    }

    #[test]
    fn jobs_are_placed_outside_a_service_cgroup() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("firefly@node.service");
        fs::create_dir(&own).unwrap();
        let trees = || {
            trees(
                OwnCgroups { unified: Some((dir.path().into(), own.clone())), ..OwnCgroups::default() },
                "x",
            )
        };
        assert!(trees().unwrap_err().contains("memory"), "no controller is available");
        fs::write(own.join("cgroup.controllers"), "memory pids").unwrap();
        fs::write(dir.path().join("cgroup.controllers"), "cpu memory pids").unwrap();
        let controllers = ["cpu", "memory", "pids"].map(str::to_owned).to_vec();
        assert_eq!(trees().unwrap().1, [(controllers, dir.path().join("x"))]);
    }

    #[test]
    fn sweep_kills_and_removes_unknown_ranks() {
        let dir = tempfile::tempdir().unwrap();
        let groups = match JobCgroups::open(dir.path(), &JobLimits::default()) {
            Ok(groups) => groups,
            Err(reason) => return firefly_types::testing::skip(&reason),
        };
        let cgroups = ["r0", "r1"].map(|rank| groups.create("j1.a1", rank, Limits::default()).unwrap());
        let mut sleepers = cgroups.each_ref().map(|cgroup| {
            let procs_files = cgroup.procs_files().unwrap();
            let mut command = Command::new("sleep");
            command.arg("1000");
            // SAFETY: only writes to open files.
            unsafe { command.pre_exec(move || enter(&procs_files)) };
            command.spawn().unwrap()
        });
        groups.sweep(|job, rank| (job, rank) == ("j1.a1", "r0"));
        assert!(!cgroups[1].dirs[0].exists() && cgroups[0].dirs[0].exists());
        assert!(sleepers[0].try_wait().unwrap().is_none(), "a known rank keeps running");
        assert!(!sleepers[1].wait().unwrap().success());
        cgroups[0].remove();
        assert!(!groups.trees.iter().any(|(_, jobs)| jobs.exists()), "all cgroups are removed");
        sleepers[0].wait().unwrap();
    }

    #[test]
    fn an_oom_kill_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let groups = match JobCgroups::open(dir.path(), &JobLimits::default()) {
            Ok(groups) => groups,
            Err(reason) => return firefly_types::testing::skip(&reason),
        };
        let cgroup =
            groups.create("j1.a1", "r0", Limits { memory_bytes: 16 << 20, cores: 1, processes: 9 }).unwrap();
        let run = |text: &str| {
            let procs_files = cgroup.procs_files().unwrap();
            let mut command = Command::new("sh");
            command.args(["-c", text]);
            // SAFETY: only writes to open files.
            unsafe { command.pre_exec(move || enter(&procs_files)) };
            command.status().unwrap()
        };
        assert!(run("true").success());
        assert_eq!(cgroup.out_of_memory(), None);
        // `tail` buffers the whole unterminated line.
        assert!(!run("head -c 100000000 /dev/zero | tail -n 1 > /dev/null").success());
        assert!(cgroup.out_of_memory().unwrap().contains("requested 16MiB"));
        cgroup.remove();
    }
}
