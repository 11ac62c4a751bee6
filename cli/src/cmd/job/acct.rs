//! `ff job acct`: who used how much.

use super::goodput::percent;
use super::results::as_text;
use crate::date::Date;
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Account, AccountsReply, AccountsRequest, Goodput};
use firefly_types::text::visible;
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
    /// Only this account's jobs
    #[arg(short = 'A', long, default_value = "", hide_default_value = true)]
    account: String,
    /// Print CSV
    #[arg(long, conflicts_with = "goodput")]
    csv: bool,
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
    Account,
    GpuType,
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
        by_account: by(By::Account),
        by_gpu_type: by(By::GpuType),
        account: args.account.clone(),
    };
    let AccountsReply { mut accounts, budgets, has_accounts } =
        scheduler.accounts(request).await.map_err(|s| sentence(&s))?.into_inner();
    if !has_accounts && (by(By::Account) || by(By::GpuType) || !args.account.is_empty() || args.csv) {
        bail!("cannot report accounts, GPU types or costs: the scheduler is too old; upgrade it");
    }
    // Days in order; within one whoever used most first.
    accounts.sort_by_key(|a| (a.day, std::cmp::Reverse((a.gpu_ms, a.core_ms, a.slot_ms))));
    if json {
        let lines: Vec<_> = accounts.iter().map(|a| to_json(a, &args.by)).collect();
        println!("{}", serde_json::to_string_pretty(&lines)?);
        return Ok(());
    }
    if args.csv {
        return print_csv(&accounts, &args.by);
    }
    if accounts.is_empty() {
        println!("no usage {period}");
    } else {
        print_table(&accounts, &args);
        println!("{period} (UTC); node hours count only whole nodes");
    }
    for budget in budgets {
        let [used, limit] = [budget.used_gpu_ms, budget.budget_gpu_ms].map(hours);
        println!("the team {} has used {used} of its budget of {limit} GPU hours", budget.team);
    }
    Ok(())
}

impl By {
    /// Its key in JSON and CSV.
    fn key(self) -> &'static str {
        match self {
            By::User => "user",
            By::Account => "account",
            By::GpuType => "gpu_type",
            By::Group => "group",
            By::Job => "job",
            By::Day => "day",
        }
    }
}

fn print_csv(accounts: &[Account], by: &[By]) -> Result<()> {
    let figures = ["gpu_hours", "idle_gpu_hours", "core_hours", "rank_hours", "node_hours", "cost"];
    let names = by.iter().map(|by| by.key()).chain(by.contains(&By::Job).then_some("name"));
    let keys = Vec::from_iter(names.chain(figures));
    let mut out = csv::Writer::from_writer(firefly_console::out::Out);
    out.write_record(&keys)?;
    for line in accounts.iter().map(|account| to_json(account, by)) {
        out.write_record(keys.iter().map(|key| match &line[key] {
            serde_json::Value::String(text) => as_text(&visible(text)),
            number => number.as_f64().map(|number| format!("{number:.6}")).unwrap_or_default(),
        }))?;
    }
    Ok(out.flush()?)
}

fn print_table(accounts: &[Account], args: &AcctArgs) {
    let names = args.by.iter().map(|by| if *by == By::GpuType { "GPU type" } else { by.key() });
    let mut columns = Vec::from_iter(names.chain([
        "GPU hours",
        "idle GPU hours",
        "core hours",
        "rank hours",
        "node hours",
    ]));
    let has_prices = accounts.iter().any(|account| account.cost.is_some());
    columns.extend(has_prices.then_some("cost"));
    if args.goodput {
        columns.extend(PARTS.map(|(key, _)| key));
    } else {
        columns.extend(["goodput", "lost", "unknown"]);
    }
    let mut shown = table(&columns);
    let figures = |accounts: &[Account]| {
        let times = |a: &Account| [a.gpu_ms, a.idle_gpu_ms, a.core_ms, a.slot_ms, a.node_ms];
        let sums = (0..5).map(|column| hours(accounts.iter().map(|account| times(account)[column]).sum()));
        let cost = accounts.iter().map(|account| account.cost).sum::<Option<f64>>();
        let cost = has_prices.then(|| cost.map_or("no price".into(), |cost| format!("{cost:.2}")));
        Vec::from_iter(sums.chain(cost).chain(shares(accounts, args.goodput)))
    };
    for account in accounts {
        let names = args.by.iter().map(|by| name(account, *by));
        shown.add_row(Vec::from_iter(names.chain(figures(std::slice::from_ref(account)))));
    }
    if accounts.len() > 1 {
        let names = (0..args.by.len()).map(|i| if i == 0 { "all".to_owned() } else { String::new() });
        shown.add_row(Vec::from_iter(names.chain(figures(accounts))));
    }
    println!("{shown}");
}

fn name(account: &Account, by: By) -> String {
    let or_dash = |name: &str| if name.is_empty() { "-".into() } else { visible(name).into_owned() };
    match by {
        By::User => account.user.clone(),
        By::Account => or_dash(&account.account),
        By::GpuType => or_dash(&account.gpu_type),
        By::Group => or_dash(&account.group),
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
        "idle_gpu_hours": account.idle_gpu_ms as f64 / 3.6e6,
        "cost": account.cost,
        "core_hours": account.core_ms as f64 / 3.6e6,
        "rank_hours": account.slot_ms as f64 / 3.6e6,
        "node_hours": account.node_ms as f64 / 3.6e6,
        "goodput_gpu_hours": account.gpu_goodput.as_ref().map(goodput_json),
        "goodput_rank_hours": account.goodput.as_ref().map(goodput_json),
    });
    for by in by {
        match by {
            By::User => line["user"] = account.user.clone().into(),
            By::Account => line["account"] = account.account.clone().into(),
            By::GpuType => line["gpu_type"] = account.gpu_type.clone().into(),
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
