//! The door: from the bytes of a request to something that an operation may rely on. Everything
//! that can be refused without looking at the namespace is refused here.

use crate::caller::Caller;
use crate::delegation::batch;
use crate::error::MetaError;
use crate::limits::{MAX_REQUEST, MAX_SET_XATTR_REQUEST, check_limit, check_number};
use crate::ops::open::Written;
use crate::ops::snapshot::lifecycle::{self, NewSnapshot};
use crate::ops::snapshot::schedule::NewSchedule;
use crate::ops::{attr, clone, create, names, orphan, quota, readdir, rename, trash, xattr};
use crate::schema::Limited;
use firefly_proto::meta as wire;
use firefly_proto::methods::meta as method;
use firefly_types::InodeId;
use firefly_types::key::VerifiedKey;
use fs3_core::shares::Need;
use fs3_core::snapshots::is_read_only;
use prost::Message;
use std::sync::Arc;

/// A request that changes nothing.
#[derive(Clone, Debug)]
pub(crate) enum Question {
    Lookup {
        parent: InodeId,
        name: Vec<u8>,
    },
    GetAttr {
        inode: InodeId,
        /// Who asks is about to read or write the file.
        settled: bool,
        /// It only reads.
        read_only: bool,
        /// The reply must not wait for other clients.
        committed_only: bool,
        /// The other writers must drop their mapped pages.
        has_synced: bool,
        /// And wants the data of a small one.
        with_small: bool,
        /// Those are to be on the chains.
        on_chains: bool,
        /// It is about to change chunks that may be shared.
        need: Option<Need>,
    },
    ReadDir(wire::ReadDirRequest),
    ReadInline(Vec<u64>),
    FindUnshared(Vec<u64>),
    StatFs {
        inode: InodeId,
    },
    ListQuotas,
    GetXattr {
        inode: InodeId,
        name: Vec<u8>,
    },
    ListXattr {
        inode: InodeId,
    },
    /// Opening a file to read it, without a session.
    OpenBriefly(wire::OpenRequest),
    ListTrash(wire::ListTrashRequest),
    ListFiles(wire::ListFilesRequest),
    ListNames(wire::ListNamesRequest),
    FindReferenced(wire::FindReferencedRequest),
    ListSnapshots(wire::ListSnapshotsRequest),
    DiffSnapshots(wire::DiffSnapshotsRequest),
    ListSchedules {
        after: InodeId,
    },
}

/// A request that changes something.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    SetAttr {
        inode: InodeId,
        change: attr::Change,
    },
    Create(create::New),
    Link {
        inode: InodeId,
        parent: InodeId,
        name: Vec<u8>,
    },
    Unlink {
        parent: InodeId,
        name: Vec<u8>,
        directory: bool,
    },
    /// Removes a directory with everything in it.
    RemoveTree {
        parent: InodeId,
        name: Vec<u8>,
    },
    /// The client begins to answer for removals of names in a directory.
    HoldNames {
        inode: InodeId,
        prefetch: Vec<InodeId>,
    },
    /// Allocates this many staging slots.
    StagingSlots(usize),
    Batch(batch::Batch),
    Rename(rename::Move),
    /// Makes copies that share their data with the originals.
    Clone(clone::Copies),
    /// Makes a file longer by a part of another one.
    Fill(clone::Part),
    /// Gives data without a file to an empty one.
    Adopt(orphan::Adoption),
    Open(wire::OpenRequest),
    Close {
        inode: InodeId,
        session: u64,
        written: Written,
    },
    /// Closes what has nothing to publish.
    EndSessions(Vec<wire::Opened>),
    /// Files were read.
    Accessed(Vec<u64>),
    Sync {
        inode: InodeId,
        written: Written,
        /// The serial of the hold that ends.
        release: Option<u64>,
    },
    SetXattr {
        inode: InodeId,
        name: Vec<u8>,
        value: Vec<u8>,
        flags: u32,
    },
    RemoveXattr {
        inode: InodeId,
        name: Vec<u8>,
    },
    /// Sets or ends a quota.
    SetQuota(quota::Wanted),
    /// Brings a removed name back.
    Restore(trash::Restore),
    /// Removes kept names for good: these of this directory, or the oldest.
    EmptyTrash(InodeId, Vec<trash::TrashKey>),
    CreateSnapshot(NewSnapshot),
    UpdateSnapshot(wire::UpdateSnapshotRequest),
    DeleteSnapshot {
        id: u64,
        force: bool,
    },
    SetSchedule(NewSchedule),
}

