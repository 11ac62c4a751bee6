//! `ff fs snapshot schedule`: automatic snapshots, and their retention.

use super::cause;
use crate::cmd::fs::paths::resolve_exclusions;
use crate::cmd::fs::{print, say};
use anyhow::{Context as _, Result, bail};
use firefly_console::table::table;
use firefly_context::Global;
use firefly_recovery::backup_client;
use firefly_types::Span;
use firefly_types::text::visible;
use fs3_client::{InodeKind, SnapshotRule, SnapshotSchedule};
use fs3_core::schedule::{DAY, HOUR, MONTH, WEEK};
use fs3_vfs::Vfs;
use serde_json::{Value, json};
use std::io::ErrorKind;

/// `ff fs snapshot schedule …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ScheduleCommand {
    /// Take snapshots of a directory tree automatically, and delete the old ones
    ///
    /// This replaces the directory's whole schedule. The first snapshots are taken at once. Protected snapshots, and
    /// those that a job or a backup uses, are not deleted. Only the directory's owner and root can set a schedule.
    Set {
        /// Root of the directory tree
        dir: String,
        #[command(flatten)]
        rules: Rules,
        /// Leave out directories: a name at any depth such as 'checkpoint-*', or a path below DIR such as
        /// runs/tmp. Can be repeated
        #[arg(long, value_name = "PATTERN")]
        exclude: Vec<String>,
    },
    /// Show schedules, and why their last snapshot failed
    #[command(alias = "ls")]
    Show {
        /// Only the schedule of this directory
        dir: Option<String>,
    },
    /// Remove a schedule, and keep its snapshots
    Remove {
        /// The schedule's directory
        dir: String,
    },
}

/// The rules of a schedule.
#[derive(clap::Args, Clone, Debug)]
#[group(required = true, multiple = true)]
pub struct Rules {
    /// Take a snapshot every hour, and keep N of them
    #[arg(long, value_name = "N")]
    hourly: Option<u32>,
    /// Take a snapshot every day at midnight UTC, and keep N of them
    #[arg(long, value_name = "N")]
    daily: Option<u32>,
    /// Take a snapshot every Monday, and keep N of them
    #[arg(long, value_name = "N")]
    weekly: Option<u32>,
    /// Take a snapshot on the first day of every month, and keep N of them
    #[arg(long, value_name = "N")]
    monthly: Option<u32>,
    /// Take a snapshot at another interval, and keep N of them, such as 15m=8. Can be repeated
    #[arg(long, value_name = "TIME=N", value_parser = custom_rule)]
    every: Vec<SnapshotRule>,
}

fn custom_rule(text: &str) -> Result<SnapshotRule, String> {
    let form = "give an interval and the number of snapshots to keep, such as 15m=8";
    let (interval, keep) = text.split_once('=').ok_or(form)?;
    let (Span(interval), keep) = (interval.parse()?, keep.parse().map_err(|_| form)?);
    let interval_s = interval.as_secs();
    Ok(SnapshotRule { name: format!("every-{}", Span::from_secs(interval_s)), interval_s, keep })
}

impl Rules {
    fn into_wire(self) -> Vec<SnapshotRule> {
        let Self { hourly, daily, weekly, monthly, every } = self;
        let named = [
            ("hourly", HOUR, hourly),
            ("daily", DAY, daily),
            ("weekly", WEEK, weekly),
            ("monthly", MONTH, monthly),
        ];
        let rule = |(name, interval_s, keep): (&str, u64, Option<u32>)| {
            Some(SnapshotRule { name: name.into(), interval_s, keep: keep? })
        };
        every.into_iter().chain(named.into_iter().filter_map(rule)).collect()
    }
}

fn path(schedule: &SnapshotSchedule) -> String {
    String::from_utf8_lossy(&schedule.path).into_owned()
}

fn describe(rules: &[SnapshotRule]) -> String {
    rules.iter().map(|rule| format!("{} {}", rule.keep, rule.name)).collect::<Vec<_>>().join(", ")
}

