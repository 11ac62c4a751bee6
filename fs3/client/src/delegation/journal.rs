//! The journal: namespace operations that were acknowledged under a delegation, in order.
//!
//! One task commits them in batches, one transaction each. So after a crash of this client, the server has a
//! prefix of its operations. If the server refuses one, all later ones are dropped, and the [fence](super::fence) is raised.
//!
//! A new file has its position from the moment it is created. It waits there for its contents until it is closed, or
//! until a later step is due.

use super::Delegations;
use super::fence::Fenced;
use crate::cache::changes::{Edit, Pinned};
use crate::lease::Leases;
use crate::request::shown;
use crate::stats::add;
use crate::{Credentials, FsError, clock};
use firefly_proto::meta::{BatchReply, BatchRequest, BatchStep, Inode, NewFileRequest, StagedData, Time};
use firefly_proto::methods::meta as method;
use firefly_types::{ErrorKind, Nanos, lock};
use prost::Message;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Further operations go to the server, and so wait for these.
const MAX_PENDING_STEPS: u64 = 8192;

const MAX_BATCH_STEPS: usize = 256;
/// A batch ends with the step that exceeds this. The server accepts twice as much.
const MAX_BATCH_BYTES: usize = 256 << 10;

/// How long operations accumulate, unless a caller is waiting for them.
const BATCH_DELAY: Duration = Duration::from_millis(4);

/// Age at which a new file that is still open is committed without its contents, if a caller waits for later steps.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(4);

/// The same if nobody waits. A busy node often does not run a writer for 4 ms, and its file would take a second commit.
const UNHURRIED_CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// Delay before a batch is repeated after its retries have ended.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Receives the result of a file's create.
type Created = oneshot::Sender<Result<Inode, FsError>>;

/// The owner of the open files.
pub(crate) trait LossHandler: Send + Sync {
    /// Discards the writes that are ordered behind the lost step at `position`, if they can depend on the loss. The lost
    /// steps had `changed` these inodes.
    fn discard_dependent_writes(
        &self,
        position: u64,
        changed: &HashSet<u64>,
        fenced: &HashSet<Fenced>,
        loss: &str,
    );
}

/// One operation.
struct Step {
    pinned: Arc<Pinned>,
    /// The session of the program that has made the change.
    caller: Fenced,
    summary: Summary,
    kind: StepKind,
}

/// A step's effect, for the fence and the report after a loss.
pub(super) enum Summary {
    Create(Vec<u8>),
    Remove(Vec<u8>),
    Rename(Vec<u8>, Vec<u8>),
    SetAttr(u64),
}

enum StepKind {
    /// A file's create, under a delegation. It can be amended until it is sent.
    File {
        request: Box<NewFileRequest>,
        delegation: u64,
        phase: Phase,
        created: Option<Created>,
    },
    Other(BatchStep),
}

/// What a create and all later steps wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The close of the file that was created at this time.
    Open(Nanos),
    /// The upload of its data.
    Staging,
    Ready,
}

impl Step {
    fn request(&self) -> BatchStep {
        match &self.kind {
            StepKind::File { request, delegation, .. } => {
                step(method::NEW_FILE, &**request, *delegation, request.made.unwrap_or_default())
            }
            StepKind::Other(request) => request.clone(),
        }
    }

    fn bytes(&self) -> usize {
        match &self.kind {
            StepKind::File { request, .. } => request.encoded_len(),
            StepKind::Other(request) => request.request.len(),
        }
    }

    fn phase(&self) -> Phase {
        if let StepKind::File { phase, .. } = self.kind { phase } else { Phase::Ready }
    }

    /// The directory of the entry or, for a rename, of its source.
    fn directory(&self) -> u64 {
        self.pinned.directories().last().copied().unwrap_or_default()
    }

    fn describe(&self, leases: &Leases) -> String {
        let what = match &self.summary {
            Summary::Create(name) => format!("the creation of {:?}", shown(name)),
            Summary::Remove(name) => format!("the removal of {:?}", shown(name)),
            Summary::Rename(from, to) => format!("the rename of {:?} to {:?}", shown(from), shown(to)),
            Summary::SetAttr(id) => format!("the attributes of inode {id}"),
        };
        match leases.cached_path(self.directory()) {
            Some(path) => format!("{what} in {path:?}"),
            None => format!("{what} in the directory with inode {}", self.directory()),
        }
    }

