//! Bugs planted on purpose, so that the checker can be seen to bite. Each changes what passes between the shipped parts:
//! it looks as if one of them were wrong.

use crate::durability::Rule;
use firefly_proto::meta::*;
use firefly_proto::methods::{locks, meta as method};
use fs3_meta::{Meta, MetaError};
use prost::Message;

/// What is wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// A name stays cached after its recall.
    StaleName,
    /// Attributes and pages stay cached after their recall.
    StaleInode,
    /// The kernel takes a file for what a second name led to before another node renamed it.
    OneNumber,
    /// The mount does not hear that the kernel has yet to learn of an inode that it is to forget.
    EarlyRecall,
    /// Recalls are lost, and the server counts on it that they were carried out.
    LostRecall,
    /// Clients do not tell a meta server that takes over which leases they have. Worlds hardly ever find that: a test of its
    /// own does.
    ForgottenLease,
    /// An append does not keep others off, and goes to the end as it was.
    OldEnd,
    /// A published length covers bytes that nobody has written.
    LongLength,
    /// A truncation returns before it cuts.
    LateCut,
    /// A change that is asked for again happens again.
    ChangeTwice,
    /// The kernel believes what it was told for longer than it may.
    LongBelief,
    /// A lock is given to who asks for it while somebody has it.
    SharedLock,
    /// What was punched out of a file stays.
    FullHole,
    /// The data of a small file do not get to its chains.
    LostMove,
    /// A client that answers for the names of a directory does not know all of them.
    LostName,
    /// Who writes to a clone writes to what the others have.
    InPlace,
    /// Who writes to a clone finds nothing in the place of what it has not written.
    LostCopy,
    /// Shared data go with the first file that does not need them any more.
    SoleHolder,
    /// From the parity of coded data follows something else than what was lost.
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

/// All that the worlds must find.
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
    Bug::InPlace,
    Bug::LostCopy,
    Bug::SoleHolder,
    Bug::WrongParity,
];

impl Bug {
    /// Whether only worlds show it in which files are cloned and coded.
    pub fn is_of_clones(self) -> bool {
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

fn changed<M: Message + Default>(head: &[u8], change: impl FnOnce(&mut M)) -> Vec<u8> {
    let mut message = M::decode(head).expect("a valid message");
    change(&mut message);
    message.encode_to_vec()
}

/// Has the meta server answer, by way of the bug.
pub(super) async fn answer(
    bug: Option<Bug>,
    meta: &Meta,
    method: u16,
    head: &[u8],
) -> Result<Vec<u8>, MetaError> {
    let longer = |length: &mut Option<u64>| *length = length.map(|length| length + 8);
    match (bug, method) {
        (Some(Bug::OldEnd), method::HOLD) => {
            let HoldRequest { caller, inode_id } = HoldRequest::decode(head).expect("a valid message");
            let look = GetAttrRequest { caller, inode_id, ..Default::default() };
            meta.handle(method::GET_ATTR, &look.encode_to_vec()).await
        }
        (Some(Bug::LongLength), method::SYNC) => {
            meta.handle(method, &changed(head, |sync: &mut SyncRequest| longer(&mut sync.length))).await
        }
        (Some(Bug::LongLength), method::CLOSE) => {
            meta.handle(method, &changed(head, |close: &mut CloseRequest| longer(&mut close.length))).await
        }
        (Some(Bug::LostRecall), method::WATCH) => {
            let reply = meta.handle(method, head).await?;
            let mut ids = Vec::new();
            let reply = changed(&reply, |reply: &mut WatchReply| {
                ids.extend(reply.recalls.drain(..).map(|recall| recall.id));
            });
            let caller = WatchRequest::decode(head).expect("a valid message").caller;
            meta.handle(method::RECALLED, &RecalledRequest { caller, ids }.encode_to_vec()).await?;
            Ok(reply)
        }
        (Some(Bug::ForgottenLease), method::WATCH) => {
            meta.handle(method, &changed(head, |poll: &mut WatchRequest| poll.held.clear())).await
        }
        (Some(Bug::LostName), method::READ_DIR) => {
            let asked = ReadDirRequest::decode(head).expect("a valid message");
            let reply = meta.handle(method, head).await?;
            // So many names are asked for by who is to answer for them.
            let is_to_answer = asked.limit == 1024;
            Ok(changed(&reply, |reply: &mut ReadDirReply| {
                if is_to_answer {
                    reply.entries.clear();
                }
            }))
        }
        (Some(Bug::SharedLock), locks::LOCK) => {
            let give = |reply: &mut LockReply| {
                if reply.answer() == LockAnswer::Conflict {
                    reply.set_answer(LockAnswer::Done);
                }
            };
            Ok(changed(&meta.handle(method, head).await?, give))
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
                method::OPEN => changed(&reply, |reply: &mut OpenReply| own(&mut reply.inode)),
                method::CREATE => changed(&reply, |reply: &mut CreateReply| own(&mut reply.inode)),
                _ => changed(&reply, |reply: &mut InodeReply| own(&mut reply.inode)),
            })
        }
        _ => meta.handle(method, head).await,
    }
}
