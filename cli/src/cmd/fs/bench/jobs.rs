//! The jobs whose ranks are the clients of `ff fs bench --cluster`.
//!
//! Each node has its own job, so that a busy or failing node does not stop the others. Its rank prints the address at
//! which it takes orders.

use crate::cmd::hardware_jobs::{self, POLL_INTERVAL, get, should_suspend};
use anyhow::{Context as _, Result};
use firefly_console::plural;
use firefly_context::{Context, Global, MACHINE_STATE};
use firefly_doctor::MAX_RUN_TIME;
use firefly_doctor::bench::{Benchmark, Worker};
use firefly_proto::scheduler::{JobSpec, JobState, Node};
use firefly_types::{JobId, NodeId};
use scheduler_client::{is_final, submit};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// The time beyond `--wait` for a job that has its node, and is still starting.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for the jobs to end by themselves, and again for the requests that stop the others.
pub(super) const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Jobs<'a> {
    context: &'a Context,
    /// The jobs that have no client yet, with the names of their nodes.
    pending: Vec<(JobId, String)>,
    running: Vec<JobId>,
    pub(super) skipped: Vec<String>,
    pub(super) failures: Vec<String>,
}

impl<'a> Jobs<'a> {
    pub(super) fn new(context: &'a Context) -> Self {
        Self { context, pending: Vec::new(), running: Vec::new(), skipped: Vec::new(), failures: Vec::new() }
    }

    /// Adds a client to `benchmark` for each node that becomes free within `wait`.
    pub(super) async fn start(
        &mut self,
        nodes: Vec<Node>,
        wait: Duration,
        benchmark: &mut Benchmark<'_>,
    ) -> Result<()> {
        for node in nodes {
            let name = format!("{} ({})", NodeId(node.node_id), node.host);
            if node.state != "ready" {
                self.skipped.push(format!("node {name}: it is {}", node.state));
                continue;
            }
            let arguments = ["fs", "bench", "--worker", &node.address];
            let time_limit = wait.saturating_add(START_TIMEOUT + MAX_RUN_TIME);
            let spec = hardware_jobs::spec("fs-bench", &arguments, &[&node], time_limit)?;
            match submit(self.context, JobSpec { no_requeue: true, ..spec }).await {
                Ok(id) => self.pending.push((id, name)),
                Err(error) => self.failures.push(format!("cannot submit the job for node {name}: {error:#}")),
            }
        }
        eprintln!("ff: starting a job on {}", plural(self.pending.len(), "node"));
        let started = Instant::now();
        while !self.pending.is_empty() {
            sleep(POLL_INTERVAL).await;
            let ready = self.poll(started.elapsed().checked_sub(wait)).await?;
            self.failures.extend(benchmark.add_clients(ready).await);
        }
        Ok(())
    }

    /// Returns the workers that have started since the last call. `overtime` is the time since the end of `--wait`.
    async fn poll(&mut self, overtime: Option<Duration>) -> Result<Vec<(String, SocketAddr)>> {
        let mut ready = Vec::new();
        let jobs = get(self.context, &Vec::from_iter(self.pending.iter().map(|(id, _)| *id))).await?;
        for ((id, name), job) in self.pending.clone().into_iter().zip(jobs) {
            let is_queued = matches!(job.state(), JobState::Pending | JobState::Held);
            let lines = if is_queued { Vec::new() } else { hardware_jobs::output(self.context, id).await? };
            let lines = Vec::from_iter(
                lines.iter().map(|line| String::from_utf8_lossy(&line.line).trim().to_owned()),
            );
            if is_final(&job) {
                let cause = lines.first().unwrap_or(&job.reason);
                self.failures
                    .push(format!("cannot start the client on {name}: {cause}; see `ff job logs {id}`"));
            } else if let Some(address) = lines.iter().find_map(|line| line.parse().ok()) {
                ready.push((name, address));
                self.running.push(id);
            } else if is_queued && overtime.is_some() {
                self.skipped
                    .push(format!("node {name}: it is busy ({}); a longer --wait may help", job.waits_for));
                self.stop(&[id]).await;
            } else if overtime.is_some_and(|time| time > START_TIMEOUT) {
                self.failures
                    .push(format!("the client on {name} did not start in time; see `ff job status {id}`"));
                self.stop(&[id]).await;
            } else {
                continue;
            }
            self.pending.retain(|(other, _)| *other != id);
        }
        Ok(ready)
    }

    async fn stop(&self, ids: &[JobId]) {
        hardware_jobs::stop(self.context, ids, "the benchmark no longer needs it").await;
    }

    /// Waits for the jobs that have served, and stops the others.
    pub(super) async fn finish(mut self) {
        let wait = async {
            while !self.running.is_empty() {
                sleep(POLL_INTERVAL).await;
                let Ok(jobs) = get(self.context, &self.running).await else { continue };
                self.running =
                    jobs.iter().filter(|job| !is_final(job)).map(|job| JobId(job.job_id)).collect();
            }
        };
        let _ = timeout(FINISH_TIMEOUT, wait).await;
        self.running.extend(self.pending.iter().map(|(id, _)| *id));
        if !self.running.is_empty() {
            let _ = timeout(FINISH_TIMEOUT, self.stop(&self.running)).await;
        }
    }
}

/// The rank of a job.
pub(super) async fn serve_as_worker(host: &str, global: &Global) -> Result<()> {
    // A job inherits the command's state directory, which this node may lack.
    let state = global.state.clone().filter(|dir| dir.join("cluster.toml").exists());
    let context = Context::open(&state.unwrap_or_else(|| MACHINE_STATE.into()), false)?;
    context.open_network()?;
    let worker = Worker::bind(context, host).await.with_context(|| format!("cannot listen at {host}"))?;
    let termination = crate::signals::termination()?;
    println!("{}", worker.address()?);
    let preemption = async {
        while !should_suspend() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let stop = async {
        tokio::select! {
            () = termination => {}
            () = preemption => {}
        }
    };
    worker.serve(stop).await
}
