//! The store's thread: batches the queued commands, passes them to the group, and replies.

use crate::StoreError;
use crate::disk_work::{Done, Job, Reply};
use crate::group::{Action, Group, TICK, Ticket};
use crate::health::MemberStatus;
use crate::peers::Membership;
use crate::pipeline::Finished;
use crate::snapshot::{RaftSnapshot, SnapshotHead};
use crate::store::Shared;
use crate::txn::Pairs;
use crate::wire::{PIECE_BYTES, Said};
use crate::workers::Workers;
use raft::eraftpb::{ConfChangeType, Message, MessageType};
use std::collections::HashMap;
use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// Most bytes in one batch, which becomes one log frame. Half of what a frame may hold.
pub(crate) const MAX_BATCH_BYTES: usize = 16 << 20;
/// Most transactions in one batch: bounds the wait of the first of them for the last.
pub(crate) const MAX_BATCH: usize = 1024;

/// A leader transfers its leadership when a save takes this many ticks: a second.
const SLOW_DISK: usize = 20;
/// Longest wait for another member to lead before this one is closed.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);

/// A request to the thread.
pub(crate) enum Command {
    Commit {
        payload: Vec<u8>,
        reply: oneshot::Sender<Result<u64, StoreError>>,
        _queued: OwnedSemaphorePermit,
    },
    Checkpoint(Reply),
    /// A message from another member.
    Receive(Message, (u64, String)),
    Stage(Option<SnapshotHead>, Pairs, Reply),
    /// A lane's thread has finished a task.
    Finished(Result<Finished, StoreError>),
    /// Whether a snapshot was delivered to a member.
    Delivered(u64, bool),
    Change(ConfChangeType, u64, String, Reply),
    GiveWay(u64, Reply),
    Status(oneshot::Sender<Vec<MemberStatus>>),
    /// Any other call of the group.
    Call(Box<dyn FnOnce(&mut Group) + Send>),
    Stop,
}

/// Counts suspend, as the other members' clocks do.
pub(crate) use firefly_types::clock::boottime as now;

struct Waiting {
    reply: oneshot::Sender<Result<u64, StoreError>>,
    _queued: OwnedSemaphorePermit,
}

pub(crate) struct Driver {
    pub(crate) group: Group,
    pub(crate) membership: Option<Membership>,
    pub(crate) shared: Arc<Shared>,
    /// For what threads report.
    pub(crate) commands: mpsc::Sender<Command>,
    waiting: HashMap<Ticket, Waiting>,
    tickets: Ticket,
    snapshot: Option<Arc<RaftSnapshot>>,
    /// Snapshot messages that the workers have not handed back yet.
    incoming_snapshots: usize,
    /// Dropped last, because that waits for the disk.
    workers: Workers,
}

impl Driver {
    pub(crate) fn new(
        group: Group,
        workers: Workers,
        membership: Option<Membership>,
        shared: Arc<Shared>,
        commands: mpsc::Sender<Command>,
    ) -> Self {
        let (waiting, tickets, snapshot) = (HashMap::new(), 0, None);
        Self {
            group,
            workers,
            membership,
            shared,
            commands,
            waiting,
            tickets,
            snapshot,
            incoming_snapshots: 0,
        }
    }

    /// Applies what was committed. A store that is alone then leads before anybody uses it.
    pub(crate) fn begin(&mut self) -> Result<(), StoreError> {
        self.act(Vec::new())?;
        if self.group.is_alone() {
            self.group.campaign()?;
            self.act(Vec::new())?;
        }
        if self.group.is_alone() && !self.group.leads() {
            return Err(StoreError::Failed("a group of one did not elect itself".into()));
        }
        let commands = self.commands.clone();
        self.workers.start_threads(move |finished| _ = commands.send(Command::Finished(finished)))
    }

    /// Until the store is closed, or fails.
    pub(crate) fn run(mut self, inbox: &mpsc::Receiver<Command>) -> Result<(), StoreError> {
        // Recorded before waiting callers see their reply channels close.
        self.serve(inbox).inspect_err(|error| self.shared.fail(error))?;
        self.drain(inbox)?;
        self.workers.close()
    }

    /// Finishes the disk jobs without the group, which would add more for as long as its leader sends entries.
    fn drain(&mut self, inbox: &mpsc::Receiver<Command>) -> Result<(), StoreError> {
        loop {
            while self.workers.advance(true)?.is_some() {}
            if self.workers.is_idle() {
                return Ok(());
            }
            if let Command::Finished(finished) = inbox.recv().map_err(|_| StoreError::Closed)? {
                self.workers.finish(finished?);
            }
        }
    }

