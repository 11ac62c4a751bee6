//! The namespace: takes a request's bytes, runs its operation as one transaction, returns the
//! reply's bytes. Knows nothing of sockets. A restart loses the lock and lease tables, which clients reclaim.

mod queries;

use crate::access;
use crate::cache::listing_cache::ListingCache;
use crate::caller::Caller;
use crate::capacity::quotas::{Proposal, Quotas, Taken};
use crate::capacity::space::DiskSpace;
use crate::clients::LastSeen;
use crate::clock::{Clock, stamp};
use crate::data::inline::InlineLimit;
use crate::data::inline_budget::InlineBudget;
use crate::data::retention::Retention;
use crate::delegation::{self, batch, staging};
use crate::door::{self, Change};
use crate::error::MetaError;
use crate::garbage::ChunkRemover;
use crate::gate;
use crate::ids::Ids;
use crate::layout::ClusterLayout;
use crate::lease::holders::LeaseHolders;
use crate::lease::holds::{Holder, Holds};
use crate::lease::recalls::{Claim, Recaller};
use crate::locks::Locks;
use crate::maintenance::census::CensusSlot;
use crate::op::{ANSWERS, Fresh, Op, ROOT};
use crate::ops::tree::{self, Survey};
use crate::ops::{attr, clone, create, link, open, orphan, quota, rename, trash, xattr};
use crate::perm::Cred;
use crate::readers::{Leaving, Readers};
use crate::schema::{InodeRecord, Kind, LaneReply, QuotaRecord, Tally, Usage, keys};
use firefly_proto::meta as wire;
use firefly_proto::methods::meta as method;
use firefly_proto::mgmtd::RoutingTable;
use firefly_store::{Kv, Txn, transact};
use firefly_types::key::VerifiedKey;
use firefly_types::{ClientId, DataId, InodeId, TargetId};
use fs3_core::format;
use prost::Message;
use std::collections::{BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// Who owns the root directory of a new file system, and what it allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RootOwner {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Permission bits.
    pub mode: u32,
}

/// The namespace on a store.
pub struct Meta {
    pub(crate) kv: Arc<dyn Kv>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) ids: Ids,
    layout: RwLock<Arc<ClusterLayout>>,
    /// Rung when something is put into the garbage queue.
    pub(crate) garbage: Notify,
    /// Rung when a directory was removed with what is in it.
    pub(crate) condemned: Notify,
    pub(crate) seen: LastSeen,
    pub(crate) readers: Arc<Readers>,
    pub(crate) recaller: Arc<Recaller>,
    pub(crate) listings: ListingCache,
    pub(crate) lease_holders: LeaseHolders,
    pub(crate) holds: Holds,
    /// Cuts files on storage; there is none in tests without storage.
    pub(crate) chunk_store: OnceLock<Arc<dyn ChunkRemover>>,
    pub(crate) locks: Locks,
    pub(crate) quotas: Quotas,
    pub(crate) space: DiskSpace,
    pub(crate) inline_limit: InlineLimit,
    pub(crate) inline_budget: InlineBudget,
    /// Targets of coded data that have everything again, until the manager knows.
    pub(crate) refilled: Mutex<BTreeSet<TargetId>>,
    /// What the cluster's members may store and say ([`fs3_core::format`]); 0: the manager has not said so yet.
    format: watch::Sender<u32>,
    /// Off only in the test that shows what it is for.
    dedupe: AtomicBool,
    pub(crate) census: CensusSlot,
    pub(crate) retention: Retention,
    /// Off only in negative controls.
    pub(crate) checks_orphans: AtomicBool,
    /// The version and the access keys of the newest routing table.
    pub(crate) valid_keys: watch::Sender<RoutingTable>,
}

/// After its start a server waits so long for the manager, before it has its clients ask again.
const MANAGER_SAYS: Duration = Duration::from_secs(1);

/// What came of running a change.
enum Outcome {
    Ran(Vec<u8>),
    Replayed(LaneReply),
}

