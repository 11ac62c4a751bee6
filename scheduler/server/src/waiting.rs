//! What each pending job of a list waits for, in a few words. `ff job why` tells the whole.

use crate::actor::View;
use scheduler_core::{Binding, Change, Core, Dependency, Explanation, Job, JobState, counted};
use std::collections::HashMap;

/// Different requests that one list explains. A long queue has many jobs and few kinds of them;
/// beyond it only the look would cost, and it holds the scheduler up.
const MOST_EXPLAINED: usize = 100;
const FEW_EXPLAINED: usize = 10;

/// A reason in a few words, and as in `WhyReply.binding`.
type Reason = (String, &'static str);

/// Reasons found so far: jobs of one owner with equal requests wait for the same.
pub(crate) struct Reasons {
    known: HashMap<String, Reason>,
    most: usize,
}

impl Default for Reasons {
    fn default() -> Self {
        Self { known: HashMap::new(), most: MOST_EXPLAINED }
    }
}

impl Reasons {
    /// For a list that many look at all the time.
    pub(crate) fn few() -> Self {
        Self { most: FEW_EXPLAINED, ..Self::default() }
    }

    /// The reason; empty for a job that does not wait.
    pub(crate) fn of(&mut self, job: &Job, view: View<'_>) -> String {
        self.with_binding(job, view).0
    }

    /// The reason, for people and for programs.
    pub(crate) fn with_binding(&mut self, job: &Job, view: View<'_>) -> Reason {
        if !matches!(job.state, JobState::Pending | JobState::Held) {
            return Reason::default();
        }
        let reason = |e: Explanation| (short(&e, job, view.core), crate::convert::binding_to(&e.binding));
        let explain = || view.core.explain(job.id, view.now).map(reason).unwrap_or_default();
        if let Some(dependency) = job.waits_for.first().filter(|_| job.state == JobState::Pending) {
            // An explanation would count the jobs of each array that it depends on.
            return (dependency_text(dependency, view.core), "dependency");
        }
        let own = job.state == JobState::Held
            || !job.avoid.is_empty()
            || job.spec.role.is_some()
            || !job.spec.reservation.is_empty()
            || job.spec.pins.iter().any(|pin| !pin.is_taken())
            || job.not_before > view.now.mono
            || job.attempt().is_some_and(|attempt| attempt.needs_fence)
            || job.unproven().next().is_some();
        if own {
            // A reason of its own costs no look at nodes, a history with them is rare.
            return explain();
        }
        let spec = &job.spec;
        let kind = format!(
            "{} {:?} {:?} {} {} {:?} {} {} {} {:?}",
            job.priority,
            spec.user,
            spec.group,
            spec.nodes,
            spec.request(),
            spec.hardware,
            spec.whole(),
            spec.suspendable,
            spec.one_zone,
            job.array.map(|(first, _)| first),
        );
        if let Some(reason) = self.known.get(&kind) {
            return reason.clone();
        }
        if self.known.len() >= self.most {
            return ("its turn".into(), "behind");
        }
        let reason = explain();
        self.known.insert(kind, reason.clone());
        reason
    }
}

fn dependency_text(dependency: &Dependency, core: &Core) -> String {
    let event = if dependency.start_delay_ms.is_some() { "start" } else { "end" };
    format!("the {event} of {}", core.label_of(dependency))
}

/// An explanation in a few words, to be read after "waits for".
fn short(explanation: &Explanation, job: &Job, core: &Core) -> String {
    match (&explanation.binding, &explanation.change) {
        (Binding::None, _) => "nothing: it starts now".into(),
        (Binding::Held, _) => "release of its hold".into(),
        (Binding::MainRole(main), _) => format!("the end or a restart of {main}"),
        (Binding::Dependency(_), _) => core
            .job(job.main_role())
            .unwrap_or(job)
            .waits_for
            .first()
            .map(|d| dependency_text(d, core))
            .unwrap_or_default(),
        (Binding::Unproven, _) => match explanation.latest.zip(job.unproven().next()) {
            Some((left, slot)) => format!("the lost node {}, at most {} s", slot.node, left.as_secs()),
            None => "the fence of its last attempt".into(),
        },
        (Binding::Delay, _) => match explanation.latest {
            Some(left) if job.attempts.is_empty() => {
                format!("its start time, in {} s", left.as_secs() + 1)
            }
            Some(left) => format!("its restart in {} s", left.as_secs() + 1),
            None => "its pinned snapshots".into(),
        },
        (Binding::Array, _) => "other jobs of its array".into(),
        (Binding::Quota, Change::Quota { user, .. }) if !user.is_empty() => format!("quota of {user}"),
        (Binding::Quota, _) => "quota".into(),
        (Binding::Budget, _) => format!("a higher budget of the team {}", job.team),
        (Binding::Reservation, _) => "the start or end of a reservation".into(),
        (Binding::CrossZone, _) => "free nodes in one zone".into(),
        (Binding::TooFewNodes, Change::MoreNodes(more)) => {
            format!("{} of sufficient size", counted(more, "more node"))
        }
        (Binding::TooFewNodes, _) => "more nodes of sufficient size".into(),
        (Binding::Maintenance, _) => "the end of maintenance".into(),
        (Binding::Standbys, _) => "nodes: the free ones are reserved for restarts".into(),
        (Binding::Behind(other), _) => {
            format!("nodes: the free ones are reserved for {}", core.label(*other))
        }
        (Binding::NoRoom, Change::Free { jobs, .. }) if !jobs.is_empty() => {
            let first: Vec<String> = jobs.iter().take(3).map(|j| core.label(*j)).collect();
            let more = if jobs.len() > 3 { " …" } else { "" };
            format!("nodes of {}{more}", first.join(" "))
        }
        (Binding::NoRoom, _) => "free nodes".into(),
    }
}
