//! The kernel's groups of processes (cgroups) hold a job to its part of the node, and find all of its processes,
//! whatever sessions they have made.
//!
//! ```text
//! the agent's own group/
//!   firefly-…/        all jobs of this agent; named after its state folder
//!     j3.a1/          has the limits of the job on this node
//!       r0/           has the processes of a rank
//! ```
//!
//! There is one such tree for each controller in version 1 of cgroups, and one for all in version 2. The agent makes a
//! rank's groups, its shim removes them.

mod layout;
mod limits;

use crate::config::JobLimits;
use crate::rank::Key;
use crate::sys;
use firefly_proto::scheduler as wire;
use layout::Own;
use limits::{Limits, Setting, Version, number};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Killed processes are gone within this time, unless the kernel cannot end them.
const DYING: Duration = Duration::from_secs(2);
/// Without these a job is not held to anything.
const NEEDED: [&str; 2] = ["memory", "pids"];

/// The groups of all jobs of one agent.
#[derive(Debug)]
pub(crate) struct Groups {
    version: Version,
    /// Controllers, and the folder of all jobs in their tree.
    trees: Vec<(Vec<String>, PathBuf)>,
    /// Of one job.
    most_processes: u32,
}

impl Groups {
    /// Finds the trees, and tries whether a process can be put there. The error says why jobs cannot be held.
    pub(crate) fn open(state_dir: &Path, limits: &JobLimits) -> Result<Self, String> {
        let read = |path: &str| fs::read_to_string(path).map_err(|e| format!("{path}: {e}"));
        let own = Own::parse(&read("/proc/self/cgroup")?, &read("/proc/self/mountinfo")?);
        let (version, trees) = trees(own, &name(state_dir).map_err(|e| e.to_string())?)?;
        let most_processes = limits.processes.unwrap_or_else(sys::half_of_all_processes);
        let groups = Self { version, trees, most_processes };
        groups.try_out().map_err(|e| format!("the agent cannot use cgroups: {e}"))?;
        Ok(groups)
    }

    /// Whether a process gets into a group with limits. None is left.
    fn try_out(&self) -> io::Result<()> {
        let limits = Limits { memory_bytes: 1 << 30, cores: 1, processes: 100 };
        let outcome = self.make("try", "r0", limits).and_then(|cell| {
            let doors = cell.doors()?;
            let mut command = Command::new("/");
            // SAFETY: writes to files that are open, and nothing else, between fork and the end of the child.
            unsafe {
                command.pre_exec(move || {
                    enter(&doors)?;
                    Err(io::Error::from_raw_os_error(libc::ECANCELED))
                });
            }
            command.spawn().map(drop)
        });
        self.cell("try", "r0", limits).remove();
        match outcome {
            Err(e) if e.raw_os_error() == Some(libc::ECANCELED) => Ok(()),
            outcome => outcome,
        }
    }

    fn cell(&self, job: &str, rank: &str, limits: Limits) -> Cell {
        Cell { folders: self.trees.iter().map(|(_, jobs)| jobs.join(job).join(rank)).collect(), limits }
    }

    /// Makes the groups that hold a rank to what its job has of the node.
    pub(crate) fn hold(&self, key: Key, order: &wire::PrepareRank) -> io::Result<Cell> {
        let limits = Limits {
            memory_bytes: order.part.map_or(0, |part| part.memory_bytes),
            cores: order.part.map_or_else(cores, |part| part.cores.max(order.local_world_size)),
            processes: self.most_processes,
        };
        self.make(&key.attempt(), &format!("r{}", key.rank), limits)
    }

    fn make(&self, job: &str, rank: &str, limits: Limits) -> io::Result<Cell> {
        let make = || -> io::Result<Cell> {
            for (controllers, jobs) in &self.trees {
                self.make_in(jobs, controllers, job, rank, limits)?;
            }
            Ok(self.cell(job, rank, limits))
        };
        match make() {
            // The last rank of another job has just removed what they have in common.
            Err(e) if e.kind() == io::ErrorKind::NotFound => make(),
            made => made,
        }
    }

