# Prometheus' alert rules for Esker. Scrape each cluster as one job whose name begins with "esker".
# docs/operations/monitoring.md explains them.
groups:
  - name: esker-availability
    rules:
      - alert: EskerNodeDown
        expr: up{job=~"esker.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} does not respond to scrapes.'
          description: Check its process and its log.
      - alert: EskerClusterDown
        expr: max by (job) (up{job=~"esker.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node of {{ $labels.job }} responds to scrapes, so the other alerts are silent.
          description: Check the nodes, and the network between them and Prometheus.
      - alert: EskerStoreDown
        expr: min by (job, store, address) (esker_cluster_store_up) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Store {{ $labels.store }} at {{ $labels.address }} is silent or corrupt.
          description: Run `esker store show {{ $labels.store }}`, and restart or replace the store.
      - alert: EskerPlacementNoLeader
        expr: max by (job) (esker_placement_is_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Placement of {{ $labels.job }} has no leader, so there are no timestamps and no lookups.
          description: Start a majority of its members. `esker status` names those that are missing.
      - alert: EskerRegionsUnavailable
        expr: max by (job) (esker_cluster_regions_unavailable) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} regions of {{ $labels.job }} have no quorum or no leader.'
          description: Start the stores that are down. `esker status` names them.
      - alert: EskerRegionsWithoutLeader
        expr: esker_regions_without_leader > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} replicas on {{ $labels.instance }} know no leader.'
          description: Their regions have lost their quorum, or this node cannot reach the others. Run `esker status`.
      - alert: EskerRegionsUnderReplicated
        expr: max by (job) (esker_cluster_regions_under_replicated) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} regions of {{ $labels.job }} have too few live replicas.'
          description: Start the stores that are down, or add a store. `esker operator list` shows the repairs.
      - alert: EskerPlacementLeaderChanges
        expr: max by (job) (increase(esker_placement_leader_changes_total[15m])) >= 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader of placement of {{ $labels.job }} keeps changing.
          description: Check the members' disks, processors and network.
      - alert: EskerNodeRestarts
        expr: changes(process_start_time_seconds[30m]) > 2 and on (job, instance) esker_build_info
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes.'
          description: Its log says why it stopped.
  - name: esker-requests
    rules:
      - alert: EskerRequestsFailing
        expr: |
          sum by (job) (rate(esker_request_errors_total{reason!~"not_leader|stale_route|not_ready"}[5m]))
          / sum by (job) (rate(esker_requests_total[5m])) > 0.01
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} fail.'
          description: The graph "Errors by reason" shows why.
      - alert: EskerRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, method, le) (rate(esker_request_duration_seconds_bucket{
            method=~"Get|BatchGet|Prewrite|Commit|RawGet|RawBatchGet|RawPut|RawBatchPut|RawDelete"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 1 % of {{ $labels.method }} requests to {{ $labels.instance }} take over a second.
          description: Check the latency of log writes, write stalls and the processor.
      - alert: EskerTimestampsSlow
        expr: |
          histogram_quantile(0.99, sum by (job, le) (
            rate(esker_placement_request_duration_seconds_bucket{method="Tso"}[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 1 % of requests for timestamps to {{ $labels.job }} take over 0.1 s.
          description: Check the disk and processor of placement's leader.
      - alert: EskerDescriptorsLow
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) esker_build_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors.'
          description: Raise its limit of open files.
      # A node without TLS reports 0.
      - alert: EskerCertificateExpiring
        expr: (esker_tls_expiry_timestamp_seconds > 0) - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 14 days.
          description: Renew it. See "Changing certificates" in the manual.
      - alert: EskerCertificateExpiresToday
        expr: (esker_tls_expiry_timestamp_seconds > 0) - time() < 86400
        labels: {severity: critical}
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within a day, or has expired.
          description: Renew it now. Nobody can connect to a node whose certificate has expired.
      - alert: EskerCertificateNotReloaded
        expr: esker_tls_reload_failing > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot use a changed TLS file.'
          description: Its log names the file and the cause.
  - name: esker-storage
    rules:
      - alert: EskerDiskLow
        expr: esker_disk_available_bytes / esker_disk_capacity_bytes < 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is only {{ $value | humanizePercentage }} free.
          description: Add a store or disk space.
      - alert: EskerDiskFull
        expr: esker_stores_with_full_disk > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is full, and its store refuses data.
          description: Free some space. The store resumes by itself.
      - alert: EskerDiskSlow
        expr: |
          histogram_quantile(0.99, rate(esker_log_write_duration_seconds_bucket[5m])) > 0.5
          or esker_stores_with_slow_disk > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is slow.
          description: Check the disk, and what else uses it.
      - alert: EskerWritesStalled
        expr: rate(esker_engine_write_stall_seconds_total[5m]) > 0.01 or esker_engine_write_stalled > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: RocksDB holds up writes to the {{ $labels.engine }} engine of {{ $labels.instance }}.
          description: Compaction does not keep up. Write less, or add stores or faster disks.
      - alert: EskerDataCorrupt
        expr: |
          esker_store_damaged > 0 or max by (job, instance) (esker_region_replicas_damaged_total
            unless esker_region_replicas_damaged_total offset 1h) > 0
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} has found corrupt data.'
          description: Its log names the file or the replica. See "Disk failures" in the manual.
  - name: esker-transactions
    rules:
      - alert: EskerGcStuck
        expr: max by (job) (esker_gc_lag_seconds) > 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The safe point of {{ $labels.job }} is {{ $value | humanizeDuration }} behind.
          description: '`esker gc --show` names what holds it back.'
      - alert: EskerBackupOld
        expr: max by (job) (esker_backup_age_seconds) > 93600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The last backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old.
          description: '`esker status` names its location. Check the job that runs `esker backup create`.'
      - alert: EskerOldLock
        expr: max by (job) (esker_txn_oldest_lock_age_seconds) > 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A transaction in {{ $labels.job }} that holds a lock is {{ $value | humanizeDuration }} old.
          description: Run `esker txn locks --resolve`.
      - alert: EskerTimestampsAhead
        expr: max by (job) (esker_placement_timestamps_ahead_seconds) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Timestamps of {{ $labels.job }} are {{ $value | humanizeDuration }} ahead of the clock.
          description: Check the clocks of placement's members.
