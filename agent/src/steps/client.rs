//! `srun` in a batch script: asks for processes of the job, runs a command in them, and is to the script as if the
//! command ran here.

use super::wire::{self, Ended, Frame, Granted, Run, Say};
use super::{Place, STEP_ID, Want, environment};
use crate::files::Prepare;
use crate::shim::file_name;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Input that was sent and not read yet by the slowest process.
const MOST_INPUT: u64 = 1 << 20;
/// Pieces of output that wait for this process to write them; then the command waits.
const MOST_WAITING: usize = 64;
/// An unfinished line (a prompt, a progress bar) is shown after this time.
const PARTIAL: Duration = Duration::from_millis(500);
/// As a shell tells of a program that wrote to a closed pipe.
const BROKEN_PIPE: i32 = 128 + libc::SIGPIPE;

/// A command for processes of the job that this process belongs to.
#[derive(Clone, Debug, Default)]
pub struct Step {
    /// Program and arguments.
    pub command: Vec<String>,
    /// Folder to run in; empty: this one.
    pub directory: String,
    /// The environment that it shall have; what differs between processes is seen to.
    pub env: BTreeMap<String, String>,
    /// Which processes.
    pub want: Want,
    /// Put the number of the process before each line.
    pub label: bool,
    /// The end of one with another code than 0 ends all.
    pub kill_on_bad_exit: bool,
    /// There is standard input to pass on.
    pub input: bool,
    /// Files for output and errors, with Slurm's signs.
    pub output: Option<String>,
    /// The same for errors; else they go where the output goes.
    pub error: Option<String>,
}

/// Runs the command; returns the highest exit code of its processes.
pub async fn run_step(mut step: Step) -> io::Result<i32> {
    let mut place = Place::find_out()?;
    if place.own.contains_key(STEP_ID) {
        // Its own process is busy with the command that calls it.
        step.want.overlap = true;
    }
    // Closed when we end, however that comes: then the processes are free for other steps.
    let mut desk = wire::connect(&place.hub, &place.secret).await.map_err(|e| {
        io::Error::new(e.kind(), format!("cannot connect to the job's batch script at {}: {e}", place.hub))
    })?;
    wire::write(&mut desk, &Say::Ask(step.want.clone()).into()).await?;
    let granted = loop {
        match wire::read(&mut desk).await? {
            Some(Frame::Say(say)) => match *say {
                Say::Granted(granted) => break granted,
                Say::Waits(why) => firefly_types::eprintln!("srun: waiting: {why}"),
                Say::Refused(why) => return Err(io::Error::new(io::ErrorKind::InvalidInput, why)),
                _ => {}
            },
            _ => return Err(io::Error::other("the job's batch script has ended")),
        }
    };
    if let Some(file) = std::env::var_os("TORCHELASTIC_ERROR_FILE") {
        // The script has gone on after what failed before.
        let _ = std::fs::remove_file(file);
    }
    let mut screen = Screen::open(&step, &granted, &place)?;
    let env = environment::sent(std::mem::take(&mut step.env), &granted.given);
    place.own.clear();
    let result = follow(&step, &granted, env, &place, &mut screen).await;
    match result {
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(BROKEN_PIPE),
        other => other,
    }
}

/// What processes say: a frame, or the end of the connection.
type News = (usize, Option<Frame>);

