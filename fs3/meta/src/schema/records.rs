//! Records. Each starts with its format's version; a change of format gets a new number, and
//! `migrate` converts the earlier ones.

use super::codec::{Reader, Writer};
use super::migrate;
use crate::error::MetaError;
use firefly_proto::meta as wire;
use firefly_types::{ChainId, ClientId, DataId, ErrorKind, Generation, InodeId, WireError};
use fs3_core::acl::Acl;
use fs3_core::coding::{Coded, Codings, Scheme};
use fs3_core::shares::{Share, Shares, Span};
use fs3_core::sparse::HoleMap;
use fs3_core::target::payload_crc;
use std::sync::Arc;

/// The format of most records.
pub(super) const V1: u8 = 1;

/// The format of inodes.
pub(crate) const INODE_VERSION: u8 = 4;

/// In a record of shared data: the chunks lie as they do in the file that they come from. There may be other ways.
const AS_THEY_ARE: u8 = 1;

/// A point in time: seconds and nanoseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Stamp {
    /// Whole seconds, negative before 1970.
    pub seconds: i64,
    /// 0..1,000,000,000.
    pub nanos: u32,
}

impl Stamp {
    /// One nanosecond later.
    pub(crate) fn successor(self) -> Self {
        let nanos = (self.nanos + 1) % 1_000_000_000;
        Self { seconds: self.seconds.saturating_add((nanos == 0).into()), nanos }
    }

    /// From the wire; refuses nanoseconds over a second.
    pub fn from_wire(time: wire::Time) -> Result<Self, MetaError> {
        if time.nanos >= 1_000_000_000 {
            return Err(MetaError::Invalid(format!("invalid timestamp: {} nanoseconds", time.nanos)));
        }
        Ok(Self { seconds: time.seconds, nanos: time.nanos })
    }

    /// Nanoseconds since 1970.
    pub(crate) fn in_nanos(self) -> i128 {
        i128::from(self.seconds) * 1_000_000_000 + i128::from(self.nanos)
    }

    pub(super) fn put(self, w: &mut Writer) {
        w.i64(self.seconds).u32(self.nanos);
    }

    pub(super) fn take(r: &mut Reader<'_>) -> Result<Self, MetaError> {
        let stamp = Self { seconds: r.i64()?, nanos: r.u32()? };
        if stamp.nanos >= 1_000_000_000 {
            return Err(r.bad("the nanoseconds exceed one second"));
        }
        Ok(stamp)
    }
}

impl From<Stamp> for wire::Time {
    fn from(stamp: Stamp) -> Self {
        Self { seconds: stamp.seconds, nanos: stamp.nanos }
    }
}

/// What an inode is.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum Kind {
    File = 1,
    Directory = 2,
    Symlink = 3,
    Fifo = 4,
    Socket = 5,
    CharDevice = 6,
    BlockDevice = 7,
}

impl Kind {
    const ALL: [Kind; 7] = [
        Self::File,
        Self::Directory,
        Self::Symlink,
        Self::Fifo,
        Self::Socket,
        Self::CharDevice,
        Self::BlockDevice,
    ];

    fn from_u8(n: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|k| *k as u8 == n)
    }

    /// From the wire; the unspecified and the unknown are refused.
    pub fn from_wire(n: i32) -> Result<Self, MetaError> {
        u8::try_from(n)
            .ok()
            .and_then(Self::from_u8)
            .ok_or_else(|| MetaError::Invalid(format!("{n} is not a valid inode kind")))
    }

    /// As on the wire.
    pub fn to_wire(self) -> wire::InodeKind {
        match self {
            Self::File => wire::InodeKind::File,
            Self::Directory => wire::InodeKind::Directory,
            Self::Symlink => wire::InodeKind::Symlink,
            Self::Fifo => wire::InodeKind::Fifo,
            Self::Socket => wire::InodeKind::Socket,
            Self::CharDevice => wire::InodeKind::CharDevice,
            Self::BlockDevice => wire::InodeKind::BlockDevice,
        }
    }
}

/// Where a file's chunks lie. In a directory: what its new files get; zeros and an empty list
/// stand for the cluster's defaults.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FileLayout {
    /// Bytes in a chunk.
    pub chunk_bytes: u32,
    /// How many chains a new file is striped over; 0 in files.
    pub stripe: u32,
    /// Files are to be erasure-coded so.
    pub coding: Option<Scheme>,
    /// Chunk i lies on `chains[i % chains.len()]`; empty in directories.
    pub chains: Vec<u32>,
}

