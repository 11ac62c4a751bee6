//! `ff job results`: the logged values of jobs, side by side.

use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Job, RankTrace, RoleStatus};
use firefly_types::JobId;
use firefly_types::text::visible;
use futures::{StreamExt, TryStreamExt};
use scheduler_client::{label, state_name};
use scheduler_core::Numbers;
use scheduler_server::JobResult;
use std::collections::BTreeMap;
use std::time::Duration;

const STATISTICS: [&str; 3] = ["last", "min", "max"];
const MAX_DEFAULT_METRICS: usize = 3;
/// A node that is down must not delay a job's status.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(clap::Args, Clone, Debug)]
pub struct ResultsArgs {
    /// Job IDs or names, or those of arrays
    #[arg(required = true, value_name = "JOB")]
    jobs: Vec<String>,
    /// Show this metric, or only NAME:last, NAME:min or NAME:max; repeatable [default: three losses or scores]
    #[arg(long, value_name = "NAME")]
    metric: Vec<String>,
    /// Put the job with the best value first. NAME:min, NAME:max and NAME:last choose the value
    #[arg(long, value_name = "NAME")]
    sort: Option<String>,
    /// Print CSV, by default with all metrics
    #[arg(long)]
    csv: bool,
}

/// A metric's name, and one of [`STATISTICS`].
type Column<'a> = (&'a str, &'a str);
/// The best statistic of each metric, where that is known.
type Goals = BTreeMap<String, Option<&'static str>>;

/// The label and the state of a job, or of each job of an array.
pub(super) fn members(job: &Job) -> Vec<(String, &'static str)> {
    if job.parts.is_empty() {
        return vec![(label(job), state_name(job.state()))];
    }
    let mut states = BTreeMap::new();
    for part in &job.parts {
        let numbers = part.numbers.parse::<Numbers>();
        states.extend(numbers.iter().flat_map(Numbers::iter).map(|index| (index, state_name(part.state()))));
    }
    states.into_iter().map(|(index, state)| (format!("{}[{index}]", JobId(job.job_id)), state)).collect()
}

/// The summaries of a job's traces for its status, if its nodes answer in time.
pub(super) async fn status_traces(
    scheduler: &mut SchedulerClient<Authenticated>,
    job: &Job,
) -> Option<Vec<RankTrace>> {
    job.attempts.first().filter(|_| job.parts.is_empty())?;
    let traces = super::trace::fetch(scheduler, JobResult::request(label(job)));
    tokio::time::timeout(SUMMARY_TIMEOUT, traces).await.ok()?.ok()
}

/// A line with the latest losses and scores of a job, if it has any.
pub(super) fn summary(job: &Job, traces: &[RankTrace]) -> Option<String> {
    let metrics = JobResult::new(label(job), "", traces).metrics;
    let mut goals = Vec::from_iter(metrics.iter().filter(|(_, scalar)| scalar.best.is_some()));
    // The main metrics have short names, such as `loss` beside `loss/layer7`.
    goals.sort_by_key(|(name, scalar)| (scalar.last.is_finite(), name.len()));
    let values = Vec::from_iter(
        goals.iter().take(4).map(|(name, scalar)| format!("{} {}", visible(name), rounded(scalar.last))),
    );
    (!values.is_empty()).then(|| format!("latest values: {}; see `ff job results`\n", values.join(", ")))
}

