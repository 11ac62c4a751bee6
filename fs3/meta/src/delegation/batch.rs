//! Batches: operations that a client has acknowledged under directory delegations, committed in one transaction.
//!
//! Each step is an ordinary request with its own credentials, so it passes the usual checks. It also needs the
//! delegation under which it was acknowledged.

use crate::access;
use crate::delegation;
use crate::door::{self, Asked, Change};
use crate::error::MetaError;
use crate::ids::Fresh;
use crate::layout::ClusterLayout;
use crate::limits::check_number;
use crate::op::Op;
use crate::ops::{attr, create, link, rename};
use crate::perm::Cred;
use crate::schema::{Kind, Stamp};
use firefly_proto::meta::{BatchReply, BatchStep};
use firefly_proto::methods::meta as method;
use firefly_types::key::VerifiedKey;
use firefly_types::{DataId, InodeId};
use std::sync::Arc;

/// Size limit of a request.
pub(crate) const MAX_BATCH_BYTES: usize = 512 << 10;

/// A validated batch.
#[derive(Clone, Debug)]
pub(crate) struct Batch(Vec<Step>);

#[derive(Clone, Debug)]
struct Step {
    cred: Cred,
    change: Change,
    session: u64,
    directory: Option<InodeId>,
    new_session: u64,
    time: Stamp,
}

/// The numbers that one step of a request may use.
#[derive(Clone, Copy)]
pub(crate) struct StepIds {
    pub(crate) data: DataId,
    pub(crate) session: u64,
    /// Tells two removals of one name apart in the trash.
    pub(crate) tick: u64,
}

fn unsupported() -> MetaError {
    MetaError::Invalid("a batch has an operation that cannot be deferred".into())
}

impl Batch {
    /// Validates a request.
    pub(crate) fn from_wire(
        steps: Vec<BatchStep>,
        key: Option<&Arc<VerifiedKey>>,
    ) -> Result<Self, MetaError> {
        check_number("a step count", steps.len())?;
        let step = |step: BatchStep| {
            let number = u16::try_from(step.method).map_err(|_| unsupported())?;
            if !matches!(number, method::NEW_FILE | method::UNLINK | method::RENAME | method::SET_ATTR) {
                return Err(unsupported());
            }
            let Asked::Change(caller, change) = door::look(number, &step.request, key)? else {
                return Err(unsupported());
            };
            let time = Stamp::from_wire(step.time.unwrap_or_default())?;
            let directory = (step.directory != 0).then_some(InodeId(step.directory));
            Ok(Step {
                cred: caller.cred,
                change,
                session: step.session,
                directory,
                new_session: step.new_session,
                time,
            })
        };
        steps.into_iter().map(step).collect::<Result<_, _>>().map(Self)
    }

    /// The operations, in order.
    pub(crate) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.0.iter().map(|step| &step.change)
    }
}

/// Claims the entries that the batch removes, and fails if other clients have cached any. That takes a fraction of the reads
/// of the steps, which would otherwise run once more to find the recalls.
fn claim_entries(op: &mut Op<'_>, batch: &Batch) -> Result<(), MetaError> {
    let mut delegated = None;
    for step in &batch.0 {
        let (Change::Unlink { parent, name, .. } | Change::Rename(rename::Move { parent, name, .. })) =
            &step.change
        else {
            continue;
        };
        // The step's access check comes later.
        if delegated == Some(*parent)
            || op.session(*parent, step.session)?.is_some_and(|holder| holder.client == op.client)
        {
            delegated = Some(*parent);
            if let Some(entry) = op.entry(*parent, name)? {
                op.claim.unname(*parent, name, entry.inode);
            }
        }
    }
    op.claim.check()
}

/// Applies all steps.
pub(crate) fn run<'a>(
    op: &mut Op<'a>,
    batch: &'a Batch,
    ids: &[StepIds],
    layout: &ClusterLayout,
) -> Result<BatchReply, MetaError> {
    if op.has_others && op.claim.inodes().is_empty() {
        claim_entries(op, batch)?;
    }
    let (standing, mut files) = (op.claim.standing(), Vec::new());
    for (step, ids) in batch.0.iter().zip(ids) {
        (op.cred, op.tick, op.ctime) = (&step.cred, ids.tick, step.time);
        // The last step may have changed a mode.
        op.unreachable_dirs.clear();
        access::check_change(op, &step.change)?;
        match &step.change {
            Change::Create(new @ create::New { born: Some(born), .. }) => {
                delegation::need(op, standing, new.parent, step.session)?;
                let fresh = Fresh { inode: born.inode, data: ids.data, session: born.session };
                let created = create::create(op, new, fresh, layout)?.inode;
                op.touch_directory_at(new.parent, step.time);
                let lease_ms = op.claim.grant_to_creator(born.inode);
                if let Some(mut file) = created.filter(|_| new.kind == Kind::File) {
                    file.lease_ms = lease_ms;
                    files.push(file);
                }
            }
            Change::Unlink { parent, name, directory } => {
                delegation::need(op, standing, *parent, step.session)?;
                delegation::need_unseen(op, standing, (*parent, name), step.time)?;
                if let Some(entry) = op.entry(*parent, name)?.filter(|_| *directory) {
                    delegation::need(op, standing, entry.inode, 0)?;
                }
                if *directory { link::rmdir(op, *parent, name) } else { link::unlink(op, *parent, name) }?;
                op.touch_directory_at(*parent, step.time);
            }
            Change::Rename(wanted) => {
                delegation::need(op, standing, wanted.parent, step.session)?;
                if wanted.new_parent != wanted.parent {
                    delegation::need(op, standing, wanted.new_parent, step.new_session)?;
                }
                delegation::need_unseen(op, standing, (wanted.parent, &wanted.name), step.time)?;
                delegation::need_unseen(op, standing, (wanted.new_parent, &wanted.new_name), step.time)?;
                rename::rename(op, wanted)?;
                op.touch_directory_at(wanted.parent, step.time);
                op.touch_directory_at(wanted.new_parent, step.time);
            }
            Change::SetAttr { inode, change } if change.length.is_none() => {
                delegation::need(op, standing, step.directory.unwrap_or(*inode), step.session)?;
                attr::set(op, *inode, change)?;
            }
            _ => return Err(unsupported()),
        }
    }
    Ok(BatchReply { files })
}
