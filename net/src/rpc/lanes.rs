//! Which carrier each lane to a peer shall use, given the rails that work. Pure: dialling is the caller's.
//!
//! Lane 0 carries small calls, the others bulk, so that a small call never waits behind a payload.
//! There is a bulk lane for each rail that reaches the peer. Without one, there are a few TCP connections.

use super::carrier::Want;
use super::link_speed::MAX_TCP_LANES;
use std::ops::Range;

/// The bytes in flight on every lane before a TCP lane beyond the configured number is opened. A client that spreads
/// its calls over many servers then keeps few connections to each.
const MIN_EXTRA_LANE_LOAD: usize = 2 << 20;

/// What a call needs of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Class {
    /// Moves few bytes and waits for nobody else's.
    Small,
    /// Moves many bytes.
    Bulk,
}

/// What is known about the ways to one peer.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    rails: usize,
    /// The rails that reach the peer.
    pub(super) working: Vec<usize>,
    tcp_lanes: usize,
    /// The number of TCP lanes that fill the link, once it is known.
    link_lanes: usize,
    /// The limit of `link_lanes`.
    max_link_lanes: usize,
}

impl Plan {
    pub(super) fn new(rails: usize, tcp_lanes: usize) -> Plan {
        Plan {
            rails,
            working: Vec::new(),
            tcp_lanes: tcp_lanes.max(1),
            link_lanes: 0,
            max_link_lanes: MAX_TCP_LANES,
        }
    }

    /// The plan for the calls of one thread, which cannot fill more than one TCP connection.
    pub(super) fn for_one_thread(self) -> Plan {
        Plan { tcp_lanes: 1, max_link_lanes: 1, ..self }
    }

    /// Records the number of TCP lanes that fill the link to the peer.
    pub(super) fn set_link_lanes(&mut self, lanes: usize) {
        self.link_lanes = lanes.min(self.max_link_lanes);
    }

    /// Whether `lane` is worth opening when the least loaded lane has `load` bytes in flight.
    pub(super) fn is_worth_opening(&self, lane: usize, load: usize) -> bool {
        lane <= self.working.len().max(self.tcp_lanes) || load >= MIN_EXTRA_LANE_LOAD
    }

    /// Lanes there may ever be.
    pub(super) fn most_lanes(&self) -> usize {
        1 + self.rails.max(self.tcp_lanes).max(MAX_TCP_LANES)
    }

    /// The lanes for calls of `class`.
    pub(super) fn lanes(&self, class: Class) -> Range<usize> {
        match class {
            Class::Small => 0..1,
            Class::Bulk if !self.working.is_empty() => 1..1 + self.working.len(),
            Class::Bulk => 1..1 + self.tcp_lanes.max(self.link_lanes),
        }
    }

    /// What `lane` shall be dialled for.
    pub(super) fn want(&self, lane: usize) -> Want {
        let index = lane.saturating_sub(1).checked_rem(self.working.len());
        index.map_or(Want::Tcp, |index| Want::Rail(self.working[index]))
    }

    /// Whether a connection of `lane` over `carrier` may take new calls.
    pub(super) fn allows(&self, lane: usize, carrier: Want) -> bool {
        let has_failed = matches!(carrier, Want::Rail(rail) if !self.working.contains(&rail));
        lane < self.lanes(Class::Bulk).end && !has_failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_working_rails_get_lanes() {
        let mut plan = Plan::new(12, 3);
        let wants = |plan: &Plan| [0, 1, 2].map(|lane| plan.want(lane));
        assert_eq!((wants(&plan), plan.lanes(Class::Bulk)), ([Want::Tcp; 3], 1..4));
        plan.working = vec![8, 11];
        assert_eq!((wants(&plan), plan.lanes(Class::Bulk)), ([8, 8, 11].map(Want::Rail), 1..3));
        assert!(plan.allows(2, Want::Tcp) && plan.allows(2, Want::Rail(8)));
        assert!(!plan.allows(3, Want::Tcp) && !plan.allows(0, Want::Rail(7)));
        assert_eq!(plan.most_lanes(), 13);
    }

    #[test]
    fn a_fast_link_gets_more_tcp_lanes_under_heavy_load() {
        let mut plan = Plan::new(0, 2);
        for (link_lanes, lanes) in [(0, 1..3), (1, 1..3), (4, 1..5), (100, 1..plan.most_lanes())] {
            plan.set_link_lanes(link_lanes);
            assert_eq!(plan.lanes(Class::Bulk), lanes);
        }
        assert!(plan.is_worth_opening(2, 1) && !plan.is_worth_opening(3, 1 << 20));
        assert!(plan.is_worth_opening(3, MIN_EXTRA_LANE_LOAD));
    }
}
