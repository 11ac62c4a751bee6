//! The snapshots that jobs pin: their creation at submission or after the job's dependencies, and their holds.
//!
//! The jobs are the only record of which snapshots are needed. A pass compares them with the holds on fs3, so nothing
//! is lost or leaked if the scheduler stops between any two steps.

mod holds;
mod take;

use crate::actor::{Handle, View};
use crate::auth::Keys;
use crate::convert::status;
use firefly_proto::status::from_status;
use firefly_types::{ErrorKind, JobId, account, lock};
use fs3_client::{ClientOptions, Credentials, Fs3, SnapshotHold};
use ring::rand::{SystemRandom, generate};
use scheduler_core::{Event, JobSpec, JobUpdate, Pin, SharedSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::Status;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// The limit on the snapshots of one submission, and on one pass.
const WORK_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a submission waits for the pass that names its hold after the job.
const PASS_WAIT: Duration = Duration::from_secs(5);
/// How often the jobs are checked for a change of their snapshots.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the jobs are checked for pins whose dependencies are satisfied.
const DEFERRED_INTERVAL: Duration = Duration::from_secs(1);
/// A pass runs this often without a change, to repair the effects of a crash or of a restore.
const PASS_INTERVAL: Duration = Duration::from_secs(600);
/// A submission's hold is abandoned after this time. It is far above [`WORK_TIMEOUT`].
const MAX_SUBMISSION_AGE: Duration = Duration::from_secs(600);

/// The newest job of each pinned snapshot, by the snapshot's id.
type Users = BTreeMap<u64, JobId>;

fn users(view: View<'_>) -> Users {
    view.core.jobs().flat_map(|job| job.spec.pins.iter().map(|pin| (pin.snapshot_id, job.id))).collect()
}

/// The jobs that wait for their snapshots. The jobs of an array share them.
fn due(view: View<'_>) -> Vec<(SharedSpec, Vec<JobId>)> {
    let mut arrays = BTreeMap::new();
    for job in view.core.due_pins(view.now) {
        arrays.entry(job.array_or_id()).or_insert_with(|| (job.spec.clone(), Vec::new())).1.push(job.id);
    }
    arrays.into_values().collect()
}

fn failure(cause: impl std::fmt::Display) -> Status {
    status(ErrorKind::Internal, format!("cannot pin the job's data: {cause}"))
}

fn timed_out<E>(_: E) -> Status {
    failure("fs3 does not respond; check `ff status`")
}

/// What the last pass has seen.
#[derive(Default)]
struct Observed {
    /// `None` if the pass has failed.
    users: Option<Users>,
    /// When each submission's hold was first seen.
    submissions: BTreeMap<String, Instant>,
}

pub(crate) struct Pins {
    options: ClientOptions,
    keys: Arc<Keys>,
    actor: Handle,
    /// The holds of the submissions whose job is stored or refused.
    ended: Mutex<BTreeSet<String>>,
    /// Locked during a pass.
    observed: tokio::sync::Mutex<Observed>,
}

/// The hold of a submission in flight.
pub(crate) struct SubmissionHold(Arc<Pins>, String);

impl SubmissionHold {
    /// Replaces the hold by that of the job, or releases it. Call it once the job is stored or refused.
    pub(crate) async fn end(self) {
        let Self(pins, name) = self;
        lock(&pins.ended).insert(name);
        // A later pass does the work if this one fails.
        let _ = timeout(PASS_WAIT, tokio::spawn(async move { pins.pass().await })).await;
    }
}

impl Pins {
    pub(crate) fn new(options: ClientOptions, keys: Arc<Keys>, actor: Handle) -> Arc<Self> {
        let observed = Observed { users: Some(Users::new()), ..Observed::default() }.into();
        Arc::new(Self { options, keys, actor, ended: Mutex::default(), observed })
    }

    /// Each use has a session of its own, so that an idle scheduler holds no leases on fs3.
    async fn connect(&self) -> Result<Arc<Fs3>, Status> {
        let options = self.options.clone();
        timeout(CONNECT_TIMEOUT, Fs3::connect(options)).await.map_err(timed_out)?.map_err(failure)
    }

    /// Takes or finds the snapshots of a job, and completes its pins. With `defers`, it takes no new snapshot.
    pub(crate) async fn take(
        pins: Option<&Arc<Self>>,
        spec: &mut JobSpec,
        defers: bool,
    ) -> Result<Option<SubmissionHold>, Status> {
        if spec.pins.is_empty() {
            return Ok(None);
        }
        let pins = pins.filter(|pins| !pins.keys.lacks_file_system()).ok_or_else(|| {
            failure("the cluster has no fs3 file system, or the scheduler's configuration has no `manager`")
        })?;
        let random = generate(&SystemRandom::new()).map_err(|_| failure("no random numbers"))?;
        let random = format!("{:016x}", u64::from_ne_bytes(random.expose()));
        let hold = SubmissionHold(pins.clone(), holds::submission_name(&random));
        let (user, uid, gid, wanted) = (spec.user.clone(), spec.uid, spec.gid, spec.pins.clone());
        // The name service may ask a server.
        let groups = tokio::task::spawn_blocking(move || account::groups_of(&user, gid)).await;
        let who = Credentials { groups: groups.map_err(failure)?, ..Credentials::user(uid, gid) };
        match pins.take_as(who, wanted, random, defers).await {
            Ok(taken) => spec.pins = taken,
            Err(error) => {
                hold.end().await;
                return Err(error);
            }
        }
        Ok(Some(hold))
    }

    async fn take_as(
        self: &Arc<Self>,
        who: Credentials,
        wanted: Vec<Pin>,
        random: String,
        defers: bool,
    ) -> Result<Vec<Pin>, Status> {
        let pins = self.clone();
        // A task, so that the session also ends if the caller disconnects.
        let task = async move {
            let fs = pins.connect().await?;
            finish(&fs, take::take(&fs, &who, &wanted, &random, defers)).await
        };
        tokio::spawn(task).await.map_err(failure)?
    }

    /// Takes the snapshots of the jobs whose dependencies are satisfied, so that they have those jobs' output.
    pub(crate) async fn take_deferred(self: Arc<Self>) {
        while let Ok(due) = self.actor.query(due).await {
            let mut pause = DEFERRED_INTERVAL;
            for (spec, jobs) in due {
                if let Err(error) = self.complete(JobSpec::clone(&spec), jobs).await {
                    tracing::warn!(
                        error = error.message(),
                        "cannot take the snapshots that a job pins; retrying"
                    );
                    pause = CHECK_INTERVAL;
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Gives the jobs their snapshots, or stops them if their directories cannot be pinned.
    async fn complete(self: &Arc<Self>, mut spec: JobSpec, jobs: Vec<JobId>) -> Result<(), Status> {
        let taken = match Self::take(Some(self), &mut spec, false).await {
            Err(error) if from_status(&error).kind == ErrorKind::Internal => return Err(error),
            taken => taken,
        };
        let update = Box::new(JobUpdate { pins: Some(spec.pins), ..JobUpdate::default() });
        let event = |job| match &taken {
            Ok(_) => Event::Update { job, update: update.clone() },
            Err(error) => Event::Stop { job, reason: error.message().to_owned() },
        };
        self.actor.event(Event::Each(jobs.into_iter().map(event).collect()), None).await?;
        if let Ok(Some(hold)) = taken {
            hold.end().await;
        }
        Ok(())
    }

    /// Keeps the holds in line with the jobs. Never returns.
    pub(crate) async fn maintain(self: Arc<Self>) {
        let mut last_pass = Instant::now();
        loop {
            let users = self.actor.query(users).await.ok();
            let is_due = users != self.observed.lock().await.users || last_pass.elapsed() >= PASS_INTERVAL;
            if is_due && !self.keys.lacks_file_system() {
                self.pass().await;
                last_pass = Instant::now();
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn pass(&self) {
        let mut observed = self.observed.lock().await;
        let result = async {
            let fs = self.connect().await?;
            finish(&fs, self.update_holds(&fs, &mut observed.submissions)).await
        };
        let result = result.await;
        if let (Err(error), Some(_)) = (&result, &observed.users) {
            tracing::warn!(error = error.message(), "cannot update the holds of pinned snapshots; retrying");
        }
        observed.users = result.ok();
    }

    async fn update_holds(
        &self,
        fs: &Fs3,
        submissions: &mut BTreeMap<String, Instant>,
    ) -> Result<Users, Status> {
        // In this order, so that the jobs include those of all ended submissions and of all listed holds.
        let ended = lock(&self.ended).clone();
        let snapshots = fs.snapshots(&Credentials::ROOT, None, false).await.map_err(failure)?;
        let all_holds = || snapshots.iter().flat_map(|snapshot| &snapshot.holds);
        let mut issued: BTreeSet<JobId> = all_holds().filter_map(holds::job_of).collect();
        let query = move |view: View<'_>| {
            // A deposed leader must leave the holds of its successor's jobs alone.
            issued.retain(|job| view.core.has_numbered(*job));
            (users(view), issued)
        };
        let (users, issued) = self.actor.query(query).await?;
        let first_seen =
            |hold: &SnapshotHold| submissions.get(&hold.name).copied().unwrap_or_else(Instant::now);
        let listed = all_holds().filter(|hold| holds::is_submission(hold));
        *submissions = listed.map(|hold| (hold.name.clone(), first_seen(hold))).collect();
        let is_obsolete = |hold: &SnapshotHold| {
            holds::job_of(hold).is_some_and(|job| issued.contains(&job))
                || ended.contains(&hold.name)
                || submissions.get(&hold.name).is_some_and(|seen| seen.elapsed() >= MAX_SUBMISSION_AGE)
        };
        let mut first_error = None;
        for snapshot in snapshots.iter().filter(|snapshot| !snapshot.is_deleted) {
            let job = users.get(&snapshot.id).copied();
            for change in holds::changes(snapshot.id, &snapshot.holds, job, is_obsolete) {
                // One snapshot must not keep the others from being released.
                let error = fs.update_snapshot(&Credentials::ROOT, &change).await.err();
                first_error = first_error.or(error.filter(|error| error.kind() != ErrorKind::NotFound));
            }
        }
        first_error.map_or(Ok(()), |error| Err(failure(error)))?;
        lock(&self.ended).retain(|name| !ended.contains(name));
        Ok(users)
    }
}

/// Completes `work`, and ends the client's session.
async fn finish<T>(fs: &Fs3, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let result = timeout(WORK_TIMEOUT, work).await;
    // After a failure, the session expires.
    let _ = timeout(CONNECT_TIMEOUT, fs.shutdown()).await;
    result.map_err(timed_out)?
}
