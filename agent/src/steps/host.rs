//! A process of the job that waits for what `srun` gives it, and runs that.

use super::wire::{self, Ended, Frame, Run, Say};
use super::{Place, environment};
use crate::shim::error_in;
use crate::sys;
use rustix::process::Signal;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdin, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Without the hub for so long, a host gives up; the job's next attempt may have better nodes.
const PATIENCE: Duration = Duration::from_secs(120);
/// Between two tries to reach it.
const AGAIN: Duration = Duration::from_millis(200);
/// Between SIGTERM and SIGKILL for a command whose `srun` has gone. The job's own grace ends it sooner or not at all.
const GRACE: Duration = Duration::from_secs(10);
/// How long output of what a command has left behind is awaited.
const DRAIN: Duration = Duration::from_millis(500);

/// Waits for commands until the script has ended; returns the exit code.
pub(super) async fn wait_for_steps(place: Place) -> io::Result<i32> {
    // For what it runs; without them there is only less to call.
    let _ = place.commands();
    let end = Arc::new(watch::channel(false).0);
    let mut asked = signal(SignalKind::terminate())?;
    let mut serving = std::pin::pin!(serve(Arc::new(place), end.clone()));
    loop {
        tokio::select! {
            result = &mut serving => return result.map(|()| 0),
            // The hub stays until all have ended, and takes what they write: so does this.
            _ = asked.recv() => drop(end.send_replace(true)),
        }
    }
}

/// Runs commands until the script has ended and none is left. Once `end` is true, those that run are ended.
pub(super) async fn serve(place: Arc<Place>, end: Arc<watch::Sender<bool>>) -> io::Result<()> {
    let running = Arc::new(watch::channel(0_usize).0);
    let farewell = offer(&place, &end, &running).await;
    end.send_replace(true);
    let _ = running.subscribe().wait_for(|running| *running == 0).await;
    // Only now the hub hears that we have gone.
    farewell.map(drop)
}

/// Takes one command after the other, each to run beside those before it. Returns with the script's end, and the
/// connection on which that was said.
async fn offer(
    place: &Arc<Place>,
    end: &Arc<watch::Sender<bool>>,
    running: &Arc<watch::Sender<usize>>,
) -> io::Result<Option<TcpStream>> {
    let mut heard = Instant::now();
    loop {
        let next = async {
            let mut stream = wire::connect(&place.hub, &place.secret).await?;
            wire::write(&mut stream, &Say::Offer(place.rank).into()).await?;
            // It may take as long as the script likes; a connection that breaks meanwhile is made anew.
            let frame = wire::read(&mut stream).await.unwrap_or(None);
            heard = Instant::now();
            Ok::<_, io::Error>((stream, frame))
        };
        match next.await {
            Ok((stream, Some(Frame::Say(say)))) => match *say {
                Say::Over => return Ok(Some(stream)),
                Say::Run(run) => {
                    let (place, ending, running) = (place.clone(), end.subscribe(), running.clone());
                    running.send_modify(|n| *n += 1);
                    tokio::spawn(async move {
                        attend(run, stream, &place, ending).await;
                        running.send_modify(|n| *n -= 1);
                    });
                }
                _ => {}
            },
            // The hub has gone, and is not awaited by who shall end.
            Err(_) if *end.borrow() => return Ok(None),
            Err(e) if heard.elapsed() > PATIENCE => {
                return Err(io::Error::new(
                    e.kind(),
                    format!(
                        "process {} cannot connect to the job's batch script at {}: {e}",
                        place.rank, place.hub
                    ),
                ));
            }
            // An `srun` that ended before it said anything, or the hub.
            Ok(_) | Err(_) => sleep(AGAIN).await,
        }
    }
}

/// Runs one command and tells its `srun` all about it.
async fn attend(run: Run, stream: TcpStream, place: &Place, ending: watch::Receiver<bool>) {
    let (mut from, mut to) = stream.into_split();
    let (frames, mut outbox) = mpsc::channel::<Frame>(8);
    let sender = tokio::spawn(async move {
        while let Some(frame) = outbox.recv().await {
            if wire::write(&mut to, &frame).await.is_err() {
                return;
            }
        }
        let _ = to.shutdown().await;
    });
    let ended = match spawn(&run, place) {
        Ok(mut child) => {
            let (orders, inbox) = mpsc::channel(8);
            let listener = tokio::spawn(async move {
                // The sender of orders goes with the connection: that is the order to end.
                while let Ok(Some(frame)) = wire::read(&mut from).await {
                    if orders.send(frame).await.is_err() {
                        return;
                    }
                }
            });
            let ended = look_after(&mut child, inbox, &frames, ending).await;
            listener.abort();
            let detail = place.own.get("TORCHELASTIC_ERROR_FILE").filter(|_| ended.code != 0);
            Ended { detail: detail.and_then(|file| error_in(Path::new(file))).unwrap_or_default(), ..ended }
        }
        Err((code, detail)) => Ended { code, signal: None, detail },
    };
    let _ = frames.send(Say::Ended(ended).into()).await;
    drop(frames);
    let _ = sender.await;
}