    fn serve(&mut self, inbox: &mpsc::Receiver<Command>) -> Result<(), StoreError> {
        let mut tick_at = Instant::now() + TICK;
        let mut leaves = None;
        loop {
            let first = if self.group.is_alone() {
                inbox.recv().ok()
            } else {
                match inbox.recv_timeout(tick_at.saturating_duration_since(Instant::now())) {
                    Err(mpsc::RecvTimeoutError::Timeout) => None,
                    command => command.ok(),
                }
            };
            let mut actions = Vec::new();
            let stops = self.take(first, inbox, &mut actions)?;
            if !self.group.is_alone() && Instant::now() >= tick_at {
                self.group.tick(now());
                tick_at = Instant::now() + TICK;
                let waits = self.group.waits_for_disk();
                if waits > 0 && waits.is_multiple_of(SLOW_DISK) && self.group.leave_slow_disk() {
                    tracing::warn!("the store's disk is slow: transferring leadership to another member");
                }
            }
            self.act(actions)?;
            if stops && leaves.is_none() {
                self.group.hand_over();
                leaves = Some(Instant::now() + TRANSFER_TIMEOUT);
            }
            // A store that is alone replies to the commits that it has accepted.
            let is_busy = self.group.is_alone() && !self.workers.is_idle();
            if !is_busy
                && leaves.is_some_and(|until| !self.group.is_handing_over() || Instant::now() >= until)
            {
                return Ok(());
            }
        }
    }

    /// Everything that has queued up. True if the store is to be closed.
    fn take(
        &mut self,
        mut next: Option<Command>,
        inbox: &mpsc::Receiver<Command>,
        actions: &mut Vec<Action>,
    ) -> Result<bool, StoreError> {
        let (mut proposals, mut bytes, mut jobs, mut stops) = (Vec::new(), 0, Vec::new(), false);
        while let Some(command) = next.take() {
            match command {
                Command::Commit { payload, reply, _queued } => {
                    self.tickets += 1;
                    bytes += payload.len();
                    proposals.push((self.tickets, payload));
                    self.waiting.insert(self.tickets, Waiting { reply, _queued });
                }
                Command::Checkpoint(reply) => jobs.push(Job::Checkpoint(reply)),
                Command::Stage(head, pairs, reply) => jobs.push(Job::Stage(head, pairs, reply)),
                Command::Receive(message, sender) if message.get_msg_type() == MessageType::MsgSnapshot => {
                    self.incoming_snapshots += 1;
                    jobs.push(Job::Complete(message, sender));
                }
                // It would overtake the snapshot and be rejected, and the leader would send another snapshot.
                Command::Receive(message, _)
                    if self.incoming_snapshots > 0 && message.get_msg_type() == MessageType::MsgAppend => {}
                Command::Receive(message, sender) => self.group.receive(message, sender)?,
                Command::Finished(finished) => {
                    for done in self.workers.finish(finished?) {
                        self.done(done, actions)?;
                    }
                }
                Command::Delivered(to, is_there) => {
                    self.group.delivered(to, is_there);
                    if !self.group.is_delivering() {
                        self.snapshot = None;
                        self.group.offer(None);
                    }
                }
                Command::Change(kind, id, address, reply) => {
                    // The caller may be gone, here and below.
                    let _ = reply.send(self.group.change(kind, id, address));
                }
                Command::GiveWay(to, reply) => {
                    self.group.give_way(to);
                    let _ = reply.send(Ok(()));
                }
                Command::Status(reply) => _ = reply.send(self.group.status()),
                Command::Call(call) => call(&mut self.group),
                Command::Stop => {
                    stops = true;
                    break;
                }
            }
            if bytes < MAX_BATCH_BYTES && proposals.len() < MAX_BATCH {
                next = inbox.try_recv().ok();
            }
        }
        self.group.propose(proposals, actions);
        // What is in the batch comes before a checkpoint that was asked for after it.
        self.act(std::mem::take(actions))?;
        jobs.into_iter().for_each(|job| self.workers.push(job));
        Ok(stops)
    }

