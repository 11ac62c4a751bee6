//! The cause of a hang: the process that the others wait for, and what keeps it.

use super::processes::Process;
use super::stacks::{Stacks, is_in_backward, is_in_collective, location, main_thread};
use crate::bugs::{Bug, has_bug};
use crate::ranks::Rank;
use crate::text::{after_step, optional, quote, rank_at, ranks_wait};
use firefly_proto::scheduler::{Incident, IncidentKind, ProcessState};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Ranks reach the same point within this time of each other, as far as the clocks show.
const MAX_SKEW_MS: i64 = 20;

/// The evidence on a hang.
pub(super) struct Evidence<'a> {
    pub(super) ranks: &'a [Rank],
    pub(super) processes: &'a [Process<'a>],
    pub(super) stacks: Stacks<'a>,
    /// A process that was busy after this time still is.
    pub(super) busy_after: i64,
    /// Whether the job shows its progress. Otherwise it has only become inactive.
    pub(super) has_progress: bool,
}

fn numbers<'a>(processes: impl IntoIterator<Item = &'a Process<'a>>) -> Vec<u32> {
    processes.into_iter().map(Process::number).collect::<BTreeSet<_>>().into_iter().collect()
}

/// A test for whether a process has started fewer collectives than another member of one of its groups.
fn lag_test<'a>(processes: &[Process<'a>]) -> impl Fn(&Process<'a>) -> bool {
    // Gloo also counts messages, of which pipeline stages send unequal numbers.
    let groups =
        |p: &Process<'a>| if p.trainer.is_some_and(|t| t.status.is_pipelined) { &[] } else { p.groups() };
    let mut enqueued: BTreeMap<_, u64> = BTreeMap::new();
    for group in processes.iter().flat_map(groups) {
        let max = enqueued.entry((&group.name, &group.members)).or_default();
        *max = group.enqueued.max(*max);
    }
    move |process| groups(process).iter().any(|g| Some(&g.enqueued) < enqueued.get(&(&g.name, &g.members)))
}

/// Whether a process's oldest incomplete collective is queued behind another one in a peer. A GPU's host runs ahead,
/// so the peers start the later collectives too.
fn has_overtaken(process: &Process<'_>, peer: &Process<'_>) -> bool {
    let Some(own) = process.pending_collective().filter(|_| !has_bug(Bug::QueueOrderIgnored)) else {
        return false;
    };
    let mut later = peer.groups().iter().filter(|group| group.enqueued > group.completed).skip(1);
    later.any(|group| {
        (&group.name, &group.members, group.completed) == (&own.name, &own.members, own.completed)
    })
}

