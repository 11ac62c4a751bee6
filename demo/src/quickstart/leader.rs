//! The demo's metadata server failover.

use super::{Plan, Show, Stage};
use anyhow::Result;
use firefly_context::Context;
use firefly_local::leader_process;
use firefly_node::members::Role;
use std::time::{Duration, Instant};

/// Kills the metadata leader. Returns how long creating a file took during the failover.
pub(super) async fn kill(plan: &Plan, stage: &Stage, show: &mut Show, context: &Context) -> Result<Duration> {
    let name = leader_process(context, Role::Meta).await?;
    let file = stage.mountpoint().join(".another-leads");
    stage.cluster.kill_role(&name)?;
    show.fault(&format!("SIGKILL to {name}, the metadata leader: a follower must take over"));
    let create_file = move || -> std::io::Result<Duration> {
        let started = Instant::now();
        std::fs::write(&file, "created during a metadata failover\n")?;
        let took = started.elapsed();
        std::fs::remove_file(file)?;
        Ok(took)
    };
    let took = tokio::task::spawn_blocking(create_file).await??;
    show.step(&format!("a new leader took over: creating a file took {:.1} s", took.as_secs_f64()));
    stage.cluster.start_role(&plan.ff, &name)?;
    Ok(took)
}
