//! The driver with a real core and a real journal.

use super::*;
use crate::journal::{Fact, Journal};
use firefly_store::{Kv, MemKv};
use firefly_types::{Nanos, NodeId, Rank};
use scheduler_core::{
    Decision, Event, Exit, JobSpec, NodeInfo, Now, Policy, RankKey, RankReport, Record, Reported,
};
use std::sync::Arc;
use std::time::Duration;

const NODE: NodeId = NodeId(1);

struct Bench {
    kv: Arc<dyn Kv>,
    journal: Journal,
    core: Core,
    /// `None` changes jobs without their goodput, as a recovery does.
    goodput: Option<Goodput>,
    now: Now,
    writes: usize,
}

impl Bench {
    async fn start(kv: Arc<dyn Kv>, now: Now, has_goodput: bool) -> Self {
        let (journal, loaded) = Journal::load(kv.clone()).unwrap();
        let core = Core::restore(Policy { max_finished_jobs: 1, ..Policy::default() }, loaded.records, now);
        let goodput = has_goodput.then(|| Goodput::restore(loaded.goodput, &core));
        let inventory = core
            .jobs()
            .filter(|job| !job.state.is_final())
            .map(|job| report(job, Reported::Running))
            .collect();
        let mut bench = Self { kv, journal, core, goodput, now, writes: 0 };
        let info = NodeInfo { slots: 2, cores: 2, gpus: 4, ..NodeInfo::default() };
        bench.step(Event::Hello { node: NODE, info, inventory }).await;
        bench
    }

    async fn new() -> Self {
        Self::start(Arc::new(MemKv::new()), Now { mono: Nanos(1), unix_ms: 1_000 }, true).await
    }

    async fn step(&mut self, event: Event) {
        let mut facts = Vec::new();
        for decision in self.core.step(event, self.now) {
            let Decision::Persist(record) = decision else { continue };
            match (&mut self.goodput, &record) {
                (Some(goodput), Record::Job(job)) => goodput.job_changed(job, &[]),
                (Some(goodput), Record::RemoveJob(id)) => goodput.job_removed(*id),
                _ => {}
            }
            facts.push(Fact::Core(record));
        }
        let updates = self.goodput.as_mut().map(|it| it.take_updates(self.now.unix_ms)).unwrap_or_default();
        self.writes += updates.len();
        facts.extend(updates.into_iter().map(Fact::Goodput));
        self.journal.commit(facts).await.unwrap();
    }

    fn newest(&self) -> &Job {
        self.core.jobs().last().unwrap()
    }

    async fn say(&mut self, state: Reported) {
        self.step(Event::Rank { node: NODE, report: report(self.newest(), state), more: false }).await;
    }

    async fn submit(&mut self) {
        let spec = JobSpec {
            command: vec!["train".into()],
            user: "ann".into(),
            nodes: 1,
            ranks_per_node: 1,
            gpus_per_node: 2,
            ..JobSpec::default()
        };
        self.step(Event::Submit { spec, key: String::new() }).await;
        self.say(Reported::Prepared).await;
        self.say(Reported::Running).await;
    }

    /// The newest job starts for 5 s, and then makes one step per second.
    async fn train(&mut self, seconds: u64) {
        for _ in 0..seconds / 5 {
            self.now =
                Now { mono: self.now.mono.after(Duration::from_secs(5)), unix_ms: self.now.unix_ms + 5_000 };
            let job = self.core.jobs().last().unwrap();
            let uptime_ms = self.now.unix_ms - job.attempt().unwrap().started_unix_ms;
            let trainer = wire::Trainer {
                steps: uptime_ms / 1_000 - 5,
                resumed_step: Some(0),
                first_step_at_ms: 5_000,
                last_step_at_ms: uptime_ms,
                ..wire::Trainer::default()
            };
            let activity =
                wire::RankActivity { epoch: 1, uptime_ms, trainers: vec![trainer], ..Default::default() };
            self.goodput.as_mut().map(|goodput| goodput.observe(job, &activity, &[], self.now.unix_ms));
            self.step(Event::Beat { node: NODE }).await;
        }
    }

    async fn finish(&mut self) {
        self.say(Reported::Exited(Exit { code: Some(0), ..Exit::default() })).await;
        self.step(Event::Tick).await;
    }

    /// The productive, start-up and unknown GPU seconds of all accounts.
    fn gpu_seconds(&self) -> [u64; 3] {
        let mut sum = GoodputSum::default();
        self.core.charges(self.now).for_each(|charge| sum.add(self.goodput.as_ref().unwrap(), &charge));
        let gpus = sum.of_gpus();
        let times = [gpus.productive_ms, gpus.startup_ms, gpus.unknown_ms];
        assert_eq!(
            times.iter().sum::<u64>(),
            self.core.charges(self.now).map(|it| it.used.gpu_ms).sum::<u64>()
        );
        times.map(|ms| ms / 1_000)
    }
}

