//! The one decision of whose fault a rank's exit was. `restart.rs` maps the cause to its consequence.

use crate::fault_actions::HangAction;
use crate::job::{DETAIL_BYTES, EndCause, Exit, Job, Stage};
use crate::state::{Core, Out, planted, reached};
use crate::time::Now;
use firefly_types::{JobId, NodeId};
use std::time::Duration;

/// Failures of two users' jobs on a node within this time may have one cause.
const SHARED_FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Run time without a fault that resets `max_fault_requeues`. Unchanged trainers report no checkpoints.
const FAULT_FREE_RUN_MS: u64 = 12 * 3_600_000;
/// A hang that is detected later than this after a change of address has another cause.
const MAX_ADDRESS_CHANGE_AGE_MS: u64 = 15 * 60_000;

/// The fault of the node, its mounts or its network that an exit shows, with the evidence if it is circumstantial.
fn external_fault(exit: &Exit, stage: Stage) -> Option<(EndCause, Option<&str>)> {
    // Without a code and a signal, the command never ran or its shim is gone.
    let has_no_status = exit.code.is_none() && exit.signal.is_none();
    match stage {
        Stage::Preparing if has_no_status => Some((EndCause::HostFault, None)),
        Stage::Running | Stage::Suspending if has_no_status => Some((EndCause::NodeLost, None)),
        Stage::Running | Stage::Suspending | Stage::Ending if exit.node_failed => {
            Some((EndCause::NodeLost, None))
        }
        _ if exit.out_of_memory => None,
        _ if !exit.storage_fault.is_empty() => Some((EndCause::StorageFault, Some(&exit.storage_fault))),
        _ if !exit.network_fault.is_empty() => Some((EndCause::NetworkFault, Some(&exit.network_fault))),
        _ => None,
    }
}

impl Core {
    /// Ends the attempt if the exit is a failure, or corrects the cause of an attempt that is ending. A rank often fails
    /// because of a peer, whose evidence arrives later. Returns false if the exit changes no cause.
    pub(crate) fn attribute_exit(
        &mut self,
        id: JobId,
        node: NodeId,
        exit: &Exit,
        reason: &str,
        now: Now,
        out: &mut Out,
    ) -> bool {
        let Some((job, attempt)) = self.jobs.get(&id).and_then(|job| Some((job, job.attempt()?))) else {
            return false;
        };
        let is_error = exit.code != Some(0) || exit.signal.is_some();
        let is_first_failure = match attempt.stage {
            Stage::Preparing => true,
            Stage::Running => is_error,
            // A program that was signalled to save may exit in any way.
            Stage::Suspending => {
                is_error
                    && !self.is_suspension(job, exit)
                    && attempt.suspend.as_ref().is_none_or(|s| s.signal == 0)
            }
            Stage::Ending | Stage::Ended => false,
        };
        let is_charged =
            is_first_failure || matches!(attempt.cause, Some(EndCause::RankFailed | EndCause::Hang));
        let limit = self.policy.max_fault_requeues;
        let ran_ms = job.ran(now.mono);
        let requeues = if ran_ms.saturating_sub(job.ran_ms_at_fault) < FAULT_FREE_RUN_MS {
            job.fault_requeues
        } else {
            0
        };
        let is_within_limit = requeues < limit || planted!(self, FaultRequeuesUnbounded);
        let (cause, reason) = match external_fault(exit, attempt.stage) {
            Some((cause, None)) => (cause, reason.to_owned()),
            Some((cause, Some(evidence))) if is_charged => {
                let failure = if is_first_failure { reason } else { &attempt.end_reason };
                let reason = format!(
                    "{failure}; on {node}, {}",
                    &evidence[..evidence.floor_char_boundary(DETAIL_BYTES)]
                );
                match is_within_limit {
                    true => (cause, reason),
                    false => (
                        EndCause::RankFailed,
                        format!("{reason} (the limit of {limit} requeues after such faults is reached)"),
                    ),
                }
            }
            _ if is_first_failure => (EndCause::RankFailed, reason.to_owned()),
            _ => return false,
        };
        match cause {
            EndCause::HostFault => {
                self.blame(node, id, &reason, now, out);
                if exit.node_failed {
                    let advice = format!("{}; run `ff node uncordon {node}` once this is fixed", exit.detail);
                    self.auto_cordon(node, &advice, now, out);
                }
            }
            EndCause::StorageFault | EndCause::NetworkFault => {
                reached!(self, "failures with evidence");
                let Some(job) = self.jobs.get_mut(&id) else { return false };
                (job.fault_requeues, job.ran_ms_at_fault) = (requeues + 1, ran_ms);
                // Most outages are brief or affect all nodes, so only a repetition is held against this one.
                if job.attempts.iter().rev().nth(1).is_some_and(|previous| previous.end_reason == reason) {
                    self.avoid(node, id, now, out);
                }
                self.request_checks(node, now);
            }
            EndCause::RankFailed if is_first_failure => self.note_failure(node, id, now),
            _ => {}
        }
        self.begin_end(id, cause, reason, now, out);
        true
    }

    /// Requeues a running job that hangs after one of its nodes got a new address. The old connections would otherwise
    /// take 30 minutes to time out. A job that makes progress, as over InfiniBand, is left alone.
    pub(crate) fn stalled(&mut self, id: JobId, now: Now, out: &mut Out) {
        let job = self
            .jobs
            .get(&id)
            .filter(|job| job.spec.hang_action_or(HangAction::Restart) == HangAction::Restart);
        let Some(attempt) = job.and_then(Job::attempt) else { return };
        let since = attempt.started_unix_ms.max(now.unix_ms.saturating_sub(MAX_ADDRESS_CHANGE_AGE_MS));
        let has_new_address = |id: &NodeId| {
            self.nodes.get(id).is_some_and(|node| node.record.address_changed_unix_ms > since)
                || planted!(self, AnyStallRequeued)
        };
        if let Some(node) = attempt.seats.iter().map(|seat| seat.node).find(has_new_address) {
            reached!(self, "hangs after a change of address");
            let reason = format!("the job hangs; the address of {node} has changed");
            self.begin_end(id, EndCause::NetworkFault, reason, now, out);
        }
    }

    fn note_failure(&mut self, id: NodeId, job: JobId, now: Now) {
        let (Some(node), Some(job)) = (self.nodes.get_mut(&id), self.jobs.get(&job)) else { return };
        let previous = node.last_failure.replace((now.mono, job.spec.user.clone()));
        if previous
            .is_some_and(|(at, user)| user != job.spec.user && now.mono.since(at) < SHARED_FAILURE_WINDOW)
        {
            self.request_checks(id, now);
        }
    }

    /// Keeps new ranks off a node until it has run its health checks.
    fn request_checks(&mut self, id: NodeId, now: Now) {
        if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.record.info.has_check_requests) {
            reached!(self, "requested checks");
            node.check_request.get_or_insert(now.mono.0);
            self.reindex(id);
        }
    }
}
