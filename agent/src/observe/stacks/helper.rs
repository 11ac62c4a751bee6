//! The helper process, `ff shim --stacks`. It reads a [`Request`] as JSON, and writes `ProcessStacks` messages.

use super::super::processes::{Stat, rank_in_environment};
use super::threads::{self, Thread};
use super::{native, python};
use crate::sys::{self, Credentials};
use firefly_proto::scheduler as wire;
use prost::Message;
use rustix::process::{DumpableBehavior, Resource, Rlimit, Signal};
use rustix::thread::{CapabilitySet, CapabilitySets};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The end of the output. No message starts with it, and no text contains it.
pub(super) const END: &[u8] = &[0xff; 16];
/// After this time the next process is read too, because this one may be blocked on a hung file system.
const PROCESS_TIMEOUT: Duration = Duration::from_millis(200);
/// The wait for such processes, after all others have been read.
const LATE_TIMEOUT: Duration = Duration::from_secs(8);
/// The helper runs outside the job's limits, so that it cannot get the job killed for lack of memory.
const MAX_MEMORY_BYTES: u64 = 2 << 30;
const MAX_THREADS: usize = 64;
const MAX_FRAMES: usize = 128;
/// Of a deeper stack, this many frames are the outermost ones, which are usually the user's code.
const OUTER_FRAMES: usize = 32;

#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    user: Option<Credentials>,
    /// Yama lets only a process's ancestors read its memory, unless the reader has `CAP_SYS_PTRACE`.
    is_restricted: bool,
    subjects: Vec<Subject>,
    native: bool,
}

/// One of the job's processes.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Subject {
    pub(super) pid: u32,
    pub(super) start: u64,
    pub(super) has_children: bool,
}

impl Request {
    pub(super) fn new(user: Option<Credentials>, subjects: Vec<Subject>, native: bool) -> Self {
        let scope = std::fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope");
        Self { user, is_restricted: scope.is_ok_and(|scope| scope.trim() != "0"), subjects, native }
    }
}

pub(crate) fn helper_main() -> ! {
    let result = serde_json::from_reader(io::stdin().lock()).map_err(io::Error::from).and_then(|request| {
        confine(&request)?;
        run(&request)
    });
    if let Err(error) = &result {
        firefly_types::eprintln!("cannot read a rank's stacks: {error}");
    }
    std::process::exit(result.is_err().into())
}

fn confine(request: &Request) -> io::Result<()> {
    crate::oom::raise_own_score(1_000);
    // The helper has no other reason to fail if the agent's limit is lower already.
    let _ = rustix::process::setrlimit(
        Resource::Data,
        Rlimit { current: Some(MAX_MEMORY_BYTES), maximum: Some(MAX_MEMORY_BYTES) },
    );
    if let Some(user) = request.user.as_ref().filter(|user| user.uid != 0) {
        let permitted = rustix::thread::capabilities(None)?.permitted;
        let kept = if request.is_restricted {
            permitted & CapabilitySet::SYS_PTRACE
        } else {
            CapabilitySet::empty()
        };
        rustix::thread::set_keep_capabilities(true)?;
        sys::become_user(user)?;
        let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
        rustix::thread::set_capabilities(None, sets)?;
        // The user must not take that capability over.
        rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    }
    rustix::thread::set_no_new_privs(true)?;
    // After the change of user, which clears it. Without the agent, nobody would enforce the deadline.
    Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?)
}

fn run(request: &Request) -> io::Result<()> {
    let mut output = io::stdout().lock();
    let mut write = |bytes: &[u8]| output.write_all(bytes).and_then(|()| output.flush());
    let (sender, results) = mpsc::channel();
    let mut running = 0;
    // Waits until the latest process, or else all of them, are complete.
    let mut forward = |running: &mut usize, latest: Option<u32>, timeout| {
        let deadline = Instant::now() + timeout;
        while *running > 0
            && let Ok((pid, stacks)) =
                results.recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            match stacks {
                Some(stacks) => write(&wire::ProcessStacks::encode_length_delimited_to_vec(&stacks))?,
                None => {
                    *running -= 1;
                    if latest == Some(pid) {
                        break;
                    }
                }
            }
        }
        io::Result::Ok(())
    };
    for subject in request.subjects.iter().copied() {
        let (sender, native, is_restricted) = (sender.clone(), request.native, request.is_restricted);
        std::thread::Builder::new().spawn(move || {
            let emit = |stacks| _ = sender.send((subject.pid, Some(stacks)));
            // A parser may panic on the job's data.
            let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                inspect(subject, native, is_restricted, emit)
            }));
            let _ = sender.send((subject.pid, None));
        })?;
        running += 1;
        forward(&mut running, Some(subject.pid), PROCESS_TIMEOUT)?;
    }
    forward(&mut running, None, LATE_TIMEOUT)?;
    write(END)
}

