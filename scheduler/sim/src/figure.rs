//! Figures as SVG: one string each, with nothing from outside.

use crate::books::Use;
use crate::policies::Named;
use crate::report::{PolicyReport, Report};
use crate::task::Size;
use std::fmt::Write;

const WIDTH: f64 = 860.0;
const INK: &str = "#20252b";
const SOFT: &str = "#6b7480";
const GRID: &str = "#e4e7eb";

/// A figure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Figure {
    /// For a file name.
    pub name: &'static str,
    /// What it shows.
    pub title: &'static str,
    /// How to read it.
    pub caption: &'static str,
    /// The drawing.
    pub svg: String,
}

/// All figures of a report.
pub fn figures(report: &Report) -> Vec<Figure> {
    vec![
        Figure {
            name: "gpu-time",
            title: "GPU time by activity",
            caption: "Shares of all GPU time in the window, including failed nodes. Time that is \
                 neither used nor out of service was idle.",
            svg: gpu_time(report),
        },
        Figure {
            name: "waits",
            title: "Job wait times",
            caption: "Total wait from submission to completion, including waits after preemptions \
                 and failures. The line spans the median to the 99th percentile, and the dot \
                 is the mean.",
            svg: waits(report),
        },
        Figure {
            name: "occupancy",
            title: "GPUs in use over time",
            caption: "Share of all GPUs allocated to jobs.",
            svg: curves(report, "GPUs held, %", |p| p.held * 100.0, Some(100.0)),
        },
        Figure {
            name: "queue",
            title: "Jobs waiting over time",
            caption: "Suspended jobs count as waiting.",
            svg: curves(report, "jobs waiting", |p| p.waiting, None),
        },
    ]
}

fn color(policy: Named) -> &'static str {
    match policy {
        Named::Fifo => "#9aa3ad",
        Named::Easy => "#3b76b5",
        Named::EasyFairShare => "#2aa5b0",
        Named::Default => "#c9971c",
        Named::Las => "#9a6fb0",
        Named::Oracle => "#4f9d69",
        Named::Ours => "#e0592a",
    }
}

fn use_color(what: Use) -> &'static str {
    match what {
        Use::Useful => "#3f8f6b",
        Use::Start => "#8cc5a6",
        Use::Save => "#e9c46a",
        Use::Stop => "#c9b38c",
        Use::Stuck => "#e28a4f",
        Use::Lost => "#c8443a",
    }
}

/// A drawing under way.
struct Canvas {
    body: String,
    height: f64,
}

impl Canvas {
    fn new(height: f64) -> Self {
        Self { body: String::new(), height }
    }

    // Writing to a string cannot fail.
    fn text(&mut self, x: f64, y: f64, anchor: &str, fill: &str, text: &str) {
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        let _ = write!(
            self.body,
            r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}" fill="{fill}">{text}</text>"#
        );
    }

    fn line(&mut self, (x1, y1): (f64, f64), (x2, y2): (f64, f64), stroke: &str, width: f64) {
        let _ = write!(
            self.body,
            r#"<line x1="{x1:.1}" y1="{y1:.1}" x2="{x2:.1}" y2="{y2:.1}" stroke="{stroke}" stroke-width="{width}"/>"#
        );
    }

    fn bar(&mut self, x: f64, y: f64, width: f64, height: f64, fill: &str, hint: &str) {
        let _ = write!(
            self.body,
            r#"<rect x="{x:.1}" y="{y:.1}" width="{width:.2}" height="{height:.1}" fill="{fill}"><title>{hint}</title></rect>"#
        );
    }

    fn done(self) -> String {
        format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {h}" font-family="system-ui,'DejaVu Sans',sans-serif" font-size="12.5" role="img"><rect width="{WIDTH}" height="{h}" fill="#fff"/>{}</svg>"##,
            self.body,
            h = self.height
        )
    }

    /// Squares with names; returns the height used.
    fn legend(&mut self, y: f64, left: f64, items: &[(&str, &str)]) -> f64 {
        let (mut x, mut row) = (left, y);
        for (name, fill) in items {
            let width = 24.0 + 7.0 * name.chars().count() as f64;
            if x + width > WIDTH {
                (x, row) = (left, row + 20.0);
            }
            self.bar(x, row - 9.0, 11.0, 11.0, fill, name);
            self.text(x + 16.0, row + 1.0, "start", INK, name);
            x += width + 8.0;
        }
        row - y + 20.0
    }
}

