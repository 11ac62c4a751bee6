//! Tests of the journal's size: shared specifications, and the largest record.

use super::*;
use firefly_store::MemKv;
use firefly_types::{AttemptEpoch, Nanos, NodeId, Rank};
use scheduler_core::{
    Core, Decision, Entry, Event, Exit, JobSpec, JobUpdate, NodeInfo, Now, Policy, RankKey, RankReport,
    Reported,
};

const NOW: Now = Now { mono: Nanos(1), unix_ms: 1 };

fn array(jobs: u32) -> Event {
    let env = [("MODULES".to_owned(), "x".repeat(20_000))].into();
    let spec = JobSpec {
        command: vec!["x".into()],
        nodes: 1,
        ranks_per_node: 1,
        array: jobs,
        hold: true,
        origin: Some(Default::default()),
        env,
        ..JobSpec::default()
    };
    Event::Submit { spec, key: String::new() }
}

fn open(kv: &Arc<dyn Kv>) -> (Journal, Vec<Record>) {
    let (journal, loaded) = Journal::load(kv.clone()).unwrap();
    (journal, loaded.records)
}

async fn apply(core: &mut Core, journal: &mut Journal, event: Event) {
    let record =
        |decision| if let Decision::Persist(record) = decision { Some(Fact::Core(record)) } else { None };
    journal.commit(core.step(event, NOW).into_iter().filter_map(record).collect()).await.unwrap();
}

fn stored(kv: &Arc<dyn Kv>) -> Vec<(Vec<u8>, Vec<u8>)> {
    kv.begin().snapshot_range(b"scheduler/", b"scheduler0", 1_000).unwrap()
}

fn stored_copies(kv: &Arc<dyn Kv>) -> usize {
    stored(kv).iter().filter(|(_, value)| value.len() > 20_000).count()
}

fn json(records: &[Record]) -> String {
    serde_json::to_string(records).unwrap()
}

fn rename(ids: std::ops::RangeInclusive<u64>, name: &str) -> Event {
    let update = Box::new(JobUpdate { name: Some(name.into()), ..JobUpdate::default() });
    Event::Each(ids.map(|id| Event::Update { job: JobId(id), update: update.clone() }).collect())
}

#[tokio::test]
async fn an_array_is_stored_once_even_if_its_jobs_were_stored_with_copies() {
    let kv: Arc<dyn Kv> = Arc::new(MemKv::new());
    let (mut core, (mut journal, _)) = (Core::new(Policy::default()), open(&kv));
    core.step(array(5), NOW);
    let mut batch = Batch { txn: kv.begin(), bytes: 0 };
    for (id, record) in (1_u64..).zip(core.records()) {
        journal.put([JOB, &id.to_be_bytes()].concat(), &encode(&record).unwrap(), &mut batch).await.unwrap();
    }
    batch.txn.commit().await.unwrap();
    assert!(stored_copies(&kv) == 5 && stored(&kv).iter().all(|(_, value)| value.starts_with(b"{\"Job\":")));

    let (mut journal, records) = open(&kv);
    let address = |record: &Record| if let Record::Job(job) = record { job.spec.address() } else { 0 };
    assert!(records.iter().all(|record| address(record) == address(&records[0])), "shared on load");
    let mut core = Core::restore(Policy::default(), records, NOW);
    for (event, copies) in
        [(rename(1..=2, "a"), 4), (rename(3..=5, "b"), 2), (rename(1..=5, "c"), 1), (array(3), 2)]
    {
        apply(&mut core, &mut journal, event).await;
        assert_eq!(stored_copies(&kv), copies);
        assert_eq!(json(&open(&kv).1), json(&core.records()));
    }

    let (mut journal, _) = open(&kv);
    for (ids, copies) in [(1..=4, 2), (5..=8, 0)] {
        journal.commit(ids.map(|id| Fact::Core(Record::RemoveJob(JobId(id)))).collect()).await.unwrap();
        assert_eq!(stored_copies(&kv), copies);
    }
}

