//! The job, or the component of a heterogeneous job, in which `srun` starts a step.

use super::components::{refusal, role, variable_of};
use super::inputs::variable;
use anyhow::{Context as _, Result};
use firefly_context::{Context, Global};
use firefly_proto::scheduler::{Job, JobState};
use scheduler_client::{RemoteJob, is_own, wait_until};
use scheduler_job::steps::BatchJob;
use scheduler_job::variables::{self, ROLE};
use std::collections::HashMap;

#[derive(Clone, Debug, Default)]
pub(super) struct Target {
    /// The job, unless this process belongs to it.
    job: Option<String>,
    /// Its position among the components, if this process's variables have that suffix for it.
    component: Option<usize>,
    /// Whether it is another component of the job that this process belongs to.
    is_sibling: bool,
}

impl Target {
    /// `remote` is the job that an option or a variable names, if this process does not belong to it.
    pub(super) fn new(remote: Option<&str>, component: Option<usize>) -> Result<Self> {
        let whole = Self { job: remote.map(str::to_owned), ..Self::default() };
        let Some(index) = component else { return Ok(whole) };
        let id = |index| variable(&variable_of("SLURM_JOB_ID", index));
        let own = variable("FIREFLY_JOB_ID");
        match (remote, id(index)) {
            // The variables do not describe the job that --jobid names.
            (Some(job), _) if id(0).as_deref() != remote && index > 0 => {
                Ok(Self { job: Some(format!("{job}+{index}")), ..whole })
            }
            (Some(_), _) if id(0).as_deref() != remote => Ok(whole),
            (_, None) if index == 0 => Ok(whole),
            (_, None) => Err(refusal(
                &format!("component {index}"),
                "the job has no such component; request it with `#SBATCH hetjob`, or use `srun --multi-prog`",
            )),
            (_, job) if job == own => Ok(Self::default()),
            (_, job) => Ok(Self { job, component, is_sibling: own.is_some() }),
        }
    }

    /// Whether this process is outside the job, so that the tasks need the job's variables.
    pub(super) fn is_remote(&self) -> bool {
        self.job.is_some() && !self.is_sibling
    }

    /// Reads a variable that describes the job or the component.
    pub(super) fn variable(&self, name: &str) -> Option<String> {
        variable(&self.component.map_or_else(|| name.to_owned(), |index| variable_of(name, index)))
    }

    /// The variables of the enclosing job that the tasks always get. As in Slurm, the job ID is the first component's.
    pub(super) fn job_variables(&self) -> HashMap<String, String> {
        let mut all = variables::of_process();
        all.retain(|name, _| is_own(name) && !self.is_remote());
        let Some(index) = self.component else { return all.into_iter().collect() };
        let is_common = |name: &str| {
            !name.starts_with("SLURM_")
                || name.contains("_HET_")
                || ["SLURM_JOB_ID", "SLURM_JOBID"].contains(&name)
        };
        let suffix = variable_of("", index);
        let own = all
            .clone()
            .into_iter()
            .filter_map(|(name, value)| Some((name.strip_suffix(&suffix)?.to_owned(), value)));
        own.chain(all.into_iter().filter(|(name, _)| is_common(name))).collect()
    }

    /// Connects to the job. The relay must be kept for as long as the job is used.
    pub(super) async fn open(&self, global: &Global) -> Result<(BatchJob, Option<RemoteJob>)> {
        let Some(name) = &self.job else { return Ok((BatchJob::enclosing()?, None)) };
        let context = global.open()?;
        let Some(index) = self.component.filter(|_| self.is_sibling) else {
            let remote = RemoteJob::open(&context, name).await?;
            return Ok((remote.job.clone(), Some(remote)));
        };
        let remote = open_when_ready(&context, name).await?;
        // Without the scheduler's relay, the step survives a restart of the scheduler.
        let master = variable(&format!("{ROLE}_{}_MASTER", role(index).to_uppercase()));
        match master.and_then(|master| remote.job.beside(&master)) {
            Some(direct) => Ok((direct, None)),
            None => Ok((remote.job.clone(), Some(remote))),
        }
    }
}

/// Waits until a job accepts steps.
pub(super) async fn open_when_ready(context: &Context, job: &str) -> Result<RemoteJob> {
    let has_started = |job: &Job| !matches!(job.state(), JobState::Pending | JobState::Starting);
    wait_until(&mut context.scheduler().await?, job, has_started).await?;
    let remote = RemoteJob::open(context, job).await?;
    remote.job.steps().await.with_context(|| format!("cannot reach job {job}"))?;
    Ok(remote)
}
