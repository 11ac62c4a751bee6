//! What the agent sends only for a scheduler of 0.5.0. `scheduler-core` has a module of the same name.

use firefly_proto::scheduler::AgentHello;

/// The flags without which that scheduler gives the node no job or order that needs the feature.
pub(crate) fn hello() -> AgentHello {
    AgentHello {
        can_suspend: true,
        has_entrypoints: true,
        has_pins: true,
        has_sessions: true,
        has_stacks: true,
        ..AgentHello::default()
    }
}
