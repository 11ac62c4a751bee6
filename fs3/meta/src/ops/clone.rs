//! Clones: copy-on-write copies of files and directories.

use super::attr::{may_write, note_truncation};
use super::snapshot::view;
use super::{acl, coding, inherit, inline, names, sharing};
use crate::error::{MetaError, if_exists};
use crate::ids::Numbers;
use crate::limits::check_number;
use crate::op::Op;
use crate::perm::{Right, for_new, without_set_id};
use crate::schema::{FileLayout, InodeRecord, Kind, SmallRecord, keys};
use firefly_proto::meta::{CloneReply, CloneRequest, FillRequest};
use firefly_types::{DataId, Generation, InodeId};
use fs3_core::shares::{Need, Shares};
use fs3_core::snapshots::is_read_only;

/// A transaction ends after this many bytes of attributes and inline data, and the client requests the rest.
/// A single inode may add another MiB.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// A validated clone request.
#[derive(Clone, Debug)]
pub(crate) struct Copies {
    pub(crate) parent: InodeId,
    originals: Vec<(InodeId, Vec<u8>)>,
}

impl Copies {
    /// Validates a request.
    pub(crate) fn from_wire(request: CloneRequest) -> Result<Self, MetaError> {
        check_number("a file count", request.originals.len())?;
        let originals = request.originals.into_iter().map(|original| {
            names::check_own(&original.name)?;
            Ok((InodeId(original.inode_id), original.name))
        });
        Ok(Self { parent: InodeId(request.parent), originals: originals.collect::<Result<_, MetaError>>()? })
    }

    /// The destination and all originals.
    pub(crate) fn inodes(&self) -> Vec<InodeId> {
        self.originals.iter().map(|(id, _)| *id).chain([self.parent]).collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.originals.len()
    }
}

/// Creates the clones in order, until the transaction is full. The clone of a directory is empty and has the
/// same attributes.
pub(crate) fn clone(op: &mut Op<'_>, wanted: &Copies, numbers: &[Numbers]) -> Result<CloneReply, MetaError> {
    let dir = op.directory(wanted.parent)?;
    op.cred.need(&dir, Right::Execute)?;
    op.settle_names(dir.id)?;
    op.cred.need(&dir, Right::Write)?;
    let (mut inode_ids, mut bytes) = (Vec::with_capacity(wanted.count()), 0);
    for ((original, name), numbers) in wanted.originals.iter().zip(numbers) {
        if bytes > MAX_BATCH_BYTES {
            break;
        }
        if op.entry(dir.id, name)?.is_some() {
            return Err(MetaError::exists(dir.id, name));
        }
        let Some(mut from) = if_exists(op.inode(*original))?.filter(|inode| inode.nlink > 0) else {
            inode_ids.push(0);
            continue;
        };
        let mut copy = new_like(op, &from, &dir, numbers.0)?;
        bytes += copy_attributes(op, &from, &copy)?;
        if copy.gid != from.gid {
            // The members of the new group had only the rights of others.
            copy.mode &= !0o070 | (copy.mode & 0o007) << 3;
            acl::follow_mode(op, &mut copy);
        }
        if from.kind == Kind::File {
            let [own, rest] = numbers.1;
            let contents = freeze(op, &mut from, rest)?;
            (copy.data, copy.length) = (own, from.length);
            match contents {
                Contents::Empty => {}
                Contents::Small(small) => {
                    bytes += small.data.len();
                    op.tx.put(&keys::small(copy.id), &small.encode());
                    copy.set_small(true);
                }
                Contents::Shared(all) => {
                    sharing::refer(op, &mut copy, all)?;
                    copy.set_holes(from.has_holes());
                    copy.holes = from.holes.clone();
                }
            }
        }
        op.put_entry(dir.id, name, &copy);
        coding::note(op, &copy);
        op.save(&mut copy);
        op.count_new(&copy)?;
        if copy.kind == Kind::File {
            op.count_bytes(&InodeRecord { length: 0, ..copy.clone() }, copy.length)?;
        }
        inode_ids.push(copy.id.0);
    }
    op.touch_directory(dir.id);
    Ok(CloneReply { inode_ids })
}

/// A new inode with the attributes of `from`. It keeps the owner and the group as far as the caller may
/// assign them, and belongs to the caller otherwise.
fn new_like(
    op: &mut Op<'_>,
    from: &InodeRecord,
    dir: &InodeRecord,
    id: InodeId,
) -> Result<InodeRecord, MetaError> {
    if from.kind != Kind::Symlink {
        op.cred.need(from, Right::Read)?;
    }
    if matches!(from.kind, Kind::CharDevice | Kind::BlockDevice) {
        op.cred.need_root("create a device node")?;
    }
    let keeps_owner = op.cred.is_root() || (op.cred.uid == from.uid && op.cred.in_group(from.gid));
    let (uid, gid, mode) = if keeps_owner {
        (from.uid, from.gid, from.mode)
    } else {
        let (gid, mode) = for_new(op.cred, dir, from.kind, without_set_id(from.kind, from.mode));
        (op.cred.uid, if op.cred.in_group(from.gid) { from.gid } else { gid }, mode)
    };
    let mut copy = op.new_inode(id, from.kind, uid, gid, mode);
    (copy.atime, copy.mtime) = (from.atime, from.mtime);
    (copy.quota, copy.lists, copy.access) = (dir.quota, from.lists, from.access.clone());
    copy.layout = from.layout.clone();
    if from.kind == Kind::File {
        copy.layout.coding = dir.layout.coding;
    }
    match from.kind {
        Kind::Directory => {
            copy.parent = dir.id;
            inherit::settings_in(op, from, dir)?.assign(&mut copy);
            op.add_dir_link(dir.id, 1)?;
        }
        Kind::Symlink => (copy.length, copy.target) = (from.length, from.target.clone()),
        Kind::CharDevice | Kind::BlockDevice => copy.rdev = from.rdev,
        Kind::File | Kind::Fifo | Kind::Socket => {}
    }
    Ok(copy)
}

