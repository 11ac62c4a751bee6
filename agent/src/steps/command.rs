//! One command of a step or a session: its input, output, signals and exit status.

use super::memory;
use crate::gpu::numa::Binding;
use crate::shim::error_in;
use crate::signalling::{self, GroupTermination};
use crate::sys;
use rustix::process::{Pid, Signal, test_kill_process_group};
use scheduler_job::steps::pmix;
use scheduler_job::steps::wire::{self, Ended, Frame, Message, Run};
use scheduler_job::{Masker, variables};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// How often the memory of a step with a limit is measured.
const MEMORY_INTERVAL: Duration = Duration::from_secs(1);
/// How often a terminated command's process group is checked for survivors.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for output from a finished command's background processes.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The exit code and the reason of a command that cannot start.
pub(super) type Failure = (i32, String);

/// Runs one command, and sends its output and exit status to its client. Setting `ending` terminates it.
pub(super) async fn run_command(
    command: Result<Command, Failure>,
    run: &Run,
    stream: impl AsyncRead + AsyncWrite + Send + 'static,
    ending: watch::Receiver<bool>,
    grace: Duration,
    error_file: Option<&Path>,
) {
    let (mut from, mut to) = tokio::io::split(stream);
    let (frames, mut outbox) = mpsc::channel::<Frame>(8);
    let sender = tokio::spawn(async move {
        while let Some(frame) = outbox.recv().await {
            if wire::write(&mut to, &frame).await.is_err() {
                return;
            }
        }
        let _ = to.shutdown().await;
    });
    // The client may write the output to a file, and may not know the values.
    let env = variables::of_process();
    let text = Masker::for_text(&env);
    let maskers = [if run.has_output_file { text.clone() } else { Masker::for_data(&env) }, text.clone()];
    let ended = match command.and_then(|command| spawn(command, run)) {
        Ok((mut child, terminal)) => {
            let (orders, inbox) = mpsc::channel(8);
            let is_pmix_server = run.command == [pmix::SERVER];
            let listener = tokio::spawn(async move {
                // A closed connection drops the sender, which terminates the command.
                while let Ok(Some(frame)) = wire::read(&mut from).await {
                    if orders.send(frame).await.is_err() {
                        return;
                    }
                }
                if is_pmix_server {
                    // It ignores SIGTERM. Other commands must not take a broken input for a complete one.
                    let _ = orders.send(Message::InputEnd.into()).await;
                }
            });
            let leader = child.id().filter(|_| run.reports_memory);
            let meter = leader.map(|leader| tokio::spawn(report_memory(leader, frames.clone())));
            let ended = supervise(&mut child, terminal, inbox, &frames, maskers, ending, grace).await;
            meter.iter().for_each(tokio::task::JoinHandle::abort);
            listener.abort();
            Ended {
                detail: error_file.filter(|_| ended.code != 0).and_then(error_in).unwrap_or_default(),
                ..ended
            }
        }
        Err((code, detail)) => Ended { code, signal: None, detail },
    };
    let ended = Ended { detail: text.mask(&ended.detail), ..ended };
    let _ = frames.send(Message::Ended(ended).into()).await;
    drop(frames);
    let _ = sender.await;
}

async fn report_memory(leader: u32, frames: mpsc::Sender<Frame>) {
    while let Ok(bytes) = tokio::task::spawn_blocking(move || memory::used_by(leader)).await
        && frames.send(Message::Memory(bytes).into()).await.is_ok()
    {
        sleep(MEMORY_INTERVAL).await;
    }
}

/// The host's side of a task's terminal.
struct Terminal {
    control: OwnedFd,
    input: pipe::Sender,
    output: pipe::Receiver,
}

