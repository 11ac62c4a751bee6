//! Requests that change the namespace. Each is prepared, committed exactly once, and then completed in memory.

use super::Meta;
use crate::access;
use crate::caller::Caller;
use crate::capacity::quotas::Proposal;
use crate::delegation::batch::{self, StepIds};
use crate::delegation::{self, staging};
use crate::door::{self, Change};
use crate::error::MetaError;
use crate::gate;
use crate::ids::{Fresh, Numbers, Pin};
use crate::layout::ClusterLayout;
use crate::lease::holds::Holder;
use crate::lease::recalls::Claim;
use crate::maintenance::orphans::PendingAdoption;
use crate::maintenance::trash::prepare_restore;
use crate::maintenance::trees;
use crate::op::Op;
use crate::ops::snapshot::{lifecycle, schedule};
use crate::ops::tree::{self, Survey};
use crate::ops::{attr, clone, create, link, open, orphan, quota, rename, trash, xattr};
use crate::schema::{InodeRecord, Kind, LaneReply, QuotaRecord, SnapshotRecord, keys};
use crate::snapshots::barrier::Barrier;
use crate::txn::{Effects, Frame};
use firefly_proto::meta as wire;
use firefly_store::{Txn, transact};
use firefly_types::{DataId, InodeId, bugs};
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The inputs of a change that are obtained before its transaction, because that must not wait.
struct Inputs<'a> {
    fresh: Fresh,
    copies: Vec<Numbers>,
    step_ids: Vec<StepIds>,
    layout: Arc<ClusterLayout>,
    takes_small: bool,
    has_others: bool,
    survey: Result<Survey, MetaError>,
    proposal: Option<Proposal<'a>>,
    _allocating: Pin<'a>,
    adoption: Option<PendingAdoption<'a>>,
    barrier: Option<Result<Barrier<'a>, MetaError>>,
}

/// The result of a change that has run.
#[derive(Default)]
struct Answer {
    /// The recorded part of the reply.
    bytes: Vec<u8>,
    /// The inode in the reply, if the client may get a lease on it.
    leased: Option<InodeId>,
    /// The inline data of a file that it has opened.
    inline: Option<wire::Small>,
    /// A quota that it has set, with its number.
    quota: Option<(u64, QuotaRecord)>,
}

enum Outcome {
    Ran(Answer, Effects),
    Recorded(LaneReply),
}

fn replay(reply: LaneReply) -> Result<Vec<u8>, MetaError> {
    match reply {
        LaneReply::Done(reply) => Ok(reply),
        LaneReply::Refused(error) => Err(MetaError::Recorded(error)),
    }
}

impl Meta {
    /// Runs a change once, however often it is requested.
    pub(super) async fn change(
        &self,
        number: u16,
        caller: &Caller,
        change: &Change,
    ) -> Result<Vec<u8>, MetaError> {
        // Before the client's record is written, so that it expires even if this call is cancelled.
        self.clients.note(caller.client, self.clock.monotonic());
        let _turn = self.in_flight.enter(caller).await?;
        self.recaller.settled().await;
        // Some changes do work before their transaction, which checks again.
        if (caller.cred.key.is_some() || change.modifies_snapshot())
            && let Err(error) = self.txns.inspect(caller, |op| access::check_change(op, change)).await
        {
            return replay(self.record_refusal(number, caller, error).await?);
        }
        let mut inputs = self.prepare(caller, change).await?;
        let mut frame = self.txns.frame(&caller.cred, caller.client, caller.epoch);
        let running = self.quotas.begin();
        let outcome = self.commit(number, caller, change, &mut inputs, &mut frame).await?;
        self.quotas.end_discounts(caller.client).await;
        // Again: a change that waited for long must not leave a record of a client that has expired meanwhile.
        self.clients.note(caller.client, self.clock.monotonic());
        // Also for a recorded reply, because the first attempt may have ended before the truncation.
        if let Change::SetAttr { inode, change: attr::Change { length: Some(_), .. } } = change {
            self.data.cut_tail(*inode, &mut frame.claim).await?;
        }
        if let Change::Sync { inode, release: Some(serial), .. } = change {
            self.holds.release(*inode, Holder { client: caller.client, serial: *serial });
        }
        let (changed_snapshot_path, reply) = match outcome {
            Outcome::Ran(answer, effects) => (
                effects.changed_snapshot_path,
                self.complete(caller, change, inputs, answer, frame.claim).await,
            ),
            // A failover may have ended the wait of the first attempt, whose effects are unknown.
            Outcome::Recorded(reply) => {
                drop((inputs, frame.claim));
                (matches!(reply, LaneReply::Done(_)) && self.snapshots.has_snapshots()?, replay(reply))
            }
        };
        // Only now, because the inputs of a new snapshot pause its writers.
        if changed_snapshot_path {
            drop(running);
            self.snapshots.paths.expired().await;
        }
        reply
    }

