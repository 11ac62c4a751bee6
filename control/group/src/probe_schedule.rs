//! The choice of the rounds in which a member sends large probes. They would be most of an idle cluster's traffic.

/// Rounds between the large probes of an idle group.
const IDLE_ROUNDS: u32 = 60;
/// Rounds after its own large probes in which a member ignores those of others. Otherwise they would never end.
const ECHO_ROUNDS: u32 = 5;

#[derive(Default)]
pub(crate) struct ProbeSchedule {
    /// Rounds with small probes until the next large ones.
    remaining: u32,
    applied: u64,
}

impl ProbeSchedule {
    /// The leader compares the members' links, so all members must test theirs at the same time.
    pub(crate) fn received_large_probe(&mut self) {
        if self.remaining < IDLE_ROUNDS - ECHO_ROUNDS {
            self.remaining = 0;
        }
    }

    /// Whether the next round has large probes. `applied` is the store's position, which shows whether it is in use.
    pub(crate) fn next_is_large(&mut self, applied: u64, is_healthy: bool) -> bool {
        let is_large = self.remaining == 0 || applied != self.applied || !is_healthy;
        (self.remaining, self.applied) = (if is_large { IDLE_ROUNDS } else { self.remaining } - 1, applied);
        is_large
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_members_probe_rarely_and_together_until_a_commit_or_a_fault() {
        let mut members = [0, 30].map(|remaining| ProbeSchedule { remaining, applied: 0 });
        let mut large = Vec::new();
        for (round, member) in (0..100).flat_map(|round| [(round, 0), (round, 1)]) {
            if members[member].next_is_large(0, true) {
                members[1 - member].received_large_probe();
                large.push(round);
            }
        }
        assert_eq!(large, [0, 0, 60, 60]);
        let rounds = [(1, true), (1, true), (1, false)];
        assert_eq!(
            rounds.map(|(applied, is_healthy)| members[0].next_is_large(applied, is_healthy)),
            [true, false, true]
        );
    }
}
