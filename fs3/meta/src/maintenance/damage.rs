//! The worker that keeps the list of damaged files, and rebuilds incomplete stripes.
//!
//! The list is always the result of one check of the whole file system, by the rules of `ff fs fsck`. The scrub, reads,
//! rebuilds and fsck only report that they have found something, which starts a check. So no client can put an intact
//! file on the list, and every kind of repair takes a file off it.

use super::damage_list::{self, is_gone, is_in_temporary_snapshot, may_see};
use crate::access::need_member;
use crate::caller::Caller;
use crate::chunk_store::ChunkRemover;
use crate::cluster::Cluster;
use crate::data::coding::{Coder, run_jobs};
use crate::door::decode;
use crate::error::MetaError;
use crate::limits::check_number;
use crate::perm::Cred;
use crate::txn::Transactor;
use crate::worker::{WorkerStatus, working};
use firefly_control::{Activity, Report, Status};
use firefly_proto::meta::{DamageKind, DamageList, DamagePlace, DamageReply, DamageRequest, DamagedFile};
use firefly_proto::mgmtd::{PublicState, RoutingTable, TargetInfo};
use firefly_types::key::VerifiedKey;
use fs3_core::coding::StripeRun;
use futures::future::{BoxFuture, FutureExt};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// The time from the leader's start to its first check, unless something is reported earlier.
const FIRST_DELAY: Duration = Duration::from_secs(60);

/// The pause before a stripe is examined again. Its server first has to verify the rewritten chunk.
const REBUILD_DELAY: Duration = Duration::from_millis(1500);

/// Rebuilds are followed by another check, which may find more to rebuild.
const MAX_ROUNDS: u32 = 3;

/// No further rebuild begins after this time, so that servers that are down do not keep the list from being updated.
const MAX_REBUILD_TIME: Duration = Duration::from_secs(120);
const MAX_CONCURRENT_REBUILDS: usize = 8;

/// A check fails during every failover, so only this many failures in a row are reported.
const MAX_QUIET_FAILURES: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The result of a check of the whole file system.
#[derive(Clone, Debug, Default)]
pub struct Inspection {
    /// The damaged files, each with the runs of its missing or corrupt erasure-coded chunks.
    pub files: Vec<(DamagedFile, Vec<StripeRun>)>,
    /// Some chains were not examined, because none of their replicas responded.
    pub is_partial: bool,
}

/// The check of the file system. It needs a client, on which this crate cannot depend.
pub trait Inspector: Send + Sync + 'static {
    /// Runs one check. The error is a message for operators.
    fn inspect(&self) -> BoxFuture<'_, Result<Inspection, String>>;
}

/// Requests for a check have ascending numbers. A check answers those that were made before it began.
#[derive(Default)]
struct State {
    inspector: Option<Arc<dyn Inspector>>,
    requested: u64,
    answered: u64,
    /// The last request that came with a finding, and the last one that the list accounts for.
    finding: u64,
    listed: u64,
    /// The last finding of each serving target that has corrupt chunks.
    corrupt_targets: BTreeMap<u32, u64>,
    failure: String,
}

impl State {
    fn request(&mut self, has_finding: bool) {
        self.requested += 1;
        if has_finding {
            self.finding = self.requested;
        }
    }
}

/// Why a run is still incomplete after a rebuild.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Setback {
    Failed,
    Lost,
}

/// The time until the next check if nothing is reported. It bounds the share of the time that checks take.
fn interval(check_time: Duration, expects_change: bool) -> Duration {
    let (factor, min) = if expects_change { (20, 30) } else { (1000, 300) };
    (factor * check_time).clamp(Duration::from_secs(min), Duration::from_hours(24))
}

fn status(list: &DamageList) -> Status {
    match list.files.iter().filter(|file| file.place() != DamagePlace::Deleted).count() as u64 + list.omitted
    {
        0 => Status::idle("no file is known to be damaged"),
        total => {
            let detail = format!("{total} files are damaged; `ff fs damage` lists them");
            Status { activity: Activity::Blocked, done: 0, total, detail }
        }
    }
}

pub(crate) struct Damage {
    txns: Arc<Transactor>,
    cluster: Arc<Cluster>,
    state: watch::Sender<State>,
}

impl Damage {
    pub(crate) fn new(txns: Arc<Transactor>, cluster: Arc<Cluster>) -> Self {
        Self { txns, cluster, state: watch::Sender::default() }
    }