    fn make_in(
        &self,
        jobs: &Path,
        controllers: &[String],
        job: &str,
        rank: &str,
        limits: Limits,
    ) -> io::Result<()> {
        let has = |name: &str| controllers.iter().any(|controller| controller == name);
        make_folder(jobs)?;
        if self.version == Version::Two {
            for above in [jobs.parent().unwrap_or(jobs), jobs] {
                for name in ["memory", "pids", "cpu"].into_iter().filter(|name| has(name)) {
                    let enabled = write(&above.join("cgroup.subtree_control"), &format!("+{name}"));
                    // A kernel that has processes with real-time priority shares out no cores.
                    if name != "cpu" {
                        enabled?;
                    }
                }
            }
        }
        let hierarchy = jobs.join("memory.use_hierarchy");
        if fs::read_to_string(&hierarchy).is_ok_and(|text| text.trim() == "0") {
            write(&hierarchy, "1")?;
        }
        // Together they are to the rest of the machine what single processes were: as many as there are cores.
        let all = Limits { cores: cores(), ..Limits::default() };
        let job = jobs.join(job);
        make_folder(&job)?;
        for (folder, limits) in [(jobs, &all), (&job, &limits)] {
            for setting in limits.settings(self.version).iter().filter(|setting| has(setting.controller)) {
                apply(folder, setting)?;
            }
        }
        make_folder(&job.join(rank))
    }

    /// Ends and removes what is left of ranks that are `known` no more.
    pub(crate) fn sweep(&self, known: impl Fn(&str, &str) -> bool) {
        for (_, jobs) in &self.trees {
            for (job, name) in folders(jobs) {
                for (rank, _) in folders(&job).into_iter().filter(|(_, rank)| !known(&name, rank)) {
                    Cell { folders: vec![rank], limits: Limits::default() }.remove();
                }
                // Fails for those that are in use.
                let _ = fs::remove_dir(job);
            }
            let _ = fs::remove_dir(jobs);
        }
    }
}

/// The groups of one rank.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cell {
    /// One in each tree.
    folders: Vec<PathBuf>,
    limits: Limits,
}

impl Cell {
    /// Through these files a process goes in: see [`enter`].
    pub(crate) fn doors(&self) -> io::Result<Vec<File>> {
        let open = |folder: &PathBuf| OpenOptions::new().write(true).open(folder.join("cgroup.procs"));
        self.folders.iter().map(open).collect()
    }

    /// Sends SIGKILL to all of the rank's processes, and keeps them from making new ones. False: there are some yet.
    pub(crate) fn kill(&self) -> bool {
        let mut is_empty = true;
        for folder in &self.folders {
            if write(&folder.join("cgroup.kill"), "1").is_err() {
                // Kernels before 5.14, and version 1: those that make processes faster than they are found are held up.
                let _ = write(&folder.join("cgroup.freeze"), "1");
                let _ = write(&folder.join("pids.max"), "0");
                let group = folder.iter().rev().take(3).collect::<Vec<_>>();
                let group: PathBuf = group.into_iter().rev().collect();
                processes(folder).into_iter().for_each(|pid| sys::kill_in_group(pid, &group));
            }
            is_empty &= processes(folder).is_empty();
        }
        is_empty
    }

    /// Why the kernel has ended processes of the rank, if it has for want of memory.
    pub(crate) fn out_of_memory(&self) -> Option<String> {
        self.folders.iter().find_map(|rank| {
            let job = rank.parent()?;
            let read = |path: PathBuf| fs::read_to_string(path).ok();
            // Version 1 counts where the process was, version 2 for all below a group with limits.
            let events = read(rank.join("memory.oom_control")).or_else(|| read(job.join("memory.events")))?;
            number(&events, "oom_kill").filter(|count| *count > 0)?;
            let used = ["memory.max_usage_in_bytes", "memory.peak", "memory.current"];
            let used = used.iter().find_map(|name| read(job.join(name))?.trim().parse().ok());
            Some(self.limits.out_of_memory(used.unwrap_or(0)))
        })
    }

