//! Quota accounting and configuration.
//!
//! An inode under a directory quota stores the quota's number, and new entries inherit it from their
//! directory. A move into another quota would have to update every inode. A file is updated, but moving a
//! directory fails with EXDEV, so that `mv` copies it. User quotas go by the inode's owner.

use crate::error::{MetaError, if_exists};
use crate::history::SnapshotSpace;
use crate::op::Op;
use crate::scan::PAGE;
use crate::schema::{DentryRecord, InodeRecord, KeptRecord, Kind, Limited, QuotaRecord, Usage, Work, keys};
use firefly_proto::meta as wire;
use firefly_types::InodeId;

/// A validated request to set or remove a quota.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted {
    pub(crate) of: Limited,
    bytes: u64,
    inodes: u64,
    pub(crate) remove: bool,
}

impl Wanted {
    /// Validates a request.
    pub(crate) fn from_wire(request: wire::SetQuotaRequest) -> Result<Self, MetaError> {
        let wire::Quota { inode_id, uid, bytes, inodes, .. } = request.quota.unwrap_or_default();
        let of = if inode_id == 0 { Limited::User(uid) } else { Limited::Directory(InodeId(inode_id)) };
        if of == Limited::User(0) {
            return Err(MetaError::Invalid("cannot set a quota for root".into()));
        }
        if bytes == 0 && inodes == 0 && !request.remove {
            return Err(MetaError::Invalid("a quota needs a limit on bytes, files or both".into()));
        }
        Ok(Self { of, bytes, inodes, remove: request.remove })
    }
}

impl Op<'_> {
    /// Adds usage to the quotas of an inode.
    pub(crate) fn charge(&mut self, inode: &InodeRecord, inodes: i64, bytes: i64) -> Result<(), MetaError> {
        self.quotas.charge(self.tx, &mut self.usage, inode, Usage { inodes, bytes })
    }

    /// `number` if that quota still exists, otherwise 0.
    fn existing_quota(&self, number: u64) -> u64 {
        if number != 0 && self.quotas.get(number).is_some() { number } else { 0 }
    }

    /// Accounts for a new link to `inode` in a directory under `quota`. The inode has `others` other links.
    pub(crate) fn enter_quota(
        &mut self,
        inode: &mut InodeRecord,
        quota: u64,
        others: u32,
    ) -> Result<(), MetaError> {
        if self.existing_quota(inode.quota) == self.existing_quota(quota) {
            return Ok(());
        }
        if inode.kind == Kind::Directory {
            // A directory with its own quota keeps it.
            let own = self.quotas.get(inode.quota).map(|(record, _)| record.of);
            return if own == Some(Limited::Directory(inode.id)) {
                Ok(())
            } else {
                Err(MetaError::OtherQuota(inode.id))
            };
        }
        if others > 0 {
            return Err(MetaError::OtherQuota(inode.id));
        }
        self.mark(inode, quota)
    }

    fn mark(&mut self, inode: &mut InodeRecord, quota: u64) -> Result<(), MetaError> {
        if inode.kind == Kind::Directory {
            // A client with a delegation reserves new files from the quota that the directory had.
            self.recall_delegations(inode.id)?;
        }
        // Clients cache an inode's quota with its attributes.
        self.claim.touch(inode.id);
        let bytes = inode.counted_bytes();
        let usage = Usage { inodes: 1, bytes };
        if inode.quota != 0 {
            self.usage.charge(inode.quota, Usage { inodes: -1, bytes: -bytes });
        }
        if quota != 0 {
            self.usage.charge(quota, usage);
        }
        inode.quota = quota;
        Ok(())
    }

    /// The attributes to send to a client.
    pub(crate) fn show(&mut self, inode: &InodeRecord) -> wire::Inode {
        let mut shown = inode.to_wire();
        self.add_request_fields(inode, &mut shown);
        shown
    }

    /// Adds the attributes that can differ between requests while the inode stays the same.
    pub(crate) fn add_request_fields(&mut self, inode: &InodeRecord, fields: &mut wire::Inode) {
        fields.is_limited |= self.quotas.find(Limited::User(inode.uid)).is_some();
        fields.tickets = self.tickets(inode);
        fields.snapshot_id = self.snapshot_id(inode.id);
    }
}

