//! The agents that are refused because their node ID belongs to another machine.

use firefly_types::{Nanos, NodeId};
use std::collections::HashMap;
use std::time::Duration;

/// A copy that has not tried to register for this long is no longer reported.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// The last refusal for each node ID. They are not stored, because a refused agent retries.
#[derive(Default)]
pub(crate) struct RefusedCopies(HashMap<NodeId, (String, Nanos)>);

impl RefusedCopies {
    pub(crate) fn set(&mut self, node: NodeId, problem: Option<String>, now: Nanos) {
        let Some(problem) = problem else {
            self.0.remove(&node);
            return;
        };
        if self.problem(node, now).is_none() {
            tracing::warn!("{problem}");
        }
        self.0.insert(node, (problem, now));
    }

    pub(crate) fn problem(&self, node: NodeId, now: Nanos) -> Option<&String> {
        self.0.get(&node).filter(|(_, heard)| now.since(*heard) < COPY_TIMEOUT).map(|(problem, _)| problem)
    }
}
