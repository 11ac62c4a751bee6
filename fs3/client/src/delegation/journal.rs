//! The journal: namespace operations that were acknowledged under a delegation, in order.
//!
//! One task commits them in batches, one transaction each. So after a crash of this client, the server has a
//! prefix of its operations.

use crate::FsError;
use crate::cache::changes::Pinned;
use crate::delegation::deferred::step;
use crate::shared::Shared;
use firefly_proto::meta::{BatchRequest, BatchStep, Inode, NewFileRequest, StagedData};
use firefly_proto::methods::meta as method;
use firefly_types::{ErrorKind, lock};
use prost::Message;
use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Further operations go to the server, and so wait for these.
const MAX_PENDING_STEPS: u64 = 8192;

const MAX_BATCH_STEPS: usize = 256;
/// A batch ends with the step that exceeds this. The server accepts twice as much.
const MAX_BATCH_BYTES: usize = 256 << 10;

/// How long operations accumulate, unless a caller is waiting for them.
const BATCH_DELAY: Duration = Duration::from_millis(4);

/// Delay before a batch is repeated after its retries have ended.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Receives the result of a file's create.
pub(crate) type Created = oneshot::Sender<Result<Inode, FsError>>;

/// One operation.
struct Step {
    pinned: Arc<Pinned>,
    kind: StepKind,
}

enum StepKind {
    /// A file's create. It can be amended until it is sent.
    File {
        request: Box<NewFileRequest>,
        /// It and all later steps wait for the file's data.
        is_staging: bool,
        /// The file reports a failure. `None`: it has received one already.
        created: Option<Created>,
    },
    /// Any other request, with a description for the report of a failure.
    Other(BatchStep, String),
}

impl Step {
    fn request(&self) -> BatchStep {
        match &self.kind {
            StepKind::File { request, .. } => {
                step(method::NEW_FILE, &**request, 0, request.made.unwrap_or_default())
            }
            StepKind::Other(request, _) => request.clone(),
        }
    }

    fn bytes(&self) -> usize {
        match &self.kind {
            StepKind::File { request, .. } => request.encoded_len(),
            StepKind::Other(request, _) => request.request.len(),
        }
    }

    fn is_ready(&self) -> bool {
        !matches!(self.kind, StepKind::File { is_staging: true, .. })
    }
}

/// A create in the journal. It is sent once this is dropped.
pub(crate) struct QueuedCreate<'a> {
    shared: &'a Arc<Shared>,
    /// For [`Journal::amend_create`].
    pub(crate) position: u64,
    pub(crate) staged: Option<StagedData>,
}

impl QueuedCreate<'_> {
    fn mark_ready(&self) -> bool {
        let mut queue = lock(&self.shared.meta.journal.queue);
        if let Some(StepKind::File { request, is_staging, .. }) = queue.unsent(self.position) {
            (request.staged, *is_staging) = (self.staged, false);
        }
        queue.start_sending()
    }

    /// As a drop, but the request may leave from this thread. The caller must hold no mutex.
    pub(crate) fn send(self) {
        if self.mark_ready() {
            crate::spawn_eagerly(&self.shared.runtime, Box::pin(send_batches(self.shared.clone())));
        }
    }
}

impl Drop for QueuedCreate<'_> {
    fn drop(&mut self) {
        if self.mark_ready() {
            self.shared.runtime.spawn(send_batches(self.shared.clone()));
        }
    }
}

#[derive(Default)]
pub(crate) struct Journal {
    queue: Mutex<Queue>,
    /// Callers that wait for a commit.
    waiters: AtomicUsize,
    wakeup: Notify,
    progress: Notify,
}

#[derive(Default)]
struct Queue {
    steps: VecDeque<Step>,
    /// The numbers of steps that were added, and that were committed or lost.
    added: u64,
    finished: u64,
    /// Pending steps that no file reports on.
    acknowledged: usize,
    is_sending: bool,
    /// How often the retries of a batch have ended, and the last error.
    outages: (u64, Option<FsError>),
    /// The first loss that no sync has reported.
    loss: Option<FsError>,
}