fn spawn(run: &Run, place: &Place) -> Result<Child, (i32, String)> {
    let (program, arguments) = run.command.split_first().ok_or((127, "the command is empty".to_owned()))?;
    if !Path::new(&run.directory).is_dir() {
        return Err((126, format!("the working directory {} does not exist on this node", run.directory)));
    }
    if let Some(file) = place.own.get("TORCHELASTIC_ERROR_FILE") {
        // Of a command before; there is none mostly.
        let _ = std::fs::remove_file(file);
    }
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_clear()
        .envs(environment::of_task(run, &place.own))
        .current_dir(&run.directory);
    command.stdin(if run.input { Stdio::piped() } else { Stdio::null() });
    // A group of its own, so that it can be ended with all that it starts.
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    command.spawn().map_err(|e| {
        let code = if e.kind() == io::ErrorKind::NotFound { 127 } else { 126 };
        (code, format!("cannot run {program:?}: {e}"))
    })
}

/// Looks after a command until it has ended, and nothing of it is left.
async fn look_after(
    child: &mut Child,
    mut orders: mpsc::Receiver<Frame>,
    frames: &mpsc::Sender<Frame>,
    mut ending: watch::Receiver<bool>,
) -> Ended {
    let group = child.id().and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0);
    let (over, is_over) = watch::channel(false);
    let mut output = JoinSet::new();
    if let Some(pipe) = child.stdout.take() {
        output.spawn(pump(pipe, frames.clone(), Frame::Output, is_over.clone()));
    }
    if let Some(pipe) = child.stderr.take() {
        output.spawn(pump(pipe, frames.clone(), Frame::Errors, is_over));
    }
    // Bounded by what `srun` sends before it hears that it was read.
    let (sender, bytes) = mpsc::unbounded_channel();
    let mut input = Some(sender);
    let feed = child.stdin.take().map(|pipe| tokio::spawn(feed(pipe, bytes, frames.clone())));
    // Once asked to end, it is not asked again: programs take a second SIGTERM for impatience.
    let mut deadline = None;
    let mut asked = false;
    let mut alone = false;
    let status = loop {
        let overdue = async move {
            match deadline {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        let told_to_end = async { drop(ending.wait_for(|end| *end).await) };
        let end = tokio::select! {
            status = child.wait() => break status,
            () = overdue => {
                sys::signal_group(group, Signal::KILL);
                deadline = None;
                false
            }
            order = orders.recv(), if !alone => match order {
                Some(Frame::Input(bytes)) => {
                    // It may read no more; that is its business.
                    let _ = input.as_ref().map(|input| input.send(bytes));
                    false
                }
                Some(Frame::Say(say)) => match *say {
                    Say::Signal(libc::SIGTERM) => true,
                    Say::Signal(number) => {
                        if let Some(signal) = Signal::from_named_raw(number) {
                            sys::signal_group(group, signal);
                        }
                        false
                    }
                    Say::InputEnd => {
                        input = None;
                        false
                    }
                    _ => false,
                },
                Some(_) => false,
                None => {
                    alone = true;
                    deadline = Some(Instant::now() + GRACE);
                    true
                }
            },
            () = told_to_end, if !asked => {
                deadline = Some(Instant::now() + GRACE);
                true
            }
        };
        if end && !asked {
            asked = true;
            sys::signal_group(group, Signal::TERM);
        }
    };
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

/// Passes output on until its end; once the command is `over`, until there has been none for a moment: something that
/// it has left behind may keep the pipe open.
async fn pump(
    mut pipe: impl AsyncRead + Unpin,
    frames: mpsc::Sender<Frame>,
    frame: fn(Vec<u8>) -> Frame,
    mut over: watch::Receiver<bool>,
) {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let quiet = async {
            let _ = over.wait_for(|over| *over).await;
            sleep(DRAIN).await;
        };
        let n = tokio::select! {
            biased;
            n = pipe.read(&mut buffer) => n.unwrap_or(0),
            () = quiet => 0,
        };
        if n == 0 || frames.send(frame(buffer[..n].to_vec())).await.is_err() {
            return;
        }
    }
}

/// Passes input on, and says how much was read.
async fn feed(
    mut pipe: ChildStdin,
    mut bytes: mpsc::UnboundedReceiver<Vec<u8>>,
    frames: mpsc::Sender<Frame>,
) {
    let mut read = 0;
    while let Some(bytes) = bytes.recv().await {
        // It reads no more: whatever comes is for nobody.
        read = if pipe.write_all(&bytes).await.is_ok() { read + bytes.len() as u64 } else { u64::MAX };
        if frames.send(Say::Read(read).into()).await.is_err() || read == u64::MAX {
            return;
        }
    }
}