    async fn prepare(&self, caller: &Caller, change: &Change) -> Result<Inputs<'_>, MetaError> {
        let adoption = match change {
            Change::Adopt(wanted) => Some(self.orphans.begin_adoption(caller, wanted.data()).await?),
            _ => None,
        };
        let _allocating = self.ids.pin();
        let (fresh, layout) = (self.fresh_ids(change).await?, self.cluster.layout());
        let copies = match change {
            Change::Clone(copies) => self.ids.for_copies(self.kv(), copies.count()).await?,
            Change::Fill(_) => self.ids.for_copies(self.kv(), 1).await?,
            _ => Vec::new(),
        };
        let step_ids = self.step_ids(change).await?;
        let inline = change.inline_bytes().filter(|_| self.inline_budget.file_limit(self.kv()) > 0);
        let takes_small = inline.inspect(|bytes| self.inline_budget.charge(*bytes)).is_some();
        let has_others = self.recaller.has_others(caller.client);
        let (mut survey, mut proposal, mut barrier) = (Ok(Survey::default()), None, None);
        match change {
            // The transaction reports a refusal, because this may be the repetition of a request that has succeeded.
            Change::CreateSnapshot(new) => {
                barrier = Some(Box::pin(self.snapshots.barrier(&caller.cred, new)).await)
            }
            Change::RemoveTree { parent, name } => {
                survey = trees::survey(&self.txns, &caller.cred, *parent, name).await
            }
            Change::Restore(wanted) => prepare_restore(&self.txns, caller, wanted).await?,
            Change::SetQuota(wanted) => {
                proposal = Some(self.quotas.propose(wanted.of, wanted.remove, self.clock.tick()).await)
            }
            _ => {}
        }
        Ok(Inputs {
            fresh,
            copies,
            step_ids,
            layout,
            takes_small,
            has_others,
            survey,
            proposal,
            _allocating,
            adoption,
            barrier,
        })
    }

    /// The ids for the inode, data and session that the change may create.
    async fn fresh_ids(&self, change: &Change) -> Result<Fresh, MetaError> {
        let (kv, none) = (self.kv(), Fresh { inode: InodeId(0), data: DataId(0), session: 0 });
        let mut fresh = match change {
            Change::Create(create::New { born: Some(born), .. }) => {
                Fresh { inode: born.inode, data: self.ids.for_data(kv).await?, session: born.session }
            }
            Change::Create(new) if new.kind == Kind::File => self.ids.for_file(kv).await?,
            Change::Create(_) => self.ids.for_inode(kv).await?,
            Change::Open(request) if !request.write => {
                Fresh { session: self.ids.for_session(kv).await? | keys::READER_FLAG, ..none }
            }
            Change::Open(_) | Change::HoldNames { .. } => {
                Fresh { session: self.ids.for_session(kv).await?, ..none }
            }
            _ => none,
        };
        if change.empties_file() {
            fresh.data = self.ids.for_data(kv).await?;
        }
        Ok(fresh)
    }

    /// The ids for the steps of a request that has several.
    async fn step_ids(&self, change: &Change) -> Result<Vec<StepIds>, MetaError> {
        let is_file = |change: &Change| matches!(change, Change::Create(new) if new.kind == Kind::File);
        let (needs_data, needs_session): (Vec<bool>, bool) = match change {
            Change::Batch(batch) => (batch.changes().map(is_file).collect(), false),
            Change::StagingSlots(count) => (vec![true; *count], false),
            Change::HoldNames { prefetch, .. } => (vec![false; prefetch.len()], true),
            _ => return Ok(Vec::new()),
        };
        let (kv, mut ids) = (self.kv(), Vec::new());
        for needs_data in needs_data {
            let data = if needs_data { self.ids.for_data(kv).await? } else { DataId(0) };
            let session = if needs_session { self.ids.for_session(kv).await? } else { 0 };
            ids.push(StepIds { data, session, tick: self.clock.tick() });
        }
        Ok(ids)
    }

    /// Repeats the transaction until it commits or is refused. Between attempts, it removes the obstacle that one has met.
    async fn commit(
        &self,
        number: u16,
        caller: &Caller,
        change: &Change,
        inputs: &mut Inputs<'_>,
        frame: &mut Frame<'_>,
    ) -> Result<Outcome, MetaError> {
        let strict = !change.is_acknowledged();
        let (mut effects, mut reclaimed) = (Effects::default(), None);
        loop {
            let attempt = transact(self.kv(), |tx| {
                if let Some(reply) = self.admit(tx, number, caller)? {
                    return Ok((Outcome::Recorded(reply), None));
                }
                if strict && change.adds() && self.kv.is_short() {
                    return Err(MetaError::NoRoom);
                }
                let mut op = frame.change(tx, &*self.clock);
                let answer = self.execute(&mut op, change, inputs)?;
                effects = Effects::complete(op)?;
                let taken =
                    self.txns.charge(tx, &keys::usage(caller.client, caller.channel), &effects, strict)?;
                gate::record(tx, caller, number, LaneReply::Done(answer.bytes.clone()));
                Ok((Outcome::Ran(answer, std::mem::take(&mut effects)), Some(taken)))
            });
            let error = match attempt.await {
                Ok((outcome, taken)) => {
                    // Before anything that can wait or fail: the store has the new usage, and memory must follow it.
                    if let (Some(taken), Outcome::Ran(_, effects)) = (taken, &outcome) {
                        taken.commit();
                        self.txns.announce(effects);
                    }
                    return Ok(outcome);
                }
                // It may have one file and wait for another that a barrier has, which in turn waits for the first.
                Err(MetaError::Recalling) if frame.claim.is_busy() && change.waits_for_snapshots() => {
                    tokio::select! {
                        biased;
                        () = self.snapshots.paused() => MetaError::Paused,
                        settled = self.txns.settle(&mut frame.claim) => {
                            settled?;
                            continue;
                        }
                    }
                }
                Err(error) => error,
            };
            // Each later file could need another attempt. So the clone ends with this one, and the client requests the rest.
            if let (Change::Clone(copies), MetaError::Tail(id) | MetaError::Shared(id, _)) = (change, &error)
            {
                inputs.copies.truncate(copies.inodes().iter().take_while(|other| *other != id).count() + 1);
            }
            match error {
                MetaError::Recalling => self.txns.settle(&mut frame.claim).await?,
                // Only the transaction that met the tail may know which writer left it.
                MetaError::Tail(id) => drop(self.data.take_exclusive(id, &mut frame.claim).await?),
                MetaError::Small(id) => drop(self.data.to_chains(id, &mut frame.claim).await?),
                MetaError::Shared(id, need) => self.data.unshare(id, need, &mut frame.claim).await?,
                MetaError::InSnapshot(id) => Box::pin(self.snapshots.freeze(&[id], &mut frame.claim)).await?,
                MetaError::Paused => {
                    // The barrier may need a file that an earlier attempt has claimed.
                    frame.claim = self.txns.claim(caller.client);
                    self.snapshots.unpaused().await;
                }
                MetaError::Quota(_) if reclaimed.is_none() => {
                    reclaimed = Some(self.reservations.reclaim(effects.usage.quotas.keys().copied()).await?);
                }
                error => return self.record_refusal(number, caller, error).await.map(Outcome::Recorded),
            }
        }
    }

    /// One attempt of the operation, with its checks.
    fn execute<'a>(
        &self,
        op: &mut Op<'a>,
        change: &'a Change,
        inputs: &Inputs<'_>,
    ) -> Result<Answer, MetaError> {
        (op.has_others, op.takes_small) = (inputs.has_others, inputs.takes_small);
        op.spare_data = inputs.fresh.data;
        op.cluster = change.empties_file().then(|| inputs.layout.clone());
        access::check_change(op, change)?;
        if let Some(Err(error)) = &inputs.barrier {
            return Err(error.clone());
        }
        if let Some(adoption) = &inputs.adoption {
            adoption.admit(op)?;
        }
        let answer = run(op, change, inputs);
        // Also after a failure, because the removal of an obstacle would keep the claim.
        if change.waits_for_snapshots() {
            let touched = op.claim.inodes();
            self.snapshots.need_unpaused(op, &touched)?;
        }
        let answer = answer?;
        op.claim.check()?;
        let leased = match answer.leased {
            Some(id) if inputs.has_others && !op.other_writers(id, wire::InodeKind::File)?.is_empty() => None,
            leased => leased,
        };
        Ok(Answer { leased, inline: op.told_small.take(), ..answer })
    }

    /// Updates the server's memory after the commit, and adds the parts of the reply that are not recorded.
    async fn complete(
        &self,
        caller: &Caller,
        change: &Change,
        inputs: Inputs<'_>,
        answer: Answer,
        claim: Claim,
    ) -> Result<Vec<u8>, MetaError> {
        let mut reply = answer.bytes;
        if let Some(adoption) = inputs.adoption {
            adoption.commit();
        }
        if let (Some(proposal), Some((number, record))) = (inputs.proposal, answer.quota) {
            proposal.accept(number, record);
            // Reservations were granted under the old limits. A client that answers late still gets the recall.
            self.recaller.recall_quotas(wire::QuotaRecall::default()).await;
        }
        if let Change::SetSchedule(new) = change {
            self.snapshots.note_schedule_change(new.dir);
        }
        if let Change::HoldNames { .. } = change {
            // After the commit, no other client gets a lease on a name in the directory.
            let mut granted = door::decode(&reply)?;
            delegation::mark_unused(&mut granted, &self.recaller, caller.client);
            reply = granted.encode_to_vec();
        }
        reply.extend(claim.trailer().encode_to_vec());
        let lease_ms = claim.committed(answer.leased);
        if lease_ms > 0 || answer.inline.is_some() {
            // Protocol Buffers merges appended fields into the message. A replayed reply has neither lease nor data.
            let inode = wire::Inode { lease_ms, small: answer.inline, ..wire::Inode::default() };
            reply.extend(wire::InodeReply { inode: Some(inode) }.encode_to_vec());
        }
        Ok(reply)
    }

    /// Records a refusal, so that a late duplicate of the request cannot succeed. Transient errors are returned instead.
    ///
    /// The refused transaction has part of the operation's writes, so this is a new one. If a duplicate was executed in between,
    /// its outcome counts.
    async fn record_refusal(
        &self,
        number: u16,
        caller: &Caller,
        error: MetaError,
    ) -> Result<LaneReply, MetaError> {
        if !error.is_answer() {
            return Err(error);
        }
        transact(self.kv(), |tx| {
            if let Some(reply) = self.admit(tx, number, caller)? {
                return Ok(reply);
            }
            let reply = LaneReply::Refused(error.to_wire());
            gate::record(tx, caller, number, reply.clone());
            Ok(reply)
        })
        .await
    }

    /// Fences old epochs, and returns the recorded reply if the request is a duplicate.
    fn admit(&self, tx: &mut Txn, number: u16, caller: &Caller) -> Result<Option<LaneReply>, MetaError> {
        gate::pass(tx, caller, true)?;
        if !bugs::ENABLED || self.dedupe.load(Ordering::Relaxed) {
            gate::lane(tx, caller, number)
        } else {
            Ok(None)
        }
    }
}