impl Outcome {
    fn into_reply(self) -> Result<Vec<u8>, MetaError> {
        match self {
            Self::Ran(reply) | Self::Replayed(LaneReply::Done(reply)) => Ok(reply),
            Self::Replayed(LaneReply::Refused(error)) => Err(MetaError::Recorded(error)),
        }
    }
}

impl Meta {
    /// Opens the namespace in `kv`; a store without one gets an empty root directory.
    pub async fn open(
        kv: Arc<dyn Kv>,
        clock: Arc<dyn Clock>,
        root: RootOwner,
    ) -> Result<Arc<Self>, MetaError> {
        let tick = clock.tick();
        let cred = Cred::root();
        let now = clock.monotonic();
        let is_new = transact(kv.as_ref(), |tx| {
            if tx.get(&keys::inode(ROOT))?.is_some() {
                return Ok(false);
            }
            let mut leaving = Readers::new(now, true).leaving(now);
            let mut claim = Recaller::new(clock.clone(), true, HashSet::new()).claim(ClientId(0));
            let quotas = Quotas::default();
            let mut op = running(tx, (&cred, &quotas), (ClientId(0), 0), tick, &mut leaving, &mut claim);
            let mut inode = op.new_inode(ROOT, Kind::Directory, root.uid, root.gid, root.mode);
            inode.parent = ROOT;
            op.save(&mut inode);
            let usage = Tally { all: Usage { inodes: 1, bytes: 0 }, ..Tally::default() };
            gate::add_usage(tx, &keys::usage_base(), &usage)?;
            Ok::<_, MetaError>(true)
        })
        .await?;
        let (seen, readers) = (LastSeen::new(now), Readers::new(now, is_new));
        let lease_holders = LeaseHolders::load(kv.as_ref())?;
        let recaller = Recaller::new(clock.clone(), is_new, lease_holders.known());
        let locks = Locks::open(kv.clone(), clock.clone())?;
        let quotas = Quotas::load(kv.as_ref())?;
        let ids = Ids::open(kv.as_ref(), tick)?;
        Ok(Arc::new(Self {
            kv,
            clock,
            ids,
            layout: RwLock::default(),
            garbage: Notify::new(),
            condemned: Notify::new(),
            seen,
            readers,
            recaller,
            listings: ListingCache::default(),
            lease_holders,
            holds: Holds::default(),
            chunk_store: OnceLock::new(),
            locks,
            quotas,
            space: DiskSpace::default(),
            inline_limit: InlineLimit::default(),
            inline_budget: InlineBudget::default(),
            refilled: Mutex::default(),
            format: watch::Sender::new(format::NEWEST),
            dedupe: AtomicBool::new(true),
            census: CensusSlot::default(),
            retention: Retention::new(tick),
            checks_orphans: AtomicBool::new(true),
            valid_keys: watch::Sender::default(),
        }))
    }

    /// What the manager says about new files now.
    pub fn set_layout(&self, layout: ClusterLayout) {
        *self.layout.write().unwrap_or_else(std::sync::PoisonError::into_inner) = Arc::new(layout);
    }

    /// What the manager says about the cluster's format; 0: not known.
    pub fn set_format(&self, format: u32) {
        self.format.send_replace(format);
    }

    /// Whether the cluster has at least this format, so that no older server can take over.
    pub(crate) fn has_format(&self, wanted: u32) -> bool {
        *self.format.borrow() >= wanted
    }

    /// Refuses a feature of format `wanted` while an older metadata server, which lacks it, may still take over.
    async fn need_format(&self, wanted: u32) -> Result<(), MetaError> {
        if *self.format.borrow() == 0 {
            let mut said = self.format.subscribe();
            // Late or not, what counts is what is known then.
            let _ = tokio::time::timeout(MANAGER_SAYS, said.wait_for(|format| *format > 0)).await;
        }
        match *self.format.borrow() {
            format if format >= wanted => Ok(()),
            0 => {
                let why = "the manager has not reported the cluster's format version yet: try again";
                Err(MetaError::Unavailable(why.into()))
            }
            _ => {
                let why = "this feature is disabled until the upgrade is finalised; run `ff upgrade finish` \
                           (no rollback after that)";
                Err(MetaError::Unsupported(why.into()))
            }
        }
    }

