//! The periods in which a node had acknowledged changes that were not committed.
//!
//! If the node reports a loss or is killed, each call of that period either took effect while it ran, or never. So a
//! change that is committed after another node has missed it is a violation, and so is a loss without a report.

use super::program::Absence;
use super::time::elapsed;
use crate::posix::{Call, History, Operation, Reply};
use firefly_types::lock;
use fs3_client::Fs3;
use fs3_core::leases::LEASE;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A message takes longer than this to fail, so a change that is ever at risk is seen.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Each can triple the states that the checker keeps.
const MAX_OPTIONAL_CHANGES: usize = 6;

/// Each period, and whether the node reported a loss in it.
pub(super) struct Uncommitted(Arc<Mutex<Vec<(Absence, bool)>>>);

impl Uncommitted {
    /// Samples the nodes until the run ends.
    pub(super) fn watch(nodes: Vec<(u32, Arc<Fs3>)>) -> Self {
        let periods: Arc<Mutex<Vec<(Absence, bool)>>> = Arc::default();
        let recorded = periods.clone();
        tokio::spawn(async move {
            let mut losses = vec![0; nodes.len()];
            loop {
                let begin = elapsed().as_nanos() as u64;
                tokio::time::sleep(SAMPLE_INTERVAL).await;
                let (mut periods, end) = (lock(&recorded), elapsed().as_nanos() as u64);
                for ((node, fs), known) in nodes.iter().zip(&mut losses) {
                    let has_loss = std::mem::replace(known, fs.stats().lost_changes) != *known;
                    match periods.iter_mut().rfind(|(period, _)| period.node == *node && period.end == begin)
                    {
                        _ if !has_loss && fs.uncommitted_changes() == 0 => {}
                        Some((period, had_loss)) => (period.end, *had_loss) = (end, *had_loss || has_loss),
                        None => periods.push((Absence { node: *node, begin, end }, has_loss)),
                    }
                }
            }
        });
        Self(periods)
    }

    /// The periods with a reported loss, and those in which a node was killed.
    pub(super) fn losses(&self, is_killed: impl Fn(u32) -> bool) -> Vec<Absence> {
        let last_sample = elapsed().saturating_sub(SAMPLE_INTERVAL).as_nanos() as u64;
        let periods = std::mem::take(&mut *lock(&self.0)).into_iter();
        let is_lost = |(period, has_loss): &(Absence, bool)| {
            *has_loss || (is_killed(period.node) && period.end >= last_sample)
        };
        periods.filter(is_lost).map(|(period, _)| period).collect()
    }
}

/// Gives the node's calls of that period an unknown result, and also all calls on files that it opened then.
/// Returns false if the checker would have too many combinations to try.
pub(super) fn make_optional(history: &mut History, loss: &Absence) -> bool {
    // The node's kernel may show the lost changes a little longer.
    let end = loss.end + LEASE.as_nanos() as u64;
    let is_within = |one: &Operation| one.node == loss.node && one.end >= loss.begin && one.begin <= end;
    let opened = |one: &Operation| if let Call::Open { fd, .. } = one.call { Some(fd) } else { None };
    let descriptors: Vec<_> =
        history.operations.iter().filter(|one| is_within(one)).filter_map(opened).collect();
    history.operations.retain_mut(|one| {
        let is_affected = is_within(one) || one.call.descriptor().is_some_and(|fd| descriptors.contains(&fd));
        !is_affected
            || one.call == Call::Death
            || !matches!(std::mem::replace(&mut one.reply, Reply::Unknown), Reply::Failed(_))
    });
    // A loss also discards earlier writes to the files that were written after it.
    let (call, reply) = (Call::Death, Reply::Done);
    history.push(Operation { node: loss.node, program: 0, begin: loss.begin, end, call, reply });
    let is_read = |call: &Call| {
        matches!(
            call,
            Call::Read { .. }
                | Call::Stat { .. }
                | Call::StatOpen { .. }
                | Call::List { .. }
                | Call::Close { .. }
        )
    };
    let is_optional =
        |one: &&Operation| one.end >= loss.begin && one.reply == Reply::Unknown && !is_read(&one.call);
    history.operations.iter().filter(is_optional).count() <= MAX_OPTIONAL_CHANGES
}

/// Ends the history at `cut`: later calls are removed, and running ones get an unknown result.
pub(super) fn truncate(history: &mut History, cut: u64) {
    history.operations.retain(|operation| operation.begin < cut);
    for operation in history.operations.iter_mut().filter(|one| one.end >= cut && one.call != Call::Death) {
        operation.reply = Reply::Unknown;
    }
}