    /// What the loss of this step fences.
    fn fenced(&self) -> impl Iterator<Item = Fenced> {
        let name = match &self.summary {
            Summary::Create(name) => Some(Fenced::Name(self.directory(), name.clone())),
            _ => None,
        };
        self.pinned
            .directories()
            .iter()
            .copied()
            .map(Fenced::Directory)
            .chain(name)
            .chain([self.caller.clone()])
    }

    /// Passes the result to the file, if it waits for one.
    fn notify(&mut self, result: impl FnOnce() -> Result<Inode, FsError>) {
        if let StepKind::File { created, .. } = &mut self.kind {
            let result = result();
            // Nobody listens if the caller was cancelled.
            if let Some(created) = created.take() {
                let _ = created.send(result);
            }
        }
    }
}

pub(super) fn step(method: u16, request: &impl Message, session: u64, time: Time) -> BatchStep {
    BatchStep {
        method: method.into(),
        request: request.encode_to_vec(),
        session,
        time: Some(time),
        ..BatchStep::default()
    }
}

/// A create that has got its attributes and inline data. It is sent once this is dropped.
pub(crate) struct ClosedCreate<'a> {
    owner: &'a Arc<Delegations>,
    position: u64,
    pub(crate) staged: Option<StagedData>,
}

impl ClosedCreate<'_> {
    /// As a drop, but the request may leave from this thread. The caller must hold no mutex.
    pub(crate) fn send(self) {
        let Self { owner, position, staged } = *std::mem::ManuallyDrop::new(self);
        if owner.journal.mark_ready(position, staged) {
            let task = owner.connection.attach(owner.clone().send_batches());
            crate::spawn_eagerly(&owner.connection.runtime, Box::pin(task));
        }
    }
}

impl Drop for ClosedCreate<'_> {
    fn drop(&mut self) {
        if self.owner.journal.mark_ready(self.position, self.staged) {
            self.owner.connection.spawn(self.owner.clone().send_batches());
        }
    }
}

#[derive(Default)]
pub(crate) struct Journal {
    queue: Mutex<Queue>,
    /// The number of steps that were added. It changes only under the lock.
    added: AtomicU64,
    /// Its value after the last step that is no file's create.
    added_names: AtomicU64,
    /// The number of steps that were committed or lost. It changes only under the lock.
    finished: AtomicU64,
    /// Callers that wait for a commit.
    waiters: AtomicUsize,
    wakeup: Notify,
    /// A create has become ready, or a caller has begun to wait.
    ready: Notify,
    progress: Notify,
}

#[derive(Default)]
struct Queue {
    steps: VecDeque<Step>,
    /// The number of steps that have left the queue.
    taken: u64,
    /// The steps before this position are to be sent.
    due: u64,
    is_sending: bool,
    /// How often the retries of a batch have ended, and the last error.
    outages: (u64, Option<FsError>),
    /// Sessions that have read an inode with deferred changes, and the journal's end at that time.
    readers: HashMap<(Fenced, u64), u64>,
}

impl Queue {
    fn unsent(&mut self, position: u64) -> Option<&mut StepKind> {
        let index = position.checked_sub(self.taken)?;
        self.steps.get_mut(index as usize).map(|step| &mut step.kind)
    }

    fn take(&mut self, count: usize) -> Vec<Step> {
        self.taken += count as u64;
        self.steps.drain(..count).collect()
    }