impl FileLayout {
    fn put(&self, w: &mut Writer) {
        // Behind the stripe, which is short.
        let coding = self.coding.map_or(0, |scheme| scheme.data() | scheme.parity() << 8);
        w.u32(self.chunk_bytes).u32(self.stripe | coding << 16).u32(self.chains.len() as u32);
        for chain in &self.chains {
            w.u32(*chain);
        }
    }

    fn take(r: &mut Reader<'_>) -> Result<Self, MetaError> {
        let (chunk_bytes, stripe) = (r.u32()?, r.u32()?);
        let coding = match stripe >> 16 {
            0 => None,
            coding => {
                Some(Scheme::new(coding & 0xff, coding >> 8).ok_or_else(|| r.bad("invalid coding scheme"))?)
            }
        };
        Ok(Self { chunk_bytes, stripe: stripe & 0xffff, coding, chains: r.list()? })
    }

    /// Whether files with these layouts may share data.
    pub fn lies_as(&self, other: &Self) -> bool {
        (self.chunk_bytes, &self.chains) == (other.chunk_bytes, &other.chains)
    }

    /// As on the wire.
    pub fn to_wire(&self) -> wire::Layout {
        wire::Layout { chunk_bytes: self.chunk_bytes, chains: self.chains.clone() }
    }
}

/// An inode. Of a directory, `nlink`, `mtime`, `ctime` and `version` are kept apart
/// ([`DirTimes`], the link counter) and are zero in the stored record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InodeRecord {
    /// Its number; in the key, not in the record.
    pub id: InodeId,
    /// What it is; never changes.
    pub kind: Kind,
    /// The twelve permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Owning group.
    pub gid: u32,
    /// Names that point here.
    pub nlink: u32,
    /// Published length in bytes (files), bytes in the target (symbolic links).
    pub length: u64,
    /// Last access, as far as somebody set it.
    pub atime: Stamp,
    /// Last change of content.
    pub mtime: Stamp,
    /// Last change of the inode.
    pub ctime: Stamp,
    /// Birth.
    pub btime: Stamp,
    /// The file's data.
    pub data: DataId,
    /// Which generation of it. Of a directory: how often it came back after it was removed.
    pub generation: Generation,
    /// Adds one for each truncate.
    pub truncates: u64,
    /// Device number of device nodes; of files 1 if they may have holes and 2 if they are small, see
    /// [`InodeRecord::has_holes`] and [`InodeRecord::is_small`]; of directories the seconds for which removed names are kept,
    /// see [`InodeRecord::keeps`].
    pub rdev: u32,
    /// The directory that holds a directory; the root is its own.
    pub parent: InodeId,
    /// Differs after each change.
    pub version: u64,
    /// Where the data lies; the default for new files, of directories.
    pub layout: FileLayout,
    /// Target of a symbolic link.
    pub target: Vec<u8>,
    /// The number of the directory's quota for which it counts; 0: of none.
    pub quota: u64,
    /// Which access lists it has among its extended attributes.
    pub lists: Lists,
    /// Chunks of a file that lie among data that others have, too.
    pub shares: Shares,
    /// The parts of a file that may be absent on storage.
    pub holes: HoleMap,
    /// `holes` covers the whole file because its holes were never recorded; not part of the record.
    pub has_unknown_holes: bool,
    /// Where those lie that are erasure-coded; not part of the record.
    pub codings: Codings,
    /// The one that decides about access, as the running operation has read it; not part of the record.
    pub access: Option<Arc<Acl>>,
}

/// Access lists of an inode. Without them the mode says all.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Lists {
    /// One that decides about access.
    pub access: bool,
    /// Of a directory: one that new names in it begin with.
    pub default: bool,
}

impl Lists {
    fn to_u8(self) -> u8 {
        u8::from(self.access) | u8::from(self.default) << 1
    }

    fn take(r: &mut Reader<'_>) -> Result<Self, MetaError> {
        match r.u8()? {
            n @ 0..=3 => Ok(Self { access: n & 1 != 0, default: n & 2 != 0 }),
            n => Err(r.bad(format!("invalid ACL flags {n}"))),
        }
    }
}

