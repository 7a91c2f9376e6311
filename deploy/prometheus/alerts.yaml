# Alert rules for a cluster that `corfu console` watches. What each means: docs/operations.md.
groups:
  - name: corfu
    rules:
      - alert: CorfuConsoleDown
        expr: up{job="corfu"} == 0
        for: 2m
        annotations:
          summary: No metrics of the log come from {{ $labels.instance }}
      - alert: CorfuNobodyLeads
        expr: sum by (instance) (corfu_paxos_leader) < 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No replica leads, nothing can be appended (corfu status)
      - alert: CorfuDegraded
        expr: corfu_problems > 0
        for: 5m
        annotations:
          summary: The log is degraded ({{ $value }} problems, corfu status names them)
      - alert: CorfuUnitDown
        expr: corfu_unit_up == 0
        for: 5m
        annotations:
          summary: Unit {{ $labels.unit }} does not answer
      - alert: CorfuDiskFillsUp
        expr: corfu_unit_free_bytes < 10e9 or predict_linear(corfu_unit_free_bytes[6h], 86400) < 0
        for: 10m
        annotations:
          summary: The disk of unit {{ $labels.unit }} is full within a day (corfu trim, or another unit)
      - alert: CorfuDiskSlow
        expr: corfu_commit_seconds > 0.1
        for: 5m
        annotations:
          summary: The disk of {{ $labels.server }} takes {{ $value | humanizeDuration }} for a commit
      - alert: CorfuHoles
        expr: corfu_holes > 0
        for: 2m
        annotations:
          summary: Readers wait at a hole that does not close (corfu holes names what it waits for)
      - alert: CorfuGroupBehind
        expr: corfu_group_lag_seconds > 300
        for: 5m
        annotations:
          summary: Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind (corfu group show)
      - alert: CorfuKafkaLeaderless
        expr: corfu_kafka_leaderless_partitions > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No Kafka gateway leads {{ $value }} partitions (corfu top)
      - alert: CorfuKafkaUnknown
        expr: corfu_kafka_known == 0
        for: 5m
        annotations:
          summary: The console cannot tell how the Kafka gateways are (its page says why)
      - alert: CorfuAppendsSlow
        expr: corfu_write_p99_seconds > 1
        for: 5m
        annotations:
          summary: Slow writes take more than a second (corfu top)
      - alert: CorfuDatagramsLost
        expr: sum by (instance) (rate(corfu_datagrams_retransmitted_total[5m])) / sum by (instance) (rate(corfu_datagrams_sent_total[5m])) > 0.05
        for: 10m
        annotations:
          summary: More than 5 % is sent again, as if the network lost it
