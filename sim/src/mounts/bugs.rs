//! Injected bugs, which prove that the checker detects faults. Each alters the messages between production
//! components, so that one of them appears faulty.

use super::cluster::FULL_GRANT;
use crate::durability::Rule;
use firefly_proto::meta::*;
use firefly_proto::methods::{locks, meta as method};
use firefly_types::key::VerifiedKey;
use firefly_types::{ErrorKind, lock};
use fs3_meta::{Meta, MetaError, SnapshotGuard};
use prost::Message;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// An injected bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// A name stays cached after its recall.
    StaleName,
    /// Attributes and pages stay cached after their recall.
    StaleInode,
    /// The kernel treats a file that another node renames as two links to one inode.
    OneNumber,
    /// The mount is not told that a recalled inode has yet to reach the kernel. It has a directed test.
    EarlyRecall,
    /// Recalls are lost, but the server considers them acknowledged.
    LostRecall,
    /// Clients do not report their leases to a new metadata server. Random runs rarely expose this, so it has
    /// a directed test.
    ForgottenLease,
    /// An append does not exclude other writers, and uses a stale end of file.
    OldEnd,
    /// A committed length covers bytes that nobody has written.
    LongLength,
    /// A truncation returns before it takes effect.
    LateCut,
    /// A retried change is applied twice.
    ChangeTwice,
    /// The kernel caches replies for longer than allowed.
    LongBelief,
    /// A lock is granted while another program holds it.
    SharedLock,
    /// Punched data stays in the file.
    FullHole,
    /// Inline data is lost when it moves to the chains.
    LostMove,
    /// A cached listing misses an entry.
    LostName,
    /// The server reuses a listing after its directory has changed.
    StaleListing,
    /// Polls renew leases, but do not bring the recalls.
    EndlessRenewal,
    /// A listing comes with a lease that the server has not recorded.
    UnrecordedLease,
    /// The reply to a change does not name the inodes that it touched.
    SilentOwnChange,
    /// The steps of a batch are committed in reverse order.
    ReorderedBatch,
    /// A delegation is used for removals while other kernels still cache its entries. It has a directed test.
    EarlyRemoval,
    /// The server does not hear of files that were opened under a lease. It has a directed test.
    UnknownReader,
    /// A write to a clone modifies the shared data.
    InPlace,
    /// A write to a clone loses the rest of the shared chunk.
    LostCopy,
    /// Shared data is deleted when the first file releases it.
    SoleHolder,
    /// Parity reconstructs the wrong data.
    WrongParity,
    /// Storage answers the read of a missing chunk with zeros.
    ZerosForMissing,
    /// The backup claims to be current while it lags.
    HiddenLag,
    /// The metadata server does not learn that its store was restored.
    UnmarkedRestore,
    /// The trash is emptied before its time.
    EarlyPurge,
    /// A restore keeps the usage counters of the lost interval.
    StaleUsage,
    /// The metadata server deletes whatever `gc` proposes.
    UncheckedGc,
    /// Storage still lists chunks that it has lost.
    GhostListing,
    /// Storage does not list some chunks that it has.
    ShortListing,
    /// Storage confirms the deletion of some data, and keeps them.
    LeakyRemoval,
    /// A new metadata leader does not fence the storage requests of the old one. It has a directed test.
    UnfencedLeader,
    /// Storage accepts the late write of a client that others have stopped waiting for. It has a directed test.
    UnfencedWriter,
    /// A client is not told that its staging slot has expired. It has a directed test.
    ExpiredSlot,
    /// A client does not learn that another node reads its delegated directory. It has a directed test.
    HiddenObserver,
    /// A prefetch lists a directory without the changes under another node's delegation. It has a directed test.
    DelegatedPrefetch,
    /// A refresh does not drop the kernel's pages. It has a directed test.
    StalePages,
    /// A refresh does not raise the kernel's file size. It has a directed test.
    StaleSize,
    /// The metadata server ignores the directory of a key. It has a directed test.
    UnconfinedKey,
    /// The metadata server ignores that a key is read-only. It has a directed test.
    WritableKey,
    /// The metadata server treats every key as root's. It has a directed test.
    PrivilegedKey,
    /// Deferred changes are committed after another node has used their directory without them.
    LateCommit,
    /// A removal is deferred although another node can reach the file without its directory. It has a directed test.
    SharedRemoval,
    /// Such a removal is also committed after that node has used the file without it. It has a directed test.
    LateRemoval,
    /// The last step of a refused batch is committed.
    SkippedStep,
    /// A node's changes succeed again before a loss was reported to its programs.
    NoFence,
    /// A client is not told that its batch was refused.
    SilentLoss,
    /// A deferred change gets the time of its commit.
    CommitTime,
    /// A write gets the time of its commit.
    FlushTime,
    /// The metadata server lacks one of the mechanisms of snapshots.
    Without(SnapshotGuard),
}

