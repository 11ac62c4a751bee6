//! The namespace: takes a request's bytes, runs its operation as one transaction, returns the
//! reply's bytes. Knows nothing of sockets. [`Meta`] owns one struct for each mechanism, and dispatches to them.

mod admin;
mod changes;
mod coherence;
mod in_flight;
mod queries;
pub(crate) mod workers;

use crate::access;
use crate::cache::listing_cache::ListingCache;
use crate::capacity::quotas::Quotas;
use crate::capacity::reservations::Reservations;
use crate::capacity::space::DiskSpace;
use crate::clients::Clients;
use crate::clock::Clock;
use crate::cluster::Cluster;
use crate::data::FileData;
use crate::data::coding::Coder;
use crate::data::inline_budget::InlineBudget;
use crate::data::retention::Retention;
use crate::door;
use crate::error::MetaError;
use crate::fencing::Fences;
use crate::gate;
use crate::history::TableCache;
use crate::ids::Ids;
use crate::lease::holders::LeaseHolders;
use crate::lease::holds::Holds;
use crate::lease::recalls::{Recaller, SERVER};
use crate::lease::reconnects::Reconnects;
use crate::locks::Locks;
use crate::maintenance::collector::Collector;
use crate::maintenance::damage::Damage;
use crate::maintenance::orphans::Orphans;
use crate::migrate;
use crate::op::{Op, ROOT};
use crate::perm::Cred;
use crate::readers::Readers;
use crate::schema::{Kind, Tally, Usage, keys};
use crate::snapshots::Snapshots;
use crate::txn::Transactor;
use firefly_proto::methods::meta as method;
use firefly_store::{Kv, transact};
use firefly_types::key::VerifiedKey;
use futures::future::BoxFuture;
use in_flight::InFlight;
use prost::Message;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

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
    kv: Arc<dyn Kv>,
    clock: Arc<dyn Clock>,
    cluster: Arc<Cluster>,
    ids: Arc<Ids>,
    txns: Arc<Transactor>,
    clients: Clients,
    in_flight: InFlight,
    reconnects: Arc<Reconnects>,
    readers: Arc<Readers>,
    recaller: Arc<Recaller>,
    lease_holders: LeaseHolders,
    holds: Arc<Holds>,
    listings: ListingCache,
    quotas: Arc<Quotas>,
    reservations: Reservations,
    space: Arc<DiskSpace>,
    data: Arc<FileData>,
    inline_budget: InlineBudget,
    coder: Coder,
    retention: Arc<Retention>,
    locks: Locks,
    collector: Collector,
    damage: Damage,
    orphans: Orphans,
    snapshots: Snapshots,
    /// Off only in the test that shows what it is for.
    dedupe: AtomicBool,
}

impl Meta {
    /// Opens the namespace in `kv`; a store without one gets an empty root directory, and an older one is migrated.
    pub async fn open(
        kv: Arc<dyn Kv>,
        clock: Arc<dyn Clock>,
        root: RootOwner,
    ) -> Result<Arc<Self>, MetaError> {
        // First, because it can take longer than the grace periods of a new server.
        migrate::run(kv.as_ref()).await?;
        let tick = clock.tick();
        let cred = Cred::root();
        let now = clock.monotonic();
        let is_new = transact(kv.as_ref(), |tx| {
            if tx.get(&keys::inode(ROOT))?.is_some() {
                return Ok(false);
            }
            let mut leaving = Readers::new(now, true).leaving(now);
            let mut claim = Recaller::new(clock.clone(), true, HashSet::new()).claim(SERVER);
            let (quotas, tables) = (Quotas::default(), TableCache::default());
            let mut op = Op::new(tx, &cred, 0, tick, &mut leaving, &mut claim, (&quotas, &tables));
            let mut inode = op.new_inode(ROOT, Kind::Directory, root.uid, root.gid, root.mode);
            inode.parent = ROOT;
            op.save(&mut inode);
            let usage = Tally { all: Usage { inodes: 1, bytes: 0 }, ..Tally::default() };
            gate::add_usage(tx, &keys::usage_base(), &usage)?;
            migrate::mark_current(tx)?;
            Ok::<_, MetaError>(true)
        })
        .await?;
        let readers = Readers::new(now, is_new);
        let lease_holders = LeaseHolders::load(kv.as_ref())?;
        let recaller = Recaller::new(clock.clone(), is_new, lease_holders.known());
        let quotas = Arc::new(Quotas::load(kv.as_ref())?);
        let ids = Arc::new(Ids::open(kv.as_ref(), tick)?);
        let (cluster, holds, space) = <(Arc<Cluster>, Arc<Holds>, Arc<DiskSpace>)>::default();
        let txns = Arc::new(Transactor::new(
            kv.clone(),
            clock.clone(),
            readers.clone(),
            recaller.clone(),
            holds.clone(),
            quotas.clone(),
            space.clone(),
        ));
        let retention = Arc::new(Retention::new(kv.clone(), clock.clone(), tick));
        let data = FileData::new(txns.clone(), recaller.clone(), holds.clone(), retention.clone());
        let reconnects = Arc::<Reconnects>::default();
        let data = Arc::new(data);
        Ok(Arc::new(Self {
            clients: Clients::new(txns.clone(), quotas.clone(), recaller.clone(), now),
            in_flight: InFlight::default(),
            listings: ListingCache::default(),
            reservations: Reservations::new(kv.clone(), clock.clone(), quotas.clone(), recaller.clone()),
            inline_budget: InlineBudget::new(),
            coder: Coder::new(txns.clone(), cluster.clone(), ids.clone(), data.clone(), space.clone()),
            locks: Locks::open(kv.clone(), clock.clone(), reconnects.clone())?,
            reconnects,
            collector: Collector::new(txns.clone(), retention.clone()),
            damage: Damage::new(txns.clone(), cluster.clone()),
            snapshots: Snapshots::new(
                txns.clone(),
                ids.clone(),
                data.clone(),
                recaller.clone(),
                retention.clone(),
            ),
            orphans: Orphans::new(txns.clone(), ids.clone()),
            dedupe: AtomicBool::new(true),
            kv,
            clock,
            cluster,
            ids,
            txns,
            readers,
            recaller,
            lease_holders,
            holds,
            quotas,
            space,
            data,
            retention,
        }))
    }

