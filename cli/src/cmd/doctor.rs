//! `ff reduce doctor`: measures every pair of ranks.

use crate::cmd::ranks;
use anyhow::Result;
use firefly_console::table::table;
use firefly_context::Global;
use firefly_doctor::bench::Baseline;
use firefly_net::{Fabric, FabricReport};
use firefly_reduce::Communicator;
use firefly_reduce::doctor::{Effort, Pair, Report, examine};
use std::collections::BTreeSet;
use std::process::ExitCode;

/// The median would not do: among three ranks, one slow host slows down two of the three pairs.
const UPPER_QUARTILE: Baseline = Baseline { quantile: 0.75, min_count: 3 };

/// What to measure.
#[derive(clap::Args, Clone, Debug)]
pub struct DoctorArgs {
    /// Number of local ranks to start when run outside a job
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(2..=64))]
    ranks: u32,
    /// Connect the local ranks over the network instead of shared memory
    #[arg(long)]
    network: bool,
    /// Message size for the bandwidth test, in MiB
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1024))]
    mib: u32,
}

/// Runs `ff reduce doctor`.
pub fn run(args: &DoctorArgs, global: &Global) -> Result<ExitCode> {
    match std::env::var_os("WORLD_SIZE") {
        Some(_) => rank(args, global),
        None => ranks::start(args.ranks, |rank| args.network.then(|| format!("rank {rank}"))),
    }
}

/// One rank of the group.
fn rank(args: &DoctorArgs, global: &Global) -> Result<ExitCode> {
    let group = Communicator::from_env()?;
    let effort = Effort { bytes: args.mib as usize * (1 << 20), ..Effort::default() };
    let report = examine(&group, &effort)?;
    if group.rank() == 0 {
        print(&report, &Fabric::shared().report(), global.json)?;
    }
    // Nobody leaves while another still reads.
    group.barrier()?;
    Ok(ExitCode::SUCCESS)
}

/// The pairs that are much slower than others of their transport, the slowest first.
fn slow_pairs(pairs: &[Pair]) -> Vec<&Pair> {
    let mut slow = Vec::new();
    for transport in BTreeSet::from_iter(pairs.iter().map(|pair| &pair.transport)) {
        let rates = pairs.iter().map(|pair| (pair.transport == *transport).then(|| pair.bandwidth()));
        slow.extend(UPPER_QUARTILE.slow(rates).into_iter().map(|(at, ..)| &pairs[at]));
    }
    slow.sort_by(|x, y| x.bandwidth().total_cmp(&y.bandwidth()));
    slow
}

/// The rank that is in all of several slow pairs. Its host is then the cause, and not a link.
fn slow_rank(slow: &[&Pair]) -> Option<u32> {
    let [first, _, ..] = slow else { return None };
    [first.a, first.b].into_iter().find(|rank| slow.iter().all(|pair| [pair.a, pair.b].contains(rank)))
}

fn micros(ns: f64) -> String {
    format!("{:.1}", ns / 1e3)
}

fn print(report: &Report, fabric: &FabricReport, json: bool) -> Result<()> {
    let slow = slow_pairs(&report.pairs);
    if json {
        let pairs: Vec<_> = report
            .pairs
            .iter()
            .map(|p| {
                serde_json::json!({
                    "a": p.a,
                    "b": p.b,
                    "transport": p.transport,
                    "why_not_rdma": p.why_not_rdma,
                    "round_trip_us": p.round_trip.as_nanos() as f64 / 1e3,
                    "there_bytes_per_second": p.there,
                    "back_bytes_per_second": p.back,
                    "clock_offset_ns": p.clock_offset_ns,
                    "clock_error_ns": p.clock_error_ns,
                    "slow": slow.contains(&p),
                })
            })
            .collect();
        let value = serde_json::json!({
            "ranks": report.places,
            "pairs": pairs,
            "slow_rank": slow_rank(&slow),
            "network_of_rank_0": fabric,
        });
        println!("{}", serde_json::to_string_pretty(&value)?);
        return Ok(());
    }
    let mut ranks = table(&["rank", "host, interface and address"]);
    for (rank, place) in report.places.iter().enumerate() {
        ranks.add_row([rank.to_string(), place.clone()]);
    }
    println!("{ranks}\n");
    let header =
        ["pair", "transport", "round trip us", "forward GB/s", "reverse GB/s", "clock offset us", ""];
    let mut rows = table(&header);
    for p in &report.pairs {
        rows.add_row([
            format!("{} - {}", p.a, p.b),
            p.transport.clone(),
            micros(p.round_trip.as_nanos() as f64),
            format!("{:.2}", p.there / 1e9),
            format!("{:.2}", p.back / 1e9),
            format!("{} ± {}", micros(p.clock_offset_ns as f64), micros(p.clock_error_ns as f64)),
            if slow.contains(&p) { "SLOW".into() } else { String::new() },
        ]);
    }
    println!("{rows}");
    // Each reason once, with the pairs that it is about.
    let mut reasons: Vec<(&str, Vec<String>)> = Vec::new();
    for p in &report.pairs {
        let Some(why) = &p.why_not_rdma else { continue };
        let pair = format!("{} - {}", p.a, p.b);
        match reasons.iter_mut().find(|(known, _)| known == why) {
            Some((_, pairs)) => pairs.push(pair),
            None => reasons.push((why, vec![pair])),
        }
    }
    for (why, pairs) in reasons {
        println!("no RDMA between {}: {why}", pairs.join(", "));
    }
    match (slow_rank(&slow), slow.first()) {
        (Some(rank), _) => println!("slow: every pair with rank {rank}; check its host"),
        (None, Some(pair)) => {
            println!(
                "slow: ranks {} and {} reach less than half the bandwidth of other pairs",
                pair.a, pair.b
            );
        }
        (None, None) => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(a: u32, b: u32, transport: &str, bandwidth: f64) -> Pair {
        Pair {
            a,
            b,
            transport: transport.into(),
            why_not_rdma: None,
            round_trip: std::time::Duration::ZERO,
            there: bandwidth,
            back: 2.0 * bandwidth,
            clock_offset_ns: 0,
            clock_error_ns: 0,
        }
    }

    #[test]
    fn a_slow_link_is_distinguished_from_a_slow_host() {
        let judge = |ranks: u32, throttled: &[(u32, u32)]| {
            let links = (0..ranks).flat_map(|a| (a + 1..ranks).map(move |b| (a, b)));
            let tcp =
                links.map(|(a, b)| pair(a, b, "tcp", if throttled.contains(&(a, b)) { 4e8 } else { 1e9 }));
            // Shared memory is no baseline for TCP.
            let pairs: Vec<Pair> = tcp.chain([pair(4, 5, "shm", 1e10)]).collect();
            let slow = slow_pairs(&pairs);
            assert_eq!(Vec::from_iter(slow.iter().map(|pair| (pair.a, pair.b))), throttled);
            slow_rank(&slow)
        };
        assert_eq!([judge(4, &[]), judge(4, &[(1, 3)])], [None, None]);
        assert_eq!([3, 4].map(|ranks| judge(ranks, &[(0, 2), (1, 2)])), [Some(2), Some(2)]);
    }
}