/// The bugs that runs with [`super::Options::snapshots`] must find. The other guards have directed tests.
pub const SNAPSHOT_BUGS: &[Bug] = &[
    Bug::Without(SnapshotGuard::FileBarrier),
    Bug::Without(SnapshotGuard::Freeze),
    Bug::Without(SnapshotGuard::VersionHolder),
];

/// The bugs that runs with [`super::Options::pauses`] must find.
pub const PAUSE_BUGS: &[Bug] =
    &[Bug::LateCommit, Bug::SkippedStep, Bug::NoFence, Bug::SilentLoss, Bug::CommitTime, Bug::FlushTime];

/// The bugs that runs with [`super::Options::recovery`] must find, each by this rule.
pub const RECOVERY_BUGS: &[(Bug, Rule)] = &[
    (Bug::ZerosForMissing, Rule::AcknowledgedData),
    (Bug::UnmarkedRestore, Rule::ZerosInHoles),
    (Bug::HiddenLag, Rule::NoErrorWithoutLoss),
    (Bug::EarlyPurge, Rule::AcknowledgedNames),
    (Bug::StaleUsage, Rule::ExactQuota),
    (Bug::UncheckedGc, Rule::NoErrorWithoutLoss),
    (Bug::GhostListing, Rule::FsckFindsDamage),
    (Bug::ShortListing, Rule::FsckSparesSoundFiles),
    (Bug::LeakyRemoval, Rule::NoOrphansAfterGc),
];

/// The bugs that the mount simulator must find.
pub const BUGS: &[Bug] = &[
    Bug::StaleName,
    Bug::StaleInode,
    Bug::OneNumber,
    Bug::LostRecall,
    Bug::OldEnd,
    Bug::LongLength,
    Bug::LateCut,
    Bug::ChangeTwice,
    Bug::LongBelief,
    Bug::SharedLock,
    Bug::FullHole,
    Bug::LostMove,
    Bug::LostName,
    Bug::StaleListing,
    Bug::EndlessRenewal,
    Bug::UnrecordedLease,
    Bug::SilentOwnChange,
    Bug::ReorderedBatch,
    Bug::LateCommit,
    Bug::InPlace,
    Bug::LostCopy,
    Bug::SoleHolder,
    Bug::WrongParity,
];

impl Bug {
    /// Whether the bug shows only in runs with clones and erasure coding.
    pub fn needs_clones(self) -> bool {
        matches!(self, Self::InPlace | Self::LostCopy | Self::SoleHolder | Self::WrongParity)
    }

    /// The bug of this name, as `{:?}` prints it.
    pub fn named(name: &str) -> Option<Bug> {
        BUGS.iter()
            .chain(PAUSE_BUGS)
            .chain(SNAPSHOT_BUGS)
            .chain(RECOVERY_BUGS.iter().map(|(bug, _)| bug))
            .copied()
            .find(|bug| format!("{bug:?}") == name)
    }
}

fn modified<M: Message + Default>(head: &[u8], change: impl FnOnce(&mut M)) -> Vec<u8> {
    let mut message = M::decode(head).expect("a valid message");
    change(&mut message);
    message.encode_to_vec()
}