fn take_shares(r: &mut Reader<'_>) -> Result<Shares, MetaError> {
    let mut shares = Vec::new();
    for _ in 0..r.u32()? {
        let kind = r.u8()?;
        if kind != AS_THEY_ARE {
            return Err(r.bad(format!("unknown kind {kind} of shared data")));
        }
        let span = (r.u32()?, r.u32()?);
        shares.push(Share { span, data: (DataId(r.u64()?), Generation(r.u32()?)) });
    }
    Shares::new(shares).ok_or_else(|| r.bad("the shared ranges are out of order"))
}

fn take_holes(r: &mut Reader<'_>) -> Result<HoleMap, MetaError> {
    let mut bounds = Vec::new();
    for _ in 0..r.u32()? {
        bounds.extend([r.u64()?, r.u64()?]);
    }
    HoleMap::from_bounds(&bounds).ok_or_else(|| r.bad("the hole map is out of order"))
}

impl InodeRecord {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(INODE_VERSION);
        w.u8(self.kind as u8).u32(self.mode).u32(self.uid).u32(self.gid).u32(self.nlink).u64(self.length);
        for stamp in [self.atime, self.mtime, self.ctime, self.btime] {
            stamp.put(&mut w);
        }
        w.u64(self.data.0).u32(self.generation.0).u64(self.truncates);
        w.u32(self.rdev).u64(self.parent.0).u64(self.version);
        self.layout.put(&mut w);
        w.bytes(&self.target);
        w.u64(self.quota).u8(self.lists.to_u8());
        w.u32(self.shares.iter().count() as u32);
        for Share { span: (first, last), data: (data, generation) } in self.shares.iter() {
            w.u8(AS_THEY_ARE).u32(*first).u32(*last).u64(data.0).u32(generation.0);
        }
        w.u32(self.holes.ranges().iter().count() as u32);
        for hole in self.holes.ranges().iter() {
            w.u64(hole.start).u64(hole.end);
        }
        w.finish()
    }

    /// From the store.
    pub fn decode(id: InodeId, bytes: &[u8]) -> Result<Self, MetaError> {
        if let Some(converted) = migrate::inode(id, bytes) {
            return converted;
        }
        let mut r = Reader::new("inode", bytes, INODE_VERSION)?;
        let kind = r.u8()?;
        let inode = Self {
            id,
            kind: Kind::from_u8(kind).ok_or_else(|| r.bad(format!("unknown kind {kind}")))?,
            mode: r.u32()?,
            uid: r.u32()?,
            gid: r.u32()?,
            nlink: r.u32()?,
            length: r.u64()?,
            atime: Stamp::take(&mut r)?,
            mtime: Stamp::take(&mut r)?,
            ctime: Stamp::take(&mut r)?,
            btime: Stamp::take(&mut r)?,
            data: DataId(r.u64()?),
            generation: Generation(r.u32()?),
            truncates: r.u64()?,
            rdev: r.u32()?,
            parent: InodeId(r.u64()?),
            version: r.u64()?,
            layout: FileLayout::take(&mut r)?,
            target: r.bytes()?,
            quota: r.u64()?,
            lists: Lists::take(&mut r)?,
            shares: take_shares(&mut r)?,
            holes: take_holes(&mut r)?,
            has_unknown_holes: false,
            codings: Codings::new(),
            access: None,
        };
        r.end()?;
        Ok(inode)
    }

    /// Where the file's chunks are, in its own and in shared data. An inline or empty file has none.
    pub fn extents(&self) -> Shares {
        let chunks = self.length.div_ceil(self.layout.chunk_bytes.max(1).into());
        match chunks.checked_sub(1).filter(|_| self.kind == Kind::File && !self.is_small()) {
            Some(last) => {
                self.shares.with_all((self.data, self.generation), u32::try_from(last).unwrap_or(u32::MAX))
            }
            None => Shares::default(),
        }
    }

    /// Whether a writer can change some of the contents in place, without a commit.
    pub(crate) fn has_own_chunks(&self) -> bool {
        self.extents().iter().any(|share| share.data == (self.data, self.generation))
    }

    /// Bytes that count for quotas.
    pub fn counted_bytes(&self) -> i64 {
        if self.kind == Kind::File { i64::try_from(self.length).unwrap_or(i64::MAX) } else { 0 }
    }

    /// Whether parts of the file may never have been written, or were punched out. The flag stays set when writes fill
    /// the last hole, so the hole map overrides it.
    pub fn has_holes(&self) -> bool {
        self.kind == Kind::File && self.rdev == 1 && !self.holes.ranges().is_empty()
    }

    /// Says so of a file.
    pub fn set_holes(&mut self, has_holes: bool) {
        self.rdev = has_holes.into();
    }

    /// Whether the file's data lie with the inode ([`SmallRecord`]): then it has none on its chains, and no holes.
    pub fn is_small(&self) -> bool {
        self.kind == Kind::File && self.rdev == 2
    }

    /// Says so of a file.
    pub fn set_small(&mut self, is_small: bool) {
        self.rdev = if is_small { 2 } else { 0 };
    }

    /// For how many seconds names that are removed from this directory can be brought back; 0: not at all.
    pub fn keeps(&self) -> u32 {
        if self.kind == Kind::Directory { self.rdev } else { 0 }
    }

    /// Says so of a directory.
    pub fn set_keeps(&mut self, seconds: u32) {
        self.rdev = seconds;
    }

    /// As on the wire.
    pub fn to_wire(&self) -> wire::Inode {
        let is_file = self.kind == Kind::File;
        let is_device = matches!(self.kind, Kind::CharDevice | Kind::BlockDevice);
        wire::Inode {
            inode_id: self.id.0,
            lease_generation: 0,
            tickets: Vec::new(),
            snapshot_id: 0,
            kind: self.kind.to_wire() as i32,
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            nlink: self.nlink,
            length: self.length,
            atime: Some(self.atime.into()),
            mtime: Some(self.mtime.into()),
            ctime: Some(self.ctime.into()),
            btime: Some(self.btime.into()),
            data_id: self.data.0,
            generation: self.generation.0,
            layout: is_file.then(|| self.layout.to_wire()),
            symlink: String::from_utf8(self.target.clone()).unwrap_or_default(),
            rdev: if is_device { self.rdev } else { 0 },
            has_holes: self.has_holes(),
            stored_bytes: None,
            parent: self.parent.0,
            version: self.version,
            symlink_target: self.target.clone(),
            truncate_version: self.truncates,
            lease_ms: 0,
            shared: false,
            is_limited: self.quota != 0,
            quota_id: self.quota,
            has_access_list: self.lists.access,
            has_default_list: self.lists.default,
            is_small: self.is_small(),
            small: None,
            shares: self.shares.iter().map(to_wire).collect(),
            coded: self.codings.iter().map(|(data, coded)| coded_to_wire(*data, coded)).collect(),
            hole_map: is_file.then(|| wire::ByteRanges { bounds: self.holes.ranges().bounds() }),
        }
    }
}

