//! `ff backup schedule`.

use crate::cmd::fs::paths::resolve_exclusions;
use anyhow::Result;
use firefly_context::Global;
use firefly_control::unix_seconds;
use firefly_doctor::status::backups::{describe_age, query_all};
use firefly_recovery::{Cluster, Keep, ScheduleArgs, Selection};
use firefly_recovery_core::Task;
use firefly_types::text::visible;
use firefly_types::{ByteSize, Span};
use serde_json::json;

/// Scheduled backups of all files.
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ScheduleCommand {
    Set(Box<ScheduleArgs>),
    /// Show the schedule, and the age of the last backup and check
    #[command(alias = "ls")]
    Show,
    /// Run the scheduled backup, its check and its retention now, and wait for them
    Run {
        /// Run only what is due (internal; started by the metadata leader)
        #[arg(long, hide = true)]
        due: bool,
    },
    /// Stop taking scheduled backups. The existing ones stay
    #[command(alias = "rm")]
    Off,
    /// Back up one part of the files (internal; started as a job)
    #[command(hide = true)]
    Part {
        /// Number of the part
        number: u32,
    },
}

pub(super) async fn run(command: ScheduleCommand, cluster: &Cluster, global: &Global) -> Result<()> {
    match command {
        ScheduleCommand::Set(mut args) => {
            resolve_exclusions(&cluster.client(), "/", &mut args.exclude, global).await?;
            firefly_recovery::set_schedule(cluster, &args).await?;
            show(cluster, global).await?;
            advise(&args, global).await
        }
        ScheduleCommand::Show => show(cluster, global).await,
        ScheduleCommand::Run { due } => {
            let report = |task: Task, line| match (due, global.json) {
                (true, _) => eprintln!("ff: scheduled {}: {line}", task.name()),
                (false, false) => println!("{}: {line}", task.name()),
                (false, true) => {}
            };
            firefly_recovery::run(cluster, if due { Selection::Due } else { Selection::All }, report).await?;
            if global.json { show(cluster, global).await } else { Ok(()) }
        }
        ScheduleCommand::Off => {
            if cluster.remove_schedule().await? && !global.json {
                println!("removed the schedule; its backups stay, and the recovery file opens them");
                return Ok(());
            }
            show(cluster, global).await
        }
        ScheduleCommand::Part { number } => firefly_recovery::run_part(cluster, number).await,
    }
}

async fn advise(args: &ScheduleArgs, global: &Global) -> Result<()> {
    let Some(file) = &args.recovery_file else { return Ok(()) };
    eprintln!(
        "\nCopy {} to a safe place outside this cluster now, such as a password manager, and then delete it here.\n\
         Without it, the backups cannot be read. With it, anybody has full access to the cluster and its backups.\n\
         Backups run in the background. `ff backup schedule run` takes one and waits for it.",
        file.display()
    );
    let context = global.open()?;
    if query_all(&context, &[]).await.is_empty() {
        eprintln!(
            "\nThe control plane has no backup, so a recovery would lack tokens, access keys and jobs: see \
             docs/control-plane-backup.md."
        );
    }
    Ok(())
}

async fn show(cluster: &Cluster, global: &Global) -> Result<()> {
    let Some(state) = cluster.state().await? else {
        println!("{}", if global.json { "null" } else { "no file backups are scheduled" });
        return Ok(());
    };
    let (health, settings) = (state.health(unix_seconds()), cluster.settings().await?);
    if global.json {
        println!("{:#}", json!({ "settings": settings, "status": health }));
        return Ok(());
    }
    let Keep { last, daily, weekly, monthly } = settings.keep;
    println!("location:  {}", visible(&health.location));
    println!(
        "backup:    every {}; last: {}",
        Span::from_secs(settings.interval_s).in_words(),
        describe_age(health.age_s)
    );
    let check_interval = Span::from_secs(settings.check_interval_s).in_words();
    println!("check:     every {check_interval}; last: {}", describe_age(health.check_age_s));
    println!("retention: the last {last}, {daily} daily, {weekly} weekly and {monthly} monthly");
    let rate = settings.bytes_per_second.map_or("unlimited".into(), |rate| format!("{}/s", ByteSize(rate)));
    println!("nodes:     {}; rate: {rate}", settings.nodes);
    if !settings.exclude.is_empty() {
        println!("excluded:  {}", visible(&settings.exclude.join(", ")));
    }
    health.problems.iter().for_each(|problem| println!("attention: {}", visible(problem)));
    Ok(())
}
