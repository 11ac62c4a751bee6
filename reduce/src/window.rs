//! The bytes that a rank asks its peers for at once, so that its link stays busy.
//!
//! The window is the receiver's own choice: a sender waits until its destination is posted. Only the size of a chunk must be
//! equal on all ranks, and that does not depend on the link. So ranks with different links or versions work together.

/// The time for which the window keeps the link busy: a round trip under load, and the reduction of some chunks.
const COVERED_SECONDS: f64 = 200e-6;
/// Staging memory of this size is still kept between operations.
const MAX_WINDOW_BYTES: usize = 16 << 20;
/// Bounds the receives that are posted for small chunks.
const MAX_TURNS: usize = 64;

/// In bytes. The default of 0 leaves each algorithm its minimum.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Window(usize);

impl Window {
    pub(crate) fn of_link(gbits: f64) -> Self {
        Self(((gbits * 1e9 / 8.0 * COVERED_SECONDS) as usize).min(MAX_WINDOW_BYTES))
    }

    /// How many turns of an algorithm fit, if it receives `turn_bytes` in each.
    pub(crate) fn turns(self, turn_bytes: usize) -> usize {
        self.0.checked_div(turn_bytes).unwrap_or(0).min(MAX_TURNS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_follows_the_link_up_to_its_limits() {
        let turns = [0.0, 25.0, 200.0, 400.0, 6400.0].map(|gbits| Window::of_link(gbits).turns(256 << 10));
        assert_eq!(turns, [0, 2, 19, 38, 64]);
        assert_eq!([0, 64].map(|bytes| Window::of_link(200.0).turns(bytes)), [0, MAX_TURNS]);
    }
}