    /// Makes the steps before `end` due. Returns whether the caller must start the task that sends batches.
    fn start_sending(&mut self, end: u64) -> bool {
        self.due = self.due.max(end);
        self.taken < self.due && !std::mem::replace(&mut self.is_sending, true)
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
    /// The number of operations that are not committed.
    pub(crate) fn pending(&self) -> u64 {
        // In this order, because both grow.
        let finished = self.finished();
        self.end() - finished
    }

    /// The position of the first step that is neither committed nor lost.
    pub(crate) fn finished(&self) -> u64 {
        self.finished.load(Ordering::Acquire)
    }

    pub(super) fn is_full(&self) -> bool {
        self.pending() >= MAX_PENDING_STEPS
    }

    /// The position of the next step.
    pub(crate) fn end(&self) -> u64 {
        self.added.load(Ordering::Acquire)
    }

    /// As [`Journal::end`], without the creates of files at the end.
    pub(crate) fn end_of_names(&self) -> u64 {
        self.added_names.load(Ordering::Acquire)
    }

    /// Returns the step's position. The caller holds the lock of the delegations.
    fn add(&self, pinned: Arc<Pinned>, summary: Summary, kind: StepKind) -> (MutexGuard<'_, Queue>, u64) {
        let step = Step { pinned, caller: Fenced::caller(), summary, kind };
        let mut queue = lock(&self.queue);
        queue.steps.push_back(step);
        (queue, self.added.fetch_add(1, Ordering::AcqRel))
    }

    /// Adds the create of a file that is open.
    pub(super) fn push_create(&self, request: NewFileRequest, delegation: u64, pinned: Arc<Pinned>) {
        let summary = Summary::Create(request.name.clone());
        let (request, phase) = (Box::new(request), Phase::Open(clock::now()));
        drop(self.add(pinned, summary, StepKind::File { request, delegation, phase, created: None }));
    }

    /// Changes a create. `None`: it has been sent.
    pub(super) fn amend_create(&self, position: u64, change: impl FnOnce(&mut NewFileRequest)) -> Option<()> {
        let mut queue = lock(&self.queue);
        let StepKind::File { request, .. } = queue.unsent(position)? else { return None };
        change(request);
        Some(())
    }

    /// Returns whether the caller must start the task that sends batches.
    fn mark_ready(&self, position: u64, staged: Option<StagedData>) -> bool {
        let mut queue = lock(&self.queue);
        if let Some(StepKind::File { request, phase, .. }) = queue.unsent(position) {
            (request.staged, *phase) = (staged, Phase::Ready);
        }
        self.ready.notify_waiters();
        queue.start_sending(position + 1)
    }

    pub(crate) fn hurry(&self) -> Hurry<'_> {
        self.waiters.fetch_add(1, Ordering::AcqRel);
        self.wakeup.notify_waiters();
        self.ready.notify_waiters();
        Hurry(self)
    }

    /// Waits until the steps before `end` are committed or lost. The files among them must be closing.
    pub(crate) async fn wait_for(&self, end: u64) -> Result<(), FsError> {
        let outages = match &*lock(&self.queue) {
            _ if self.finished() >= end => return Ok(()),
            queue => queue.outages.0,
        };
        let _hurry = self.hurry();
        loop {
            let progress = self.progress.notified();
            match &*lock(&self.queue) {
                _ if self.finished() >= end => return Ok(()),
                Queue { outages: (count, Some(error)), .. } if *count > outages => return Err(error.clone()),
                _ => {}
            }
            progress.await;
        }
    }

    fn next_batch(&self) -> Vec<Step> {
        let (mut queue, mut bytes) = (lock(&self.queue), 0);
        let fits = |step: &&Step| {
            let before = bytes;
            bytes += step.bytes();
            before < MAX_BATCH_BYTES && step.phase() == Phase::Ready
        };
        let count = queue.steps.iter().take(MAX_BATCH_STEPS).take_while(fits).count();
        queue.take(count)
    }

    /// Fails everybody who waits. The operations stay queued.
    fn report_outage(&self, batch: &mut [Step], error: &FsError) {
        let mut queue = lock(&self.queue);
        queue.outages = (queue.outages.0 + 1, Some(error.clone()));
        batch.iter_mut().chain(&mut queue.steps).for_each(|step| step.notify(|| Err(error.clone())));
        drop(queue);
        self.progress.notify_waiters();
    }

