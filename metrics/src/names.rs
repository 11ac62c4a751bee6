//! Every metric there is. docs/metrics.md is made of this file.

/// How a metric moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Up and down.
    Gauge,
    /// Only up, until the process starts anew.
    Counter,
    /// Times by size.
    Histogram,
}

/// What can be asked for.
#[derive(Debug, PartialEq, Eq)]
pub struct Metric {
    /// With its base unit.
    pub name: &'static str,
    /// How it moves.
    pub kind: Kind,
    /// By what it is told apart.
    pub labels: &'static [&'static str],
    /// What it says.
    pub help: &'static str,
}

macro_rules! metrics {
    ($($(#[doc = $section:literal])+ $all:ident { $($id:ident $kind:ident $name:literal [$($label:literal)*] $help:literal)+ })+) => {
        $($(
            #[doc = $help]
            pub static $id: Metric =
                Metric { name: $name, kind: Kind::$kind, labels: &[$($label),*], help: $help };
        )+)+

        /// All of them, by who tells them.
        pub static ALL: &[(&str, &[&Metric])] = &[$((concat!($($section),+), &[$(&$id),+])),+];
    };
}

metrics! {
    /// Every process
    PROCESS {
        BUILD Gauge "firefly_build_info" ["release"] "The release that runs; always 1"
        STARTED Gauge "process_start_time_seconds" [] "When the process started, in seconds since 1970"
        CPU Counter "process_cpu_seconds_total" [] "Processor time of the process"
        MEMORY Gauge "process_resident_memory_bytes" [] "Memory that the process has"
        FILES Gauge "process_open_fds" [] "Files and connections that the process has open"
        READY Gauge "firefly_role_ready" ["role"] "1 if the role does its work or is ready to take over, as /readyz says"
        LEADS Gauge "firefly_role_leads" ["role"] "1 if this one of several managers, meta servers or schedulers answers"
    }
    /// Servers that answer requests: manager, meta, storage, scheduler
    SERVERS {
        REQUESTS Histogram "firefly_request_duration_seconds" ["role" "method"] "From the arrival of a request to its answer. Some are held until there is news: watch, lock, GetRouting, WatchJob"
        FAILURES Counter "firefly_request_failures_total" ["role" "method"] "Requests that failed by a fault of the server or of its disk"
        RECEIVED Counter "firefly_request_received_bytes_total" ["role" "method"] "File data that came with requests"
        SENT Counter "firefly_request_sent_bytes_total" ["role" "method"] "File data that went back"
        EVENTS Counter "firefly_server_events_total" ["role" "event"] "What `ff fs workers --counters` shows: blocks repaired, chunks removed, heartbeats lost"
        BLOCKED Gauge "firefly_worker_blocked" ["role" "worker"] "1 if a background worker has work that it cannot do now; `ff fs workers` says why"
    }
    /// Stores of manager, meta and scheduler
    STORES {
        SYNCS Histogram "firefly_store_sync_duration_seconds" ["role"] "How long the disk takes to make a batch of changes durable"
        COMMITS Counter "firefly_store_commits_total" ["role"] "Transactions committed"
        CONFLICTS Counter "firefly_store_conflicts_total" ["role"] "Transactions refused since another one was faster; they are tried again"
        STORE_FULL Gauge "firefly_store_disk_full" ["role"] "1 if the store's disk has too little room left for additions"
        MEMBER_LACKS Gauge "firefly_store_member_lacks_entries" ["role" "member"] "Entries of the log that a member lacks, as the one that leads knows"
        MEMBER_ANSWERS Gauge "firefly_store_member_answers" ["role" "member"] "1 if the one that leads has heard the member lately"
        BACKUP_AGE Gauge "firefly_backup_age_seconds" ["role"] "How old the backup is that the role keeps"
        BACKUP_UNHEALTHY Gauge "firefly_backup_unhealthy" ["role"] "1 if the backup of the leader is incomplete, damaged, unreachable or lagging; 0 if it is healthy or not configured"
    }
    /// Manager that leads
    MANAGER {
        CHAINS Gauge "firefly_chains" ["health"] "Replication chains: whole, degraded (copies are missing or being filled), down (no copy serves)"
        TARGETS Gauge "firefly_targets" ["state"] "Storage targets by state"
        FS_SERVERS Gauge "firefly_fs_servers" ["role" "state"] "Storage and meta servers that are alive or silent"
        SPACE_USED Gauge "firefly_fs_used_bytes" ["node"] "What the targets of a storage server hold"
        SPACE_ALL Gauge "firefly_fs_capacity_bytes" ["node"] "What they can hold"
    }
    /// Storage server
    STORAGE {
        TARGET_USED Gauge "firefly_target_used_bytes" ["target"] "What a target holds"
        TARGET_ALL Gauge "firefly_target_capacity_bytes" ["target"] "What it can hold"
        DISK_FREE Gauge "firefly_target_disk_free_bytes" ["target"] "What its disk has left for it; 0 on a device of its own"
        TARGET_FULL Gauge "firefly_target_full" ["target"] "1 if it refuses writes that need room"
        TARGET_SERVES Gauge "firefly_target_online" ["target"] "1 if it has all its data and serves"
        FILLED Counter "firefly_target_filled_bytes_total" ["target"] "What was copied into it since it came back"
    }
    /// Scheduler that leads
    SCHEDULER {
        JOBS Gauge "firefly_jobs" ["state"] "Jobs that have not ended"
        ENDED Counter "firefly_jobs_ended_total" ["state"] "Jobs that have ended: succeeded, failed or stopped"
        JOB_WAITS Histogram "firefly_job_wait_seconds" [] "How long jobs waited for room before each start"
        LONGEST_WAIT Gauge "firefly_job_longest_wait_seconds" [] "How long the job has waited that waits longest for room now"
        NODES Gauge "firefly_nodes" ["state"] "Compute nodes: ready, lost, cordoned"
        GPUS Gauge "firefly_gpus" ["group" "use"] "GPUs by what becomes of them: runs, turns (being prepared, saving, ending), kept (free, for the job that goes next), free, aside (on nodes set aside), lost"
        SLOTS Gauge "firefly_slots" ["group" "use"] "The same for places of ranks"
        LOGS_KEPT Gauge "firefly_job_logs_bytes" [] "Output of jobs that is kept"
        LOGS_CAME Counter "firefly_job_logs_received_bytes_total" [] "Output of jobs that has come from the nodes"
    }
    /// Agent
    AGENT {
        RANKS Gauge "firefly_ranks_running" [] "Ranks that run on the node"
        CHECK Gauge "firefly_node_check" ["check"] "What a check of the node has found: 0 nothing, 1 it does not work, 2 a warning, 3 jobs fail here"
        GPU_UTIL Gauge "DCGM_FI_DEV_GPU_UTIL" ["gpu" "UUID"] "Percent of time in which a GPU computed"
        GPU_COPY Gauge "DCGM_FI_DEV_MEM_COPY_UTIL" ["gpu" "UUID"] "Percent of time in which its memory was read or written"
        GPU_USED Gauge "DCGM_FI_DEV_FB_USED" ["gpu" "UUID"] "Memory used, in MiB"
        GPU_FREE Gauge "DCGM_FI_DEV_FB_FREE" ["gpu" "UUID"] "Memory free, in MiB"
        GPU_TEMP Gauge "DCGM_FI_DEV_GPU_TEMP" ["gpu" "UUID"] "Temperature, in °C"
        GPU_POWER Gauge "DCGM_FI_DEV_POWER_USAGE" ["gpu" "UUID"] "Power, in W"
        GPU_CLOCK Gauge "DCGM_FI_DEV_SM_CLOCK" ["gpu" "UUID"] "Clock of its processors, in MHz"
    }
    /// Mount
    MOUNTS {
        MOUNT Gauge "firefly_mount_info" ["mountpoint"] "Where it is mounted; always 1"
        OPERATIONS Histogram "firefly_mount_operation_duration_seconds" ["operation"] "How long programs waited for an operation. Locks wait for others"
        OPERATION_FAILURES Counter "firefly_mount_operation_failures_total" ["operation"] "Operations that ended in an I/O error or a timeout"
        READ Counter "firefly_client_read_bytes_total" [] "File data read from storage servers"
        WRITTEN Counter "firefly_client_written_bytes_total" [] "File data that storage servers have acknowledged"
        RETRIES Counter "firefly_client_retries_total" [] "Calls repeated after a failure"
        SWITCHES Counter "firefly_client_replica_switches_total" [] "Reads that another copy answered after one had failed"
        MISMATCHES Counter "firefly_client_checksum_mismatches_total" [] "Data that arrived damaged and was read again"
        MISSING_CHUNKS Counter "firefly_client_missing_chunks_total" [] "Reads and writes that failed with EIO because a chunk had lost data"
        DIRTY Gauge "firefly_client_dirty_bytes" [] "Written data that waits in memory"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_are_unique_and_say_what_they_are() {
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