impl Queue {
    fn unsent(&mut self, position: u64) -> Option<&mut StepKind> {
        let index = position.checked_sub(self.added - self.steps.len() as u64)?;
        self.steps.get_mut(index as usize).map(|step| &mut step.kind)
    }

    /// Whether the caller must start the task that sends batches.
    fn start_sending(&mut self) -> bool {
        self.steps.front().is_some_and(Step::is_ready) && !std::mem::replace(&mut self.is_sending, true)
    }
}

/// Batches are sent without delay while this exists.
pub(crate) struct Hurry<'a>(&'a Journal);

impl Drop for Hurry<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Journal {
    pub(crate) fn is_full(&self) -> bool {
        let queue = lock(&self.queue);
        queue.added - queue.finished >= MAX_PENDING_STEPS
    }

    pub(crate) fn is_empty(&self) -> bool {
        let queue = lock(&self.queue);
        queue.added == queue.finished
    }

    /// The pending operations other than creates of files.
    pub(crate) fn acknowledged(&self) -> usize {
        lock(&self.queue).acknowledged
    }

    /// Adds an operation other than a file's create.
    pub(crate) fn push(&self, shared: &Arc<Shared>, request: BatchStep, pinned: Pinned, what: String) {
        let mut queue = lock(&self.queue);
        queue.steps.push_back(Step { pinned: Arc::new(pinned), kind: StepKind::Other(request, what) });
        (queue.added, queue.acknowledged) = (queue.added + 1, queue.acknowledged + 1);
        if queue.start_sending() {
            shared.runtime.spawn(send_batches(shared.clone()));
        }
    }

    pub(crate) fn push_create<'a>(
        &self,
        shared: &'a Arc<Shared>,
        request: Box<NewFileRequest>,
        pinned: Arc<Pinned>,
        created: Created,
    ) -> QueuedCreate<'a> {
        let mut queue = lock(&self.queue);
        queue.steps.push_back(Step {
            pinned,
            kind: StepKind::File { request, is_staging: true, created: Some(created) },
        });
        queue.added += 1;
        QueuedCreate { shared, position: queue.added - 1, staged: None }
    }

    /// Changes a create. `None`: it has been sent.
    pub(crate) fn amend_create(&self, position: u64, change: impl FnOnce(&mut NewFileRequest)) -> Option<()> {
        let mut queue = lock(&self.queue);
        let StepKind::File { request, .. } = queue.unsent(position)? else { return None };
        change(request);
        Some(())
    }

    pub(crate) fn hurry(&self) -> Hurry<'_> {
        self.waiters.fetch_add(1, Ordering::AcqRel);
        self.wakeup.notify_waiters();
        Hurry(self)
    }

    /// Waits until the operations that were added before the call are committed or lost.
    pub(crate) async fn flush(&self) -> Result<(), FsError> {
        let (added, outages) = match &*lock(&self.queue) {
            queue if queue.added == queue.finished => return Ok(()),
            queue => (queue.added, queue.outages.0),
        };
        let _hurry = self.hurry();
        loop {
            let progress = self.progress.notified();
            match &*lock(&self.queue) {
                queue if queue.finished >= added => return Ok(()),
                Queue { outages: (count, Some(error)), .. } if *count > outages => return Err(error.clone()),
                _ => {}
            }
            progress.await;
        }
    }

    /// Records that something was lost after its program had been told that it succeeded.
    pub(crate) fn record_loss(&self, what: &str, error: &FsError) {
        tracing::error!(%error, "cannot commit {what}; the change is lost and must be repeated");
        let message = format!("cannot commit {what}, and the change is lost: {error}");
        lock(&self.queue).loss.get_or_insert(FsError::invalid(ErrorKind::Internal, message));
    }

    /// Reports the first loss since the last call.
    pub(crate) fn take_loss(&self) -> Result<(), FsError> {
        lock(&self.queue).loss.take().map_or(Ok(()), Err)
    }

    fn next_batch(&self) -> Vec<Step> {
        let (mut queue, mut bytes) = (lock(&self.queue), 0);
        let fits = |step: &&Step| {
            let before = bytes;
            bytes += step.bytes();
            before < MAX_BATCH_BYTES && step.is_ready()
        };
        let count = queue.steps.iter().take(MAX_BATCH_STEPS).take_while(fits).count();
        queue.steps.drain(..count).collect()
    }

    /// Fails everybody who waits. The operations stay queued.
    fn report_outage(&self, batch: &mut [Step], error: &FsError) {
        let mut queue = lock(&self.queue);
        queue.outages = (queue.outages.0 + 1, Some(error.clone()));
        for step in batch.iter_mut().chain(&mut queue.steps) {
            if let StepKind::File { created, .. } = &mut step.kind
                && let Some(created) = created.take()
            {
                let _ = created.send(Err(error.clone()));
            }
        }
        drop(queue);
        self.progress.notify_waiters();
    }

    fn finish(&self, batch: Vec<Step>, result: Result<Vec<Inode>, FsError>) {
        let count = batch.len() as u64;
        let acknowledged = batch.iter().filter(|step| matches!(step.kind, StepKind::Other(..))).count();
        let mut files = result.map(Vec::into_iter);
        for Step { kind, pinned, .. } in batch {
            drop(pinned);
            match (kind, &mut files) {
                (StepKind::File { created, .. }, files) => {
                    let missing =
                        || FsError::protocol(&"committing a deferred create", "the reply has no inode");
                    let file = files.as_mut().map_err(|error| error.clone());
                    let file = file.and_then(|files| files.next().ok_or_else(missing));
                    // Nobody listens if the caller was cancelled.
                    created.into_iter().zip([file]).for_each(|(created, file)| drop(created.send(file)));
                }
                (StepKind::Other(_, what), Err(error)) => self.record_loss(&what, error),
                (StepKind::Other(..), Ok(_)) => {}
            }
        }
        let mut queue = lock(&self.queue);
        (queue.finished, queue.acknowledged) = (queue.finished + count, queue.acknowledged - acknowledged);
        drop(queue);
        self.progress.notify_waiters();
    }
}