    /// Ends steps that are committed or lost. `result` yields that of each file's create.
    fn finish(&self, steps: Vec<Step>, mut result: impl FnMut() -> Result<Inode, FsError>) {
        let count = steps.len() as u64;
        steps.into_iter().for_each(|mut step| step.notify(&mut result));
        let mut queue = lock(&self.queue);
        let finished = self.finished.fetch_add(count, Ordering::AcqRel) + count;
        queue.readers.retain(|_, end| *end > finished);
        drop(queue);
        self.progress.notify_waiters();
    }
}

impl Delegations {
    /// Records that the caller has seen the inode, and so can depend on its deferred changes.
    pub(crate) fn note_read(&self, id: u64) {
        if self.journal.pending() > 0 && self.cache.has_deferred(id) {
            let reader = (Fenced::caller(), id);
            lock(&self.journal.queue).readers.insert(reader, self.journal.end());
        }
    }

    /// Adds an operation other than a file's create.
    pub(super) fn append(self: &Arc<Self>, edit: Edit<'_>, request: BatchStep, summary: Summary) {
        let (mut queue, position) =
            self.journal.add(Arc::new(edit.finish()), summary, StepKind::Other(request));
        self.journal.added_names.store(position + 1, Ordering::Release);
        self.last_used.store(clock::now().0, Ordering::Relaxed);
        if queue.start_sending(position + 1) {
            self.connection.spawn(self.clone().send_batches());
        }
    }

