//! Disk jobs of the store's thread. A single-member store runs them inline. A replicated one has a disk thread, so that
//! a slow disk does not delay heartbeats.

use crate::StoreError;
use crate::group::{Committed, Save};
use crate::ledger::Ledger;
use crate::machine::{Outcomes, Position};
use crate::members::Members;
use crate::snapshot::{RaftSnapshot, SnapshotHead};
use crate::txn::Pairs;
use raft::eraftpb::Message;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use tokio::sync::oneshot;

/// Bytes of entries that become one frame at most, and so wait for one fdatasync: half of what a frame may hold.
const MAX_BYTES: usize = 16 << 20;

pub(crate) type Reply = oneshot::Sender<Result<(), StoreError>>;

pub(crate) enum Job {
    Save(Save),
    Apply(Vec<Committed>),
    Snapshot,
    /// A piece of another member's snapshot; the head comes with the first.
    Stage(Option<SnapshotHead>, Pairs, Reply),
    /// Raft's message about a snapshot whose data have all arrived, with its sender.
    Complete(Message, (u64, String)),
    Checkpoint(Reply),
}

pub(crate) enum Done {
    /// With the position and members of the snapshot, if one was installed.
    Saved(u64, Option<(Position, Members)>),
    Applied(Outcomes),
    Checkpoint(Position),
    Snapshot(Arc<RaftSnapshot>),
    /// `None` if the snapshot's data are not here.
    Complete(Option<(Message, (u64, String))>),
}

/// Runs the jobs.
pub(crate) struct Worker {
    /// Set while the store's thread runs the jobs inline.
    here: Option<Box<Ledger>>,
    elsewhere: Option<(mpsc::Sender<Job>, JoinHandle<()>)>,
}

impl Worker {
    pub(crate) fn new(ledger: Ledger) -> Self {
        Self { here: Some(Box::new(ledger)), elsewhere: None }
    }

    /// Returns what has been done by now; the rest is reported by the thread.
    pub(crate) fn give(&mut self, jobs: Vec<Job>) -> Result<Vec<Done>, StoreError> {
        if let Some(ledger) = &mut self.here {
            return work(ledger, jobs);
        }
        if let Some((queue, _)) = &self.elsewhere {
            // If the thread has ended, its error is already queued.
            jobs.into_iter().for_each(|job| _ = queue.send(job));
        }
        Ok(Vec::new())
    }

    /// From now on a disk thread runs the jobs, and reports to `done`.
    pub(crate) fn part(
        &mut self,
        done: impl Fn(Result<Vec<Done>, StoreError>) + Send + 'static,
    ) -> Result<(), StoreError> {
        let Some(mut ledger) = self.here.take() else { return Ok(()) };
        let (queue, inbox) = mpsc::channel::<Job>();
        let thread = std::thread::Builder::new().name("store-disk".into()).spawn(move || {
            while let Ok(first) = inbox.recv() {
                let batch: Vec<Job> = std::iter::once(first).chain(inbox.try_iter()).collect();
                for jobs in answers_first(batch) {
                    let result = work(&mut ledger, jobs);
                    let failed = result.is_err();
                    done(result);
                    if failed {
                        return;
                    }
                }
            }
            if let Err(error) = ledger.checkpoint() {
                tracing::warn!(%error, "the store is closed without a checkpoint");
            }
        });
        let thread = thread.map_err(|e| StoreError::io("starting the store's disk thread", e))?;
        self.elsewhere = Some((queue, thread));
        Ok(())
    }

    /// Writes a checkpoint and releases the directory.
    pub(crate) fn close(self) -> Result<(), StoreError> {
        if let Some(mut ledger) = self.here {
            ledger.checkpoint()?;
        }
        let Some((queue, thread)) = self.elsewhere else { return Ok(()) };
        drop(queue);
        thread.join().map_err(|_| StoreError::Failed("the store's disk thread panicked".into()))
    }
}

/// Runs apply jobs first, so that their callers do not wait for later entries to become durable. An applied entry was saved
/// before it was committed, so nothing but a snapshot depends on the order.
fn answers_first(batch: Vec<Job>) -> impl Iterator<Item = Vec<Job>> {
    let are_apart =
        batch.iter().all(|job| matches!(job, Job::Apply(_) | Job::Save(Save { installs: None, .. })));
    let (applied, rest) = batch.into_iter().partition(|job| are_apart && matches!(job, Job::Apply(_)));
    [applied, rest].into_iter().filter(|jobs: &Vec<Job>| !jobs.is_empty())
}

/// Runs the jobs in order. Consecutive saves become durable together.
pub(crate) fn work(ledger: &mut Ledger, jobs: Vec<Job>) -> Result<Vec<Done>, StoreError> {
    let (mut done, mut saves) = (Vec::with_capacity(jobs.len()), Saves::default());
    for job in jobs {
        if !matches!(job, Job::Save(_)) {
            saves.write(ledger, &mut done)?;
        }
        match job {
            Job::Save(save) => saves.add(save, ledger, &mut done)?,
            Job::Apply(entries) => {
                let (outcomes, checkpoint) = ledger.apply(&entries)?;
                done.push(Done::Applied(outcomes));
                done.extend(checkpoint.map(Done::Checkpoint));
            }
            Job::Snapshot => done.push(Done::Snapshot(Arc::new(ledger.snapshot()))),
            // The sender may have given up.
            Job::Stage(None, _, reply) if !ledger.takes_in() => _ = reply.send(Err(begin_again())),
            Job::Stage(head, pairs, reply) => {
                let staged = ledger.stage(head, &pairs);
                let _ = reply.send(staged.clone());
                staged?;
            }
            Job::Complete(message, sender) => {
                let metadata = message.get_snapshot().get_metadata();
                // The data are gone if this member has restarted meanwhile. The leader then sends them again.
                let is_here = ledger.has(Position { applied: metadata.index, term: metadata.term });
                done.push(Done::Complete(is_here.then_some((message, sender))));
            }
            Job::Checkpoint(reply) => {
                let written = ledger.checkpoint();
                let _ = reply.send(written.as_ref().map(|_| ()).map_err(Clone::clone));
                done.push(Done::Checkpoint(written?));
            }
        }
    }
    saves.write(ledger, &mut done)?;
    Ok(done)
}

/// The member restarted in the middle of a snapshot.
fn begin_again() -> StoreError {
    StoreError::Member(
        "cannot receive the snapshot: this member has restarted since its first piece; send it again".into(),
    )
}

#[derive(Default)]
struct Saves {
    list: Vec<Save>,
    bytes: usize,
}

impl Saves {
    /// One that installs a snapshot is written alone.
    fn add(&mut self, save: Save, ledger: &mut Ledger, done: &mut Vec<Done>) -> Result<(), StoreError> {
        let bytes = save.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        let is_alone = save.installs.is_some();
        if is_alone || self.bytes + bytes > MAX_BYTES {
            self.write(ledger, done)?;
        }
        self.bytes += bytes;
        self.list.push(save);
        if is_alone { self.write(ledger, done) } else { Ok(()) }
    }

    fn write(&mut self, ledger: &mut Ledger, done: &mut Vec<Done>) -> Result<(), StoreError> {
        let Some(last) = self.list.last().map(|save| save.number) else { return Ok(()) };
        let installed = ledger.save(&self.list)?;
        done.push(Done::Saved(last, installed));
        (self.list, self.bytes) = (Vec::new(), 0);
        Ok(())
    }
}
