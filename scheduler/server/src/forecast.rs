//! The core's forecast, computed beside the actor and shared by all requests.

use crate::actor::{Handle, View};
use crate::convert::status;
use firefly_proto::scheduler as wire;
use firefly_types::{ErrorKind, JobId};
use scheduler_core::{DryRun, DryRunResult, ExpectedStart, Forecast, Job, JobSpec, JobState};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tonic::Status;

/// How long a forecast is reused, for each pending job and each node, because copying them blocks the actor. A small
/// cluster's forecast is thus always current, and that of 50,000 jobs on 10,000 nodes is up to 6 s old.
const MAX_AGE_PER_ENTRY: Duration = Duration::from_micros(100);

/// The source of forecasts. It makes one dry run at a time.
pub(crate) struct Forecasts {
    actor: Handle,
    latest: Mutex<Option<Reusable>>,
}

/// A forecast, and the time until which requests may use it.
type Reusable = (Instant, Arc<Forecast>);

impl Forecasts {
    pub(crate) fn new(actor: Handle) -> Self {
        Self { actor, latest: Mutex::default() }
    }

    pub(crate) async fn current(&self) -> Result<Arc<Forecast>, Status> {
        let requested = Instant::now();
        let mut latest = self.latest.lock().await;
        if let Some((_, forecast)) = latest.as_ref().filter(|(expiry, _)| requested <= *expiry) {
            return Ok(forecast.clone());
        }
        let copy = |View { core, now, .. }: View<'_>| {
            let pending = core.queued() + core.blocked();
            let entries = u32::try_from(pending + core.nodes().count()).unwrap_or(u32::MAX);
            (pending > 0).then(|| (Instant::now() + MAX_AGE_PER_ENTRY * entries, core.dry_run(now)))
        };
        let Some((expiry, dry_run)) = self.actor.query(copy).await? else { return Ok(Arc::default()) };
        let forecast = Arc::new(run(dry_run, DryRun::forecast).await?);
        *latest = Some((expiry, forecast.clone()));
        Ok(forecast)
    }

    /// The id and the start of a job if it were submitted now.
    pub(crate) async fn of_new(&self, spec: JobSpec) -> Result<Option<(JobId, ExpectedStart)>, Status> {
        let _one_at_a_time = self.latest.lock().await;
        let dry_run = self.actor.query(|view| view.core.dry_run(view.now)).await?;
        run(dry_run, |dry_run| dry_run.start_of_new(spec)).await
    }

    /// The forecast for a job's explanation: a sentence, and the expected start.
    pub(crate) async fn explain(&self, id: JobId) -> Result<Option<(String, Option<u64>)>, Status> {
        let forecast = self.current().await?;
        self.actor.query(move |view| sentence(id, &forecast, view)).await
    }
}

async fn run<T: Send + 'static>(
    dry_run: DryRun,
    run: impl FnOnce(DryRun) -> DryRunResult<T> + Send + 'static,
) -> Result<T, Status> {
    let (sender, result) = tokio::sync::oneshot::channel();
    tokio::task::spawn_blocking(move || {
        // The copy is freed only after the result has been sent.
        let ended = run(dry_run);
        sender.send(ended.result).ok();
    });
    result
        .await
        .map_err(|_| status(ErrorKind::Internal, "cannot forecast the queue; see the scheduler's log"))
}

/// The id, if the job can have a forecast.
pub(crate) fn if_pending(view: View<'_>, id: JobId) -> Option<JobId> {
    view.core.job(id).filter(|job| job.state == JobState::Pending).map(|job| job.id)
}

/// The first of some jobs to start. A job may have started since the forecast.
pub(crate) fn first_of<'a, 'b>(
    jobs: impl IntoIterator<Item = &'a Job>,
    forecast: &'b Forecast,
) -> Option<(&'a Job, &'b ExpectedStart)> {
    let pending = jobs.into_iter().filter(|job| job.state == JobState::Pending);
    pending.filter_map(|job| Some((job, forecast.get(&job.id)?))).min_by_key(|(_, start)| start.position)
}

/// The jobs of a group that the forecast reaches.
pub(crate) fn jobs_in<'a>(group: &str, forecast: &Forecast, view: View<'a>) -> impl Iterator<Item = &'a Job> {
    forecast.keys().filter_map(move |id| view.core.job(*id)).filter(move |job| job.spec.group == group)
}

/// Sets the position and the expected start of the entry that stands for `jobs` in a listing.
pub(crate) fn annotate(entry: &mut wire::Job, jobs: &[&Job], forecast: &Forecast) {
    if let Some((_, start)) = first_of(jobs.iter().copied(), forecast) {
        entry.queue_position = start.position;
        entry.expected_start_unix_ms = start.unix_ms.unwrap_or(0);
    }
}

fn sentence(id: JobId, forecast: &Forecast, view: View<'_>) -> Option<(String, Option<u64>)> {
    let (job, start) = first_of(view.core.job(id), forecast)?;
    let is_previous = |other: &&Job| forecast[&other.id].position + 1 == start.position;
    let previous = jobs_in(&job.spec.group, forecast, view).find(is_previous);
    let after = previous.map(|previous| format!(", after {}", previous.label())).unwrap_or_default();
    let place = match start.position {
        1 => "next in the queue".to_owned(),
        position => format!("number {position} in the queue{after}"),
    };
    let wait = start.unix_ms.map(|at| at.saturating_sub(view.now.unix_ms).div_ceil(1_000));
    let cause =
        start.maintained.map(|node| format!(", after the maintenance of {node},")).unwrap_or_default();
    let time = wait.map(|s| format!(", and starts in {s} s{cause} if jobs run until their time limits"));
    Some((format!("it is {place}{}", time.unwrap_or_default()), start.unix_ms))
}