impl<'a> Evidence<'a> {
    pub(super) fn incident(&self) -> Incident {
        let (waiting, late): (Vec<Process<'_>>, Vec<_>) = self.processes.iter().partition(|p| self.waits(p));
        let step = self.processes.iter().filter_map(Process::step).min();
        let incident = match self.most_suspicious(&late) {
            Some(suspect) => self.late_process(suspect, &waiting),
            None if late.is_empty() => {
                self.exited_process(&waiting).unwrap_or_else(|| self.deadlock(&waiting))
            }
            None => self.without_suspect(&late, &waiting),
        };
        let mut incident =
            Incident { kind: IncidentKind::Hang.into(), step: incident.step.or(step), ..incident };
        if let Some(first) = incident.lines.first_mut() {
            *first = format!("hang{}: {first}", after_step(incident.step));
        }
        incident
    }

    fn waits(&self, process: &Process<'_>) -> bool {
        process.waits() || (!process.is_stopped() && self.stacks.of(process).is_some_and(is_in_collective))
    }

    fn is_busy(&self, process: &Process<'_>) -> bool {
        process.busy_at() > Some(self.busy_after)
    }

    /// The line at which a process is. A GPU's collectives return at once, so the probe knows their line better.
    fn site(&self, process: &Process<'_>) -> String {
        let recorded = process.pending_collective().map(|group| quote(&group.location));
        recorded
            .filter(|site| !site.is_empty())
            .or_else(|| self.stacks.of(process).map(location))
            .unwrap_or_default()
    }

    /// " in all_reduce at train.py:7".
    fn collective(&self, process: &Process<'_>) -> String {
        let recorded = process.pending_collective().map(|group| &group.operation);
        let operation = recorded.or(process.rank.stall.as_ref().map(|stall| &stall.operation));
        let operation =
            operation.filter(|name| !name.is_empty()).map_or("a collective".into(), |name| quote(name));
        format!(" in {operation}{}", optional(" at ", &self.site(process)))
    }

    /// The process that stands out among those outside a collective. `None` if they all look alike.
    fn most_suspicious<'p>(&self, late: &'p [Process<'a>]) -> Option<&'p Process<'a>> {
        let sites: Vec<String> = late.iter().map(|process| self.site(process)).collect();
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        sites.iter().for_each(|site| *counts.entry(site).or_default() += 1);
        let lags = lag_test(self.processes);
        let suspicion = |(process, site): (&Process<'a>, &String)| {
            let stacks = self.stacks.of(process);
            let has_file = stacks.and_then(main_thread).is_some_and(|thread| thread.file.starts_with('/'));
            let is_blocked =
                process.blocked().is_some() || has_file || self.stacks.loader_worker(process).is_some();
            // Without a flight recorder, DDP's wait shows only as a backward pass, and NCCL's as a busy process.
            let may_wait = (stacks.is_some_and(is_in_backward), self.is_busy(process));
            (
                process.is_stopped(),
                is_blocked,
                lags(process),
                Reverse(may_wait),
                Reverse((counts[site.as_str()], process.steps())),
            )
        };
        let scores: Vec<_> = late.iter().zip(&sites).map(suspicion).collect();
        let best = scores.iter().max()?;
        let mut tied: Vec<&Process<'_>> =
            late.iter().zip(&scores).filter(|(_, s)| *s == best).map(|(p, _)| p).collect();
        tied.sort_by_key(|process| process.progress_at());
        let is_distinct = tied.len() == 1 || tied.len() < self.processes.len() || best.0;
        is_distinct.then(|| tied[0])
    }

    fn late_process(&self, suspect: &Process<'_>, waiting: &[Process<'_>]) -> Incident {
        let worker = self.stacks.loader_worker(suspect);
        let stacks = worker.or(self.stacks.of(suspect));
        let thread = stacks.and_then(main_thread);
        let blocked = suspect.blocked().map(|blocked| blocked.state());
        let state = blocked.or(thread.map(|thread| thread.state())).unwrap_or_default();
        let file = thread.map(|thread| quote(&thread.file)).filter(|file| file.starts_with('/'));
        let (cause, condition) = match (state, file) {
            (ProcessState::Stopped, _) => ("stopped", "is stopped by a signal or a debugger".into()),
            (ProcessState::InKernel, Some(file)) => {
                ("file", format!("waits in the kernel for the file {file}"))
            }
            (_, Some(file)) => ("file", format!("waits for the file {file}")),
            (ProcessState::InKernel, None) => {
                let function = thread.map(|thread| quote(&thread.kernel_function)).unwrap_or_default();
                ("kernel", format!("is blocked in the kernel{}", optional(" in ", &function)))
            }
            _ if worker.is_some() => ("loader", "has not delivered its batch".into()),
            _ if !self.has_progress => ("inactive", "has no CPU or GPU use, I/O or output".into()),
            _ if self.is_busy(suspect) => ("code", "is busy, but stays in one function".into()),
            _ => ("code", "is idle".into()),
        };
        let (number, location) = (suspect.number(), stacks.map(location).unwrap_or_default());
        let pid = self
            .stacks
            .of(suspect)
            .map(|s| s.pid)
            .or(suspect.blocked().map(|b| b.pid))
            .unwrap_or(suspect.pid());
        let who = rank_at(number, pid, suspect.rank.node);
        let summary = match waiting.first() {
            Some(first) => format!("{} for {who}{}", ranks_wait(&numbers(waiting)), self.collective(first)),
            None => format!("{who} makes no progress"),
        };
        let subject = match worker {
            Some(worker) => format!("the data loader worker {} of rank {number}", worker.pid),
            None => format!("rank {number}"),
        };
        Incident {
            process_rank: Some(number),
            node_id: Some(suspect.rank.node),
            pid,
            step: suspect.step(),
            cause: cause.into(),
            lines: vec![summary, format!("{subject} {condition}{}", optional(", at ", &location))],
            location,
            ..Incident::default()
        }
    }

