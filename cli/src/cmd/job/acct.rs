//! `ff job acct`: who used how much.

use super::goodput::percent;
use crate::date::Date;
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Account, AccountsRequest, Goodput};
use firefly_types::{JobId, Span};
use scheduler_client::goodput::PARTS;
use std::str::FromStr;

const DAY_S: u64 = 86_400;

/// What to add up.
#[derive(clap::Args, Clone, Debug)]
pub struct AcctArgs {
    /// Comma-separated fields to group by
    #[arg(long, value_enum, value_delimiter = ',', default_value = "user", value_name = "WHAT")]
    by: Vec<By>,
    #[command(flatten)]
    period: Period,
    /// Only this user's jobs
    #[arg(short = 'u', long, default_value = "", hide_default_value = true)]
    user: String,
    /// Only this job or array: `j12`, or `j12[3]` for one job of an array
    #[arg(short = 'j', long, default_value = "", hide_default_value = true)]
    job: String,
    /// Show the share of each part of the allocated time, such as start-up and hangs
    #[arg(long)]
    goodput: bool,
}

#[derive(clap::Args, Clone, Debug)]
pub(super) struct Period {
    /// First day (UTC): a date, or a duration before now
    #[arg(long, default_value = "30d", value_name = "DATE|TIME")]
    since: When,
    /// Last day (UTC): a date, or a duration before now
    #[arg(long, default_value = "0d", value_name = "DATE|TIME", hide_default_value = true)]
    until: When,
}

impl Period {
    /// The first day, the last day, and both as text.
    pub(super) fn days(&self) -> Result<(u32, u32, String)> {
        let now_s = firefly_control::unix_seconds();
        let (from_day, until_day) = (self.since.day(now_s), self.until.day(now_s));
        let (from, until) = (Date(from_day.into()), Date(until_day.into()));
        if from_day > until_day {
            bail!("--since ({from}) is after --until ({until})");
        }
        Ok((from_day, until_day, format!("from {from} to {until}")))
    }
}

/// What a line is about.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    User,
    Group,
    Job,
    Day,
}

/// A day as people name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum When {
    On(Date),
    Ago(Span),
}

impl FromStr for When {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('-') {
            return text.parse().map(When::On);
        }
        text.parse().map(When::Ago).map_err(|e: String| format!("{e}, or a date as 2026-12-31"))
    }
}

impl When {
    fn day(self, now_s: u64) -> u32 {
        let day = match self {
            When::On(date) => date.0,
            When::Ago(Span(time)) => i64::try_from(now_s.saturating_sub(time.as_secs()) / DAY_S).unwrap_or(0),
        };
        u32::try_from(day).unwrap_or(0)
    }
}

/// Prints the accounts.
pub(super) async fn print(
    scheduler: &mut SchedulerClient<Authenticated>,
    args: AcctArgs,
    json: bool,
) -> Result<()> {
    let (from_day, until_day, period) = args.period.days()?;
    let by = |what| args.by.contains(&what);
    let request = AccountsRequest {
        from_day,
        until_day,
        user: args.user.clone(),
        by_day: by(By::Day),
        by_user: by(By::User),
        by_group: by(By::Group),
        by_job: by(By::Job),
        job: args.job.clone(),
        ..Default::default()
    };
    let mut accounts = scheduler.accounts(request).await.map_err(|s| sentence(&s))?.into_inner().accounts;
    // Days in order; within one whoever used most first.
    accounts.sort_by_key(|a| (a.day, std::cmp::Reverse((a.gpu_ms, a.core_ms, a.slot_ms))));
    if json {
        let lines: Vec<_> = accounts.iter().map(|a| to_json(a, &args.by)).collect();
        println!("{}", serde_json::to_string_pretty(&lines)?);
        return Ok(());
    }
    if accounts.is_empty() {
        println!("no usage {period}");
        return Ok(());
    }
    let columns = args.by.iter().map(|by| match by {
        By::User => "user",
        By::Group => "group",
        By::Job => "job",
        By::Day => "day",
    });
    let mut columns: Vec<&str> =
        columns.chain(["GPU hours", "core hours", "rank hours", "node hours"]).collect();
    if args.goodput {
        columns.extend(PARTS.map(|(key, _)| key));
    } else {
        columns.extend(["goodput", "lost", "unknown"]);
    }
    let mut shown = table(&columns);
    let mut sum = [0; 4];
    for account in &accounts {
        let used = [account.gpu_ms, account.core_ms, account.slot_ms, account.node_ms];
        sum.iter_mut().zip(used).for_each(|(sum, used)| *sum += used);
        let names = args.by.iter().map(|by| name(account, *by));
        let shares = shares(std::slice::from_ref(account), args.goodput);
        shown.add_row(names.chain(used.map(hours)).chain(shares).collect::<Vec<_>>());
    }
    if accounts.len() > 1 {
        let names = (0..args.by.len()).map(|i| if i == 0 { "all".to_owned() } else { String::new() });
        shown.add_row(names.chain(sum.map(hours)).chain(shares(&accounts, args.goodput)).collect::<Vec<_>>());
    }
    println!("{shown}");
    println!("{period} (UTC); node hours count only exclusively allocated nodes");
    Ok(())
}

