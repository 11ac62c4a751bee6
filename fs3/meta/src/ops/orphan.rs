//! Orphaned data: chunks without a file, as left by a loss of metadata or a restore from a backup.

use super::attr::note_truncation;
use crate::chunk_store::{Garbage, chunk_layout};
use crate::error::MetaError;
use crate::layout::MAX_STRIPE;
use crate::limits::{MAX_LENGTH, check_number};
use crate::op::Op;
use crate::perm::Cred;
use crate::schema::{FileLayout, InodeRecord, Kind};
use firefly_proto::meta as wire;
use firefly_types::{DataId, Generation, InodeId};
use fs3_core::coding::CODED;
use fs3_core::shares::Data;

/// A validated request to delete orphaned data.
#[derive(Clone, Debug)]
pub(crate) struct Discard {
    pub(crate) candidates: Vec<Garbage>,
    pub(crate) rescan: bool,
}

impl Discard {
    /// Validates a request.
    pub(crate) fn from_wire(request: wire::DiscardRequest) -> Result<Self, MetaError> {
        check_number("an orphan count", request.candidates.len())?;
        let candidate = |wire::OrphanedData { data_id, generation, layout }| {
            let layout = valid_layout(layout).filter(|_| data_id > 0);
            let invalid =
                || MetaError::Invalid(format!("cannot delete data {data_id}: invalid id or layout"));
            Ok(Garbage {
                data: DataId(data_id),
                generation: Generation(generation),
                layout: layout.ok_or_else(invalid)?,
            })
        };
        let candidates = request.candidates.into_iter().map(candidate).collect::<Result<_, MetaError>>()?;
        Ok(Self { candidates, rescan: request.rescan })
    }
}

fn valid_layout(layout: Option<wire::Layout>) -> Option<FileLayout> {
    let wire::Layout { chunk_bytes, chains } = layout?;
    let layout = FileLayout { chunk_bytes, chains, ..FileLayout::default() };
    (chunk_layout(&layout).is_ok() && layout.chains.len() <= MAX_STRIPE as usize).then_some(layout)
}

/// A validated request to attach orphaned data to an empty file.
#[derive(Clone, Debug)]
pub(crate) struct Adoption {
    pub(crate) inode: InodeId,
    data: DataId,
    generation: Generation,
    length: u64,
    layout: FileLayout,
}

impl Adoption {
    /// Validates a request.
    pub(crate) fn from_wire(request: wire::AdoptRequest) -> Result<Self, MetaError> {
        let is_valid = request.data_id > 0 && request.generation != CODED.0 && request.length <= MAX_LENGTH;
        let Some(layout) = valid_layout(request.layout).filter(|_| is_valid) else {
            let id = request.data_id;
            return Err(MetaError::Invalid(format!(
                "cannot salvage data {id}: invalid id, generation, layout or length"
            )));
        };
        Ok(Self {
            inode: InodeId(request.inode_id),
            data: DataId(request.data_id),
            generation: Generation(request.generation),
            length: request.length,
            layout,
        })
    }

    /// The data to adopt.
    pub(crate) fn data(&self) -> Data {
        (self.data, self.generation)
    }
}

pub(crate) fn need_root(cred: &Cred) -> Result<(), MetaError> {
    cred.need_root("salvage or delete orphaned data")
}

/// Gives the data to the empty file. The caller has checked in this transaction that they are orphaned.
pub(crate) fn adopt(op: &mut Op<'_>, wanted: &Adoption) -> Result<InodeRecord, MetaError> {
    let mut inode = op.inode(wanted.inode)?;
    if inode.kind != Kind::File || inode.length > 0 {
        return Err(MetaError::Invalid(format!(
            "cannot salvage data into {}: it is not an empty file",
            inode.id
        )));
    }
    op.claim.take_data(inode.id);
    op.stop_writers(&mut inode, false)?;
    op.discard_data(&mut inode)?;
    (inode.data, inode.generation) = (wanted.data, wanted.generation);
    inode.layout = wanted.layout.clone();
    op.count_bytes(&inode, wanted.length)?;
    inode.length = wanted.length;
    inode.set_holes(true);
    inode.holes = fs3_core::sparse::HoleMap::unknown(inode.length);
    note_truncation(op, &mut inode)?;
    op.save(&mut inode);
    Ok(inode)
}