    pub(crate) fn set_inspector(&self, inspector: Arc<dyn Inspector>) {
        self.state.send_modify(|state| state.inspector = Some(inspector));
    }

    /// Starts a check because damage was found.
    pub(crate) fn note_finding(&self) {
        self.state.send_modify(|state| state.request(true));
    }

    /// Starts a check if a storage server has found another corrupt chunk, or has got rid of its last one.
    pub(crate) fn follow(&self, table: &RoutingTable) {
        let finding = |target: &TargetInfo| {
            let finding = target.scrub?.last_finding;
            (finding != 0 && target.state() == PublicState::Serving).then_some((target.target_id, finding))
        };
        let current: BTreeMap<u32, u64> = table.targets.iter().filter_map(finding).collect();
        self.state.send_if_modified(|state| {
            if current == state.corrupt_targets {
                return false;
            }
            state.request(current.iter().any(|(id, finding)| state.corrupt_targets.get(id) != Some(finding)));
            state.corrupt_targets = current;
            true
        });
    }

    /// Answers a [`DamageRequest`].
    pub(crate) fn answer(&self, key: Option<&Arc<VerifiedKey>>, head: &[u8]) -> Result<Vec<u8>, MetaError> {
        let DamageRequest { caller, suspects, check } = decode(head)?;
        check_number("an inode count", suspects.len())?;
        let cred = match caller {
            Some(_) => Caller::from_wire(caller, key)?.cred,
            None => need_member(key.map(|key| &key.grant)).map(|()| Cred::root())?,
        };
        // Before the list is read, so that a check which ends meanwhile cannot make an old list look current.
        let (mut is_checking, mut has_unchecked_findings, failure) = {
            let state = self.state.borrow();
            (state.requested > state.answered, state.finding > state.listed, state.failure.clone())
        };
        let mut list = damage_list::load(self.txns.kv())?;
        let listed: BTreeSet<u64> = list.files.iter().map(|file| file.inode_id).collect();
        self.txns.read(&Cred::root(), |op| {
            list.files.retain(|file| !is_gone(op, file));
            Ok(())
        })?;
        let has_finding = suspects.iter().any(|id| !listed.contains(id));
        // The data of a deleted file may live on in a clone or a snapshot.
        if check || has_finding || (list.files.len() < listed.len() && !is_checking) {
            self.state.send_modify(|state| state.request(has_finding));
            (is_checking, has_unchecked_findings) = (true, has_unchecked_findings || has_finding);
        }
        self.txns.read(&cred, |op| {
            for file in list.files.iter_mut().filter(|file| !may_see(op, file)) {
                (file.inode_id, file.path) = (0, String::new());
            }
            Ok(())
        })?;
        // The order of the paths would tell something about the hidden ones.
        list.files.sort_by_key(|file| (file.place, file.kind, file.inode_id == 0));
        Ok(DamageReply { list: Some(list), is_checking, has_unchecked_findings, failure }.encode_to_vec())
    }

    /// Stores the list that follows from an inspection. Returns it, and the runs to rebuild.
    async fn publish(&self, inspection: Inspection) -> Result<(DamageList, BTreeSet<StripeRun>), MetaError> {
        let (old, layout) = (damage_list::load(self.txns.kv())?, self.cluster.layout());
        let (mut files, mut all_runs) = (Vec::new(), BTreeSet::new());
        self.txns.read(&Cred::root(), |op| {
            for (mut file, mut runs) in inspection.files {
                // The worker `parity` rebuilds those chains, and the status shows them as degraded.
                runs.retain(|run| layout.refilling.iter().all(|(chain, _)| *chain != run.chain));
                if is_in_temporary_snapshot(op, &file)? {
                    file.set_place(DamagePlace::Deleted);
                }
                if file.kind() != DamageKind::Degraded || !runs.is_empty() {
                    files.push(file);
                }
                all_runs.extend(runs);
            }
            if inspection.is_partial {
                files.extend(old.files.iter().filter(|file| !is_gone(op, file)).cloned());
            }
            Ok(())
        })?;
        let list = damage_list::build(files);
        if list != old {
            damage_list::store(self.txns.kv(), &list).await?;
        }
        Ok((list, all_runs))
    }

