//! Rank 0 of a batch job: runs the script, and brings `srun` and hosts together.

use super::choice::Desk;
use super::wire::{self, Frame, Granted, Say};
use super::{Place, environment, host};
use crate::shim::port;
use firefly_types::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

/// An `srun` that has to wait for longer is told why.
const TELL: Duration = Duration::from_secs(2);
/// How long the hosts of a job that is being ended have to end what they run; the agents know its own grace.
const FAREWELL: Duration = Duration::from_secs(30);
/// Where the job is being ended, one that has not come by then has ended before.
const COME: Duration = Duration::from_secs(1);

struct Hub {
    place: Arc<Place>,
    state: Mutex<State>,
    /// Grows whenever hosts come or go.
    changed: watch::Sender<u64>,
}

struct State {
    desk: Desk,
    ranks: usize,
    steps: u64,
    /// Steps that have their processes, and wait to hear of it.
    waiting: BTreeMap<u64, oneshot::Sender<Vec<u32>>>,
    /// Hosts that have nothing to do, and what wants to talk to one.
    hosts: BTreeMap<u32, TcpStream>,
    takers: BTreeMap<u32, Vec<oneshot::Sender<TcpStream>>>,
    /// Where each host called from.
    addresses: BTreeMap<u32, String>,
    /// The script has ended; hosts that are told so, and those that have gone then.
    over: bool,
    told: BTreeSet<u32>,
    gone: BTreeSet<u32>,
}

impl State {
    /// Whether every host has gone.
    fn is_alone(&self) -> bool {
        self.gone.len() >= self.ranks
    }

    /// Tells steps whose turn has come.
    fn grant(&mut self) {
        for (step, ranks) in self.desk.grant() {
            if let Some(waiting) = self.waiting.remove(&step) {
                // It may have gone; then it leaves the desk next.
                let _ = waiting.send(ranks);
            }
        }
    }
}

/// Runs the script; returns its exit code.
pub(super) async fn run(place: Place, script: Vec<OsString>) -> io::Result<i32> {
    let place = Arc::new(place);
    let listener = listen(&place.hub).await?;
    let state = State {
        desk: Desk::new(place.ranks, place.each),
        ranks: place.ranks as usize,
        steps: 0,
        waiting: BTreeMap::new(),
        hosts: BTreeMap::new(),
        takers: BTreeMap::new(),
        addresses: BTreeMap::new(),
        over: false,
        told: BTreeSet::new(),
        gone: BTreeSet::new(),
    };
    let hub = Arc::new(Hub { place: place.clone(), state: Mutex::new(state), changed: watch::channel(0).0 });
    tokio::spawn(serve(hub.clone(), listener));
    // This process of the job takes its part in steps like the others.
    let end = Arc::new(watch::channel(false).0);
    let mine = host::serve(place.clone(), end.clone());
    tokio::spawn(async move {
        if let Err(e) = mine.await {
            firefly_types::eprintln!("firefly: {e}");
        }
    });
    // The script gets it, too: it is in the same group. What it has started with `srun` gets it from here.
    let mut asked = signal(SignalKind::terminate())?;
    let (program, arguments) =
        script.split_first().ok_or_else(|| io::Error::other("no batch script was given"))?;
    let path = place.commands().unwrap_or_else(|| place.own.get("PATH").cloned().unwrap_or_default());
    let mut command = tokio::process::Command::new(program);
    let mut child = match command.args(arguments).env("PATH", path).spawn() {
        Ok(child) => child,
        Err(e) => {
            firefly_types::eprintln!("firefly: cannot run {}: {e}", program.display());
            return Ok(if e.kind() == io::ErrorKind::NotFound { 127 } else { 126 });
        }
    };
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            _ = asked.recv() => { end.send_replace(true); }
        }
    };
    let mut is_ended = end.send_replace(true);
    hub.say_goodbye();
    if !is_ended {
        is_ended = tokio::select! {
            () = hub.until(State::is_alone) => false,
            _ = asked.recv() => true,
        };
    }
    if is_ended && timeout(COME, hub.until(State::is_alone)).await.is_err() {
        let _ = timeout(FAREWELL, hub.until(|state| state.gone.len() >= state.told.len())).await;
    }
    Ok(as_it_ended(status))
}

/// The script's exit code; if a signal has ended it, the same ends us.
fn as_it_ended(status: ExitStatus) -> i32 {
    if let Some(signal) = status.signal() {
        crate::sys::end_by(signal);
        return 128 + signal;
    }
    status.code().unwrap_or(1)
}

/// Listens where the others of the job reach this node; everywhere, if that address is not the machine's own.
async fn listen(hub: &str) -> io::Result<TcpListener> {
    match TcpListener::bind(hub).await {
        Err(e) if e.kind() == io::ErrorKind::AddrNotAvailable => {
            let port = hub.rsplit(':').next().unwrap_or_default();
            TcpListener::bind(format!("0.0.0.0:{port}")).await
        }
        other => other,
    }
    .and_then(firefly_types::listen::for_many)
    .map_err(|e| io::Error::new(e.kind(), format!("cannot listen on {hub} for the job's `srun`: {e}")))
}

