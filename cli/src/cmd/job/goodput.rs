//! The goodput in `ff job status`.

use super::show::duration;
use firefly_console::table::table;
use firefly_proto::scheduler::{Goodput, Job};
use scheduler_client::goodput::PARTS;
use std::time::Duration;

/// The latest attempts that get a column.
const MAX_ATTEMPT_COLUMNS: usize = 4;

pub(super) fn percent(part: u64, total: u64) -> String {
    format!("{:.1}%", 100.0 * part as f64 / total.max(1) as f64)
}

fn time(ms: u64) -> String {
    if ms == 0 { "-".into() } else { duration(Duration::from_millis(ms)) }
}

pub(super) fn print(job: &Job) {
    let Some(goodput) = &job.goodput else { return };
    let times = goodput.wall_ms();
    let [productive, .., unknown] = times;
    let total: u64 = times.iter().sum();
    if unknown == total {
        println!("  goodput   unknown: no training steps have been observed");
        return;
    }
    let bound = if unknown * 100 > total { "at least " } else { "" };
    println!("  goodput   {bound}{} of {} allocated", percent(productive, total), time(total));
    let has_columns = job.parts.is_empty() && job.attempts.len() > 1;
    let attempts = job.attempts.iter().filter(|_| has_columns).filter_map(|it| Some((it.epoch, it.goodput?)));
    let mut attempts: Vec<(u32, Goodput)> = attempts.rev().take(MAX_ATTEMPT_COLUMNS).collect();
    attempts.reverse();
    let titles: Vec<String> = attempts.iter().map(|(epoch, _)| format!("attempt {epoch}")).collect();
    let titles: Vec<&str> =
        ["allocated time", "share", "total"].into_iter().chain(titles.iter().map(String::as_str)).collect();
    let mut shown = table(&titles);
    for (index, (key, title)) in PARTS.into_iter().enumerate().filter(|(index, _)| times[*index] > 0) {
        let title = match goodput.repeated_steps {
            Some(steps) if key == "repeated" => format!("{title} ({steps})"),
            _ => title.to_owned(),
        };
        let by_attempt = attempts.iter().map(|(_, goodput)| time(goodput.wall_ms()[index]));
        shown
            .add_row([title, percent(times[index], total), time(times[index])].into_iter().chain(by_attempt));
    }
    println!("{shown}");
    if goodput.lacks_probe {
        println!(
            "the probe did not see these steps, so productive time includes waiting for data and stragglers"
        );
    }
}