fn to_json(schedule: &SnapshotSchedule) -> Value {
    let rule =
        |rule: &SnapshotRule| json!({ "name": rule.name, "interval_s": rule.interval_s, "keep": rule.keep });
    json!({
        "path": path(schedule), "uid": schedule.uid, "rules": schedule.rules.iter().map(rule).collect::<Value>(),
        "exclude": schedule.exclude, "error": Some(&schedule.error).filter(|error| !error.is_empty()),
    })
}

/// The schedule of a directory. If that is in the trash, the path in the listing finds it.
async fn find(fs: &Vfs, dir: &str) -> Result<SnapshotSchedule> {
    let id = match fs.inode(dir, true).await {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        inode => Some(inode?.inode_id),
    };
    let all = fs.client().snapshot_schedules(fs.credentials()).await?;
    let by_inode = all.iter().find(|schedule| Some(schedule.inode_id) == id);
    let by_path = || all.iter().find(|schedule| path(schedule).trim_matches('/') == dir.trim_matches('/'));
    let missing = || format!("{dir} has no snapshot schedule; `ff fs snapshot schedule show` lists all");
    by_inode.or_else(by_path).cloned().with_context(missing)
}

async fn set(fs: &Vfs, dir: &str, schedule: SnapshotSchedule) -> Result<()> {
    let inode = fs.inode(dir, true).await?;
    if inode.kind() != InodeKind::Directory {
        bail!("it is not a directory");
    }
    let schedule = SnapshotSchedule { inode_id: inode.inode_id, ..schedule };
    fs.client().set_snapshot_schedule(fs.credentials(), &schedule).await.map_err(cause)
}

fn show(schedules: &[SnapshotSchedule], global: &Global) -> Result<()> {
    if global.json {
        return print(&schedules.iter().map(to_json).collect());
    }
    if schedules.is_empty() {
        println!(
            "no snapshot schedules; set one with `ff fs snapshot schedule set DIR --hourly 24 --daily 7`"
        );
        return Ok(());
    }
    let mut out = table(&["DIRECTORY", "KEEPS", "EXCLUDES", "STATE"]);
    for schedule in schedules {
        let state = if schedule.error.is_empty() { "active" } else { &schedule.error };
        let row = [path(schedule), describe(&schedule.rules), schedule.exclude.join(" "), state.to_owned()];
        out.add_row(row.map(|cell| visible(&cell).to_string()));
    }
    println!("{out}");
    Ok(())
}

pub(super) async fn run(fs: &Vfs, command: ScheduleCommand, global: &Global) -> Result<()> {
    match command {
        ScheduleCommand::Set { dir, rules, mut exclude } => {
            resolve_exclusions(&backup_client(fs), &dir, &mut exclude, global).await?;
            let wanted = SnapshotSchedule { rules: rules.into_wire(), exclude, ..Default::default() };
            set(fs, &dir, wanted)
                .await
                .with_context(|| format!("cannot set the snapshot schedule of {dir}"))?;
            let schedule = find(fs, &dir).await?;
            say(global, &to_json(&schedule), || {
                format!("{dir} keeps {} snapshots; the first are taken now", describe(&schedule.rules))
            })
        }
        ScheduleCommand::Show { dir: Some(dir) } => show(&[find(fs, &dir).await?], global),
        ScheduleCommand::Show { dir: None } => {
            let mut all = fs.client().snapshot_schedules(fs.credentials()).await?;
            all.sort_by(|a, b| a.path.cmp(&b.path));
            show(&all, global)
        }
        ScheduleCommand::Remove { dir } => {
            let schedule = find(fs, &dir).await?;
            let none = SnapshotSchedule { inode_id: schedule.inode_id, ..Default::default() };
            let removed = fs.client().set_snapshot_schedule(fs.credentials(), &none).await.map_err(cause);
            removed.with_context(|| format!("cannot remove the snapshot schedule of {dir}"))?;
            say(global, &to_json(&schedule), || {
                format!("removed the snapshot schedule of {dir}; its snapshots stay until you delete them")
            })
        }
    }
}
