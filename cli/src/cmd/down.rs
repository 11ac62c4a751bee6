//! `ff down`: shutdown of a local cluster and its jobs.

use anyhow::Result;
use firefly_console::plural;
use firefly_context::Global;
use firefly_local::{Closed, LocalCluster, STOP_GRACE, close_jobs};
use firefly_proto::scheduler::Job;
use fs3_mount::users::named;
use fs3_mount::{Unmounted, unmount_all};
use scheduler_client::label;
use serde_json::json;

/// Stop the local cluster
///
/// Queued and held jobs stay in the queue. Running jobs are stopped, so that their ranks do not outlive the
/// agents. Jobs submitted with --suspendable save a checkpoint and resume after `ff up`.
///
/// The command then unmounts this cluster's mounts, lists the processes that still use them, and stops every
/// role. Data and logs are kept, and `ff up` starts the cluster again.
#[derive(clap::Args, Clone, Debug)]
pub struct DownArgs {}

/// Prints the effect on each job.
fn print_jobs(jobs: &Closed) {
    let name = |job: &Job| job.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default();
    for job in &jobs.ended {
        println!("  {} ({}) was stopped: it is not suspendable", label(job), name(job));
    }
    for job in &jobs.saved {
        println!("  {} ({}) was suspended: it resumes after `ff up`", label(job), name(job));
    }
    if jobs.waiting > 0 {
        println!("  {} kept in the queue", plural(jobs.waiting, "waiting job"));
    }
}

/// Runs `ff down`.
pub async fn run(_: &DownArgs, global: &Global) -> Result<()> {
    let cluster = LocalCluster::at(&global.state_dir()?);
    let jobs = close_jobs(&cluster, "the cluster was shut down").await.unwrap_or_else(|error| {
        eprintln!("ff: warning: cannot stop the jobs: {}", firefly_console::out::with_causes(&error));
        eprintln!("ff: their ranks may keep running; after `ff up`, check them with `ff job ls`");
        Closed::default()
    });
    if !global.json {
        print_jobs(&jobs);
    }
    let unmounted = unmount_all(&cluster)?;
    for (mountpoint, loss) in
        unmounted.iter().filter_map(|mount| Some((&mount.mountpoint, mount.loss.as_ref()?)))
    {
        eprintln!("ff: warning: not all changes on {} are durable: {loss}", mountpoint.display());
    }
    for Unmounted { mountpoint, users, .. } in unmounted.iter().filter(|_| !global.json) {
        println!("  {} unmounted", mountpoint.display());
        if !users.is_empty() {
            println!("    still used by {}: their opens and writes now fail", named(users));
        }
    }
    let mut names = Vec::new();
    cluster.stop(STOP_GRACE, |name| {
        if !global.json {
            println!("  {name:<12} stopped");
        }
        names.push(name.to_owned());
    })?;
    if global.json {
        let in_use: Vec<_> = unmounted.iter().filter(|mount| !mount.users.is_empty()).collect();
        let unmounted: Vec<_> = unmounted.iter().map(|mount| &mount.mountpoint).collect();
        let labels = |jobs: &[Job]| jobs.iter().map(label).collect::<Vec<_>>();
        let of_jobs =
            json!({ "ended": labels(&jobs.ended), "saved": labels(&jobs.saved), "waiting": jobs.waiting });
        let jobs = jobs.ended.len();
        let done = json!({ "jobs": jobs, "of_jobs": of_jobs, "stopped": names, "unmounted": unmounted, "in_use": in_use });
        println!("{done}");
    } else if names.is_empty() {
        println!("nothing was running");
    }
    Ok(())
}
