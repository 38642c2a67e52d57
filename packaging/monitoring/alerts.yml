# Prometheus alert rules for migd. MigdDaemonDown assumes that the scrape configuration is named migd.
groups:
  - name: migd
    rules:
      - alert: MigdDaemonDown
        expr: up{job="migd"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The migd daemon at {{ $labels.instance }} does not respond"
          description: "Its jobs may still run, but can't be migrated or restarted. On that node: systemctl status migd"

      - alert: MigdNodeUnreachable
        expr: count by (job, peer) (migd_peer_down) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Other nodes can't reach node {{ $labels.peer }}"
          description: "If it is permanently down, restart its jobs elsewhere: migd node forget {{ $labels.peer }}"

      - alert: MigdStoreUnreachable
        expr: migd_store_up == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.node }} can't reach the cluster store"
          description: "Jobs keep running, but none can be started or migrated there. See: migd doctor {{ $labels.node }}"

      - alert: MigdCertificateExpiring
        expr: migd_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of node {{ $labels.node }} expires within 30 days"
          description: "Its renewal has been failing for months. See: migd doctor {{ $labels.node }}"

      - alert: MigdNodeMemoryLow
        expr: migd_node_memory_available_bytes / migd_node_memory_size_bytes < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.node }} has less than 10% of its memory available"
          description: "Move a job to another node. See: migd stats"

      - alert: MigdNodeOverloaded
        expr: migd_node_runnable_tasks / migd_node_cpus > 2
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.node }} has more than two runnable tasks per CPU"
          description: "Move a job to another node. See: migd stats"

      - alert: MigdDiskLow
        expr: min by (job, node) (migd_disk_available_bytes / migd_disk_size_bytes) < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A disk of node {{ $labels.node }} has less than 10% free"
          description: "Free some space, or move a job to another node. See: migd volume ls"

      - alert: MigdDiskFull
        expr: max by (job, node) (migd_disk_full) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A disk of node {{ $labels.node }} is full"
          description: "Its jobs' writes fail. See: migd doctor {{ $labels.node }}"

      - alert: MigdVolumeFull
        expr: migd_job_volumes{state="full"} > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A volume of job {{ $labels.name }} is full"
          description: "See: migd doctor {{ $labels.node }}"

      - alert: MigdVolumeFailed
        expr: migd_job_volumes{state="failed"} > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A volume of job {{ $labels.name }} has had an I/O error"
          description: "Check the disk of node {{ $labels.node }}, and then: migd restart {{ $labels.name }}"

      - alert: MigdJobWaiting
        expr: migd_job_waiting == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Job {{ $labels.name }} can't start on node {{ $labels.node }}"
          description: "See: migd doctor {{ $labels.node }}"

      - alert: MigdJobUnhealthy
        expr: max by (job, name) (migd_job_health{state="unhealthy"}) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Job {{ $labels.name }} is unhealthy"
          description: "See: migd inspect {{ $labels.name }}"

      - alert: MigdStandbyOutdated
        expr: migd_job_standby_age_seconds > 3 * migd_job_standby_interval_seconds + 30
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The standby copy of job {{ $labels.name }} is outdated or missing"
          description: "See: migd doctor {{ $labels.node }}"

      - alert: MigdFailoverBlocked
        expr: migd_job_failover_ready == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Job {{ $labels.name }} would not fail over if node {{ $labels.node }} went down"
          description: "See: migd doctor {{ $labels.node }}"

      - alert: MigdJobRestarting
        expr: sum by (job, name) (increase(migd_job_restarts_total[15m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "Job {{ $labels.name }} was restarted more than three times in 15 minutes"
          description: "See: migd logs --tail 50 {{ $labels.name }}"

      - alert: MigdMigrationsFailing
        expr: sum by (job, node) (increase(migd_migrations_total{outcome=~"aborted|failed|unknown"}[15m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "More than three migrations from node {{ $labels.node }} failed in 15 minutes"
          description: "See: migd history --since 15m"

      - alert: MigdLongDowntime
        expr: |
          increase(migd_migration_downtime_seconds_count[15m])
            > ignoring (le) increase(migd_migration_downtime_seconds_bucket{le=~"1|1\\.0"}[15m])
        labels:
          severity: info
        annotations:
          summary: "A migration from node {{ $labels.node }} paused its job for more than a second"
          description: "See: migd history --since 15m"