/// Emits ever more complete results for one process, because each stage may block.
fn inspect(subject: Subject, native: bool, is_restricted: bool, emit: impl Fn(wire::ProcessStacks)) {
    let pid = subject.pid;
    let identify = || Stat::read(pid).filter(|stat| stat.start == subject.start);
    let Some(stat) = identify() else { return };
    let process_rank = Cell::new(None);
    let emit = |threads: &[Thread], error: &str| {
        // Another process may have taken the ID meanwhile.
        if identify().is_some() {
            emit(wire::ProcessStacks {
                process_rank: process_rank.get(),
                ..report(&stat, threads, native, error)
            });
        }
    };
    // The file belongs to root if the process has changed its user, or has forbidden debugging.
    let owner = std::fs::metadata(format!("/proc/{pid}/mem")).map(|meta| meta.uid()).ok();
    let own = rustix::process::geteuid();
    if !own.is_root() && owner != Some(own.as_raw()) {
        return emit(&[], "permission denied: the process has changed its user, or forbids debugging");
    }
    let mut threads = threads::of_process(pid);
    let memory = match std::fs::File::open(format!("/proc/{pid}/mem")) {
        Ok(memory) => memory,
        Err(error) if is_restricted => {
            let advice = "set kernel.yama.ptrace_scope to 0, or run the agent as root with a scope below 3";
            return emit(&threads, &format!("cannot read its memory: {error}; {advice}"));
        }
        Err(error) => return emit(&threads, &format!("cannot read its memory: {error}")),
    };
    let unfinished = "reading its stacks did not finish; its program may be on a hung file system";
    emit(&threads, unfinished);
    process_rank.set(rank_in_environment(pid));
    threads.iter_mut().for_each(|thread| thread.find_file(pid, &memory));
    emit(&threads, unfinished);
    let mappings = native::mappings(pid);
    let is_python = python::is_interpreter(&mappings);
    let error = if is_python { python::add_frames(pid, &memory, &mut threads).err() } else { None };
    // A program in another language has only native frames. Those of a shell or a launcher say nothing.
    if native || !(is_python || subject.has_children || stat.name == "srun") {
        emit(&threads, error.as_deref().unwrap_or(unfinished));
        let count = threads.len().min(if native { MAX_THREADS } else { 1 });
        threads.sort_by_key(|thread| !thread.is_notable(pid));
        native::add_frames(pid, &memory, &mappings, &mut threads[..count], native);
    }
    emit(&threads, error.as_deref().unwrap_or_default());
}

fn report(stat: &Stat, threads: &[Thread], native: bool, error: &str) -> wire::ProcessStacks {
    let mut shown: Vec<_> = threads.iter().filter(|thread| native || thread.is_notable(stat.pid)).collect();
    shown.sort_by_key(|thread| !thread.is_notable(stat.pid));
    let stacks = shown.iter().take(MAX_THREADS).map(|thread| {
        let mut frames = python::merge(&thread.native, &thread.python);
        if frames.len() > MAX_FRAMES {
            let omitted = MAX_FRAMES - OUTER_FRAMES - 1..frames.len() - OUTER_FRAMES;
            let note = native::note(format!("[{} frames omitted]", omitted.len()));
            frames.splice(omitted, [note]);
        }
        wire::ThreadStack { frames, ..thread.report.clone() }
    });
    let stacks: Vec<_> = stacks.collect();
    wire::ProcessStacks {
        pid: stat.pid,
        parent_pid: stat.parent,
        program: stat.name.clone(),
        omitted_threads: (threads.len() - stacks.len()) as u32,
        threads: stacks,
        error: error.into(),
        ..wire::ProcessStacks::default()
    }
}
