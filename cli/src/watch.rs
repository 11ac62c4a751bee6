//! What commands show again and again: a screen that is drawn anew, and small curves.

use scheduler_client::terminal;
use std::io::IsTerminal;
use std::time::Duration;

/// Curves have so many points at most.
pub(crate) const POINTS: usize = 24;

/// A curve in one line, from nothing to `most` (or to its own highest point), the newest last.
pub(crate) fn curve(points: &[f64], most: Option<f64>) -> String {
    let most = most.unwrap_or(0.0).max(points.iter().copied().fold(0.0, f64::max));
    let level =
        |point: &f64| if most > 0.0 { (point / most * 7.0).round().clamp(0.0, 7.0) as usize } else { 0 };
    points.iter().map(|point| ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'][level(point)]).collect()
}

/// Adds a point, and forgets the oldest where there are too many.
pub(crate) fn push(points: &mut Vec<f64>, point: f64) {
    points.push(point);
    let old = points.len().saturating_sub(POINTS);
    points.drain(..old);
}

/// A terminal on which one picture takes the place of the one before.
pub(crate) struct Screen {
    has_begun: bool,
}

impl Screen {
    /// `None`: nobody watches, so that one picture is enough.
    pub(crate) fn open(json: bool) -> Option<Self> {
        (!json && std::io::stdout().is_terminal()).then_some(Self { has_begun: false })
    }

    /// Draws what has room.
    pub(crate) fn show(&mut self, picture: &str) {
        let size = terminal();
        let clear = if std::mem::replace(&mut self.has_begun, true) { "" } else { "\x1b[2J" };
        print!("{clear}\x1b[H{}\x1b[J", fitted(picture, size.rows as usize, size.columns as usize));
    }

    /// Waits until the next one is due. `false`: who watches has seen enough.
    pub(crate) async fn waits(&self, time: Duration) -> bool {
        tokio::select! {
            () = tokio::time::sleep(time) => true,
            _ = tokio::signal::ctrl_c() => false,
        }
    }
}

/// The last row stays free for the cursor.
fn fitted(picture: &str, rows: usize, columns: usize) -> String {
    let cut = |line: &str| line.chars().take(columns.max(20)).collect::<String>() + "\x1b[K\n";
    picture.lines().take(rows.max(5) - 1).map(cut).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_curve_is_drawn_to_scale() {
        assert_eq!(curve(&[0.0, 50.0, 100.0], None), "▁▅█");
        assert_eq!(curve(&[0.0, 50.0], Some(100.0)), "▁▅");
        assert_eq!(curve(&[0.0, 0.0], None), "▁▁");
        assert_eq!(curve(&[], None), "");
        let mut points = Vec::new();
        (0..100).for_each(|n| push(&mut points, f64::from(n)));
        assert_eq!((points.len(), points[POINTS - 1]), (POINTS, 99.0));
    }

    #[test]
    fn a_picture_never_scrolls_the_screen() {
        let picture = "a line that is too long for it\n".repeat(9);
        let shown = fitted(&picture, 6, 25);
        assert_eq!(shown.lines().count(), 5);
        assert!(shown.lines().all(|line| line == "a line that is too long f\x1b[K"), "{shown:?}");
    }
}
