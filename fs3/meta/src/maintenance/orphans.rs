//! Requests about orphaned data, from `ff fs gc` and `ff fs fsck --salvage`. A client only proposes data. The server checks
//! each against the [census](super::census), in the transaction that deletes or adopts them.

use super::census::{Census, CensusGuard, CensusSlot};
use super::collector::Collector;
use crate::caller::Caller;
use crate::chunk_store::Garbage;
use crate::cluster::Cluster;
use crate::error::MetaError;
use crate::gate;
use crate::ids::Ids;
use crate::op::Op;
use crate::ops::orphan::{Discard, need_root};
use crate::ops::reclaim;
use crate::schema::keys;
use crate::txn::Transactor;
use firefly_proto::meta::{DiscardReply, ListDataReply};
use firefly_types::bugs;
use fs3_core::format;
use fs3_core::shares::Data;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A request waits this long for storage servers. The garbage worker deletes what is left.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Data ids in one reply, which must fit in the head of a frame.
const MAX_LISTED: usize = 4096;

fn scan_in_progress() -> MetaError {
    MetaError::Unavailable("the metadata server is still scanning for referenced data: try again".into())
}

pub(crate) struct Orphans {
    txns: Arc<Transactor>,
    cluster: Arc<Cluster>,
    ids: Arc<Ids>,
    census: CensusSlot,
    /// Off only in negative controls.
    checks_orphans: AtomicBool,
}

/// An adoption in progress. It keeps the census locked.
pub(crate) struct PendingAdoption<'a> {
    orphans: &'a Orphans,
    census: CensusGuard<'a>,
    data: Data,
}

impl Orphans {
    pub(crate) fn new(txns: Arc<Transactor>, cluster: Arc<Cluster>, ids: Arc<Ids>) -> Self {
        Self { txns, cluster, ids, census: CensusSlot::default(), checks_orphans: true.into() }
    }

    pub(crate) fn switch_off_check(&self) {
        self.checks_orphans.store(false, Ordering::Relaxed);
    }

    pub(crate) fn drop_idle_census(&self) {
        self.census.drop_idle(self.txns.clock().monotonic());
    }

    fn is_orphan(&self, op: &mut Op<'_>, census: &Census, data: Data) -> Result<bool, MetaError> {
        if bugs::ENABLED && !self.checks_orphans.load(Ordering::Relaxed) {
            return Ok(true);
        }
        // After a rollback, truncation would ignore the seal and could reach this generation.
        if !self.cluster.has_format(format::THIRD) && census.has_any_generation(data.0) {
            return Ok(false);
        }
        census.is_orphan(op, data)
    }

    /// Deletes those of the proposed data that are orphaned.
    pub(crate) async fn discard(
        &self,
        caller: &Caller,
        wanted: &Discard,
        collector: &Collector,
    ) -> Result<DiscardReply, MetaError> {
        gate::pass(&mut self.txns.kv().begin(), caller, false)?;
        need_root(&caller.cred)?;
        let Some(mut census) = self.census.get(&self.txns, &self.ids, |_| wanted.rescan).await? else {
            return Ok(DiscardReply { pending: true, ..DiscardReply::default() });
        };
        let step = |op: &mut Op<'_>| {
            let (mut condemned, mut in_use) = (Vec::new(), 0);
            for candidate in &wanted.candidates {
                let data = (candidate.data, candidate.generation);
                if self.is_orphan(op, &census, data)? && reclaim::condemn(op, data, candidate.layout.clone())?
                {
                    condemned.push(candidate.clone());
                } else if op.tx.get(&keys::garbage(data.0, data.1))?.is_none() {
                    in_use += 1;
                }
            }
            Ok((condemned, in_use))
        };
        let (condemned, in_use): (Vec<Garbage>, u32) = self.txns.internal(&caller.cred, step).await?;
        condemned.iter().for_each(|garbage| census.note_condemned((garbage.data, garbage.generation)));
        drop(census);
        // No delay is needed: no file has these data open, and no backup refers to them.
        let mut chunks = 0;
        if let Some(remover) = self.txns.chunk_store().filter(|_| !condemned.is_empty()) {
            let removal = collector.remove(remover, &condemned);
            if let Ok(pass) = tokio::time::timeout(REMOVAL_TIMEOUT, removal).await {
                chunks = pass?.chunks;
            }
        }
        Ok(DiscardReply { pending: false, in_use, chunks })
    }

    /// Prepares the adoption of `data` by a file.
    pub(crate) async fn begin_adoption(
        &self,
        caller: &Caller,
        data: Data,
    ) -> Result<PendingAdoption<'_>, MetaError> {
        need_root(&caller.cred)?;
        let census = self.census.get(&self.txns, &self.ids, |census| census.may_be_referenced(data)).await?;
        Ok(PendingAdoption { orphans: self, census: census.ok_or_else(scan_in_progress)?, data })
    }

    /// One page of the data ids that files refer to.
    ///
    /// The `ff fs gc` of format 3 deletes all other data by itself. So the pages go by data id and come from the census:
    /// a listing by inode would miss data that move to an inode of an earlier page.
    pub(crate) async fn list_referenced(
        &self,
        caller: &Caller,
        after: &[u8],
    ) -> Result<ListDataReply, MetaError> {
        gate::pass(&mut self.txns.kv().begin(), caller, false)?;
        need_root(&caller.cred)?;
        let first = match <[u8; 8]>::try_from(after) {
            Ok(last) => u64::from_be_bytes(last).saturating_add(1),
            Err(_) if after.is_empty() => 0,
            Err(_) => {
                let why =
                    "cannot continue a data listing that another release started: run the command again";
                return Err(MetaError::Invalid(why.into()));
            }
        };
        let census = self
            .census
            .get(&self.txns, &self.ids, |_| after.is_empty())
            .await?
            .ok_or_else(scan_in_progress)?;
        let data_ids: Vec<u64> = census.ids(first).take(MAX_LISTED).collect();
        let last = data_ids.last().filter(|_| data_ids.len() == MAX_LISTED);
        let next = last.map_or_else(Vec::new, |last| last.to_be_bytes().to_vec());
        Ok(ListDataReply { data_ids, next, newest: census.horizon() })
    }
}

impl PendingAdoption<'_> {
    /// Part of the adoption's transaction: refuses data that are not orphaned.
    pub(crate) fn admit(&self, op: &mut Op<'_>) -> Result<(), MetaError> {
        let Self { orphans, census, data } = self;
        if census.has_condemned(*data) || !orphans.is_orphan(op, census, *data)? {
            return Err(MetaError::Invalid(format!(
                "cannot salvage data {} generation {}: a file refers to it, or it is being deleted; run `ff \
                 fs fsck` again",
                data.0.0, data.1.0
            )));
        }
        census.count_adoption(op);
        Ok(())
    }

    /// Records that the transaction has committed.
    pub(crate) fn commit(mut self) {
        self.census.note_adopted(self.data);
    }
}
