//! Copies that share their data with the original until one of the two is written.

use super::attr::{may_write, note_truncation};
use super::{coding, inherit, names, sharing, small};
use crate::error::MetaError;
use crate::limits::check_number;
use crate::op::{ANSWERS, Op};
use crate::perm::{Right, for_new, without_set_id};
use crate::readers::BRIEF_READERS;
use crate::schema::{FileLayout, InodeRecord, Kind, SmallRecord, keys};
use firefly_proto::meta::{CloneReply, CloneRequest, FillRequest};
use firefly_types::{DataId, Generation, InodeId};
use fs3_core::shares::{Need, Shares};

/// Bytes of attributes and small files after which a transaction ends: the client asks again for the rest. One inode may have
/// a MiB more.
const MANY_BYTES: usize = 1 << 20;

/// What one copy needs: its inode, data for what is written to it, and data for what is written to the original.
pub(crate) type Numbers = (InodeId, [DataId; 2]);

/// A request that the door has looked at.
#[derive(Clone, Debug)]
pub(crate) struct Copies {
    parent: InodeId,
    originals: Vec<(InodeId, Vec<u8>)>,
}

impl Copies {
    /// Looks at a request.
    pub(crate) fn from_wire(request: CloneRequest) -> Result<Self, MetaError> {
        check_number("a file count", request.originals.len())?;
        let originals = request.originals.into_iter().map(|original| {
            names::check_own(&original.name)?;
            Ok((InodeId(original.inode_id), original.name))
        });
        Ok(Self { parent: InodeId(request.parent), originals: originals.collect::<Result<_, MetaError>>()? })
    }

    pub(crate) fn count(&self) -> usize {
        self.originals.len()
    }
}

