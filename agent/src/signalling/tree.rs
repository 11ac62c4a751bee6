//! A snapshot of a job's processes: their kinds, and the signals that they catch.

use crate::sys::{self, Process};
use firefly_types::procfs::{StatFields, read_stat};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirEntry, File};
use std::io::Read;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Reading a command line blocks while its process waits for a page of a hung file system.
const COMMAND_LINE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_BLOCKED_READERS: usize = 2;
const MAX_COMMAND_LINE_BYTES: u64 = 4096;

/// The name that PyTorch gives its data loader workers.
const LOADER_WORKER: &str = "pt_data_worker";
const FIREFLY: [&str; 3] = ["ff", "srun", "ld.so"];
const SHELLS: [&str; 8] = ["ash", "bash", "csh", "dash", "ksh", "sh", "tcsh", "zsh"];
/// Programs that only pass their input on. Some write their last output only at the end of their input.
const FILTERS: [&str; 19] = [
    "awk", "bzip2", "cat", "cut", "gawk", "grep", "gzip", "head", "mawk", "pigz", "sed", "sort", "tail",
    "tee", "tr", "ts", "uniq", "xz", "zstd",
];
/// Programs and Python modules that start a trainer, and catch signals only to end it.
const LAUNCHERS: [&str; 29] = [
    "accelerate",
    "accelerate-launch",
    "accelerate.commands.accelerate_cli",
    "accelerate.commands.launch",
    "conda",
    "deepspeed",
    "deepspeed.launcher.launch",
    "deepspeed.launcher.runner",
    "ds",
    "ft_launcher",
    "hydra_pmi_proxy",
    "make",
    "mamba",
    "micromamba",
    "mpiexec",
    "mpiexec.hydra",
    "mpirun",
    "orted",
    "orterun",
    "pixi",
    "prted",
    "prterun",
    "pt_elastic",
    "timeout",
    "tini",
    "torch.distributed.launch",
    "torch.distributed.run",
    "torchrun",
    "uv",
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The hub, a host, a session or `srun`.
    Firefly,
    Shell,
    Launcher,
    LoaderWorker,
    /// A process in which the probe has seen training.
    Trainer,
    #[default]
    Other,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Member {
    pub(crate) process: Process,
    pub(crate) parent: i32,
    pub(crate) group: i32,
    pub(crate) name: String,
    /// The start of its command line. Empty if that could not be read.
    pub(crate) command: String,
    pub(crate) kind: Kind,
    /// Bit masks of signals, in which signal 1 is the lowest bit.
    pub(crate) caught: u64,
    pub(crate) blocked: u64,
    /// A signal for which the probe has found no handler in Python, while another one has such a handler.
    pub(crate) library_signal: Option<i32>,
    /// Whether it asks `firefly.job` for preemption requests.
    pub(crate) polls: bool,
    /// It waits for the exit of a child.
    pub(crate) is_waiting: bool,
    /// The identities of the pipes at its standard input, and at its standard output and standard error.
    pub(crate) input: Option<String>,
    pub(crate) outputs: Vec<String>,
}

impl Member {
    pub(crate) fn is_make(&self) -> bool {
        matches!(self.name.as_str(), "make" | "gmake")
    }

    pub(crate) fn is_filter(&self) -> bool {
        FILTERS.contains(&self.name.as_str())
    }

    /// Opens the other end of the pipe at one of its standard descriptors.
    pub(crate) fn open_other_end(&self, descriptor: RawFd) -> Option<File> {
        let open = |path: &str, flags| {
            File::options().read(descriptor != 0).write(descriptor == 0).custom_flags(flags).open(path).ok()
        };
        // Any other file may be on a hung mount.
        pipe(self.process.pid, descriptor)?;
        // The process may since have put another file there, which must not be opened with this process's rights.
        let found = open(&format!("/proc/{}/fd/{descriptor}", self.process.pid), libc::O_PATH)?;
        pipe("self", found.as_raw_fd())?;
        open(&format!("/proc/self/fd/{}", found.as_raw_fd()), libc::O_NONBLOCK)
    }

    pub(crate) fn is_mpi(&self) -> bool {
        let prefixes = ["mpi", "hydra", "orte", "prte"];
        self.kind == Kind::Launcher && prefixes.iter().any(|prefix| self.name.starts_with(prefix))
    }

    /// In a container, the dynamic loader and its options come first.
    pub(crate) fn is_srun(&self) -> bool {
        let mut words = self.command.split('\0').take_while(|word| *word != "steps");
        self.kind == Kind::Firefly && words.any(|word| word.rsplit('/').next() == Some("srun"))
    }
}

/// The living descendants of a process. Parents precede their children.
pub(crate) struct Tree {
    pub(crate) members: Vec<Member>,
    positions: BTreeMap<i32, usize>,
}

impl Tree {
    pub(crate) fn new(members: Vec<Member>) -> Self {
        let positions = members.iter().enumerate().map(|(at, member)| (member.process.pid, at)).collect();
        Self { members, positions }
    }

    /// Reads the descendants of `root`, without the `excluded` processes and their descendants. The probe's status
    /// files in `trace_dir` identify the trainers.
    pub(crate) fn read(root: i32, trace_dir: Option<&Path>, excluded: &[Process]) -> Self {
        let mut known = BTreeSet::from([root]);
        let mut members: Vec<Member> = sys::descendants(root.cast_unsigned())
            .into_iter()
            .filter_map(|pid| read_member(pid.cast_signed()))
            .filter(|member| {
                known.contains(&member.parent)
                    && !excluded.contains(&member.process)
                    && known.insert(member.process.pid)
            })
            .collect();
        let mut command_lines = command_lines(members.iter().map(|member| member.process.pid).collect());
        for member in &mut members {
            let path =
                |suffix: &str| trace_dir.map(|dir| dir.join(format!("{}.{suffix}", member.process.pid)));
            let has_file = |suffix: &str| path(suffix).is_some_and(|file| file.symlink_metadata().is_ok());
            let is_trainer = has_file("probe");
            member.library_signal = [libc::SIGTERM, libc::SIGUSR1]
                .into_iter()
                .find(|signal| has_file(&format!("unhandled-{signal}")));
            member.command = command_lines.next().unwrap_or_default();
            member.kind = classify(&member.name, &member.command, is_trainer);
            member.polls = member.kind != Kind::LoaderWorker && has_file("polls");
            member.is_waiting = member.kind == Kind::Other && is_waiting(member);
            member.input = pipe(member.process.pid, 0);
            member.outputs = [1, 2].into_iter().filter_map(|fd| pipe(member.process.pid, fd)).collect();
        }
        Self::new(members)
    }

    /// The parent comes first.
    pub(crate) fn ancestors<'a>(&'a self, member: &'a Member) -> impl Iterator<Item = &'a Member> {
        let parent = |member: &&'a Member| self.members.get(*self.positions.get(&member.parent)?);
        std::iter::successors(Some(member), parent).skip(1)
    }

    pub(crate) fn descendants(&self, member: &Member) -> impl Iterator<Item = &Member> {
        let mut family = BTreeSet::from([member.process.pid]);
        self.members
            .iter()
            .filter(move |other| family.contains(&other.parent) && family.insert(other.process.pid))
    }

    /// The processes that read the output of `writer` as their standard input, directly or later in a pipeline.
    pub(crate) fn readers<'a>(&'a self, writer: &'a Member) -> Vec<&'a Member> {
        let (mut readers, mut seen) = (Vec::new(), BTreeSet::new());
        let mut pending = Vec::from_iter(&writer.outputs);
        while let Some(pipe) = pending.pop() {
            if seen.insert(pipe) {
                for reader in self.members.iter().filter(|member| member.input.as_ref() == Some(pipe)) {
                    pending.extend(&reader.outputs);
                    readers.push(reader);
                }
            }
        }
        readers
    }

    /// Whether a process runs, or waits for a CPU or a disk.
    pub(crate) fn has_active_member(&self) -> bool {
        let state = |member: &Member| StatFields::of(&read_stat(member.process.pid)?)?.state();
        self.members.iter().any(|member| matches!(state(member), Some('R' | 'D')))
    }

    /// Whether a process reads from a pipe that none of the others writes to, so that it will reach the end of its input.
    /// `own_input` is the inode of the pipe that the shim writes to.
    pub(crate) fn has_draining_filter(&self, own_input: Option<u64>) -> bool {
        let own = own_input.map(|inode| format!("[{inode}]"));
        let written = BTreeSet::from_iter(self.members.iter().flat_map(|member| &member.outputs).chain(&own));
        self.members.iter().flat_map(|member| &member.input).any(|input| !written.contains(input))
    }
}

/// Unlike [`sys::exists`], this is false for a process that has exited and waits for its parent.
pub(crate) fn is_running(process: Process) -> bool {
    read_member(process.pid).is_some_and(|member| member.process == process)
}

/// Whether a thread or an event loop of a process waits for a child, or the process sleeps as between checks of one.
fn is_waiting(member: &Member) -> bool {
    let (pid, catches_exits) = (member.process.pid, member.caught >> (libc::SIGCHLD - 1) & 1 == 1);
    let entries = |name| std::fs::read_dir(format!("/proc/{pid}/{name}")).into_iter().flatten().flatten();
    let channel = |thread: &Path| std::fs::read_to_string(thread.join("wchan")).unwrap_or_default();
    let main = channel(format!("/proc/{pid}").as_ref());
    let is_pidfd =
        |fd: DirEntry| fd.path().read_link().is_ok_and(|to| to.as_os_str() == "anon_inode:[pidfd]");
    main.contains("nanosleep")
        || entries("task").any(|thread| channel(&thread.path()) == "do_wait")
        || (main.contains("poll") && (catches_exits || entries("fd").any(is_pidfd)))
}

/// The identity of the pipe that a process has open at a descriptor.
fn pipe(pid: impl std::fmt::Display, descriptor: RawFd) -> Option<String> {
    let target = std::fs::read_link(format!("/proc/{pid}/fd/{descriptor}")).ok()?;
    target.to_str()?.strip_prefix("pipe:").map(str::to_owned)
}

pub(super) fn parent(pid: i32) -> Option<i32> {
    Some(read_member(pid)?.parent)
}

fn read_member(pid: i32) -> Option<Member> {
    parse_stat(pid, &read_stat(pid)?)
}

/// `None` for a zombie.
fn parse_stat(pid: i32, stat: &str) -> Option<Member> {
    let fields = StatFields::of(stat)?;
    let field = |number| fields.get(number);
    fields.state().filter(|state| *state != 'Z')?;
    Some(Member {
        process: Process { pid, start: field(22)? },
        parent: field(4)?.try_into().ok()?,
        group: field(5)?.try_into().ok()?,
        name: fields.name.to_owned(),
        blocked: field(32)?,
        caught: field(34)?,
        ..Member::default()
    })
}

/// The command lines in order, as far as they can be read in time.
fn command_lines(pids: Vec<i32>) -> impl Iterator<Item = String> {
    static READERS: AtomicUsize = AtomicUsize::new(0);
    let (sender, lines) = mpsc::channel();
    let read = move || {
        READERS.fetch_add(1, Ordering::Relaxed);
        for pid in pids {
            let mut bytes = Vec::new();
            // The process may have exited.
            let _ = File::open(format!("/proc/{pid}/cmdline"))
                .and_then(|file| file.take(MAX_COMMAND_LINE_BYTES).read_to_end(&mut bytes));
            let _ = sender.send(String::from_utf8_lossy(&bytes).into_owned());
        }
        READERS.fetch_sub(1, Ordering::Relaxed);
    };
    if READERS.load(Ordering::Relaxed) <= MAX_BLOCKED_READERS {
        // Without a thread, the short names must do.
        let _ = std::thread::Builder::new().spawn(read);
    }
    let deadline = Instant::now() + COMMAND_LINE_TIMEOUT;
    let next = move || lines.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
    std::iter::from_fn(next).fuse()
}

/// `name` is the kernel's short name of the process. `command_line` may be empty.
pub(crate) fn classify(name: &str, command_line: &str, is_trainer: bool) -> Kind {
    let mut words = command_line.split('\0').map(|word| word.rsplit('/').next().unwrap_or(word));
    let mut program = words.next().filter(|word| !word.is_empty()).unwrap_or(name);
    if program.starts_with("python") {
        // The script, or the module after `-m`.
        program = words.find(|word| !word.starts_with('-')).unwrap_or(program);
    }
    match name {
        LOADER_WORKER => Kind::LoaderWorker,
        _ if is_trainer => Kind::Trainer,
        _ if FIREFLY.contains(&program) => Kind::Firefly,
        _ if SHELLS.contains(&program) => Kind::Shell,
        _ if LAUNCHERS.contains(&program) || LAUNCHERS.contains(&name) => Kind::Launcher,
        _ => Kind::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rustix::process::Signal;
    use std::process::Stdio;

    #[test]
    fn processes_are_classified_by_their_names() {
        for (name, command, kind) in [
            ("python", "python train.py --launcher torchrun", Kind::Other),
            ("python", "/env/bin/python3.11 -u -m deepspeed.launcher.launch train.py", Kind::Launcher),
            ("accelerate", "/env/bin/python /env/bin/accelerate launch train.py", Kind::Launcher),
            ("pt_elastic", "python tune run", Kind::Launcher),
            ("pt_data_worker", "python train.py", Kind::LoaderWorker),
            ("train.sh", "/bin/bash ./train.sh", Kind::Shell),
            ("exe", "ff steps", Kind::Firefly),
            ("mpirun", "", Kind::Launcher),
        ] {
            assert_eq!(classify(name, &command.replace(' ', "\0"), false), kind, "{command}");
        }
        assert_eq!(classify("python", "python\0ds", true), Kind::Trainer);
    }

    #[test]
    fn the_kernel_shows_the_caught_signals() {
        // Rust's runtime catches SIGSEGV, to report stack overflows.
        let own = read_member(std::process::id().cast_signed()).unwrap();
        assert_eq!([libc::SIGSEGV, libc::SIGXCPU].map(|signal| own.caught >> (signal - 1) & 1), [1, 0]);
        assert!(
            sys::exists(own.process) && own.parent.cast_unsigned() == std::os::unix::process::parent_id()
        );
    }

    proptest! {
        #[test]
        fn no_status_causes_a_panic(name in ".{0,15}", fields in "( [0-9Z-]{1,21}){0,40}", command in "[a-z/\\x00é-]{0,20}") {
            parse_stat(1, &format!("1 ({name}){fields}"));
            classify(&name, &command, false);
        }
    }

    #[test]
    fn the_probes_marker_excludes_a_librarys_handler() {
        use crate::signalling::Evidence;
        use std::io::BufRead;
        let mut command = std::process::Command::new("sh");
        command.args(["-c", "trap : TERM USR1; echo; read line"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        std::io::BufReader::new(child.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let (dir, pid) = (tempfile::tempdir().unwrap(), child.id());
        let receives = |suffix: &str| {
            std::fs::write(dir.path().join(format!("{pid}.{suffix}")), "").unwrap();
            let tree = Tree::read(std::process::id().cast_signed(), Some(dir.path()), &[]);
            [
                (Signal::TERM, Evidence::Specific),
                (Signal::USR1, Evidence::Specific),
                (Signal::TERM, Evidence::Any),
            ]
            .map(|(signal, evidence)| !tree.programs(signal, evidence).is_empty())
        };
        assert_eq!(receives("probe"), [true; 3]);
        assert_eq!(receives("unhandled-15"), [false, true, true]);
        child.wait().unwrap();
    }
}
