//! Generator of docs/metrics.md, and checks of the metrics that dashboards and alerts use.
//!
//! `FIREFLY_WRITE_DOCS=1 cargo test -p firefly-cli --lib monitoring` writes the page.

use firefly_metrics::names::ALL;
use firefly_metrics::{Kind, Metric};
use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

const INTRODUCTION: &str = "# Metrics

Every Firefly process, including mounts, exports Prometheus metrics at
`http://127.0.0.1:7600/metrics`, or on the next free port. To allow scraping from other machines,
set `[metrics] listen` ([Configuration](configuration.md)). The endpoint needs no authentication,
and reveals nothing about users, jobs or files.

| Path | Response |
| --- | --- |
| `/metrics` | OpenMetrics or the Prometheus text format, as the client requests |
| `/livez` | `ok` while the process is responsive |
| `/readyz` | The state of each role in the process, such as `manager: stands by: another one leads` for a follower. Status 503 if a role is not ready. |

For a cluster started with `ff up`, `run/metrics/*.json` in the state directory lists the endpoints
in the format of `file_sd_configs`. `deploy/monitoring` has an example Prometheus configuration,
alerts and Grafana dashboards. Each alert has a [runbook](troubleshooting.md#alert-runbooks).

`ff fs stats --watch`, `ff fs profile` and `ff job top` show the same figures in the terminal.

The number of series grows with nodes and disks, not with jobs, users or files. Latencies are
histograms with buckets from 30 µs to 30 s. Job wait times have buckets from a second to a month.
GPU metrics have the names of NVIDIA's `dcgm-exporter`, for the values that `nvidia-smi` reports.
";

fn project() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn the_metrics_reference_is_current() {
    let mut page = INTRODUCTION.to_owned();
    for (section, metrics) in ALL {
        write!(
            page,
            "\n## {}\n\n| Name | Type | Labels | Description |\n| --- | --- | --- | --- |\n",
            section.trim()
        )
        .unwrap();
        for Metric { name, kind, labels, help } in *metrics {
            let kind = format!("{kind:?}").to_lowercase();
            let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
            writeln!(page, "| `{name}` | {kind} | {} | {help} |", labels.join(" ")).unwrap();
        }
    }
    let path = project().join("docs/metrics.md");
    if std::env::var_os("FIREFLY_WRITE_DOCS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    assert!(fs::read_to_string(&path).unwrap_or_default() == page, "run this test with FIREFLY_WRITE_DOCS=1");
}

/// The metrics that a text mentions, with the labels that it selects on.
fn mentioned(text: &str) -> Vec<(String, Vec<String>)> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let mut found = Vec::new();
    for (at, _) in text.match_indices(|c: char| c.is_ascii_alphabetic()) {
        if text[..at].ends_with(is_word) {
            continue;
        }
        let word: String = text[at..].chars().take_while(|c| is_word(*c)).collect();
        if !["firefly_", "process_", "DCGM_"].iter().any(|prefix| word.starts_with(prefix)) {
            continue;
        }
        let query = text[at + word.len()..].strip_prefix('{').and_then(|rest| rest.split_once('}'));
        let labels = query.map_or_else(Vec::new, |(query, _)| {
            let label = |part: &str| part.split(['=', '!']).next().unwrap_or_default().trim().to_owned();
            query.split(',').map(label).collect()
        });
        found.push((word, labels));
    }
    found
}

/// The mentioned metrics and labels that no process exports.
fn unknown(text: &str) -> Vec<String> {
    let names = |metric: &Metric| match metric.kind {
        Kind::Histogram => ["_bucket", "_sum", "_count"].map(|end| format!("{}{end}", metric.name)).to_vec(),
        _ => vec![metric.name.to_owned()],
    };
    // Prometheus adds these.
    let added = ["job", "instance", "process", "le"];
    let is_known = |(name, labels): &(String, Vec<String>)| {
        let mut all = ALL.iter().flat_map(|(_, metrics)| *metrics);
        all.any(|metric| {
            names(metric).contains(name)
                && labels.iter().all(|l| metric.labels.contains(&l.as_str()) || added.contains(&l.as_str()))
        })
    };
    let undefined = mentioned(text).into_iter().filter(|found| !is_known(found));
    undefined.map(|(name, labels)| format!("{name} {labels:?}")).collect()
}

/// The anchors that GitHub generates for a page's headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let headings =
        page.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let kept = |c: &char| c.is_alphanumeric() || [' ', '-', '_'].contains(c);
    headings
        .map(|heading| heading.to_lowercase().chars().filter(kept).collect::<String>().replace(' ', "-"))
        .collect()
}

#[test]
fn dashboards_and_alerts_use_existing_metrics_and_runbooks() {
    let directory = project().join("deploy/monitoring");
    let mut dashboards = 0;
    for entry in fs::read_dir(directory.join("grafana")).unwrap() {
        let path = entry.unwrap().path();
        let dashboard: serde_json::Value = serde_json::from_str(&read(&path)).unwrap();
        for panel in dashboard["panels"].as_array().unwrap() {
            for target in panel["targets"].as_array().unwrap() {
                let query = target["expr"].as_str().unwrap();
                assert!(!mentioned(query).is_empty() || query.contains("up{"), "{query}");
                assert_eq!(unknown(query), [""; 0], "{}: {}", path.display(), panel["title"]);
            }
        }
        dashboards += 1;
    }
    assert!(dashboards >= 3);

    let alerts = read(&directory.join("alerts.yml"));
    assert_eq!(unknown(&alerts), [""; 0]);
    let sections = anchors(&read(&project().join("docs/troubleshooting.md")));
    let runbooks: Vec<&str> =
        alerts.lines().filter_map(|line| line.trim().strip_prefix("runbook: ")).collect();
    assert_eq!(runbooks.len(), alerts.matches("- alert: ").count(), "every alert needs a runbook");
    for runbook in runbooks {
        let (page, section) = runbook.split_once('#').unwrap();
        assert_eq!(page, "docs/troubleshooting.md");
        assert!(sections.contains(section), "there is no section {section}: {sections:?}");
    }
}

#[test]
fn unknown_metrics_and_labels_are_detected() {
    let good = "rate(firefly_request_duration_seconds_bucket{role=\"meta\",method!~\"watch|lock\"}[5m])";
    assert_eq!(unknown(good), [""; 0]);
    for wrong in ["firefly_chain > 0", "firefly_chains{user=\"ann\"}", "firefly_request_duration_seconds"] {
        assert_eq!(unknown(wrong).len(), 1, "{wrong}");
    }
}
