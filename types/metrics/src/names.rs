//! The table of all metrics. docs/metrics.md is generated from it.

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Can rise and fall.
    Gauge,
    /// Only rises, until the process restarts.
    Counter,
    /// Durations in buckets.
    Histogram,
}

/// The description of a metric.
#[derive(Debug, PartialEq, Eq)]
pub struct Metric {
    /// Its name, including its base unit.
    pub name: &'static str,
    /// Its type.
    pub kind: Kind,
    /// Its label names.
    pub labels: &'static [&'static str],
    /// Its help text.
    pub help: &'static str,
}

macro_rules! metrics {
    ($($(#[doc = $section:literal])+ $all:ident { $($id:ident $kind:ident $name:literal [$($label:literal)*] $help:literal)+ })+) => {
        $($(
            #[doc = $help]
            pub static $id: Metric =
                Metric { name: $name, kind: Kind::$kind, labels: &[$($label),*], help: $help };
        )+)+

        /// All metrics, grouped by the process that exports them.
        pub static ALL: &[(&str, &[&Metric])] = &[$((concat!($($section),+), &[$(&$id),+])),+];
    };
}

metrics! {
    /// Every process
    PROCESS {
        BUILD Gauge "firefly_build_info" ["release"] "The running release; always 1"
        STARTED Gauge "process_start_time_seconds" [] "Start time of the process, in seconds since the Unix epoch"
        CPU Counter "process_cpu_seconds_total" [] "CPU time of the process"
        MEMORY Gauge "process_resident_memory_bytes" [] "Resident memory of the process"
        FILES Gauge "process_open_fds" [] "Open file descriptors of the process, including connections"
        READY Gauge "firefly_role_ready" ["role"] "1 if the role is serving or is ready to take over, as reported by /readyz"
        LEADS Gauge "firefly_role_leads" ["role"] "1 if this manager, metadata server or scheduler is the leader"
    }
    /// Manager, metadata server, storage server and scheduler
    SERVERS {
        REQUESTS Histogram "firefly_request_duration_seconds" ["role" "method"] "Request latency, from arrival to reply. These methods are long polls: watch, lock, GetRouting, WatchJob"
        FAILURES Counter "firefly_request_failures_total" ["role" "method"] "Requests that failed because of a server or disk fault"
        RECEIVED Counter "firefly_request_received_bytes_total" ["role" "method"] "File data received in requests"
        SENT Counter "firefly_request_sent_bytes_total" ["role" "method"] "File data sent in replies"
        EVENTS Counter "firefly_server_events_total" ["role" "event"] "The counters of `ff fs workers --counters`, such as repaired blocks, removed chunks and lost heartbeats"
        BLOCKED Gauge "firefly_worker_blocked" ["role" "worker"] "1 if a background worker has work but is blocked; `ff fs workers` shows the reason"
    }
    /// Stores of the manager, metadata server and scheduler
    STORES {
        SYNCS Histogram "firefly_store_sync_duration_seconds" ["role"] "Time to sync a batch of changes to disk"
        COMMITS Counter "firefly_store_commits_total" ["role"] "Transactions committed"
        CONFLICTS Counter "firefly_store_conflicts_total" ["role"] "Transactions that conflicted with a concurrent one; they are retried"
        STORE_FULL Gauge "firefly_store_disk_full" ["role"] "1 if the store's disk has too little free space to add data"
        MEMBER_LACKS Gauge "firefly_store_member_lacks_entries" ["role" "member"] "Replication lag of a member in log entries, as seen by the leader"
        MEMBER_ANSWERS Gauge "firefly_store_member_answers" ["role" "member"] "1 if the leader has recently heard from the member"
        BACKUP_AGE Gauge "firefly_backup_age_seconds" ["role"] "Age of the role's backup"
        BACKUP_UNHEALTHY Gauge "firefly_backup_unhealthy" ["role"] "1 if the backup of the leader is incomplete, damaged, unreachable or lagging; 0 if it is healthy or not configured"
    }
    /// Scheduled file backups (leader of the metadata servers)
    FILE_BACKUPS {
        FILE_BACKUP_AGE Gauge "firefly_file_backup_age_seconds" [] "Age of the last complete file backup; absent until there is one"
        FILE_BACKUP_CHECK_AGE Gauge "firefly_file_backup_check_age_seconds" [] "Age of the last check of the file backup that passed; absent until there is one"
        FILE_BACKUP_UNHEALTHY Gauge "firefly_file_backup_unhealthy" [] "1 if the file backup or its check has failed, is overdue or has never succeeded; absent without a schedule"
    }
    /// Manager (leader only)
    MANAGER {
        CHAINS Gauge "firefly_chains" ["health"] "Replication chains by health: whole (healthy), degraded (replicas are missing or resyncing), down (no replica is serving)"
        TARGETS Gauge "firefly_targets" ["state"] "Storage targets by state"
        FS_SERVERS Gauge "firefly_fs_servers" ["role" "state"] "Storage and metadata servers by state: alive, or silent (no heartbeat)"
        SPACE_USED Gauge "firefly_fs_used_bytes" ["node"] "Bytes stored in the targets of a storage server"
        SPACE_ALL Gauge "firefly_fs_capacity_bytes" ["node"] "Capacity of the targets of a storage server"
        SPACE_FREE Gauge "firefly_fs_free_bytes" ["node"] "Bytes that a disk can still store"
        DISK_INFO Gauge "firefly_fs_disk_info" ["node" "host" "rack" "zone" "path" "state"] "A disk and its state: up, draining, down, unreachable, failed or slow; always 1"
        MISPLACED Gauge "firefly_misplaced_chains" [] "Chains and erasure-coding groups that share a host, rack or zone needlessly"
        ROUTING_SENT Counter "firefly_routing_sent_bytes_total" [] "Bytes of routing tables and their differences that the manager has sent"
    }
    /// Metadata server (leader only)
    META {
        SNAPSHOT_BYTES Gauge "firefly_fs_snapshot_bytes" [] "File data that only snapshots refer to, before replication, at the last count"
    }
    /// Storage server
    STORAGE {
        TARGET_USED Gauge "firefly_target_used_bytes" ["target"] "Bytes stored in a target"
        TARGET_ALL Gauge "firefly_target_capacity_bytes" ["target"] "Capacity of a target"
        DISK_FREE Gauge "firefly_target_disk_free_bytes" ["target"] "Free disk space available to a target; 0 on a dedicated block device"
        TARGET_FULL Gauge "firefly_target_full" ["target"] "1 if the target rejects writes that need more disk space"
        TARGET_SERVES Gauge "firefly_target_online" ["target"] "1 if the target is up to date and serving"
        FILLED Counter "firefly_target_filled_bytes_total" ["target"] "Bytes resynced to the target since it came back online"
        DISK_BUSY Counter "firefly_disk_busy_seconds_total" ["node"] "Time during which a disk had requests in flight"
        DISK_WINDOW Gauge "firefly_disk_write_window_bytes" ["node"] "Bytes that clients may have in flight to a disk; it shrinks under overload"
        PROBE_UNANSWERED Gauge "firefly_storage_probe_unanswered_seconds" ["peer"] "For how long another storage server has not answered this one's probes"
        TASKS Counter "firefly_storage_tasks_total" ["kind"] "Tasks done for the metadata server: copy, encode or rebuild"
    }
    /// Scheduler (leader only)
    SCHEDULER {
        JOBS Gauge "firefly_jobs" ["state"] "Jobs that have not ended"
        ENDED Counter "firefly_jobs_ended_total" ["state"] "Jobs that have ended: succeeded, failed or stopped"
        JOB_WAITS Histogram "firefly_job_wait_seconds" [] "Time that jobs waited in the queue before each start"
        LONGEST_WAIT Gauge "firefly_job_longest_wait_seconds" [] "Queue time of the longest-waiting job"
        NODES Gauge "firefly_nodes" ["state"] "Compute nodes: ready, lost, cordoned"
        GPUS Gauge "firefly_gpus" ["group" "use"] "GPUs by use: runs (running a rank), turns (a job is starting, checkpointing or stopping), kept (reserved for the next job), free, aside (on cordoned nodes), lost"
        SLOTS Gauge "firefly_slots" ["group" "use"] "Rank slots by use, with the same values as for GPUs"
        GOODPUT Counter "firefly_job_time_seconds_total" ["resource" "part"] "Allocated gpu or slot time by part: productive, startup, repeated, checkpoint, data, hang, straggler, and unknown, which grows when an attempt ends"
        INCIDENTS Counter "firefly_job_incidents_total" ["kind"] "Incidents in jobs: hang, straggler, crash, idle-gpus or non-finite"
        SLOW_NODES Gauge "firefly_slow_nodes" [] "Nodes that were the slow one in several jobs"
        LOGS_KEPT Gauge "firefly_job_logs_bytes" [] "Size of the stored job logs"
        LOGS_CAME Counter "firefly_job_logs_received_bytes_total" [] "Job log bytes received from the nodes"
    }
    /// Agent
    AGENT {
        RANKS Gauge "firefly_ranks_running" [] "Ranks running on the node"
        CHECK Gauge "firefly_node_check" ["check"] "Result of a node health check: 0 passed, 1 the check itself failed, 2 warning, 3 jobs fail on this node"
        GPU_UTIL Gauge "DCGM_FI_DEV_GPU_UTIL" ["gpu" "UUID"] "GPU utilisation, in percent of time"
        GPU_COPY Gauge "DCGM_FI_DEV_MEM_COPY_UTIL" ["gpu" "UUID"] "GPU memory utilisation, in percent of time spent reading or writing"
        GPU_USED Gauge "DCGM_FI_DEV_FB_USED" ["gpu" "UUID"] "GPU memory used, in MiB"
        GPU_FREE Gauge "DCGM_FI_DEV_FB_FREE" ["gpu" "UUID"] "GPU memory free, in MiB"
        GPU_TEMP Gauge "DCGM_FI_DEV_GPU_TEMP" ["gpu" "UUID"] "Temperature, in °C"
        GPU_POWER Gauge "DCGM_FI_DEV_POWER_USAGE" ["gpu" "UUID"] "Power, in W"
        GPU_CLOCK Gauge "DCGM_FI_DEV_SM_CLOCK" ["gpu" "UUID"] "SM clock frequency, in MHz"
    }
    /// Mount
    MOUNTS {
        MOUNT Gauge "firefly_mount_info" ["mountpoint"] "The mount point; always 1"
        OPERATIONS Histogram "firefly_mount_operation_duration_seconds" ["operation"] "Latency of file system operations. Lock operations include the wait for other holders"
        OPERATION_FAILURES Counter "firefly_mount_operation_failures_total" ["operation"] "Operations that ended in an I/O error or a timeout"
        READ Counter "firefly_client_read_bytes_total" [] "File data read from storage servers"
        WRITTEN Counter "firefly_client_written_bytes_total" [] "File data acknowledged by storage servers"
        RETRIES Counter "firefly_client_retries_total" [] "Calls retried after a failure"
        SWITCHES Counter "firefly_client_replica_switches_total" [] "Reads served by another replica after one failed"
        MISMATCHES Counter "firefly_client_checksum_mismatches_total" [] "Reads that failed their checksum and were retried"
        MISSING_CHUNKS Counter "firefly_client_missing_chunks_total" [] "Reads and writes that failed with EIO because a chunk had lost data"
        LOST_CHANGES Counter "firefly_client_lost_changes_total" [] "Changes that were acknowledged to a program and could not be committed"
        DIRTY Gauge "firefly_client_dirty_bytes" [] "Dirty data buffered in memory"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_are_unique_and_follow_the_conventions() {
        let mut seen = BTreeSet::new();
        for metric in ALL.iter().flat_map(|(_, metrics)| *metrics) {
            let name = metric.name;
            assert!(seen.insert(name), "{name} is there twice");
            assert_eq!(name.ends_with("_total"), metric.kind == Kind::Counter, "{name}");
            assert!(metric.kind != Kind::Histogram || name.ends_with("_seconds"), "{name}");
            let has_prefix =
                ["firefly_", "process_", "DCGM_FI_"].iter().any(|prefix| name.starts_with(prefix));
            assert!(has_prefix, "{name}");
            // Series grow with nodes, never with these.
            assert!(!metric.labels.iter().any(|label| ["job", "user", "file"].contains(label)), "{name}");
        }
    }
}
