//! `ff job wait`.

use super::show::states;
use anyhow::Result;
use firefly_context::Authenticated;
use firefly_proto::scheduler::JobState;
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_types::Span;
use scheduler_client::{exit_code, is_final, label, to_json, wait_until};
use std::process::ExitCode;

/// The exit code of `timeout`.
const EXIT_TIMEOUT: u8 = 124;

#[derive(clap::Args, Clone, Debug)]
pub struct WaitArgs {
    /// Job IDs or names
    #[arg(required = true, value_name = "JOB")]
    jobs: Vec<String>,
    /// Return as soon as the jobs are running
    #[arg(long)]
    running: bool,
    /// Stop waiting after this time; the jobs continue
    #[arg(long, value_name = "TIME")]
    timeout: Option<Span>,
}

pub(super) async fn run(
    scheduler: &mut SchedulerClient<Authenticated>,
    args: WaitArgs,
    json: bool,
) -> Result<ExitCode> {
    // All names are resolved first, so that a mistake shows at once.
    let mut ids = Vec::new();
    for name in &args.jobs {
        ids.push(label(&super::get(scheduler, name).await?));
    }
    let mut jobs = Vec::new();
    let wait = async {
        for id in &ids {
            let job = wait_until(scheduler, id, |job| {
                is_final(job) || (args.running && job.state() == JobState::Running)
            });
            let job = job.await?;
            if !json {
                println!("{} {}", label(&job), states(&job));
            }
            jobs.push(job);
        }
        anyhow::Ok(())
    };
    let timeout = args.timeout.map_or(std::time::Duration::MAX, |timeout| timeout.0);
    let is_late = tokio::time::timeout(timeout, wait).await.ok().transpose()?.is_none();
    if json {
        println!("{}", serde_json::to_string_pretty(&jobs.iter().map(to_json).collect::<Vec<_>>())?);
    }
    if is_late {
        eprintln!("ff: timed out while waiting for {}", ids[jobs.len()..].join(", "));
        return Ok(ExitCode::from(EXIT_TIMEOUT));
    }
    let failed = jobs.iter().find(|job| matches!(job.state(), JobState::Failed | JobState::Stopped));
    Ok(failed.map_or(ExitCode::SUCCESS, exit_code))
}