    pub(crate) fn layout(&self) -> Arc<ClusterLayout> {
        self.layout.read().unwrap_or_else(std::sync::PoisonError::into_inner).clone()
    }

    /// Negative control for the exactly-once tests: without the records, a retry runs again.
    #[doc(hidden)]
    pub fn switch_off_dedupe(&self) {
        self.dedupe.store(false, Ordering::Relaxed);
    }

    /// Carries out one request: `number` is of [`firefly_proto::methods::meta`], `head` the
    /// request's message. Returns the reply's message.
    pub async fn handle(&self, number: u16, head: &[u8]) -> Result<Vec<u8>, MetaError> {
        self.handle_for(None, number, head).await
    }

    /// As [`Meta::handle`], within the limits of the client's access key, which the caller has found valid.
    pub async fn handle_for(
        &self,
        key: Option<&Arc<VerifiedKey>>,
        number: u16,
        head: &[u8],
    ) -> Result<Vec<u8>, MetaError> {
        let is_newer = matches!(
            number,
            method::WATCH
                | method::RECALLED
                | method::HOLD
                | method::REMOVE_TREE
                | method::HOLD_NAMES
                | method::REMOVE_NAMES
                | method::END_SESSIONS
                | method::ACCESSED
                | method::LIST_TRASH
                | method::RESTORE
                | method::EMPTY_TRASH
                | method::SET_QUOTA
                | method::LIST_QUOTAS
                | method::ROOM
                | method::NUMBERS
                | method::NEW_FILE
                | method::CLONE
                | method::FILL
        );
        if Locks::serves(number) || is_newer {
            self.need_format(format::SECOND).await?;
        }
        if matches!(number, method::BATCH | method::STAGING_SLOTS) {
            self.need_format(format::NEWEST).await?;
        }
        if Locks::serves(number) {
            let authorize = || key.map_or(Ok(()), |key| self.check_lock_request(key, number, head));
            return self.locks.handle(number, head, authorize).await;
        }
        match door::look(number, head, key)? {
            // Boxed, so that other requests do not carry a second copy of the question's future.
            door::Asked::Question(caller, question) if key.is_some() => {
                Box::pin(self.keyed_question(&caller, &question)).await
            }
            door::Asked::Question(caller, question) => self.question(&caller, &question).await,
            door::Asked::Change(caller, change) => {
                if change.is_newer() {
                    self.need_format(format::SECOND).await?;
                }
                self.change(number, &caller, &change).await
            }
            door::Asked::Caching(caller, mut caching) => {
                if key.is_some() {
                    self.inspect(&caller, |op| access::check_caching(op, &mut caching))?;
                }
                self.caching(&caller, &caching).await
            }
            door::Asked::ListReferenced(caller, after) => {
                access::need_member(caller.cred.grant())?;
                Ok(self.list_referenced(&caller, &after).await?.encode_to_vec())
            }
            door::Asked::Discard(caller, wanted) => {
                access::need_member(caller.cred.grant())?;
                Ok(self.discard_orphans(&caller, &wanted).await?.encode_to_vec())
            }
        }
    }

    pub(crate) fn hear(&self, caller: &Caller) {
        if !caller.answers {
            self.recaller.note_legacy(caller.client);
        }
    }