/// Commits batches until the journal is empty or waits for data.
async fn send_batches(shared: Arc<Shared>) {
    let journal = &shared.meta.journal;
    loop {
        let wakeup = journal.wakeup.notified();
        if journal.waiters.load(Ordering::Acquire) == 0 && lock(&journal.queue).steps.len() < MAX_BATCH_STEPS
        {
            let _ = tokio::time::timeout(BATCH_DELAY, wakeup).await;
        }
        let mut batch = journal.next_batch();
        match commit(&shared, &mut batch).await {
            // A batch is atomic, so one refused step must not take the others with it.
            Err(_) if batch.len() > 1 => {
                for step in batch {
                    let mut one = vec![step];
                    let result = commit(&shared, &mut one).await;
                    journal.finish(one, result);
                }
            }
            result => journal.finish(batch, result),
        }
        let mut queue = lock(&journal.queue);
        queue.is_sending = queue.steps.front().is_some_and(Step::is_ready);
        if !queue.is_sending {
            return;
        }
    }
}

/// Sends a batch until the server answers. It keeps its lane, because a rename must not run twice.
async fn commit(shared: &Shared, batch: &mut [Step]) -> Result<Vec<Inode>, FsError> {
    let meta = &shared.meta;
    let _awake = meta.gate.read().await;
    let lane = meta.lanes.take().await;
    loop {
        let request =
            |caller| BatchRequest { caller: Some(caller), steps: batch.iter().map(Step::request).collect() };
        let sent = meta.send_change(&lane, "committing deferred changes", method::BATCH, request).await;
        match sent {
            Err(error @ FsError::GaveUp { .. }) if !shared.stop.is_cancelled() => {
                tracing::warn!(steps = batch.len(), %error, "cannot commit deferred changes; retrying");
                meta.journal.report_outage(batch, &error);
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) => {
                if !matches!(error, FsError::GaveUp { .. }) {
                    lane.answered();
                }
                meta.cache.clear();
                return Err(error);
            }
            Ok((firefly_proto::meta::BatchReply { files }, touched)) => {
                lane.answered();
                let pinned: HashSet<u64> = batch.iter().flat_map(|step| step.pinned.ids()).copied().collect();
                meta.cache.remove_touched(touched.as_deref(), |id| pinned.contains(&id));
                return Ok(files);
            }
        }
    }
}