    /// Ends what is left, and removes the rank's groups; with the last one those of its job, and of all jobs.
    pub(crate) fn remove(&self) {
        let until = Instant::now() + DYING;
        while !self.kill() && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(2));
        }
        for folder in &self.folders {
            // The first that is in use ends it. What the kernel does not let go the next agent sweeps.
            let _ = folder.ancestors().take(3).try_for_each(|folder| match fs::remove_dir(folder) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
                _ => Ok(()),
            });
        }
    }
}

/// What the group of all jobs of an agent is called.
pub(crate) fn name(state_dir: &Path) -> io::Result<String> {
    fs::metadata(state_dir).map(|folder| format!("firefly-{:x}-{:x}", folder.dev(), folder.ino()))
}

/// Puts the calling process into the groups whose [`Cell::doors`] these are. Callable between fork and exec.
pub(crate) fn enter(doors: &[File]) -> io::Result<()> {
    doors.iter().try_for_each(|mut door| door.write_all(b"0"))
}

/// Which trees there are, with their controllers and the folder `name` in each. The error says what is missing.
#[allow(clippy::type_complexity, reason = "a pair of fields")]
fn trees(own: Own, name: &str) -> Result<(Version, Vec<(Vec<String>, PathBuf)>), String> {
    if let Some((top, own)) = own.unified {
        let has = fs::read_to_string(own.join("cgroup.controllers")).unwrap_or_default();
        let has: Vec<String> = has.split_whitespace().map(str::to_owned).collect();
        if NEEDED.iter().all(|needed| has.iter().any(|name| name == needed)) {
            // A service's own group must have no groups with limits below it: systemd could not start it again.
            let is_service = own.extension().is_some_and(|kind| kind == "service");
            let above = if is_service { top } else { own };
            return Ok((Version::Two, vec![(has, above.join(name))]));
        }
    }
    if let Some(missing) = NEEDED.iter().find(|needed| !own.single.contains_key(**needed)) {
        return Err(format!("the cgroup controller {missing} is not available"));
    }
    let trees = own.single.into_iter().filter(|(name, _)| ["cpu", "memory", "pids"].contains(&name.as_str()));
    Ok((Version::One, trees.map(|(controller, own)| (vec![controller], own.join(name))).collect()))
}

fn cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX))
}

fn make_folder(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(e),
        _ => Ok(()),
    }
}

/// Writes to a file of the kernel's, which is there or is not.
fn write(path: &Path, text: &str) -> io::Result<()> {
    OpenOptions::new().write(true).open(path)?.write_all(text.as_bytes())
}

fn apply(folder: &Path, setting: &Setting) -> io::Result<()> {
    match write(&folder.join(setting.file), &setting.value) {
        Err(e) if !(setting.is_optional && e.kind() == io::ErrorKind::NotFound) => {
            Err(io::Error::new(e.kind(), format!("{}: {e}", setting.file)))
        }
        _ => Ok(()),
    }
}

/// Folders in a folder, with their names.
fn folders(path: &Path) -> Vec<(PathBuf, String)> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let folders = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    folders.filter_map(|entry| Some((entry.path(), entry.file_name().into_string().ok()?))).collect()
}

