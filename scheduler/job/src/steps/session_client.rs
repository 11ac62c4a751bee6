//! The client of a session, on a connection to a rank's shim.

use super::client::{BROKEN_PIPE, Input, Signals};
use super::pmix;
use super::wire::{self, Ended, Frame, Message, Run};
use crate::program::own_program;
use crate::terminal::{Raw, terminal_size};
use firefly_proto::scheduler::Container;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

pub use super::wire::Connection;

/// The name of a shim's socket in its rank's `control` directory.
pub const SOCKET: &str = "session";
/// The first word of a step's command that runs in a container. No program is named like this.
pub const CONTAINER: &str = "@container";
/// The argument of `ff steps` that serves a session.
pub const SESSION: &str = "@session";

/// A client's request for a session.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    /// A container other than the rank's own. With one, `env` is the whole environment, and otherwise an addition.
    pub container: Option<Container>,
    pub env: BTreeMap<String, String>,
    /// The client wants to change its user's images instead.
    pub changes_images: bool,
    /// The client wants the rank's own output instead.
    pub output: Option<OutputPosition>,
}

/// A position in a rank's output: its attempt, and the number of frames that the client already has.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct OutputPosition {
    pub epoch: u32,
    pub frames: u64,
}

/// Calls `action` with a path of the socket in `control`. The real path may exceed the limit of 108 bytes.
pub fn with_socket_path<T>(control: &Path, action: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let dir = File::options().read(true).custom_flags(libc::O_PATH).open(control)?;
    action(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()).as_ref())
}

/// The frame that tells a client why it gets no session.
pub fn refusal(cause: String) -> Vec<u8> {
    wire::encode(&Message::Refused(cause).into()).unwrap_or_default()
}

/// The frame that tells a client that its request is being served.
pub fn acceptance() -> Vec<u8> {
    wire::encode(&Message::Ready.into()).unwrap_or_default()
}

fn closed() -> io::Error {
    io::Error::other(
        "the connection to the job has closed: the job has ended, or its agent or the scheduler restarted",
    )
}

async fn ready(stream: &mut impl Connection) -> io::Result<()> {
    match wire::read(stream).await? {
        Some(Frame::Message(message)) => match *message {
            Message::Ready => Ok(()),
            Message::Refused(cause) => Err(io::Error::other(cause)),
            _ => Err(closed()),
        },
        _ => Err(closed()),
    }
}

async fn send_entry(stream: &mut impl Connection, entry: &Entry) -> io::Result<()> {
    stream.write_all((serde_json::to_string(entry)? + "\n").as_bytes()).await
}

async fn enter(stream: &mut impl Connection, entry: &Entry) -> io::Result<()> {
    send_entry(stream, entry).await?;
    ready(stream).await
}

/// Turns the stream into one of the rank's output. Returns false if the shim refuses, or is of 0.5.0 and starts a
/// session instead.
pub async fn attach(stream: &mut impl Connection, position: OutputPosition) -> io::Result<bool> {
    send_entry(stream, &Entry { output: Some(position), ..Entry::default() }).await?;
    Ok(wire::read(stream).await?.ok_or_else(closed)? == Message::Attached.into())
}

async fn open(stream: &mut impl Connection, entry: &Entry, request: Message) -> io::Result<()> {
    enter(stream, entry).await?;
    wire::write(stream, &request.into()).await
}

/// Turns the stream into a connection to `ff image serve`.
pub async fn change_images(stream: &mut impl Connection) -> io::Result<()> {
    enter(stream, &Entry { changes_images: true, ..Entry::default() }).await
}

/// Turns the stream into a connection to a port in the job, given by name or number.
pub async fn connect(stream: &mut impl Connection, port: &str) -> io::Result<()> {
    open(stream, &Entry::default(), Message::Connect(port.to_owned())).await?;
    ready(stream).await
}

/// Turns the stream into a connection to an SSH server in the job, which accepts this key.
pub async fn start_ssh(stream: &mut impl Connection, public_key: &str) -> io::Result<()> {
    open(stream, &Entry::default(), Message::Ssh(public_key.to_owned())).await?;
    ready(stream).await
}

/// Runs a command in the job with this process's input, output and signals, and returns its exit code. An empty
/// command is a shell.
pub async fn execute(stream: impl Connection, command: Vec<String>, has_terminal: bool) -> io::Result<i32> {
    let term = std::env::var("TERM").ok().filter(|_| has_terminal);
    let entry =
        Entry { env: term.map(|term| ("TERM".to_owned(), term)).into_iter().collect(), ..Entry::default() };
    Ok(run(stream, &entry, command, has_terminal).await?.code)
}

