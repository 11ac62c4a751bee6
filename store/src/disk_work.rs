//! What the store's thread has its disk do. A store that is alone does it at once; one with others has a thread for it, so
//! that a slow disk does not keep the leader from being heard.

use crate::StoreError;
use crate::group::{Committed, Save};
use crate::ledger::Ledger;
use crate::machine::{Outcomes, Picture, PictureHead, Position};
use crate::members::Members;
use crate::txn::Pairs;
use raft::eraftpb::Message;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use tokio::sync::oneshot;

/// Bytes of entries that become one frame at most, and so wait for one fdatasync: half of what a frame may hold.
const MOST_BYTES: usize = 16 << 20;

pub(crate) type Reply = oneshot::Sender<Result<(), StoreError>>;

pub(crate) enum Job {
    Save(Save),
    Apply(Vec<Committed>),
    Picture,
    /// A piece of another member's picture; the head comes with the first.
    Stage(Option<PictureHead>, Pairs, Reply),
    /// Raft's message about a picture that has come whole, with its sender.
    Complete(Message, (u64, String)),
    Checkpoint(Reply),
}

pub(crate) enum Done {
    /// With what a picture says that was installed.
    Saved(u64, Option<(Position, Members)>),
    Applied(Outcomes),
    Checkpoint(Position),
    Picture(Arc<Picture>),
    /// `None` if the snapshot's data are not here.
    Complete(Option<(Message, (u64, String))>),
}

/// Who does it.
pub(crate) struct Worker {
    /// The store's thread itself, while it has this.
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
            // If the thread has ended, its error is on the way here.
            jobs.into_iter().for_each(|job| _ = queue.send(job));
        }
        Ok(Vec::new())
    }

    /// From now on a thread does it, and reports to `done`.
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

    /// Writes a checkpoint and lets go of the folder.
    pub(crate) fn close(self) -> Result<(), StoreError> {
        if let Some(mut ledger) = self.here {
            ledger.checkpoint()?;
        }
        let Some((queue, thread)) = self.elsewhere else { return Ok(()) };
        drop(queue);
        thread.join().map_err(|_| StoreError::Failed("the store's disk thread panicked".into()))
    }
}

/// Whoever waits for something to be applied does not wait for what came later to become durable. What is applied was saved
/// before it was committed, so nothing but a picture depends on the order.
fn answers_first(batch: Vec<Job>) -> impl Iterator<Item = Vec<Job>> {
    let are_apart =
        batch.iter().all(|job| matches!(job, Job::Apply(_) | Job::Save(Save { installs: None, .. })));
    let (applied, rest) = batch.into_iter().partition(|job| are_apart && matches!(job, Job::Apply(_)));
    [applied, rest].into_iter().filter(|jobs: &Vec<Job>| !jobs.is_empty())
}

/// Does them in order. Saves in a row become durable together.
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
            Job::Picture => done.push(Done::Picture(Arc::new(ledger.picture()))),
            // Whoever sent it may have given up.
            Job::Stage(None, _, reply) if !ledger.takes_in() => _ = reply.send(Err(begin_again())),
            Job::Stage(head, pairs, reply) => {
                let staged = ledger.stage(head, &pairs);
                let _ = reply.send(staged.clone());
                staged?;
            }
            Job::Complete(message, sender) => {
                let metadata = message.get_snapshot().get_metadata();
                // Not so if this member was started anew meanwhile. Raft has the leader send it again.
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

/// The member was started anew in the middle of a picture.
fn begin_again() -> StoreError {
    StoreError::Member(
        "the beginning of this picture of the store is not here any more: send it again".into(),
    )
}

#[derive(Default)]
struct Saves {
    list: Vec<Save>,
    bytes: usize,
}

impl Saves {
    /// One that installs a picture is written alone.
    fn add(&mut self, save: Save, ledger: &mut Ledger, done: &mut Vec<Done>) -> Result<(), StoreError> {
        let bytes = save.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        let is_alone = save.installs.is_some();
        if is_alone || self.bytes + bytes > MOST_BYTES {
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