    /// No process stands out, so no rank and no node is blamed.
    fn without_suspect(&self, late: &[Process<'_>], waiting: &[Process<'_>]) -> Incident {
        let example = late.first().map(|process| self.late_process(process, waiting)).unwrap_or_default();
        let summary =
            "no rank makes progress, and none stands out; `ff job stacks` shows them all".to_owned();
        Incident {
            cause: example.cause,
            location: example.location,
            lines: [summary].into_iter().chain(example.lines.into_iter().skip(1)).collect(),
            ..Incident::default()
        }
    }

    /// All remaining processes wait, and one of their world has gone.
    fn exited_process(&self, waiting: &[Process<'_>]) -> Option<Incident> {
        let present = numbers(waiting);
        let (node, status) = self.ranks.iter().find_map(|rank| {
            let mut gone = rank.trainers.iter().map(|t| &t.status).filter(|s| rank.has_ended || s.has_exited);
            Some((
                rank.node,
                gone.find(|s| s.world_size > 1 && present.binary_search(&s.process_rank).is_err())?,
            ))
        })?;
        let (first, number) = (waiting.first()?, status.process_rank);
        Some(Incident {
            process_rank: Some(number),
            node_id: Some(node),
            pid: status.pid,
            cause: "exited".into(),
            location: self.site(first),
            lines: vec![
                format!(
                    "{} for {}{}",
                    ranks_wait(&present),
                    rank_at(number, status.pid, node),
                    self.collective(first)
                ),
                format!("rank {number} has exited without that collective"),
            ],
            ..Incident::default()
        })
    }

    /// All processes wait. If they wait for each other in different collectives, some have skipped one.
    fn deadlock(&self, waiting: &[Process<'a>]) -> Incident {
        let mut parties: BTreeMap<String, Vec<Process<'_>>> = BTreeMap::new();
        for process in waiting {
            // A process without a known line would form a party of its own.
            if !self.site(process).is_empty()
                || process.pending_collective().is_some()
                || process.rank.stall.is_some()
            {
                parties.entry(self.collective(process)).or_default().push(*process);
            }
        }
        let lags = lag_test(waiting);
        let (behind, ahead): (Vec<Process<'_>>, Vec<_>) = waiting.iter().partition(|p| lags(p));
        if let [suspect] = &behind[..]
            && !ahead.iter().any(|peer| has_overtaken(suspect, peer))
        {
            // Nobody else is late, so its own collective is an asynchronous one that it does not wait for.
            return self.late_process(suspect, &ahead);
        }
        let mut parties: Vec<_> = parties.into_iter().collect();
        parties.sort_by_key(|(_, party)| (!party.iter().any(&lags), party.len()));
        let [first, .., last] = &parties[..] else {
            let collective = waiting.first().map(|process| self.collective(process)).unwrap_or_default();
            return Incident {
                cause: "collective".into(),
                location: waiting.first().map(|process| self.site(process)).unwrap_or_default(),
                lines: vec![
                    format!("{}{collective}", ranks_wait(&numbers(waiting))),
                    "no rank is late: check the network, the GPUs and the sizes of the tensors".into(),
                ],
                ..Incident::default()
            };
        };
        let is_reversed = parties.len() == 2
            && first.1.len() == last.1.len()
            && behind.len() != 1
            && self.is_ahead(&last.1[0], &first.1[0]);
        let ((own, skippers), (skipped, others)) = if is_reversed { (last, first) } else { (first, last) };
        let (suspect, number) = (&skippers[0], skippers[0].number());
        let who = rank_at(number, suspect.pid(), suspect.rank.node);
        Incident {
            process_rank: Some(number),
            node_id: Some(suspect.rank.node),
            pid: suspect.pid(),
            step: suspect.step(),
            cause: "skipped-collective".into(),
            location: self.site(&others[0]),
            lines: vec![
                format!("{} for {who}{skipped}", ranks_wait(&numbers(others))),
                format!("rank {number} has probably skipped that collective, and waits{own}"),
            ],
            ..Incident::default()
        }
    }

    /// Whether one process has come further in the program than another.
    fn is_ahead(&self, one: &Process<'_>, other: &Process<'_>) -> bool {
        let lead = one.progress_at().zip(other.progress_at()).map_or(0, |(one, other)| one - other);
        // DDP's own collectives are not skipped as easily as a call in the user's code.
        let is_automatic = |process| self.stacks.of(process).is_some_and(is_in_backward);
        let order = one.steps().cmp(&other.steps()).then(is_automatic(one).cmp(&is_automatic(other)));
        order.then((lead / MAX_SKEW_MS).cmp(&0)).is_gt()
    }
}