async fn run(
    mut stream: impl Connection,
    entry: &Entry,
    command: Vec<String>,
    has_terminal: bool,
) -> io::Result<Ended> {
    // Reading a terminal would stop a command that runs in the background.
    let has_input = has_terminal || !io::stdin().is_terminal();
    let run = Run { command, input: has_input, terminal: has_terminal.then(terminal_size), ..Run::default() };
    open(&mut stream, entry, Message::Run(run)).await?;
    let _raw = has_terminal.then(Raw::enter);
    let (mut signals, mut input) = (Signals::new(mpsc::channel(1).1)?, Input::new(has_input, 1));
    let (mut from, mut to) = tokio::io::split(stream);
    // Tasks of their own, because a frame must not be cancelled halfway.
    let ((received, mut frames), (orders, mut unsent)) =
        (mpsc::channel(8), mpsc::unbounded_channel::<Frame>());
    tokio::spawn(async move {
        while let Ok(Some(frame)) = wire::read(&mut from).await
            && received.send(frame).await.is_ok()
        {}
    });
    tokio::spawn(async move {
        while let Some(frame) = unsent.recv().await
            && wire::write(&mut to, &frame).await.is_ok()
        {}
    });
    loop {
        let order = tokio::select! {
            frame = frames.recv() => {
                let written = match frame.ok_or_else(closed)? {
                    Frame::Output(bytes) => io::stdout().write_all(&bytes).and_then(|()| io::stdout().flush()),
                    Frame::Errors(bytes) => io::stderr().write_all(&bytes),
                    Frame::Message(message) => match *message {
                        Message::Read(read) => {
                            input.read[0] = read;
                            Ok(())
                        }
                        Message::Ended(ended) if ended.detail.is_empty() => return Ok(ended),
                        Message::Ended(ended) => return writeln!(io::stderr(), "ff: {}\r", ended.detail).map(|()| ended),
                        _ => Ok(()),
                    },
                    Frame::Input(_) => Ok(()),
                };
                match written {
                    Err(e) if e.kind() == io::ErrorKind::BrokenPipe => return Ok(Ended { code: BROKEN_PIPE, ..Ended::default() }),
                    other => other?,
                }
                continue;
            }
            number = signals.next() => match (number, terminal_size()) {
                (libc::SIGWINCH, (rows, columns)) => Message::Resize(rows, columns).into(),
                _ => Message::Signal(number).into(),
            },
            bytes = input.next() => bytes?.map_or(Message::InputEnd.into(), Frame::Input),
        };
        // A closed connection shows when the next frame is read.
        let _ = orders.send(order);
    }
}

/// The words of a step's command that runs `command` in a container.
pub fn in_container(container: &Container, command: Vec<String>) -> Vec<String> {
    [CONTAINER.to_owned(), serde_json::to_string(container).unwrap_or_default()]
        .into_iter()
        .chain(command)
        .collect()
}

/// The process for a step's command, which may come from [`in_container`] or be a PMIx server.
pub fn command(words: &[String]) -> Command {
    let (program, arguments) = words.split_first().map_or(("", words), |(first, rest)| (first, rest));
    let is_own = [CONTAINER, pmix::SERVER].contains(&program);
    let mut command = if is_own { own_program() } else { Command::new(program) };
    if is_own {
        command.args(["steps", program]);
    }
    command.args(arguments);
    command
}

/// Stands in for a task that runs in a container. Only the shim can start a process there.
pub async fn run_in_container(arguments: &[OsString]) -> io::Result<Ended> {
    let mut words = arguments.iter().map(|word| word.to_string_lossy().into_owned());
    let container = serde_json::from_str(&words.next().unwrap_or_default())?;
    let entry = Entry { container: Some(container), env: crate::variables::of_process(), ..Entry::default() };
    let control = Path::new(entry.env.get("FIREFLY_CONTROL").map_or("", String::as_str));
    // Not through the variable's link, whose use would mean that the job handles preemption itself.
    let control = control.with_file_name("control");
    let stream =
        with_socket_path(&control, |path| std::os::unix::net::UnixStream::connect(path)).map_err(|e| {
            io::Error::other(format!("cannot start the container: the rank's shim is unreachable: {e}"))
        })?;
    stream.set_nonblocking(true)?;
    run(tokio::net::UnixStream::from_std(stream)?, &entry, words.collect(), io::stdin().is_terminal()).await
}