fn coded_to_wire(data: DataId, coded: &Coded) -> wire::Coded {
    wire::Coded {
        data_id: data.0,
        data_chunks: coded.scheme().data(),
        parity_chunks: coded.scheme().parity(),
        chunk_bytes: coded.chunk_bytes(),
        first: coded.first(),
        length: coded.length(),
        chains: coded.chains().iter().map(|chain| chain.get()).collect(),
    }
}

/// As stored.
pub fn encode_coded(coded: &Coded) -> Vec<u8> {
    let mut w = Writer::new(V1);
    w.u8(coded.scheme().data() as u8).u8(coded.scheme().parity() as u8);
    w.u32(coded.chunk_bytes()).u32(coded.first()).u64(coded.length()).u32(coded.chains().len() as u32);
    for chain in coded.chains() {
        w.u32(chain.get());
    }
    w.finish()
}

/// From the store.
pub fn decode_coded(bytes: &[u8]) -> Result<Coded, MetaError> {
    let mut r = Reader::new("erasure-coding placement", bytes, V1)?;
    let scheme = Scheme::new(r.u8()?.into(), r.u8()?.into()).ok_or_else(|| r.bad("invalid coding scheme"))?;
    let (chunk_bytes, first, length) = (r.u32()?, r.u32()?, r.u64()?);
    let chains: Vec<u32> = r.list()?;
    let coded = Coded::new(scheme, chunk_bytes, first, length, chains.into_iter().map(ChainId).collect());
    let coded = coded.ok_or_else(|| r.bad("invalid placement"))?;
    r.end()?;
    Ok(coded)
}

fn to_wire(share: &Share) -> wire::Share {
    let Share { span: (first, last), data: (data, generation) } = *share;
    wire::Share { first, last, data_id: data.0, generation: generation.0 }
}

/// When a directory's content changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DirTimes {
    /// Last change of content.
    pub mtime: Stamp,
    /// Last change of content or inode.
    pub ctime: Stamp,
    /// Differs after each change.
    pub version: u64,
}

