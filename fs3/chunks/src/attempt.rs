//! Whom a chunk request asks next, and when it begins anew: decisions without clock, socket or task.
//! [`crate::ChunkClient`] carries them out on a cluster, the simulator in its world.

use firefly_types::ErrorKind;

/// How one replica answered a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    /// It has an update that may or may not be committed: only the tail knows.
    Dirty,
    /// It did not serve the read.
    Failed(ErrorKind),
}

/// What a read does next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// Ask the replica at this place of the chain.
    Ask(usize),
    /// Nobody can answer under this routing table: wait for a newer one, or for the policy's delay,
    /// and begin another round.
    Wait,
    /// The failure is final.
    GiveUp,
}

/// One read's way over the replicas of a chain, under one routing table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadRound {
    /// Places in the chain, in the order to ask them.
    order: Vec<usize>,
    at: usize,
    /// The replica at `at` has sent us to the tail.
    via_tail: bool,
    corrupt: usize,
    /// The replicas whose failure no retry can fix, including the corrupt ones.
    failed: usize,
}

impl ReadRound {
    /// For a chain of `serving` replicas. `turn` rotates the order, so that reads spread over them;
    /// those with a lower `rank` are asked first.
    pub fn new<R: Ord>(serving: usize, turn: usize, rank: impl Fn(usize) -> R) -> Self {
        let mut order: Vec<usize> = (0..serving).collect();
        if serving > 1 {
            order.rotate_left(turn % serving);
            order.sort_by_key(|place| rank(*place));
        }
        Self { order, at: 0, via_tail: false, corrupt: 0, failed: 0 }
    }

    /// The replica that [`ReadRound::new`] would ask first, without its allocation.
    pub(crate) fn first<R: Ord>(serving: usize, turn: usize, rank: impl Fn(usize) -> R) -> Option<usize> {
        (0..serving).map(|nth| (turn % serving + nth) % serving).min_by_key(|place| rank(*place))
    }

    /// Whom to ask now.
    pub fn next(&self) -> Next {
        match self.order.get(self.at) {
            Some(_) if self.via_tail => Next::Ask(self.order.len() - 1),
            Some(place) => Next::Ask(*place),
            None if self.failed == self.order.len() && self.corrupt < self.failed => Next::GiveUp,
            None => Next::Wait,
        }
    }

    /// Whom to ask as well if the answer is late.
    pub fn alternative(&self) -> Option<usize> {
        self.order.get(self.at + 1).copied().filter(|_| !self.via_tail)
    }

    /// Takes in an answer that was none. `has_news`: a newer routing table has come since the round
    /// began.
    pub fn answered(&mut self, answer: Answer, has_news: bool) -> Next {
        match answer {
            Answer::Dirty if self.next() != Next::Ask(self.order.len() - 1) => self.via_tail = true,
            Answer::Failed(ErrorKind::Stale) if has_news => self.at = self.order.len(),
            // These are about the request, so every replica would say the same.
            Answer::Failed(
                ErrorKind::InvalidArgument | ErrorKind::PermissionDenied | ErrorKind::AccessDenied,
            ) => {
                return Next::GiveUp;
            }
            _ => {
                // The tail speaks for itself, not for the replica that sent us there.
                let is_own = !self.via_tail;
                self.corrupt += usize::from(is_own && answer == Answer::Failed(ErrorKind::Corrupt));
                self.failed +=
                    usize::from(is_own && matches!(answer, Answer::Failed(kind) if !kind.is_retryable()));
                self.at += 1;
                self.via_tail = false;
            }
        }
        self.next()
    }

    /// Every replica was asked and says that its copy is corrupt.
    pub fn is_corrupt_everywhere(&self) -> bool {
        self.corrupt > 0 && self.corrupt == self.order.len()
    }
}

/// Whether an update that failed so is sent again, under the same number. Corrupt means that the
/// payload was damaged on its way.
pub fn repeats_update(kind: ErrorKind) -> bool {
    kind.is_retryable() || kind == ErrorKind::Corrupt
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_asked_in_turn_and_suspects_last() {
        let mut round = ReadRound::new(3, 1, |place| place == 1);
        assert_eq!(round.next(), Next::Ask(2));
        assert_eq!(round.answered(Answer::Failed(ErrorKind::Timeout), false), Next::Ask(0));
        assert_eq!(round.answered(Answer::Failed(ErrorKind::Corrupt), false), Next::Ask(1));
        assert_eq!(round.answered(Answer::Failed(ErrorKind::Stale), false), Next::Wait);
        assert!(!round.is_corrupt_everywhere());
        assert_eq!(ReadRound::new(0, 5, |_| true).next(), Next::Wait);
        for (serving, turn) in (0..4).flat_map(|serving| (0..4).map(move |turn| (serving, turn))) {
            let first = ReadRound::first(serving, turn, |place| place == 1).map_or(Next::Wait, Next::Ask);
            assert_eq!(first, ReadRound::new(serving, turn, |place| place == 1).next());
        }
    }

    #[test]
    fn a_replica_in_doubt_sends_to_the_tail_once() {
        let mut round = ReadRound::new(3, 0, |_| false);
        assert_eq!(round.answered(Answer::Dirty, false), Next::Ask(2));
        assert_eq!(round.answered(Answer::Dirty, false), Next::Ask(1));
        assert_eq!(round.answered(Answer::Failed(ErrorKind::Unavailable), false), Next::Ask(2));
        assert_eq!(round.answered(Answer::Dirty, false), Next::Wait);
    }

    #[test]
    fn news_end_a_round_and_lasting_errors_the_read() {
        let mut round = ReadRound::new(2, 0, |_| false);
        assert_eq!(round.answered(Answer::Failed(ErrorKind::Stale), true), Next::Wait);
        let mut round = ReadRound::new(2, 0, |_| false);
        assert_eq!(round.answered(Answer::Failed(ErrorKind::InvalidArgument), true), Next::GiveUp);
        let mut round = ReadRound::new(2, 0, |_| false);
        round.answered(Answer::Failed(ErrorKind::Corrupt), false);
        assert_eq!(round.answered(Answer::Failed(ErrorKind::Corrupt), false), Next::Wait);
        assert!(round.is_corrupt_everywhere());
    }

    #[test]
    fn a_read_fails_only_after_every_replica_has_failed() {
        use ErrorKind::{Corrupt, Internal, Timeout};
        for (second, next) in [(Internal, Next::GiveUp), (Corrupt, Next::GiveUp), (Timeout, Next::Wait)] {
            let mut round = ReadRound::new(2, 0, |_| false);
            assert_eq!(round.answered(Answer::Failed(Internal), false), Next::Ask(1));
            assert_eq!(round.answered(Answer::Failed(second), false), next);
        }
    }

    #[test]
    fn a_corrupt_tail_does_not_condemn_who_sent_us_there() {
        let mut round = ReadRound::new(2, 0, |_| false);
        assert_eq!(round.answered(Answer::Dirty, false), Next::Ask(1));
        assert_eq!(round.answered(Answer::Failed(ErrorKind::Corrupt), false), Next::Ask(1));
        assert_eq!(round.answered(Answer::Failed(ErrorKind::Corrupt), false), Next::Wait);
        assert!(!round.is_corrupt_everywhere(), "the head's copy is sound");
    }
}
