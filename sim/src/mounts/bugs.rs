//! Injected bugs, which prove that the checker detects faults. Each alters the messages between production
//! components, so that one of them appears faulty.

use super::cluster::FULL_GRANT;
use crate::durability::Rule;
use firefly_proto::meta::*;
use firefly_proto::methods::{locks, meta as method};
use firefly_types::key::VerifiedKey;
use firefly_types::lock;
use fs3_meta::{Meta, MetaError};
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
    /// The mount is not told that a recalled inode has yet to reach the kernel.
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
}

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
    Bug::EarlyRecall,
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

impl Connection {
    async fn handle(&self, method: u16, head: &[u8]) -> Result<Vec<u8>, MetaError> {
        self.meta.handle_for(self.key.as_ref(), method, head).await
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