impl DirTimes {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(V1);
        self.mtime.put(&mut w);
        self.ctime.put(&mut w);
        w.u64(self.version).finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("directory times", bytes, V1)?;
        let times = Self { mtime: Stamp::take(&mut r)?, ctime: Stamp::take(&mut r)?, version: r.u64()? };
        r.end()?;
        Ok(times)
    }
}

/// What a name points to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DentryRecord {
    /// The inode.
    pub inode: InodeId,
    /// Its kind, so that a listing need not read inodes.
    pub kind: Kind,
}

impl DentryRecord {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        Writer::new(V1).u8(self.kind as u8).u64(self.inode.0).finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("directory entry", bytes, V1)?;
        let kind = r.u8()?;
        let entry = Self {
            kind: Kind::from_u8(kind).ok_or_else(|| r.bad(format!("unknown kind {kind}")))?,
            inode: InodeId(r.u64()?),
        };
        r.end()?;
        Ok(entry)
    }
}

/// One open of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionRecord {
    /// Who holds it.
    pub client: ClientId,
    /// The client's epoch when it opened.
    pub epoch: u64,
    /// Opened for writing.
    pub write: bool,
    /// Which user opened.
    pub uid: u32,
    /// The file's truncate count that the client knows of: lengths measured under an older one
    /// are not published.
    pub truncates: u64,
}

impl SessionRecord {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(V1);
        w.u64(self.client.0)
            .u64(self.epoch)
            .u8(u8::from(self.write))
            .u32(self.uid)
            .u64(self.truncates)
            .finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("session", bytes, V1)?;
        let session = Self {
            client: ClientId(r.u64()?),
            epoch: r.u64()?,
            write: r.u8()? != 0,
            uid: r.u32()?,
            truncates: r.u64()?,
        };
        r.end()?;
        Ok(session)
    }
}

/// What is known of a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClientRecord {
    /// The newest session epoch seen; older ones are refused.
    pub epoch: u64,
    /// Sessions and lanes up to this epoch are given up: the client was not heard of for too long.
    pub expired_through: u64,
    /// Sessions and lanes up to this epoch have been removed.
    pub drained_through: u64,
}

impl ClientRecord {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        Writer::new(V1).u64(self.epoch).u64(self.expired_through).u64(self.drained_through).finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("client", bytes, V1)?;
        let client = Self { epoch: r.u64()?, expired_through: r.u64()?, drained_through: r.u64()? };
        r.end()?;
        Ok(client)
    }

    /// The lowest epoch that is served.
    pub fn lowest_epoch(&self) -> u64 {
        self.epoch.max(self.expired_through + 1)
    }
}

/// How a request ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LaneReply {
    /// The reply's bytes.
    Done(Vec<u8>),
    /// The error.
    Refused(WireError),
}

/// The last request executed on a lane. Commits with the request's effects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LaneRecord {
    /// Epoch of the session that asked.
    pub epoch: u64,
    /// Its number.
    pub sequence: u64,
    /// Its method, so that a number used twice by mistake is noticed.
    pub method: u16,
    /// What was answered.
    pub reply: LaneReply,
}

impl LaneRecord {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(V1);
        w.u64(self.epoch).u64(self.sequence).u32(u32::from(self.method));
        match &self.reply {
            LaneReply::Done(reply) => w.u8(0).bytes(reply),
            LaneReply::Refused(error) => {
                w.u8(1).u32(u32::from(error.kind.code())).bytes(error.message.as_bytes())
            }
        };
        w.finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("exactly-once record", bytes, V1)?;
        let (epoch, sequence, method) = (r.u64()?, r.u64()?, r.u32()?);
        let method = u16::try_from(method).map_err(|_| r.bad(format!("invalid method {method}")))?;
        let reply = match r.u8()? {
            0 => LaneReply::Done(r.bytes()?),
            1 => {
                let kind = r.u32()?;
                let kind = u16::try_from(kind).map_or(ErrorKind::Internal, ErrorKind::from_code);
                LaneReply::Refused(WireError::new(kind, String::from_utf8_lossy(&r.bytes()?)))
            }
            n => return Err(r.bad(format!("unknown outcome {n}"))),
        };
        r.end()?;
        Ok(Self { epoch, sequence, method, reply })
    }
}