/// Makes the copies, in order, until the transaction has enough. Of a directory it is an empty one with the same attributes.
pub(crate) fn clone(op: &mut Op<'_>, wanted: &Copies, numbers: &[Numbers]) -> Result<CloneReply, MetaError> {
    let dir = op.directory(wanted.parent)?;
    op.cred.need(&dir, Right::Execute)?;
    op.settle_names(dir.id)?;
    op.cred.need(&dir, Right::Write)?;
    let (mut inode_ids, mut bytes) = (Vec::with_capacity(wanted.count()), 0);
    for ((original, name), numbers) in wanted.originals.iter().zip(numbers) {
        if bytes > MANY_BYTES {
            break;
        }
        if op.entry(dir.id, name)?.is_some() {
            return Err(MetaError::exists(dir.id, name));
        }
        let mut from = match op.inode(*original) {
            Ok(inode) if inode.nlink > 0 => inode,
            Ok(_) | Err(MetaError::NoInode(_)) => {
                inode_ids.push(0);
                continue;
            }
            Err(error) => return Err(error),
        };
        let mut copy = like(op, &from, &dir, numbers.0)?;
        bytes += copy_attributes(op, &from, &copy)?;
        if from.kind == Kind::File {
            let [own, rest] = numbers.1;
            let held = hold(op, &mut from, rest)?;
            (copy.data, copy.length) = (own, from.length);
            match held {
                Held::Nothing => {}
                Held::Small(small) => {
                    bytes += small.data.len();
                    op.tx.put(&keys::small(copy.id), &small.encode());
                    copy.set_small(true);
                }
                Held::Shared(all) => {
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

/// Something new that is as `from`, but for its data. It belongs to who makes it, unless that one may give it to the owner.
fn like(
    op: &mut Op<'_>,
    from: &InodeRecord,
    dir: &InodeRecord,
    id: InodeId,
) -> Result<InodeRecord, MetaError> {
    if from.kind != Kind::Symlink {
        op.cred.need(from, Right::Read)?;
    }
    if matches!(from.kind, Kind::CharDevice | Kind::BlockDevice) && !op.cred.is_root() {
        return Err(MetaError::Permission { uid: op.cred.uid, wanted: "create a device node" });
    }
    let keeps_owner = op.cred.is_root() || (op.cred.uid == from.uid && op.cred.in_group(from.gid));
    let (uid, gid, mode) = if keeps_owner {
        (from.uid, from.gid, from.mode)
    } else {
        let (gid, mode) = for_new(op.cred, dir, from.kind, without_set_id(from.kind, from.mode));
        (op.cred.uid, gid, mode)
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

/// Returns how many bytes that were.
fn copy_attributes(op: &mut Op<'_>, from: &InodeRecord, to: &InodeRecord) -> Result<usize, MetaError> {
    let (first, end) = keys::xattrs(from.id);
    let mut bytes = 0;
    for (key, value) in op.all(first, end)? {
        let name = keys::xattr_name(&key)?;
        // Those are for root to set.
        if name.starts_with(b"trusted.") && !op.cred.is_root() {
            continue;
        }
        let key = keys::xattr(to.id, name);
        bytes += key.len() + value.len();
        op.tx.put(&key, &value);
    }
    Ok(bytes)
}

/// All that a file holds, for another one to refer to.
pub(crate) enum Held {
    Nothing,
    Small(SmallRecord),
    Shared(Shares),
}

/// What programs have written so far is part of it, and nothing of what follows: that goes to `data` from now on.
pub(crate) fn hold(op: &mut Op<'_>, from: &mut InodeRecord, data: DataId) -> Result<Held, MetaError> {
    let last = from.length.div_ceil(from.layout.chunk_bytes.max(1).into()).checked_sub(1);
    let last = last.map(|last| u32::try_from(last).unwrap_or(u32::MAX));
    let all = last.map(|last| from.shares.with_all((from.data, from.generation), last));
    let has_own = !from.is_small() && all.as_ref().is_some_and(|all| *all != from.shares);
    let mut is_written = false;
    for (key, session) in op.sessions(from.id)? {
        is_written |= session.write;
        if session.client != BRIEF_READERS && keys::session_id(&key)? & ANSWERS == 0 {
            let why = "is open on a mount of an older release, which cannot read cloned data: close it there";
            return Err(MetaError::Unsupported(format!("{} {why}", from.id)));
        }
    }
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
    if let Some(small) = small::get(op, from)? {
        return Ok(Held::Small(small));
    }
    let Some(all) = all else { return Ok(Held::Nothing) };
    if from.shares.next(Need::Clone, 1).is_some() {
        return Err(MetaError::Shared(from.id, Need::Clone));
    }
    if has_own {
        sharing::refer(op, from, all.clone())?;
        (from.data, from.generation) = (data, Generation(0));
        op.save(from);
    }
    Ok(Held::Shared(all))
}

/// A part of a file that another one is to have, too.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    from: InodeId,
    to: InodeId,
    at: u64,
    end: u64,
}

impl Part {
    /// Looks at a request.
    pub(crate) fn from_wire(request: &FillRequest) -> Self {
        let FillRequest { inode_id, from, at, length, .. } = *request;
        Self { from: InodeId(from), to: InodeId(inode_id), at, end: at.saturating_add(length) }
    }
}

/// A file that ends where the part begins gets it, or as much of it as whole chunks hold.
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
    let held = hold(op, &mut from, data[1])?;
    op.need_clean_tail(&to)?;
    let chunk_bytes = u64::from(from.layout.chunk_bytes.max(1));
    let end = if part.end < from.length { part.end / chunk_bytes * chunk_bytes } else { from.length };
    let is_possible = from.id != to.id
        && to.length == part.at
        && end > part.at
        && part.at.is_multiple_of(chunk_bytes)
        && (part.at == 0 || (to.layout.lies_as(&from.layout) && !to.is_small()));
    let no =
        || MetaError::Unsupported(format!("cannot clone this range into {} from {}", part.to, part.from));
    if !is_possible {
        return Err(no());
    }
    if part.at == 0 {
        op.discard_data(&mut to)?;
        to.layout = FileLayout { coding: to.layout.coding, ..from.layout.clone() };
        to.set_holes(false);
        to.data = data[0];
    }
    match held {
        Held::Small(small) if end == from.length => {
            op.tx.put(&keys::small(to.id), &small.encode());
            to.set_small(true);
        }
        Held::Shared(all) => {
            let chunk = |at: u64| u32::try_from(at / chunk_bytes).unwrap_or(u32::MAX);
            let shares = to.shares.followed_by(&all, (chunk(part.at), chunk(end - 1))).ok_or_else(no)?;
            sharing::refer(op, &mut to, shares)?;
            to.set_holes(to.has_holes() || from.has_holes());
            to.holes.add(from.holes.ranges().within(part.at..end));
        }
        Held::Small(_) | Held::Nothing => return Err(no()),
    }
    op.count_bytes(&to, end)?;
    to.length = end;
    note_truncation(op, &mut to)?;
    op.save(&mut to);
    Ok(to)
}