impl Change {
    /// Whether it only makes the namespace larger: refused while the store's disk is nearly full.
    pub(crate) fn adds(&self) -> bool {
        matches!(
            self,
            Self::Create(_)
                | Self::Clone(_)
                | Self::Link { .. }
                | Self::SetXattr { .. }
                | Self::StagingSlots(_)
                | Self::CreateSnapshot(_)
        ) || matches!(self, Self::SetSchedule(new) if !new.rules.is_empty())
    }

    /// Whether it can give a tree a writer or a tail, and must therefore wait while a snapshot is taken. Deferred changes
    /// can too, but the snapshot waits for them.
    pub(crate) fn waits_for_snapshots(&self) -> bool {
        match self {
            Self::Create(new) => new.born.is_none(),
            Self::Open(request) => request.write || request.truncate,
            Self::SetAttr { change, .. } => change.length.is_some(),
            Self::Link { .. } | Self::Rename(_) | Self::Restore(_) | Self::HoldNames { .. } => true,
            Self::Clone(_) | Self::Fill(_) | Self::Adopt(_) => true,
            _ => false,
        }
    }

    /// Whether it would change an inode in a snapshot. The steps of a batch are asked one by one.
    pub(crate) fn modifies_snapshot(&self) -> bool {
        let modified: &[InodeId] = match self {
            Self::SetAttr { inode, .. }
            | Self::SetXattr { inode, .. }
            | Self::RemoveXattr { inode, .. }
            | Self::HoldNames { inode, .. }
            | Self::Unlink { parent: inode, .. }
            | Self::RemoveTree { parent: inode, .. }
            | Self::Create(create::New { parent: inode, .. })
            | Self::Clone(clone::Copies { parent: inode, .. })
            | Self::Fill(clone::Part { to: inode, .. })
            | Self::CreateSnapshot(NewSnapshot { root: inode, .. })
            | Self::SetSchedule(NewSchedule { dir: inode, .. })
            | Self::EmptyTrash(inode, _) => &[*inode],
            Self::Close { inode, written, .. } | Self::Sync { inode, written, .. }
                if !written.is_nothing() =>
            {
                &[*inode]
            }
            Self::Open(request) if request.write || request.truncate => &[InodeId(request.inode_id)],
            Self::Link { inode, parent, .. } => &[*inode, *parent],
            Self::Rename(wanted) => &[wanted.parent, wanted.new_parent],
            Self::Restore(wanted) => &[wanted.removed.dir, wanted.parent],
            Self::SetQuota(quota::Wanted { of: Limited::Directory(dir), .. }) => &[*dir],
            _ => &[],
        };
        modified.iter().any(|id| is_read_only(*id))
    }

    /// Whether it empties an existing file, which may then need a new data id.
    pub(crate) fn empties_file(&self) -> bool {
        match self {
            Self::Open(request) => request.truncate,
            Self::SetAttr { change, .. } => change.length == Some(0),
            _ => false,
        }
    }

    /// Whether a client has acknowledged it to a program already. Refusing it for lack of quota or space would lose data.
    pub(crate) fn is_acknowledged(&self) -> bool {
        match self {
            Self::Close { .. } | Self::Sync { .. } | Self::Batch(_) => true,
            Self::Create(new) => new.born.as_ref().is_some_and(|born| born.is_reserved),
            _ => false,
        }
    }

    /// Whether data of a small file come with it.
    pub(crate) fn inline_bytes(&self) -> Option<usize> {
        match self {
            Self::Close { written, .. } | Self::Sync { written, .. } => written.inline_bytes(),
            Self::Create(new) => Some(new.born.as_ref()?.small.as_ref()?.data.len()),
            Self::Batch(batch) => batch.changes().filter_map(Self::inline_bytes).reduce(|a, b| a + b),
            _ => None,
        }
    }
}

/// What clients say about their caches, and what they ask for to have more there; nothing of it is stored.
#[derive(Clone, Debug)]
pub(crate) enum Caching {
    Watch(wire::WatchRequest),
    Recalled {
        ids: Vec<u64>,
        open: Vec<u64>,
    },
    Hold {
        inode: InodeId,
        serial: u64,
    },
    /// For new files.
    Numbers,
    Reserve(wire::ReserveRequest),
    PendingFree,
}