    /// Runs a change once, however often it is asked for.
    async fn change(&self, number: u16, caller: &Caller, change: &Change) -> Result<Vec<u8>, MetaError> {
        self.hear(caller);
        // Before its record is written, whatever becomes of this call.
        self.seen.note(caller.client, self.clock.monotonic());
        if caller.answers {
            self.recaller.settled().await;
        }
        let dedupe = self.dedupe.load(Ordering::Relaxed);
        // Some changes do work before their transaction, which checks again.
        if caller.cred.key.is_some()
            && let Err(error) = self.inspect(caller, |op| access::check_change(op, change))
        {
            if !error.is_answer() {
                return Err(error);
            }
            return self.record_refusal(number, caller, error, dedupe).await?.into_reply();
        }
        let mut adoption = match change {
            Change::Adopt(wanted) => {
                Some((self.census_for_adoption(caller, wanted.data()).await?, wanted.data()))
            }
            _ => None,
        };
        let _allocating = self.ids.pin();
        let mut fresh = match change {
            Change::Create(create::New { born: Some(born), .. }) => {
                let data = self.ids.for_data(self.kv.as_ref()).await?;
                Fresh { inode: born.inode, data, session: born.session }
            }
            Change::Create(new) if new.kind == Kind::File => self.ids.for_file(self.kv.as_ref()).await?,
            Change::Create(_) => self.ids.for_inode(self.kv.as_ref()).await?,
            Change::Open(_) | Change::HoldNames { .. } => Fresh {
                session: self.ids.for_session(self.kv.as_ref()).await?,
                ..Fresh { inode: InodeId(0), data: Default::default(), session: 0 }
            },
            _ => Fresh { inode: InodeId(0), data: Default::default(), session: 0 },
        };
        if change.empties_file() {
            fresh.data = self.ids.for_data(self.kv.as_ref()).await?;
        }
        if caller.answers {
            fresh.session |= ANSWERS;
        }
        let layout = self.layout();
        let numbers = match change {
            Change::Clone(copies) => self.ids.for_copies(self.kv.as_ref(), copies.count()).await?,
            Change::Fill(_) => self.ids.for_copies(self.kv.as_ref(), 1).await?,
            _ => Vec::new(),
        };
        let step_ids = self.step_ids(change).await?;
        let mut made_garbage = false;
        let mut leaving = self.readers.leaving(self.clock.monotonic());
        let mut claim = self.recaller.claim(caller.client);
        let (mut told, mut is_shared, mut has_condemned) = (None, false, false);
        let mut told_small = None;
        let takes_small = change.inline_bytes().is_some() && self.small_bytes() > 0;
        if let Some(bytes) = change.inline_bytes().filter(|_| takes_small) {
            self.inline_budget.charge(bytes);
        }
        let has_others = self.recaller.has_others(caller.client);
        let survey = match change {
            Change::RemoveTree { parent, name } => self.survey(&caller.cred, *parent, name).await,
            _ => Ok(Survey::default()),
        };
        if let Change::Restore(wanted) = change {
            self.gather(caller, wanted).await?;
        }
        let proposal = match change {
            Change::SetQuota(wanted) => Some(self.quotas.propose(wanted, self.clock.tick()).await),
            _ => None,
        };
        let new_quota = proposal.as_ref().map_or(0, Proposal::number);
        let strict = !change.is_acknowledged();
        let (mut charges, mut reclaimed) = (Tally::default(), None);
        let (mut taken, mut quota_set) = (None::<Taken<'_>>, None);
        let _running = self.quotas.begin();
        let outcome = loop {
            let outcome: Result<_, MetaError> = transact(self.kv.as_ref(), |tx| {
                taken = None;
                if let Some(reply) = admit(tx, number, caller, dedupe)? {
                    return Ok(Outcome::Replayed(reply));
                }
                if strict && change.adds() && self.kv.is_short() {
                    return Err(MetaError::NoRoom);
                }
                let asker = (caller.client, caller.epoch);
                let who = (&caller.cred, &self.quotas);
                let mut op = running(tx, who, asker, self.clock.tick(), &mut leaving, &mut claim);
                (op.has_others, op.takes_small) = (has_others, takes_small);
                op.knows_shares = caller.knows_shares;
                op.spare_data = fresh.data;
                access::check_change(&mut op, change)?;
                if let Some((census, data)) = &adoption {
                    self.admit_adoption(&mut op, census, *data)?;
                }
                op.stores_holes = self.has_format(format::NEWEST);
                let reply = run(&mut op, change, (fresh, new_quota, &numbers, &step_ids), &layout, &survey)?;
                quota_set = reply.quota;
                op.claim.check()?;
                told = reply.told;
                is_shared = match (told, caller.answers) {
                    (Some(id), true) if has_others => {
                        !self.other_writers(&mut op, id, wire::InodeKind::File)?.is_empty()
                    }
                    _ => false,
                };
                (made_garbage, has_condemned) = (op.made_garbage, op.has_condemned);
                told_small = op.told_small.take();
                charges = op.usage;
                gate::add_usage(tx, &keys::usage(caller.client, caller.channel), &charges)?;
                taken = Some(self.quotas.take(&charges, strict)?);
                gate::record(tx, caller, number, LaneReply::Done(reply.bytes.clone()));
                Ok(Outcome::Ran(reply.bytes))
            })
            .await;
            match outcome {
                Err(MetaError::Recalling) => self.settle(&mut claim).await?,
                // Who left it may only be known to the transaction that met it.
                Err(MetaError::Tail(id)) => drop(self.take_exclusive(id, &mut claim).await?),
                Err(MetaError::Small(id)) => drop(self.to_chains(id, &mut claim).await?),
                Err(MetaError::Shared(id, need)) => self.unshare(id, need, &mut claim).await?,
                Err(MetaError::Quota(_)) if reclaimed.is_none() => {
                    reclaimed = Some(self.reclaim(charges.quotas.keys().copied()).await?);
                }
                Err(error) if error.is_answer() => {
                    break self.record_refusal(number, caller, error, dedupe).await?;
                }
                other => break other?,
            }
        };
        // Before anything that can wait or fail: the store has the new usage, and memory must follow it.
        if let Some(taken) = taken {
            taken.commit();
            self.note_freed(&charges);
        }
        drop(reclaimed);
        // Again: a change that waited for long must not leave a record of a client that was forgotten meanwhile.
        self.seen.note(caller.client, self.clock.monotonic());
        if made_garbage {
            self.garbage.notify_one();
        }
        if has_condemned {
            self.condemned.notify_one();
        }
        // Also where the answer is a repeated one: the first try may have ended before the cut.
        if let Change::SetAttr { inode, change: attr::Change { length: Some(_), .. } } = change {
            self.cut_tail(*inode, &mut claim).await?;
        }
        if let Change::Sync { inode, release: Some(serial), .. } = change {
            self.holds.release(*inode, Holder { client: caller.client, serial: *serial });
        }
        match outcome {
            Outcome::Ran(mut reply) => {
                if let Some((census, data)) = &mut adoption {
                    census.note_adopted(*data);
                }
                if let (Some(proposal), Some((number, record))) = (proposal, quota_set) {
                    proposal.accept(number, record);
                    // Reservations were granted under the old limits. A client that answers late still gets the recall.
                    self.recaller.recall_quotas(wire::QuotaRecall::default()).await;
                }
                if let Change::HoldNames { .. } = change {
                    // After the commit, no other client gets a lease on a name in the directory.
                    let mut granted = door::decode(&reply)?;
                    delegation::mark_unvisited(&mut granted, &|dir| {
                        self.recaller.is_unvisited(caller.client, dir)
                    });
                    reply = granted.encode_to_vec();
                }
                if caller.renews {
                    reply.extend(claim.trailer().encode_to_vec());
                }
                let lease_ms = claim.committed(told.filter(|_| caller.answers && !is_shared));
                if lease_ms > 0 || told_small.is_some() {
                    // Appended, a field of a message counts as part of it. It is not recorded: a repeated answer
                    // comes without a lease, and without data.
                    let inode = wire::Inode { lease_ms, small: told_small, ..wire::Inode::default() };
                    reply.extend(wire::InodeReply { inode: Some(inode) }.encode_to_vec());
                }
                Ok(reply)
            }
            replayed => replayed.into_reply(),
        }
    }

    /// The numbers for the steps of a request that has several.
    async fn step_ids(&self, change: &Change) -> Result<Vec<batch::StepIds>, MetaError> {
        let is_file = |change: &Change| matches!(change, Change::Create(new) if new.kind == Kind::File);
        let (needs_data, needs_session): (Vec<bool>, bool) = match change {
            Change::Batch(batch) => (batch.changes().map(is_file).collect(), false),
            Change::StagingSlots(count) => (vec![true; *count], false),
            Change::HoldNames { prefetch, .. } => (vec![false; prefetch.len()], true),
            _ => return Ok(Vec::new()),
        };
        let (kv, mut ids) = (self.kv.as_ref(), Vec::new());
        for needs_data in needs_data {
            let data = if needs_data { self.ids.for_data(kv).await? } else { DataId(0) };
            let session = if needs_session { self.ids.for_session(kv).await? | ANSWERS } else { 0 };
            ids.push(batch::StepIds { data, session, tick: self.clock.tick() });
        }
        Ok(ids)
    }

    /// A refusal is an answer too: without its record, a late duplicate of the request could
    /// succeed after its client was told that it had failed. The transaction that met the refusal
    /// holds half of the operation's writes, so this is a new one; between the two a duplicate may
    /// have been executed, whose outcome then counts.
    async fn record_refusal(
        &self,
        number: u16,
        caller: &Caller,
        error: MetaError,
        dedupe: bool,
    ) -> Result<Outcome, MetaError> {
        transact(self.kv.as_ref(), |tx| {
            if let Some(reply) = admit(tx, number, caller, dedupe)? {
                return Ok(Outcome::Replayed(reply));
            }
            let reply = LaneReply::Refused(error.to_wire());
            gate::record(tx, caller, number, reply.clone());
            Ok(Outcome::Replayed(reply))
        })
        .await
    }
}

/// Fencing, and the recorded outcome if there is one.
fn admit(tx: &mut Txn, number: u16, caller: &Caller, dedupe: bool) -> Result<Option<LaneReply>, MetaError> {
    gate::pass(tx, caller, true)?;
    if !dedupe {
        return Ok(None);
    }
    match gate::lane(tx, caller, number)? {
        gate::Lane::New => Ok(None),
        gate::Lane::Done(reply) => Ok(Some(reply)),
    }
}

/// The operation's frame.
pub(crate) fn running<'a>(
    tx: &'a mut Txn,
    (cred, quotas): (&'a Cred, &'a Quotas),
    (client, epoch): (ClientId, u64),
    tick: u64,
    leaving: &'a mut Leaving,
    claim: &'a mut Claim,
) -> Op<'a> {
    let (now, usage, has_others, takes_small, knows_shares) =
        (stamp(tick), Tally::default(), true, false, true);
    Op {
        tx,
        cred,
        client,
        epoch,
        has_others,
        takes_small,
        knows_shares,
        stores_holes: false,
        version_floor: None,
        told_small: None,
        spare_data: DataId(0),
        now,
        ctime: now,
        tick,
        leaving,
        claim,
        quotas,
        usage,
        made_garbage: false,
        has_condemned: false,
        removed_attributes: 0,
        reachable_dirs: BTreeSet::new(),
    }
}

