//! The step host: a rank of a batch job that runs the commands that `srun` sends.

use super::command::{Failure, bind_to_numa_node, run_command};
use super::{NUMA_BINDING, gpus};
use crate::observe::delivery;
use scheduler_job::steps::handshake::{self, Stream};
use scheduler_job::steps::session_client::{self, CONTAINER};
use scheduler_job::steps::wire::{self, Frame, Message, Run};
use scheduler_job::steps::{JobContext, environment};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// A host fails after this time without the hub. The job's next attempt may get better nodes.
const HUB_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay between connection attempts.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Runs commands until the script has ended, and returns the exit code.
pub(super) async fn wait_for_steps(context: JobContext) -> io::Result<i32> {
    // On failure, the commands that run here only lack the Slurm commands.
    let _ = super::link_commands(&context);
    let end = Arc::new(watch::channel(false).0);
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut serving = std::pin::pin!(serve(Arc::new(context), end.clone(), std::future::pending()));
    loop {
        tokio::select! {
            result = &mut serving => return result.map(|()| 0),
            // Keep serving, like the hub, so that terminating commands can still deliver their
            // output.
            _ = sigterm.recv() => drop(end.send_replace(true)),
        }
    }
}

/// Runs commands until the script and all commands have ended. Setting `end` terminates running
/// commands. `script_ended` is for the host in the hub's process, which needs no message.
pub(super) async fn serve(
    context: Arc<JobContext>,
    end: Arc<watch::Sender<bool>>,
    script_ended: impl Future<Output = ()>,
) -> io::Result<()> {
    let running = Arc::new(watch::channel(0_usize).0);
    let connection = tokio::select! {
        connection = offer(&context, &end, &running) => connection,
        () = script_ended => Ok(None),
    };
    end.send_replace(true);
    let _ = running.subscribe().wait_for(|running| *running == 0).await;
    // Closing the connection tells the hub that this host has finished.
    connection.map(drop)
}

/// Accepts commands and runs them concurrently. When the script ends, returns the connection that
/// reported it.
async fn offer(
    context: &Arc<JobContext>,
    end: &Arc<watch::Sender<bool>>,
    running: &Arc<watch::Sender<usize>>,
) -> io::Result<Option<Stream>> {
    let mut last_contact = Instant::now();
    loop {
        let next = async {
            let mut stream = handshake::connect(&context.hub, &context.secret).await?;
            wire::write(&mut stream, &Message::Offer(context.settings.rank).into()).await?;
            // No timeout, because the script may wait any time between steps. A broken connection
            // is reopened.
            let frame = wire::read(&mut stream).await.unwrap_or(None);
            last_contact = Instant::now();
            Ok::<_, io::Error>((stream, frame))
        };
        match next.await {
            Ok((stream, Some(Frame::Message(message)))) => match *message {
                Message::Over => return Ok(Some(stream)),
                Message::Run(run) => {
                    let (context, ending, running) = (context.clone(), end.subscribe(), running.clone());
                    running.send_modify(|n| *n += 1);
                    tokio::spawn(async move {
                        let command = task_command(&run, &context);
                        let error_file = context.own.get("TORCHELASTIC_ERROR_FILE").map(Path::new);
                        run_command(command, &run, stream, ending, context.grace(), error_file).await;
                        running.send_modify(|n| *n -= 1);
                    });
                }
                _ => {}
            },
            // A host that is terminating does not wait for a lost hub.
            Err(_) if *end.borrow() => return Ok(None),
            Err(e) if last_contact.elapsed() > HUB_TIMEOUT => {
                return Err(io::Error::new(
                    e.kind(),
                    format!(
                        "process {} cannot connect to the job's batch script at {}: {e}",
                        context.settings.rank, context.hub
                    ),
                ));
            }
            // An `srun` exited before sending its command, or the hub is unreachable.
            Ok(_) | Err(_) => sleep(RECONNECT_DELAY).await,
        }
    }
}

/// The command of a task, with its environment.
fn task_command(run: &Run, context: &JobContext) -> Result<Command, Failure> {
    if !Path::new(&run.directory).is_dir() {
        return Err((126, format!("the working directory {} does not exist on this node", run.directory)));
    }
    if let Some(file) = context.own.get("TORCHELASTIC_ERROR_FILE") {
        // Remove the error file of an earlier command, if there is one.
        let _ = std::fs::remove_file(file);
    }
    let mut env = environment::of_task(run, &context.own);
    delivery::set_path(&mut env, delivery::directory(&context.own));
    gpus::select_gpus(run, &context.own, &mut env).map_err(|e| (126, e))?;
    environment::record_defaults(run, &mut env);
    let mut command = Command::from(session_client::command(&run.command));
    let min_cpus = env.get("SLURM_CPUS_PER_TASK").and_then(|cpus| cpus.parse().ok()).unwrap_or(1);
    match gpus::numa_node(&env, &context.own) {
        // The command only stands in for the task, which a session starts.
        Some(node) if run.command.first().is_some_and(|word| word == CONTAINER) => {
            env.insert(NUMA_BINDING.into(), format!("{node}:{min_cpus}"));
        }
        Some(node) => bind_to_numa_node(&mut command, node, min_cpus),
        None => {}
    }
    command.env_clear().envs(scheduler_job::variables::for_process(&env)).current_dir(&run.directory);
    Ok(command)
}
