# Alerts for a Firefly cluster. `runbook` links to the troubleshooting section for each.
groups:
  - name: firefly
    rules:
      - alert: FireflyProcessDown
        expr: up{job="firefly"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.process }} at {{ $labels.instance }} is not responding"
          runbook: docs/troubleshooting.md#process-down-or-not-ready
      - alert: FireflyRoleNotReady
        expr: firefly_role_ready == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.role }} at {{ $labels.instance }} is running but not ready"
          runbook: docs/troubleshooting.md#process-down-or-not-ready
      - alert: FireflyNobodyLeads
        expr: sum by (role) (firefly_role_leads) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The {{ $labels.role }} has no leader: requests to it are blocked"
          runbook: docs/troubleshooting.md#control-plane-member-missing
      - alert: FireflyMemberMissing
        expr: firefly_store_member_answers == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.member }} of the {{ $labels.role }} group is not responding: another failure may lose the quorum"
          runbook: docs/troubleshooting.md#control-plane-member-missing
      - alert: FireflyDataNotServed
        expr: firefly_chains{health="down"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} chains have no serving replica: I/O to their files is blocked"
          runbook: docs/troubleshooting.md#replicas-missing
      - alert: FireflyCopiesMissing
        expr: firefly_chains{health="degraded"} > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} chains are missing replicas"
          runbook: docs/troubleshooting.md#replicas-missing
      - alert: FireflySpaceLow
        expr: firefly_fs_used_bytes / (firefly_fs_capacity_bytes > 0) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Storage server {{ $labels.node }} is {{ $value | humanizePercentage }} full"
          runbook: docs/troubleshooting.md#disk-full
      - alert: FireflyDiskFull
        expr: firefly_target_full == 1 or firefly_store_disk_full == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "A disk at {{ $labels.instance }} is full: writes that need more space are rejected"
          runbook: docs/troubleshooting.md#disk-full
      - alert: FireflyDiskOutOfService
        expr: firefly_fs_disk_info{state=~"unreachable|failed|slow"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.node }} ({{ $labels.host }}:{{ $labels.path }}) is out of service: {{ $labels.state }}"
          runbook: docs/troubleshooting.md#disk-out-of-service
      - alert: FireflyReplicasMisplaced
        expr: firefly_misplaced_chains > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The replicas of {{ $value }} chains share a host, rack or zone needlessly"
          runbook: docs/troubleshooting.md#replicas-misplaced
      - alert: FireflyDiskSlow
        expr: >-
          histogram_quantile(0.99, sum by (le, role, instance) (rate(firefly_store_sync_duration_seconds_bucket[10m]))) > 0.3
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The disk of the {{ $labels.role }} at {{ $labels.instance }} takes {{ $value | humanizeDuration }} to write"
          runbook: docs/troubleshooting.md#disk-slow
      - alert: FireflyBlocksRepaired
        expr: increase(firefly_server_events_total{event="blocks repaired from another copy"}[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Data on the disks at {{ $labels.instance }} was corrupt and has been repaired from another replica"
          runbook: docs/troubleshooting.md#corrupt-blocks-repaired
      - alert: FireflyDataMissing
        expr: increase(firefly_client_missing_chunks_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Programs on {{ $labels.instance }} got EIO because file data is missing"
          runbook: docs/troubleshooting.md#file-data-missing
      - alert: FireflyBackupOld
        expr: firefly_backup_age_seconds > 600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The backup of the {{ $labels.role }} is {{ $value | humanizeDuration }} old"
          runbook: docs/troubleshooting.md#backup-stale
      - alert: FireflyBackupLosesData
        expr: increase(firefly_server_events_total{event="deletions ahead of the backup"}[15m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Data that the lagging metadata backup refers to is being deleted"
          runbook: docs/troubleshooting.md#backup-loses-data
      - alert: FireflyBackupUnhealthy
        expr: firefly_backup_unhealthy == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The backup of the {{ $labels.role }} may not be restorable"
          runbook: docs/troubleshooting.md#backup-unhealthy
      - alert: FireflyFileBackupUnhealthy
        expr: max(firefly_file_backup_unhealthy) == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The scheduled file backup or its check has failed, is overdue or has never succeeded"
          runbook: docs/troubleshooting.md#file-backup-unhealthy
      - alert: FireflyWorkerBlocked
        expr: firefly_worker_blocked == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.worker }} worker of the {{ $labels.role }} is blocked"
          runbook: docs/troubleshooting.md#requests-failing-or-workers-blocked
      - alert: FireflyRequestsFail
        expr: sum by (role, instance) (rate(firefly_request_failures_total[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.role }} at {{ $labels.instance }} is failing {{ $value | humanize }} requests per second"
          runbook: docs/troubleshooting.md#requests-failing-or-workers-blocked
      - alert: FireflyMountFails
        expr: sum by (instance) (rate(firefly_mount_operation_failures_total[5m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Programs on the mount at {{ $labels.instance }} get I/O errors"
          runbook: docs/troubleshooting.md#requests-failing-or-workers-blocked
      - alert: FireflyNodesLost
        expr: firefly_nodes{state="lost"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} compute nodes are not responding"
          runbook: docs/troubleshooting.md#compute-nodes-lost-or-idle
      - alert: FireflyClockWrong
        expr: firefly_node_check{check="clock"} >= 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the scheduler's"
          runbook: docs/troubleshooting.md#clock-wrong
      - alert: FireflyGpusIdle
        expr: sum(firefly_gpus{use="free"}) > 0 and on () firefly_job_longest_wait_seconds > 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} GPUs are free while a job has waited for over an hour"
          runbook: docs/troubleshooting.md#compute-nodes-lost-or-idle