/// Returns the number of bytes copied.
fn copy_attributes(op: &mut Op<'_>, from: &InodeRecord, to: &InodeRecord) -> Result<usize, MetaError> {
    let mut bytes = 0;
    for (key, value) in op.all(keys::xattrs(from.id))? {
        let name = keys::xattr_name(&key)?;
        // Only root may set these.
        if name.starts_with(b"trusted.") && !op.cred.is_root() {
            continue;
        }
        let key = keys::xattr(to.id, name);
        bytes += key.len() + value.len();
        op.tx.put(&key, &value);
    }
    Ok(bytes)
}

/// The contents of a file, in a form that another file can refer to.
pub(crate) enum Contents {
    Empty,
    Small(SmallRecord),
    Shared(Shares),
}

/// Freezes the file's contents, including all writes so far. Later writes go to `data`.
pub(crate) fn freeze(op: &mut Op<'_>, from: &mut InodeRecord, data: DataId) -> Result<Contents, MetaError> {
    if is_read_only(from.id) {
        return view::contents(op, from);
    }
    let all = from.extents();
    let has_own = !all.is_empty() && all != from.shares;
    let is_written = !op.write_sessions(from.id)?.is_empty();
    if has_own || is_written {
        op.claim.take_data(from.id);
        if op.claim.is_busy() {
            op.claim.check()?;
        }
        op.stop_writers(from, true)?;
        if op.tx.get(&keys::tail(from.id))?.is_some() {
            op.claim.check()?;
            return Err(MetaError::Tail(from.id));
        }
    }
    if let Some(small) = inline::get(op, from)? {
        return Ok(Contents::Small(small));
    }
    if all.is_empty() {
        return Ok(Contents::Empty);
    }
    if from.shares.next(Need::Clone, 1).is_some() {
        return Err(MetaError::Shared(from.id, Need::Clone));
    }
    if has_own {
        sharing::refer(op, from, all.clone())?;
        (from.data, from.generation) = (data, Generation(0));
        op.save(from);
    }
    Ok(Contents::Shared(all))
}

/// A validated request to clone a range of a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    pub(crate) from: InodeId,
    pub(crate) to: InodeId,
    at: u64,
    end: u64,
}

impl Part {
    /// Converts a request.
    pub(crate) fn from_wire(request: &FillRequest) -> Self {
        let FillRequest { inode_id, from, at, length, .. } = *request;
        Self { from: InodeId(from), to: InodeId(inode_id), at, end: at.saturating_add(length) }
    }
}

/// Appends the range to a file that ends where the range starts. Only whole chunks are cloned, except at the
/// end of the source.
pub(crate) fn fill(op: &mut Op<'_>, part: &Part, data: [DataId; 2]) -> Result<InodeRecord, MetaError> {
    let (mut from, mut to) = (op.inode(part.from)?, op.inode(part.to)?);
    for inode in [&from, &to] {
        if inode.kind != Kind::File {
            return Err(MetaError::Invalid(format!("{} is not a file", inode.id)));
        }
    }
    op.cred.need(&from, Right::Read)?;
    if !may_write(op, &to)? {
        op.cred.need(&to, Right::Write)?;
    }
    op.claim.take_data(to.id);
    op.stop_writers(&mut to, false)?;
    let contents = freeze(op, &mut from, data[1])?;
    op.need_clean_tail(&to)?;
    let chunk_bytes = u64::from(from.layout.chunk_bytes.max(1));
    let end = if part.end < from.length { part.end / chunk_bytes * chunk_bytes } else { from.length };
    let is_possible = from.id != to.id
        && to.length == part.at
        && end > part.at
        && part.at.is_multiple_of(chunk_bytes)
        && (part.at == 0 || (to.layout.lies_as(&from.layout) && !to.is_small()));
    let unsupported =
        || MetaError::Unsupported(format!("cannot clone this range into {} from {}", part.to, part.from));
    if !is_possible {
        return Err(unsupported());
    }
    if part.at == 0 {
        op.discard_data(&mut to)?;
        to.layout = FileLayout { coding: to.layout.coding, ..from.layout.clone() };
        to.set_holes(false);
        to.data = data[0];
    }
    match contents {
        Contents::Small(small) if end == from.length => {
            op.tx.put(&keys::small(to.id), &small.encode());
            to.set_small(true);
        }
        Contents::Shared(all) => {
            let chunk = |at: u64| u32::try_from(at / chunk_bytes).unwrap_or(u32::MAX);
            let shares =
                to.shares.followed_by(&all, (chunk(part.at), chunk(end - 1))).ok_or_else(unsupported)?;
            sharing::refer(op, &mut to, shares)?;
            to.set_holes(to.has_holes() || from.has_holes());
            to.holes.add(from.holes.ranges().within(part.at..end));
        }
        Contents::Small(_) | Contents::Empty => return Err(unsupported()),
    }
    op.count_bytes(&to, end)?;
    to.length = end;
    note_truncation(op, &mut to)?;
    op.save(&mut to);
    Ok(to)
}