pub(super) async fn run(
    scheduler: &mut SchedulerClient<Authenticated>,
    args: ResultsArgs,
    json: bool,
) -> Result<()> {
    let mut requests = Vec::new();
    for job in &args.jobs {
        let found = super::get(scheduler, job).await?;
        let role = |role: &RoleStatus| (format!("{}+{}", label(&found), role.name), state_name(role.state()));
        let has_roles =
            !job.contains('+') && found.roles.first().is_some_and(|main| main.job_id == found.job_id);
        for (job, state) in if has_roles { found.roles.iter().map(role).collect() } else { members(&found) } {
            let mut scheduler = scheduler.clone();
            requests.push(async move {
                let traces = super::trace::fetch(&mut scheduler, JobResult::request(job.clone())).await;
                traces.map(|traces| JobResult::new(job, state, &traces)).map_err(|s| sentence(&s))
            });
        }
    }
    let mut results: Vec<_> =
        futures::stream::iter(requests).buffered(JobResult::MAX_CONCURRENT_REQUESTS).try_collect().await?;
    for JobResult { job, missing, .. } in &results {
        missing
            .iter()
            .for_each(|cause| eprintln!("ff: some values of {job} are missing: {}", visible(cause)));
    }
    // Most servers log no values.
    if results.iter().any(|result| !result.metrics.is_empty()) {
        results.retain(|result| !result.metrics.is_empty() || !result.job.contains('+'));
    }
    JobResult::keep_differences(&mut results);
    let metrics = results.iter().flat_map(|result| &result.metrics);
    let goals: Goals = metrics.map(|(name, scalar)| (name.clone(), scalar.best)).collect();
    let mut chosen =
        args.metric.iter().map(|text| columns(text, &goals)).collect::<Result<Vec<_>>>()?.concat();
    if json && !chosen.is_empty() {
        let is_sorted = |name: &str| args.sort.as_ref().is_some_and(|text| text.starts_with(name));
        let is_chosen = |name: &str| is_sorted(name) || chosen.iter().any(|(chosen, _)| *chosen == name);
        results.iter_mut().for_each(|result| result.metrics.retain(|name, _| is_chosen(name)));
    }
    for (name, best) in goals.iter().filter(|_| args.metric.is_empty()) {
        let is_shown = |part: &&str| args.csv || best.is_some_and(|best| [best, "last"].contains(part));
        chosen.extend(STATISTICS.into_iter().filter(is_shown).map(|part| (name.as_str(), part)));
    }
    if args.metric.is_empty() && !args.csv {
        let names = default_metrics(&goals);
        chosen.retain(|(name, _)| names.contains(name));
        chosen.sort_by_key(|(name, _)| !is_validation(name));
    }
    // The jobs may have only just started.
    if let Some(text) = args.sort.as_ref().filter(|_| !goals.is_empty()) {
        let column = sort(&mut results, text, &goals)?;
        chosen.extend((!chosen.contains(&column)).then_some(column));
        chosen.sort_by_key(|(name, _)| *name != column.0);
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&results)?);
    } else if args.csv {
        let mut out = csv::Writer::from_writer(firefly_console::out::Out);
        rows(&results, &chosen, |value, _| value.to_string())
            .iter()
            .try_for_each(|row| out.write_record(row.iter().map(|cell| as_text(cell))))?;
        out.flush()?;
    } else {
        let rows = rows(&results, &chosen, |value, step| {
            rounded(value) + &step.map(|step| format!(" (step {step})")).unwrap_or_default()
        });
        let mut out = table(&Vec::from_iter(rows[0].iter().map(String::as_str)));
        rows[1..].iter().for_each(|row| out.add_row(row));
        println!("{out}\n{}", available(&goals));
    }
    Ok(())
}

fn is_validation(name: &str) -> bool {
    name.to_lowercase().contains("val")
}

/// The main loss and the main score, and then others. Those of validation come first, and then short names.
fn default_metrics(goals: &Goals) -> Vec<&str> {
    let mut metrics = Vec::from_iter(goals.iter().filter_map(|(name, best)| Some((name.as_str(), (*best)?))));
    metrics.sort_by_key(|(name, _)| (!is_validation(name), name.len()));
    let main = ["min", "max"].map(|goal| metrics.iter().copied().find(|(_, best)| *best == goal));
    metrics.sort_by_key(|metric| !main.contains(&Some(*metric)));
    metrics.into_iter().take(MAX_DEFAULT_METRICS).map(|(name, _)| name).collect()
}

/// A CSV cell that no spreadsheet runs as a formula.
pub(super) fn as_text(cell: &str) -> String {
    let is_formula = cell.trim_start().starts_with(['=', '+', '-', '@']) && cell.parse::<f64>().is_err();
    format!("{}{cell}", if is_formula { "'" } else { "" })
}

