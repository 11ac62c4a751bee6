//! The stored goodput of one job: its known time by day, part and node, weighted by its allocation.

use super::history::History;
use super::meter::{AttemptEnd, Meter, Resumption};
use super::timeline::{Change, Label};
use super::{Part, Split};
use firefly_proto::scheduler::{Incident, RankActivity};
use serde::{Deserialize, Serialize};

const DAY_MS: u64 = 86_400_000;
/// As many as a job's record keeps.
const MAX_ATTEMPTS: usize = 16;

/// Resources that an attempt holds from its placement on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    pub slots: u64,
    pub gpus: u64,
    /// Unix milliseconds. `None` while they are held.
    pub released_at: Option<u64>,
}

/// The time of one part on one day.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Counted from 1970, in UTC.
    pub day: u32,
    pub part: Part,
    /// The node that caused the loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<u32>,
    pub slot_ms: u64,
    pub gpu_ms: u64,
}

/// At most one entry for each day, part and node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entries(Vec<Entry>);

impl Entries {
    pub fn as_slice(&self) -> &[Entry] {
        &self.0
    }

    pub fn add(&mut self, more: &Entry) {
        let entry = self.entry(more.day, (more.part, more.node));
        entry.slot_ms = entry.slot_ms.saturating_add(more.slot_ms);
        entry.gpu_ms = entry.gpu_ms.saturating_add(more.gpu_ms);
    }

    fn entry(&mut self, day: u32, (part, node): Label) -> &mut Entry {
        let found = self.0.iter().rposition(|it| (it.day, it.part, it.node) == (day, part, node));
        let index = found.unwrap_or_else(|| {
            self.0.push(Entry { day, part, node, slot_ms: 0, gpu_ms: 0 });
            self.0.len() - 1
        });
        &mut self.0[index]
    }
}

/// Slot time and GPU time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    pub slots: Split,
    pub gpus: Split,
}

impl Totals {
    pub fn add(&mut self, entry: &Entry) {
        self.slots.add(entry.part, entry.slot_ms);
        self.gpus.add(entry.part, entry.gpu_ms);
    }

    fn subtract(&mut self, entry: &Entry) {
        self.slots.subtract(entry.part, entry.slot_ms);
        self.gpus.subtract(entry.part, entry.gpu_ms);
    }
}

/// The known time of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptTotals {
    pub epoch: u32,
    pub slots: u32,
    pub slot_ms: Split,
    /// `None` if it is unknown.
    pub repeated_steps: Option<u64>,
    pub lacks_probe: bool,
}

/// The attempt that is running.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Current {
    placed_at: u64,
    shares: Vec<Share>,
    known: Totals,
    meter: Meter,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    /// The latest attempt that has begun.
    epoch: u32,
    entries: Entries,
    /// The latest ended attempts that have known time.
    attempts: Vec<AttemptTotals>,
    /// The sums over all ended attempts.
    repeated_steps: u64,
    has_uncertain_steps: bool,
    lacks_probe: bool,
    history: History,
    #[serde(skip_serializing_if = "Option::is_none")]
    current: Option<Box<Current>>,
}

impl Ledger {
    /// The latest attempt that has begun.
    pub fn epoch(&self) -> u32 {
        self.epoch
    }

    pub fn is_running(&self) -> bool {
        self.current.is_some()
    }

    pub fn entries(&self) -> &[Entry] {
        self.entries.as_slice()
    }

    /// `None` if it is unknown.
    pub fn repeated_steps(&self) -> Option<u64> {
        let meter = self.current.as_ref().map(|current| &current.meter);
        let is_uncertain = self.has_uncertain_steps || meter.is_some_and(|meter| meter.has_uncertain_steps);
        let has_steps = self.entries().iter().any(|it| matches!(it.part, Part::Productive | Part::Repeated));
        let steps = self.repeated_steps.saturating_add(meter.map_or(0, |meter| meter.repeated_steps));
        (has_steps && !is_uncertain).then_some(steps)
    }

    /// Whether some steps ran without the probe.
    pub fn lacks_probe(&self) -> bool {
        self.lacks_probe || self.current.as_ref().is_some_and(|current| current.meter.lacks_probe)
    }

    pub fn attempt(&self, epoch: u32) -> Option<AttemptTotals> {
        match &self.current {
            Some(current) if epoch == self.epoch => Some(current.totals(epoch)),
            _ => self.attempts.iter().find(|attempt| attempt.epoch == epoch).copied(),
        }
    }

    /// Adds an attempt that began and ended without this ledger.
    pub fn skip_attempt(&mut self, epoch: u32, end: AttemptEnd) {
        self.epoch = epoch;
        self.has_uncertain_steps |= self.history.has_steps() && end.run_ms > 0;
        self.history.add_unobserved(end.run_ms, end.reported_step);
        self.history.suspect = end.failed_node;
    }

