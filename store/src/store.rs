//! The store as a handle: a thread owns the raft group; transactions reach it through a queue.

use crate::backup::{BackupPlace, BackupStatus, Keeper, Source};
use crate::data::Data;
use crate::driver::{Command, Driver, MAX_BATCH, MAX_BATCH_BYTES, now};
use crate::group::Group;
use crate::health::{MemberStatus, Probe};
use crate::ledger::Ledger;
use crate::log::disk::{Disk, RealDisk};
use crate::machine::Founding;
use crate::members::{FIRST, Members, successor_group};
use crate::peers::Membership;
use crate::record::TxnRecord;
use crate::txn::{BoxFuture, Committer, Pairs, Snapshot};
use crate::volatile::VolatileDisk;
use crate::window::WINDOW_INDICES;
use crate::wire::Said;
use crate::workers::Workers;
use crate::{Kv, MAX_TXN_BYTES, StoreError, Txn};
use firefly_metrics::{Sample, Timing, names};
use firefly_types::ClusterSecret;
use raft::eraftpb::ConfChangeType;
use std::future::Future;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, oneshot, watch};

/// Bytes of transactions that wait for the log at most; beyond that `commit` waits before it
/// queues. In KiB, the semaphore's unit.
const QUEUE_KIB: usize = 64 << 10;

const _: () =
    assert!(MAX_BATCH_BYTES + MAX_TXN_BYTES + MAX_BATCH * 64 <= crate::log::format::MAX_FRAME_BYTES);
const _: () = assert!(MAX_TXN_BYTES / 1024 < QUEUE_KIB);

/// A new member that lacks no more entries than that may have a say.
const CAUGHT_UP: u64 = 1_000;
/// A new member that is silent for so long does not run, or is another one.
const SILENT: Duration = Duration::from_secs(5);
/// Between two looks at how a change of the members goes, or whether a lease has been renewed.
const LOOK: Duration = Duration::from_millis(20);

/// How a store is opened. The defaults suit a manager or a metadata server.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Log bytes after which the state machine is synced and the log before it removed. Commits continue meanwhile,
    /// until the log has grown by as much again. Default 4 MiB.
    pub checkpoint_bytes: u64,
    /// Page cache of the state machine, bytes. Default 64 MiB.
    pub cache_bytes: usize,
    /// Where a copy is kept that is at most about a second old while the store leads ([`crate::Backup`]), and the secret
    /// that encrypts it. Default: none.
    pub backup: Option<(BackupPlace, ClusterSecret)>,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self { checkpoint_bytes: 4 << 20, cache_bytes: 64 << 20, backup: None }
    }
}

/// Numbers for people and metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Index of the last entry applied, which is the version of a snapshot taken now.
    pub applied: u64,
    /// Calls of fdatasync on the log since opening; commits divided by it is the batch size.
    pub syncs: u64,
    /// Transactions committed since opening.
    pub committed: u64,
    /// Transactions refused because of a conflict since opening.
    pub conflicts: u64,
    /// Bytes of an unfinished batch that opening cut off the log.
    pub torn_bytes: u64,
}

#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) applied: AtomicU64,
    syncs: Arc<Timing>,
    pub(crate) committed: AtomicU64,
    pub(crate) conflicts: AtomicU64,
    torn_bytes: u64,
    /// Until when this member's state is the newest, by [`now`].
    pub(crate) lease: AtomicU64,
    pub(crate) leads: watch::Sender<bool>,
    /// The member that leads, as far as this one knows; 0: none.
    pub(crate) leader: AtomicU64,
    /// The id of this member's group; 0 until a new member has heard it.
    pub(crate) group: AtomicU64,
    /// Consecutive rounds of probes in which this member's disk was full.
    full_rounds: AtomicU64,
    /// Why the thread ended, if an error ended it.
    failure: watch::Sender<Option<StoreError>>,
}

impl Shared {
    pub(crate) fn fail(&self, error: &StoreError) {
        self.failure.send_replace(Some(StoreError::Failed(error.to_string())));
    }