async fn follow(
    step: &Step,
    granted: &Granted,
    env: BTreeMap<String, String>,
    place: &Place,
    screen: &mut Screen,
) -> io::Result<i32> {
    let count = granted.ranks.len();
    let (news, mut inbox) = mpsc::channel::<News>(MOST_WAITING);
    let mut connections = JoinSet::new();
    let mut orders = Vec::with_capacity(count);
    let directory = match step.directory.as_str() {
        "" => std::env::current_dir()?.display().to_string(),
        directory => directory.to_owned(),
    };
    let run = Run {
        command: step.command.clone(),
        directory,
        env,
        step: granted.clone(),
        task: 0,
        input: step.input,
    };
    for (task, rank) in granted.ranks.iter().enumerate() {
        let (sender, outbox) = mpsc::unbounded_channel();
        orders.push(sender);
        let run = Run { task: u32::try_from(task).unwrap_or(0), ..run.clone() };
        connections.spawn(talk(place.clone(), *rank, run, outbox, news.clone()));
    }
    drop(news);
    let tell = |say: Say| {
        let frame = Frame::from(say);
        // One that has ended needs to hear nothing.
        orders.iter().for_each(|order| drop(order.send(frame.clone())));
    };
    let mut signals = Signals::new()?;
    let mut input = Input::new(step.input, count);
    let mut ended = vec![false; count];
    let mut highest = 0;
    let mut ending = false;
    let mut partial = tokio::time::interval(PARTIAL);
    while ended.contains(&false) {
        let end = tokio::select! {
            event = inbox.recv() => {
                let Some((task, frame)) = event else { break };
                match frame {
                    Some(Frame::Output(bytes)) => {
                        screen.write(task, false, &bytes)?;
                        None
                    }
                    Some(Frame::Errors(bytes)) => {
                        screen.write(task, true, &bytes)?;
                        None
                    }
                    Some(Frame::Say(say)) => match *say {
                        Say::Read(read) => {
                            input.read[task] = read;
                            None
                        }
                        Say::Ended(end) => {
                            screen.flush(task)?;
                            ended[task] = true;
                            input.read[task] = u64::MAX;
                            Some((task, end))
                        }
                        _ => None,
                    },
                    Some(Frame::Input(_)) => None,
                    None if !ended[task] => {
                        ended[task] = true;
                        input.read[task] = u64::MAX;
                        let detail = "the connection broke".to_owned();
                        Some((task, Ended { code: 1, signal: Some(0), detail }))
                    }
                    None => None,
                }
            }
            number = signals.next() => {
                tell(Say::Signal(number));
                ending |= number == libc::SIGTERM;
                None
            }
            more = input.next() => {
                match more {
                    Some(bytes) => orders.iter().for_each(|order| drop(order.send(Frame::Input(bytes.clone())))),
                    None => tell(Say::InputEnd),
                }
                None
            }
            _ = partial.tick() => {
                screen.show_partial()?;
                None
            }
        };
        let Some((task, end)) = end.filter(|(_, end)| end.code != 0) else { continue };
        if ending {
            // By us, or by a signal that we were sent; then its code is as good as any.
            highest = if highest == 0 { end.code } else { highest };
            continue;
        }
        highest = highest.max(end.code);
        let what = told(&end);
        // Whoever works with a process that was killed would wait for it for ever.
        ending = ended.contains(&false) && (end.signal.is_some() || step.kill_on_bad_exit);
        let others = if ending { "; terminating the other processes" } else { "" };
        let text = format!("process {task} on {} {what}", screen.host(task));
        firefly_types::eprintln!("srun: {text}{others}");
        leave_word(&text);
        if ending {
            tell(Say::Signal(libc::SIGTERM));
        }
    }
    (0..count).try_for_each(|task| screen.flush(task))?;
    Ok(highest)
}

/// How a process ended, for people.
fn told(end: &Ended) -> String {
    let detail = if end.detail.is_empty() { String::new() } else { format!(": {}", end.detail) };
    match end.signal {
        Some(0) => format!("was lost{detail}"),
        Some(number) => {
            let name = Signal::from_named_raw(number).map(|signal| format!("{signal:?}")).unwrap_or_default();
            let name = name.trim_matches('"').trim_start_matches("Signal::");
            format!("was killed by signal {number} (SIG{name}){detail}")
        }
        None => format!("exited with code {}{detail}", end.code),
    }
}

/// Tells the job, too, in the way of torch's elastic agent: if the script fails for it, that is the reason.
fn leave_word(text: &str) {
    if let Some(file) = std::env::var_os("TORCHELASTIC_ERROR_FILE")
        && let Ok(mut file) = File::create_new(file)
    {
        // The job's log has it in any case.
        let _ = write!(file, "{}", serde_json::json!({ "message": text }));
    }
}

