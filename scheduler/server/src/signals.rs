//! Signals that users send to jobs. They are forwarded but never stored, because after an outage
//! they would arrive too late.

use crate::convert;
use crate::select::Selection;
use firefly_proto::scheduler as wire;
use firefly_types::{ErrorKind, NodeId, Rank};
use scheduler_core::{Core, Job, JobState, LAST_SIGNAL, RankState, Stage};
use tonic::Status;

/// An order for each running rank. Fails if any node is disconnected, so that either all ranks get
/// the signal or none does.
pub(crate) fn orders(
    core: &Core,
    selected: &Selection,
    request: &wire::SignalJobRequest,
) -> Result<Vec<(NodeId, wire::AgentOrder)>, Status> {
    let wire::SignalJobRequest { signal, receivers, key, .. } = *request;
    if !(1..=LAST_SIGNAL).contains(&signal) {
        let what = format!("invalid signal {signal}: use a number from 1 to {LAST_SIGNAL}");
        return Err(convert::status(ErrorKind::InvalidArgument, what));
    }
    let jobs = selected.jobs().iter().filter_map(|id| core.job(*id));
    let mut orders = Vec::new();
    for job in jobs.filter(|job| matches!(job.state, JobState::Running | JobState::Suspending)) {
        let Some(attempt) = job.attempt() else { continue };
        for slot in
            attempt.ranks.iter().filter(|slot| matches!(slot.state, RankState::Held | RankState::Running))
        {
            if !core.node(slot.node).is_some_and(|node| node.connected) {
                let what =
                    format!("no signal was sent: node {} of {} is not connected", slot.node, job.label());
                return Err(convert::status(ErrorKind::Unsupported, what));
            }
            let (job_id, epoch, rank) = (job.id.0, attempt.epoch.0, slot.rank.0);
            let order = wire::agent_order::Order::Signal(wire::SignalRank {
                job_id,
                epoch,
                rank,
                signal,
                receivers,
                key,
            });
            orders.push((slot.node, wire::AgentOrder { order: Some(order) }));
        }
    }
    if orders.is_empty() {
        let what = format!("no signal was sent: {} is not running", selected.label(core));
        return Err(convert::status(ErrorKind::Unsupported, what));
    }
    Ok(orders)
}

/// The order that times a rank's warning signal by the job's current limit. `None` if no signal is to come.
pub(crate) fn time_left_order(job: &Job, rank: Rank) -> Option<wire::AgentOrder> {
    let attempt = job.attempt().filter(|attempt| !matches!(attempt.stage, Stage::Ending | Stage::Ended))?;
    let time_left_ms = job.unused_limit_ms();
    let order = wire::SetTimeLeft { job_id: job.id.0, epoch: attempt.epoch.0, rank: rank.0, time_left_ms };
    (job.spec.warn_signal > 0)
        .then_some(wire::AgentOrder { order: Some(wire::agent_order::Order::TimeLeft(order)) })
}

/// [`time_left_order`] for every rank of the jobs.
pub(crate) fn time_left_orders(
    core: &Core,
    jobs: &[firefly_types::JobId],
) -> Vec<(NodeId, wire::AgentOrder)> {
    let mut orders = Vec::new();
    for job in jobs.iter().filter_map(|id| core.job(*id)) {
        let slots = job.attempt().into_iter().flat_map(|attempt| &attempt.ranks);
        orders.extend(slots.filter_map(|slot| Some((slot.node, time_left_order(job, slot.rank)?))));
    }
    orders
}
