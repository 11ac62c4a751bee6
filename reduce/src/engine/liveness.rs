//! Failure detection: timeouts, dead and departed peers, and finding the rank at fault.

use super::{Active, Engine};
use crate::ReduceError;
use crate::blame::{Waits, culprits};
use crate::header::MessageKind;
use crate::wire::{Standing, Wire};
use std::time::{Duration, Instant};

/// A stalled operation sends its descriptor to the missing peers at this interval.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// On a timeout, all ranks are asked what they are waiting for. A live rank replies well within
/// this time.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// A dropped connection marks its rank as dead only after this delay. The real cause may be another
/// rank's death, which the failing ranks report first.
const DISCONNECT_GRACE: Duration = Duration::from_millis(150);
/// The heartbeat interval on connections to other nodes.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

impl Engine {
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        if let Some(asked) = self.asked {
            return Some(asked + REPLY_TIMEOUT);
        }
        let collectives = self.collectives.iter().map(|c| c.submitted + c.timeout);
        collectives.chain(self.p2p.values().map(|p| p.submitted + p.timeout)).min()
    }

    /// Extends all timeouts by the time for which this process was paused, because it could not
    /// hear its peers then.
    pub(super) fn extend_timeouts(&mut self, paused: Duration, now: Instant) {
        let submitted = self.collectives.iter_mut().map(|active| &mut active.submitted);
        for submitted in submitted.chain(self.p2p.values_mut().map(|active| &mut active.submitted)) {
            *submitted = (*submitted + paused).min(now);
        }
        self.asked = self.asked.map(|asked| (asked + paused).min(now));
        if let Some(wire) = &mut self.wire {
            wire.hear_all(now);
        }
    }

    pub(super) fn examine(&mut self, now: Instant) -> Result<(), ReduceError> {
        if let Err(error) = self.read_notices() {
            // Data that the failing peer published earlier is still valid.
            self.drain(now);
            return if self.failure.is_some() { Ok(()) } else { Err(error) };
        }
        if self.liveness {
            self.check_disconnected(now)?;
        }
        self.compare_issued()?;
        self.cancel_unmatched_receives();
        self.check_left(now)?;
        if self.failure.is_some() {
            return Ok(());
        }
        self.check_timeouts(now)?;
        self.probe(now);
        if self.has_remote_peers() && self.liveness {
            let wire = self.wire.as_mut().expect("present until the group fails");
            if now.saturating_duration_since(self.last_heartbeat) >= HEARTBEAT_INTERVAL {
                self.last_heartbeat = now;
                wire.heartbeat();
            }
            let limit = self.heartbeat_timeout;
            let silent = limit.and_then(|limit| wire.silent_since(now.checked_sub(limit)?));
            if let (Some(rank), Some(limit)) = (silent, limit) {
                return Err(ReduceError::PeerDied {
                    rank,
                    detail: format!(
                        "rank {rank} sent no heartbeat for {limit:?}: its host is down, its \
                         network is disconnected or its process is stopped"
                    ),
                });
            }
        }
        Ok(())
    }

    /// Records that no more operations will be submitted.
    pub(crate) fn begin_shutdown(&mut self) {
        self.ending = true;
        self.cancel_unmatched_receives();
    }

    /// Cancels receives that can no longer complete during shutdown. A rank that has only receives
    /// left announces that it will send nothing more. Otherwise ranks that wait for each other
    /// would run into their timeouts.
    fn cancel_unmatched_receives(&mut self) {
        if !self.ending || self.p2p.is_empty() {
            return;
        }
        let Some(wire) = &mut self.wire else { return };
        let listens = self.collectives.is_empty() && self.p2p.values().all(|p| p.receive);
        if listens && !std::mem::replace(&mut self.told_ending, true) {
            wire.tell_all(MessageKind::Ending, 0);
        }
        let cancelled = self.p2p.extract_if(|&id, active| {
            !active.peers(&self.names).any(|rank| wire.may_send(rank)) && wire.cancel_p2p(id)
        });
        for (_, active) in cancelled {
            let detail = format!("{} was closed before its {} completed", self.names.us(), active.what);
            self.finished.push((active.op, Err(ReduceError::Aborted { detail })));
        }
    }

    /// Compares this rank's latest operation with that of the node's other ranks. Message headers
    /// reveal a mismatch only if a rank reads them.
    fn compare_issued(&self) -> Result<(), ReduceError> {
        let Some(mine) = self.segment.as_ref().and_then(|segment| segment.issued_as(self.issued)) else {
            return Ok(());
        };
        for (rank, theirs) in &self.local_peers {
            if let Some(theirs) = theirs.issued_as(self.issued) {
                mine.compare(self.issued, self.names.rank, *rank, &theirs)?;
            }
        }
        Ok(())
    }

    fn read_notices(&self) -> Result<(), ReduceError> {
        for (rank, segment) in &self.local_peers {
            if let Some((code, dead, text)) = segment.notice() {
                return Err(ReduceError::from_notice(code, dead, *rank, &text));
            }
        }
        Ok(())
    }

    /// Handles the exit of a local peer's process. Data that it had published is still valid.
    pub(crate) fn process_gone(&mut self, rank: u32, now: Instant) {
        self.watches.retain(|w| w.rank != rank);
        self.drain(now);
        if self.failure.is_some() {
            return;
        }
        // It may have reported an error before it exited.
        if let Err(error) = self.read_notices() {
            return self.fail(error);
        }
        let wire = self.wire.as_mut().expect("present until the group fails");
        if wire.standing(rank) == Some(&Standing::Present)
            || matches!(wire.standing(rank), Some(Standing::Lost(_)))
        {
            let error = ReduceError::PeerDied {
                rank,
                detail: format!("rank {rank} died: its process exited without leaving the group"),
            };
            self.fail(error);
        }
    }

    fn check_disconnected(&self, now: Instant) -> Result<(), ReduceError> {
        let wire = self.wire.as_ref().expect("present until the group fails");
        let Some((rank, since, why)) = wire.first_lost() else { return Ok(()) };
        if now.saturating_duration_since(since) < DISCONNECT_GRACE {
            return Ok(());
        }
        Err(ReduceError::PeerDied {
            rank,
            detail: format!("rank {rank} died: its connection ended without leaving the group ({why})"),
        })
    }

    /// Ranks that this one waits for in a collective.
    pub(super) fn missing(&self, active: &Active, wire: &Wire) -> Vec<u32> {
        active.body.missing(wire, self.arena.as_ref(), self.slots.as_ref(), active.sequence)
    }

    /// A rank that this one waits for and that has left.
    fn awaited_but_left(&self) -> Option<u32> {
        let wire = self.wire.as_ref()?;
        let awaited = self.collectives.front().map(|front| self.missing(front, wire));
        let others = self.p2p.values().filter_map(|p| p.peer);
        awaited.into_iter().flatten().chain(others).find(|&r| wire.standing(r) == Some(&Standing::Left))
    }

    fn check_left(&mut self, now: Instant) -> Result<(), ReduceError> {
        if self.awaited_but_left().is_none() {
            return Ok(());
        }
        // It may have done its part before it left, so process the pending input first.
        self.drain(now);
        match self.awaited_but_left() {
            Some(rank) => Err(ReduceError::Aborted {
                detail: format!(
                    "rank {rank} has left the group (destroyed it) before completing this \
                     operation"
                ),
            }),
            None => Ok(()),
        }
    }

    /// Fails operations that have timed out, after giving the other ranks time to report what they
    /// are waiting for.
    fn check_timeouts(&mut self, now: Instant) -> Result<(), ReduceError> {
        let is_expired = |submitted: Instant, timeout| now.saturating_duration_since(submitted) >= timeout;
        let late: Vec<u64> =
            self.p2p.iter().filter(|(_, p)| is_expired(p.submitted, p.timeout)).map(|(&id, _)| id).collect();
        let late_collective = self.collectives.iter().position(|c| is_expired(c.submitted, c.timeout));
        if late.is_empty() && late_collective.is_none() {
            self.asked = None;
            return Ok(());
        }
        let own = self.waits();
        let wire = self.wire.as_mut().expect("present until the group fails");
        let Some(asked) = self.asked else {
            wire.ask();
            self.asked = Some(now);
            return Ok(());
        };
        if !wire.all_answered() && now.saturating_duration_since(asked) < REPLY_TIMEOUT {
            return Ok(());
        }
        self.asked = None;
        let replies = wire.answers(own);
        for id in late {
            let alone = self.p2p[&id].receive && wire.cancel_p2p(id);
            let Some(active) = self.p2p.remove(&id) else { continue };
            let waits = Waits { peers: active.peers(&self.names).collect(), ..Waits::default() };
            let missing = culprits(&waits, &replies);
            let error = ReduceError::Timeout {
                detail: format!(
                    "{}: {} did not complete within {:?}: {}",
                    self.names.us(),
                    active.what,
                    active.timeout,
                    describe_missing(&missing, &replies)
                ),
                missing,
            };
            if !alone {
                self.p2p.insert(id, active);
                return Err(error);
            }
            self.finished.push((active.op, Err(error)));
        }
        let (Some(late), Some(front)) =
            (late_collective.map(|i| &self.collectives[i]), self.collectives.front())
        else {
            return Ok(());
        };
        let waits = Waits { collective: front.sequence, ..Waits::default() };
        let mut missing = culprits(&waits, &replies);
        if missing.is_empty() {
            // All ranks have entered the operation, so a connection is broken or slow, or a rank is
            // slow.
            missing = self.missing(front, self.wire.as_ref().expect("present until the group fails"));
        }
        let stuck = if late.sequence == front.sequence {
            String::new()
        } else {
            format!(" behind operation {} ({})", front.sequence, front.descriptor)
        };
        Err(ReduceError::Timeout {
            detail: format!(
                "operation {} ({}) did not complete within {:?}{stuck}: {}",
                late.sequence,
                late.descriptor,
                late.timeout,
                describe_missing(&missing, &replies)
            ),
            missing,
        })
    }

    fn probe(&mut self, now: Instant) {
        let Some(front) = self.collectives.front_mut() else { return };
        let Some(since) = front.probed.or(front.began) else { return };
        if now.saturating_duration_since(since) < PROBE_INTERVAL {
            return;
        }
        front.probed = Some(now);
        let (sequence, descriptor) = (front.sequence, front.descriptor);
        let wire = self.wire.as_ref().expect("present until the group fails");
        let missing = self.missing(&self.collectives[0], wire);
        let wire = self.wire.as_mut().expect("present until the group fails");
        for rank in missing {
            wire.probe(rank, sequence, descriptor);
        }
    }
}

/// Lists the missing ranks, and those among them that did not respond.
fn describe_missing(missing: &[u32], replies: &[Option<Waits>]) -> String {
    let list = |ranks: &[u32]| ranks.iter().map(u32::to_string).collect::<Vec<_>>().join(", ");
    if missing.is_empty() {
        return "missing ranks: none, this rank itself is slow".into();
    }
    let silent: Vec<u32> = missing.iter().copied().filter(|&rank| replies[rank as usize].is_none()).collect();
    let answer = if silent.is_empty() {
        String::new()
    } else {
        format!("; not responding (stopped or disconnected): {}", list(&silent))
    };
    format!("missing ranks: {}{answer}", list(missing))
}