/// Sets, changes or removes a quota. `number` is used for a new one. Returns the quota's number and its new
/// record.
pub(crate) fn set(op: &mut Op<'_>, wanted: &Wanted, number: u64) -> Result<(u64, QuotaRecord), MetaError> {
    op.cred.need_root("set quotas")?;
    let Wanted { of, bytes, inodes, remove } = *wanted;
    let mut found = None;
    for (key, value) in op.all(keys::quotas())? {
        let record = QuotaRecord::decode(&value)?;
        if record.of == of {
            found = Some((keys::quota_number(&key)?, record));
        }
    }
    let (number, record) = match (found, of) {
        (None, _) if remove => return Err(MetaError::NoQuota(of)),
        (Some((_, QuotaRecord { work: Work::Leave(_), .. })), _) => {
            return Err(MetaError::Unavailable(
                "the previous quota is still being removed: try again".into(),
            ));
        }
        (Some((number, record)), Limited::Directory(dir)) if remove => {
            let dir = op.directory(dir)?;
            let above = op.directory(dir.parent)?.quota;
            let above = if above == number { 0 } else { above };
            (number, QuotaRecord { bytes: 0, inodes: 0, work: Work::Leave(above), ..record })
        }
        (Some((number, record)), Limited::User(_)) if remove => {
            op.tx.delete(&keys::quota(number));
            return Ok((number, QuotaRecord { bytes: 0, inodes: 0, work: Work::Leave(0), ..record }));
        }
        (Some((number, record)), _) => (number, QuotaRecord { bytes, inodes, ..record }),
        (None, Limited::User(_)) => (number, QuotaRecord { of, bytes, inodes, work: Work::Count(0) }),
        (None, Limited::Directory(id)) => {
            let mut dir = op.directory(id)?;
            let work = Work::Join(dir.quota);
            op.mark(&mut dir, number)?;
            op.tx.put(&keys::inode(id), &dir.encode());
            (number, QuotaRecord { of, bytes, inodes, work })
        }
    };
    op.tx.put(&keys::quota(number), &record.encode());
    Ok((number, record))
}

/// The wire form of a quota.
pub(crate) fn to_wire(number: u64, record: &QuotaRecord, used: Usage, space: &SnapshotSpace) -> wire::Quota {
    let (inode_id, uid) = match record.of {
        Limited::Directory(inode) => (inode.0, 0),
        Limited::User(uid) => (0, uid),
    };
    let positive = |n: i64| u64::try_from(n).unwrap_or(0);
    wire::Quota {
        inode_id,
        uid,
        bytes: record.bytes,
        inodes: record.inodes,
        used_bytes: positive(used.bytes),
        used_inodes: positive(used.inodes),
        counting: record.work != Work::Done,
        snapshot_bytes: space.quotas.get(&number).copied().unwrap_or(0),
    }
}

/// The quotas of existing directories, and the user quotas that the caller may see.
pub(crate) fn list(op: &mut Op<'_>, space: &SnapshotSpace) -> Result<wire::ListQuotasReply, MetaError> {
    let mut quotas = Vec::new();
    for (number, record, used) in op.quotas.all() {
        let is_visible = match record.of {
            Limited::User(uid) => op.cred.is_root() || uid == op.cred.uid,
            // Otherwise the directory is in the trash or deleted.
            Limited::Directory(inode) => op.tx.get(&keys::inode(inode))?.is_some() && op.sees(inode)?,
        };
        if is_visible {
            quotas.push(to_wire(number, &record, used, space));
        }
    }
    Ok(wire::ListQuotasReply { quotas })
}

