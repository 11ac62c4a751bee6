//! The runner of the scheduled tasks.

use crate::cluster::{Cluster, NO_SCHEDULE, UNFINISHED};
use crate::manifest::{Choice, Manifest, select};
use crate::parts;
use crate::schedule::{Keep, Schedule, TAG};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use firefly_console::plural;
use firefly_control::unix_seconds;
use firefly_recovery_core::{State, Task};
use fs3_backup::{CheckOptions, ForgetOptions, Locked, Repository, RunOptions};
use fs3_client::LockSession;
use std::time::Duration;

/// The number of files that a check restores.
const SAMPLE_FILES: usize = 100;
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(120);
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// The tasks to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    /// Those that are due, unless another runner is at work.
    Due,
    /// All, after any other runner.
    All,
}

/// Runs the tasks and records their results. `report` gets a line for each success. The error is the first failure.
pub async fn run(cluster: &Cluster, selection: Selection, report: impl Fn(Task, String)) -> Result<()> {
    let Some(lock) = cluster.lock(selection == Selection::All).await? else { return Ok(()) };
    let mut state = cluster.state().await?.context(NO_SCHEDULE)?;
    ensure!(!state.timetable.is_recovering, "cannot take a backup: {UNFINISHED}");
    let mut first_failure = Ok(());
    for task in Task::ALL {
        let is_forced = selection == Selection::All && state.permits(task);
        if !is_forced && !state.is_due(task, unix_seconds()) {
            continue;
        }
        state.history.of_mut(task).begin(unix_seconds());
        cluster.record(&state.history).await?;
        let outcome = tokio::select! {
            outcome = perform(cluster, &state, task) => outcome,
            cause = cancellation(cluster, &lock, state.timetable.generation) => {
                // Without the lock, the jobs may be those of another runner.
                if !lock.is_lost() {
                    parts::cancel(&cluster.context).await;
                }
                // The process would otherwise exit before the task has released its lock and its snapshot.
                let _ = tokio::time::timeout(CLEANUP_TIMEOUT, fs3_backup::wait_for_operations()).await;
                return Err(cause);
            }
        };
        ensure!(!lock.is_lost(), lock_lost());
        let error = outcome.as_ref().err().map(|error| format!("{error:#}"));
        state.history.of_mut(task).end(error.as_deref().map_or(Ok(()), Err), unix_seconds());
        cluster.record(&state.history).await?;
        let outcome = match outcome {
            // The backup is safe. The history has the attempt, so a lock that lasts makes the status fail.
            Err(error) if task == Task::Retention && error.is::<Locked>() => {
                Ok(format!("postponed: {error}"))
            }
            outcome => outcome,
        };
        let outcome = outcome.with_context(|| format!("the scheduled {} failed", task.name()));
        first_failure = first_failure.and(outcome.map(|line| report(task, line)));
    }
    first_failure
}

fn lock_lost() -> anyhow::Error {
    anyhow!("the scheduled backup stops here, because it has lost its lock; the cluster repeats it")
}

/// Returns when this runner must stop.
async fn cancellation(cluster: &Cluster, lock: &LockSession, generation: u64) -> anyhow::Error {
    while !lock.is_lost() {
        let is_replaced =
            |state: Option<State>| state.is_none_or(|state| state.timetable.generation != generation);
        if cluster.state().await.is_ok_and(is_replaced) {
            return anyhow!(
                "the scheduled backup stops here, because its schedule was removed or has a new location"
            );
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
    lock_lost()
}

async fn perform(cluster: &Cluster, state: &State, task: Task) -> Result<String> {
    let schedule = cluster.unseal(state)?;
    let repository =
        Repository::open(&schedule.access.destination(schedule.settings.bytes_per_second)).await?;
    match task {
        Task::Backup => back_up(cluster, &schedule, &repository).await,
        Task::Check => check(cluster, &repository).await,
        Task::Retention => {
            let Keep { last, daily, weekly, monthly } = schedule.settings.keep;
            let options = ForgetOptions {
                keep_last: last,
                keep_daily: daily,
                keep_weekly: weekly,
                keep_monthly: monthly,
                cluster: Some(cluster.context.cluster.cluster_id.clone()),
                tag: Some(TAG.into()),
                ..ForgetOptions::default()
            };
            let done = repository.forget(&options).await?;
            Ok(format!("kept {}, and deleted {}", plural(done.kept.len(), "backup"), done.removed.len()))
        }
    }
}

/// A snapshot takes paths below its directory, and knows them from names by a slash.
fn relative(pattern: &str) -> String {
    if pattern.contains('/') { format!("{}/", pattern.trim_matches('/')) } else { pattern.to_owned() }
}

async fn back_up(cluster: &Cluster, schedule: &Schedule, repository: &Repository) -> Result<String> {
    let (context, client, settings) = (&cluster.context, cluster.client(), &schedule.settings);
    let options = RunOptions {
        path: "/".into(),
        exclude: settings.exclude.iter().map(|pattern| relative(pattern)).collect(),
        tags: vec![TAG.into()],
        description: serde_json::to_string(&Manifest::collect(context, schedule).await?)?,
        cluster: context.cluster.cluster_id.clone(),
        ..RunOptions::default()
    };
    let done = if settings.nodes > 1 && context.cluster.has_scheduler() {
        let throttled = Repository::open(&schedule.part_destination()).await?;
        let plan = repository.plan(&client, &options, settings.nodes).await?;
        parts::distribute(cluster, &throttled, &plan, settings.nodes).await?;
        repository.finish(&client, &plan).await?
    } else {
        repository.run(&client, &options).await?
    };
    let backup = done.backup;
    if !backup.complete {
        let first = backup.failures.first().map(|it| format!(", such as {}: {}", it.path, it.error));
        let (count, first) = (plural(backup.failure_count, "file"), first.unwrap_or_default());
        bail!("cannot read {count}{first}; see `ff fs fsck` and `ff backup repair`");
    }
    Ok(format!("{} is complete", backup.id))
}

async fn check(cluster: &Cluster, repository: &Repository) -> Result<String> {
    let own = Choice::NewestOf(&cluster.context.cluster.cluster_id);
    let (backup, _) = select(repository, &cluster.context.secret, own).await?;
    let options = CheckOptions { sample: SAMPLE_FILES, ..CheckOptions::default() };
    let found = repository.check(Some(&cluster.client()), &backup, &options).await?;
    if let Some(first) = found.problems.first() {
        bail!("found {}, such as: {first}; see `ff backup check`", plural(found.problems.len(), "problem"));
    }
    Ok(format!(
        "restored {}, and compared {} with the snapshot",
        plural(found.sampled, "file"),
        found.compared
    ))
}
