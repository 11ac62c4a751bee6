//! The conversion of the journal's records from earlier releases.
//!
//! It happens in memory whenever the journal is loaded, and writes nothing, so a kill at any point leaves the journal as it
//! was. A job is stored in the current format at its next change. A field that a record lacks has its default value,
//! which needs no conversion.

use crate::auth::{Kind, Token};
use scheduler_core::{Job, JobSpec, MOST_NODES, Origin, Record, SharedSpec};
use std::collections::HashMap;

/// Well above the reasons that the scheduler accepts or writes.
const MAX_REASON_BYTES: usize = 16 << 10;

/// Converts the jobs that releases up to 0.3.0 have submitted. They have no origin, and their reasons and node lists had
/// no limit, so that their next change could exceed a transaction.
pub(crate) fn jobs(records: &mut [Record], tokens: &[Token]) {
    // The jobs of an array keep sharing a specification. An entry holds the old one too, so that its address stays unique.
    let mut converted: HashMap<(usize, u32), (SharedSpec, SharedSpec)> = HashMap::new();
    for record in records {
        let Record::Job(job) = record else { continue };
        if job.spec.origin.is_some() {
            continue;
        }
        truncate_reasons(job);
        let token = submitting_token(job, tokens);
        let convert = || (job.spec.clone(), with_origin(&job.spec, token).into());
        job.spec = converted.entry((job.spec.address(), token)).or_insert_with(convert).1.clone();
    }
}

fn truncate_reasons(job: &mut Job) {
    let attempts = job.attempts.iter_mut();
    let reasons =
        attempts.flat_map(|a| a.suspend.iter_mut().map(|s| &mut s.reason).chain([&mut a.end_reason]));
    for reason in reasons.chain(&mut job.stop).chain(&mut job.hold).chain([&mut job.reason]) {
        reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        reason.shrink_to_fit();
    }
}

/// One of the tokens that the job's owner had at the time, if possible one that is not revoked. 0 stands for the cluster
/// secret.
fn submitting_token(job: &Job, tokens: &[Token]) -> u32 {
    let at = job.submitted_unix_ms;
    let own = tokens.iter().filter(|token| token.kind == Kind::Person && token.user == job.spec.user);
    let valid = own.filter(|token| token.made_unix_ms <= at && token.is_alive(at));
    valid.min_by_key(|token| (token.revoked_unix_ms != 0, token.id)).map_or(0, |token| token.id)
}

fn with_origin(spec: &JobSpec, token: u32) -> JobSpec {
    let mut spec = JobSpec { origin: Some(Origin { token, jobs: Vec::new() }), ..spec.clone() };
    for names in [&mut spec.only_nodes, &mut spec.without_nodes] {
        if names.len() > MOST_NODES as usize {
            names.sort_unstable();
            names.dedup();
            names.shrink_to_fit();
        }
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::{JobId, Nanos, NodeId};
    use scheduler_core::{Core, Event, NodeInfo, Now, Policy};

    const NOW: Now = Now { mono: Nanos(1), unix_ms: 10 };

    fn submitted(specs: impl IntoIterator<Item = JobSpec>) -> Core {
        let mut core = Core::new(Policy::default());
        let info = NodeInfo { slots: 1, ..NodeInfo::default() };
        core.step(Event::Hello { node: NodeId(1), info, inventory: Vec::new() }, NOW);
        for spec in specs {
            let spec = JobSpec { command: vec!["x".into()], nodes: 1, ranks_per_node: 1, hold: true, ..spec };
            core.step(Event::Submit { spec, key: String::new() }, NOW);
        }
        core
    }

    fn migrated(core: &Core, tokens: &[Token]) -> Vec<Job> {
        let mut records = core.records();
        jobs(&mut records, tokens);
        let once = records.clone();
        jobs(&mut records, &[]);
        assert_eq!(records, once, "a converted job stays as it is");
        records
            .into_iter()
            .filter_map(|record| if let Record::Job(job) = record { Some(*job) } else { None })
            .collect()
    }

    fn token(id: u32, user: &str, made_unix_ms: u64, revoked_unix_ms: u64) -> Token {
        serde_json::from_value(serde_json::json!({
            "id": id, "kind": "person", "user": user, "role": "user", "runs_as": null, "hash": "", "made_by": "",
            "made_unix_ms": made_unix_ms, "expires_unix_ms": 1_000, "revoked_unix_ms": revoked_unix_ms, "opened_by": 0,
        }))
        .unwrap()
    }

    #[test]
    fn oversized_jobs_shrink() {
        let mut core = submitted([JobSpec { only_nodes: vec!["n1".into(); 20_000], ..JobSpec::default() }]);
        core.step(Event::Hold { job: JobId(1), reason: "€".repeat(1 << 20) }, NOW);
        let job = &migrated(&core, &[])[0];
        assert_eq!(job.spec.only_nodes, ["n1"]);
        assert!(job.hold.as_ref().is_some_and(|reason| (1..=MAX_REASON_BYTES).contains(&reason.len())));
    }

    #[test]
    fn a_job_gets_a_token_that_its_owner_had_at_the_time() {
        let of = |user: &str| JobSpec { user: user.into(), ..JobSpec::default() };
        let current = JobSpec { origin: Some(Origin::default()), ..of("ann") };
        let core = submitted([JobSpec { array: 2, ..of("ann") }, of("bob"), of("eve"), current]);
        let tokens =
            [token(1, "ann", 0, 50), token(2, "ann", 0, 0), token(3, "bob", 0, 50), token(4, "eve", 20, 0)];
        let jobs = migrated(&core, &tokens);
        let ids: Vec<u32> = jobs.iter().map(|job| job.spec.origin.as_ref().unwrap().token).collect();
        assert_eq!(ids, [2, 2, 3, 0, 0], "the revocation of Bob's only token still ends his job's access");
        assert_eq!(jobs[0].spec.address(), jobs[1].spec.address());
    }
}
