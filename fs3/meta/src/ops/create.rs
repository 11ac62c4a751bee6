//! Making something new under a name: files, directories, symbolic links, pipes, sockets, devices.

use super::open::prepare;
use super::{acl, attr, inline, names};
use crate::error::MetaError;
use crate::ids::Fresh;
use crate::layout::ClusterLayout;
use crate::op::Op;
use crate::perm::{Right, for_new};
use crate::schema::{InodeRecord, Kind, SmallRecord, Stamp, keys};
use firefly_proto::meta::{self as wire, CreateReply, CreateRequest, NewFileRequest};
use firefly_types::{ChainId, InodeId};
use fs3_core::layout::Layout;

/// A request that the door has looked at.
#[derive(Clone, Debug)]
pub(crate) struct New {
    pub(crate) parent: InodeId,
    pub(crate) name: Vec<u8>,
    pub(crate) kind: Kind,
    pub(crate) mode: u32,
    /// The mode before the umask.
    pub(crate) asked: u32,
    pub(crate) target: Vec<u8>,
    pub(crate) rdev: u32,
    pub(crate) exclusive: bool,
    pub(crate) write: bool,
    pub(crate) read: bool,
    pub(crate) truncate: bool,
    /// The client has made it already.
    pub(crate) born: Option<Born>,
}

/// What programs know of a file that the server is yet to make.
#[derive(Clone, Debug)]
pub(crate) struct Born {
    pub(crate) inode: InodeId,
    pub(crate) session: u64,
    chunk_bytes: u32,
    made: Stamp,
    mtime: Stamp,
    ctime: Stamp,
    pub(crate) small: Option<SmallRecord>,
    staged: Option<wire::StagedData>,
    /// The client has reserved quota for it.
    pub(crate) is_reserved: bool,
    /// Attributes that the creator has set since.
    attributes: Option<attr::Change>,
    pub(crate) ticket: wire::NumbersTicket,
}

impl New {
    /// Looks at a request.
    pub(crate) fn from_wire(request: CreateRequest) -> Result<Self, MetaError> {
        let kind = Kind::from_wire(request.kind)?;
        let is_nameless = request.name.is_empty() && kind == Kind::File && request.open_write;
        if !is_nameless {
            names::check(&request.name)?;
        }
        let target = if request.symlink_target.is_empty() {
            request.symlink.into_bytes()
        } else {
            request.symlink_target
        };
        if kind == Kind::Symlink {
            names::check_target(&target)?;
        } else if !target.is_empty() {
            return Err(MetaError::Invalid("only a symbolic link can have a target".into()));
        }
        let (write, read) = (request.open_write, request.open_read);
        if kind != Kind::File && (write || read) {
            return Err(MetaError::Invalid("only a regular file can be opened on creation".into()));
        }
        if (request.mode | request.asked_mode.unwrap_or(0)) & !crate::perm::MODE_BITS != 0 {
            return Err(MetaError::Invalid(format!(
                "mode {:o} has bits other than permission bits",
                request.mode
            )));
        }
        Ok(Self {
            parent: InodeId(request.parent),
            name: request.name,
            kind,
            mode: request.mode,
            asked: request.asked_mode.unwrap_or(request.mode),
            target,
            rdev: request.rdev,
            exclusive: request.exclusive,
            write,
            read,
            truncate: request.truncate,
            born: None,
        })
    }

    /// Looks at a request.
    pub(crate) fn from_client(request: NewFileRequest) -> Result<Self, MetaError> {
        let missing = || MetaError::Invalid("a deferred create needs a timestamp".into());
        let made = Stamp::from_wire(request.made.ok_or_else(missing)?)?;
        let mtime = request.mtime.map_or(Ok(made), Stamp::from_wire)?;
        let born = Born {
            inode: InodeId(request.inode_id),
            session: request.session,
            chunk_bytes: request.chunk_bytes,
            made,
            mtime,
            ctime: request.ctime.map_or(Ok(mtime.max(made)), Stamp::from_wire)?,
            small: request.small.map(inline::check).transpose()?,
            staged: request.staged,
            is_reserved: request.reserved,
            attributes: request.attributes.as_ref().map(attr::Change::from_wire).transpose()?,
            ticket: request.ticket.unwrap_or_default(),
        };
        let kind = if request.kind == 0 { Kind::File } else { Kind::from_wire(request.kind)? };
        let sets_length = born.attributes.as_ref().is_some_and(|change| change.length.is_some());
        let contents = usize::from(born.small.is_some()) + usize::from(born.staged.is_some());
        let exceeds_chunk = born.staged.is_some_and(|staged| staged.length > born.chunk_bytes);
        if sets_length || exceeds_chunk || contents > usize::from(kind == Kind::File) {
            return Err(MetaError::Invalid("a deferred create has a length or data that do not fit".into()));
        }
        if born.inode.0 == 0 || born.session == 0 || Layout::new(born.chunk_bytes, vec![ChainId(0)]).is_err()
        {
            return Err(MetaError::Invalid("a deferred create has an invalid id or layout".into()));
        }
        names::check_own(&request.name)?;
        let new = Self::from_wire(CreateRequest {
            parent: request.parent,
            name: request.name,
            kind: kind.to_wire().into(),
            symlink_target: request.symlink_target,
            mode: request.mode,
            asked_mode: Some(request.asked_mode),
            exclusive: true,
            open_write: kind == Kind::File,
            ..CreateRequest::default()
        })?;
        Ok(Self { born: Some(born), ..new })
    }
}

