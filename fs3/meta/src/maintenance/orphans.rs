//! Requests about orphaned data, from `ff fs gc` and `ff fs fsck --salvage`. A client only proposes data. The server checks
//! each against the [census](super::census), in the transaction that deletes or adopts them.

use super::census::{Census, CensusGuard, CensusSlot};
use super::collector::Collector;
use crate::caller::Caller;
use crate::chunk_store::Garbage;
use crate::error::MetaError;
use crate::gate;
use crate::ids::Ids;
use crate::op::Op;
use crate::ops::orphan::{Discard, need_root};
use crate::ops::reclaim;
use crate::schema::keys;
use crate::txn::Transactor;
use firefly_proto::meta::DiscardReply;
use firefly_types::bugs;
use fs3_core::shares::Data;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A request waits this long for storage servers. The garbage worker deletes what is left.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);

fn scan_in_progress() -> MetaError {
    MetaError::Unavailable("the metadata server is still scanning for referenced data: try again".into())
}

pub(crate) struct Orphans {
    txns: Arc<Transactor>,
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
    pub(crate) fn new(txns: Arc<Transactor>, ids: Arc<Ids>) -> Self {
        Self { txns, ids, census: CensusSlot::default(), checks_orphans: true.into() }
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
