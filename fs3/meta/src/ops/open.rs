//! Opening and closing files, and publishing how long they have become.
//!
//! A session is kept for every open, also for reading unless that is brief (see `readers`): as long
//! as one is there, a file without a name keeps its data. Writers measure the file's length; it is
//! published on close and sync, and only grows, unless the file was cut after the measurement: then
//! it says nothing.

use super::attr::{may_write, replace_data};
use super::holes::HoleReport;
use super::inline;
use super::snapshot::preserve;
use crate::error::MetaError;
use crate::limits::MAX_LENGTH;
use crate::op::Op;
use crate::perm::{Right, without_set_id};
use crate::schema::{InodeRecord, Kind, SmallRecord, Stamp};
use firefly_proto::meta::{self as wire, CloseRequest, OpenReply, OpenRequest, Opened, SyncRequest};
use firefly_types::InodeId;

/// Less than the limit of clients, so that a change time that a client has shown is stored.
const MAX_CLOCK_SKEW_SECONDS: i64 = 5;

/// The file that is being opened, if the caller may open it so.
fn allowed(op: &mut Op<'_>, request: &OpenRequest) -> Result<InodeRecord, MetaError> {
    let inode = op.inode(InodeId(request.inode_id))?;
    match inode.kind {
        Kind::File => {}
        Kind::Directory => return Err(MetaError::IsDirectory(inode.id)),
        _ => {
            return Err(MetaError::Invalid(format!(
                "cannot open a session on {}: it is not a regular file",
                inode.id
            )));
        }
    }
    if request.write || request.truncate {
        op.cred.need(&inode, Right::Write)?;
    }
    // A descriptor that was opened without a session gets one, whatever the mode is by now.
    let is_open = || !request.brief && op.claim.was_opened_by(op.client, inode.id);
    if request.execute {
        op.cred.need(&inode, Right::Execute)?;
    } else if request.read || (!request.write && !is_open()) {
        op.cred.need(&inode, Right::Read)?;
    }
    Ok(inode)
}

/// Opens a file to read it, without a session.
pub(crate) fn open_briefly(op: &mut Op<'_>, request: &OpenRequest) -> Result<OpenReply, MetaError> {
    let inode = allowed(op, request)?;
    let small = inline::show(op, &inode)?;
    Ok(OpenReply { inode: Some(wire::Inode { small, ..op.show(&inode) }), session: 0 })
}

/// Opens a file.
pub(crate) fn open(op: &mut Op<'_>, request: &OpenRequest, session: u64) -> Result<OpenReply, MetaError> {
    let mut inode = allowed(op, request)?;
    prepare(op, &mut inode, request.write, request.truncate)?;
    op.told_small = inline::show(op, &inode)?;
    op.open_session(&inode, session, request.write);
    Ok(OpenReply { inode: Some(op.show(&inode)), session })
}

/// What comes before a file that exists is opened: O_TRUNC, and whoever else writes it learns that it is not alone.
pub(crate) fn prepare(
    op: &mut Op<'_>,
    inode: &mut InodeRecord,
    write: bool,
    truncate: bool,
) -> Result<(), MetaError> {
    if truncate {
        op.claim.take_data(inode.id);
    }
    if write || truncate {
        // Data that the client itself holds is of before the truncation, too.
        op.stop_writers(inode, truncate)?;
    }
    if truncate {
        replace_data(op, inode)?;
        op.save(inode);
    } else if write {
        op.need_clean_tail(inode)?;
        preserve::need_writable(op, inode)?;
    }
    Ok(())
}

/// What a writer reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct Written {
    length: Option<u64>,
    mtime: Option<Stamp>,
    ctime: Option<Stamp>,
    truncates: Option<u64>,
    /// Bytes beyond the length may be on storage.
    tail: bool,
    holes: HoleReport,
    /// All that the file holds.
    small: Option<SmallRecord>,
}

impl Written {
    /// Looks at a request.
    pub(crate) fn from_close(request: CloseRequest) -> Result<Self, MetaError> {
        let CloseRequest { length, mtime, truncate_version, tail, made_holes, small, filled, .. } = request;
        let holes = HoleReport::from_wire(made_holes, filled, None)?;
        Self { length, truncates: truncate_version, tail, holes, ..Self::default() }
            .with([mtime, request.ctime], small)
    }

    /// Looks at a request.
    pub(crate) fn from_sync(request: SyncRequest) -> Result<Self, MetaError> {
        let SyncRequest { length, mtime, truncate_version, tail, made_holes, small, filled, punched, .. } =
            request;
        let holes = HoleReport::from_wire(made_holes, filled, punched)?;
        Self { length, truncates: truncate_version, tail, holes, ..Self::default() }
            .with([mtime, request.ctime], small)
    }