    pub(crate) fn kv(&self) -> &dyn Kv {
        self.kv.as_ref()
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Carries out one request: `number` is of [`firefly_proto::methods::meta`], `head` the
    /// request's message. Returns the reply's message.
    pub async fn handle(&self, number: u16, head: &[u8]) -> Result<Vec<u8>, MetaError> {
        self.handle_for(None, number, head).await
    }

    /// As [`Meta::handle`], within the limits of the client's access key, which the caller has found valid.
    pub fn handle_for<'a>(
        &'a self,
        key: Option<&'a Arc<VerifiedKey>>,
        number: u16,
        head: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, MetaError>> {
        Box::pin(async move {
            if Locks::serves(number) {
                let authorize = async {
                    let Some(key) = key else { return Ok(()) };
                    let (caller, locks) = access::lock_targets(key, number, head)?;
                    self.txns
                        .inspect(&caller, |op| locks.iter().try_for_each(|lock| op.need_lock_rights(lock)))
                        .await
                };
                return self.locks.handle(number, head, authorize).await;
            }
            let fences = Fences { txns: &self.txns, clients: &self.clients, recaller: &self.recaller };
            match number {
                method::FENCE_ATTEMPTS => return fences.fence(key, head).await,
                method::CHECK_ATTEMPTS => return fences.check(key, head).await,
                method::DAMAGE => return self.damage.answer(key, head),
                _ => {}
            }
            let asked = door::look(number, head, key)?;
            if let door::Asked::Question(caller, _)
            | door::Asked::Change(caller, _)
            | door::Asked::Caching(caller, door::Caching::Hold { .. }) = &asked
                && !matches!(
                    asked,
                    door::Asked::Question(_, door::Question::GetAttr { committed_only: true, .. })
                )
            {
                let is_polling = self.recaller.is_polling(caller.client);
                self.reconnects.wait(caller.client, is_polling, self.clock.monotonic()).await;
            }
            match asked {
                // Boxed, so that other requests do not carry a second copy of the question's future.
                door::Asked::Question(caller, question) if key.is_some() => {
                    Box::pin(self.keyed_question(&caller, &question)).await
                }
                door::Asked::Question(caller, question) => self.question(&caller, &question).await,
                door::Asked::Change(caller, change) => self.change(number, &caller, &change).await,
                door::Asked::Caching(caller, mut caching) => {
                    if key.is_some() {
                        self.txns.inspect(&caller, |op| access::check_caching(op, &mut caching)).await?;
                    }
                    self.caching(&caller, &caching).await
                }
                door::Asked::Discard(caller, wanted) => {
                    access::need_member(caller.cred.grant())?;
                    Ok(self.orphans.discard(&caller, &wanted, &self.collector).await?.encode_to_vec())
                }
            }
        })
    }
}