    /// Completes a create, whose result goes to `sender`. `None`: it was completed before, or is lost.
    pub(crate) fn close_create<'a>(
        self: &'a Arc<Self>,
        (position, sender): (u64, Created),
        complete: impl FnOnce(&mut NewFileRequest),
    ) -> Option<ClosedCreate<'a>> {
        let mut queue = lock(&self.journal.queue);
        let StepKind::File { request, phase: phase @ Phase::Open(_), created, .. } =
            queue.unsent(position)?
        else {
            return None;
        };
        complete(request);
        (*phase, *created) = (Phase::Staging, Some(sender));
        Some(ClosedCreate { owner: self, position, staged: None })
    }

    /// As [`Journal::wait_for`], and files that stay open are committed without their contents.
    pub(crate) async fn flush_to(self: &Arc<Self>, end: u64) -> Result<(), FsError> {
        if lock(&self.journal.queue).start_sending(end) {
            self.connection.spawn(self.clone().send_batches());
        }
        self.journal.wait_for(end).await
    }

    /// Commits batches until no step is due.
    async fn send_batches(self: Arc<Self>) {
        let journal = &self.journal;
        loop {
            let wakeup = journal.wakeup.notified();
            if journal.waiters.load(Ordering::Acquire) == 0
                && lock(&journal.queue).steps.len() < MAX_BATCH_STEPS
            {
                let _ = tokio::time::timeout(BATCH_DELAY, wakeup).await;
            }
            self.wait_for_first_step().await;
            self.send_batch(journal.next_batch()).await;
            let mut queue = lock(&journal.queue);
            queue.is_sending = queue.taken < queue.due;
            if !queue.is_sending {
                return;
            }
        }
    }

    /// Waits until the first step is ready. If it is a file that stays open, all that are due are committed as they are.
    async fn wait_for_first_step(self: &Arc<Self>) {
        let (journal, mut is_committing) = (&self.journal, false);
        loop {
            let ready = journal.ready.notified();
            let first = lock(&journal.queue).steps.front().map(Step::phase);
            match first {
                Some(Phase::Open(since)) if !is_committing => {
                    let is_awaited = journal.waiters.load(Ordering::Acquire) > 0;
                    let deadline =
                        since.after(if is_awaited { CLOSE_TIMEOUT } else { UNHURRIED_CLOSE_TIMEOUT });
                    is_committing = tokio::time::timeout(deadline.since(clock::now()), ready).await.is_err();
                    if is_committing {
                        let due = lock(&journal.queue).due;
                        self.commit_creates(due).map(|commits| self.connection.runtime.spawn(commits));
                    }
                }
                Some(Phase::Open(_) | Phase::Staging) => ready.await,
                Some(Phase::Ready) | None => return,
            }
        }
    }

    /// Commits the steps up to the first that the server refuses.
    async fn send_batch(&self, mut steps: Vec<Step>) {
        let mut count = steps.len();
        while !steps.is_empty() {
            match (self.commit(&mut steps[..count]).await, &mut steps[0].kind) {
                (Ok(files), _) => {
                    let missing =
                        || FsError::protocol(&"committing a deferred create", "the reply has no inode");
                    let (rest, mut files) = (steps.split_off(count), files.into_iter());
                    self.journal
                        .finish(std::mem::replace(&mut steps, rest), || files.next().ok_or_else(missing));
                }
                // A batch is atomic, so a refused step must not take the earlier ones with it.
                (Err(_), _) if count > 1 => count = 1,
                // The file keeps its position, and its data follow on the chains.
                (Err(error), StepKind::File { request, .. })
                    if error.kind() == ErrorKind::Unsupported && request.small.is_some() =>
                {
                    request.small = None;
                }
                (Err(error), _) => return self.lose(steps, &error),
            }
        }
    }

    /// Drops a refused step and everything that programs have done after it.
    fn lose(&self, mut steps: Vec<Step>, error: &FsError) {
        // No step is added while this is locked.
        let mut dirs = self.lock();
        let readers = {
            let mut queue = lock(&self.journal.queue);
            let count = queue.steps.len();
            steps.extend(queue.take(count));
            std::mem::take(&mut queue.readers)
        };
        add(&self.connection.stats.lost_changes, steps.len() as u64);
        let cause =
            if let FsError::Remote { error, .. } = error { error.to_string() } else { error.to_string() };
        let what = steps[0].describe(&self.leases);
        let loss = format!("cannot commit {what}: {cause} (lost changes: {})", steps.len());
        let changed: HashSet<u64> = steps.iter().flat_map(|step| step.pinned.ids()).copied().collect();
        let readers = readers.into_keys().filter(|(_, id)| changed.contains(id)).map(|(session, _)| session);
        // Another node has proceeded without this one, so a caller may rely on a lock that it does not have.
        let unknown = (error.kind() == ErrorKind::PermissionDenied).then_some(Fenced::Unknown);
        let fenced: HashSet<Fenced> =
            steps.iter().flat_map(Step::fenced).chain(readers).chain(unknown).collect();
        self.fence.raise(loss.clone(), fenced.iter().cloned().collect());
        self.end_all(&mut dirs);
        self.cache.clear();
        if let Some(handler) = self.loss_handler.upgrade() {
            handler.discard_dependent_writes(self.journal.finished(), &changed, &fenced, &loss);
        }
        self.journal.finish(steps, || Err(error.clone()));
    }

    /// Sends a batch until the server answers. It keeps its lane, because a rename must not run twice.
    async fn commit(&self, batch: &mut [Step]) -> Result<Vec<Inode>, FsError> {
        let connection = &self.connection;
        let _awake = connection.gate.read().await;
        let lane = connection.lanes.take().await;
        loop {
            let request = |caller| BatchRequest {
                caller: Some(caller),
                steps: batch.iter().map(Step::request).collect(),
            };
            let (root, what) = (Credentials::ROOT, "committing deferred changes");
            let sent =
                connection.change_on(&lane, &root, connection.timeout, what, method::BATCH, request).await;
            match sent {
                Err(error @ FsError::GaveUp { .. }) if !connection.stop.is_cancelled() => {
                    tracing::warn!(steps = batch.len(), %error, "cannot commit deferred changes; retrying");
                    self.journal.report_outage(batch, &error);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => {
                    if !matches!(error, FsError::GaveUp { .. }) {
                        lane.answered();
                    }
                    self.cache.clear();
                    return Err(error);
                }
                Ok((BatchReply { files }, touched)) => {
                    lane.answered();
                    let pinned: HashSet<u64> =
                        batch.iter().flat_map(|step| step.pinned.ids()).copied().collect();
                    self.cache.remove_touched(touched.as_deref(), |id| pinned.contains(&id));
                    return Ok(files);
                }
            }
        }
    }
}