fn report(job: &Job, state: Reported) -> RankReport {
    let key = RankKey { job: job.id, epoch: job.epoch(), rank: Rank(0) };
    RankReport { key, state, pid: 7, master_port: 20_001, ports: Vec::new() }
}

#[tokio::test]
async fn goodput_survives_a_restart_and_the_removal_of_its_job() {
    let mut bench = Bench::new().await;
    bench.submit().await;
    bench.train(60).await;
    assert_eq!(bench.gpu_seconds(), [110, 10, 0]);
    let mut bench = Bench::start(bench.kv, bench.now, true).await;
    bench.train(40).await;
    bench.finish().await;
    // The 5 s between the last save and the first report are unknown.
    let expected = [180, 10, 10];
    assert_eq!(bench.gpu_seconds(), expected);
    bench.submit().await;
    bench.finish().await;
    assert!(bench.core.job(JobId(1)).is_none());
    let bench = Bench::start(bench.kv, bench.now, true).await;
    assert_eq!(bench.gpu_seconds(), expected);
    let goodput = bench.goodput.unwrap();
    assert!(goodput.jobs.is_empty(), "a finished job without steps needs no memory");
    let losses =
        |user: &str| goodput.losses(&wire::LossesRequest { user: user.into(), ..Default::default() });
    let loss = wire::Loss {
        cause: "startup".into(),
        user: "ann".into(),
        node_id: None,
        gpu_ms: 10_000,
        slot_ms: 5_000,
    };
    assert_eq!((losses(""), losses("bob")), (vec![loss], vec![]));
}

#[tokio::test]
async fn the_time_without_a_ledger_is_unknown_and_counts_once() {
    for is_removed in [false, true] {
        let mut bench = Bench::new().await;
        bench.submit().await;
        bench.train(25).await;
        let mut old = Bench::start(bench.kv, bench.now, false).await;
        old.train(30).await;
        old.finish().await;
        if is_removed {
            old.submit().await;
            old.finish().await;
        }
        for _ in 0..2 {
            assert_eq!(Bench::start(old.kv.clone(), old.now, true).await.gpu_seconds(), [30, 10, 70]);
        }
    }
}

#[tokio::test]
async fn a_long_attempt_is_saved_rarely() {
    let mut bench = Bench::new().await;
    bench.submit().await;
    bench.train(9 * 3_600).await;
    let before = bench.writes;
    bench.train(3_600).await;
    assert!((11..=13).contains(&(bench.writes - before)), "{} writes in an hour", bench.writes - before);
}

#[test]
fn the_stored_format_stays_readable() {
    let stored = r#"{"job":3,"user":"ann","group":"","ledger":{"epoch":1,"entries":[{"day":1,"part":"hang","node":2,"slot_ms":5,"gpu_ms":40}],"attempts":[{"epoch":1,"slots":1,"slot_ms":[0,0,0,0,0,5,0,0],"repeated_steps":null,"lacks_probe":false}],"repeated_steps":0,"has_uncertain_steps":false,"lacks_probe":false,"history":{"min_step":9,"max_step":9,"reported_step":0,"unobserved_ms":0,"suspect":2}}}"#;
    assert_eq!(serde_json::to_string(&serde_json::from_str::<JobGoodput>(stored).unwrap()).unwrap(), stored);
    let stored = r#"{"day":1,"user":"ann","group":"","entries":[{"day":1,"part":"startup","slot_ms":5,"gpu_ms":0}],"lacks_probe":true}"#;
    assert_eq!(
        serde_json::to_string(&serde_json::from_str::<ArchivedGoodput>(stored).unwrap()).unwrap(),
        stored
    );
}

#[tokio::test]
async fn idle_gpus_are_counted_singly_and_outlive_their_job() {
    let idle_ms = |bench: &Bench| {
        let charges = bench.core.charges(bench.now);
        charges.map(|charge| bench.goodput.as_ref().unwrap().idle_gpu_ms(&charge)).sum::<u64>()
    };
    let mut bench = Bench::new().await;
    bench.submit().await;
    bench.train(20).await;
    for (uptime_ms, gpu_percent) in [(1_000, None), (5_000, Some(90)), (15_000, Some(90))] {
        let activity = wire::RankActivity {
            epoch: 1,
            uptime_ms,
            gpu_percent,
            idle_gpu_permille: 500,
            ..Default::default()
        };
        let job = bench.core.jobs().last().unwrap();
        bench.goodput.as_mut().unwrap().observe(job, &activity, &[], bench.now.unix_ms);
    }
    assert_eq!(idle_ms(&bench), 10_000, "one of two GPUs, between the two measurements");
    for _ in 0..2 {
        bench.finish().await;
        bench.submit().await;
    }
    let bench = Bench::start(bench.kv, bench.now, true).await;
    assert!(bench.core.job(JobId(1)).is_none());
    assert_eq!(idle_ms(&bench), 10_000);
}