/// What a change answers.
struct Answer {
    bytes: Vec<u8>,
    /// The inode whose new state it tells.
    told: Option<InodeId>,
    /// A quota that it has set, with its number.
    quota: Option<(u64, QuotaRecord)>,
}

fn plain(reply: impl Message) -> Answer {
    Answer { bytes: reply.encode_to_vec(), told: None, quota: None }
}

fn run<'a>(
    op: &mut Op<'a>,
    change: &'a Change,
    (fresh, new_quota, numbers, step_ids): (Fresh, u64, &[clone::Numbers], &[batch::StepIds]),
    layout: &ClusterLayout,
    survey: &Result<Survey, MetaError>,
) -> Result<Answer, MetaError> {
    fn telling(
        op: &mut Op<'_>,
        change: impl FnOnce(&mut Op<'_>) -> Result<InodeRecord, MetaError>,
    ) -> Result<Answer, MetaError> {
        let inode = change(op)?;
        let reply = wire::InodeReply { inode: Some(op.show(&inode)) };
        // Who cannot read the file gets no lease on it.
        let told = (op.knows_shares || inode.shares.is_empty()).then_some(inode.id);
        Ok(Answer { bytes: reply.encode_to_vec(), told, quota: None })
    }
    fn opened(reply: impl Message, inode: Option<&wire::Inode>) -> Answer {
        Answer { bytes: reply.encode_to_vec(), told: inode.map(|inode| InodeId(inode.inode_id)), quota: None }
    }
    Ok(match change {
        Change::SetAttr { inode, change } => telling(op, |op| attr::set(op, *inode, change))?,
        Change::Create(new) => {
            let reply = create::create(op, new, fresh, layout)?;
            let inode = reply.inode.clone();
            opened(reply, inode.as_ref())
        }
        Change::Link { inode, parent, name } => telling(op, |op| link::link(op, *inode, *parent, name))?,
        Change::Unlink { parent, name, directory } => {
            if *directory {
                link::rmdir(op, *parent, name)?;
            } else {
                link::unlink(op, *parent, name)?;
            }
            plain(wire::UnlinkReply {})
        }
        Change::RemoveTree { parent, name } => {
            let survey = survey.as_ref().map_err(Clone::clone)?;
            plain(wire::RemoveTreeReply { removed: tree::detach(op, *parent, name, survey)? })
        }
        Change::HoldNames { inode, prefetch } => {
            let first = delegation::open(op, *inode, fresh.session, layout)?;
            let others = prefetch.iter().zip(step_ids).map(|(dir, ids)| (*dir, ids.session));
            plain(wire::HoldNamesReply { prefetched: delegation::open_unused(op, others, layout)?, ..first })
        }
        Change::StagingSlots(_) => plain(staging::allocate(op, step_ids.iter().map(|ids| ids.data), layout)?),
        Change::RemoveNames(request) => plain(delegation::remove(op, request)?),
        Change::Batch(steps) => plain(batch::run(op, steps, step_ids, layout)?),
        Change::Restore(wanted) => plain(wire::RestoreReply { done: trash::restore(op, wanted)? }),
        Change::EmptyTrash(dir, names) => {
            let removed = if dir.0 == 0 {
                trash::purge_oldest(op, u64::MAX, u64::MAX)?.names
            } else {
                trash::purge_all(op, names)?
            };
            plain(wire::EmptyTrashReply { removed })
        }
        Change::Adopt(wanted) => telling(op, |op| orphan::adopt(op, wanted))?,
        Change::Clone(copies) => plain(clone::clone(op, copies, numbers)?),
        Change::Fill(part) => telling(op, |op| match numbers {
            [(_, data)] => clone::fill(op, part, *data),
            _ => Err(MetaError::Invalid("a range clone needs exactly one destination file".into())),
        })?,
        Change::Rename(to_do) => {
            rename::rename(op, to_do)?;
            plain(wire::RenameReply {})
        }
        Change::Open(request) => {
            let reply = open::open(op, request, fresh.session)?;
            let inode = reply.inode.clone();
            opened(reply, inode.as_ref())
        }
        // Leases go on: what a writer publishes is what it knew before.
        Change::Close { inode, session, written } => {
            telling(op, |op| open::close(op, *inode, *session, written))?
        }
        Change::EndSessions(opened) => {
            open::end(op, opened)?;
            plain(wire::EndSessionsReply {})
        }
        Change::Accessed(ids) => {
            attr::accessed(op, ids)?;
            plain(wire::AccessedReply {})
        }
        Change::Sync { inode, written, .. } => telling(op, |op| open::sync(op, *inode, written))?,
        Change::SetXattr { inode, name, value, flags } => {
            xattr::set(op, *inode, name, value, *flags, layout)?;
            plain(wire::XattrReply {})
        }
        Change::RemoveXattr { inode, name } => {
            xattr::remove(op, *inode, name)?;
            plain(wire::XattrReply {})
        }
        Change::SetQuota(wanted) => {
            let set = quota::set(op, wanted, new_quota)?;
            Answer { quota: Some(set), ..plain(wire::SetQuotaReply {}) }
        }
    })
}