    /// Nobody else can lead now.
    pub(crate) fn is_sure(&self) -> bool {
        match self.lease.load(Ordering::Acquire) {
            0 => false,
            u64::MAX => true,
            until => now().0 < until,
        }
    }

    /// Why this member can answer nothing any more.
    fn refusal(&self) -> Option<StoreError> {
        self.failure.borrow().clone().or_else(|| (!*self.leads.borrow()).then_some(StoreError::NotLeading))
    }

    fn gone(&self) -> StoreError {
        self.failure.borrow().clone().unwrap_or(StoreError::Closed)
    }
}

struct Queue {
    commands: mpsc::Sender<Command>,
    space: Arc<Semaphore>,
    shared: Arc<Shared>,
}

/// An open store. Dropping it writes a checkpoint and waits for its thread; transactions that
/// are still open then fail with [`StoreError::Closed`].
pub struct Store {
    data: Arc<Data>,
    queue: Arc<Queue>,
    thread: Option<JoinHandle<()>>,
    disk: Arc<dyn Disk>,
    membership: Option<Membership>,
    /// Ends after the thread: it has the last changes then.
    keeper: Option<Keeper>,
    #[cfg(test)]
    writes: Arc<crate::writes::Writes>,
}

fn real_disk(dir: &Path) -> Result<Arc<dyn Disk>, StoreError> {
    let disk = RealDisk::open(dir)
        .map_err(|e| StoreError::io(format!("opening the store directory {}", dir.display()), e))?;
    // Runs that kill servers ask for it, as for `fs3_storage::engine::LossyDisk`; releases do not listen.
    if cfg!(debug_assertions) && std::env::var_os("FIREFLY_LOSSY_DISK").is_some() {
        tracing::warn!(dir = %dir.display(), "simulating a lossy disk: unsynced writes are lost when this process exits");
        return Ok(Arc::new(VolatileDisk(disk)));
    }
    Ok(Arc::new(disk))
}

/// What a member begins with that opens an empty folder: the first one is a group already, others wait for theirs.
pub(crate) fn founding(member: u64) -> Founding {
    let store_id = rand::random();
    let members = if member == FIRST { Members::alone(store_id) } else { Members::default() };
    Founding { store_id, member, members }
}

impl Store {
    /// Opens or creates the store in `dir`. Blocks for the replay of the log. One process at a
    /// time can have it open.
    pub fn open(dir: &Path, options: StoreOptions) -> Result<Arc<Self>, StoreError> {
        Self::open_on(real_disk(dir)?, options)
    }

    /// Opens a store on any [`Disk`].
    pub fn open_on(disk: Arc<dyn Disk>, options: StoreOptions) -> Result<Arc<Self>, StoreError> {
        Self::start(disk, options, None, founding(FIRST))
    }

    /// Opens member `id` of a group that has no other one.
    pub fn open_alone(dir: &Path, options: StoreOptions, id: u64) -> Result<Arc<Self>, StoreError> {
        Self::start(real_disk(dir)?, options, None, founding(id))
    }

    /// Makes a store in an empty folder, as the only member of a group of its own that continues the data of `origin`.
    pub(crate) fn found(
        dir: &Path,
        options: StoreOptions,
        member: u64,
        origin: u32,
    ) -> Result<Arc<Self>, StoreError> {
        let store_id = successor_group(origin);
        let founding = Founding { store_id, member, members: Members::only(store_id, member) };
        Self::start(real_disk(dir)?, options, None, founding)
    }

    /// Opens a member of a group of several, or makes one that [`Store::add`] can take in. In an empty directory, member 1
    /// founds a group: [`crate::founding`] decides when it may.
    pub fn open_member(
        dir: &Path,
        options: StoreOptions,
        membership: Membership,
    ) -> Result<Arc<Self>, StoreError> {
        Self::open_member_on(real_disk(dir)?, options, membership)
    }