#[tokio::test]
async fn golden_bytes_of_a_shared_specification() {
    const JOB_RECORD: &str = concat!(
        r#"{"ArrayJob":{"spec":7,"job":{"id":2,"key":"","state":"Held","attempts":[],"failures":0,"unstable":0,"#,
        r#""submitted_unix_ms":1,"ended_unix_ms":0,"reason":"r","stop":null,"hold":"r","priority":0,"waits_for":[],"#,
        r#""array":[2,0],"days":{},"ran_ms":0,"extra_node_ms":0,"waiting_unix_ms":0,"waited_ms":0,"by_age_ms":null,"#,
        r#""recovering":false,"suspensions":0,"suspended_unix_ms":[],"suspend_cost_ms":0,"saved_step":0,"#,
        r#""no_progress":0,"avoid":{},"version":2,"delay_ms":0}}}"#
    );
    let job_key = b"scheduler/v1/job/\0\0\0\0\0\0\0\x02\0\0";
    let kv: Arc<dyn Kv> = Arc::new(MemKv::new());
    let put = |key: &[u8], value: &str| {
        let mut txn = kv.begin();
        txn.put(key, value.as_bytes());
        txn.commit()
    };
    put(job_key, JOB_RECORD).await.unwrap();
    let damage = Journal::load(kv.clone()).err().unwrap().to_string();
    assert!(damage.contains("its specification is missing"), "{damage}");
    put(b"scheduler/v1/spec/\0\0\0\0\0\0\0\x07\0\0", r#"{"name":"sweep","array":1,"origin":{}}"#)
        .await
        .unwrap();
    // A crash between two transactions has left this one without jobs.
    put(b"scheduler/v1/spec/\0\0\0\0\0\0\0\x08\0\0", "{}").await.unwrap();
    let (mut journal, records) = open(&kv);
    assert!(matches!(&records[..], [Record::Job(job)] if job.spec.name == "sweep"));
    journal.commit(records.into_iter().map(Fact::Core).collect()).await.unwrap();
    let stored = stored(&kv);
    assert_eq!(
        (stored.len(), &stored[0].0[..], str::from_utf8(&stored[0].1).unwrap()),
        (2, &job_key[..], JOB_RECORD)
    );
}

#[test]
fn an_event_log_line_holds_the_specification_of_an_array_once() {
    let decisions = Core::new(Policy::default()).step(array(5), NOW);
    let mut entry = Entry { now: NOW, event: Event::Tick, decisions };
    let full = serde_json::to_string(&entry).unwrap();
    entry.omit_repeated_specs();
    let line = serde_json::to_string(&entry).unwrap();
    assert!(line.len() < 40_000, "{}", line.len());
    assert!(serde_json::to_string(&serde_json::from_str::<Entry>(&line).unwrap()).unwrap() == full);
}

#[tokio::test]
async fn the_record_of_the_largest_job_fits_into_a_transaction() {
    // JSON needs six bytes for this character.
    let text = |bytes| "\u{1}".repeat(bytes);
    let (mut core, kv) = (Core::new(Policy::default()), Arc::new(MemKv::new()) as Arc<dyn Kv>);
    for node in (1..=8).map(NodeId) {
        let info = NodeInfo { slots: 1_024, ..NodeInfo::default() };
        core.step(Event::Hello { node, info, inventory: Vec::new() }, NOW);
    }
    let labels = [(String::new(), text(16 << 10))].into();
    let spec = JobSpec {
        command: vec![text(256 << 10)],
        labels,
        nodes: 8,
        ranks_per_node: 1_024,
        ..JobSpec::default()
    };
    core.step(Event::Submit { spec, key: text(256) }, NOW);
    core.step(Event::Stop { job: JobId(1), reason: text(1_024) }, NOW);
    let slots = core.job(JobId(1)).unwrap().attempt().unwrap().ranks.clone();
    let exit = Exit { code: Some(1), detail: text(1_024), ..Exit::default() };
    for (rank, slot) in (0..).zip(slots) {
        let key = RankKey { job: JobId(1), epoch: AttemptEpoch(1), rank: Rank(rank) };
        let report = RankReport {
            key,
            state: Reported::Exited(exit.clone()),
            pid: 1,
            master_port: 0,
            ports: Vec::new(),
        };
        core.step(Event::Rank { node: slot.node, report, more: true }, NOW);
    }
    assert!(core.job(JobId(1)).unwrap().state.is_final());
    // The other half is for earlier attempts, and for the node lists of a large cluster.
    assert!(json(&core.records()).len() < firefly_store::MAX_TXN_BYTES / 2);
    open(&kv).0.commit(core.records().into_iter().map(Fact::Core).collect()).await.unwrap();
}
