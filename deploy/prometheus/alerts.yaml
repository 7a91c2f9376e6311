# Alert rules for a cluster monitored by `corfu console`. See docs/reference/metrics.md.
groups:
  - name: corfu
    rules:
      - alert: CorfuConsoleDown
        expr: up{job="corfu"} == 0
        for: 2m
        # The console may have failed together with the cluster, and no other alert would fire.
        labels: {severity: critical}
        annotations:
          summary: Cannot scrape the log's metrics from {{ $labels.instance }}
      - alert: CorfuUnreachable
        expr: corfu_reachable == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No sequencer replica responds, so the log is unavailable (see corfu status)
      - alert: CorfuNoLiveChain
        expr: corfu_live_chains == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No chain has a responding unit, so appends are unavailable (see corfu status)
      - alert: CorfuNearLimit
        expr: corfu_limit_used / corfu_limit_max >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The cluster has used 80 % of its limit of {{ $labels.limit }} (see corfu status)
      - alert: CorfuNobodyLeads
        expr: sum by (instance) (corfu_paxos_leader) < 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader, so appends are unavailable (see corfu status)
      # The omitted codes have the rules above. docs/reference/problems.md lists all codes.
      - alert: CorfuOutage
        expr: corfu_problem{severity="outage", code!~"no_leader|no_majority|no_writable_chain|all_chains_down"}
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Appends fail ({{ $labels.code }} of {{ $labels.subject }}, see corfu status)
      - alert: CorfuDegraded
        # Not by code: a server that keeps restarting changes its code faster than this fires.
        expr: corfu_problems > 0
        for: 5m
        annotations:
          summary: The log is degraded (problem count {{ $value }}, see corfu status)
      - alert: CorfuCopiesMisplaced
        expr: corfu_misplaced_chains > 0
        for: 15m
        annotations:
          summary: Copies share a machine or zone and have not been moved (chain count {{ $value }}, see corfu status)
      - alert: CorfuUnitDown
        expr: corfu_unit_up == 0 unless corfu_unit_maintenance == 1
        for: 5m
        annotations:
          summary: Unit {{ $labels.unit }} is not responding
      - alert: CorfuDiskFillsUp
        expr: corfu_unit_free_bytes < 10e9 or predict_linear(corfu_unit_free_bytes[6h], 86400) < 0
        for: 10m
        annotations:
          summary: The disk of unit {{ $labels.unit }} is nearly full or will fill within a day (delete records, or add a unit)
      - alert: CorfuClusterFillsUp
        expr: corfu_time_until_full_seconds < 86400
        for: 10m
        annotations:
          summary: All chains will be full within a day (delete records, or add a chain)
      - alert: CorfuTrimHeldBack
        expr: corfu_trim_held > 0
        for: 15m
        annotations:
          summary: Kafka gateways or topics hold back a trim or retention, so the log grows (see corfu status)
      - alert: CorfuArchiveUnavailable
        expr: corfu_archivers == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No archiver is running, so archived records cannot be read and the units fill up (see corfu status)
      - alert: CorfuArchiveIncomplete
        expr: corfu_archive_copies == 0 and corfu_archivers > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No running archiver has every file of the archive (see corfu status)
      - alert: CorfuArchiveCopiesMissing
        expr: corfu_archive_copies < corfu_archive_copies_wanted
        for: 15m
        annotations:
          summary: Files of the archive may lack copies on running archivers (count {{ $value }}, see corfu status)
      - alert: CorfuArchiveBehind
        expr: corfu_archive_lag_seconds > 1200
        for: 5m
        annotations:
          summary: The archive is {{ $value | humanizeDuration }} behind, so the units fill up (see corfu status)
      - alert: CorfuArchiverProblem
        expr: corfu_archiver_problem > 0
        for: 5m
        annotations:
          summary: Archiver {{ $labels.archiver }} reports a problem (see corfu status)
      - alert: CorfuArchiveDiskFillsUp
        expr: corfu_archiver_free_bytes < 10e9 or predict_linear(corfu_archiver_free_bytes[6h], 86400) < 0
        for: 10m
        annotations:
          summary: The disk of archiver {{ $labels.archiver }} is nearly full or will fill within a day (shorten a retention, or add space)
      - alert: CorfuArchivePaused
        expr: corfu_archive_paused > 0
        for: 6h
        annotations:
          summary: Retention and compaction are paused, so the archive grows (run corfu archive on)
      # This suits a daily backup. With `corfu backup --follow`, lower the limit to 600. A cluster
      # that has never had a backup lacks the metric.
      - alert: CorfuBackupOld
        expr: corfu_backup_age_seconds > 26 * 3600
        for: 5m
        annotations:
          summary: The last backup is {{ $value | humanizeDuration }} old (see corfu backup show)
      - alert: CorfuMirrorBehind
        expr: corfu_mirror_lag_seconds > 120
        for: 3m
        annotations:
          summary: Mirror {{ $labels.mirror }} is {{ $value | humanizeDuration }} behind its source (see corfu mirror show)
      - alert: CorfuMirrorNotCaughtUp
        expr: corfu_mirror_phase{phase=~"first_copy|unknown"} > 0
        for: 1h
        annotations:
          summary: Mirror {{ $labels.mirror }} has not caught up with its source for an hour (see corfu mirror show)
      - alert: CorfuDiskSlow
        expr: corfu_commit_seconds > 0.1
        for: 5m
        annotations:
          summary: The disk of {{ $labels.server }} takes {{ $value | humanizeDuration }} per commit
      - alert: CorfuOverloaded
        expr: corfu_overloaded > 0
        for: 10m
        annotations:
          summary: Server {{ $labels.server }} is overloaded (see corfu status)
      - alert: CorfuHoles
        expr: corfu_holes > 0
        for: 2m
        annotations:
          summary: Readers are blocked by a hole that is not being filled (see corfu holes)
      # A single crash or pause leaves the five-minute window before this fires.
      - alert: CorfuSlowClient
        expr: corfu_client_held_seconds > 10 and corfu_client_longest_hold_seconds > 0.075
        for: 6m
        annotations:
          summary: Program {{ $labels.program }} on {{ $labels.host }} keeps delaying the readers of its streams (see corfu holes)
      # A queue's cursor also lags behind jobs that are not yet due, so queues have their own alert.
      - alert: CorfuGroupBehind
        expr: corfu_group_lag_seconds > 300 unless on (instance, group) label_replace(corfu_queue_workers, "group", "$1.queue", "queue", "(.*)")
        for: 5m
        annotations:
          summary: Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind (see corfu group show)
      - alert: CorfuQueueBehind
        expr: corfu_queue_oldest_due_seconds > 300
        for: 5m
        annotations:
          summary: A job of queue {{ $labels.queue }} has waited {{ $value | humanizeDuration }} for a worker (see corfu queue show)
      - alert: CorfuQueueDeadLetters
        expr: corfu_queue_dead_jobs > corfu_queue_dead_jobs offset 15m
        annotations:
          summary: Queue {{ $labels.queue }} has new dead letters, {{ $value }} in total (see corfu queue replay --help)
      - alert: CorfuBacklogNotCounted
        expr: corfu_group_count_complete == 0
        for: 30m
        annotations:
          summary: The console cannot finish counting the backlog of {{ $labels.group }} (see corfu group show)
      # The lag exceeds what the topic received in five minutes. Each partition may end with a
      # transaction marker, which consumers do not commit.
      - alert: CorfuKafkaGroupBehind
        expr: corfu_kafka_group_lag_offsets > ignoring (group) group_left () (corfu_kafka_topic_offsets - corfu_kafka_topic_offsets offset 5m + corfu_kafka_topic_partitions)
        for: 5m
        annotations:
          summary: Kafka group {{ $labels.group }} is more than five minutes behind in topic {{ $labels.topic }} (lag {{ $value }}, see corfu top)
      - alert: CorfuKafkaLeaderless
        expr: corfu_kafka_leaderless_partitions > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Kafka partitions have no leading gateway (count {{ $value }}, see corfu top)
      - alert: CorfuKafkaUnknown
        expr: corfu_kafka_known == 0
        for: 5m
        annotations:
          summary: The console cannot read the state of the Kafka gateways (its page shows the reason)
      - alert: CorfuPulsarGatewaysDown
        expr: corfu_pulsar_gateways == 0 and max_over_time(corfu_pulsar_gateways[1h]) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No Pulsar gateway reports to the leader, although one did in the last hour
      - alert: CorfuPulsarFailing
        expr: rate(corfu_pulsar_failed_total[5m]) > 0
        for: 10m
        annotations:
          summary: Commands fail at the Pulsar gateway {{ $labels.gateway }} because of the cluster (see its log)
      - alert: CorfuCertificateExpiring
        expr: corfu_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        annotations:
          summary: The TLS certificate of {{ $labels.listener }} expires within 14 days (renew its files)
      - alert: CorfuJwksFailing
        expr: corfu_gateway_jwks_failing == 1
        for: 10m
        annotations:
          summary: The gateway {{ $labels.gateway }} cannot load the OAuth issuer's keys (see its log)
      - alert: CorfuAppendsSlow
        expr: corfu_write_p99_seconds > 1
        for: 5m
        annotations:
          summary: The p99 write latency is above one second (see corfu top)
      - alert: CorfuDatagramsLost
        expr: sum by (instance) (rate(corfu_datagrams_retransmitted_total[5m])) / sum by (instance) (rate(corfu_datagrams_sent_total[5m])) > 0.05
        for: 10m
        annotations:
          summary: More than 5 % of datagrams are retransmitted, which suggests packet loss
