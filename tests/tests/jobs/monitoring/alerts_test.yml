# Node a and its job are fine. Node b and its job have every problem.
rule_files: [../../../../packaging/monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="migd",instance="a"}', values: 1x30}
      - {series: 'migd_store_up{node="a"}', values: 1x30}
      - {series: 'migd_certificate_expiry_timestamp_seconds{node="a"}', values: 9000000x30}
      - {series: 'migd_node_memory_size_bytes{node="a"}', values: 100x30}
      - {series: 'migd_node_memory_available_bytes{node="a"}', values: 11x30}
      - {series: 'migd_node_cpus{node="a"}', values: 2x30}
      - {series: 'migd_node_runnable_tasks{node="a"}', values: 4x30}
      - {series: 'migd_job_health{node="a",name="fine",state="unhealthy"}', values: 0x30}
      - {series: 'migd_job_restarts_total{node="a",name="fine"}', values: 9x20 10x10}
      - {series: 'migd_migrations_total{node="a",outcome="refused"}', values: 0+1x30}
      - {series: 'migd_migration_downtime_seconds_count{node="a"}', values: 0x20 1x10}
      - {series: 'migd_migration_downtime_seconds_bucket{node="a",le="1"}', values: 0x20 1x10}
      - {series: 'migd_disk_size_bytes{node="a",disk="state"}', values: 100x30}
      - {series: 'migd_disk_available_bytes{node="a",disk="state"}', values: 11x30}
      - {series: 'migd_disk_full{node="a",disk="state"}', values: 0x30}
      - {series: 'migd_job_waiting{node="a",name="fine"}', values: 0x30}
      - {series: 'migd_job_volumes{node="a",name="fine",state="full"}', values: 0x30}
      - {series: 'migd_job_volumes{node="a",name="fine",state="failed"}', values: 0x30}
      - {series: 'migd_job_standby_age_seconds{node="a",name="fine"}', values: 60x30}
      - {series: 'migd_job_standby_interval_seconds{node="a",name="fine"}', values: 30x30}
      - {series: 'migd_job_failover_ready{node="a",name="fine"}', values: 1x26 0x3}
      - {series: 'migd_peer_down{node="a",peer="b"}', values: 1x30}
      - {series: 'up{job="migd",instance="b"}', values: 0x30}
      - {series: 'migd_store_up{node="b"}', values: 0x30}
      - {series: 'migd_certificate_expiry_timestamp_seconds{node="b"}', values: 900000x30}
      - {series: 'migd_node_memory_size_bytes{node="b"}', values: 100x30}
      - {series: 'migd_node_memory_available_bytes{node="b"}', values: 9x30}
      - {series: 'migd_node_cpus{node="b"}', values: 2x30}
      - {series: 'migd_node_runnable_tasks{node="b"}', values: 5x30}
      - {series: 'migd_job_health{node="b",name="broken",state="unhealthy"}', values: 1x30}
      - {series: 'migd_job_restarts_total{node="b",name="broken"}', values: 0+1x30}
      - {series: 'migd_migrations_total{node="b",outcome="failed"}', values: 0+1x30}
      - {series: 'migd_migration_downtime_seconds_count{node="b"}', values: 0x20 1x10}
      - {series: 'migd_migration_downtime_seconds_bucket{node="b",le="1"}', values: 0x30}
      - {series: 'migd_disk_size_bytes{node="b",disk="state"}', values: 100x30}
      - {series: 'migd_disk_available_bytes{node="b",disk="state"}', values: 0x30}
      - {series: 'migd_disk_full{node="b",disk="state"}', values: 1x30}
      - {series: 'migd_job_waiting{node="b",name="broken"}', values: 1x30}
      - {series: 'migd_job_volumes{node="b",name="broken",state="full"}', values: 1x30}
      - {series: 'migd_job_volumes{node="b",name="broken",state="failed"}', values: 1x30}
      - {series: 'migd_job_standby_age_seconds{node="b",name="broken"}', values: 0+60x30}
      - {series: 'migd_job_standby_interval_seconds{node="b",name="broken"}', values: 30x30}
      - {series: 'migd_job_failover_ready{node="b",name="broken"}', values: 0x30}
    promql_expr_test:
      - expr: max without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="MigdDaemonDown",instance="b",job="migd"}', value: 1}
          - {labels: '{alertname="MigdNodeUnreachable",peer="b"}', value: 1}
          - {labels: '{alertname="MigdStoreUnreachable",node="b"}', value: 1}
          - {labels: '{alertname="MigdCertificateExpiring",node="b"}', value: 1}
          - {labels: '{alertname="MigdNodeMemoryLow",node="b"}', value: 1}
          - {labels: '{alertname="MigdDiskLow",node="b"}', value: 1}
          - {labels: '{alertname="MigdDiskFull",node="b"}', value: 1}
          - {labels: '{alertname="MigdJobWaiting",node="b",name="broken"}', value: 1}
          - {labels: '{alertname="MigdVolumeFull",node="b",name="broken",state="full"}', value: 1}
          - {labels: '{alertname="MigdVolumeFailed",node="b",name="broken",state="failed"}', value: 1}
          - {labels: '{alertname="MigdNodeOverloaded",node="b"}', value: 1}
          - {labels: '{alertname="MigdJobUnhealthy",name="broken"}', value: 1}
          - {labels: '{alertname="MigdStandbyOutdated",node="b",name="broken"}', value: 1}
          - {labels: '{alertname="MigdFailoverBlocked",node="b",name="broken"}', value: 1}
          - {labels: '{alertname="MigdJobRestarting",name="broken"}', value: 1}
          - {labels: '{alertname="MigdMigrationsFailing",node="b"}', value: 1}
          - {labels: '{alertname="MigdLongDowntime",node="b"}', value: 1}