    fn with(mut self, times: [Option<wire::Time>; 2], small: Option<wire::Small>) -> Result<Self, MetaError> {
        let [mtime, ctime] = times.map(|time| time.map(Stamp::from_wire).transpose());
        (self.mtime, self.ctime) = (mtime?, ctime?);
        self.small = small.map(inline::check).transpose()?;
        if let Some(small) = &self.small {
            self.length = Some(small.data.len() as u64);
        }
        match self.length.filter(|length| *length > MAX_LENGTH) {
            Some(got) => Err(MetaError::TooLarge { what: "a file length", got, most: MAX_LENGTH }),
            None => Ok(self),
        }
    }

    /// Whether data come along.
    pub(crate) fn inline_bytes(&self) -> Option<usize> {
        self.small.as_ref().map(|small| small.data.len())
    }

    pub(crate) fn is_nothing(&self) -> bool {
        self.length.is_none() && self.mtime.is_none() && !self.tail && self.holes.is_empty()
    }
}

/// Publishes without closing.
pub(crate) fn sync(op: &mut Op<'_>, id: InodeId, written: &Written) -> Result<InodeRecord, MetaError> {
    let mut inode = op.inode(id)?;
    if written.is_nothing() {
        return Ok(inode);
    }
    if inode.kind != Kind::File {
        return Err(MetaError::Invalid(format!("{id} is not a file")));
    }
    if !may_write(op, &inode)? {
        op.cred.need(&inode, Right::Write)?;
    }
    let known = match written.truncates {
        Some(truncates) => truncates,
        None => newest_known(op, &inode)?,
    };
    publish(op, &mut inode, written, known)?;
    op.save(&mut inode);
    Ok(inode)
}

/// Publishes and closes. A session that is gone already (its client was given up for a while, or
/// the close is repeated after its record was lost) is no error: it is closed.
pub(crate) fn close(
    op: &mut Op<'_>,
    id: InodeId,
    session: u64,
    written: &Written,
) -> Result<InodeRecord, MetaError> {
    let mut inode = op.inode(id)?;
    match op.session(id, session)? {
        Some(held) if held.client != op.client => {
            return Err(MetaError::Permission { uid: op.cred.uid, wanted: "close another client's session" });
        }
        Some(held) => {
            if held.write && !written.is_nothing() {
                publish(op, &mut inode, written, written.truncates.unwrap_or(held.truncates))?;
                op.save(&mut inode);
            }
            op.close_session(&inode, held.client, session)?;
        }
        None => {
            // Without the session only an explicit, current measurement counts.
            if let (Some(known), false) = (written.truncates, written.is_nothing())
                && inode.kind == Kind::File
                && op.cred.has(&inode, Right::Write)
            {
                publish(op, &mut inode, written, known)?;
                op.save(&mut inode);
            }
        }
    }
    Ok(inode)
}

/// Closes files through which nothing is to be published. Sessions that are gone already are closed.
pub(crate) fn end(op: &mut Op<'_>, opened: &[Opened]) -> Result<(), MetaError> {
    for Opened { inode_id, session } in opened {
        let id = InodeId(*inode_id);
        let Some(held) = op.session(id, *session)? else { continue };
        if held.client != op.client {
            return Err(MetaError::Permission { uid: op.cred.uid, wanted: "close another client's session" });
        }
        let inode = op.inode(id)?;
        op.close_session(&inode, held.client, *session)?;
    }
    Ok(())
}

/// The newest truncate count that a write session of this client knows of.
fn newest_known(op: &mut Op<'_>, inode: &InodeRecord) -> Result<u64, MetaError> {
    let client = op.client;
    let mine = op.write_sessions(inode.id)?;
    let newest = mine.iter().filter(|(_, s)| s.client == client).map(|(_, s)| s.truncates).max();
    // Somebody without a session (permitted by the mode) can only mean the file as it is.
    Ok(newest.unwrap_or(inode.truncates))
}

fn publish(op: &mut Op<'_>, inode: &mut InodeRecord, written: &Written, known: u64) -> Result<(), MetaError> {
    if written.tail {
        op.leave_tail(inode);
    }
    let (old_length, is_current) = (inode.length, known == inode.truncates);
    if is_current && let Some(length) = written.length {
        match &written.small {
            Some(data) => inline::put(op, inode, data)?,
            None if length > inode.length => inline::need_none(inode)?,
            None => {}
        }
        if length > inode.length {
            op.count_bytes(inode, length)?;
            inode.length = length;
            inode.mtime = op.now;
        }
    }
    if let Some(mtime) = written.mtime {
        inode.mtime = mtime;
    }
    written.holes.apply(op, inode, old_length, is_current)?;
    // A time before the stored one means that another client has changed the file meanwhile, unless the stored one
    // comes from a clock that was ahead.
    let was_ahead = inode.ctime.seconds > op.now.seconds.saturating_add(MAX_CLOCK_SKEW_SECONDS);
    inode.ctime = written.ctime.filter(|ctime| *ctime >= inode.ctime || was_ahead).unwrap_or(op.now);
    if !op.cred.is_root() {
        inode.mode = without_set_id(inode.kind, inode.mode);
    }
    Ok(())
}