fn name(account: &Account, by: By) -> String {
    match by {
        By::User => account.user.clone(),
        By::Group if account.group.is_empty() => "-".into(),
        By::Group => account.group.clone(),
        By::Job if account.job_id == 0 => "no longer kept".into(),
        By::Job => format!("{} {}", JobId(account.job_id), account.job_name).trim_end().to_owned(),
        By::Day => Date(account.day.into()).to_string(),
    }
}

/// The goodput columns: shares of the accounts' GPU time, or of their slot time if they have none.
fn shares(accounts: &[Account], has_all_parts: bool) -> Vec<String> {
    let has_gpus = accounts.iter().any(|account| account.gpu_ms > 0);
    let mut sum = [0; PARTS.len()];
    for account in accounts {
        let (goodput, unknown_ms) =
            if has_gpus { (account.gpu_goodput, account.gpu_ms) } else { (account.goodput, account.slot_ms) };
        // An account may have no goodput.
        let times = goodput.unwrap_or(Goodput { unknown_ms, ..Goodput::default() }).parts();
        sum.iter_mut().zip(times).for_each(|(sum, ms)| *sum += ms);
    }
    let ([productive, .., unknown], total) = (sum, sum.iter().sum());
    let times =
        if has_all_parts { sum.to_vec() } else { vec![productive, total - productive - unknown, unknown] };
    times.into_iter().map(|ms| if ms == 0 { "-".into() } else { percent(ms, total) }).collect()
}

fn goodput_json(goodput: &Goodput) -> serde_json::Value {
    PARTS.into_iter().zip(goodput.parts()).map(|((key, _), ms)| (key, ms as f64 / 3.6e6)).collect()
}

pub(super) fn hours(ms: u64) -> String {
    let hours = ms as f64 / 3.6e6;
    if ms > 0 && hours < 0.1 { format!("{hours:.3}") } else { format!("{hours:.1}") }
}

/// A line for programs; what was not asked for is left out.
fn to_json(account: &Account, by: &[By]) -> serde_json::Value {
    let mut line = serde_json::json!({
        "gpu_hours": account.gpu_ms as f64 / 3.6e6,
        "core_hours": account.core_ms as f64 / 3.6e6,
        "rank_hours": account.slot_ms as f64 / 3.6e6,
        "node_hours": account.node_ms as f64 / 3.6e6,
        "goodput_gpu_hours": account.gpu_goodput.as_ref().map(goodput_json),
        "goodput_rank_hours": account.goodput.as_ref().map(goodput_json),
    });
    for by in by {
        match by {
            By::User => line["user"] = account.user.clone().into(),
            By::Group => line["group"] = account.group.clone().into(),
            By::Day => line["day"] = Date(account.day.into()).to_string().into(),
            By::Job => {
                let known = account.job_id > 0;
                line["job"] = known.then(|| JobId(account.job_id).to_string()).into();
                line["name"] = known.then(|| account.job_name.clone()).into();
            }
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_named_by_date_or_by_how_long_ago() {
        let now_s = 20_804 * DAY_S + 3_600;
        let day = |text: &str| text.parse::<When>().map(|w| w.day(now_s));
        assert_eq!(day("2026-12-01"), Ok(20_788));
        assert_eq!((day("0d"), day("2h"), day("7d")), (Ok(20_804), Ok(20_803), Ok(20_797)));
        assert!(day("yesterday").is_err_and(|e| e.contains("30m") && e.contains("2026-12-31")));
        assert!(day("2026-02-30").is_err());
    }
}
