//! The output of `ff fs bench --cluster`: tables for the terminal, and the JSON report.

use anyhow::{Context as _, Result};
use firefly_console::plural;
use firefly_console::table::table;
use firefly_context::Context;
use firefly_doctor::Host;
use firefly_doctor::bench::{Limit, Measurements, PerWorkload, Verdict, Workload, judge};
use firefly_types::text::visible;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

/// Longer tables are only in the report.
const MAX_ROWS: usize = 32;

pub(super) struct Report {
    measured: Measurements,
    verdict: Verdict,
    json: Value,
}

fn cell(workload: Workload, rate: Option<f64>) -> String {
    rate.map_or_else(|| "-".into(), |rate| workload.format(rate))
}

fn cells(rates: &PerWorkload) -> [String; 3] {
    Workload::ALL.map(|workload| cell(workload, rates.get(&workload).copied()))
}

fn print_table(header: &[&str], rows: Vec<Vec<String>>) {
    if rows.is_empty() {
        return;
    }
    let mut shown = table(header);
    rows.iter().take(MAX_ROWS).for_each(|row| shown.add_row(row));
    match rows.len().saturating_sub(MAX_ROWS) {
        0 => println!("{shown}\n"),
        more => println!("{shown}\nand {more} more in the report\n"),
    }
}

impl Report {
    pub(super) fn new(context: &Context, measured: Measurements, phase_time: Duration) -> Self {
        let verdict = judge(&measured);
        let mut json = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "created_unix_s": firefly_control::unix_seconds(),
            "phase_seconds": phase_time.as_secs(),
            "complete": measured.failures.is_empty(),
            "verdict": verdict,
            "measurements": measured,
        });
        // Error messages come from other programs.
        Host::default().redactor(Some(&context.secret)).redact_json(&mut json);
        Self { measured, verdict, json }
    }

    pub(super) fn failures(&self) -> usize {
        self.measured.failures.len()
    }

    pub(super) fn print(&self, as_json: bool) -> Result<()> {
        if as_json {
            return super::print(&self.json);
        }
        self.print_parts();
        let Self { measured, verdict, .. } = self;
        let (clients, replicas) = (measured.clients.len(), measured.replication as usize);
        println!("fs3 with {} and {}:", plural(clients, "client"), plural(replicas, "replica"));
        let rows = verdict.workloads.iter().map(|row| {
            let limit = |limit: &Option<Limit>| cell(row.workload, limit.as_ref().map(|limit| limit.rate));
            vec![
                row.workload.name().to_owned(),
                cell(row.workload, row.fs3),
                limit(&row.disks),
                limit(&row.network),
                row.efficiency.map_or_else(|| "-".into(), |share| format!("{:.0} %", share * 100.0)),
                row.bottleneck.to_string(),
            ]
        });
        print_table(
            &["workload", "fs3", "disk limit", "network limit", "reached", "bottleneck"],
            rows.collect(),
        );
        verdict.findings.iter().for_each(|finding| println!("{finding}"));
        measured.skipped.iter().for_each(|reason| println!("skipped: {}", visible(reason)));
        measured.failures.iter().for_each(|failure| println!("error: {}", visible(failure)));
        Ok(())
    }

    fn print_parts(&self) {
        let Self { measured, verdict, .. } = self;
        let header = |part| [part, Workload::Write.name(), Workload::Read.name(), Workload::SmallRead.name()];
        let row = |name: String, rates| std::iter::once(name).chain(cells(rates)).collect();
        let disks = measured.disks.iter().map(|disk| row(measured.disk_name(disk), &disk.rates));
        print_table(&header("disk"), disks.collect());
        let links = measured.machines.iter().zip(&verdict.links).map(|(machine, link)| {
            let source = match (link.is_nominal, link.is_rdma) {
                (true, _) => "RDMA, nominal",
                (false, true) => "RDMA, measured",
                (false, false) => "TCP, measured",
            };
            let [send, receive] = [link.send, link.receive].map(|rate| cell(Workload::Read, rate));
            vec![machine.name.clone(), send, receive, source.into()]
        });
        if measured.machines.len() > 1 {
            print_table(&["link", "send", "receive", "source"], links.collect());
        }
        let clients = measured.clients.iter().map(|client| row(client.name.clone(), &client.rates));
        print_table(&header("fs3 client"), clients.collect());
    }

    /// Returns the file's path.
    pub(super) fn write(&self, file: Option<PathBuf>) -> Result<PathBuf> {
        let file = file.unwrap_or_else(|| {
            jiff::Timestamp::now().strftime("ff-bench-%Y%m%d-%H%M%S.json").to_string().into()
        });
        let written = std::fs::write(&file, serde_json::to_string_pretty(&self.json)? + "\n");
        written.with_context(|| {
            format!("cannot write the report {} (--report names another file)", file.display())
        })?;
        Ok(file)
    }
}
