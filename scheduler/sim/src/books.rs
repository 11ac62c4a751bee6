//! The simulator's own books: where every GPU was at every moment, seen from the nodes, and what
//! every attempt did with its GPUs, seen from the jobs. Both must come to the same sum; neither
//! reads the core's accounts.

use crate::task::Size;
use serde::{Deserialize, Serialize};

/// What held GPUs did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Use {
    /// Work that nobody had to repeat.
    Useful,
    /// Work after the last checkpoint before a fault.
    Lost,
    /// From placing to running, and loading.
    Start,
    /// Saving for a suspension.
    Save,
    /// Standing still: broken, hung or without storage, until somebody noticed.
    Stuck,
    /// From the order to stop to the last process's end.
    Stop,
}

impl Use {
    /// All.
    pub const ALL: [Use; 6] = [Use::Useful, Use::Start, Use::Save, Use::Stop, Use::Stuck, Use::Lost];

    /// For people.
    pub fn label(self) -> &'static str {
        match self {
            Use::Useful => "useful work",
            Use::Lost => "work lost to faults",
            Use::Start => "starting and loading",
            Use::Save => "checkpointing for preemption",
            Use::Stuck => "stalled",
            Use::Stop => "stopping",
        }
    }
}

/// Points of a curve.
pub(crate) const POINTS: usize = 240;

/// One point: an average over its part of the window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Point {
    /// Hours since the beginning of the window.
    pub hour: f64,
    /// GPUs held, as a part of all.
    pub held: f64,
    /// GPUs of nodes out of service.
    pub out: f64,
    /// Jobs waiting.
    pub waiting: f64,
}

/// Sums over the window, in GPU-milliseconds where nothing else is said.
#[derive(Clone, Debug)]
pub(crate) struct Books {
    from: u64,
    to: u64,
    now: u64,
    gpus: u64,
    held: u64,
    out: u64,
    busy_nodes: u64,
    waiting: [u64; Size::ALL.len()],
    pub(crate) held_ms: u64,
    pub(crate) out_ms: u64,
    pub(crate) busy_node_ms: u64,
    /// While at least one job waited.
    pub(crate) contended_ms: u64,
    pub(crate) contended_held_ms: u64,
    uses: [u64; Use::ALL.len()],
    curve: Vec<[u64; 3]>,
}

impl Books {
    pub(crate) fn new(from: u64, to: u64, gpus: u64) -> Self {
        Self {
            from,
            to,
            now: 0,
            gpus,
            held: 0,
            out: 0,
            busy_nodes: 0,
            waiting: [0; Size::ALL.len()],
            held_ms: 0,
            out_ms: 0,
            busy_node_ms: 0,
            contended_ms: 0,
            contended_held_ms: 0,
            uses: [0; Use::ALL.len()],
            curve: vec![[0; 3]; POINTS],
        }
    }

    /// Whether what happens now counts.
    pub(crate) fn open(&self, now: u64) -> bool {
        now >= self.from
    }

    /// Milliseconds of `a..b` within the window.
    pub(crate) fn clip(&self, a: u64, b: u64) -> u64 {
        b.min(self.to).saturating_sub(a.max(self.from))
    }

    fn part(&self) -> u64 {
        ((self.to - self.from) / POINTS as u64).max(1)
    }

    /// Nothing has changed until `now`.
    pub(crate) fn advance(&mut self, now: u64) {
        let ms = self.clip(self.now, now);
        if ms > 0 {
            self.held_ms += self.held * ms;
            self.out_ms += self.out * ms;
            self.busy_node_ms += self.busy_nodes * ms;
            let waiting: u64 = self.waiting.iter().sum();
            if waiting > 0 {
                self.contended_ms += ms;
                self.contended_held_ms += self.held * ms;
            }
            let (mut at, end, part) = (self.now.max(self.from), now.min(self.to), self.part());
            while at < end {
                let index = ((at - self.from) / part) as usize;
                let next = end.min(self.from + (index as u64 + 1) * part);
                if let Some(point) = self.curve.get_mut(index) {
                    for (sum, value) in point.iter_mut().zip([self.held, self.out, waiting]) {
                        *sum += value * (next - at);
                    }
                }
                at = next;
            }
        }
        self.now = self.now.max(now);
    }

    /// A node goes from one standing to another: GPUs held, GPUs out of service, busy or not.
    pub(crate) fn node(&mut self, now: u64, before: (u64, u64, bool), after: (u64, u64, bool)) {
        self.advance(now);
        self.held = self.held + after.0 - before.0;
        self.out = self.out + after.1 - before.1;
        self.busy_nodes = self.busy_nodes + u64::from(after.2) - u64::from(before.2);
    }

    pub(crate) fn waits(&mut self, now: u64, size: Size, more: bool) {
        self.advance(now);
        let n = &mut self.waiting[size as usize];
        *n = if more { *n + 1 } else { *n - 1 };
    }

    /// Held GPUs did this for so many GPU-milliseconds, clipped already.
    pub(crate) fn used(&mut self, what: Use, gpu_ms: u64) {
        self.uses[what as usize] += gpu_ms;
    }

    pub(crate) fn used_for(&self, what: Use) -> u64 {
        self.uses[what as usize]
    }

    /// All GPU-time that has passed in the window.
    pub(crate) fn all_ms(&self) -> u64 {
        self.gpus * self.clip(0, self.now)
    }

    /// What passed in the window, in milliseconds.
    pub(crate) fn passed_ms(&self) -> u64 {
        self.clip(0, self.now)
    }

    /// Both views of the same GPUs agree.
    pub(crate) fn check(&self) -> Result<(), String> {
        let uses: u64 = self.uses.iter().sum();
        if uses != self.held_ms {
            return Err(format!("nodes were held for {} GPU-ms, jobs account for {uses}", self.held_ms));
        }
        if self.held_ms + self.out_ms > self.all_ms() {
            return Err(format!("{} GPU-ms held and {} out of {}", self.held_ms, self.out_ms, self.all_ms()));
        }
        Ok(())
    }

    pub(crate) fn curve(&self) -> Vec<Point> {
        let part = self.part();
        let passed = self.passed_ms();
        let points = self.curve.iter().enumerate().filter(|(i, _)| (*i as u64 + 1) * part <= passed);
        let of = |ms: u64, all: u64| ms as f64 / (all * part).max(1) as f64;
        let point = |(i, p): (usize, &[u64; 3])| Point {
            hour: (i as f64 + 0.5) * part as f64 / 3_600_000.0,
            held: of(p[0], self.gpus),
            out: of(p[1], self.gpus),
            waiting: of(p[2], 1),
        };
        points.map(point).collect()
    }
}
