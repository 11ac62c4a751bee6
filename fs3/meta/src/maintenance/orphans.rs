//! Requests about orphaned data, from `ff fs gc` and `ff fs fsck --salvage`. A client only proposes data. The server checks
//! each against the [census](crate::maintenance::census), in the transaction that deletes or adopts them.

use crate::caller::Caller;
use crate::error::MetaError;
use crate::garbage::Garbage;
use crate::gate;
use crate::maintenance::census::{Census, CensusGuard};
use crate::meta::Meta;
use crate::op::Op;
use crate::ops::orphan::{Discard, need_root};
use crate::ops::reclaim;
use crate::schema::keys;
use firefly_proto::meta::{DiscardReply, ListDataReply};
use fs3_core::format;
use fs3_core::shares::Data;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A request waits this long for storage servers. The garbage worker deletes what is left.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Data ids in one reply, which must fit in the head of a frame.
const MAX_LISTED: usize = 4096;

fn scan_in_progress() -> MetaError {
    MetaError::Unavailable("the metadata server is still scanning for referenced data: try again".into())
}

impl Meta {
    /// Negative control for tests: the server accepts a client's claim that data are orphaned.
    #[doc(hidden)]
    pub fn switch_off_orphan_check(&self) {
        self.checks_orphans.store(false, Ordering::Relaxed);
    }

    fn is_orphan(&self, op: &mut Op<'_>, census: &Census, data: Data) -> Result<bool, MetaError> {
        if !self.checks_orphans.load(Ordering::Relaxed) {
            return Ok(true);
        }
        // After a rollback, truncation would ignore the seal and could reach this generation.
        if !self.has_format(format::NEWEST) && census.has_any_generation(data.0) {
            return Ok(false);
        }
        census.is_orphan(op, data)
    }

    /// Deletes those of the proposed data that are orphaned.
    pub(crate) async fn discard_orphans(
        &self,
        caller: &Caller,
        wanted: &Discard,
    ) -> Result<DiscardReply, MetaError> {
        gate::pass(&mut self.kv.begin(), caller, false)?;
        need_root(&caller.cred)?;
        let Some(mut census) = self.census(|_| wanted.rescan).await? else {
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
        let (condemned, in_use): (Vec<Garbage>, u32) = self.internal_txn(&caller.cred, step).await?;
        condemned.iter().for_each(|garbage| census.note_condemned((garbage.data, garbage.generation)));
        drop(census);
        // No delay is needed: no file has these data open, and no backup refers to them.
        let mut chunks = 0;
        if let Some(remover) = self.chunk_store.get().filter(|_| !condemned.is_empty()) {
            let removal = self.remove_garbage(remover.as_ref(), &condemned);
            if let Ok(pass) = tokio::time::timeout(REMOVAL_TIMEOUT, removal).await {
                chunks = pass?.chunks;
            }
        }
        Ok(DiscardReply { pending: false, in_use, chunks })
    }

    /// The census for an adoption of `data`.
    pub(crate) async fn census_for_adoption(
        &self,
        caller: &Caller,
        data: Data,
    ) -> Result<CensusGuard<'_>, MetaError> {
        need_root(&caller.cred)?;
        self.census(|census| census.may_be_referenced(data)).await?.ok_or_else(scan_in_progress)
    }

    /// Part of an adoption's transaction: refuses data that are not orphaned.
    pub(crate) fn admit_adoption(
        &self,
        op: &mut Op<'_>,
        census: &Census,
        data: Data,
    ) -> Result<(), MetaError> {
        if census.has_condemned(data) || !self.is_orphan(op, census, data)? {
            return Err(MetaError::Invalid(format!(
                "cannot salvage data {} generation {}: a file refers to it, or it is being deleted; run `ff \
                 fs fsck` again",
                data.0.0, data.1.0
            )));
        }
        census.count_adoption(op);
        Ok(())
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
        gate::pass(&mut self.kv.begin(), caller, false)?;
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
        let census = self.census(|_| after.is_empty()).await?.ok_or_else(scan_in_progress)?;
        let data_ids: Vec<u64> = census.ids(first).take(MAX_LISTED).collect();
        let last = data_ids.last().filter(|_| data_ids.len() == MAX_LISTED);
        let next = last.map_or_else(Vec::new, |last| last.to_be_bytes().to_vec());
        Ok(ListDataReply { data_ids, next, newest: census.horizon() })
    }
}
