//! Live terminal output: a refreshing screen and sparklines.

use scheduler_client::terminal;
use std::io::IsTerminal;
use std::time::Duration;

/// Maximum number of points in a sparkline.
pub(crate) const POINTS: usize = 24;

/// A sparkline scaled from zero to `max` or its highest point, with the newest point last.
pub(crate) fn sparkline(points: &[f64], max: Option<f64>) -> String {
    let max = max.unwrap_or(0.0).max(points.iter().copied().fold(0.0, f64::max));
    let level =
        |point: &f64| if max > 0.0 { (point / max * 7.0).round().clamp(0.0, 7.0) as usize } else { 0 };
    points.iter().map(|point| ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'][level(point)]).collect()
}

/// Appends a point, and drops the oldest beyond the limit.
pub(crate) fn push(points: &mut Vec<f64>, point: f64) {
    points.push(point);
    let old = points.len().saturating_sub(POINTS);
    points.drain(..old);
}

/// A terminal on which each frame replaces the previous one.
pub(crate) struct Screen {
    is_cleared: bool,
}

impl Screen {
    /// `None` if the output is JSON or not a terminal, where one frame is enough.
    pub(crate) fn open(json: bool) -> Option<Self> {
        (!json && std::io::stdout().is_terminal()).then_some(Self { is_cleared: false })
    }

    /// Draws the part of the frame that fits the terminal.
    pub(crate) fn show(&mut self, frame: &str) {
        let size = terminal();
        let clear = if std::mem::replace(&mut self.is_cleared, true) { "" } else { "\x1b[2J" };
        print!("{clear}\x1b[H{}\x1b[J", fit_to_screen(frame, size.rows as usize, size.columns as usize));
    }

    /// Waits until the next frame is due. Returns `false` after Ctrl-C.
    pub(crate) async fn wait(&self, time: Duration) -> bool {
        tokio::select! {
            () = tokio::time::sleep(time) => true,
            _ = tokio::signal::ctrl_c() => false,
        }
    }
}

/// The last row stays free for the cursor.
fn fit_to_screen(frame: &str, rows: usize, columns: usize) -> String {
    let truncate = |line: &str| line.chars().take(columns.max(20)).collect::<String>() + "\x1b[K\n";
    frame.lines().take(rows.max(5) - 1).map(truncate).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sparkline_is_drawn_to_scale() {
        assert_eq!(sparkline(&[0.0, 50.0, 100.0], None), "▁▅█");
        assert_eq!(sparkline(&[0.0, 50.0], Some(100.0)), "▁▅");
        assert_eq!(sparkline(&[0.0, 0.0], None), "▁▁");
        assert_eq!(sparkline(&[], None), "");
        let mut points = Vec::new();
        (0..100).for_each(|n| push(&mut points, f64::from(n)));
        assert_eq!((points.len(), points[POINTS - 1]), (POINTS, 99.0));
    }

    #[test]
    fn a_frame_never_scrolls_the_screen() {
        let frame = "a line that is too long for it\n".repeat(9);
        let shown = fit_to_screen(&frame, 6, 25);
        assert_eq!(shown.lines().count(), 5);
        assert!(shown.lines().all(|line| line == "a line that is too long f\x1b[K"), "{shown:?}");
    }
}
