//! The takeover of a lost cluster's queue by a cluster of other machines.

use crate::error::SchedulerError;
use crate::journal::{Checkpoint, Fact, Journal};
use firefly_store::Kv;
use firefly_types::Nanos;
use scheduler_core::{Core, Decision, Event, Now, Policy, Record};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The terms on which the jobs continue.
pub struct Succession<'a> {
    /// The time of the store's backup, at which the running attempts end.
    pub unix_ms: u64,
    /// The reason for which unfinished jobs are held, unless they are held already.
    pub hold: &'a str,
    /// The step and the path of each job's checkpoint in the file backup. Those in the store may be newer, and so lost.
    pub checkpoints: &'a BTreeMap<u64, (u64, String)>,
}

/// Holds all unfinished jobs of a restored store, ends their attempts, and forgets the nodes. No server may run on it.
///
/// # Errors
/// If the store cannot be read or written.
pub async fn take_over(
    kv: Arc<dyn Kv>,
    policy: Policy,
    terms: &Succession<'_>,
) -> Result<(), SchedulerError> {
    let (mut journal, loaded) = Journal::load(kv)?;
    let now = Now { mono: Nanos(1), unix_ms: terms.unix_ms };
    let mut core = Core::restore(policy, loaded.records, now);
    let startable = core.jobs().filter(|job| !job.state.is_final() && job.hold.is_none());
    let mut events: Vec<Event> =
        startable.map(|job| Event::Hold { job: job.id, reason: terms.hold.into() }).collect();
    events.extend(core.maintenance().map(|window| Event::CancelMaintenance { id: window.id }));
    let nodes = || core.nodes().map(|node| node.record.id);
    events.extend(nodes().map(|node| Event::Fenced { node, by: "the recovery".into() }));
    events.extend(nodes().map(|node| Event::RemoveNode { node }));
    let mut facts = Vec::new();
    for decision in events.into_iter().flat_map(|event| core.step(event, now)) {
        if let Decision::Persist(record) = decision {
            facts.push(Fact::Core(record));
        }
    }
    for job in core.jobs().filter(|job| !job.state.is_final()) {
        let (mut job, checkpoint) = (Box::new(job.clone()), terms.checkpoints.get(&job.id.0).cloned());
        job.saved_step = checkpoint.as_ref().map_or(0, |(step, _)| *step);
        // The new machines have the same node IDs.
        job.avoid.clear();
        let id = job.id;
        facts.push(Fact::Core(Record::Job(job)));
        facts.push(match checkpoint {
            Some((step, path)) => Fact::Saved(Checkpoint::new(id, step, path)),
            None => Fact::RemoveSaved(id),
        });
    }
    Ok(journal.commit(facts).await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_store::MemKv;
    use firefly_types::{JobId, NodeId};
    use scheduler_core::{JobSpec, JobState, NodeInfo};

    #[tokio::test]
    async fn jobs_are_held_with_the_checkpoints_of_the_file_backup() {
        let (mut core, now) = (Core::new(Policy::default()), Now { mono: Nanos(1), unix_ms: 1 });
        let info = NodeInfo { slots: 1, cores: 1, ..NodeInfo::default() };
        core.step(Event::Hello { node: NodeId(1), info, inventory: Vec::new() }, now);
        for hold in [false, false, true] {
            let command = vec!["x".into()];
            let spec = JobSpec { command, nodes: 1, ranks_per_node: 1, hold, ..JobSpec::default() };
            core.step(Event::Submit { spec, key: String::new() }, now);
        }
        assert_eq!(core.job(JobId(1)).unwrap().state, JobState::Starting);
        let kv: Arc<dyn Kv> = Arc::new(MemKv::new());
        let lost = [1, 2].map(|id| Fact::Saved(Checkpoint::new(JobId(id), 9, "/9".into())));
        let facts = core.records().into_iter().map(Fact::Core).chain(lost).collect();
        Journal::load(kv.clone()).unwrap().0.commit(facts).await.unwrap();

        let terms = Succession { unix_ms: 2, hold: "recovery", checkpoints: &[(1, (4, "/4".into()))].into() };
        take_over(kv.clone(), Policy::default(), &terms).await.unwrap();
        let loaded = Journal::load(kv).unwrap().1;
        let kept = Checkpoint::new(JobId(1), 4, "/4".into());
        assert_eq!(loaded.checkpoints, [(JobId(1), kept)].into());
        let core = Core::restore(Policy::default(), loaded.records, now);
        assert_eq!(core.nodes().count(), 0);
        let jobs: Vec<_> = core.jobs().map(|job| (job.state, job.reason.as_str(), job.saved_step)).collect();
        let held = JobState::Held;
        assert_eq!(jobs, [(held, "recovery", 4), (held, "recovery", 0), (held, "submitted on hold", 0)]);
    }
}
