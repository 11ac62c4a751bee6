//! The runner of the scheduled tasks.

use crate::choice::{Choice, Selected, select};
use crate::cluster::{Cluster, NO_SCHEDULE, UNFINISHED};
use crate::manifest::Manifest;
use crate::parts;
use crate::schedule::{Keep, Schedule, TAG};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use firefly_console::plural;
use firefly_control::unix_seconds;
use firefly_recovery_core::{State, Task};
use fs3_backup::{Backup, CheckOptions, ForgetOptions, Locked, Repository, RunOptions};
use fs3_client::LockSession;
use std::time::Duration;
use tokio::sync::OnceCell;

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
    /// Only the verification that a recovery finds the last backup, unless another runner is at work.
    Verification,
}

/// Runs the tasks and records their results. `report` gets a line for each success. The error is the first failure.
pub async fn run(cluster: &Cluster, selection: Selection, report: impl Fn(Task, String)) -> Result<()> {
    let Some(lock) = cluster.lock(selection == Selection::All).await? else { return Ok(()) };
    let mut state = cluster.state().await?.context(NO_SCHEDULE)?;
    ensure!(!state.timetable.is_recovering, "cannot take a backup: {UNFINISHED}");
    let (repository, mut first_failure) = (OnceCell::new(), Ok(()));
    let is_requested = selection == Selection::Verification && state.promises_backup();
    if is_requested || selection == Selection::Due && state.is_verification_due(unix_seconds()) {
        let verified = tokio::select! {
            verified = verify_if_changed(cluster, &state, &repository) => verified,
            cause = cancellation(cluster, &lock, state.timetable.generation) => return Err(cause),
        };
        ensure!(!lock.is_lost(), lock_lost());
        state.note_verification(
            verified.as_ref().cloned().map_err(|error| format!("{error:#}")),
            unix_seconds(),
        );
        cluster.record(&state.history).await?;
        first_failure = verified.map(drop).context("a recovery cannot use the last scheduled backup");
    }
    for task in Task::ALL.into_iter().filter(|_| selection != Selection::Verification) {
        let is_forced = selection == Selection::All && state.permits(task);
        if !is_forced && !state.is_due(task, unix_seconds()) {
            continue;
        }
        state.history.of_mut(task).begin(unix_seconds());
        cluster.record(&state.history).await?;
        let outcome = tokio::select! {
            outcome = perform(cluster, &state, &repository, task) => outcome,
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
        let outcome = outcome.map(|(line, promised)| {
            if std::mem::replace(&mut state.history.promised, promised) != promised {
                // Without the new backup, the repository would have its former fingerprint.
                state.history.fingerprint.clear();
            }
            line
        });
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

/// Deriving the key takes a second, so all tasks share the repository.
async fn open<'a>(schedule: &Schedule, repository: &'a OnceCell<Repository>) -> Result<&'a Repository> {
    let destination = schedule.access.destination(schedule.settings.bytes_per_second);
    repository.get_or_try_init(|| Repository::open(&destination)).await
}

/// The backups that a recovery would use. Fails unless the newest has at least this sequence number.
async fn recoverable(cluster: &Cluster, repository: &Repository, promised: u64) -> Result<Selected> {
    let own = Choice::NewestOf(&cluster.context.cluster.cluster_id);
    let selected = select(&repository.list().await?, &cluster.context.secret, own)?;
    ensure!(
        selected.backup.sequence >= promised,
        "the repository has lost it, and has only {}",
        selected.backup.describe()
    );
    Ok(selected)
}

/// Returns the repository's fingerprint.
async fn verify_if_changed(
    cluster: &Cluster,
    state: &State,
    repository: &OnceCell<Repository>,
) -> Result<String> {
    let schedule = cluster.unseal(state)?;
    let fingerprint = schedule.destination().fingerprint().await?;
    if fingerprint != state.history.fingerprint {
        recoverable(cluster, open(&schedule, repository).await?, state.history.promised).await?;
    }
    Ok(fingerprint)
}

/// Returns a line for the report, and the sequence number of the last successful backup.
async fn perform(
    cluster: &Cluster,
    state: &State,
    repository: &OnceCell<Repository>,
    task: Task,
) -> Result<(String, u64)> {
    let (schedule, promised) = (cluster.unseal(state)?, state.history.promised);
    let repository = open(&schedule, repository).await?;
    match task {
        Task::Backup => {
            let backup = back_up(cluster, &schedule, repository).await?;
            recoverable(cluster, repository, backup.sequence).await.context("a recovery cannot use it")?;
            Ok((format!("{} is complete", backup.id), backup.sequence))
        }
        Task::Check => Ok((check(cluster, &schedule, repository).await?, promised)),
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
            Ok((
                format!("kept {}, and deleted {}", plural(done.kept.len(), "backup"), done.removed.len()),
                promised,
            ))
        }
    }
}

/// A snapshot takes paths below its directory, and knows them from names by a slash.
fn relative(pattern: &str) -> String {
    if pattern.contains('/') { format!("{}/", pattern.trim_matches('/')) } else { pattern.to_owned() }
}

async fn back_up(cluster: &Cluster, schedule: &Schedule, repository: &Repository) -> Result<Backup> {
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
    Ok(backup)
}

async fn check(cluster: &Cluster, schedule: &Schedule, repository: &Repository) -> Result<String> {
    let Selected { backup: newest, older, .. } = recoverable(cluster, repository, 0).await?;
    // Only a complete backup keeps its snapshot.
    let backup = [&newest].into_iter().chain(&older).find(|backup| backup.complete).unwrap_or(&newest);
    let (client, options) =
        (cluster.client(), CheckOptions { sample: SAMPLE_FILES, ..CheckOptions::default() });
    let mut found = repository.check(Some(&client), backup, &options).await?;
    if found.lacks_snapshot && found.problems.len() == 1 {
        found =
            repository.check(Some(&client), &back_up(cluster, schedule, repository).await?, &options).await?;
    }
    if let Some(first) = found.problems.first() {
        bail!("found {}, such as: {first}; see `ff backup check`", plural(found.problems.len(), "problem"));
    }
    Ok(format!(
        "restored {}, and compared {} with the snapshot",
        plural(found.sampled, "file"),
        found.compared
    ))
}
