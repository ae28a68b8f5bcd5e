# Prometheus alert rules for pgcapture. docs/alerts.md explains the setup, and has a runbook for each alert.
#
# Scrape each cluster with its own job, whose name starts with "pgcapture".
#
# Conventions that the Helm chart and the tests rely on:
# - Every selector has the same job matcher. The chart replaces it with the job of one release.
# - A threshold in minutes is written as N * 60. The tests replace the 60 with a smaller factor.
# - The tests shorten a range that is written in seconds, and keep the others.
#
# Alerts about a source, consumer, sink or replica drop the instance label, so they continue across a failover.

groups:
  - name: pgcapture-cluster
    rules:
      - alert: PgcaptureMetricsMissing
        expr: |
          absent(up{job=~"pgcapture.*"})
          or (
            group by (job) (last_over_time(up{job=~"pgcapture.*"}[1h]))
            unless on (job) up{job=~"pgcapture.*"}
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus has no scrape targets for {{ or $labels.job "pgcapture" }}.
          runbook: docs/alerts.md#pgcapturemetricsmissing

      - alert: PgcaptureScrapeFailing
        expr: up{job=~"pgcapture.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot read the metrics of {{ $labels.instance }}.
          runbook: docs/alerts.md#pgcapturescrapefailing

      - alert: PgcaptureMemberDown
        expr: max by (job, member) (pgcapture_cluster_member_up{job=~"pgcapture.*"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.member }} of {{ $labels.job }} sends no heartbeats.
          runbook: docs/alerts.md#pgcapturememberdown

      # Starts from `up`, which remains when every node is down.
      - alert: PgcaptureNoLeader
        expr: |
          group by (job) (up{job=~"pgcapture.*"})
          unless on (job) pgcapture_raft_is_leader{job=~"pgcapture.*"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No node of {{ $labels.job }} reports that it is the leader. Without a leader, nothing is captured.
          runbook: docs/alerts.md#pgcapturenoleader

      - alert: PgcaptureSeveralLeaders
        expr: sum by (job) (pgcapture_raft_is_leader{job=~"pgcapture.*"}) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The job {{ $labels.job }} scrapes {{ $value }} clusters, so one can hide the failure of another.
          runbook: docs/alerts.md#pgcaptureseveralleaders

      # A rolling restart of five nodes causes at most five elections.
      - alert: PgcaptureFrequentElections
        expr: max by (job) (changes(pgcapture_raft_term{job=~"pgcapture.*"}[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The cluster {{ $labels.job }} had at least {{ $value }} elections in 15 minutes.
          runbook: docs/alerts.md#pgcapturefrequentelections

  - name: pgcapture-nodes
    rules:
      - alert: PgcaptureNodeRestarting
        expr: resets(process_cpu_seconds_total{job=~"pgcapture.*"}[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} restarted {{ $value }} times in 30 minutes.
          runbook: docs/alerts.md#pgcapturenoderestarting

      - alert: PgcaptureDiskLow
        # Only a node that stores a change log warns. Every node needs space for the cluster state.
        expr: |
          max by (job, instance) (pgcapture_source_warning{job=~"pgcapture.*", code="PGC-L10"}) == 1
          or max by (job, instance) (
            pgcapture_data_dir_free_bytes{job=~"pgcapture.*"}
              < clamp_max(pgcapture_data_dir_size_bytes{job=~"pgcapture.*"} * 0.05, 1024 ^ 3)
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full. Capture stops when it is full.
          runbook: docs/alerts.md#pgcapturedisklow

      - alert: PgcaptureMemoryPressure
        expr: increase(pgcapture_memory_waits_total{job=~"pgcapture.*"}[3m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} is delaying work to stay within its memory limit.
          runbook: docs/alerts.md#pgcapturememorypressure

      - alert: PgcaptureCertificateExpiring
        expr: pgcapture_certificate_expires_timestamp_seconds{job=~"pgcapture.*"} - time() < 14 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook: docs/alerts.md#pgcapturecertificateexpiring

  - name: pgcapture-sources
    rules:
      # Every node reports the epoch, so this also finds a source that no node owns.
      - alert: PgcaptureSourceDown
        expr: |
          group by (job, source) (pgcapture_slot_epoch{job=~"pgcapture.*"})
          unless on (job, source) pgcapture_slot_state{job=~"pgcapture.*", state=~"following|catching_up|paused"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The source {{ $labels.source }} is not being captured, and PostgreSQL may be retaining WAL for it.
          runbook: docs/alerts.md#pgcapturesourcedown

      - alert: PgcaptureSourcePaused
        expr: max by (job, source) (pgcapture_slot_state{job=~"pgcapture.*", state="paused"}) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The source {{ $labels.source }} is paused, and PostgreSQL retains WAL for it.
          runbook: docs/alerts.md#pgcapturesourcepaused

      # The received position advances even while the captured tables are idle. A paused source has its own alert.
      - alert: PgcaptureSourceStalled
        expr: |
          group by (job, source) (
            changes(pgcapture_slot_received_lsn_bytes{job=~"pgcapture.*"}[300s]) == 0
            and pgcapture_slot_wal_retained_bytes{job=~"pgcapture.*"}
              - min_over_time(pgcapture_slot_wal_retained_bytes{job=~"pgcapture.*"}[300s]) > 64 * 1024
          )
          unless on (job, source) pgcapture_slot_state{job=~"pgcapture.*", state="paused"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: PostgreSQL is writing WAL, but the position of the source {{ $labels.source }} does not advance.
          runbook: docs/alerts.md#pgcapturesourcestalled

      # The age alone is also high in an idle database, whenever another database of the server writes WAL.
      - alert: PgcaptureSourceLagging
        expr: |
          max by (job, source) (
            pgcapture_slot_lag_seconds{job=~"pgcapture.*"} > 5 * 60
            and pgcapture_slot_lag_bytes{job=~"pgcapture.*"} > 16 * 1024 ^ 2
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The capture of {{ $labels.source }} is {{ $value | humanizeDuration }} behind.
          runbook: docs/alerts.md#pgcapturesourcelagging

      - alert: PgcaptureSourceWarning
        expr: max by (job, source, code) (pgcapture_source_warning{job=~"pgcapture.*", code!="PGC-L10"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The source {{ $labels.source }} has the warning {{ $labels.code }}.
          runbook: docs/alerts.md#pgcapturesourcewarning

      # The limit is 0 on the nodes that do not own the source, and for a source without a limit.
      - alert: PgcaptureRetainedWalHigh
        expr: |
          max by (job, source) (
            pgcapture_slot_wal_retained_bytes{job=~"pgcapture.*"} / (pgcapture_slot_wal_guard_bytes{job=~"pgcapture.*"} > 0)
          ) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The retained WAL of {{ $labels.source }} is at {{ $value | humanizePercentage }} of its limit.
          runbook: docs/alerts.md#pgcaptureretainedwalhigh

      # The forecast uses the last five minutes, so `for` is longer: a single burst must not page.
      - alert: PgcaptureRetainedWalNearLimit
        expr: |
          group by (job, source) (
            pgcapture_slot_wal_seconds_to_guard{job=~"pgcapture.*"} < 30 * 60
            or pgcapture_slot_wal_retained_bytes{job=~"pgcapture.*"} / (pgcapture_slot_wal_guard_bytes{job=~"pgcapture.*"} > 0) > 0.9
          )
        for: 6m
        labels: {severity: critical}
        annotations:
          summary: The retained WAL of {{ $labels.source }} is above 90% of its limit, or will reach it within 30 minutes.
          runbook: docs/alerts.md#pgcaptureretainedwalnearlimit

      # increase() misses a gap that a new owner declares before its first scrape. The last term finds that gap.
      - alert: PgcaptureGap
        expr: |
          group by (job, source) (
            pgcapture_gap_open{job=~"pgcapture.*"} > 0
            or increase(pgcapture_gaps_total{job=~"pgcapture.*"}[1h]) > 0
            or (
              pgcapture_gaps_total{job=~"pgcapture.*"} > 0
              unless last_over_time(pgcapture_gaps_total{job=~"pgcapture.*"}[1d] offset 1h)
            )
          )
        labels: {severity: critical}
        annotations:
          summary: Changes of {{ $labels.source }} were lost.
          runbook: docs/alerts.md#pgcapturegap

      - alert: PgcaptureChangeLogCorrupt
        expr: |
          increase(pgcapture_log_corruptions_total{job=~"pgcapture.*"}[1h]) > 0
          or (
            pgcapture_log_corruptions_total{job=~"pgcapture.*"} > 0
            unless last_over_time(pgcapture_log_corruptions_total{job=~"pgcapture.*"}[1d] offset 1h)
          )
        labels: {severity: critical}
        annotations:
          summary: The change log of {{ $labels.source }} on {{ $labels.instance }} is corrupt.
          runbook: docs/alerts.md#pgcapturechangelogcorrupt

  - name: pgcapture-consumers
    rules:
      - alert: PgcaptureConsumerLagging
        expr: max by (job, stream, consumer) (pgcapture_consumer_lag_seconds{job=~"pgcapture.*"} > 5 * 60)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The consumer {{ $labels.stream }}/{{ $labels.consumer }} lags by {{ $value | humanizeDuration }}.
          runbook: docs/alerts.md#pgcaptureconsumerlagging

      # Starts from the lag, because a node forgets when it last saw a consumer when it restarts. Logical
      # replicas and sinks have their own alerts.
      - alert: PgcaptureConsumerDisconnected
        expr: |
          group by (job, stream, consumer) (pgcapture_consumer_lag_bytes{job=~"pgcapture.*", consumer!~"replica:.*|sink[.].*"})
          unless on (job, stream, consumer) time() - pgcapture_consumer_last_seen_timestamp_seconds{job=~"pgcapture.*"} < 10 * 60
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: The consumer {{ $labels.stream }}/{{ $labels.consumer }} has had no session for at least 20 minutes.
          runbook: docs/alerts.md#pgcaptureconsumerdisconnected

      - alert: PgcaptureConsumerOvertaken
        expr: max by (job, stream, consumer) (pgcapture_consumer_overtaken{job=~"pgcapture.*"}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Retention has deleted changes that the consumer {{ $labels.stream }}/{{ $labels.consumer }} has not read.
          runbook: docs/alerts.md#pgcaptureconsumerovertaken

      # A former leader keeps its last values of the dump gauges, so only the leader's values count.
      - alert: PgcaptureDumpStalled
        expr: |
          max by (job, stream, consumer) (
            pgcapture_dump_progress_ratio{job=~"pgcapture.*"} < 1
            and changes(pgcapture_dump_progress_ratio{job=~"pgcapture.*"}[15m]) == 0
            and on (job, instance) pgcapture_raft_is_leader{job=~"pgcapture.*"} == 1
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The dump for {{ $labels.stream }}/{{ $labels.consumer }} is stalled at {{ $value | humanizePercentage }}.
          runbook: docs/alerts.md#pgcapturedumpstalled

      # A failed dump stays on record, so the alert compares the count with that of an hour ago.
      - alert: PgcaptureDumpFailed
        expr: |
          max by (job) (
            pgcapture_dumps{job=~"pgcapture.*", state="failed"}
            and on (job, instance) pgcapture_raft_is_leader{job=~"pgcapture.*"} == 1
          )
          > (
            max by (job) (
              pgcapture_dumps{job=~"pgcapture.*", state="failed"} offset 1h
              and on (job, instance) pgcapture_raft_is_leader{job=~"pgcapture.*"} offset 1h == 1
            )
            or 0 * group by (job) (up{job=~"pgcapture.*"})
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A dump of {{ $labels.job }} has failed in the last hour.
          runbook: docs/alerts.md#pgcapturedumpfailed

  - name: pgcapture-sinks
    rules:
      - alert: PgcaptureSinkDown
        expr: max by (job, sink) (pgcapture_sink_state{job=~"pgcapture.*", state!~"running|paused"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The sink {{ $labels.sink }} is not writing to its target.
          runbook: docs/alerts.md#pgcapturesinkdown

      # A sink may hold a batch for its flush_interval, which is at most 15 minutes.
      - alert: PgcaptureSinkLagging
        expr: max by (job, sink) (pgcapture_sink_lag_seconds{job=~"pgcapture.*"}) > 16 * 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The sink {{ $labels.sink }} lags by {{ $value | humanizeDuration }}.
          runbook: docs/alerts.md#pgcapturesinklagging

      # Dead letters also make a table stale. The long `for` leaves time for an automatic resync.
      - alert: PgcaptureSinkStale
        expr: max by (job, sink) (pgcapture_sink_stale_tables{job=~"pgcapture.*"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Tables in the target of the sink {{ $labels.sink }} differ from the source and need a resync.
          runbook: docs/alerts.md#pgcapturesinkstale

      - alert: PgcaptureReplicaDown
        expr: max by (job, replica) (pgcapture_replica_state{job=~"pgcapture.*", state!~"following|copying|paused"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The logical replica {{ $labels.replica }} is not applying changes.
          runbook: docs/alerts.md#pgcapturereplicadown

      # The join ignores dump sources, and the last value on a node that no longer runs the replica.
      - alert: PgcaptureReplicaLagging
        expr: |
          max by (job, replica) (
            pgcapture_replica_lag_seconds{job=~"pgcapture.*"} > 5 * 60
            and on (job, instance, replica) pgcapture_replica_state{job=~"pgcapture.*", state="following"} == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The logical replica {{ $labels.replica }} lags by {{ $value | humanizeDuration }}.
          runbook: docs/alerts.md#pgcapturereplicalagging

      - alert: PgcaptureReplicaMayDiffer
        expr: max by (job, replica) (pgcapture_replica_may_differ{job=~"pgcapture.*"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The logical replica {{ $labels.replica }} differs or may differ from its source.
          runbook: docs/alerts.md#pgcapturereplicamaydiffer
