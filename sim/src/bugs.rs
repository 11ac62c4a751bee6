//! Bugs planted on purpose, so that the checkers can be seen to bite.

use fs3_core::target::Mutation;
use fs3_storage::engine;

/// Where a bug is planted, and which.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// In the replication target.
    Target(Mutation),
    /// In the chunk engine.
    Engine(engine::Plant),
    /// In the manager.
    Manager(fs3_mgmtd::Plant),
    /// In the heartbeat timeout.
    Heartbeat(firefly_control::HeartbeatBug),
    /// A disk says that bytes are durable before they are.
    LyingDisk,
    /// The manager's decisions are published before they are durable.
    PublishFirst,
    /// A client numbers each retry anew.
    RenumberRetries,
    /// A client takes whole blocks as they come, though servers leave it to it to verify them.
    TrustBlocks,
    /// Reads that travel together are answered for good though an update of their chunk is pending.
    TrustBatches,
    /// The shipped client does not verify the checksums of reads. Only for [`crate::Options::library`].
    UnverifiedLibrary,
}

/// All that the world must find. Others need more worlds than a test can run, or the engine's own tests.
pub const BUGS: &[Bug] = &[
    Bug::Target(Mutation::OmitToken),
    Bug::Target(Mutation::VolatileRecords),
    Bug::Target(Mutation::CommitBeforeSuccessor),
    Bug::Target(Mutation::IgnoreLease),
    Bug::Target(Mutation::ServeUnresolved),
    Bug::Target(Mutation::ServeHandedOver),
    Bug::Target(Mutation::ServeDuringResyncWrite),
    Bug::Target(Mutation::FillOmitsPending),
    Bug::Target(Mutation::ForgetRemovals),
    Bug::Target(Mutation::KeepRemoved),
    Bug::Target(Mutation::FillUnordered),
    Bug::Target(Mutation::AdmitOldSessions),
    Bug::Target(Mutation::AdmitEndedSessions),
    Bug::Target(Mutation::AnswerUnrecorded),
    Bug::Target(Mutation::RemoveUnrecorded),
    Bug::Engine(engine::Plant::ChecksumBesideBlock),
    Bug::Engine(engine::Plant::SkipSync),
    Bug::Engine(engine::Plant::BelieveTail),
    Bug::Engine(engine::Plant::ReusePages),
    Bug::Engine(engine::Plant::ReuseUnrecorded),
    Bug::Engine(engine::Plant::ReuseUnderReads),
    Bug::Engine(engine::Plant::SuperblockFirst),
    Bug::Engine(engine::Plant::LeakLeaving),
    Bug::Manager(fs3_mgmtd::Plant::ReplaceEarly),
    Bug::Manager(fs3_mgmtd::Plant::JudgeAtOnce),
    Bug::Manager(fs3_mgmtd::Plant::TakeOutUnasked),
    Bug::Manager(fs3_mgmtd::Plant::KeepFull),
    Bug::Manager(fs3_mgmtd::Plant::TrustFence),
    Bug::Manager(fs3_mgmtd::Plant::IgnorePeers),
    Bug::Manager(fs3_mgmtd::Plant::KeepStandbys),
    Bug::Manager(fs3_mgmtd::Plant::IgnorePosition),
    Bug::Manager(fs3_mgmtd::Plant::EvictLeased),
    Bug::Manager(fs3_mgmtd::Plant::IgnoreProbes),
    Bug::Manager(fs3_mgmtd::Plant::BlameAccused),
    Bug::Manager(fs3_mgmtd::Plant::TrustOneClient),
    Bug::Manager(fs3_mgmtd::Plant::ReturnUnprobed),
    Bug::Heartbeat(firefly_control::HeartbeatBug::FixedTimeout),
    Bug::LyingDisk,
    Bug::PublishFirst,
    Bug::RenumberRetries,
    Bug::TrustBlocks,
    Bug::TrustBatches,
];

impl Bug {
    /// The bug of this name, as `{:?}` prints it.
    pub fn named(name: &str) -> Option<Bug> {
        BUGS.iter().copied().find(|bug| format!("{bug:?}") == name)
    }
}
