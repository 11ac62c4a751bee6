//! Signals that users send to jobs. They are forwarded but never stored, because after an outage
//! they would arrive too late.

use crate::convert;
use crate::select::Selection;
use firefly_proto::scheduler as wire;
use firefly_types::{ErrorKind, NodeId};
use scheduler_core::{Core, JobState, LAST_SIGNAL, RankState};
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