    /// As [`Store::open_member`], on any [`Disk`].
    pub fn open_member_on(
        disk: Arc<dyn Disk>,
        options: StoreOptions,
        membership: Membership,
    ) -> Result<Arc<Self>, StoreError> {
        let founding = founding(membership.id);
        Self::start(disk, options, Some(membership), founding)
    }

    /// Makes the member in `dir` the only one of its group, where more than half of the others are lost for good. All that
    /// it has counts, also what was never acknowledged. Returns who the others were.
    pub fn keep_only(dir: &Path, member: u64) -> Result<Vec<u64>, StoreError> {
        let refuse = |why: String| Err(StoreError::Member(format!("{}: {why}", dir.display())));
        if !dir.join("state.redb").exists() {
            return refuse("there is no store".into());
        }
        let options = StoreOptions::default();
        let founding = Founding { store_id: 0, member, members: Members::default() };
        let (ledger, view) =
            Ledger::open(real_disk(dir)?, options.cache_bytes, options.checkpoint_bytes, founding)?;
        let is = ledger.machine().member;
        if is != member {
            return refuse(format!("it belongs to member {is}, not to member {member}"));
        }
        if view.changes_members() {
            return refuse(
                "a membership change was in progress when it stopped: use the directory of another member"
                    .into(),
            );
        }
        ledger.keep_only_this()
    }

    fn start(
        disk: Arc<dyn Disk>,
        options: StoreOptions,
        membership: Option<Membership>,
        founding: Founding,
    ) -> Result<Arc<Self>, StoreError> {
        let (place, member, new_group) = (disk.describe(), founding.member, founding.members.group);
        let (ledger, view) =
            Ledger::open(disk.clone(), options.cache_bytes, options.checkpoint_bytes, founding)?;
        let (machine, torn_bytes) = (ledger.machine(), ledger.torn_bytes());
        if machine.member != member {
            let is = machine.member;
            return Err(StoreError::Member(format!(
                "{place} belongs to member {is} of its group, not to {member}"
            )));
        }
        let (members, position, data) = (machine.members.clone(), machine.position, machine.data.clone());
        let writes = machine.writes.clone();
        drop(machine);
        if !members.is_alone(member) && membership.is_none() {
            return Err(StoreError::Member(format!(
                "{place} belongs to a group of several members, but the configuration has no `member` \
                 section"
            )));
        }
        let started_empty = new_group != 0 && members.group == new_group;
        let group = Group::new(member, view, members, position)?;
        let (applied, syncs) = (position.applied.into(), ledger.syncs());
        let shared = Arc::new(Shared { applied, syncs, torn_bytes, ..Shared::default() });
        let (commands, inbox) = mpsc::channel();
        let workers = Workers::new(ledger);
        let mut driver = Driver::new(group, workers, membership.clone(), shared.clone(), commands.clone());
        driver.begin()?;
        let queue =
            Arc::new(Queue { commands, space: Arc::new(Semaphore::new(QUEUE_KIB)), shared: shared.clone() });
        let thread = std::thread::Builder::new()
            .name("store".into())
            .spawn(move || {
                if let Err(error) = driver.run(&inbox) {
                    tracing::error!(%place, %error, "the store is stopping");
                }
            })
            .map_err(|e| StoreError::io("starting the store's thread", e))?;
        #[cfg(test)]
        let kept = writes.clone();
        let source = |secret| Source { data: data.clone(), writes, shared, started_empty, secret };
        let keeper =
            options.backup.map(|(place, secret)| Keeper::start(source(secret), &place)).transpose()?;
        Ok(Arc::new(Self {
            data,
            queue,
            thread: Some(thread),
            disk,
            membership,
            keeper,
            #[cfg(test)]
            writes: kept,
        }))
    }

    /// What a backup is made of.
    #[cfg(test)]
    pub(crate) fn source(&self, secret: ClusterSecret) -> Source {
        let (data, writes, shared) = (self.data.clone(), self.writes.clone(), self.queue.shared.clone());
        Source { data, writes, shared, started_empty: false, secret }
    }

