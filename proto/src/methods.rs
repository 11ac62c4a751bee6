//! Method numbers of the services that travel on net frames, which are never reused, and the names of all methods, for
//! logs and metrics.

/// Of the namespace and file locks, by the lower byte of the number. Empty: nobody uses it.
pub static META: [&str; 0x40] = [
    "",
    "lookup",
    "getattr",
    "setattr",
    "create",
    "link",
    "unlink",
    "rename",
    "readdir",
    "open",
    "close",
    "sync",
    "statfs",
    "setxattr",
    "getxattr",
    "listxattr",
    "removexattr",
    "watch",
    "recalled",
    "hold",
    "getbackup",
    "removetree",
    "",
    "holdnames",
    "",
    "adopt",
    "endsessions",
    "accessed",
    "listtrash",
    "restore",
    "emptytrash",
    "setquota",
    "lock_join",
    "lock_claim",
    "lock_renew",
    "lock",
    "lock_find",
    "lock_leave",
    "listquotas",
    "",
    "numbers",
    "newfile",
    "clone",
    "fill",
    "listfiles",
    "listnames",
    "findreferenced",
    "discard",
    "reserve",
    "pendingfree",
    "batch",
    "readinline",
    "stagingslots",
    "createsnapshot",
    "updatesnapshot",
    "deletesnapshot",
    "listsnapshots",
    "diffsnapshots",
    "setsnapshotschedule",
    "listsnapshotschedules",
    "fenceattempts",
    "checkattempts",
    "damage",
    "findunshared",
];

/// Of chunks.
pub static STORAGE: [&str; 0x14] = [
    "",
    "read",
    "update",
    "forward",
    "prefix_durable",
    "remove_range",
    "query_last_chunk",
    "sync_done",
    "resolve",
    "sync_records",
    "sync_compare",
    "read_batch",
    "map",
    "remove_files",
    "list_chunks",
    "admit",
    "progress",
    "copy",
    "stripe",
    "probe",
];

/// What managers answer by gRPC.
pub static MANAGER: [&str; 11] = [
    "Heartbeat",
    "GetRouting",
    "OpenSession",
    "RenewSession",
    "CloseSession",
    "Administer",
    "ListWorkers",
    "GetRecovery",
    "CreateKey",
    "ListKeys",
    "RevokeKey",
];

/// What schedulers answer by gRPC.
pub static SCHEDULER: [&str; 46] = [
    "Submit",
    "SubmitJob",
    "CheckJob",
    "RequeueJob",
    "UpdateJob",
    "GetStepAccess",
    "RelaySteps",
    "EnterJob",
    "GetCaller",
    "ListJobs",
    "GetJob",
    "WatchJob",
    "StopJob",
    "SignalJob",
    "SuspendJob",
    "HoldJob",
    "ResumeJob",
    "ReorderJob",
    "WhyJob",
    "Logs",
    "Close",
    "Trace",
    "Stacks",
    "Input",
    "ListNodes",
    "CordonNode",
    "RemoveNode",
    "DeclareNodeOff",
    "ListMaintenance",
    "Maintain",
    "ReserveNodes",
    "CancelMaintenance",
    "Policy",
    "Accounts",
    "Losses",
    "CreateToken",
    "ListTokens",
    "RevokeToken",
    "Audit",
    "OpenPage",
    "GetFileKey",
    "RenewToken",
    "UserAccess",
    "GetHealth",
    "Attach",
    "Tunnel",
];

/// The name of a method of the meta server.
pub fn meta_name(number: u16) -> &'static str {
    let name = META.get(usize::from(number & 0xff)).filter(|name| number >> 8 == 1 && !name.is_empty());
    name.copied().unwrap_or("unknown method")
}