/// Data without a reference.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GarbageRecord {
    /// Since when.
    pub since: Stamp,
    /// Where its chunks lie.
    pub layout: FileLayout,
}

impl GarbageRecord {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(V1);
        self.since.put(&mut w);
        self.layout.put(&mut w);
        w.finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("garbage", bytes, V1)?;
        let garbage = Self { since: Stamp::take(&mut r)?, layout: FileLayout::take(&mut r)? };
        r.end()?;
        Ok(garbage)
    }
}

/// Chunks of shared data that a file does not refer to any more. Others may.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DroppedRecord {
    /// Where the data lie.
    pub layout: FileLayout,
    /// Which chunks.
    pub spans: Vec<Span>,
}

impl DroppedRecord {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(V1);
        self.layout.put(&mut w);
        w.u32(self.spans.len() as u32);
        for (first, last) in &self.spans {
            w.u32(*first).u32(*last);
        }
        w.finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("dropped chunks", bytes, V1)?;
        let layout = FileLayout::take(&mut r)?;
        let mut spans = Vec::new();
        for _ in 0..r.u32()? {
            spans.push((r.u32()?, r.u32()?));
        }
        r.end()?;
        Ok(Self { layout, spans })
    }
}

/// All that a small file holds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SmallRecord {
    /// Checksum of the data, as their writer has told it.
    pub crc32c: u32,
    /// They.
    pub data: Vec<u8>,
}

impl SmallRecord {
    /// These data.
    pub fn new(data: Vec<u8>) -> Self {
        Self { crc32c: payload_crc(&data), data }
    }

    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        Writer::new(V1).u32(self.crc32c).bytes(&self.data).finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("inline data", bytes, V1)?;
        let small = Self { crc32c: r.u32()?, data: r.bytes()? };
        r.end()?;
        if payload_crc(&small.data) != small.crc32c {
            return Err(r.bad("checksum mismatch"));
        }
        Ok(small)
    }
}

impl From<SmallRecord> for wire::Small {
    fn from(small: SmallRecord) -> Self {
        Self { data: small.data, crc32c: small.crc32c }
    }
}

/// A name that was removed and can be brought back.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeptRecord {
    /// What it led to.
    pub inode: InodeId,
    /// Its kind.
    pub kind: Kind,
    /// The tick at which it is gone for good.
    pub expires: u64,
    /// What else there is to know of a directory.
    pub directory: Option<KeptDirectory>,
}

/// A removed directory. Its attributes, times and link count, and the names that it still has, stay where they are.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeptDirectory {
    /// Names that were removed from it since this tick are in it again.
    pub since: u64,
    /// None is missing that went with it.
    pub is_whole: bool,
    /// Its inode as it was stored.
    pub inode: Vec<u8>,
}

impl KeptRecord {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(V1);
        w.u8(self.kind as u8).u64(self.inode.0).u64(self.expires);
        if let Some(directory) = &self.directory {
            w.u64(directory.since).u8(directory.is_whole.into()).bytes(&directory.inode);
        }
        w.finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("trash entry", bytes, V1)?;
        let kind = r.u8()?;
        let kind = Kind::from_u8(kind).ok_or_else(|| r.bad(format!("unknown kind {kind}")))?;
        let (inode, expires) = (InodeId(r.u64()?), r.u64()?);
        let directory = if kind == Kind::Directory {
            let (since, is_whole) = (r.u64()?, r.u8()?);
            if is_whole > 1 {
                return Err(r.bad(format!("invalid boolean {is_whole}")));
            }
            Some(KeptDirectory { since, is_whole: is_whole == 1, inode: r.bytes()? })
        } else {
            None
        };
        r.end()?;
        Ok(Self { inode, kind, expires, directory })
    }
}

/// What some requests have added to the totals, net.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Inodes.
    pub inodes: i64,
    /// Bytes of published length.
    pub bytes: i64,
}

impl Usage {
    /// As stored.
    pub fn encode(&self) -> Vec<u8> {
        Writer::new(V1).i64(self.inodes).i64(self.bytes).finish()
    }

    /// From the store.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let mut r = Reader::new("usage", bytes, V1)?;
        let usage = Self { inodes: r.i64()?, bytes: r.i64()? };
        r.end()?;
        Ok(usage)
    }

    /// The sum. Saturates: a length of 2^63 must not stop the server.
    pub fn plus(self, other: Usage) -> Usage {
        Usage {
            inodes: self.inodes.saturating_add(other.inodes),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }
}
