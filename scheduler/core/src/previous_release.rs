//! What the scheduler does only for release 0.5.0. The agent has a module of the same name.

use serde::{Serialize, Serializer};

/// `ff` submits a job with pins only if a trial request is refused with these words.
pub(crate) const INVALID_PINS: &str = "invalid pins";
/// `ff` submits a job with an entrypoint only if the refusal of a trial request has this addition.
pub(crate) const UNKNOWN_ENTRYPOINT: &str = ", so its entrypoint is unknown";

/// Stores a node's description with the flags that every agent has. After a rollback, the scheduler would otherwise
/// refuse jobs that need one of them until the agents have reconnected.
pub(crate) fn node_info<S: Serializer>(info: &impl Serialize, serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct WithFlags<T> {
        #[serde(flatten)]
        info: T,
        can_suspend: bool,
        has_entrypoints: bool,
        has_pins: bool,
        has_sessions: bool,
    }
    WithFlags { info, can_suspend: true, has_entrypoints: true, has_pins: true, has_sessions: true }
        .serialize(serializer)
}

#[cfg(test)]
mod tests {
    use crate::NodeRecord;
    use firefly_types::NodeId;

    #[test]
    fn a_stored_node_has_the_flags_that_a_rollback_needs() {
        let record = NodeRecord::new(NodeId(1));
        let stored = serde_json::to_value(&record).unwrap();
        for flag in ["can_suspend", "has_entrypoints", "has_pins", "has_sessions"] {
            assert_eq!(stored["info"][flag], true, "{flag}");
        }
        assert_eq!(serde_json::from_value::<NodeRecord>(stored).unwrap(), record);
    }
}