    /// Carries out the group's actions until there are none.
    fn act(&mut self, mut actions: Vec<Action>) -> Result<(), StoreError> {
        loop {
            self.group.poll(now(), &mut actions)?;
            // Before any message is sent: a leadership transfer lets another member lead at once.
            self.shared.lease.store(self.group.lease().0, Ordering::Release);
            if actions.is_empty() {
                let Some(done) = self.workers.advance(self.group.is_alone())? else { break };
                done.into_iter().try_for_each(|done| self.done(done, &mut actions))?;
                continue;
            }
            for action in std::mem::take(&mut actions) {
                match action {
                    Action::Send(message) => self.send(message),
                    Action::Save(save) => self.workers.push(Job::Save(save)),
                    Action::Apply(entries) => self.workers.push(Job::Apply(entries)),
                    Action::Picture if self.snapshot.is_none() => self.workers.push(Job::Snapshot),
                    Action::Picture => {}
                    Action::Answer(ticket, answer) => {
                        let counter = match &answer {
                            Ok(_) => Some(&self.shared.committed),
                            Err(StoreError::Conflict) => Some(&self.shared.conflicts),
                            Err(_) => None,
                        };
                        counter.map(|counter| counter.fetch_add(1, Ordering::Relaxed));
                        // A caller that has gone away does not want to know.
                        self.waiting.remove(&ticket).map(|waiting| waiting.reply.send(answer));
                    }
                }
            }
        }
        self.shared.group.store(self.group.group(), Ordering::Release);
        self.shared.leader.store(self.group.leader(), Ordering::Relaxed);
        // A lease that expires on a busy machine only delays replies. It is no reason to step down.
        let leads = self.group.leads() && (*self.shared.leads.borrow() || self.group.lease() > now());
        self.shared.leads.send_if_modified(|known| std::mem::replace(known, leads) != leads);
        Ok(())
    }

    fn done(&mut self, done: Done, actions: &mut Vec<Action>) -> Result<(), StoreError> {
        match done {
            Done::Complete(snapshot) => {
                self.incoming_snapshots -= 1;
                if let Some((message, sender)) = snapshot {
                    self.group.receive(message, sender)?;
                }
            }
            Done::Saved(number, installed) => {
                self.group.saved(number, actions);
                if let Some((at, members)) = installed {
                    self.shared.applied.store(at.applied, Ordering::Relaxed);
                    self.group.installed(at, members);
                }
            }
            Done::Applied(outcomes) => {
                if let Some((last, _)) = outcomes.last() {
                    self.shared.applied.store(last.applied, Ordering::Relaxed);
                }
                self.group.applied(outcomes, now(), actions);
            }
            Done::Checkpoint(at) => {
                self.group.checkpoint(at);
                self.snapshot.take_if(|_| !self.group.offers_snapshot());
            }
            Done::Snapshot(snapshot) => {
                self.group.offer(Some((snapshot.head.position, &snapshot.head.members)));
                self.snapshot = Some(snapshot);
            }
        }
        Ok(())
    }

    fn send(&mut self, message: Message) {
        let Some(membership) = &self.membership else { return };
        let Some(address) = self.group.address(message.to).map(str::to_owned) else {
            // It has left. Raft needs a delivery report only for snapshots.
            return self.group.delivered(message.to, false);
        };
        if message.get_msg_type() != MessageType::MsgSnapshot {
            return membership
                .peers
                .send(&address, Said::Message(message).encode((self.group.group(), &membership.address)));
        }
        let (to, group) = (message.to, self.group.group());
        let report = Report { commands: self.commands.clone(), to, is_there: false };
        let (own, snapshot) = (membership.clone(), self.snapshot.clone());
        let started = std::thread::Builder::new().name("store-snapshot".into()).spawn(move || {
            let sent =
                snapshot.ok_or(StoreError::Closed).and_then(|p| deliver(&own, &address, group, &p, message));
            if let Err(error) = &sent {
                tracing::warn!(%error, to, "cannot send a snapshot to a member of the group; it will be retried");
            }
            report.end(sent.is_ok());
        });
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start a thread to send a snapshot; it will be retried");
        }
    }
}

/// Reports the outcome, however the thread ends: raft sends nothing to the member until then.
struct Report {
    commands: mpsc::Sender<Command>,
    to: u64,
    is_there: bool,
}

impl Report {
    fn end(mut self, is_there: bool) {
        self.is_there = is_there;
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        // The store may have been closed.
        let _ = self.commands.send(Command::Delivered(self.to, self.is_there));
    }
}

/// Sends a snapshot piece by piece, and then the message that makes the member install it.
fn deliver(
    own: &Membership,
    address: &str,
    group: u64,
    snapshot: &RaftSnapshot,
    message: Message,
) -> Result<(), StoreError> {
    let send = |said: Said| own.peers.deliver(address, said.encode((group, &own.address)));
    send(Said::Head(snapshot.head.clone()))?;
    let (mut pairs, mut bytes, mut sent) = (Pairs::new(), 0, Ok(()));
    snapshot.data.each((Bound::Unbounded, Bound::Unbounded), |key, value| {
        bytes += key.len() + value.len() + 8;
        pairs.push((key.to_vec(), value.to_vec()));
        if bytes >= PIECE_BYTES {
            (bytes, sent) = (0, send(Said::Pairs(std::mem::take(&mut pairs))));
        }
        sent.is_ok()
    })?;
    sent?;
    send(Said::Pairs(pairs))?;
    send(Said::Message(message))
}
