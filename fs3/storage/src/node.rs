//! One disk, which is a node of the cluster: carries out what `fs3_core::node` decides about its targets. Opens, closes and empties
//! their folders, and carries routing tables and reports between the manager's messages and that value.

use crate::admission::Admission;
use crate::checked::Checked;
use crate::clock::now;
use crate::disks::{DiskConfig, Opened};
use crate::engine::{Disk, Engine, EngineError, EngineOptions, FileDisk, Header, Way, file_system_of};
use crate::host::{Host, Surroundings};
use crate::labels::{self, DataDir};
use crate::meter::Meter;
use crate::planted;
use crate::scrub::{Order, TargetScrub};
use crate::scrub_record::Record;
use crate::server::Shared;
use firefly_control::Report;
use firefly_net::Client;
use firefly_proto::mgmtd as pb;
use firefly_types::{ChainId, ChainVersion, ErrorKind, Nanos, RoutingVersion, TargetId, WireError, lock};
use fs3_chunks::probes::Prober;
use fs3_core::chain::{LocalState, PublicState};
use fs3_core::node::{Action, Closed, Event, Member, OpenError, Table};
use fs3_core::target::{
    self, ChainView, EndedSessions, Resync, Target, TargetOptions, Watermark, Watermarks,
};
use std::collections::{HashMap, HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Once, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How long a target that gave way stays out at first.
const PAUSE: Duration = Duration::from_secs(1);

/// Watermarks per target and per heartbeat. They keep a heartbeat far below gRPC's limit of 4 MiB.
const MAX_TARGET_WATERMARKS: usize = 4096;
const MAX_HEARTBEAT_WATERMARKS: usize = 32_768;
/// Unknown targets that a heartbeat reports. Others follow when those are adopted or removed.
const MAX_UNKNOWN_TARGETS: usize = 1024;

pub(crate) type TargetHost = Host<Box<dyn Disk>>;

struct Running {
    host: Arc<TargetHost>,
    thread: std::thread::JoinHandle<()>,
}

pub(crate) struct Node {
    pub(crate) shared: Arc<Shared>,
    pub(crate) disk: DiskConfig,
    /// False if its data directory could not be opened. It then only reports that failure.
    pub(crate) is_open: bool,
    failure: OnceLock<String>,
    /// Its file system's id and free bytes. Read off the runtime, because the disk may hang.
    file_system: Mutex<Option<(u64, u64)>>,
    pub(crate) meter: Arc<Meter>,
    pub(crate) admission: Admission,
    pub(crate) incarnation: u64,
    /// `None` if the disk was too full for a label.
    labelled: Option<Mutex<DataDir>>,
    refusal_logged: Once,
    unknown: Mutex<Vec<pb::UnknownTarget>>,
    /// What decides. Locked for a step or a look only, also by threads that hold a target's machine.
    core: Mutex<fs3_core::node::Node<Checked>>,
    open: Mutex<HashMap<TargetId, Running>>,
    /// Held by who opens and closes targets.
    settling: Mutex<()>,
    pub(crate) wake_report: Notify,
    pub(crate) report: Report,
    scrub_order: watch::Sender<Order>,
    pub(crate) scrubs: Mutex<HashMap<TargetId, TargetScrub>>,
}

impl Surroundings for Node {
    fn address(&self, target: TargetId) -> Option<String> {
        self.shared.address(target)
    }

    fn client(&self) -> &Client {
        &self.shared.client
    }

    fn prober(&self) -> &Prober {
        &self.shared.prober
    }

    fn meter(&self) -> &Arc<Meter> {
        &self.meter
    }

    fn report(&self) {
        self.wake_report.notify_one();
    }

    fn machine_said(&self, event: Event) {
        // Nothing else follows from it at once.
        lock(&self.core).step(event, now());
        self.report();
    }
}

impl Node {
    pub(crate) fn new(shared: Arc<Shared>, disk: DiskConfig, opened: std::io::Result<Opened>) -> Arc<Self> {
        let (is_open, failure) = (opened.is_ok(), OnceLock::new());
        let Opened { label, incarnation } = opened.unwrap_or_else(|error| {
            let reason = failure.get_or_init(|| {
                format!("cannot use the data directory {}: {error}", disk.data_dir.display())
            });
            tracing::error!(node = %disk.node_id, "{reason}");
            Opened { label: None, incarnation: firefly_types::clock::unix_ns() }
        });
        Arc::new(Self {
            shared,
            disk,
            is_open,
            failure,
            file_system: Mutex::default(),
            meter: Arc::default(),
            admission: Admission::default(),
            incarnation,
            labelled: label.map(Mutex::new),
            refusal_logged: Once::new(),
            unknown: Mutex::default(),
            core: Mutex::new(fs3_core::node::Node::new(PAUSE)),
            open: Mutex::default(),
            settling: Mutex::default(),
            wake_report: Notify::new(),
            report: Report::default(),
            scrub_order: watch::Sender::default(),
            scrubs: Mutex::default(),
        })
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Reports that the disk has failed. Its targets keep serving reads until the manager takes them out.
    pub(crate) fn fail(&self, reason: String) {
        if self.failure.set(reason).is_ok() {
            tracing::error!(node = %self.disk.node_id, "the disk has failed: {}", self.failure().unwrap_or_default());
            self.wake_report.notify_one();
        }
    }

    /// Whether another disk, or none, is now at its path. Blocks on disk.
    pub(crate) fn is_replaced(&self) -> bool {
        let id = self.labelled.as_ref().map(|own| lock(own).id());
        id.is_some_and(|id| DataDir::is_replaced(&self.disk.data_dir, id))
    }

    pub(crate) fn has_offline_target(&self) -> bool {
        lock(&self.core).reports().values().any(|report| report.local == LocalState::Offline)
    }

    /// The condition of the disk, given the reports of its targets.
    pub(crate) fn health(&self, targets: &[pb::TargetReport]) -> pb::DiskHealth {
        let open = || targets.iter().filter(|target| target.disk_id != 0);
        let file_system =
            lock(&self.file_system).filter(|(id, _)| open().all(|target| target.disk_id == *id));
        let space = file_system.map(|(file_system_id, free)| pb::DiskSpace {
            file_system_id,
            used_bytes: open().map(|target| target.used_bytes).sum(),
            allocated_bytes: open()
                .map(|t| t.capacity_bytes.saturating_sub(t.disk_free_bytes).max(t.used_bytes))
                .sum(),
            free_bytes: open().map(|target| target.disk_free_bytes).min().unwrap_or(free),
        });
        let (busy, work_bytes) = self.meter.totals();
        pb::DiskHealth {
            path: self.disk.data_dir.display().to_string(),
            space,
            failure: self.failure().unwrap_or_default().to_owned(),
            busy_us: busy.as_micros() as u64,
            work_bytes,
        }
    }

    pub(crate) fn host(&self, target: TargetId) -> Result<Arc<TargetHost>, WireError> {
        if let Some(running) = lock(&self.open).get(&target) {
            return Ok(Arc::clone(&running.host));
        }
        Err(match lock(&self.core).unavailable_reason(target) {
            Some(reason) => WireError::new(
                ErrorKind::Unavailable,
                format!("target {target} is offline: {reason}; try another replica"),
            ),
            None => WireError::new(
                ErrorKind::Stale,
                format!("target {target} is not on node {}: refresh the routing table", self.disk.node_id),
            ),
        })
    }

    fn dir(&self, target: TargetId) -> PathBuf {
        self.disk.data_dir.join(target.to_string())
    }

    pub(crate) fn routing_version(&self) -> u64 {
        lock(&self.core).version().0
    }

    /// Until when the manager lets the targets serve.
    pub(crate) fn lease_until(&self) -> Nanos {
        lock(&self.core).lease_until()
    }

    fn hosts(&self) -> Vec<Arc<TargetHost>> {
        lock(&self.open).values().map(|running| Arc::clone(&running.host)).collect()
    }

    /// Hosts of the targets that serve, in order of their ids.
    pub(crate) fn serving_hosts(&self) -> Vec<Arc<TargetHost>> {
        let mut hosts: Vec<_> = self.hosts().into_iter().filter(|h| h.serves()).collect();
        hosts.sort_by_key(|h| h.id());
        hosts
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.disk.data_dir
    }

    pub(crate) fn scrub_orders(&self) -> watch::Receiver<Order> {
        self.scrub_order.subscribe()
    }

    pub(crate) fn tick(&self, includes_idle: bool) {
        let includes_idle = includes_idle || self.shared.map_cache.is_exceeded();
        let due = |running: &Running| {
            (includes_idle || running.host.has_timers()).then(|| Arc::clone(&running.host))
        };
        let hosts: Vec<_> = lock(&self.open).values().filter_map(due).collect();
        for host in hosts {
            host.step(target::Event::Tick);
            if self.shared.map_cache.is_exceeded() {
                host.trim_cache();
            }
        }
        self.admission.tick();
    }

    /// Blocks put right from other replicas.
    pub(crate) fn repaired(&self) -> u64 {
        self.hosts().iter().map(|h| h.repaired()).sum()
    }

    /// Takes in a routing table. Blocks on disk: opening and emptying targets.
    pub(crate) fn apply(self: &Arc<Self>, table: &pb::RoutingTable) {
        let _settling = lock(&self.settling);
        if !self.is_open || table.version <= self.routing_version() || !self.claim_data_dir(table) {
            return;
        }
        self.find_unknown_targets(table);
        self.read_file_system();
        self.step(Event::Table(self.read(table)));
        self.label_targets(table);
        if let Some(order) = table.scrub {
            let order = Order { pass: order.pass, active: order.active, rate: order.rate_bytes };
            self.scrub_order.send_if_modified(|old| std::mem::replace(old, order) != order);
        }
    }

    /// Whether the table lets this server use its data directory. If so, the directory's label lists this start.
    fn claim_data_dir(&self, table: &pb::RoutingTable) -> bool {
        let (node, dir) = (self.disk.node_id, self.disk.data_dir.display());
        let accepted =
            table.nodes.iter().find(|info| info.node_id == node.0).map_or(0, |info| info.data_dir_id);
        let mut labelled = self.labelled.as_ref().map(lock);
        if accepted != 0 && labelled.as_ref().is_none_or(|own| own.id() != accepted) {
            self.refusal_logged.call_once(|| {
                tracing::warn!(
                    "{dir} is not the data directory that {node} had, so no target is opened until the manager accepts \
                     it. It accepts an empty disk at the same mount point. Otherwise mount the right disk, or \
                     run `ff fs node accept-disk {node}`"
                );
            });
            return false;
        }
        if let Some(Err(error)) = labelled.as_mut().map(|own| own.record_start(self.incarnation)) {
            // The manager then records progress under the previous start, which the label does list.
            tracing::warn!(%error, "cannot record this start in the label of {dir}");
        }
        true
    }

    fn find_unknown_targets(&self, table: &pb::RoutingTable) {
        let listed = table.targets.iter().map(|t| (t.node_id, t.target_id));
        let listed = listed.chain(table.graves.iter().map(|g| (g.node_id, g.target_id)));
        let own: HashSet<u32> =
            listed.filter(|(node, _)| *node == self.disk.node_id.0).map(|(_, t)| t).collect();
        // If the directory cannot be read, opening its targets reports why.
        let found = labels::targets_in(&self.disk.data_dir).unwrap_or_default();
        let unknown = found.into_iter().filter(|t| !own.contains(&t.0)).take(MAX_UNKNOWN_TARGETS);
        let unknown = unknown.map(|target| labels::describe_unknown(&self.dir(target), target)).collect();
        *lock(&self.unknown) = unknown;
    }

    fn label_targets(&self, table: &pb::RoutingTable) {
        let serves =
            |t: &&pb::TargetInfo| t.node_id == self.disk.node_id.0 && t.state() == pb::PublicState::Serving;
        for info in table.targets.iter().filter(serves) {
            let target = TargetId(info.target_id);
            let chain = table.chains.iter().find(|chain| chain.chain_id == info.chain_id);
            if let Some(chain) = chain.filter(|_| self.host(target).is_ok())
                && let Err(error) = labels::label_target(&self.dir(target), chain)
            {
                tracing::warn!(%target, %error, "cannot label the target with its chain; the next routing table retries");
            }
        }
    }

    pub(crate) fn disk_report(&self) -> Option<pb::DiskReport> {
        self.labelled.as_ref().map(|own| lock(own).report())
    }

    /// Unknown targets whose directories still exist.
    pub(crate) fn unknown_targets(&self) -> Vec<pb::UnknownTarget> {
        let mut unknown = lock(&self.unknown);
        unknown.retain(|found| self.dir(TargetId(found.target_id)).exists());
        unknown.clone()
    }

    /// What the table says to this node.
    fn read(&self, table: &pb::RoutingTable) -> Table {
        let mine = |node: u32| node == self.disk.node_id.0;
        let member = |info: &pb::TargetInfo| {
            let chain = table.chains.iter().find(|c| c.chain_id == info.chain_id)?;
            let at = chain.targets.iter().position(|t| *t == info.target_id)?;
            let target = TargetId(info.target_id);
            Some(Member {
                target,
                state: public_state(*chain.states.get(at)?)?,
                // One target is all that a chain for coded data has.
                chain: chain_view(
                    chain,
                    if chain.coding.is_some() { 1 } else { table.min_write_replicas },
                    table.write_during_resync,
                ),
                retiring: info.retiring,
                // A folder that cannot be looked at is not an empty one; opening it says what is wrong. A new target of
                // coded data begins empty.
                is_empty: !chain.accepts_empty
                    && !chain.coding.is_some_and(|coding| coding.refilling)
                    && FileDisk::is_empty(&self.dir(target)).unwrap_or(false),
            })
        };
        let ended = table.ended_sessions.iter();
        Table {
            version: RoutingVersion(table.version),
            targets: table.targets.iter().filter(|t| mine(t.node_id)).filter_map(member).collect(),
            removed: table.graves.iter().filter(|g| mine(g.node_id)).map(|g| TargetId(g.target_id)).collect(),
            ended: EndedSessions::new(table.oldest_session, ended.map(|e| (e.client_id, e.session_epoch))),
        }
    }

    /// Opens targets anew that gave way and have waited. Blocks on disk.
    pub(crate) fn look_for_room(self: &Arc<Self>) {
        self.read_file_system();
        let _settling = lock(&self.settling);
        self.step(Event::Tick);
    }

    fn read_file_system(&self) {
        let file_system = file_system_of(&self.disk.data_dir).ok();
        *lock(&self.file_system) = file_system;
    }

    /// Lets the node decide, and does what it says. `self.settling` is held, unless the event is the answer to
    /// a heartbeat: that opens and closes nothing.
    pub(crate) fn step(self: &Arc<Self>, event: Event) {
        let mut todo: VecDeque<Action<Checked>> = lock(&self.core).step(event, now()).into();
        while let Some(action) = todo.pop_front() {
            let answer = match action {
                Action::Open { target, chain, opening, wipe_reason } => {
                    Some(Event::Opened(target, self.open(target, chain, opening, wipe_reason)))
                }
                Action::Close(target) => Some(Event::Closed(target, self.close(target))),
                Action::Confirm => Some(Event::Confirmed),
                Action::Delete(target) => {
                    self.bury(target);
                    None
                }
                Action::Send(target, event) => {
                    if let Ok(host) = self.host(target) {
                        host.step(event);
                    }
                    None
                }
                Action::Report => {
                    self.report();
                    None
                }
                Action::Unavailable(target, reason) => {
                    tracing::warn!(%target, reason, "the target is not in use");
                    None
                }
            };
            if let Some(answer) = answer {
                todo.extend(lock(&self.core).step(answer, now()));
            }
        }
    }

    /// Removes what is left of a target that was taken out of its chain for good.
    fn bury(&self, target: TargetId) {
        let dir = self.dir(target);
        lock(&self.scrubs).remove(&target);
        Record::remove(&self.disk.data_dir, target);
        match std::fs::remove_dir_all(&dir) {
            Ok(()) => tracing::info!(%target, "the target was replaced: removed its directory"),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound || self.failure().is_some() => {}
            Err(error) => tracing::warn!(%target, %error, "cannot remove {}", dir.display()),
        }
    }

    fn open(
        self: &Arc<Self>,
        target: TargetId,
        chain: ChainId,
        opening: u64,
        wipe_reason: Option<String>,
    ) -> Result<(), OpenError> {
        let dir = self.dir(target);
        let at = |error: &dyn std::fmt::Display| format!("{error} ({})", dir.display());
        if let Some(why) = wipe_reason {
            tracing::warn!(%target, why, "the target's data is unusable: wiping it for a full resync");
            FileDisk::wipe(&dir).map_err(|error| OpenError {
                reason: at(&format!("{why}; and the directory cannot be emptied: {error}")),
                is_full: false,
                is_unusable: false,
            })?;
        }
        let running = self.start(target, chain, opening).map_err(|error| OpenError {
            reason: at(&error),
            is_full: error.is_full(),
            is_unusable: error.is_worthless(),
        })?;
        let previous = lock(&self.scrubs).remove(&target);
        let scrub = TargetScrub::open(&running.host, previous, &self.disk.data_dir);
        lock(&self.scrubs).insert(target, scrub);
        self.shared.add_target(self.disk.node_id, Arc::clone(&running.host));
        lock(&self.open).insert(target, running);
        Ok(())
    }

    fn start(
        self: &Arc<Self>,
        target: TargetId,
        chain: ChainId,
        opening: u64,
    ) -> Result<Running, EngineError> {
        let disk = planted::disk(FileDisk::open(&self.dir(target))?, &self.disk.data_dir);
        let bug = planted::bug();
        let header = Header { cluster: self.shared.config.identity.cluster, target };
        let map_cache_bytes = usize::try_from(self.shared.config.map_cache_bytes).unwrap_or(usize::MAX);
        let options = EngineOptions {
            capacity_bytes: self.shared.config.capacity_bytes,
            // Changed leaves stay in memory until a checkpoint, so a small map cache must bound them too.
            cache_bytes: EngineOptions::default().cache_bytes.min(map_cache_bytes),
            plant: bug.engine.into(),
            ..EngineOptions::default()
        };
        let (engine, recovered) = Engine::open(disk, header, options, Way::Best)?;
        engine.core().share_cache(Arc::clone(&self.shared.map_cache));
        tracing::info!(
            %target,
            chunks = recovered.committed.len(),
            pending = recovered.pending.len(),
            "target opened"
        );
        let options = TargetOptions { mutation: bug.machine.into(), ..TargetOptions::default() };
        let machine = Target::new(target, self.incarnation, options, recovered);
        let around: Arc<dyn Surroundings> = self.clone();
        let (host, thread) = Host::start(chain, opening, engine, machine, around)?;
        Ok(Running { host, thread })
    }

    /// Ends the target's thread and closes its files.
    fn close(&self, target: TargetId) -> Closed {
        let Some(Running { host, thread }) = lock(&self.open).remove(&target) else { return Closed::Intact };
        self.shared.remove_target(self.disk.node_id, target);
        let (failure, is_damaged) = (host.stop(), host.is_damaged());
        if thread.join().is_err() {
            tracing::error!("a disk thread panicked");
        }
        host.release();
        match failure {
            Some(why) if is_damaged => Closed::Damaged(why),
            Some(why) => Closed::DiskFailed(why),
            None => Closed::Intact,
        }
    }

    /// What the next heartbeat says: the table that the targets act on, and how they are.
    pub(crate) fn reports(&self) -> (u64, Vec<pb::TargetReport>) {
        let (version, reports) = {
            let core = lock(&self.core);
            (core.version(), core.reports())
        };
        let watermarks = MAX_TARGET_WATERMARKS.min(MAX_HEARTBEAT_WATERMARKS / reports.len().max(1));
        let mut free_bytes = HashMap::new();
        let message = |(target, report): (TargetId, fs3_core::node::Report)| {
            let mut message = pb::TargetReport {
                target_id: target.0,
                synced_at_version: report.synced_at.0,
                reason: report.reason,
                is_missing: report.is_missing,
                scrub: lock(&self.scrubs).get(&target).map(TargetScrub::message),
                ..pb::TargetReport::default()
            };
            message.set_state(match report.local {
                LocalState::Offline => pb::LocalState::Offline,
                LocalState::UpToDate => pb::LocalState::UpToDate,
                LocalState::Online => pb::LocalState::Online,
            });
            if let Ok(host) = self.host(target) {
                let usage = host.usage(&mut free_bytes);
                lock(&self.scrubs)
                    .entry(target)
                    .and_modify(|scrub| scrub.used_bytes = Some(usage.used_bytes));
                message.used_bytes = usage.used_bytes;
                message.capacity_bytes = usage.capacity_bytes;
                message.is_volatile = usage.is_volatile;
                message.disk_id = usage.disk_id;
                message.disk_free_bytes = usage.disk_free_bytes;
                message.resync = Some(resync_message(host.resync()));
                message.is_full = host.is_full();
                // With the injected bug that skips flushes, lost writes must reach the checker of a fault run.
                if planted::reports_position() {
                    message.log_position = host.log_position();
                }
                if lock(&self.core).needs_watermarks(target, now()) {
                    message.watermarks = Some(watermarks_message(host.watermarks(watermarks)));
                }
                message.has_blocked_writes = host.has_blocked_writes();
                (message.forwards, message.forward_network_us) = host.forwards();
                message.stalled_by = host.stalled_by().map_or(0, |t| t.0);
                if message.is_full && message.reason.is_empty() {
                    message.reason = "its disk is full: writes that need room are refused".into();
                }
            }
            message
        };
        (version.0, reports.into_iter().map(message).collect())
    }

    /// Ends all targets' threads.
    pub(crate) fn stop(self: &Arc<Self>) {
        let _settling = lock(&self.settling);
        self.step(Event::Stop);
    }
}

fn chain_view(chain: &pb::ChainInfo, min_write_replicas: u32, write_during_resync: bool) -> ChainView {
    let in_state = |wanted: pb::PublicState| {
        let pairs = chain.targets.iter().zip(&chain.states);
        pairs.filter(move |(_, s)| **s == i32::from(wanted)).map(|(t, _)| TargetId(*t))
    };
    ChainView {
        id: ChainId(chain.chain_id),
        version: ChainVersion(chain.version),
        serving: in_state(pb::PublicState::Serving).collect(),
        syncing: in_state(pb::PublicState::Syncing).next(),
        min_write_replicas,
        write_during_resync,
    }
}

fn watermarks_message(marks: Watermarks) -> pb::Watermarks {
    let channel = |((client, channel), mark): ((firefly_types::ClientId, u32), Watermark)| pb::Watermark {
        client_id: client.0,
        channel,
        session_epoch: mark.epoch.0,
        committed: mark.committed,
        durable: mark.durable,
    };
    pb::Watermarks {
        oldest_session: marks.oldest.0,
        channels: marks.channels.into_iter().map(channel).collect(),
    }
}

fn resync_message(resync: Resync) -> pb::ResyncProgress {
    let Resync { chunks, kept, kept_bytes, copied, copied_bytes, removed } = resync;
    pb::ResyncProgress { chunks, kept, kept_bytes, copied, copied_bytes, removed }
}

fn public_state(raw: i32) -> Option<PublicState> {
    Some(match pb::PublicState::try_from(raw).ok()? {
        pb::PublicState::Serving => PublicState::Serving,
        pb::PublicState::Syncing => PublicState::Syncing,
        pb::PublicState::Waiting => PublicState::Waiting,
        pb::PublicState::Lastsrv => PublicState::LastSrv,
        pb::PublicState::Offline => PublicState::Offline,
        pb::PublicState::Unspecified => return None,
    })
}
