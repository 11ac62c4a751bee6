//! Who is there: signs of life, notices of failure, leaving, and what the links have carried.

use super::{InFlight, Peer, Wire, control};
use crate::ReduceError;
use crate::blame::Waits;
use crate::header::{Descriptor, Header, MessageKind};
use crate::wire::NOTICE_BYTES;
use firefly_net::{ChannelError, Completion};
use std::os::fd::RawFd;
use std::time::{Duration, Instant};

/// How long a failing group holds its links for its notice to leave.
const FLUSH_FAILURE: Duration = Duration::from_millis(20);

/// How a peer stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Present,
    /// Has said that it leaves in order.
    Left,
    /// Its link ended without a word; what the link said.
    Lost(String),
}

/// A descriptor of the link to `rank`; of this rank itself: of what links share.
#[derive(Clone, Copy)]
pub(crate) struct LinkFd {
    pub(crate) rank: u32,
    pub(crate) fd: RawFd,
    /// Whether it matters that it can be written to.
    pub(crate) writable: bool,
}

impl Wire {
    /// Says something that needs no answer to every peer that is still there.
    pub(crate) fn tell_all(&mut self, kind: MessageKind, sequence: u64) {
        for rank in 0..self.peers.len() as u32 {
            if self.standing(rank) == Some(&Standing::Present) {
                self.post_control(rank, control(kind, self.group, sequence, 0));
            }
        }
    }

    /// A sign of life on links that have no other means to notice a dead host.
    pub(crate) fn heartbeat(&mut self) {
        for rank in 0..self.peers.len() as u32 {
            if self.peers[rank as usize].as_ref().is_some_and(|p| !p.local && p.standing == Standing::Present)
            {
                self.post_control(rank, control(MessageKind::Heartbeat, self.group, 0, 0));
            }
        }
    }

    /// Asks every rank what it waits for.
    pub(crate) fn ask(&mut self) {
        self.question = self.question.wrapping_add(1);
        for rank in 0..self.peers.len() as u32 {
            if self.standing(rank) == Some(&Standing::Present) {
                self.peer(rank).said = None;
                self.post_control(rank, control(MessageKind::Ask, self.group, 0, self.question));
            }
        }
    }

    /// Tells `by`, who has asked, what this rank waits for.
    pub(crate) fn answer(&mut self, by: u32, question: u32, waits: &Waits) {
        if self.standing(by) != Some(&Standing::Present) {
            return;
        }
        let payload: Box<[u8]> = waits.peers.iter().flat_map(|rank| rank.to_le_bytes()).collect();
        let header = Header {
            len: payload.len() as u64,
            extra: waits.collective,
            ..control(MessageKind::Answer, self.group, waits.issued, question)
        };
        let (ptr, len) = (payload.as_ptr(), payload.len());
        self.post(by, &header, ptr, len, InFlight::Control { _payload: payload });
    }

    /// Keeps an answer, unless it is to an earlier question.
    pub(super) fn hear(&mut self, rank: u32, header: &Header, payload: &[u8]) {
        if header.part != self.question {
            return;
        }
        let ranks = self.peers.len() as u32;
        let peers = payload.as_chunks::<4>().0.iter().map(|b| u32::from_le_bytes(*b));
        let peers = peers.filter(|&peer| peer < ranks).collect();
        self.peer(rank).said = Some(Waits { issued: header.sequence, collective: header.extra, peers });
    }

    /// The answers to the last question, by rank; `own` is this rank's.
    pub(crate) fn answers(&self, own: Waits) -> Vec<Option<Waits>> {
        let answer = |peer: &Peer| match peer.standing {
            // It has done its part in all that was issued.
            Standing::Left => Some(Waits { issued: u64::MAX, ..Waits::default() }),
            _ => peer.said.clone(),
        };
        let mut answers: Vec<_> = self.peers.iter().map(|peer| peer.as_deref().and_then(answer)).collect();
        answers[self.rank as usize] = Some(own);
        answers
    }