/// One process: brings it its command and all that follows, and passes on what it says.
async fn talk(
    place: Place,
    rank: u32,
    run: Run,
    mut orders: mpsc::UnboundedReceiver<Frame>,
    news: mpsc::Sender<News>,
) {
    let task = run.task as usize;
    let begin = async {
        let mut stream = wire::connect(&place.hub, &place.secret).await?;
        wire::write(&mut stream, &Say::Take(rank).into()).await?;
        wire::write(&mut stream, &Say::Run(run).into()).await?;
        Ok::<_, io::Error>(stream)
    };
    if let Ok(stream) = begin.await {
        let (mut from, mut to) = stream.into_split();
        let writer = tokio::spawn(async move {
            while let Some(frame) = orders.recv().await {
                if wire::write(&mut to, &frame).await.is_err() {
                    return;
                }
            }
            // Kept open: its end would be the order to end.
            std::future::pending::<()>().await;
        });
        while let Ok(Some(frame)) = wire::read(&mut from).await {
            if news.send((task, Some(frame))).await.is_err() {
                break;
            }
        }
        writer.abort();
    }
    let _ = news.send((task, None)).await;
}

/// Signals that are passed on.
struct Signals([(i32, tokio::signal::unix::Signal); 4]);

impl Signals {
    fn new() -> io::Result<Self> {
        let one = |number, kind| Ok::<_, io::Error>((number, signal(kind)?));
        Ok(Self([
            one(libc::SIGTERM, SignalKind::terminate())?,
            one(libc::SIGINT, SignalKind::interrupt())?,
            one(libc::SIGUSR1, SignalKind::user_defined1())?,
            one(libc::SIGUSR2, SignalKind::user_defined2())?,
        ]))
    }

    async fn next(&mut self) -> i32 {
        let [a, b, c, d] = &mut self.0;
        tokio::select! {
            _ = a.1.recv() => a.0,
            _ = b.1.recv() => b.0,
            _ = c.1.recv() => c.0,
            _ = d.1.recv() => d.0,
        }
    }
}

/// Standard input, which all processes get.
struct Input {
    source: mpsc::Receiver<Vec<u8>>,
    sent: u64,
    read: Vec<u64>,
    open: bool,
}

impl Input {
    fn new(open: bool, processes: usize) -> Self {
        let (pieces, source) = mpsc::channel(1);
        if open {
            // Reading cannot be given up, so it has a thread that may stay behind.
            std::thread::spawn(move || {
                let mut buffer = [0; 32 << 10];
                loop {
                    match io::stdin().read(&mut buffer) {
                        Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                        Ok(0) | Err(_) => return,
                        Ok(n) if pieces.blocking_send(buffer[..n].to_vec()).is_err() => return,
                        Ok(_) => {}
                    }
                }
            });
        }
        Self { source, sent: 0, read: vec![0; processes], open }
    }

    /// The next piece once everybody has read enough of those before; `None`: the end. Then never again.
    async fn next(&mut self) -> Option<Vec<u8>> {
        let slowest = self.read.iter().min().copied().unwrap_or(0);
        if !self.open || self.sent.saturating_sub(slowest) >= MOST_INPUT {
            return std::future::pending().await;
        }
        let piece = self.source.recv().await;
        self.sent += piece.as_ref().map_or(0, |bytes| bytes.len() as u64);
        self.open = piece.is_some();
        piece
    }
}

/// The file that a pattern with Slurm's signs means for a process of the job that this one belongs to.
pub fn output_name(pattern: &str, task: u32, node: u32, host: &str) -> PathBuf {
    let own = |name: &str| std::env::var(name).unwrap_or_default();
    let number = |name: &str| own(name).parse::<u64>().ok();
    let names = Prepare {
        job: number("SLURM_JOB_ID").unwrap_or(0),
        array: number("SLURM_ARRAY_JOB_ID"),
        array_index: number("SLURM_ARRAY_TASK_ID").and_then(|n| u32::try_from(n).ok()),
        rank: task,
        node_rank: node,
        name: own("SLURM_JOB_NAME"),
        user: own("SLURM_JOB_USER"),
        ..Prepare::default()
    };
    file_name(pattern, &names, host)
}

/// Where the output goes: whole lines of one process at a time.
struct Screen {
    tasks: Vec<Task>,
    label: bool,
}