/// The key as the metadata server sees it.
pub(super) fn enforced_key(bug: Option<Bug>, mut key: Arc<VerifiedKey>) -> Arc<VerifiedKey> {
    match bug {
        Some(Bug::UnconfinedKey) => Arc::make_mut(&mut key).grant.root = FULL_GRANT.root,
        Some(Bug::WritableKey) => Arc::make_mut(&mut key).grant.read_only = false,
        Some(Bug::PrivilegedKey) => Arc::make_mut(&mut key).grant.users = FULL_GRANT.users,
        _ => {}
    }
    key
}

/// For [`Bug::StaleListing`]: the last complete listing of each directory.
pub(super) type Listings = Arc<Mutex<BTreeMap<u64, Vec<Entry>>>>;

/// The metadata server as one node reaches it.
pub(super) struct Connection {
    pub(super) meta: Arc<Meta>,
    pub(super) key: Option<Arc<VerifiedKey>>,
    pub(super) listings: Listings,
}

/// No client uses channels from this one on.
const SPARE_CHANNELS: u32 = 256;

impl Connection {
    async fn handle(&self, method: u16, head: &[u8]) -> Result<Vec<u8>, MetaError> {
        self.meta.handle_for(self.key.as_ref(), method, head).await
    }

    /// Gets a new delegation for the caller behind its back. `nth` tells the requests for one batch apart.
    async fn delegate(&self, caller: &Option<Caller>, nth: u32, inode_id: u64) -> Option<u64> {
        let caller = caller
            .clone()
            .map(|caller| Caller { channel: caller.channel + SPARE_CHANNELS * (1 + nth), ..caller });
        let request = HoldNamesRequest { caller, inode_id, prefetch: Vec::new() };
        let reply = self.handle(method::HOLD_NAMES, &request.encode_to_vec()).await.ok()?;
        Some(HoldNamesReply::decode(&reply[..]).expect("a valid message").session)
    }

    /// Commits a batch under new delegations, on another channel.
    async fn force(&self, mut batch: BatchRequest) -> Result<Vec<u8>, MetaError> {
        for (nth, step) in (1..).zip(&mut batch.steps) {
            let head = &step.request[..];
            let directories = match step.method as u16 {
                method::NEW_FILE => NewFileRequest::decode(head).map(|request| [request.parent; 2]),
                method::UNLINK => UnlinkRequest::decode(head).map(|request| [request.parent; 2]),
                method::RENAME => {
                    RenameRequest::decode(head).map(|request| [request.parent, request.new_parent])
                }
                _ if step.directory != 0 => Ok([step.directory; 2]),
                _ => SetAttrRequest::decode(head).map(|request| [request.inode_id; 2]),
            };
            let [first, second] = directories.expect("a valid message");
            step.session = self.delegate(&batch.caller, 2 * nth, first).await.unwrap_or(step.session);
            step.new_session =
                self.delegate(&batch.caller, 2 * nth + 1, second).await.unwrap_or(step.new_session);
        }
        batch.caller.iter_mut().for_each(|caller| caller.channel += SPARE_CHANNELS);
        self.handle(method::BATCH, &batch.encode_to_vec()).await
    }
}