fn policies_legend(canvas: &mut Canvas, report: &Report, left: f64) -> f64 {
    let items: Vec<_> = report.policies.iter().map(|p| (p.policy.label(), color(p.policy))).collect();
    canvas.legend(16.0, left, &items)
}

fn gpu_time(report: &Report) -> String {
    let (left, right, row) = (190.0, WIDTH - 60.0, 34.0);
    let mut c = Canvas::new(0.0);
    let mut items: Vec<_> = Use::ALL.iter().map(|u| (u.label(), use_color(*u))).collect();
    items.extend([("out of service", "#b9c0c8"), ("idle", "#eef0f3")]);
    let top = 14.0 + c.legend(16.0, left, &items);
    let scale = right - left;
    for (i, p) in report.policies.iter().enumerate() {
        let y = top + row * i as f64;
        c.text(left - 12.0, y + 16.0, "end", INK, p.policy.label());
        let mut parts: Vec<(&str, f64, &str)> = Use::ALL
            .iter()
            .map(|u| (u.label(), p.uses.get(u).copied().unwrap_or(0.0), use_color(*u)))
            .collect();
        parts.push(("out of service", p.out_of_service, "#b9c0c8"));
        parts.push(("idle", 1.0 - p.gpu_occupancy - p.out_of_service, "#eef0f3"));
        let mut x = left;
        for (name, part, fill) in parts {
            let width = scale * part.max(0.0);
            c.bar(
                x,
                y,
                width,
                row - 11.0,
                fill,
                &format!("{}: {name} {:.2} %", p.policy.label(), part * 100.0),
            );
            x += width;
        }
        c.text(left + 8.0, y + 16.0, "start", "#fff", &format!("{:.1} % useful", p.goodput * 100.0));
        c.text(right + 8.0, y + 16.0, "start", SOFT, &format!("{:.1} %", p.gpu_occupancy * 100.0));
    }
    let bottom = top + row * report.policies.len() as f64;
    for percent in (0..=100).step_by(20) {
        let x = left + scale * f64::from(percent) / 100.0;
        c.line((x, bottom - 4.0), (x, bottom), SOFT, 1.0);
        c.text(x, bottom + 14.0, "middle", SOFT, &format!("{percent} %"));
    }
    c.text(
        f64::midpoint(left, right),
        bottom + 32.0,
        "middle",
        SOFT,
        "share of all GPU time (right: allocated to jobs)",
    );
    c.height = bottom + 42.0;
    c.done()
}

/// 90 s, 5 min, 3 h, 2 days.
pub fn duration(seconds: f64) -> String {
    let of = |n: f64, unit: &str| {
        if n < 9.95 && n.fract() > 0.05 { format!("{n:.1} {unit}") } else { format!("{n:.0} {unit}") }
    };
    match seconds {
        s if s < 99.5 => format!("{s:.0} s"),
        s if s < 5_970.0 => of(s / 60.0, "min"),
        s if s < 172_000.0 => of(s / 3_600.0, "h"),
        s => of(s / 86_400.0, "days"),
    }
}