impl Terminal {
    /// Gives the command a terminal, in a session of its own.
    fn attach(command: &mut Command, size: (u32, u32)) -> io::Result<Self> {
        let (control, theirs) = sys::open_terminal(size, None)?;
        sys::set_nonblocking(&control)?;
        command.stdin(theirs.try_clone()?).stdout(theirs.try_clone()?).stderr(theirs);
        // SAFETY: both are system calls without allocation.
        unsafe {
            command.pre_exec(|| {
                rustix::process::setsid()?;
                sys::take_terminal()
            });
        }
        let input = pipe::Sender::from_owned_fd_unchecked(control.try_clone()?)?;
        Ok(Self { output: pipe::Receiver::from_owned_fd_unchecked(control.try_clone()?)?, input, control })
    }
}

pub(super) fn bind_to_numa_node(command: &mut Command, node: u32, min_cpus: usize) {
    let Some(binding) = Binding::new(node, min_cpus) else { return };
    // SAFETY: the binding makes only system calls, on memory prepared before the fork.
    unsafe {
        command.pre_exec(move || {
            binding.apply();
            Ok(())
        });
    }
}

fn spawn(mut command: Command, run: &Run) -> Result<(Child, Option<Terminal>), Failure> {
    let program = command.as_std().get_program().to_owned();
    let terminal = run.terminal.map(|size| Terminal::attach(&mut command, size)).transpose();
    let terminal = terminal.map_err(|e| (126, format!("cannot open a terminal: {e}")))?;
    if terminal.is_none() {
        command.stdin(if run.input { Stdio::piped() } else { Stdio::null() });
        // A separate process group, so that signals also reach its children.
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    }
    command.spawn().map(|child| (child, terminal)).map_err(|e| {
        let code = if e.kind() == io::ErrorKind::NotFound { 127 } else { 126 };
        (code, format!("cannot run {program:?}: {e}"))
    })
}

