//! The interpretation of stacks: where a process is, and what it waits for.

use super::processes::Process;
use crate::bugs::{Bug, has_bug};
use crate::text::quote;
use firefly_proto::scheduler::{Frame, ProcessRole, ProcessStacks, ProcessState, RankStacks, ThreadStack};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Functions in which a Python program waits for a client or a user.
const SERVER_FUNCTIONS: [&str; 5] =
    ["serve_forever", "run_forever", "wait_for_termination", "accept", "interact"];
/// The system calls and the Python modules in which a thread waits for a connection's data.
const SOCKET_CALLS: [&str; 4] = ["recvfrom", "recvmsg", "sendto", "sendmsg"];
const SOCKET_FILES: [&str; 3] = ["/socket.py", "/ssl.py", "/http/client.py"];
/// The Python modules in which a thread waits for other processes or threads.
const POOL_FILES: [&str; 5] =
    ["/subprocess.py", "/pool.py", "/popen_fork.py", "/concurrent/futures/", "/joblib/"];
/// Programs that are inactive on purpose. The last two wait for other jobs.
const WAITING_PROGRAMS: [&str; 4] = ["sleep", "tail", "ff", "sbatch"];

/// One sample of the stacks of some ranks.
#[derive(Clone, Copy)]
pub(super) struct Stacks<'a>(pub(super) &'a [RankStacks]);

pub(super) fn main_thread(process: &ProcessStacks) -> Option<&ThreadStack> {
    process.threads.first()
}

/// The main thread's Python frames, the innermost first. A forked loader worker's end at its own loop.
fn frames(process: &ProcessStacks) -> impl Iterator<Item = &Frame> + Clone {
    let all = main_thread(process).into_iter().flat_map(|thread| &thread.frames);
    all.filter(|frame| !frame.is_native).take_while(|frame| frame.function != "_worker_loop")
}

/// The innermost line of the user's code, or else the innermost line.
pub(super) fn location(process: &ProcessStacks) -> String {
    let frame = frames(process).find(|frame| !frame.is_library).or(frames(process).next());
    frame
        .map(|frame| quote(&format!("{}:{} in {}", frame.file, frame.line, frame.function)))
        .unwrap_or_default()
}

pub(super) fn is_in_backward(process: &ProcessStacks) -> bool {
    frames(process).next().is_some_and(|frame| frame.is_library && frame.function.ends_with("backward"))
}

pub(super) fn is_in_collective(process: &ProcessStacks) -> bool {
    frames(process).next().is_some_and(|frame| frame.file.ends_with("distributed_c10d.py"))
}

fn state(process: &ProcessStacks) -> ProcessState {
    main_thread(process).map_or(ProcessState::Unspecified, ThreadStack::state)
}

fn waits_for_child(process: &ProcessStacks) -> bool {
    main_thread(process).is_some_and(|thread| ["wait4", "waitid"].contains(&thread.system_call.as_str()))
        || frames(process)
            .take_while(|f| f.is_library)
            .any(|f| POOL_FILES.iter().any(|file| f.file.contains(file)))
}

fn accepts_connections(thread: &ThreadStack) -> bool {
    ["epoll_", "accept"].iter().any(|prefix| thread.system_call.starts_with(prefix))
}

