//! `ff status`: what runs, whether the data is whole, and by what the servers are reached.

use crate::cmd::status_report::Status;
use anyhow::{Result, bail};
use firefly_console::plural;
use firefly_context::{Context, Global, routing};
use firefly_control::ChainHealth;
use firefly_doctor::status::{Problem, network};
use firefly_types::text::visible;
use std::time::{Duration, Instant};

/// Show the health of the cluster: control plane, replicas, network, clocks and backups
///
/// Lists everything that needs attention, and says what the next failure would cost. `ff doctor` finds the causes.
/// For each storage and metadata server, shows the transport from this machine (RDMA or TCP, and why RDMA is
/// unavailable) and the transports of its own connections.
/// Without the cluster secret, shows only the compute nodes and the problems that the scheduler finds.
///
/// Exits with code 1 if a role is not running, a chain has no serving replica, a disk is rejected, has failed or
/// is slow, or a running server is unreachable.
#[derive(clap::Args, Clone, Debug)]
pub struct StatusArgs {
    /// First wait until all replicas are serving, for example between the steps of a rolling restart
    #[arg(short = 'w', long)]
    wait: bool,
    /// Also exit with code 1 if anything else needs attention, such as a control plane member, a clock, a backup, a
    /// missing replica, a disk that is down or over 90 % full, or a compute node that is not ready
    #[arg(long)]
    check: bool,
}

/// A server that ended has been missed after this time: its lease is over.
const STEADY: Duration = Duration::from_secs(2);
/// Between two looks.
const LOOK: Duration = Duration::from_millis(200);

/// Returns when every chain has been whole for some time.
async fn await_whole(context: &Context) {
    let started = Instant::now();
    let mut whole_since = None;
    let mut has_said = false;
    loop {
        let health =
            async { Ok::<_, anyhow::Error>(ChainHealth::of(&routing(&mut context.manager().await?).await?)) };
        match health.await {
            Ok(health) if health.is_whole() => {
                if whole_since.get_or_insert_with(Instant::now).elapsed() >= STEADY {
                    return;
                }
            }
            other => {
                whole_since = None;
                if !has_said && started.elapsed() > 2 * STEADY {
                    has_said = true;
                    match other {
                        Ok(h) if h.is_provisional => {
                            eprintln!("ff: waiting for the manager to hear from all storage servers")
                        }
                        Ok(h) => {
                            eprintln!("ff: waiting for replicas of {}", plural(h.degraded + h.down, "chain"))
                        }
                        Err(error) => eprintln!("ff: waiting for the manager: {}", error.root_cause()),
                    }
                }
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// A manager that has just started believes for a while that all servers live of which it has ever heard.
async fn await_answers(context: &Context) {
    let all_answer = async || {
        let nodes = routing(&mut context.manager().await?).await?.nodes;
        anyhow::Ok(network::look(context, &nodes).await?.unreachable().is_empty())
    };
    let started = Instant::now();
    while started.elapsed() < 3 * STEADY && !all_answer().await.unwrap_or(false) {
        tokio::time::sleep(LOOK).await;
    }
}

/// Without a file system, there are no replicas to wait for.
async fn await_scheduler(context: &Context) {
    let mut has_said = false;
    while let Err(error) = context.scheduler_link().await {
        if !std::mem::replace(&mut has_said, true) {
            eprintln!("ff: waiting for the scheduler: {}", error.root_cause());
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Runs `ff status`.
pub async fn run(args: &StatusArgs, global: &Global) -> Result<()> {
    let context = global.open()?;
    if context.has_token {
        if args.wait {
            bail!("cannot wait for replicas: --wait requires the cluster secret; omit it");
        }
        let problems = super::user_status::show(&context).await?;
        return conclude(
            problems.iter().map(|it| (visible(&it.text).to_string(), it.is_failure)).collect(),
            args,
        );
    }
    if context.secret.grant().is_some() {
        anyhow::bail!(
            "cannot check the cluster: this machine has only an access key; run `ff status` on a machine that has the \
             cluster secret, or check this one with `ff doctor`"
        );
    }
    if args.wait && context.cluster.has_file_system() {
        await_whole(&context).await;
        await_answers(&context).await;
    } else if args.wait && context.cluster.has_scheduler() {
        await_scheduler(&context).await;
    }
    let status = Status::of(&context).await?;
    if global.json {
        println!("{}", serde_json::to_string_pretty(&status.to_json())?);
    } else {
        status.print();
    }
    // A script waits for the replicas before it repairs the files.
    let fails = |problem: &Problem| problem.is_failure && !(args.wait && problem.is_data_loss);
    conclude(status.verdict.problems.iter().map(|it| (it.to_string(), fails(it))).collect(), args)
}

/// The command's result, from each problem's text and whether it is a failure.
fn conclude(problems: Vec<(String, bool)>, args: &StatusArgs) -> Result<()> {
    if let Some((failure, _)) = problems.iter().find(|(_, is_failure)| *is_failure) {
        bail!("the cluster is unhealthy: {failure}");
    }
    if let Some((problem, _)) = problems.first().filter(|_| args.check) {
        bail!("the cluster needs attention: {problem}");
    }
    Ok(())
}