/// Passes a request to the metadata server, and applies the bug to the request or the reply.
pub(super) async fn answer(
    bug: Option<Bug>,
    meta: &Connection,
    method: u16,
    head: &[u8],
) -> Result<Vec<u8>, MetaError> {
    let longer = |length: &mut Option<u64>| *length = length.map(|length| length + 8);
    match (bug, method) {
        (Some(Bug::OldEnd), method::HOLD) => {
            let HoldRequest { caller, inode_id, .. } = HoldRequest::decode(head).expect("a valid message");
            let getattr = GetAttrRequest { caller, inode_id, ..Default::default() };
            meta.handle(method::GET_ATTR, &getattr.encode_to_vec()).await
        }
        (Some(Bug::LongLength), method::SYNC) => {
            meta.handle(method, &modified(head, |sync: &mut SyncRequest| longer(&mut sync.length))).await
        }
        (Some(Bug::LongLength), method::CLOSE) => {
            meta.handle(method, &modified(head, |close: &mut CloseRequest| longer(&mut close.length))).await
        }
        (Some(Bug::LostRecall | Bug::HiddenObserver), method::WATCH) => {
            let reply = meta.handle(method, head).await?;
            let mut ids = Vec::new();
            let reply = modified(&reply, |reply: &mut WatchReply| {
                let is_lost = |recall: &mut Recall| recall.look || bug == Some(Bug::LostRecall);
                ids.extend(reply.recalls.extract_if(.., is_lost).map(|recall| recall.id));
            });
            let caller = WatchRequest::decode(head).expect("a valid message").caller;
            meta.handle(method::RECALLED, &RecalledRequest { open: Vec::new(), caller, ids }.encode_to_vec())
                .await?;
            Ok(reply)
        }
        (Some(Bug::ForgottenLease), method::WATCH) => {
            meta.handle(method, &modified(head, |poll: &mut WatchRequest| poll.held.clear())).await
        }
        (Some(Bug::LostName), method::READ_DIR) => {
            // Only a prefetch asks for this many entries.
            let is_prefetch = ReadDirRequest::decode(head).expect("a valid message").limit == 512;
            let lose =
                |reply: &mut ReadDirReply| reply.entries.retain(|entry| !is_prefetch || entry.name != b"b");
            Ok(modified(&meta.handle(method, head).await?, lose))
        }
        (Some(Bug::StaleListing), method::READ_DIR) => {
            let request = ReadDirRequest::decode(head).expect("a valid message");
            // Listings for a key contain its tickets.
            let is_shared = request.with_attributes && request.cursor.is_empty() && meta.key.is_none();
            Ok(modified(&meta.handle(method, head).await?, |reply: &mut ReadDirReply| {
                if is_shared
                    && reply.end
                    && let Some(last) = lock(&meta.listings).insert(request.inode_id, reply.entries.clone())
                {
                    reply.entries = last;
                }
            }))
        }
        (Some(Bug::EndlessRenewal), method::WATCH) => {
            let request = WatchRequest::decode(head).expect("a valid message");
            let poll = WatchRequest { received: u64::MAX - 1, ..request }.encode_to_vec();
            meta.handle(method, &poll).await
        }
        (Some(Bug::UnrecordedLease), method::READ_DIR) => {
            let lease = |reply: &mut ReadDirReply| {
                if let Some(directory) = reply.directory.as_mut().filter(|directory| directory.lease_ms == 0)
                {
                    (directory.lease_ms, directory.lease_generation) = (1500, u64::MAX);
                }
            };
            Ok(modified(&meta.handle(method, head).await?, lease))
        }
        (Some(Bug::SilentOwnChange), method::UNLINK | method::RENAME | method::CREATE) => {
            let reply = meta.handle(method, head).await?;
            let mut reply = match method {
                method::CREATE => modified(&reply, |_: &mut CreateReply| {}),
                _ => Vec::new(),
            };
            reply.extend(ChangeTrailer { touched: Some(TouchedInodes::default()) }.encode_to_vec());
            Ok(reply)
        }
        (Some(Bug::ExpiredSlot), method::BATCH) => {
            let steps = BatchRequest::decode(head).expect("a valid message").steps;
            let creates = steps.iter().filter_map(|step| NewFileRequest::decode(&step.request[..]).ok());
            Ok(modified(&meta.handle(method, head).await?, |reply: &mut BatchReply| {
                for (id, staged) in creates.filter_map(|create| Some((create.inode_id, create.staged?))) {
                    reply
                        .files
                        .iter_mut()
                        .filter(|file| file.inode_id == id)
                        .for_each(|file| file.data_id = staged.data_id);
                }
            }))
        }
        (Some(Bug::DelegatedPrefetch), method::READ_DIR) => {
            let wanted = ReadDirRequest::decode(head).expect("a valid message").prefetch;
            Ok(modified(&meta.handle(method, head).await?, |reply: &mut ReadDirReply| {
                // Earlier pages of the reply take precedence.
                let directories =
                    wanted.into_iter().map(|inode_id| Some(Inode { inode_id, ..reply.directory.clone()? }));
                reply.prefetched.extend(directories.map(|directory| ReadDirReply {
                    directory,
                    end: true,
                    ..Default::default()
                }));
            }))
        }
        (Some(bug @ (Bug::LateCommit | Bug::SkippedStep | Bug::SilentLoss)), method::BATCH) => {
            let mut batch = BatchRequest::decode(head).expect("a valid message");
            match (meta.handle(method, head).await, bug) {
                (Err(refusal), _) if refusal.kind() != ErrorKind::PermissionDenied => Err(refusal),
                (Err(_), Bug::LateCommit) => meta.force(batch).await,
                (Err(_), Bug::SilentLoss) => Ok(Vec::new()),
                (Err(refusal), _) if batch.steps.len() > 1 => {
                    batch.steps.drain(..batch.steps.len() - 1);
                    meta.force(batch).await.and(Err(refusal))
                }
                (reply, _) => reply,
            }
        }
        (Some(Bug::SharedRemoval | Bug::LateRemoval | Bug::EarlyRemoval), method::FIND_UNSHARED) => {
            let inode_ids = FindUnsharedRequest::decode(head).expect("a valid message").inode_ids;
            Ok(FindUnsharedReply { inode_ids }.encode_to_vec())
        }
        (Some(Bug::LateRemoval), method::BATCH) => {
            // The server then takes the batch for one that was deferred after the client's return.
            let caller = BatchRequest::decode(head).expect("a valid message").caller;
            meta.delegate(&caller, 1, fs3_meta::ROOT.0).await;
            meta.handle(method, head).await
        }
        (Some(Bug::CommitTime), method::BATCH) => {
            let restamp = |batch: &mut BatchRequest| {
                let changes =
                    batch.steps.iter_mut().filter(|step| step.method == u32::from(method::SET_ATTR));
                changes.filter_map(|step| step.time.as_mut()).for_each(|time| time.seconds += 1);
            };
            meta.handle(method, &modified(head, restamp)).await
        }
        (Some(Bug::FlushTime), method::SYNC) => {
            meta.handle(method, &modified(head, |sync: &mut SyncRequest| sync.ctime = None)).await
        }
        (Some(Bug::ReorderedBatch), method::BATCH) => {
            meta.handle(method, &modified(head, |batch: &mut BatchRequest| batch.steps.reverse())).await
        }
        (Some(Bug::EarlyRemoval), method::HOLD_NAMES) => {
            Ok(modified(&meta.handle(method, head).await?, |reply: &mut HoldNamesReply| {
                reply.is_unvisited = true
            }))
        }
        (Some(Bug::UnknownReader), method::RECALLED) => {
            meta.handle(method, &modified(head, |ack: &mut RecalledRequest| ack.open.clear())).await
        }
        (Some(Bug::SharedLock), locks::LOCK) => {
            let grant = |reply: &mut LockReply| {
                if reply.answer() == LockAnswer::Conflict {
                    reply.set_answer(LockAnswer::Done);
                }
            };
            Ok(modified(&meta.handle(method, head).await?, grant))
        }
        (Some(Bug::InPlace), method::GET_ATTR | method::OPEN | method::LOOKUP | method::CREATE) => {
            let reply = meta.handle(method, head).await?;
            let own = |inode: &mut Option<Inode>| {
                if let Some(inode) = inode
                    && let Some(share) = inode.shares.drain(..).next()
                {
                    (inode.data_id, inode.generation) = (share.data_id, share.generation);
                }
            };
            Ok(match method {
                method::OPEN => modified(&reply, |reply: &mut OpenReply| own(&mut reply.inode)),
                method::CREATE => modified(&reply, |reply: &mut CreateReply| own(&mut reply.inode)),
                _ => modified(&reply, |reply: &mut InodeReply| own(&mut reply.inode)),
            })
        }
        _ => meta.handle(method, head).await,
    }
}