async fn serve(hub: Arc<Hub>, listener: TcpListener) {
    loop {
        let Ok((mut stream, from)) = listener.accept().await else {
            // Too many open files, for example.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let hub = hub.clone();
        tokio::spawn(async move {
            if wire::accept(&mut stream, &hub.place.secret).await.is_err() {
                return;
            }
            let Ok(Some(Frame::Say(say))) = wire::read(&mut stream).await else { return };
            match *say {
                Say::Offer(rank) => hub.offered(rank, from.ip().to_string(), stream).await,
                Say::Ask(want) => {
                    let step = {
                        let mut state = lock(&hub.state);
                        state.steps += 1;
                        state.steps - 1
                    };
                    let _ = hub.asked(step, want, stream).await;
                    let mut state = lock(&hub.state);
                    state.waiting.remove(&step);
                    state.desk.leave(step);
                    state.grant();
                }
                Say::Take(rank) => {
                    if let Some(mut host) = hub.host(rank).await {
                        // Ends when one of both has gone.
                        let _ = tokio::io::copy_bidirectional(&mut stream, &mut host).await;
                    }
                }
                _ => {}
            }
        });
    }
}

impl Hub {
    /// A host has nothing to do, or one thing more can be done beside the others.
    async fn offered(&self, rank: u32, address: String, mut stream: TcpStream) {
        {
            let mut state = lock(&self.state);
            if !state.over {
                state.addresses.insert(rank, address);
                let mut takers = state.takers.remove(&rank).unwrap_or_default();
                let taker = (!takers.is_empty()).then(|| takers.remove(0));
                if !takers.is_empty() {
                    state.takers.insert(rank, takers);
                }
                match taker {
                    // If it has gone meanwhile, the host sees the end and offers itself again.
                    Some(taker) => drop(taker.send(stream)),
                    None => drop(state.hosts.insert(rank, stream)),
                }
                state.desk.arrive(rank);
                state.grant();
                return;
            }
            state.told.insert(rank);
        }
        let _ = wire::write(&mut stream, &Say::Over.into()).await;
        // It closes the connection when nothing is left there.
        let _ = wire::read(&mut stream).await;
        lock(&self.state).gone.insert(rank);
        self.changed.send_modify(|n| *n += 1);
    }

    /// The connection to a host that waits, now or when it has come.
    async fn host(&self, rank: u32) -> Option<TcpStream> {
        let waiting = {
            let mut state = lock(&self.state);
            if let Some(host) = state.hosts.remove(&rank) {
                return Some(host);
            }
            let (taker, waiting) = oneshot::channel();
            state.takers.entry(rank).or_default().push(taker);
            waiting
        };
        waiting.await.ok()
    }

    /// Gives a step its processes, and waits for its end.
    async fn asked(&self, step: u64, want: super::Want, mut stream: TcpStream) -> io::Result<()> {
        let (sender, mut granted) = oneshot::channel();
        let refused = {
            let mut state = lock(&self.state);
            let refused = state.desk.ask(step, want).err();
            if refused.is_none() {
                state.waiting.insert(step, sender);
                state.grant();
            }
            refused
        };
        if let Some(why) = refused {
            return wire::write(&mut stream, &Say::Refused(why).into()).await;
        }
        let mut told = false;
        let ranks = loop {
            tokio::select! {
                ranks = &mut granted => break ranks.map_err(io::Error::other)?,
                // It says nothing more: this is its end.
                _ = wire::read(&mut stream) => return Ok(()),
                () = tokio::time::sleep(TELL), if !told => {
                    told = true;
                    let why = lock(&self.state).desk.why();
                    wire::write(&mut stream, &Say::Waits(why).into()).await?;
                }
            }
        };
        // The number is the step's as long as it lives; the port itself is for its processes.
        let job = self.place.own.get("FIREFLY_JOB_ID").and_then(|id| id.parse().ok()).unwrap_or(0);
        let mut claim = port::claim(job, u32::try_from(step).unwrap_or(0).wrapping_add(7), false)?;
        claim.release_socket();
        let given = |name: &&str| self.place.own.get(*name).map(|value| ((*name).to_owned(), value.clone()));
        let first = ranks.first().copied().unwrap_or(0);
        let master = self.place.own.get("MASTER_ADDR").cloned().unwrap_or_default();
        let address = match lock(&self.state).addresses.get(&first) {
            Some(address) if first >= self.place.each => address.clone(),
            _ => master,
        };
        let granted = Granted {
            step,
            ranks,
            each: self.place.each,
            address,
            port: claim.port(),
            given: environment::CHANGEABLE.iter().filter_map(given).collect(),
        };
        wire::write(&mut stream, &Say::Granted(granted).into()).await?;
        // Its end.
        let _ = wire::read(&mut stream).await;
        Ok(())
    }

    /// Tells every host that the script has ended.
    fn say_goodbye(self: &Arc<Self>) {
        let hosts = {
            let mut state = lock(&self.state);
            state.over = true;
            state.takers.clear();
            std::mem::take(&mut state.hosts)
        };
        for (rank, stream) in hosts {
            let hub = self.clone();
            tokio::spawn(async move { hub.offered(rank, String::new(), stream).await });
        }
    }

    async fn until(&self, is_so: impl Fn(&State) -> bool) {
        let mut changed = self.changed.subscribe();
        // Fails only without a sender, and that is ours.
        let _ = changed.wait_for(|_| is_so(&lock(&self.state))).await;
    }
}