    /// `is_new`: the attempt has just been placed, so no report has been missed.
    pub fn begin_attempt(&mut self, epoch: u32, placed_at: u64, shares: Vec<Share>, is_new: bool) {
        let meter = Meter::new(placed_at, self.history, is_new);
        self.epoch = epoch;
        self.current = Some(Box::new(Current { placed_at, shares, known: Totals::default(), meter }));
    }

    /// Takes a report of the running attempt, and adds the newly known time to `totals`. `shares` is called
    /// only if there is any. Returns the resume point at the first step after a restart.
    pub fn observe(
        &mut self,
        activity: &RankActivity,
        incidents: &[Incident],
        shares: impl FnOnce() -> Vec<Share>,
        now: u64,
        totals: &mut Totals,
    ) -> Option<Resumption> {
        let current = self.current.as_mut().filter(|_| activity.epoch == self.epoch)?;
        let resumption = current.meter.observe(activity, &incidents_of(self.epoch, incidents), now);
        let changes = current.meter.take_changes();
        if !changes.is_empty() {
            current.shares = shares();
        }
        changes.iter().for_each(|change| current.apply(change, &mut self.entries, totals));
        resumption
    }

    /// Ends the running attempt, and adds its remaining time to `totals`, the unknown time included.
    /// `shares` is empty if the job's record no longer has them.
    pub fn end_attempt(
        &mut self,
        end: AttemptEnd,
        incidents: &[Incident],
        shares: Vec<Share>,
        totals: &mut Totals,
    ) {
        let Some(mut current) = self.current.take() else { return };
        if !shares.is_empty() {
            current.shares = shares;
        }
        self.history = current.meter.finish(end, &incidents_of(self.epoch, incidents));
        for change in current.meter.take_changes() {
            current.apply(&change, &mut self.entries, totals);
        }
        let (slot_ms, gpu_ms) = weigh(&current.shares, current.placed_at, end.at);
        totals.slots.add(Part::Unknown, slot_ms.saturating_sub(current.known.slots.total()));
        totals.gpus.add(Part::Unknown, gpu_ms.saturating_sub(current.known.gpus.total()));
        self.repeated_steps = self.repeated_steps.saturating_add(current.meter.repeated_steps);
        self.has_uncertain_steps |= current.meter.has_uncertain_steps;
        self.lacks_probe |= current.meter.lacks_probe;
        if current.known.slots.total() > 0 {
            self.attempts.drain(..self.attempts.len().saturating_sub(MAX_ATTEMPTS - 1));
            self.attempts.push(current.totals(self.epoch));
        }
        // The scheduler keeps hundreds of thousands of finished jobs.
        self.attempts.shrink_to_fit();
        self.entries.0.shrink_to_fit();
    }
}

fn incidents_of(epoch: u32, incidents: &[Incident]) -> Vec<&Incident> {
    incidents.iter().filter(|incident| incident.epoch == epoch).collect()
}

/// The slot time and the GPU time of an interval.
fn weigh(shares: &[Share], from: u64, until: u64) -> (u64, u64) {
    shares.iter().fold((0, 0), |(slot_ms, gpu_ms), share| {
        let ms = share.released_at.map_or(until, |released| released.min(until)).saturating_sub(from);
        (slot_ms + share.slots * ms, gpu_ms + share.gpus * ms)
    })
}

impl Current {
    fn totals(&self, epoch: u32) -> AttemptTotals {
        let known = self.known.slots;
        let has_steps = known.get(Part::Productive) > 0 || known.get(Part::Repeated) > 0;
        AttemptTotals {
            epoch,
            slots: u32::try_from(self.shares.iter().map(|share| share.slots).sum::<u64>())
                .unwrap_or(u32::MAX),
            slot_ms: known,
            repeated_steps: (has_steps && !self.meter.has_uncertain_steps)
                .then_some(self.meter.repeated_steps),
            lacks_probe: self.meter.lacks_probe,
        }
    }

    fn apply(&mut self, change: &Change, entries: &mut Entries, totals: &mut Totals) {
        let mut from = change.from;
        while from < change.until {
            let until = change.until.min((from / DAY_MS + 1) * DAY_MS);
            let day = u32::try_from(from / DAY_MS).unwrap_or(u32::MAX);
            let (slot_ms, gpu_ms) = weigh(&self.shares, from, until);
            let entry = |(part, node): Label| Entry { day, part, node, slot_ms, gpu_ms };
            if change.old.0 != Part::Unknown {
                let old = entries.entry(day, change.old);
                old.slot_ms = old.slot_ms.saturating_sub(slot_ms);
                old.gpu_ms = old.gpu_ms.saturating_sub(gpu_ms);
                self.known.subtract(&entry(change.old));
                totals.subtract(&entry(change.old));
            }
            if change.new.0 != Part::Unknown {
                entries.add(&entry(change.new));
                self.known.add(&entry(change.new));
                totals.add(&entry(change.new));
            }
            from = until;
        }
    }
}
