//! `ff fs stats --watch` and `ff fs profile`: live statistics of mounts and servers.

use super::cluster::role_name;
use super::mounting::my_mounts;
use super::print;
use crate::watch::{Screen, push, sparkline};
use anyhow::{Result, bail};
use firefly_console::table::table;
use firefly_context::{Global, sentence};
use firefly_control::REQUEST_COUNTERS;
use firefly_metrics::Histogram;
use firefly_proto::mgmtd::{ListWorkersRequest, ServerReport};
use firefly_types::{ByteSize, Span};
use fs3_mount::{MountStats, Operation};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(super) fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = text.parse::<Span>()?.0;
    (1..=3600).contains(&interval.as_secs()).then_some(interval).ok_or("expected 1s to 1h".into())
}

/// The counters at one point in time.
struct Sample {
    at: Instant,
    mounts: BTreeMap<PathBuf, MountStats>,
    /// The counters that [`REQUEST_COUNTERS`] names, by server.
    servers: BTreeMap<String, [u64; 4]>,
}

async fn sample(only: Option<&Path>, global: &Global) -> Result<Sample> {
    let at = Instant::now();
    let mounts = my_mounts(only, global)?.into_iter();
    let mounts = mounts.map(|dir| Ok((dir.clone(), fs3_mount::stats(&dir)?))).collect::<Result<_>>()?;
    let request = ListWorkersRequest {};
    let mut operator = global.open()?.operator().await?;
    let reply = operator.list_workers(request).await.map_err(|s| sentence(&s))?.into_inner();
    let servers = reply.servers.iter().filter_map(request_counters).collect();
    Ok(Sample { at, mounts, servers })
}

/// `None` if the server's release lacks these counters.
fn request_counters(server: &ServerReport) -> Option<(String, [u64; 4])> {
    let count = |name: &str| server.counters.iter().find(|counter| counter.name == name).map(|c| c.value);
    let mut counts = [0; 4];
    for (to, name) in counts.iter_mut().zip(REQUEST_COUNTERS) {
        *to = count(name)?;
    }
    Some((format!("{} n{}", role_name(server.role()), server.node_id), counts))
}

/// The rate per second of a counter that grew by `delta`.
fn rate(delta: u64, seconds: f64) -> f64 {
    delta as f64 / seconds.max(0.001)
}

/// Each operation's activity since `earlier`.
fn since(now: &MountStats, earlier: &MountStats) -> Vec<Operation> {
    let before = |name: &str| earlier.operations.iter().find(|o| o.operation == name);
    let difference = |operation: &Operation| {
        let Some(before) = before(&operation.operation) else { return operation.clone() };
        Operation {
            operation: operation.operation.clone(),
            spread: operation.spread.since(&before.spread),
            failed: operation.failed.saturating_sub(before.failed),
            received: operation.received.saturating_sub(before.received),
            sent: operation.sent.saturating_sub(before.sent),
        }
    };
    now.operations.iter().map(difference).filter(|o| o.spread.count() > 0).collect()
}

/// The rates of one mount between two samples.
struct Rates {
    operations: f64,
    read: f64,
    written: f64,
    spread: Histogram,
}

impl Rates {
    fn of(operations: &[Operation], seconds: f64) -> Self {
        let spread = operations.iter().fold(Histogram::default(), |sum, o| sum.plus(&o.spread));
        let bytes = |name: &str, of: fn(&Operation) -> u64| {
            rate(operations.iter().filter(|o| o.operation == name).map(of).sum(), seconds)
        };
        Self {
            operations: rate(spread.count(), seconds),
            read: bytes("read", |o| o.sent) + bytes("ring_read", |o| o.sent),
            written: bytes("write", |o| o.received) + bytes("ring_write", |o| o.received),
            spread,
        }
    }
}

/// A duration in a readable unit.
pub(super) fn format_seconds(seconds: f64) -> String {
    match seconds {
        s if s <= 0.0 => "-".into(),
        s if s < 0.001 => format!("{:.0} µs", s * 1e6),
        s if s < 1.0 => format!("{:.1} ms", s * 1e3),
        s => format!("{s:.1} s"),
    }
}

fn throughput(bytes: f64) -> String {
    format!("{}/s", ByteSize(bytes as u64))
}