struct Task {
    host: String,
    /// Unfinished lines, whether they have been so for a while, and the files that get them: of output and of errors.
    lines: [Vec<u8>; 2],
    old: [bool; 2],
    files: [Option<Arc<File>>; 2],
}

impl Screen {
    fn open(step: &Step, granted: &Granted, place: &Place) -> io::Result<Self> {
        let hosts = place.own.get("SLURM_JOB_NODELIST").cloned().unwrap_or_default();
        let hosts: Vec<&str> = hosts.split(',').collect();
        let mut opened: BTreeMap<PathBuf, Arc<File>> = BTreeMap::new();
        let mut tasks = Vec::with_capacity(granted.ranks.len());
        for (task, rank) in (0..).zip(&granted.ranks) {
            let node = rank / granted.each.max(1);
            let host = hosts.get(node as usize).copied().unwrap_or_default().to_owned();
            let mut file = |pattern: &Option<String>| {
                let Some(pattern) = pattern else { return Ok(None) };
                let path = Path::new(&step.directory).join(output_name(pattern, task, node, &host));
                if let Some(file) = opened.get(&path) {
                    return Ok(Some(file.clone()));
                }
                let file = File::create(&path).map_err(|e| {
                    io::Error::new(e.kind(), format!("cannot write to {}: {e}", path.display()))
                })?;
                let file = Arc::new(file);
                opened.insert(path, file.clone());
                Ok::<_, io::Error>(Some(file))
            };
            let output = file(&step.output)?;
            let errors = file(&step.error)?.or_else(|| output.clone());
            tasks.push(Task {
                host,
                lines: [Vec::new(), Vec::new()],
                old: [false; 2],
                files: [output, errors],
            });
        }
        Ok(Self { tasks, label: step.label })
    }

    fn host(&self, task: usize) -> &str {
        &self.tasks[task].host
    }

    fn write(&mut self, task: usize, errors: bool, bytes: &[u8]) -> io::Result<()> {
        let end = bytes.iter().rposition(|b| *b == b'\n' || *b == b'\r').map_or(0, |at| at + 1);
        if end > 0 {
            let mut whole = std::mem::take(&mut self.tasks[task].lines[usize::from(errors)]);
            whole.extend_from_slice(&bytes[..end]);
            self.put(task, errors, &whole)?;
        }
        self.tasks[task].lines[usize::from(errors)].extend_from_slice(&bytes[end..]);
        self.tasks[task].old[usize::from(errors)] = false;
        Ok(())
    }

    /// Writes unfinished lines, too.
    fn flush(&mut self, task: usize) -> io::Result<()> {
        for errors in [false, true] {
            let rest = std::mem::take(&mut self.tasks[task].lines[usize::from(errors)]);
            if !rest.is_empty() {
                self.put(task, errors, &rest)?;
            }
        }
        Ok(())
    }

    /// Writes unfinished lines that nothing was added to since this was last called.
    fn show_partial(&mut self) -> io::Result<()> {
        for task in 0..self.tasks.len() {
            let old = std::mem::replace(&mut self.tasks[task].old, [true; 2]);
            if old == [true; 2] {
                self.flush(task)?;
            }
        }
        Ok(())
    }

    fn put(&self, task: usize, errors: bool, bytes: &[u8]) -> io::Result<()> {
        let labelled;
        let bytes = if self.label {
            let line = |line: &[u8]| [format!("{task}: ").as_bytes(), line].concat();
            labelled = bytes.split_inclusive(|b| *b == b'\n').flat_map(line).collect::<Vec<u8>>();
            &labelled
        } else {
            bytes
        };
        match &self.tasks[task].files[usize::from(errors)] {
            Some(file) => (&**file).write_all(bytes),
            None if errors => io::stderr().write_all(bytes),
            None => {
                let mut out = io::stdout().lock();
                out.write_all(bytes).and_then(|()| out.flush())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_is_told_in_words() {
        let end = |code, signal, detail: &str| told(&Ended { code, signal, detail: detail.into() });
        assert_eq!(end(3, None, "ValueError: no"), "exited with code 3: ValueError: no");
        assert_eq!(end(137, Some(9), ""), "was killed by signal 9 (SIGKILL)");
        assert_eq!(end(1, Some(0), "the connection"), "was lost: the connection");
    }
}
