//! Disk jobs of the store's thread, and the execution of the tasks into which [`crate::pipeline`] turns them.

use crate::StoreError;
use crate::group::{Committed, Save};
use crate::ledger::Ledger;
use crate::machine::{Outcomes, Position};
use crate::members::Members;
use crate::pipeline::{Finished, Task};
use crate::snapshot::{RaftSnapshot, SnapshotHead};
use crate::txn::Pairs;
use raft::eraftpb::Message;
use std::sync::Arc;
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

/// Runs one task. Tasks of different lanes may run at the same time.
pub(crate) fn run(ledger: &Ledger, task: Task) -> Result<Finished, StoreError> {
    Ok(match task {
        Task::Append(saves) => {
            let done = work(ledger, saves.into_iter().map(Job::Save))?;
            Finished::Appended { done, is_checkpoint_due: ledger.is_checkpoint_due() }
        }
        Task::Rotate => Finished::Rotated(ledger.rotate()?),
        Task::Trim(first_segment) => ledger.trim(first_segment).map(|()| Finished::Trimmed)?,
        Task::Apply(entries) => {
            let done = work(ledger, [Job::Apply(entries)])?;
            Finished::Applied { done, is_tree_write_due: ledger.machine().data.is_full() }
        }
        Task::Seal(segments) => Finished::Sealed(Box::new(ledger.seal(segments))),
        Task::WriteTree(write) => write.run().map(|()| Finished::TreeWritten(write.checkpoint()))?,
        Task::Exclusive(job) => Finished::Exclusive(work(ledger, [*job])?),
    })
}

/// Runs the jobs in order. Consecutive saves become durable together.
pub(crate) fn work(ledger: &Ledger, jobs: impl IntoIterator<Item = Job>) -> Result<Vec<Done>, StoreError> {
    let (mut done, mut saves) = (Vec::new(), Saves::default());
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
    fn add(&mut self, save: Save, ledger: &Ledger, done: &mut Vec<Done>) -> Result<(), StoreError> {
        let bytes = save.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        let is_alone = save.installs.is_some();
        if is_alone || self.bytes + bytes > MAX_BYTES {
            self.write(ledger, done)?;
        }
        self.bytes += bytes;
        self.list.push(save);
        if is_alone { self.write(ledger, done) } else { Ok(()) }
    }

    fn write(&mut self, ledger: &Ledger, done: &mut Vec<Done>) -> Result<(), StoreError> {
        let Some(last) = self.list.last().map(|save| save.number) else { return Ok(()) };
        let installed = ledger.save(&self.list)?;
        done.push(Done::Saved(last, installed));
        (self.list, self.bytes) = (Vec::new(), 0);
        Ok(())
    }
}