fn available(goals: &Goals) -> String {
    match goals.is_empty() {
        true => "no value has been logged yet; docs/probe.md lists the sources".into(),
        false => {
            format!("the metrics are: {}", Vec::from_iter(goals.keys().map(|name| visible(name))).join(", "))
        }
    }
}

fn columns<'a>(text: &'a str, goals: &Goals) -> Result<Vec<Column<'a>>> {
    match text.rsplit_once(':') {
        _ if goals.contains_key(text) => Ok(STATISTICS.map(|statistic| (text, statistic)).into()),
        Some(column) if goals.contains_key(column.0) && STATISTICS.contains(&column.1) => Ok(vec![column]),
        _ => bail!(
            "cannot find the metric `{}`, which may end in :last, :min or :max: {}",
            visible(text),
            available(goals)
        ),
    }
}

/// Puts the best job first, and those without a value last. Returns the column that has decided.
fn sort<'a>(results: &mut [JobResult], text: &'a str, goals: &Goals) -> Result<Column<'a>> {
    let column = match (&columns(text, goals)?[..], goals.get(text)) {
        ([column], _) => *column,
        (_, Some(Some(best))) => (text, *best),
        _ => bail!(
            "cannot sort by `{}`: its name does not say which value is best; append :min or :max",
            visible(text)
        ),
    };
    let is_descending = column.1 == "max" || (column.1 == "last" && goals[column.0] == Some("max"));
    let key = |result: &JobResult| match value(result, column)
        .map(|(value, _)| value)
        .filter(|value| value.is_finite())
    {
        Some(value) if is_descending => -value,
        other => other.unwrap_or(f64::INFINITY),
    };
    results.sort_by(|a, b| key(a).total_cmp(&key(b)));
    Ok(column)
}

/// A column's value, and the step of an extreme.
fn value(result: &JobResult, (name, statistic): Column<'_>) -> Option<(f64, Option<u64>)> {
    result.metrics.get(name).map(|scalar| match statistic {
        "min" => (scalar.min, scalar.min_step),
        "max" => (scalar.max, scalar.max_step),
        _ => (scalar.last, None),
    })
}

/// Five significant digits.
fn rounded(value: f64) -> String {
    format!("{:?}", format!("{value:.4e}").parse().unwrap_or(value))
}

/// The header, and a row for each job.
fn rows(
    results: &[JobResult],
    columns: &[Column<'_>],
    format: fn(f64, Option<u64>) -> String,
) -> Vec<Vec<String>> {
    let names = columns.iter().map(|(name, statistic)| format!("{}:{statistic}", visible(name)));
    let header = ["job", "state", "arguments", "step"].map(String::from).into_iter().chain(names).collect();
    let row = |result: &JobResult| {
        let step = result.step.map(|step| step.to_string()).unwrap_or_default();
        let values = columns.iter().map(|column| {
            value(result, *column).map(|(value, step)| format(value, step)).unwrap_or_default()
        });
        [result.job.clone(), result.state.clone(), result.arguments.join(" "), step]
            .into_iter()
            .chain(values)
            .collect()
    };
    [header].into_iter().chain(results.iter().map(row)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_metrics_have_the_main_loss_and_the_main_score() {
        let losses = ["aux_loss", "backward loss", "loss", "policy_loss"].map(|name| (name, Some("min")));
        let others = [("lr", None), ("reward", Some("max")), ("rewards/format/mean", Some("max"))];
        let goals = losses.into_iter().chain(others).map(|(name, best)| (name.to_owned(), best)).collect();
        assert_eq!(default_metrics(&goals), ["loss", "reward", "aux_loss"]);
    }

    #[test]
    fn text_never_becomes_a_formula_and_numbers_stay_numbers() {
        let cells = ["=cmd|x:last", " @a", "+1+a", "--lr 1", "-0.5", "-inf", "a=b"].map(as_text);
        assert_eq!(cells, ["'=cmd|x:last", "' @a", "'+1+a", "'--lr 1", "-0.5", "-inf", "a=b"]);
    }
}
