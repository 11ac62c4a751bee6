//! Hole map updates from writers' reports ([`fs3_core::sparse`]).

use crate::error::MetaError;
use crate::op::Op;
use crate::schema::InodeRecord;
use firefly_proto::meta as wire;
use fs3_core::sparse::{ByteRanges, MAX_HOLES};

/// The part of a Sync or Close request that concerns holes.
#[derive(Clone, Debug, Default)]
pub(crate) struct HoleReport {
    /// The client has left holes, at places that it need not name.
    made_holes: bool,
    filled: ByteRanges,
    punched: ByteRanges,
}

impl HoleReport {
    pub(crate) fn from_wire(
        made_holes: bool,
        filled: Option<wire::ByteRanges>,
        punched: Option<wire::ByteRanges>,
    ) -> Result<Self, MetaError> {
        let decode = |ranges: Option<wire::ByteRanges>| {
            ByteRanges::from_bounds(&ranges.unwrap_or_default().bounds).ok_or_else(|| {
                MetaError::Invalid(format!("byte ranges must be ascending, disjoint and at most {MAX_HOLES}"))
            })
        };
        Ok(Self { made_holes, filled: decode(filled)?, punched: decode(punched)? })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.filled.is_empty() && self.punched.is_empty()
    }

    /// Updates a file that was `old_length` long before this request. `is_current`: no truncation or punch has come
    /// between the client's writes and its report.
    pub(crate) fn apply(
        &self,
        op: &mut Op<'_>,
        inode: &mut InodeRecord,
        old_length: u64,
        is_current: bool,
    ) -> Result<(), MetaError> {
        if inode.is_small() {
            return Ok(());
        }
        if self.made_holes {
            inode.set_holes(true);
        }
        if is_current {
            inode.holes.fill(&self.filled, old_length..inode.length);
        }
        if self.punched.is_empty() { Ok(()) } else { punch(op, inode, &self.punched) }
    }
}

/// Records holes whose chunks are about to be removed. The caller saves the inode.
pub(crate) fn punch(op: &mut Op<'_>, inode: &mut InodeRecord, holes: &ByteRanges) -> Result<(), MetaError> {
    inode.holes.add(holes.within(0..inode.length));
    // A late report of an earlier write must not fill them again.
    op.count_truncate(inode)
}
