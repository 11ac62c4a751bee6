//! The report as one page that needs nothing else.

use crate::figure::{duration, figures};
use crate::report::{PolicyReport, Report};
use crate::task::Size;
use std::fmt::Write;

const STYLE: &str = "
body{font:15px/1.5 system-ui,'DejaVu Sans',sans-serif;color:#20252b;background:#fff;max-width:60rem;margin:2rem auto;padding:0 1.2rem}
h1{font-size:1.5rem;margin:0 0 .3rem}h2{font-size:1.1rem;margin:2.2rem 0 .2rem}
p{margin:.2rem 0 .6rem;color:#56606b}svg{width:100%;height:auto;display:block}
table{border-collapse:collapse;width:100%;font-variant-numeric:tabular-nums;font-size:.84rem}
th{font-weight:600;text-align:right;padding:.3rem .5rem;border-bottom:2px solid #cfd5db;vertical-align:bottom}
td{white-space:nowrap;text-align:right;padding:.25rem .5rem;border-bottom:1px solid #e9ecef}
th:first-child,td:first-child{text-align:left}tr.ours td{background:#fdf3ee}
dl{display:grid;grid-template-columns:max-content 1fr;gap:.1rem 1rem;margin:.6rem 0;font-size:.9rem}
dt{color:#56606b}dd{margin:0}.note{border-left:3px solid #e0592a;padding:.3rem .8rem;background:#fdf3ee;color:#20252b}
";

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

fn table(page: &mut String, head: &[&str], rows: impl Iterator<Item = (bool, Vec<String>)>) {
    page.push_str("<table><thead><tr>");
    for cell in head {
        let _ = write!(page, "<th>{}</th>", escape(cell));
    }
    page.push_str("</tr></thead><tbody>");
    for (ours, cells) in rows {
        page.push_str(if ours { "<tr class=ours>" } else { "<tr>" });
        for cell in cells {
            let _ = write!(page, "<td>{}</td>", escape(&cell));
        }
        page.push_str("</tr>");
    }
    page.push_str("</tbody></table>");
}

/// Heads of the table of policies.
pub const POLICY_HEAD: [&str; 9] = [
    "policy",
    "GPUs held",
    "useful",
    "mean wait",
    "99 % wait below",
    "mean completion",
    "suspensions / 1,000 node-h",
    "ETTR, 64+ nodes",
    "decisions/s",
];

/// One row of it.
pub fn policy_row(p: &PolicyReport) -> Vec<String> {
    let percent = |part: f64| format!("{:.1} %", part * 100.0);
    vec![
        p.policy.label().into(),
        percent(p.gpu_occupancy),
        percent(p.goodput),
        duration(p.all.wait_s.mean),
        duration(p.all.wait_s.p99),
        duration(p.all.completion_s.mean),
        format!("{:.1}", p.suspensions_per_1000_node_hours),
        p.ettr_large.map_or("–".into(), percent),
        p.speed.map_or("–".into(), |s| format!("{:.0}", s.decisions_per_s)),
    ]
}

/// Heads of the table of sizes.
pub const SIZE_HEAD: [&str; 8] =
    ["size", "policy", "jobs", "unfinished", "mean wait", "median", "99 % below", "mean completion"];

/// Its rows, by size and then by policy.
pub fn size_rows(report: &Report) -> Vec<(crate::Named, Vec<String>)> {
    let mut rows = Vec::new();
    for size in Size::ALL {
        for p in &report.policies {
            let Some(s) = p.sizes.get(&size) else { continue };
            let row = vec![
                size.label().into(),
                p.policy.label().into(),
                s.jobs.to_string(),
                s.unfinished.to_string(),
                duration(s.wait_s.mean),
                duration(s.wait_s.p50),
                duration(s.wait_s.p99),
                duration(s.completion_s.mean),
            ];
            rows.push((p.policy, row));
        }
    }
    rows
}

fn days(n: f64) -> String {
    format!("{n} day{}", if (n - 1.0).abs() < 1e-9 { "" } else { "s" })
}

/// What was simulated for how long, in one line.
pub fn setting(report: &Report) -> String {
    format!(
        "{} nodes, {} GPUs; {} measured after {} of warm-up",
        report.nodes,
        report.gpus,
        days(report.window_days),
        days(report.warm_up_days)
    )
}

/// What a reader must know before the figures, if anything.
pub fn partial(report: &Report) -> Option<String> {
    let short: Vec<String> = report
        .policies
        .iter()
        .filter(|p| p.measured_days + 1e-6 < report.window_days)
        .map(|p| format!("{} {:.1}", p.policy.label(), p.measured_days))
        .collect();
    (!short.is_empty()).then(|| {
        format!("This run was stopped early. Days measured of {}: {}.", report.window_days, short.join(", "))
    })
}

/// The whole page.
pub fn page(report: &Report) -> String {
    let ours = crate::Named::Ours;
    let mut page = format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content=\"width=device-width\"><title>Scheduling simulation</title><style>{STYLE}</style>"
    );
    let _ = write!(page, "<h1>Scheduling simulation</h1><p>{}.</p>", setting(report));
    if let Some(note) = partial(report) {
        let _ = write!(page, "<p class=note>{}</p>", escape(&note));
    }
    page.push_str("<dl>");
    for (name, value) in &report.about {
        let _ = write!(page, "<dt>{}</dt><dd>{}</dd>", escape(name), escape(value));
    }
    page.push_str("</dl>");
    table(&mut page, &POLICY_HEAD, report.policies.iter().map(|p| (p.policy == ours, policy_row(p))));
    for figure in figures(report) {
        let _ = write!(page, "<h2>{}</h2><p>{}</p>{}", figure.title, figure.caption, figure.svg);
    }
    page.push_str("<h2>By job size</h2><p>Unfinished jobs count with their elapsed time.</p>");
    table(&mut page, &SIZE_HEAD, size_rows(report).into_iter().map(|(p, row)| (p == ours, row)));
    page.push_str("</html>\n");
    page
}

#[cfg(test)]
mod tests {
    #[test]
    fn one_day_is_no_days() {
        assert_eq!([1.0, 0.5, 7.0].map(super::days), ["1 day", "0.5 days", "7 days"]);
    }
}