    /// Resolves when this member leads its group. A store that is alone always does.
    pub async fn led(&self) {
        let mut leads = self.queue.shared.leads.subscribe();
        if leads.wait_for(|leads| *leads).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Resolves when this member does not lead any more. Does not keep the store open.
    pub fn deposed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut leads = self.queue.shared.leads.subscribe();
        let is_leader = *leads.borrow_and_update();
        async move {
            if is_leader {
                // Any change counts: a task that runs late may find this member leading again, after another one has.
                // A store that is closed does not lead either.
                let _ = leads.changed().await;
            }
        }
    }

    /// Whether this member leads its group, as that changes. Does not keep the store open.
    pub fn leading(&self) -> watch::Receiver<bool> {
        self.queue.shared.leads.subscribe()
    }

    /// Whether this member leads its group.
    pub fn leads(&self) -> bool {
        *self.queue.shared.leads.borrow()
    }

    /// Takes in what another member's [`crate::Peers`] have carried here.
    pub async fn receive(&self, bytes: &[u8]) -> Result<(), StoreError> {
        let Some((sender, said)) = Said::decode(bytes) else {
            return Err(StoreError::Member("cannot decode a message from a member of the group".into()));
        };
        let gone = || self.queue.shared.gone();
        match said {
            Said::Message(message) => {
                self.queue.commands.send(Command::Receive(message, sender)).map_err(|_| gone())
            }
            Said::Head(head) => self.ask(|reply| Command::Stage(Some(head), Pairs::new(), reply)).await?,
            Said::Pairs(pairs) => self.ask(|reply| Command::Stage(None, pairs, reply)).await?,
        }
    }

    /// The members of the group and how far they are.
    pub async fn members(&self) -> Result<Vec<MemberStatus>, StoreError> {
        self.ask(Command::Status).await
    }

    /// Adds a member, whose store is open and empty. Returns once it has a say.
    pub async fn add(&self, id: u64, address: &str) -> Result<(), StoreError> {
        let Some(own) = &self.membership else {
            return Err(StoreError::Member(
                "this store was opened without a `member` configuration, so it cannot reach other members"
                    .into(),
            ));
        };
        // Whoever comes must know where this one is.
        self.change(ConfChangeType::AddNode, own.id, &own.address).await?;
        self.until(|members| members.iter().any(|m| m.id == own.id && m.address == own.address)).await?;
        if !self.members().await?.iter().any(|m| m.id == id && m.votes) {
            self.change(ConfChangeType::AddLearnerNode, id, address).await?;
            if !self.catches_up(id).await? {
                self.remove(id).await?;
                return Err(StoreError::Member(format!(
                    "member {id} does not respond at {address}: start its server with this id and an empty \
                     directory"
                )));
            }
        }
        self.change(ConfChangeType::AddNode, id, address).await?;
        self.until(|members| members.iter().any(|m| m.id == id && m.votes)).await
    }