    /// Whether every rank that is there has answered the last question.
    pub(crate) fn all_answered(&self) -> bool {
        self.peers.iter().flatten().all(|p| p.said.is_some() || p.standing != Standing::Present)
    }

    /// "I wait for you in operation `sequence`."
    pub(crate) fn probe(&mut self, rank: u32, sequence: u64, descriptor: Descriptor) {
        if self.standing(rank) == Some(&Standing::Present) {
            let header = Header { descriptor, ..control(MessageKind::Probe, self.group, sequence, 0) };
            self.post_control(rank, header);
        }
    }

    /// Tells remote peers why this rank's group is broken. Best effort.
    pub(crate) fn tell_failure(&mut self, error: &ReduceError, dead: u32) {
        let text = error.to_string();
        let text: Box<[u8]> = text.as_bytes()[..text.len().min(NOTICE_BYTES)].into();
        for rank in 0..self.peers.len() as u32 {
            if self.peers[rank as usize].as_ref().is_none_or(|p| p.local || p.standing != Standing::Present) {
                continue;
            }
            let payload = text.clone();
            let header = Header {
                len: payload.len() as u64,
                extra: u64::from(error.code()) | u64::from(dead) << 32,
                ..control(MessageKind::Failed, self.group, 0, 0)
            };
            let (ptr, len) = (payload.as_ptr(), payload.len());
            self.post(rank, &header, ptr, len, InFlight::Control { _payload: payload });
        }
    }

    /// Tries briefly to get the failure's notice out, before the links go.
    pub(crate) fn flush_failure(&mut self) {
        let until = Instant::now() + FLUSH_FAILURE;
        let mut completions = Vec::new();
        while Instant::now() < until {
            for (rank, peer) in self.peers.iter_mut().enumerate() {
                if let Some(peer) = peer
                    && !peer.local
                    && peer.link.progress(&mut completions).is_err()
                {
                    // Its notice cannot arrive any more.
                    self.in_flight.retain(|(r, _), _| *r as usize != rank);
                }
                for completion in completions.drain(..) {
                    let (Completion::Sent { token } | Completion::Received { token }) = completion;
                    self.in_flight.remove(&(rank as u32, token));
                }
            }
            if !self.in_flight.values().any(|f| matches!(f, InFlight::Control { .. })) {
                return;
            }
            std::thread::yield_now();
        }
    }

    /// How `rank` stands; `None` for this rank itself.
    pub(crate) fn standing(&self, rank: u32) -> Option<&Standing> {
        self.peers[rank as usize].as_ref().map(|p| &p.standing)
    }

    /// Whether `rank` is another rank, of which a new message may come.
    pub(crate) fn may_send(&self, rank: u32) -> bool {
        self.peers[rank as usize].as_ref().is_some_and(|p| !p.ending && p.standing != Standing::Left)
    }

    /// The peer whose link ended first without a word, when, and what the link said.
    pub(crate) fn first_lost(&self) -> Option<(u32, Instant, &str)> {
        let lost = self.peers.iter().enumerate().filter_map(|(rank, peer)| {
            let peer = peer.as_ref()?;
            match (&peer.standing, peer.lost_at) {
                (Standing::Lost(why), Some(at)) => Some((rank as u32, at, why.as_str())),
                _ => None,
            }
        });
        lost.min_by_key(|&(_, at, _)| at)
    }

    /// Ranks whose host has been silent since before `limit`.
    pub(crate) fn silent_since(&self, limit: Instant) -> Option<u32> {
        (0..self.peers.len() as u32).find(|&r| {
            self.peers[r as usize]
                .as_ref()
                .is_some_and(|p| !p.local && p.standing == Standing::Present && p.last_heard < limit)
        })
    }

    /// Every peer counts as heard just now.
    pub(crate) fn hear_all(&mut self, now: Instant) {
        self.peers.iter_mut().flatten().for_each(|peer| peer.last_heard = now);
    }

