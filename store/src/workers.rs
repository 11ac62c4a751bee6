//! The threads of the [`Pipeline`]'s lanes.
//!
//! A hand-off to a thread and back takes longer than applying a few entries. So the store's thread runs small tasks
//! itself, unless that could delay a heartbeat or a reply.

use crate::StoreError;
use crate::disk_work::{Done, Job, run};
use crate::group::Change;
use crate::ledger::Ledger;
use crate::pipeline::{Finished, Lane, Pipeline, Task};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

/// Limits of a batch that the store's thread handles itself.
const MAX_INLINE_ENTRIES: usize = 8;
const MAX_INLINE_BYTES: usize = 64 << 10;

pub(crate) struct Workers {
    ledger: Arc<Ledger>,
    pipeline: Pipeline,
    /// By [`Lane`]. Until they are started, the caller runs every task.
    threads: Vec<(mpsc::Sender<Task>, JoinHandle<()>)>,
}

fn is_small(mut entry_bytes: impl Iterator<Item = usize>) -> bool {
    let bytes: usize = entry_bytes.by_ref().take(MAX_INLINE_ENTRIES).sum();
    bytes <= MAX_INLINE_BYTES && entry_bytes.next().is_none()
}

impl Workers {
    pub(crate) fn new(ledger: Ledger) -> Self {
        Self { ledger: Arc::new(ledger), pipeline: Pipeline::default(), threads: Vec::new() }
    }

    /// Starts the threads. Their results go to `report`, and from there to [`Workers::finish`].
    pub(crate) fn start_threads(
        &mut self,
        report: impl Fn(Result<Finished, StoreError>) + Clone + Send + 'static,
    ) -> Result<(), StoreError> {
        for (lane, name) in
            [(Lane::Log, "store-log"), (Lane::Apply, "store-apply"), (Lane::Tree, "store-tree")]
        {
            debug_assert_eq!(lane as usize, self.threads.len());
            let (ledger, report, (queue, tasks)) = (self.ledger.clone(), report.clone(), mpsc::channel());
            let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
                for task in tasks {
                    // Without a result, commits would wait forever.
                    let result = catch_unwind(AssertUnwindSafe(|| run(&ledger, task)));
                    report(
                        result.unwrap_or_else(|_| Err(StoreError::Failed(format!("thread {name} panicked")))),
                    );
                }
            });
            let thread = thread.map_err(|e| StoreError::io(format!("starting thread {name}"), e))?;
            self.threads.push((queue, thread));
        }
        Ok(())
    }

    pub(crate) fn push(&mut self, job: Job) {
        self.pipeline.push(job);
    }

    /// Whether every job has ended. Call it after [`Workers::advance`] has returned `None`.
    pub(crate) fn is_idle(&self) -> bool {
        self.pipeline.is_idle()
    }

    /// Starts the tasks that can start. If it has run one itself, it returns the result and must be called again.
    /// `is_alone`: the store sends no heartbeats, so the caller may wait for the disk.
    pub(crate) fn advance(&mut self, is_alone: bool) -> Result<Option<Vec<Done>>, StoreError> {
        while let Some(task) = self.pipeline.next() {
            let is_inline = self.is_inline(&task, is_alone);
            match self.threads.get(task.lane() as usize).filter(|_| !is_inline) {
                Some((queue, _)) => queue.send(task).map_err(|_| StoreError::Closed)?,
                None => return Ok(Some(self.pipeline.finish(run(&self.ledger, task)?))),
            }
        }
        Ok(None)
    }

    fn is_inline(&self, task: &Task, is_alone: bool) -> bool {
        match task {
            Task::Append(saves) if is_alone && !self.pipeline.is_applying() => {
                is_small(saves.iter().flat_map(|save| &save.entries).map(|entry| entry.data.len()))
            }
            Task::Apply(entries) => is_small(entries.iter().map(|entry| match &entry.change {
                Change::Transaction(payload) => payload.len(),
                Change::Nothing | Change::Members(_) => 0,
            })),
            Task::Seal(None) => true,
            _ => false,
        }
    }

    pub(crate) fn finish(&mut self, finished: Finished) -> Vec<Done> {
        self.pipeline.finish(finished)
    }

    /// Writes a checkpoint and releases the directory. Every job must have ended.
    pub(crate) fn close(self) -> Result<(), StoreError> {
        self.ledger.checkpoint().map(drop)
    }
}

impl Drop for Workers {
    /// A task that outlived the store could write into a directory that has been opened again.
    fn drop(&mut self) {
        for (queue, thread) in self.threads.drain(..) {
            drop(queue);
            // The thread catches the panics of its tasks.
            let _ = thread.join();
        }
    }
}