/// Namespace. The numbers 0x0116, 0x0118 and 0x0127 are reserved.
pub mod meta {
    pub const LOOKUP: u16 = 0x0101;
    pub const GET_ATTR: u16 = 0x0102;
    pub const SET_ATTR: u16 = 0x0103;
    pub const CREATE: u16 = 0x0104;
    pub const LINK: u16 = 0x0105;
    pub const UNLINK: u16 = 0x0106;
    pub const RENAME: u16 = 0x0107;
    pub const READ_DIR: u16 = 0x0108;
    pub const OPEN: u16 = 0x0109;
    pub const CLOSE: u16 = 0x010a;
    pub const SYNC: u16 = 0x010b;
    pub const STAT_FS: u16 = 0x010c;
    pub const SET_XATTR: u16 = 0x010d;
    pub const GET_XATTR: u16 = 0x010e;
    pub const LIST_XATTR: u16 = 0x010f;
    pub const REMOVE_XATTR: u16 = 0x0110;
    pub const WATCH: u16 = 0x0111;
    pub const RECALLED: u16 = 0x0112;
    pub const HOLD: u16 = 0x0113;
    pub const GET_BACKUP: u16 = 0x0114;
    pub const REMOVE_TREE: u16 = 0x0115;
    pub const HOLD_NAMES: u16 = 0x0117;
    pub const ADOPT: u16 = 0x0119;
    pub const END_SESSIONS: u16 = 0x011a;
    pub const ACCESSED: u16 = 0x011b;
    pub const LIST_TRASH: u16 = 0x011c;
    pub const RESTORE: u16 = 0x011d;
    pub const EMPTY_TRASH: u16 = 0x011e;
    pub const SET_QUOTA: u16 = 0x011f;
    // Locks have the numbers between.
    pub const LIST_QUOTAS: u16 = 0x0126;
    pub const NUMBERS: u16 = 0x0128;
    pub const NEW_FILE: u16 = 0x0129;
    pub const CLONE: u16 = 0x012a;
    pub const FILL: u16 = 0x012b;
    pub const LIST_FILES: u16 = 0x012c;
    pub const LIST_NAMES: u16 = 0x012d;
    pub const FIND_REFERENCED: u16 = 0x012e;
    pub const DISCARD: u16 = 0x012f;
    pub const RESERVE: u16 = 0x0130;
    pub const PENDING_FREE: u16 = 0x0131;
    /// Commits operations that a client has acknowledged under directory delegations.
    pub const BATCH: u16 = 0x0132;
    /// Reads the inline data of several files.
    pub const READ_INLINE: u16 = 0x0133;
    /// Allocates data ids for files that are written before they are created.
    pub const STAGING_SLOTS: u16 = 0x0134;
    pub const CREATE_SNAPSHOT: u16 = 0x0135;
    pub const UPDATE_SNAPSHOT: u16 = 0x0136;
    pub const DELETE_SNAPSHOT: u16 = 0x0137;
    pub const LIST_SNAPSHOTS: u16 = 0x0138;
    pub const DIFF_SNAPSHOTS: u16 = 0x0139;
    pub const SET_SNAPSHOT_SCHEDULE: u16 = 0x013a;
    pub const LIST_SNAPSHOT_SCHEDULES: u16 = 0x013b;
    pub const FENCE_ATTEMPTS: u16 = 0x013c;
    pub const CHECK_ATTEMPTS: u16 = 0x013d;
    pub const DAMAGE: u16 = 0x013e;
    /// Finds the inodes whose deletion or rename a client may defer.
    pub const FIND_UNSHARED: u16 = 0x013f;
}

/// File locks.
pub mod locks {
    pub const JOIN: u16 = 0x0120;
    pub const CLAIM: u16 = 0x0121;
    pub const RENEW: u16 = 0x0122;
    pub const LOCK: u16 = 0x0123;
    pub const FIND: u16 = 0x0124;
    pub const LEAVE: u16 = 0x0125;
}

/// Chunks.
pub mod storage {
    pub const READ: u16 = 0x0201;
    pub const UPDATE: u16 = 0x0202;
    pub const FORWARD: u16 = 0x0203;
    pub const PREFIX_DURABLE: u16 = 0x0204;
    pub const REMOVE_RANGE: u16 = 0x0205;
    pub const QUERY_LAST_CHUNK: u16 = 0x0206;
    pub const SYNC_DONE: u16 = 0x0207;
    pub const RESOLVE: u16 = 0x0208;
    pub const SYNC_RECORDS: u16 = 0x0209;
    pub const SYNC_COMPARE: u16 = 0x020a;
    pub const READ_BATCH: u16 = 0x020b;
    pub const MAP: u16 = 0x020c;
    pub const REMOVE_FILES: u16 = 0x020d;
    pub const LIST_CHUNKS: u16 = 0x020e;
    pub const ADMIT: u16 = 0x020f;
    pub const PROGRESS: u16 = 0x0210;
    pub const COPY: u16 = 0x0211;
    pub const STRIPE: u16 = 0x0212;
    pub const PROBE: u16 = 0x0213;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stand_at_their_numbers() {
        for (number, name) in [
            (meta::LOOKUP, "lookup"),
            (meta::GET_BACKUP, "getbackup"),
            (meta::EMPTY_TRASH, "emptytrash"),
            (locks::JOIN, "lock_join"),
            (locks::LEAVE, "lock_leave"),
            (0x0101 + 0x0100, "unknown method"),
            (meta::NEW_FILE, "newfile"),
            (meta::FILL, "fill"),
            (meta::FIND_REFERENCED, "findreferenced"),
            (meta::PENDING_FREE, "pendingfree"),
            (meta::BATCH, "batch"),
            (meta::READ_INLINE, "readinline"),
            (meta::STAGING_SLOTS, "stagingslots"),
            (meta::LIST_SNAPSHOT_SCHEDULES, "listsnapshotschedules"),
            (0x0100 + META.len() as u16, "unknown method"),
        ] {
            assert_eq!(meta_name(number), name);
        }
        for (number, name) in
            [(storage::READ, "read"), (storage::LIST_CHUNKS, "list_chunks"), (storage::PROBE, "probe")]
        {
            assert_eq!(STORAGE[usize::from(number & 0xff)], name);
        }
        assert_eq!(usize::from(storage::PROBE & 0xff) + 1, STORAGE.len());
    }

    #[test]
    fn every_grpc_method_has_its_name() {
        let of = |contract: &'static str| {
            let calls = contract.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split_once('('));
            calls.map(|(name, _)| name).collect::<Vec<_>>()
        };
        assert_eq!(of(include_str!("../proto/firefly/scheduler.proto")), SCHEDULER);
        assert_eq!(of(include_str!("../proto/firefly/fs3_mgmtd.proto")), MANAGER);
    }
}
