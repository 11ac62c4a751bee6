//! What follows for a job's roles when one of them ends.
//!
//! * An attempt of the main role takes all others with it, and is over only when they are. The main role's policy then
//!   decides whether the job ends or all roles wait for room together.
//! * Another role that fails restarts alone, within its own `max_restarts`. It does so at once, on its nodes and ports,
//!   because the other roles were given those addresses. For that it holds its seats until its whole attempt has ended.
//! * If that is impossible, the main role's attempt ends. So no role waits for room while another holds some.

use crate::fault_actions::HangAction;
use crate::job::{EndCause, Job, JobState, Stage};
use crate::node::NodeState;
use crate::refusal::Refusal;
use crate::restart::{Verdict, verdict};
use crate::state::{Core, Out, planted, reached};
use crate::time::Now;
use firefly_types::{JobId, NodeId};

impl Core {
    /// All roles of a job, starting with the main one. A job without roles is its only one.
    pub fn roles<'a>(&'a self, job: &Job) -> impl Iterator<Item = &'a Job> + use<'a> {
        job.role_ids().filter_map(|id| self.jobs.get(&id))
    }

    pub(crate) fn main_role(&self, id: JobId) -> JobId {
        self.jobs.get(&id).map_or(id, Job::main_role)
    }

    /// The other roles, if this is a main role.
    pub(crate) fn side_roles(&self, id: JobId) -> Vec<JobId> {
        let main = self.jobs.get(&id).filter(|job| !job.spec.is_side_role());
        main.into_iter().flat_map(|job| job.role_ids().skip(1)).collect()
    }

    /// Refuses a request that names one role and would affect the main one.
    pub(crate) fn check_whole_job(&self, id: JobId, operation: &str) -> Result<(), Refusal> {
        let main = self.main_role(id);
        if main == id {
            return Ok(());
        }
        Err(Refusal::NotNow(format!(
            "cannot {operation} {id} alone: it is a role of {main}; {operation} {main} with all its roles"
        )))
    }

    fn stage(&self, id: JobId) -> Option<Stage> {
        self.jobs.get(&id)?.attempt().map(|attempt| attempt.stage)
    }

    /// Whether a main role must wait for others before its attempt is over.
    pub(crate) fn has_live_roles(&self, id: JobId) -> bool {
        self.side_roles(id)
            .into_iter()
            .any(|role| self.stage(role).is_some_and(|stage| stage != Stage::Ended))
    }

    /// Passes the beginning of an attempt's end on to the job's other roles.
    pub(crate) fn end_with_role(
        &mut self,
        id: JobId,
        cause: EndCause,
        reason: String,
        now: Now,
        out: &mut Out,
    ) {
        let main = self.main_role(id);
        if id != main && verdict(cause) == Verdict::Foreign && self.stage(main) == Some(Stage::Ending) {
            // A trainer fails for its lost server before the scheduler has noticed the loss.
            self.begin_end(main, cause, reason, now, out);
        } else if !planted!(self, RolesOutliveJob) {
            for role in self.side_roles(id) {
                self.begin_end(
                    role,
                    EndCause::Stopped,
                    "it was stopped, because the main role has ended".into(),
                    now,
                    out,
                );
            }
        }
    }

    /// Decides what follows from the end of a side role's attempt.
    pub(crate) fn side_role_ended(&mut self, id: JobId, cause: EndCause, now: Now, out: &mut Out) {
        self.return_idle_seats(id, now);
        let Some(job) = self.jobs.get(&id) else { return };
        let (main, evidence) =
            (job.main_role(), job.attempt().map(|a| a.end_reason.clone()).unwrap_or_default());
        let reason = format!("role {}: {evidence}", job.role_name());
        let is_hang_restart = cause == EndCause::Hang
            && job.spec.hang_action(&self.policy) == HangAction::Restart
            && job.hang_restarts < self.policy.max_hang_restarts;
        let may_restart = match verdict(cause) {
            Verdict::Own => is_hang_restart || job.failures < job.spec.max_restarts,
            Verdict::Foreign => !job.spec.no_requeue && job.unstable < self.policy.max_unstable_attempts,
            Verdict::Final(_) | Verdict::Later => false,
        };
        let (nodes, can_save) = (self.same_nodes(job, now), job.spec.suspendable);
        let stage = self.stage(main);
        let Some(job) = self.jobs.get_mut(&id) else { return };
        (job.state, job.reason) = (JobState::Pending, format!("attempt {} ended: {evidence}", job.epoch().0));
        if let Some(nodes) = nodes.filter(|_| may_restart && stage == Some(Stage::Running)) {
            job.hang_restarts += u64::from(is_hang_restart);
            job.failures += u32::from(verdict(cause) == Verdict::Own && !is_hang_restart);
            return self.restart_alone(id, &nodes, now, out);
        }
        self.settle(id);
        self.enqueue(id, now, out);
        match stage {
            Some(Stage::Ending) => self.end_if_over(main, now, out),
            // A trainer that is saving may finish that.
            _ if cause == EndCause::Completed || stage == Some(Stage::Suspending) => {}
            Some(Stage::Running) if may_restart && can_save => {
                self.suspend(main, format!("{reason}; it cannot restart on its nodes"), false, now, out);
            }
            _ if may_restart && verdict(cause) == Verdict::Own => {
                self.begin_end(
                    main,
                    EndCause::NodeLost,
                    format!("{reason}; it cannot restart on its nodes"),
                    now,
                    out,
                );
            }
            _ => {
                let exit_code = self.jobs.get(&id).and_then(|job| job.attempt()?.exit_code);
                if let Some(attempt) = self.jobs.get_mut(&main).and_then(|job| job.attempts.last_mut()) {
                    attempt.exit_code = exit_code;
                }
                self.begin_end(main, cause, reason, now, out);
            }
        }
    }

    /// The nodes of a role's ended attempt, if it can run there again now. The steps of a batch script cannot.
    fn same_nodes(&self, job: &Job, now: Now) -> Option<Vec<NodeId>> {
        let attempt = job.attempt().filter(|a| a.tally.lost == 0 && !a.needs_fence && !job.spec.batch)?;
        let is_usable = |id: &NodeId| {
            let is_avoided = job.avoid.get(id).is_some_and(|until| *until > now.unix_ms);
            self.nodes.get(id).is_some_and(|node| {
                node.state() == NodeState::Ready && node.has_room(&job.spec.request(), job.spec.whole())
            }) && !is_avoided
        };
        Some(Vec::from_iter(attempt.seats.iter().map(|seat| seat.node)))
            .filter(|nodes| nodes.iter().all(is_usable))
    }

    fn restart_alone(&mut self, id: JobId, nodes: &[NodeId], now: Now, out: &mut Out) {
        reached!(self, "roles restarted alone");
        let Some((job, before)) = self.jobs.get(&id).and_then(|job| Some((job, job.attempt()?.clone())))
        else {
            return;
        };
        // A head that has seen the role leave must wait for it again.
        let heads = Vec::from_iter(nodes.iter().filter_map(|node| self.nodes.get(node)?.held_for));
        if let Some(reservation) =
            self.reservations.get_mut(&job.spec.group).filter(|r| heads.contains(&r.job))
        {
            reservation.stale = true;
        }
        self.start(id, nodes, None, now, out);
        if let Some(attempt) = self.jobs.get_mut(&id).and_then(|job| job.attempts.last_mut()) {
            attempt.master_port = before.master_port;
            attempt.ranks.iter_mut().zip(before.ranks).for_each(|(slot, before)| slot.ports = before.ports);
        }
    }

    /// Gives the other roles of a job that has ended their final states. None of them has a live attempt.
    pub(crate) fn finish_side_roles(&mut self, main: JobId, state: JobState, now: Now, out: &mut Out) {
        for id in self.side_roles(main) {
            let attempt = self.jobs.get(&id).and_then(Job::attempt);
            let reason =
                attempt.map_or_else(|| format!("{main} has ended"), |attempt| attempt.end_reason.clone());
            let state = match attempt.and_then(|attempt| attempt.cause).map(verdict) {
                Some(Verdict::Own | Verdict::Foreign) => JobState::Failed,
                Some(Verdict::Final(JobState::Succeeded)) => JobState::Succeeded,
                _ if state == JobState::Succeeded => state,
                _ => JobState::Stopped,
            };
            self.finish(id, state, reason, now, out);
        }
    }
}