    /// Waits until a new member has caught up. False: it does not answer.
    async fn catches_up(&self, id: u64) -> Result<bool, StoreError> {
        let mut heard = Instant::now();
        loop {
            let members = self.members().await?;
            if let Some(member) = members.iter().find(|m| m.id == id && m.answers == Some(true)) {
                // A picture may take its time.
                heard = Instant::now();
                if member.has_answered && member.lacks.is_some_and(|lacks| lacks < CAUGHT_UP) {
                    return Ok(true);
                }
            }
            if !self.leads() {
                return Err(StoreError::NotLeading);
            }
            if heard.elapsed() > SILENT {
                return Ok(false);
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Removes a member. It must not be started again but with an empty folder.
    pub async fn remove(&self, id: u64) -> Result<(), StoreError> {
        self.change(ConfChangeType::RemoveNode, id, "").await?;
        self.until(|members| members.iter().all(|m| m.id != id)).await
    }

    /// Has another member lead, if it is up to date and answers.
    pub async fn give_way(&self, to: u64) -> Result<(), StoreError> {
        self.ask(|reply| Command::GiveWay(to, reply)).await?
    }

    /// Transfers the leadership to the soundest other member. False if none responds.
    pub async fn hand_over(&self) -> Result<bool, StoreError> {
        self.call(Group::hand_over).await
    }

    /// The ID of this member's group; 0 until a new member has learned it.
    pub fn group(&self) -> u64 {
        self.queue.shared.group.load(Ordering::Acquire)
    }

    /// The members and addresses to probe. Probe them about once a second, and pass the outcomes to [`Store::observe`].
    pub async fn probe_targets(&self) -> Result<Vec<(u64, String)>, StoreError> {
        let own = self.membership.as_ref().map(|own| own.address.clone()).unwrap_or_default();
        self.call(move |group| group.probe_targets(&own)).await
    }

    /// Takes in a round of probes. The store then follows members that have moved, and hands over to a sounder one.
    pub async fn observe(&self, probes: Vec<Probe>) -> Result<(), StoreError> {
        let (is_disk_full, rounds) = (self.disk.is_short(), &self.queue.shared.full_rounds);
        rounds.store(if is_disk_full { rounds.load(Ordering::Relaxed) + 1 } else { 0 }, Ordering::Relaxed);
        self.call(move |group| group.observe(probes, is_disk_full)).await
    }

    /// Notes a probe from member `id` of group `of`, which advertises `address`.
    pub async fn probed_by(&self, id: u64, of: u64, address: String) -> Result<(), StoreError> {
        self.call(move |group| group.probed_by(id, of, &address)).await
    }

    async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Group) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        self.ask(|reply| Command::Call(Box::new(move |group| _ = reply.send(call(group))))).await
    }

    async fn change(&self, kind: ConfChangeType, id: u64, address: &str) -> Result<(), StoreError> {
        loop {
            match self.ask(|reply| Command::Change(kind, id, address.to_owned(), reply)).await? {
                // One change at a time: the one before is on its way.
                Err(StoreError::NotLeading) if self.leads() => tokio::time::sleep(LOOK).await,
                result => return result,
            }
        }
    }

    /// Waits until the members are as they shall be; fails when another member leads.
    async fn until(&self, is_so: impl Fn(&[MemberStatus]) -> bool) -> Result<(), StoreError> {
        while !is_so(&self.members().await?) {
            if !self.leads() {
                return Err(StoreError::NotLeading);
            }
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }

    async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T, StoreError> {
        let (reply, answer) = oneshot::channel();
        let gone = || self.queue.shared.gone();
        self.queue.commands.send(command(reply)).map_err(|_| gone())?;
        answer.await.map_err(|_| gone())
    }

    /// Resolves when an error has stopped the store: every change is refused until it is opened again. Does
    /// not keep the store open, and waits for ever if it is closed in good order.
    pub fn failure(&self) -> impl Future<Output = StoreError> + Send + use<> {
        let mut failure = self.queue.shared.failure.subscribe();
        async move {
            let found = failure.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());
            match found {
                Some(error) => error,
                None => std::future::pending().await,
            }
        }
    }

    /// Syncs the state machine and removes the log before it.
    pub async fn checkpoint(&self) -> Result<(), StoreError> {
        self.ask(Command::Checkpoint).await?
    }

    /// Whether a member leads that this one knows of: without one nothing is answered.
    pub fn has_leader(&self) -> bool {
        self.leads() || self.queue.shared.leader.load(Ordering::Relaxed) != 0
    }

    /// What metrics tell of the store of this role.
    pub async fn samples(&self, role: &str) -> Vec<Sample> {
        let stats = self.stats();
        let mut samples = vec![
            names::SYNCS.histogram(&[role], self.queue.shared.syncs.snapshot()),
            names::COMMITS.counts(&[role], stats.committed),
            names::CONFLICTS.counts(&[role], stats.conflicts),
            names::STORE_FULL.counts(&[role], self.disk.is_short().into()),
        ];
        if self.membership.is_some() {
            samples.push(names::LEADS.counts(&[role], self.leads().into()));
            for member in self.members().await.unwrap_or_default() {
                let labels = [role, &member.id.to_string()];
                samples.extend(member.lacks.map(|lacks| names::MEMBER_LACKS.counts(&labels, lacks)));
                samples.extend(member.answers.map(|is| names::MEMBER_ANSWERS.counts(&labels, is.into())));
            }
        }
        let backup = self.backup().filter(|_| self.leads());
        let is_unhealthy = backup.as_ref().is_some_and(|backup| !backup.is_healthy());
        samples.push(names::BACKUP_UNHEALTHY.counts(&[role], is_unhealthy.into()));
        let moment = backup.and_then(|backup| backup.moment);
        let age = moment.map(|moment| moment.elapsed().unwrap_or_default().as_secs_f64());
        samples.extend(age.map(|age| names::BACKUP_AGE.is(&[role], age)));
        samples
    }

    /// Counters since opening.
    pub fn stats(&self) -> StoreStats {
        let shared = &self.queue.shared;
        StoreStats {
            applied: shared.applied.load(Ordering::Relaxed),
            syncs: shared.syncs.snapshot().count(),
            committed: shared.committed.load(Ordering::Relaxed),
            conflicts: shared.conflicts.load(Ordering::Relaxed),
            torn_bytes: shared.torn_bytes,
        }
    }
}

impl Kv for Store {
    fn begin(&self) -> Txn {
        let snapshot = match self.leads() {
            true => {
                let snapshot = self.data.snapshot();
                let version = snapshot.version;
                Ok((Box::new(snapshot) as Box<dyn Snapshot>, version))
            }
            false => Err(self.queue.shared.refusal().unwrap_or(StoreError::NotLeading)),
        };
        Txn::new(snapshot, self.queue.clone())
    }

