//! A meta server is lost, and another one leads.

use super::{Plan, Show, Stage};
use anyhow::Result;
use firefly_context::Context;
use firefly_local::leading;
use firefly_node::members::Role;
use std::time::{Duration, Instant};

/// Kills the one that leads; returns how long a new file took then.
pub(super) async fn lose(plan: &Plan, stage: &Stage, show: &mut Show, context: &Context) -> Result<Duration> {
    let name = leading(context, Role::Meta).await?;
    let file = stage.mountpoint().join(".another-leads");
    stage.cluster.kill_role(&name)?;
    show.fault(&format!("SIGKILL to {name}, the metadata leader: a follower must take over"));
    let make = move || -> std::io::Result<Duration> {
        let begun = Instant::now();
        std::fs::write(&file, "created during a metadata failover\n")?;
        let took = begun.elapsed();
        std::fs::remove_file(file)?;
        Ok(took)
    };
    let took = tokio::task::spawn_blocking(make).await??;
    show.step(&format!("a new leader took over: creating a file took {:.1} s", took.as_secs_f64()));
    stage.cluster.start_role(&plan.ff, &name)?;
    Ok(took)
}
