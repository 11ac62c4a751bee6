//! `ff job losses`: the cluster's lost time by cause, node and user.

use super::acct::{Period, hours};
use anyhow::Result;
use firefly_console::table::table;
use firefly_context::{Authenticated, sentence};
use firefly_proto::scheduler::scheduler_client::SchedulerClient;
use firefly_proto::scheduler::{Loss, LossesRequest};
use firefly_types::NodeId;
use scheduler_client::goodput::PARTS;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const MAX_ROWS: usize = 30;

#[derive(clap::Args, Clone, Debug)]
pub struct LossesArgs {
    /// Comma-separated fields to group by
    #[arg(long, value_enum, value_delimiter = ',', default_value = "cause,node,user", value_name = "WHAT")]
    by: Vec<Field>,
    #[command(flatten)]
    period: Period,
    /// Only this user's jobs
    #[arg(short = 'u', long, default_value = "", hide_default_value = true)]
    user: String,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Cause,
    Node,
    User,
}

impl Field {
    fn name(self) -> &'static str {
        match self {
            Self::Cause => "cause",
            Self::Node => "node",
            Self::User => "user",
        }
    }

    /// `None` for a loss that no node has caused.
    fn of(self, loss: &Loss) -> Option<String> {
        match self {
            Self::Cause => Some(loss.cause.clone()),
            Self::Node => loss.node_id.map(|node| NodeId(node).to_string()),
            Self::User => Some(loss.user.clone()),
        }
    }
}

/// The values of the fields, and GPU and slot milliseconds.
type Row = (Vec<Option<String>>, [u64; 2]);

fn grouped(losses: &[Loss], fields: &[Field]) -> Vec<Row> {
    let mut sums: BTreeMap<_, [u64; 2]> = BTreeMap::new();
    for loss in losses {
        let sum = sums.entry(fields.iter().map(|field| field.of(loss)).collect()).or_default();
        *sum = [sum[0] + loss.gpu_ms, sum[1] + loss.slot_ms];
    }
    let mut rows: Vec<Row> = sums.into_iter().collect();
    rows.sort_by_key(|(_, times)| Reverse(*times));
    rows
}

fn to_json((values, [gpu_ms, slot_ms]): &Row, fields: &[Field]) -> Value {
    let mut row = json!({ "gpu_hours": *gpu_ms as f64 / 3.6e6, "rank_hours": *slot_ms as f64 / 3.6e6 });
    fields.iter().zip(values).for_each(|(field, value)| row[field.name()] = json!(value));
    row
}

pub(super) async fn print(
    scheduler: &mut SchedulerClient<Authenticated>,
    args: LossesArgs,
    json: bool,
) -> Result<()> {
    let (from_day, until_day, period) = args.period.days()?;
    let reply = scheduler.losses(LossesRequest { from_day, until_day, user: args.user }).await;
    let rows = grouped(&reply.map_err(|status| sentence(&status))?.into_inner().losses, &args.by);
    if json {
        let rows: Vec<Value> = rows.iter().map(|row| to_json(row, &args.by)).collect();
        println!("{}", serde_json::to_string_pretty(&rows)?);
        return Ok(());
    }
    if rows.is_empty() {
        println!("no known losses {period}");
        return Ok(());
    }
    let columns: Vec<&str> =
        args.by.iter().map(|field| field.name()).chain(["GPU hours", "rank hours"]).collect();
    let mut shown = table(&columns);
    for (values, times) in rows.iter().take(MAX_ROWS) {
        let cells = args.by.iter().zip(values).map(|(field, value)| {
            let value = value.as_deref().unwrap_or("-");
            let part = PARTS.iter().find(|(key, _)| *field == Field::Cause && *key == value);
            part.map_or(value, |(_, title)| title).to_owned()
        });
        shown.add_row(cells.chain(times.map(hours)).collect::<Vec<_>>());
    }
    println!("{shown}");
    if rows.len() > MAX_ROWS {
        println!("the largest {MAX_ROWS} of {} rows; `--json` prints all", rows.len());
    }
    println!("{period} (UTC); `ff job acct --goodput` also shows the productive and the unknown time");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_are_summed_by_the_chosen_fields_and_sorted() {
        let loss =
            |cause: &str, node_id, gpu_ms| Loss { cause: cause.into(), node_id, gpu_ms, ..Loss::default() };
        let losses = [loss("data", None, 5), loss("hang", Some(2), 4), loss("straggler", Some(2), 3)];
        assert_eq!(
            grouped(&losses, &[Field::Node]),
            [(vec![Some("n2".into())], [7, 0]), (vec![None], [5, 0])]
        );
    }
}