    fn assured(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async {
            while !self.queue.shared.is_sure() {
                if let Some(error) = self.queue.shared.refusal() {
                    return Err(error);
                }
                tokio::time::sleep(LOOK).await;
            }
            Ok(())
        })
    }

    fn is_short(&self) -> bool {
        /// A leader with a full disk hands over within this many rounds, if another member has space. Its reserve takes
        /// the additions meanwhile, so that clients get no error.
        const HANDOVER_ROUNDS: u64 = 5;
        let shared = &self.queue.shared;
        let is_alone = self.membership.is_none() || shared.lease.load(Ordering::Acquire) == u64::MAX;
        self.disk.is_short() && (is_alone || shared.full_rounds.load(Ordering::Relaxed) > HANDOVER_ROUNDS)
    }

    fn has_plenty(&self) -> bool {
        self.disk.has_plenty()
    }

    fn backup(&self) -> Option<BackupStatus> {
        self.keeper.as_ref().map(Keeper::status)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // A thread that is gone already has reported why.
        let _ = self.queue.commands.send(Command::Stop);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the store's thread panicked");
        }
    }
}

impl Committer for Queue {
    fn commit(&self, record: TxnRecord) -> BoxFuture<'_, Result<u64, StoreError>> {
        Box::pin(async move {
            let payload = record.encode();
            let kib = payload.len().div_ceil(1024) as u32;
            let queued = self.space.clone().acquire_many_owned(kib).await.map_err(|_| StoreError::Closed)?;
            let (reply, verdict) = oneshot::channel();
            let command = Command::Commit { payload, reply, _queued: queued };
            self.commands.send(command).map_err(|_| self.shared.gone())?;
            verdict.await.map_err(|_| self.shared.gone())?
        })
    }

    fn is_too_old(&self, version: u64) -> bool {
        version + WINDOW_INDICES < self.shared.applied.load(Ordering::Relaxed)
    }

    fn leads(&self) -> bool {
        self.shared.is_sure()
    }
}