/// Moves an inode from quota `from` to quota `to`. Returns whether it changed.
pub(crate) fn move_inode(op: &mut Op<'_>, id: InodeId, (from, to): (u64, u64)) -> Result<bool, MetaError> {
    let Some(mut inode) = if_exists(op.stored(id))? else { return Ok(false) };
    let moves = op.existing_quota(inode.quota) == from;
    if moves {
        op.mark(&mut inode, to)?;
        op.tx.put(&keys::inode(id), &inode.encode());
    }
    Ok(moves)
}

/// Whether anything changed, the subdirectories found, and the cursor for the next page.
pub(crate) type Moved = (bool, Vec<InodeId>, Option<Vec<u8>>);

/// Moves one page of a directory's entries, those after `after`, from quota `from` to quota `to`.
pub(crate) fn move_page(
    op: &mut Op<'_>,
    dir: InodeId,
    (from, to): (u64, u64),
    after: &[u8],
) -> Result<Moved, MetaError> {
    let (mut has_changed, mut dirs) = (false, Vec::new());
    let (names, kept) = (keys::dentries(dir), keys::all_kept(dir));
    // Trash entries follow the live entries.
    let is_kept = after.starts_with(&kept.0);
    let (start, end) = if is_kept { kept.clone() } else { names };
    let start = if after.len() > start.len() { keys::after(after) } else { start };
    let found = op.tx.range(&start, &end, PAGE)?;
    for (key, value) in &found {
        let (id, mut removed) = if is_kept {
            let record = KeptRecord::decode(value)?;
            (record.inode, record.directory.is_some().then_some(record))
        } else {
            (DentryRecord::decode(value)?.inode, None)
        };
        let mut inode = match &removed {
            Some(KeptRecord { directory: Some(directory), .. }) => InodeRecord::decode(id, &directory.inode)?,
            _ => op.stored(id)?,
        };
        let is_directory = inode.kind == Kind::Directory;
        if op.existing_quota(inode.quota) == from {
            has_changed = true;
            match removed.as_mut().and_then(|record| record.directory.as_mut()) {
                // A directory in the trash is not charged.
                Some(directory) => {
                    inode.quota = to;
                    directory.inode = inode.encode();
                }
                None => {
                    op.mark(&mut inode, to)?;
                    op.tx.put(&keys::inode(id), &inode.encode());
                }
            }
            if let Some(record) = removed {
                op.tx.put(key, &record.encode());
            }
        }
        if is_directory && inode.quota == to {
            dirs.push(id);
        }
    }
    let next = match found.last() {
        Some((last, _)) if found.len() == PAGE => Some(last.clone()),
        _ if is_kept => None,
        _ => Some(kept.0),
    };
    Ok((has_changed, dirs, next))
}

/// Counts the next page of inodes towards a user quota. Returns true when the scan is complete.
pub(crate) fn count_page(op: &mut Op<'_>, number: u64) -> Result<bool, MetaError> {
    let Some(bytes) = op.tx.get(&keys::quota(number))? else { return Ok(true) };
    let mut record = QuotaRecord::decode(&bytes)?;
    let (Limited::User(uid), Work::Count(through)) = (record.of, record.work) else { return Ok(true) };
    let (_, to) = keys::inodes();
    let found = op.tx.range(&keys::after(&keys::inode(InodeId(through))), &to, 4 * PAGE)?;
    record.work = if found.len() < 4 * PAGE { Work::Done } else { record.work };
    for (key, value) in &found {
        let inode = InodeRecord::decode(keys::inode_number(key)?, value)?;
        if let Work::Count(through) = &mut record.work {
            *through = inode.id.0;
        }
        if inode.uid == uid {
            op.usage.charge(number, Usage { inodes: 1, bytes: inode.counted_bytes() });
        }
    }
    op.tx.put(&keys::quota(number), &record.encode());
    Ok(record.work == Work::Done)
}