impl<'a> Stacks<'a> {
    fn of_rank(self, process: &Process<'_>) -> &'a [ProcessStacks] {
        self.0.iter().find(|rank| rank.rank == process.job_rank).map_or(&[], |rank| &rank.processes)
    }

    /// The stacks of a trainer. For a whole rank, those of its most informative process.
    pub(super) fn of(self, process: &Process<'_>) -> Option<&'a ProcessStacks> {
        let all = self.of_rank(process);
        if let Some(pid) =
            process.trainer.map(|trainer| trainer.status.pid).or(process.blocked().map(|b| b.pid))
        {
            return all.iter().find(|stacks| stacks.pid == pid);
        }
        all.iter().rev().max_by_key(|stacks| {
            let is_helper = matches!(stacks.role(), ProcessRole::Launcher | ProcessRole::LoaderWorker);
            let is_leaf = all.iter().all(|other| other.parent_pid != stacks.pid);
            (!is_helper, frames(stacks).any(|frame| !frame.is_library), is_leaf)
        })
    }

    /// The loader worker that a process waits for.
    pub(super) fn loader_worker(self, process: &Process<'_>) -> Option<&'a ProcessStacks> {
        let parent = self.of(process).filter(|parent| state(parent) != ProcessState::Stopped)?;
        let is_loading =
            frames(parent).take_while(|f| f.is_library).any(|f| f.file.ends_with("dataloader.py"));
        if !is_loading || has_bug(Bug::LoaderWorkersIgnored) {
            return None;
        }
        let all = self.of_rank(process);
        // A fork server stands between a trainer and its workers.
        let is_child =
            |pid| pid == parent.pid || all.iter().any(|p| p.pid == pid && p.parent_pid == parent.pid);
        let workers = all.iter().filter(|p| p.role() == ProcessRole::LoaderWorker && is_child(p.parent_pid));
        let suspicion = |worker: &ProcessStacks| {
            let is_fetching = frames(worker).any(|frame| !frame.is_library || frame.function == "fetch");
            (state(worker) == ProcessState::Stopped, is_fetching)
        };
        workers.filter(|worker| suspicion(worker) != (false, false)).max_by_key(|worker| suspicion(worker))
    }

    pub(super) fn waits_for_child(self, process: &Process<'_>) -> bool {
        let Some(stacks) = self.loader_worker(process).or(self.of(process)) else { return false };
        let runs = |thread: &ThreadStack| thread.state() == ProcessState::Running;
        let children = self.of_rank(process).iter().filter(|child| child.parent_pid == stacks.pid);
        // NCCL's native threads spin.
        let threads =
            stacks.threads.iter().filter(|thread| thread.frames.iter().any(|frame| !frame.is_library));
        waits_for_child(stacks)
            || (state(stacks) == ProcessState::Sleeping
                && children.filter_map(main_thread).chain(threads).any(runs))
    }

    /// Whether the user's own code waits for the result of an event loop. A server's library starts its loop itself.
    pub(super) fn awaits_result(self, process: &Process<'_>) -> bool {
        let mut library = self.of(process).into_iter().flat_map(frames).take_while(|frame| frame.is_library);
        library.clone().any(|frame| frame.function.ends_with("run_until_complete"))
            && library.all(|frame| frame.file.contains("/asyncio/") || frame.file.ends_with("/selectors.py"))
    }

    /// Whether a process waits for a connection, or for a child that may use one.
    pub(super) fn uses_socket(self, process: &Process<'_>) -> bool {
        let Some(stacks) = self.loader_worker(process).or(self.of(process)) else { return false };
        let is_in_call = |thread: &ThreadStack| SOCKET_CALLS.contains(&thread.system_call.as_str());
        let is_in_module = |frame: &Frame| SOCKET_FILES.iter().any(|file| frame.file.ends_with(file));
        // A child such as curl waits in `poll`, which tells nothing.
        waits_for_child(stacks)
            || self.awaits_result(process)
            || main_thread(stacks).is_some_and(is_in_call)
            || frames(stacks).next().is_some_and(is_in_module)
    }

    /// A hash of a process's position, without the line within the innermost function. `None` if it shows no progress.
    pub(super) fn fingerprint(self, process: &Process<'_>) -> Option<u64> {
        let stacks = self.loader_worker(process).or(self.of(process))?;
        // The stack of a process that waits for a child stays the same while the child works.
        frames(stacks).next().filter(|_| !self.waits_for_child(process))?;
        let mut hasher = DefaultHasher::new();
        for (depth, frame) in frames(stacks).enumerate() {
            (&frame.file, &frame.function, if depth == 0 { 0 } else { frame.line }).hash(&mut hasher);
        }
        Some(hasher.finish())
    }

    /// Whether a process waits for a client, a user or a timer, and has no work to do.
    ///
    /// The libraries for collectives have threads that accept connections, so those count only if `is_solitary`.
    pub(super) fn waits_on_purpose(self, process: &Process<'_>, is_solitary: bool) -> bool {
        let Some(stacks) = self.of(process).filter(|_| !has_bug(Bug::ServersHang)) else { return false };
        let program =
            stacks.program.split(' ').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
        let reads_terminal = main_thread(stacks).is_some_and(|thread| thread.file.starts_with("/dev/pts/"));
        WAITING_PROGRAMS.contains(&program)
            || reads_terminal
            || stacks.threads.iter().take(if is_solitary { usize::MAX } else { 1 }).any(accepts_connections)
            || frames(stacks)
                .take_while(|f| f.is_library)
                .any(|f| SERVER_FUNCTIONS.contains(&f.function.as_str()))
    }
}