fn processes(folder: &Path) -> Vec<i32> {
    let text = fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_two_has_its_files_where_the_kernel_looks() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("node.scope");
        let job = own.join("firefly/j1.a1");
        fs::create_dir_all(&job).unwrap();
        fs::write(own.join("cgroup.controllers"), "cpuset cpu io memory pids").unwrap();
        // The kernel makes these; there is no memory.swap.max, as on a kernel without swap.
        for file in ["cgroup.subtree_control", "firefly/cgroup.subtree_control", "firefly/cpu.weight"] {
            fs::write(own.join(file), "").unwrap();
        }
        for file in ["cpu.weight", "pids.max", "memory.max"] {
            fs::write(job.join(file), "").unwrap();
        }
        let unified = |own: &Path| Own { unified: Some((dir.path().into(), own.into())), ..Own::default() };
        let (version, trees) = trees(unified(&own), "firefly").unwrap();
        let groups = Groups { version, trees, most_processes: 0 };
        let cell = groups.make("j1.a1", "r0", Limits { memory_bytes: 4096, cores: 2, processes: 7 }).unwrap();
        assert_eq!(cell.folders, [job.join("r0")]);
        let written = |file: &str| fs::read_to_string(job.join(file)).unwrap();
        assert_eq!(["cpu.weight", "pids.max", "memory.max"].map(written), ["20", "7", "4096"]);
        assert!(fs::read_to_string(own.join("cgroup.subtree_control")).unwrap().starts_with("+cpu"));
        assert_eq!(cell.out_of_memory(), None);
        fs::write(job.join("memory.events"), "max 9\noom 1\noom_kill 1\n").unwrap();
        fs::write(job.join("memory.peak"), "4096\n").unwrap();
        assert!(
            cell.out_of_memory()
                .unwrap()
                .ends_with("used 4KiB on this node and requested 4KiB; request more with --memory")
        );
    }

    #[test]
    fn a_services_jobs_are_not_below_it() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("firefly@node.service");
        fs::create_dir(&own).unwrap();
        let trees = || trees(Own { unified: Some((dir.path().into(), own.clone())), ..Own::default() }, "x");
        assert!(trees().unwrap_err().contains("memory"), "no controller is available");
        fs::write(own.join("cgroup.controllers"), "memory pids").unwrap();
        assert_eq!(trees().unwrap().1[0].1, dir.path().join("x"));
    }

    #[test]
    fn what_nobody_knows_is_ended_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let groups = match Groups::open(dir.path(), &JobLimits::default()) {
            Ok(groups) => groups,
            Err(reason) => return eprintln!("nothing to see here: {reason}"),
        };
        let cells = ["r0", "r1"].map(|rank| groups.make("j1.a1", rank, Limits::default()).unwrap());
        let mut sleepers = cells.each_ref().map(|cell| {
            let doors = cell.doors().unwrap();
            let mut command = Command::new("sleep");
            command.arg("1000");
            // SAFETY: only writes to open files.
            unsafe { command.pre_exec(move || enter(&doors)) };
            command.spawn().unwrap()
        });
        groups.sweep(|job, rank| (job, rank) == ("j1.a1", "r0"));
        assert!(!cells[1].folders[0].exists() && cells[0].folders[0].exists());
        assert!(sleepers[0].try_wait().unwrap().is_none(), "a known rank keeps running");
        assert!(!sleepers[1].wait().unwrap().success());
        cells[0].remove();
        assert!(!groups.trees.iter().any(|(_, jobs)| jobs.exists()), "all cgroups are removed");
        sleepers[0].wait().unwrap();
    }

    #[test]
    fn the_kernel_tells_who_wanted_too_much_memory() {
        let dir = tempfile::tempdir().unwrap();
        let Ok(groups) = Groups::open(dir.path(), &JobLimits::default()) else { return };
        let cell =
            groups.make("j1.a1", "r0", Limits { memory_bytes: 16 << 20, cores: 1, processes: 9 }).unwrap();
        let run = |text: &str| {
            let doors = cell.doors().unwrap();
            let mut command = Command::new("sh");
            command.args(["-c", text]);
            // SAFETY: only writes to open files.
            unsafe { command.pre_exec(move || enter(&doors)) };
            command.status().unwrap()
        };
        assert!(run("true").success());
        assert_eq!(cell.out_of_memory(), None);
        // It keeps all of a line without an end.
        assert!(!run("head -c 100000000 /dev/zero | tail -n 1 > /dev/null").success());
        assert!(cell.out_of_memory().unwrap().contains("requested 16MiB"));
        cell.remove();
    }
}
