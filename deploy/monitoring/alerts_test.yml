# `promtool test rules alerts_test.yml`
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: 'up{job="firefly", process="storage-3", instance="127.0.0.1:7602"}'
        values: "1 1 0x10"
      - series: 'firefly_chains{health="down"}'
        values: "0x5 2x10"
      - series: 'firefly_chains{health="degraded"}'
        values: "1x20"
      - series: 'firefly_role_leads{role="manager", instance="a"}'
        values: "1x5 0x10"
      - series: 'firefly_role_leads{role="manager", instance="b"}'
        values: "0x15"
      - series: 'firefly_role_leads{role="meta", instance="a"}'
        values: "1x15"
      - series: 'firefly_fs_used_bytes{node="n3"}'
        values: "95x30"
      - series: 'firefly_fs_capacity_bytes{node="n3"}'
        values: "100x30"
      - series: 'firefly_fs_used_bytes{node="n4"}'
        values: "0x30"
      - series: 'firefly_fs_capacity_bytes{node="n4"}'
        values: "0x30"
    alert_rule_test:
      - alertname: FireflyProcessDown
        eval_time: 3m
        exp_alerts: []
      - alertname: FireflyProcessDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, job: firefly, process: storage-3, instance: "127.0.0.1:7602" }
            exp_annotations:
              summary: "storage-3 at 127.0.0.1:7602 is not responding"
              runbook: docs/troubleshooting.md#process-down-or-not-ready
      - alertname: FireflyDataNotServed
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: critical, health: down }
            exp_annotations:
              summary: "2 chains have no serving replica: I/O to their files is blocked"
              runbook: docs/troubleshooting.md#replicas-missing
      - alertname: FireflyCopiesMissing
        eval_time: 15m
        exp_alerts: []
      - alertname: FireflyNobodyLeads
        eval_time: 5m
        exp_alerts: []
      - alertname: FireflyNobodyLeads
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, role: manager }
            exp_annotations:
              summary: "The manager has no leader: requests to it are blocked"
              runbook: docs/troubleshooting.md#control-plane-member-missing
      - alertname: FireflySpaceLow
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, node: n3 }
            exp_annotations:
              summary: "Storage server n3 is 95% full"
              runbook: docs/troubleshooting.md#disk-full
  - interval: 1m
    input_series:
      - series: 'firefly_fs_disk_info{node="n3", host="a", path="/mnt/disk1", state="failed"}'
        values: "1x10"
      - series: 'firefly_fs_disk_info{node="n4", host="a", path="/mnt/disk2", state="draining"}'
        values: "1x10"
    alert_rule_test:
      - alertname: FireflyDiskOutOfService
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, node: n3, host: a, path: /mnt/disk1, state: failed }
            exp_annotations:
              summary: "Disk n3 (a:/mnt/disk1) is out of service: failed"
              runbook: docs/troubleshooting.md#disk-out-of-service
  - interval: 1m
    input_series:
      - series: 'firefly_gpus{group="", use="free"}'
        values: "4x200"
      - series: 'firefly_job_longest_wait_seconds'
        values: "0+60x200"
    alert_rule_test:
      - alertname: FireflyGpusIdle
        eval_time: 110m
        exp_alerts: []
      - alertname: FireflyGpusIdle
        eval_time: 150m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "4 GPUs are free while a job has waited for over an hour"
              runbook: docs/troubleshooting.md#compute-nodes-lost-or-idle
  - interval: 1m
    input_series:
      - series: 'firefly_server_events_total{role="meta", event="deletions ahead of the backup"}'
        values: "0x10 3x10"
    alert_rule_test:
      - alertname: FireflyBackupLosesData
        eval_time: 9m
        exp_alerts: []
      - alertname: FireflyBackupLosesData
        eval_time: 13m
        exp_alerts:
          - exp_labels: { severity: critical, role: meta, event: deletions ahead of the backup }
            exp_annotations:
              summary: "Data that the lagging metadata backup refers to is being deleted"
              runbook: docs/troubleshooting.md#backup-loses-data
  - interval: 1m
    input_series:
      # A failover does not restart the wait.
      - series: 'firefly_file_backup_unhealthy{instance="a"}'
        values: "0x4 1x15 stale"
      - series: 'firefly_file_backup_unhealthy{instance="b"}'
        values: "_x20 1x30"
    alert_rule_test:
      - alertname: FireflyFileBackupUnhealthy
        eval_time: 30m
        exp_alerts: []
      - alertname: FireflyFileBackupUnhealthy
        eval_time: 40m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The scheduled file backup or its check has failed, is overdue or has never succeeded"
              runbook: docs/troubleshooting.md#file-backup-unhealthy
  - interval: 1m
    input_series:
      - series: 'firefly_backup_unhealthy{role="meta"}'
        values: "0x4 1x30"
      - series: 'firefly_backup_unhealthy{role="manager"}'
        values: "0x4 1x5 0x25"
    alert_rule_test:
      - alertname: FireflyBackupUnhealthy
        eval_time: 10m
        exp_alerts: []
      - alertname: FireflyBackupUnhealthy
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, role: meta }
            exp_annotations:
              summary: "The backup of the meta may not be restorable"
              runbook: docs/troubleshooting.md#backup-unhealthy