/// Supervises a command until it exits, then kills the rest of its process group.
async fn supervise(
    child: &mut Child,
    terminal: Option<Terminal>,
    mut orders: mpsc::Receiver<Frame>,
    frames: &mpsc::Sender<Frame>,
    [output_masker, error_masker]: [Masker; 2],
    mut ending: watch::Receiver<bool>,
    grace: Duration,
) -> Ended {
    let group = child.id().and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0);
    let (over, is_over) = watch::channel(false);
    let mut output = JoinSet::new();
    if let Some(pipe) = child.stdout.take() {
        output.spawn(pump(pipe, output_masker.clone(), frames.clone(), Frame::Output, is_over.clone()));
    }
    if let Some(pipe) = child.stderr.take() {
        output.spawn(pump(pipe, error_masker, frames.clone(), Frame::Errors, is_over.clone()));
    }
    // Bounded by `srun`, which limits unacknowledged input.
    let (sender, bytes) = mpsc::unbounded_channel();
    let mut input = Some(sender);
    let (feed, terminal) = match terminal {
        Some(terminal) => {
            output.spawn(pump(terminal.output, output_masker, frames.clone(), Frame::Output, is_over));
            (Some(tokio::spawn(feed(terminal.input, bytes, frames.clone()))), Some(terminal.control))
        }
        None => (child.stdin.take().map(|pipe| tokio::spawn(feed(pipe, bytes, frames.clone()))), None),
    };
    // SIGTERM is sent only once, because many programs abort on a second one.
    let mut deadline = None;
    let mut sigterm = false;
    // While launchers or data loader workers have yet to get SIGTERM: the time at which launchers get it anyway.
    let mut deferred: Option<(GroupTermination, Instant)> = None;
    let mut is_disconnected = false;
    let status = loop {
        let overdue = async move {
            match deadline {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        let end_requested = async { drop(ending.wait_for(|end| *end).await) };
        let end = tokio::select! {
            status = child.wait() => break status,
            () = sleep(GROUP_POLL_INTERVAL), if deferred.is_some() => false,
            () = overdue => {
                let others = deferred.iter().flat_map(|(termination, _)| &termination.other_groups);
                others.chain([&group]).for_each(|group| sys::signal_group(*group, Signal::KILL));
                deadline = None;
                false
            }
            order = orders.recv(), if !is_disconnected => match order {
                Some(Frame::Input(bytes)) => {
                    // The command may have closed its input.
                    let _ = input.as_ref().map(|input| input.send(bytes));
                    false
                }
                Some(Frame::Message(message)) => match *message {
                    Message::Signal(libc::SIGTERM) => true,
                    Message::Signal(number) => {
                        if let Some(signal) = Signal::from_named_raw(number) {
                            signalling::signal_group(group, signal);
                        }
                        false
                    }
                    Message::Resize(rows, columns) => {
                        terminal.iter().for_each(|fd| sys::set_terminal_size(fd.as_raw_fd(), rows, columns));
                        false
                    }
                    Message::InputEnd => {
                        input = None;
                        false
                    }
                    _ => false,
                },
                Some(_) => false,
                None => {
                    is_disconnected = true;
                    deadline = Some(Instant::now() + grace);
                    true
                }
            },
            () = end_requested, if !sigterm => {
                deadline = Some(Instant::now() + grace);
                true
            }
        };
        if end && !sigterm {
            sigterm = true;
            if terminal.is_some() {
                // An interactive shell ignores SIGTERM.
                sys::signal_group(group, Signal::HUP);
            } else {
                let trace_dir = std::env::var_os(firefly_types::trace::DIR_VARIABLE);
                let termination = GroupTermination::begin(group, trace_dir.as_deref().map(Path::new), None);
                deferred = Some((termination, Instant::now() + grace));
            }
        }
        send_deferred(&mut deferred);
    };
    // A shell dies of SIGTERM at once, while the program behind it may still be saving.
    let deadline = deadline.unwrap_or_else(|| Instant::now() + grace);
    let has_members = || Pid::from_raw(group).is_some_and(|group| test_kill_process_group(group).is_ok());
    while sigterm && Instant::now() < deadline && has_members() {
        sleep(GROUP_POLL_INTERVAL).await;
        send_deferred(&mut deferred);
    }
    sys::signal_group(group, Signal::KILL);
    over.send_replace(true);
    while output.join_next().await.is_some() {}
    if let Some(feed) = feed {
        feed.abort();
    }
    use std::os::unix::process::ExitStatusExt;
    let signal = status.as_ref().ok().and_then(ExitStatusExt::signal);
    let code = status.ok().and_then(|status| status.code());
    Ended { code: code.or(signal.map(|signal| 128 + signal)).unwrap_or(1), signal, detail: String::new() }
}

fn send_deferred(deferred: &mut Option<(GroupTermination, Instant)>) {
    deferred.take_if(|(termination, timeout)| {
        if Instant::now() >= *timeout {
            termination.release_launchers();
        }
        !termination.poll()
    });
}

/// Forwards output until end of file. Once the command is `over`, a short silence also ends it,
/// because a background process may keep the pipe open.
async fn pump(
    mut pipe: impl AsyncRead + Unpin,
    mut masker: Masker,
    frames: mpsc::Sender<Frame>,
    frame: fn(Vec<u8>) -> Frame,
    mut over: watch::Receiver<bool>,
) {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let quiet = async {
            let _ = over.wait_for(|over| *over).await;
            sleep(DRAIN_TIMEOUT).await;
        };
        let n = tokio::select! {
            biased;
            n = pipe.read(&mut buffer) => n.unwrap_or(0),
            () = quiet => 0,
        };
        let bytes = if n == 0 { masker.finish() } else { masker.push(&buffer[..n]) };
        if (!bytes.is_empty() && frames.send(frame(bytes)).await.is_err()) || n == 0 {
            return;
        }
    }
}

/// Forwards input, and acknowledges the bytes written.
async fn feed(
    mut pipe: impl AsyncWrite + Unpin,
    mut bytes: mpsc::UnboundedReceiver<Vec<u8>>,
    frames: mpsc::Sender<Frame>,
) {
    let mut read = 0;
    while let Some(bytes) = bytes.recv().await {
        // If the command has closed its input, acknowledge everything.
        read = if pipe.write_all(&bytes).await.is_ok() { read + bytes.len() as u64 } else { u64::MAX };
        if frames.send(Message::Read(read).into()).await.is_err() || read == u64::MAX {
            return;
        }
    }
}