/// Makes it, or opens the file that is there.
pub(crate) fn create(
    op: &mut Op<'_>,
    new: &New,
    fresh: Fresh,
    cluster: &ClusterLayout,
) -> Result<CreateReply, MetaError> {
    let dir = op.directory(new.parent)?;
    op.cred.need(&dir, Right::Execute)?;
    op.settle_names(new.parent)?;
    if names::is_dots(&new.name) {
        return Err(MetaError::exists(new.parent, &new.name));
    }
    if let Some(entry) = op.entry(new.parent, &new.name)? {
        return existing(op, new, entry.inode, fresh.session);
    }
    op.cred.need(&dir, Right::Write)?;
    if matches!(new.kind, Kind::CharDevice | Kind::BlockDevice) {
        op.cred.need_root("create a device node")?;
    }
    let (gid, mode) = for_new(op.cred, &dir, new.kind, new.mode);
    let mut inode = op.new_inode(fresh.inode, new.kind, op.cred.uid, gid, mode);
    inode.quota = dir.quota;
    match new.kind {
        Kind::File => {
            inode.data = fresh.data;
            inode.layout = cluster.place(fresh.data, &dir.layout)?;
        }
        Kind::Directory => {
            inode.parent = new.parent;
            inode.layout = dir.layout.clone();
            inode.set_keeps(dir.keeps());
            op.add_dir_link(new.parent, 1)?;
        }
        Kind::Symlink => {
            inode.mode = 0o777;
            inode.length = new.target.len() as u64;
            inode.target.clone_from(&new.target);
        }
        Kind::CharDevice | Kind::BlockDevice => inode.rdev = new.rdev,
        Kind::Fifo | Kind::Socket => {}
    }
    acl::inherit(op, &dir, &mut inode, new.asked)?;
    if let Some(born) = &new.born {
        take_over(op, &mut inode, born)?;
    }
    if new.name.is_empty() {
        (inode.nlink, inode.parent) = (0, new.parent);
    } else {
        op.put_entry(new.parent, &new.name, &inode);
        match &new.born {
            // Programs were told that the directory changed when it was made.
            Some(born) => op.touch_directory_at(new.parent, op.last_touched(new.parent)?.max(born.made)),
            None => op.touch_directory(new.parent),
        }
    }
    op.save(&mut inode);
    op.count_new(&inode)?;
    if new.kind == Kind::File && inode.length > 0 {
        let empty = InodeRecord { length: 0, ..inode.clone() };
        op.count_bytes(&empty, inode.length)?;
    }
    let session = open(op, new, &inode, fresh.session);
    if let Some(change) = new.born.as_ref().and_then(|born| born.attributes.as_ref()) {
        inode = attr::set(op, inode.id, change)?;
    }
    if new.kind == Kind::Directory {
        inode.nlink = 2;
        if new.born.is_some() {
            // It inherits the delegation.
            op.open_session(&inode, fresh.session, true);
        }
    }
    Ok(CreateReply { inode: Some(op.show(&inode)), created: true, session, truncated: new.truncate })
}

/// Programs know this file already.
fn take_over(op: &mut Op<'_>, inode: &mut InodeRecord, born: &Born) -> Result<(), MetaError> {
    if op.tx.get(&keys::inode(inode.id))?.is_some() {
        return Err(MetaError::Invalid(format!("{} is already in use by another file", inode.id)));
    }
    if inode.kind == Kind::File {
        inode.layout.chunk_bytes = born.chunk_bytes;
    }
    (inode.atime, inode.btime) = (born.made, born.made);
    (inode.mtime, inode.ctime, op.ctime) = (born.mtime, born.ctime, born.ctime);
    if let Some(small) = &born.small {
        inline::put(op, inode, small)?;
        inode.length = small.data.len() as u64;
    }
    born.staged.map_or(Ok(()), |staged| crate::delegation::staging::take(op, inode, staged))
}

fn existing(op: &mut Op<'_>, new: &New, id: InodeId, session: u64) -> Result<CreateReply, MetaError> {
    let mut inode = op.inode(id)?;
    if new.exclusive || new.kind != Kind::File {
        return Err(MetaError::exists(new.parent, &new.name));
    }
    match inode.kind {
        Kind::File => {}
        Kind::Directory => return Err(MetaError::IsDirectory(id)),
        _ => return Err(MetaError::exists(new.parent, &new.name)),
    }
    if new.write || new.truncate {
        op.cred.need(&inode, Right::Write)?;
    }
    if new.read {
        op.cred.need(&inode, Right::Read)?;
    }
    prepare(op, &mut inode, new.write, new.truncate)?;
    if new.write || new.read {
        op.told_small = inline::show(op, &inode)?;
    }
    let session = open(op, new, &inode, session);
    Ok(CreateReply { inode: Some(op.show(&inode)), created: false, session, truncated: new.truncate })
}

fn open(op: &mut Op<'_>, new: &New, inode: &InodeRecord, session: u64) -> u64 {
    if !new.write && !new.read {
        return 0;
    }
    op.open_session(inode, session, new.write);
    session
}