fn waits(report: &Report) -> String {
    let (left, right) = (150.0, WIDTH - 36.0);
    let mut c = Canvas::new(0.0);
    let top = 14.0 + policies_legend(&mut c, report, left);
    // From one second to a month, by decades as people count them.
    let ticks = [
        (1.0, "≤ 1 s"),
        (10.0, "10 s"),
        (60.0, "1 min"),
        (600.0, "10 min"),
        (3_600.0, "1 h"),
        (36_000.0, "10 h"),
        (259_200.0, "3 days"),
        (2_592_000.0, "30 days"),
    ];
    let sizes: Vec<Size> =
        Size::ALL.into_iter().filter(|s| report.policies.iter().any(|p| p.sizes.contains_key(s))).collect();
    let worst =
        report.policies.iter().flat_map(|p| p.sizes.values()).map(|s| s.wait_s.p99.max(s.wait_s.mean));
    let worst = worst.fold(60.0, f64::max);
    let last = ticks.iter().position(|(s, _)| *s >= worst).unwrap_or(ticks.len() - 1);
    let span = ticks[last].0.ln();
    let x = |s: f64| left + (right - left) * (s.max(1.0).ln() / span).min(1.0);
    let step = 11.0;
    let group = step * report.policies.len() as f64 + 14.0;
    let bottom = top + group * sizes.len() as f64;
    for (seconds, name) in &ticks[..=last] {
        c.line((x(*seconds), top - 6.0), (x(*seconds), bottom), GRID, 1.0);
        c.text(x(*seconds), bottom + 16.0, "middle", SOFT, name);
    }
    for (i, size) in sizes.iter().enumerate() {
        let y = top + group * i as f64;
        c.text(left - 14.0, y + group / 2.0 - 2.0, "end", INK, size.label());
        if i > 0 {
            c.line((left, y - 4.0), (right, y - 4.0), GRID, 1.0);
        }
        for (j, p) in report.policies.iter().enumerate() {
            let Some(s) = p.sizes.get(size) else { continue };
            let (w, y, fill) = (s.wait_s, y + 7.0 + step * j as f64, color(p.policy));
            c.line((x(w.p50), y), (x(w.p99).max(x(w.p50) + 1.0), y), fill, 3.0);
            let _ = write!(
                c.body,
                r##"<circle cx="{:.1}" cy="{y:.1}" r="4.2" fill="{fill}" stroke="#fff"><title>{}, {}: mean {}, median {}, 99 % below {}</title></circle>"##,
                x(w.mean),
                p.policy.label(),
                size.label(),
                duration(w.mean),
                duration(w.p50),
                duration(w.p99)
            );
        }
    }
    c.text(f64::midpoint(left, right), bottom + 36.0, "middle", SOFT, "time waited (logarithmic)");
    c.height = bottom + 46.0;
    c.done()
}

/// A round number at or above `most`.
fn ceiling(most: f64) -> f64 {
    let power = 10_f64.powf(most.max(1.0).log10().floor());
    let steps = [1.0, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0];
    steps.into_iter().map(|s| s * power).find(|n| *n >= most).unwrap_or(most)
}

fn curves(report: &Report, unit: &str, value: fn(&crate::Point) -> f64, most: Option<f64>) -> String {
    let (left, right, height) = (64.0, WIDTH - 24.0, 230.0);
    let mut c = Canvas::new(0.0);
    let top = 14.0 + policies_legend(&mut c, report, left);
    let points = || report.policies.iter().flat_map(|p: &PolicyReport| &p.curve);
    let most = most.unwrap_or_else(|| ceiling(points().map(value).fold(1.0, f64::max)));
    let hours = points().map(|p| p.hour).fold(1.0, f64::max);
    let x = |hour: f64| left + (right - left) * hour / hours;
    let y = |v: f64| top + height * (1.0 - (v / most).clamp(0.0, 1.0));
    for i in 0..=4 {
        let v = most * f64::from(i) / 4.0;
        c.line((left, y(v)), (right, y(v)), GRID, 1.0);
        let text = if most < 8.0 { format!("{v:.1}") } else { format!("{v:.0}") };
        c.text(left - 8.0, y(v) + 4.0, "end", SOFT, &text);
    }
    let (step, name) = if hours > 72.0 { (24.0, "day") } else { (6.0, "hour") };
    let every = (hours / step / 12.0).ceil().max(1.0);
    let mut at = 0.0;
    while at <= hours {
        let number = if name == "day" { at / 24.0 } else { at };
        c.text(x(at), top + height + 16.0, "middle", SOFT, &format!("{number:.0}"));
        at += step * every;
    }
    c.text(f64::midpoint(left, right), top + height + 34.0, "middle", SOFT, &format!("{name} of the window"));
    let _ = write!(
        c.body,
        r#"<text transform="translate(16 {:.1}) rotate(-90)" text-anchor="middle" fill="{SOFT}">{unit}</text>"#,
        top + height / 2.0
    );
    for p in &report.policies {
        let path: Vec<String> =
            p.curve.iter().map(|p| format!("{:.1},{:.1}", x(p.hour), y(value(p)))).collect();
        let width = if p.policy == Named::Ours { 2.2 } else { 1.4 };
        let _ = write!(
            c.body,
            r#"<polyline points="{}" fill="none" stroke="{}" stroke-width="{width}" stroke-linejoin="round"/>"#,
            path.join(" "),
            color(p.policy)
        );
    }
    c.height = top + height + 44.0;
    c.done()
}