    /// Rebuilds the runs that are not known to be lost. Returns whether that may have changed anything.
    async fn rebuild(
        (coder, chunks): (&Coder, &dyn ChunkRemover),
        runs: BTreeSet<StripeRun>,
        setbacks: &mut BTreeMap<StripeRun, Setback>,
    ) -> bool {
        setbacks.retain(|run, _| runs.contains(run));
        let mut runs: Vec<_> =
            runs.into_iter().filter(|run| setbacks.get(run) != Some(&Setback::Lost)).collect();
        // Those that have failed come last, so that they cannot use up the time.
        runs.sort_by_key(|run| setbacks.get(run).copied());
        let (deadline, mut has_changed) = (Instant::now() + MAX_REBUILD_TIME, false);
        let job = |run| async move {
            if Instant::now() < deadline { Some((run, coder.rebuild_run(chunks, run).await)) } else { None }
        };
        let jobs = runs.into_iter().map(|run| job(run).boxed()).collect();
        run_jobs(jobs, MAX_CONCURRENT_REBUILDS, |done| match done {
            Some((run, Ok(rebuilt))) => {
                tracing::info!(?run, rebuilt.written, rebuilt.lost, "rebuilt incomplete stripes");
                setbacks.extend((rebuilt.lost > 0).then_some((run, Setback::Lost)));
                has_changed = true;
            }
            Some((run, Err(error))) => {
                tracing::warn!(?run, %error, "cannot rebuild incomplete stripes; retrying later");
                setbacks.insert(run, Setback::Failed);
            }
            None => {}
        })
        .await;
        has_changed
    }

    /// Answers the requests so far. Returns the duration of one inspection, and the time until the next one.
    async fn check(
        &self,
        inspector: &dyn Inspector,
        storage: (&Coder, &dyn ChunkRemover),
        setbacks: &mut BTreeMap<StripeRun, Setback>,
        worker: &WorkerStatus,
    ) -> Result<(Duration, Duration), String> {
        let mut round = 0;
        loop {
            let (serial, has_finding) = {
                let state = self.state.borrow();
                (state.requested, state.finding > state.listed)
            };
            if has_finding {
                // It may be a repairable chunk in a run that also has a lost one.
                setbacks.retain(|_, setback| *setback != Setback::Lost);
            }
            let began = Instant::now();
            let inspection = inspector.inspect().await?;
            let (elapsed, is_partial) = (began.elapsed(), inspection.is_partial);
            let (list, runs) = self.publish(inspection).await.map_err(|error| error.to_string())?;
            self.state.send_modify(|state| (state.listed, state.failure) = (serial, String::new()));
            worker.set(status(&list));
            round += 1;
            if round == MAX_ROUNDS || !Self::rebuild(storage, runs, setbacks).await {
                self.state.send_modify(|state| state.answered = serial);
                return Ok((elapsed, interval(elapsed, is_partial || !list.files.is_empty())));
            }
            sleep(REBUILD_DELAY).await;
        }
    }

    /// Runs the worker, once it has an inspector.
    pub(crate) async fn run(&self, coder: &Coder, chunks: &dyn ChunkRemover, report: &Report) {
        let mut changes = self.state.subscribe();
        let inspector =
            changes.wait_for(|state| state.inspector.is_some()).await.map(|it| it.inspector.clone());
        let Ok(Some(inspector)) = inspector else { return };
        let stored = || damage_list::load(self.txns.kv()).unwrap_or_default();
        let throttle = "a check after each finding, for at most half of the time".to_owned();
        let worker = WorkerStatus::register(report, "damage", throttle, status(&stored()));
        let (mut setbacks, mut failures, mut delay) = (BTreeMap::new(), 0, FIRST_DELAY);
        loop {
            let request = changes.wait_for(|state| state.requested > state.answered).map(drop);
            let is_periodic = timeout(delay, request).await.is_err();
            if is_periodic && !self.cluster.layout().refilling.is_empty() {
                // Each file on those chains would be examined, only to be left to the worker `parity`.
                delay = FIRST_DELAY;
                continue;
            }
            if status(&stored()).activity == Activity::Idle {
                worker.set(working(0, "checking all files"));
            }
            match self.check(&*inspector, (coder, chunks), &mut setbacks, &worker).await {
                Ok((elapsed, next)) => {
                    (failures, delay) = (0, next);
                    sleep(elapsed.max(Duration::from_millis(500))).await;
                }
                Err(error) => {
                    let detail = format!("cannot check the files for damage: {error}");
                    tracing::warn!("{detail}; retrying later");
                    (failures, delay) = (failures + 1, RETRY_DELAY);
                    if failures >= MAX_QUIET_FAILURES {
                        self.state.send_modify(|state| state.failure.clone_from(&detail));
                        worker.set(Status { activity: Activity::Blocked, done: 0, total: 0, detail });
                    }
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}
