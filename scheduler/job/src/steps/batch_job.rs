//! A running batch job, as `srun`, `squeue` and `scancel` see it.

use super::wire::{self, Frame, Message, StepInfo};
use super::{JobContext, Settings, Step, client, handshake};
use crate::variables::HOSTS;
use firefly_types::ClusterSecret;
use std::io;

/// The way to a batch job's hub.
#[derive(Clone, Debug)]
pub struct BatchJob(JobContext);

impl BatchJob {
    /// The job that this process belongs to.
    pub fn enclosing() -> io::Result<Self> {
        JobContext::from_env().map(Self)
    }

    /// A job whose hub is reached at `address`, from outside.
    pub fn at(address: String, secret: ClusterSecret, hosts: &[String]) -> Self {
        let own = [(HOSTS.to_owned(), hosts.join(","))].into();
        Self(JobContext { settings: Settings::default(), hub: address, secret, own })
    }

    /// The same job, reached directly. `rendezvous` is its `MASTER_ADDR:MASTER_PORT`, and the hub has the port before.
    pub fn beside(&self, rendezvous: &str) -> Option<Self> {
        let (host, port) = rendezvous.rsplit_once(':')?;
        let hub = format!("{host}:{}", port.parse::<u16>().ok()?.checked_sub(1)?);
        Some(Self(JobContext { hub, ..self.0.clone() }))
    }

    /// The host name of each of the job's nodes.
    pub fn hosts(&self) -> Vec<&str> {
        self.0.hosts()
    }

    /// The job's number of tasks, if it has not requested one. Unknown outside the job.
    pub fn default_tasks(&self) -> Option<u32> {
        let Settings { layout, has_task_count, .. } = self.0.settings;
        Some(layout.tasks).filter(|tasks| *tasks > 0 && !has_task_count)
    }

    /// Whether the job is known to have `--ntasks-per-node`.
    pub fn has_tasks_per_node(&self) -> bool {
        self.0.settings.has_tasks_per_node
    }

    /// Runs a step, and returns the highest exit code of its tasks. A step over several components of a heterogeneous job
    /// has a part in each. The options for the whole step, such as its time limit, are those of the first.
    pub async fn run(parts: Vec<(Self, Step)>) -> io::Result<i32> {
        client::run_step(parts.into_iter().map(|(job, step)| (job.0, step))).await
    }

    /// The steps that are running.
    pub async fn steps(&self) -> io::Result<Vec<StepInfo>> {
        self.request(Message::List).await
    }

    /// Sends a signal to a step's tasks. Returns false if the step is not running.
    pub async fn signal(&self, step: u64, signal: i32) -> io::Result<bool> {
        Ok(self.request(Message::SignalStep(step, signal)).await?.iter().any(|info| info.step == step))
    }

    async fn request(&self, request: Message) -> io::Result<Vec<StepInfo>> {
        let mut hub = handshake::connect(&self.0.hub, &self.0.secret).await?;
        wire::write(&mut hub, &request.into()).await?;
        if let Some(Frame::Message(reply)) = wire::read(&mut hub).await?
            && let Message::Steps(steps) = *reply
        {
            return Ok(steps);
        }
        Err(io::Error::other("the job did not list its steps: it has ended"))
    }
}