fn plain(reply: impl Message) -> Answer {
    Answer { bytes: reply.encode_to_vec(), ..Answer::default() }
}

/// Runs `change`, and answers with the inode that it returns.
fn updated(
    op: &mut Op<'_>,
    change: impl FnOnce(&mut Op<'_>) -> Result<InodeRecord, MetaError>,
) -> Result<Answer, MetaError> {
    let inode = change(op)?;
    Ok(Answer { leased: Some(inode.id), ..plain(wire::InodeReply { inode: Some(op.show(&inode)) }) })
}

fn opened(reply: &impl Message, inode: Option<&wire::Inode>) -> Answer {
    let leased = inode.map(|inode| InodeId(inode.inode_id));
    Answer { bytes: reply.encode_to_vec(), leased, ..Answer::default() }
}

fn snapshot_answer(snapshot: SnapshotRecord, now: u64) -> Answer {
    plain(wire::SnapshotReply { snapshot: Some(lifecycle::to_wire(snapshot, now)) })
}

fn run<'a>(op: &mut Op<'a>, change: &'a Change, inputs: &Inputs<'_>) -> Result<Answer, MetaError> {
    let (fresh, step_ids, layout) = (inputs.fresh, &inputs.step_ids, &inputs.layout);
    Ok(match change {
        Change::SetAttr { inode, change } => updated(op, |op| attr::set(op, *inode, change))?,
        Change::Create(new) => {
            let reply = create::create(op, new, fresh, layout)?;
            opened(&reply, reply.inode.as_ref())
        }
        Change::Link { inode, parent, name } => updated(op, |op| link::link(op, *inode, *parent, name))?,
        Change::Unlink { parent, name, directory } => {
            if *directory {
                link::rmdir(op, *parent, name)?;
            } else {
                link::unlink(op, *parent, name)?;
            }
            plain(wire::UnlinkReply {})
        }
        Change::RemoveTree { parent, name } => {
            let survey = inputs.survey.as_ref().map_err(Clone::clone)?;
            plain(wire::RemoveTreeReply { removed: tree::detach(op, *parent, name, survey)? })
        }
        Change::HoldNames { inode, prefetch } => {
            let first = delegation::open(op, *inode, fresh.session, layout)?;
            let others = prefetch.iter().zip(step_ids).map(|(dir, ids)| (*dir, ids.session));
            plain(wire::HoldNamesReply { prefetched: delegation::open_unused(op, others, layout)?, ..first })
        }
        Change::StagingSlots(_) => plain(staging::allocate(op, step_ids.iter().map(|ids| ids.data), layout)?),
        Change::Batch(steps) => plain(batch::run(op, steps, step_ids, layout)?),
        Change::Restore(wanted) => plain(wire::RestoreReply { done: trash::restore(op, wanted)? }),
        Change::EmptyTrash(dir, names) => {
            let removed = if dir.0 == 0 {
                trash::purge_oldest(op, &keys::all_kept_until(), u64::MAX, u64::MAX)?.names
            } else {
                trash::purge_all(op, names)?
            };
            plain(wire::EmptyTrashReply { removed })
        }
        Change::Adopt(wanted) => updated(op, |op| orphan::adopt(op, wanted))?,
        Change::Clone(copies) => plain(clone::clone(op, copies, &inputs.copies)?),
        Change::Fill(part) => updated(op, |op| match &inputs.copies[..] {
            [(_, data)] => clone::fill(op, part, *data),
            _ => Err(MetaError::Invalid("a range clone needs exactly one destination file".into())),
        })?,
        Change::Rename(wanted) => {
            rename::rename(op, wanted)?;
            plain(wire::RenameReply {})
        }
        Change::Open(request) => {
            let reply = open::open(op, request, fresh.session)?;
            opened(&reply, reply.inode.as_ref())
        }
        // The writer keeps its lease, because it already knew what it commits.
        Change::Close { inode, session, written } => {
            updated(op, |op| open::close(op, *inode, *session, written))?
        }
        Change::EndSessions(opened) => {
            open::end(op, opened)?;
            plain(wire::EndSessionsReply {})
        }
        Change::Accessed(ids) => {
            attr::accessed(op, ids)?;
            plain(wire::AccessedReply {})
        }
        Change::Sync { inode, written, .. } => updated(op, |op| open::sync(op, *inode, written))?,
        Change::SetXattr { inode, name, value, flags } => {
            xattr::set(op, *inode, name, value, *flags, layout)?;
            plain(wire::XattrReply {})
        }
        Change::RemoveXattr { inode, name } => {
            xattr::remove(op, *inode, name)?;
            plain(wire::XattrReply {})
        }
        Change::CreateSnapshot(new) => snapshot_answer(lifecycle::create(op, new)?, op.tick),
        Change::UpdateSnapshot(request) => snapshot_answer(lifecycle::update(op, request)?, op.tick),
        Change::DeleteSnapshot { id, force } => snapshot_answer(lifecycle::delete(op, *id, *force)?, op.tick),
        Change::SetSchedule(new) => {
            schedule::set(op, new)?;
            plain(wire::SetSnapshotScheduleReply {})
        }
        Change::SetQuota(wanted) => {
            let set = quota::set(op, wanted, inputs.proposal.as_ref().map_or(0, Proposal::number))?;
            Answer { quota: Some(set), ..plain(wire::SetQuotaReply {}) }
        }
    })
}