/// A request that has passed the door.
pub(crate) enum Asked {
    Caching(Caller, Caching),
    Question(Caller, Question),
    Change(Caller, Change),
    /// Idempotent, so it needs no exactly-once record.
    Discard(Caller, orphan::Discard),
}

/// Most bytes in the head of a request.
fn limit(number: u16) -> usize {
    match number {
        method::SET_XATTR => MAX_SET_XATTR_REQUEST,
        method::BATCH => batch::MAX_BATCH_BYTES,
        _ => MAX_REQUEST,
    }
}

pub(crate) fn decode<M: Message + Default>(head: &[u8]) -> Result<M, MetaError> {
    M::decode(head).map_err(|error| MetaError::Invalid(format!("cannot decode the request: {error}")))
}

/// Looks at a request.
pub(crate) fn look(number: u16, head: &[u8], key: Option<&Arc<VerifiedKey>>) -> Result<Asked, MetaError> {
    check_limit("a request size", head.len(), limit(number))?;
    let question = |caller, question| Ok(Asked::Question(Caller::from_wire(caller, key)?, question));
    let caching = |caller, caching| Ok(Asked::Caching(Caller::from_wire(caller, key)?, caching));
    let change = |caller, change| {
        let caller = Caller::from_wire(caller, key)?;
        caller.need_sequence()?;
        Ok(Asked::Change(caller, change))
    };
    match number {
        method::LOOKUP => {
            let r: wire::LookupRequest = decode(head)?;
            names::check(&r.name)?;
            question(r.caller, Question::Lookup { parent: InodeId(r.parent), name: r.name })
        }
        method::GET_ATTR => {
            let r: wire::GetAttrRequest = decode(head)?;
            let wire::GetAttrRequest {
                caller,
                inode_id,
                settled,
                with_small,
                on_chains,
                own,
                read_only,
                has_synced,
                ..
            } = r;
            let committed_only = r.committed_only && !settled;
            let (inode, with_small) = (InodeId(inode_id), with_small || settled);
            let need = own.map(|wire::Chunks { first, last, empty }| match empty {
                true => Need::Holes((first, last)),
                false => Need::Copies((first, last)),
            });
            question(
                caller,
                Question::GetAttr {
                    inode,
                    settled,
                    read_only,
                    committed_only,
                    has_synced,
                    with_small,
                    on_chains,
                    need,
                },
            )
        }
        method::READ_DIR => {
            let mut r: wire::ReadDirRequest = decode(head)?;
            readdir::check(&r)?;
            question(r.caller.take(), Question::ReadDir(r))
        }
        method::STAT_FS => {
            let r: wire::StatFsRequest = decode(head)?;
            question(r.caller, Question::StatFs { inode: InodeId(r.inode_id) })
        }
        method::GET_XATTR => {
            let r: wire::GetXattrRequest = decode(head)?;
            xattr::check_name(&r.name)?;
            question(r.caller, Question::GetXattr { inode: InodeId(r.inode_id), name: r.name })
        }
        method::LIST_XATTR => {
            let r: wire::ListXattrRequest = decode(head)?;
            question(r.caller, Question::ListXattr { inode: InodeId(r.inode_id) })
        }
        method::DISCARD => {
            let mut r: wire::DiscardRequest = decode(head)?;
            Ok(Asked::Discard(Caller::from_wire(r.caller.take(), key)?, orphan::Discard::from_wire(r)?))
        }
        method::LIST_FILES => {
            let mut r: wire::ListFilesRequest = decode(head)?;
            question(r.caller.take(), Question::ListFiles(r))
        }
        method::LIST_NAMES => {
            let mut r: wire::ListNamesRequest = decode(head)?;
            question(r.caller.take(), Question::ListNames(r))
        }
        method::FIND_REFERENCED => {
            let mut r: wire::FindReferencedRequest = decode(head)?;
            check_number("a data id count", r.data.len())?;
            question(r.caller.take(), Question::FindReferenced(r))
        }
        method::CREATE_SNAPSHOT => {
            let mut r: wire::CreateSnapshotRequest = decode(head)?;
            change(r.caller.take(), Change::CreateSnapshot(NewSnapshot::from_wire(r)?))
        }
        method::UPDATE_SNAPSHOT => {
            let mut r: wire::UpdateSnapshotRequest = decode(head)?;
            r.hold.as_ref().map_or(Ok(()), lifecycle::check_hold)?;
            change(r.caller.take(), Change::UpdateSnapshot(r))
        }
        method::DELETE_SNAPSHOT => {
            let r: wire::DeleteSnapshotRequest = decode(head)?;
            change(r.caller, Change::DeleteSnapshot { id: r.id, force: r.force })
        }
        method::LIST_SNAPSHOTS => {
            let mut r: wire::ListSnapshotsRequest = decode(head)?;
            question(r.caller.take(), Question::ListSnapshots(r))
        }
        method::DIFF_SNAPSHOTS => {
            let mut r: wire::DiffSnapshotsRequest = decode(head)?;
            question(r.caller.take(), Question::DiffSnapshots(r))
        }
        method::SET_SNAPSHOT_SCHEDULE => {
            let r: wire::SetSnapshotScheduleRequest = decode(head)?;
            change(r.caller, Change::SetSchedule(NewSchedule::from_wire(r.schedule.unwrap_or_default())?))
        }
        method::LIST_SNAPSHOT_SCHEDULES => {
            let r: wire::ListSnapshotSchedulesRequest = decode(head)?;
            question(r.caller, Question::ListSchedules { after: InodeId(r.after) })
        }
        method::LIST_QUOTAS => {
            let r: wire::ListQuotasRequest = decode(head)?;
            question(r.caller, Question::ListQuotas)
        }
        method::SET_QUOTA => {
            let mut r: wire::SetQuotaRequest = decode(head)?;
            change(r.caller.take(), Change::SetQuota(quota::Wanted::from_wire(r)?))
        }
        method::LIST_TRASH => {
            let mut r: wire::ListTrashRequest = decode(head)?;
            question(r.caller.take(), Question::ListTrash(r))
        }
        method::RESTORE => {
            let mut r: wire::RestoreRequest = decode(head)?;
            change(r.caller.take(), Change::Restore(trash::Restore::from_wire(r)?))
        }
        method::EMPTY_TRASH => {
            let mut r: wire::EmptyTrashRequest = decode(head)?;
            let caller = r.caller.take();
            let (dir, names) = trash::check_empty(r)?;
            change(caller, Change::EmptyTrash(dir, names))
        }
        method::SET_ATTR => {
            let r: wire::SetAttrRequest = decode(head)?;
            let wanted = attr::Change::from_wire(&r)?;
            change(r.caller, Change::SetAttr { inode: InodeId(r.inode_id), change: wanted })
        }
        method::CREATE => {
            let mut r: wire::CreateRequest = decode(head)?;
            let caller = r.caller.take();
            change(caller, Change::Create(create::New::from_wire(r)?))
        }
        method::NEW_FILE => {
            let mut r: wire::NewFileRequest = decode(head)?;
            change(r.caller.take(), Change::Create(create::New::from_client(r)?))
        }
        method::BATCH => {
            let r: wire::BatchRequest = decode(head)?;
            change(r.caller, Change::Batch(batch::Batch::from_wire(r.steps, key)?))
        }
        method::READ_INLINE => {
            let r: wire::ReadInlineRequest = decode(head)?;
            check_number("a file count", r.inode_ids.len())?;
            question(r.caller, Question::ReadInline(r.inode_ids))
        }
        method::FIND_UNSHARED => {
            let r: wire::FindUnsharedRequest = decode(head)?;
            check_number("a file count", r.inode_ids.len())?;
            question(r.caller, Question::FindUnshared(r.inode_ids))
        }
        method::LINK => {
            let r: wire::LinkRequest = decode(head)?;
            names::check_own(&r.name)?;
            let (inode, parent) = (InodeId(r.inode_id), InodeId(r.parent));
            change(r.caller, Change::Link { inode, parent, name: r.name })
        }
        method::CLONE => {
            let mut r: wire::CloneRequest = decode(head)?;
            change(r.caller.take(), Change::Clone(clone::Copies::from_wire(r)?))
        }
        method::FILL => {
            let r: wire::FillRequest = decode(head)?;
            let part = clone::Part::from_wire(&r);
            change(r.caller, Change::Fill(part))
        }
        method::UNLINK => {
            let r: wire::UnlinkRequest = decode(head)?;
            names::check_own(&r.name)?;
            let (parent, directory) = (InodeId(r.parent), r.directory);
            change(r.caller, Change::Unlink { parent, name: r.name, directory })
        }
        method::REMOVE_TREE => {
            let r: wire::RemoveTreeRequest = decode(head)?;
            names::check_own(&r.name)?;
            change(r.caller, Change::RemoveTree { parent: InodeId(r.parent), name: r.name })
        }
        method::HOLD_NAMES => {
            let r: wire::HoldNamesRequest = decode(head)?;
            check_number("a directory count", r.prefetch.len())?;
            let prefetch = r.prefetch.into_iter().map(InodeId).collect();
            change(r.caller, Change::HoldNames { inode: InodeId(r.inode_id), prefetch })
        }
        method::STAGING_SLOTS => {
            let r: wire::StagingSlotsRequest = decode(head)?;
            check_number("a slot count", r.count as usize)?;
            change(r.caller, Change::StagingSlots(r.count as usize))
        }
        method::ADOPT => {
            let mut r: wire::AdoptRequest = decode(head)?;
            change(r.caller.take(), Change::Adopt(orphan::Adoption::from_wire(r)?))
        }
        method::RENAME => {
            let mut r: wire::RenameRequest = decode(head)?;
            let caller = r.caller.take();
            change(caller, Change::Rename(rename::Move::from_wire(r)?))
        }
        method::OPEN => {
            let mut r: wire::OpenRequest = decode(head)?;
            if r.brief {
                if r.write || r.truncate {
                    return Err(MetaError::Invalid(
                        "a file that is opened without a session is read-only".into(),
                    ));
                }
                return question(r.caller.take(), Question::OpenBriefly(r));
            }
            change(r.caller.take(), Change::Open(r))
        }
        method::CLOSE => {
            let mut r: wire::CloseRequest = decode(head)?;
            let (caller, inode, session) = (r.caller.take(), InodeId(r.inode_id), r.session);
            change(caller, Change::Close { inode, session, written: Written::from_close(r)? })
        }
        method::END_SESSIONS => {
            let r: wire::EndSessionsRequest = decode(head)?;
            check_number("a file count", r.opened.len())?;
            change(r.caller, Change::EndSessions(r.opened))
        }
        method::ACCESSED => {
            let r: wire::AccessedRequest = decode(head)?;
            check_number("a file count", r.inode_ids.len())?;
            change(r.caller, Change::Accessed(r.inode_ids))
        }
        method::SYNC => {
            let mut r: wire::SyncRequest = decode(head)?;
            let (caller, inode, release) =
                (r.caller.take(), InodeId(r.inode_id), r.release.then_some(r.hold_serial));
            change(caller, Change::Sync { inode, written: Written::from_sync(r)?, release })
        }
        method::SET_XATTR => {
            let r: wire::SetXattrRequest = decode(head)?;
            xattr::check_set(&r.name, &r.value, r.flags)?;
            let inode = InodeId(r.inode_id);
            change(r.caller, Change::SetXattr { inode, name: r.name, value: r.value, flags: r.flags })
        }
        method::REMOVE_XATTR => {
            let r: wire::RemoveXattrRequest = decode(head)?;
            xattr::check_name(&r.name)?;
            change(r.caller, Change::RemoveXattr { inode: InodeId(r.inode_id), name: r.name })
        }
        method::WATCH => {
            let mut r: wire::WatchRequest = decode(head)?;
            caching(r.caller.take(), Caching::Watch(r))
        }
        method::RECALLED => {
            let r: wire::RecalledRequest = decode(head)?;
            caching(r.caller, Caching::Recalled { ids: r.ids, open: r.open })
        }
        method::NUMBERS => {
            let r: wire::NumbersRequest = decode(head)?;
            caching(r.caller, Caching::Numbers)
        }
        method::RESERVE => {
            let mut r: wire::ReserveRequest = decode(head)?;
            caching(r.caller.take(), Caching::Reserve(r))
        }
        method::PENDING_FREE => {
            let r: wire::PendingFreeRequest = decode(head)?;
            caching(r.caller, Caching::PendingFree)
        }
        method::HOLD => {
            let r: wire::HoldRequest = decode(head)?;
            caching(r.caller, Caching::Hold { inode: InodeId(r.inode_id), serial: r.serial })
        }
        _ => Err(MetaError::Unsupported(format!("the metadata service has no method {number:#06x}"))),
    }
}
