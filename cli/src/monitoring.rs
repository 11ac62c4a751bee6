//! docs/metrics.md, made of the table of all metrics, and what boards and alerts say of them. `FIREFLY_WRITE_DOCS=1 cargo
//! test -p firefly-cli monitoring` writes the page.

use firefly_metrics::names::ALL;
use firefly_metrics::{Kind, Metric};
use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

const HEAD: &str = "# Metrics\n\n\
Every process of a cluster answers Prometheus, mounts among them: at `http://127.0.0.1:7600/metrics`, or at the next free port. \
`[metrics] listen` ([configuration.md](configuration.md)) says otherwise, for instance an address that another machine reaches. \
Whoever reaches it can ask, and learns nothing of users, jobs or files.\n\n\
| ask for | answer |\n| --- | --- |\n\
| `/metrics` | OpenMetrics or the text format, as the one who asks wants it |\n\
| `/livez` | `ok` while the process answers |\n\
| `/readyz` | how each role of the process stands, for instance `manager: stands by: another one leads`; status 503 if one cannot do its work |\n\n\
For the cluster of `ff up`, `run/metrics/*.json` in the state folder names the addresses, as `file_sd_configs` reads it. `deploy/monitoring` has \
an example for Prometheus, alerts, and boards for Grafana. What to do when an alert comes: [alert runbooks](troubleshooting.md#alert-runbooks).\n\n\
In the terminal the same figures are in `ff fs stats --watch`, `ff fs profile` and `ff job top`.\n\n\
Series grow with the number of nodes and disks, not with jobs, users or files. Times are histograms with bounds from 30 µs to 30 s, waits of jobs \
from a second to a month. GPUs have the names that NVIDIA's `dcgm-exporter` gives them, as far as `nvidia-smi` tells.\n";

fn project() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn the_page_of_metrics_is_what_processes_tell() {
    let mut page = HEAD.to_owned();
    for (section, metrics) in ALL {
        write!(
            page,
            "\n## {}\n\n| name | kind | labels | what it says |\n| --- | --- | --- | --- |\n",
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

/// The metrics that a text names, and the labels that it asks them for.
fn named(text: &str) -> Vec<(String, Vec<String>)> {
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
        let asked = text[at + word.len()..].strip_prefix('{').and_then(|rest| rest.split_once('}'));
        let labels = asked.map_or_else(Vec::new, |(asked, _)| {
            let label = |part: &str| part.split(['=', '!']).next().unwrap_or_default().trim().to_owned();
            asked.split(',').map(label).collect()
        });
        found.push((word, labels));
    }
    found
}

/// What asks for something that no process tells.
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
    let strangers = named(text).into_iter().filter(|found| !is_known(found));
    strangers.map(|(name, labels)| format!("{name} {labels:?}")).collect()
}

/// As GitHub makes addresses of headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let headings =
        page.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let kept = |c: &char| c.is_alphanumeric() || [' ', '-', '_'].contains(c);
    headings
        .map(|heading| heading.to_lowercase().chars().filter(kept).collect::<String>().replace(' ', "-"))
        .collect()
}

#[test]
fn boards_and_alerts_ask_for_what_there_is_and_alerts_say_what_to_do() {
    let folder = project().join("deploy/monitoring");
    let mut boards = 0;
    for entry in fs::read_dir(folder.join("grafana")).unwrap() {
        let path = entry.unwrap().path();
        let board: serde_json::Value = serde_json::from_str(&read(&path)).unwrap();
        for panel in board["panels"].as_array().unwrap() {
            for target in panel["targets"].as_array().unwrap() {
                let asked = target["expr"].as_str().unwrap();
                assert!(!named(asked).is_empty() || asked.contains("up{"), "{asked}");
                assert_eq!(unknown(asked), [""; 0], "{}: {}", path.display(), panel["title"]);
            }
        }
        boards += 1;
    }
    assert!(boards >= 3);

    let alerts = read(&folder.join("alerts.yml"));
    assert_eq!(unknown(&alerts), [""; 0]);
    let sections = anchors(&read(&project().join("docs/troubleshooting.md")));
    let runbooks: Vec<&str> =
        alerts.lines().filter_map(|line| line.trim().strip_prefix("runbook: ")).collect();
    assert_eq!(runbooks.len(), alerts.matches("- alert: ").count(), "each says what to do");
    for runbook in runbooks {
        let (page, section) = runbook.split_once('#').unwrap();
        assert_eq!(page, "docs/troubleshooting.md");
        assert!(sections.contains(section), "there is no section {section}: {sections:?}");
    }
}

#[test]
fn what_nobody_tells_is_found() {
    let good = "rate(firefly_request_duration_seconds_bucket{role=\"meta\",method!~\"watch|lock\"}[5m])";
    assert_eq!(unknown(good), [""; 0]);
    for wrong in ["firefly_chain > 0", "firefly_chains{user=\"ann\"}", "firefly_request_duration_seconds"] {
        assert_eq!(unknown(wrong).len(), 1, "{wrong}");
    }
}