    /// Whether every peer that needs it has confirmed this rank's Bye.
    pub(crate) fn bye_confirmed(&self) -> bool {
        self.peers.iter().flatten().all(|p| p.local || p.bye_seen || p.standing != Standing::Present)
    }

    /// Whether everything posted has left.
    pub(crate) fn flushed(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Marks a peer that was seen dead or leaving by other means.
    pub(crate) fn mark(&mut self, rank: u32, standing: Standing) {
        if let Some(peer) = &mut self.peers[rank as usize]
            && peer.standing == Standing::Present
        {
            peer.standing = standing;
        }
    }

    /// Adds what to poll.
    pub(crate) fn poll_fds(&self, out: &mut Vec<LinkFd>) {
        let mut fds = Vec::new();
        for (rank, peer) in self.peers.iter().enumerate() {
            // The end of a link shows as readable for ever.
            let Some(peer) = peer.as_ref().filter(|p| !p.over && !matches!(p.standing, Standing::Lost(_)))
            else {
                continue;
            };
            peer.link.poll_fds(&mut fds);
            out.extend(fds.drain(..).map(|(fd, writable)| LinkFd { rank: rank as u32, fd, writable }));
        }
        if let Some(common) = &self.common {
            let mut fds = Vec::new();
            common.poll_fds(&mut fds);
            out.extend(fds.into_iter().map(|fd| LinkFd { rank: self.rank, fd, writable: false }));
        }
    }

    /// Whether nothing can be had of any link before its descriptors are ready.
    pub(crate) fn rests(&self) -> bool {
        let rests = |&rank: &u32| self.peers[rank as usize].as_ref().is_none_or(|peer| peer.rests());
        self.numbers.is_empty() && self.awake.iter().all(rests)
    }

    /// The link to `rank` has something; of this rank itself: the completion queue that links share.
    pub(crate) fn rouse(&mut self, rank: u32) {
        match &mut self.peers[rank as usize] {
            Some(peer) => peer.roused = true,
            None => self.common_roused = true,
        }
        self.wake(rank);
    }

    /// Any link may have something, of which no poll has told.
    pub(crate) fn rouse_all(&mut self) {
        (0..self.peers.len() as u32).for_each(|rank| self.rouse(rank));
    }

    /// What the links have carried, by transport.
    pub(crate) fn carried(&self) -> Carried {
        let mut sums = Carried::default();
        for peer in self.peers.iter().flatten() {
            let counters = peer.link.counters();
            let sum = match peer.link.transport() {
                "shm" => &mut sums.shm,
                "rdma" => {
                    sums.rdma_peers += 1;
                    &mut sums.rdma
                }
                _ => &mut sums.tcp,
            };
            sum.0 += counters.bytes_sent;
            sum.1 += counters.bytes_received;
            sums.copied += counters.bytes_copied;
        }
        sums
    }

    /// How `rank` is reached. `None` for this rank itself.
    pub(crate) fn reach(&self, rank: u32) -> Option<Reach> {
        let link = &self.peers.get(rank as usize)?.as_ref()?.link;
        Some(Reach { transport: link.transport(), why_not_rdma: link.why_not_rdma().map(str::to_owned) })
    }
}

/// How another rank is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reach {
    /// "shm" (the same node), "rdma" or "tcp".
    pub transport: &'static str,
    /// Why a rank of another node is not reached by RDMA, if it is not.
    pub why_not_rdma: Option<String>,
}

/// Bytes sent and received, by transport.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Carried {
    pub(crate) shm: (u64, u64),
    pub(crate) tcp: (u64, u64),
    pub(crate) rdma: (u64, u64),
    pub(crate) rdma_peers: u32,
    /// Payload bytes copied in user space on their way through the network.
    pub(crate) copied: u64,
}

/// The link has ended.
pub(super) fn lose(peer: &mut Peer, error: ChannelError) {
    if peer.standing == Standing::Present {
        peer.standing = Standing::Lost(error.to_string());
        peer.lost_at = Some(Instant::now());
    }
}