/// Runs `ff fs stats --watch`.
pub(super) async fn watch(only: Option<&Path>, interval: Duration, global: &Global) -> Result<()> {
    let mut screen = Screen::open(global.json);
    let mut history: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    let mut before = sample(only, global).await?;
    loop {
        match &screen {
            Some(screen) if !screen.wait(interval).await => return Ok(()),
            Some(_) => {}
            None => tokio::time::sleep(interval).await,
        }
        let now = sample(only, global).await?;
        let seconds = (now.at - before.at).as_secs_f64();
        let mut mounts = table(&["MOUNT", "OPERATIONS", "MEAN", "99%", "READ", "WRITTEN", ""]);
        let mut servers = table(&["SERVER", "REQUESTS", "MEAN", "RECEIVED", "SENT", ""]);
        let (mut mounts_json, mut servers_json) = (Vec::new(), Vec::new());
        let mut sparkline_of = |name: &str, point: f64| {
            let points = history.entry(name.to_owned()).or_default();
            push(points, point);
            sparkline(points, None)
        };
        for (dir, stats) in &now.mounts {
            let earlier = before.mounts.get(dir).cloned().unwrap_or_default();
            let rates = Rates::of(&since(stats, &earlier), seconds);
            let name = dir.display().to_string();
            mounts.add_row([
                name.clone(),
                format!("{:.0}/s", rates.operations),
                format_seconds(rates.spread.mean()),
                format_seconds(rates.spread.quantile(0.99)),
                throughput(rates.read),
                throughput(rates.written),
                sparkline_of(&name, rates.read + rates.written),
            ]);
            mounts_json.push(json!({
                "mountpoint": dir, "operations_per_second": rates.operations, "mean_seconds": rates.spread.mean(),
                "p99_seconds": rates.spread.quantile(0.99), "read_bytes_per_second": rates.read,
                "written_bytes_per_second": rates.written,
            }));
        }
        for (name, counts) in &now.servers {
            let earlier = before.servers.get(name).copied().unwrap_or_default();
            let delta: Vec<u64> =
                counts.iter().zip(earlier).map(|(now, then)| now.saturating_sub(then)).collect();
            let mean = rate(delta[1], 1e6) / rate(delta[0].max(1), 1.0);
            let [requests, _, received, sent] = [0, 1, 2, 3].map(|of| rate(delta[of], seconds));
            servers.add_row([
                name.clone(),
                format!("{requests:.0}/s"),
                format_seconds(mean),
                throughput(received),
                throughput(sent),
                sparkline_of(name, requests),
            ]);
            servers_json.push(json!({
                "server": name, "requests_per_second": requests, "mean_seconds": mean,
                "received_bytes_per_second": received, "sent_bytes_per_second": sent,
            }));
        }
        let frame = match now.mounts.is_empty() {
            true => format!("{servers}\n"),
            false => format!("{mounts}\n\n{servers}\n"),
        };
        match &mut screen {
            Some(screen) => screen.show(&frame),
            None if global.json => {
                return print(&json!({ "seconds": seconds, "mounts": mounts_json, "servers": servers_json }));
            }
            None => {
                print!("{frame}");
                return Ok(());
            }
        }
        before = now;
    }
}

/// Runs `ff fs profile`.
pub(super) async fn profile(only: Option<&Path>, duration: Option<Duration>, global: &Global) -> Result<()> {
    let dirs = my_mounts(only, global)?;
    let dir = match &dirs[..] {
        [dir] => dir.clone(),
        [] => bail!("this cluster is not mounted on this machine; mount it with `ff fs mount DIR`"),
        several => {
            let names: Vec<String> = several.iter().map(|dir| dir.display().to_string()).collect();
            bail!("there are several mounts ({}): choose one with `ff fs profile DIR`", names.join(", "));
        }
    };
    let started = Instant::now();
    let before = match duration {
        Some(duration) => {
            let before = fs3_mount::stats(&dir)?;
            if !global.json {
                eprintln!(
                    "profiling {} for {} s; press Ctrl-C to stop early",
                    dir.display(),
                    duration.as_secs()
                );
            }
            tokio::select! {
                () = tokio::time::sleep(duration) => {}
                _ = tokio::signal::ctrl_c() => {}
            }
            before
        }
        None => MountStats::default(),
    };
    let mut operations = since(&fs3_mount::stats(&dir)?, &before);
    operations.sort_by(|a, b| b.spread.seconds.total_cmp(&a.spread.seconds));
    let all: f64 = operations.iter().map(|o| o.spread.seconds).sum();
    if global.json {
        let operation = |o: &Operation| -> Value {
            json!({
                "operation": o.operation, "calls": o.spread.count(), "failed": o.failed,
                "seconds": o.spread.seconds, "mean_seconds": o.spread.mean(),
                "median_seconds": o.spread.quantile(0.5), "p99_seconds": o.spread.quantile(0.99),
                "bytes": o.received + o.sent,
            })
        };
        let seconds = duration.map(|_| started.elapsed().as_secs_f64());
        let operations: Vec<Value> = operations.iter().map(operation).collect();
        return print(&json!({ "mountpoint": dir, "seconds": seconds, "operations": operations }));
    }
    if operations.is_empty() {
        println!("no operations on {}", dir.display());
        return Ok(());
    }
    let mut out = table(&["OPERATION", "CALLS", "FAILED", "TIME", "SHARE", "MEAN", "MEDIAN", "99%", "DATA"]);
    for o in &operations {
        out.add_row([
            o.operation.clone(),
            o.spread.count().to_string(),
            if o.failed > 0 { o.failed.to_string() } else { String::new() },
            format_seconds(o.spread.seconds),
            format!("{:.0}%", 100.0 * o.spread.seconds / all.max(1e-9)),
            format_seconds(o.spread.mean()),
            format_seconds(o.spread.quantile(0.5)),
            format_seconds(o.spread.quantile(0.99)),
            if o.received + o.sent > 0 { ByteSize(o.received + o.sent).to_string() } else { String::new() },
        ]);
    }
    println!("{out}");
    println!("TIME is the total time that all applications waited");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_only_the_interval() {
        let operation = |counts: &[u64], seconds, sent| Operation {
            operation: "read".into(),
            spread: serde_json::from_value(json!({ "seconds": seconds, "counts": counts })).unwrap(),
            sent,
            ..Operation::default()
        };
        let stats = |operation| MountStats { operations: vec![operation], ..MountStats::default() };
        let (then, now) = (stats(operation(&[5, 0], 0.1, 100)), stats(operation(&[5, 10], 0.3, 4100)));
        let rates = Rates::of(&since(&now, &then), 2.0);
        assert!((rates.operations - 5.0).abs() < 1e-9 && (rates.read - 2000.0).abs() < 1e-9);
        assert!((rates.spread.mean() - 0.02).abs() < 1e-9);
        assert!(since(&now, &now).is_empty());
        assert_eq!(since(&now, &MountStats::default())[0].spread.count(), 15);
    }

    #[test]
    fn durations_use_readable_units() {
        for (seconds, text) in [(0.0, "-"), (0.000_05, "50 µs"), (0.0123, "12.3 ms"), (2.0, "2.0 s")] {
            assert_eq!(format_seconds(seconds), text);
        }
    }
}
