# Alert rules for Prometheus. See docs/operating/monitoring.md. Their unit tests are in test/deploy/alerts.yaml.
groups:
  # The problems of health. `pgquorum status` names the node and the cause.
  - name: pgquorum-problems
    rules:
      # Each process reports the problems that it sees. With `max` one process is enough. With `min` all must agree, so
      # that a single process which is cut off wakes nobody.
      - record: cluster_code:pgquorum_problems:max
        expr: max by (cluster, code) (pgquorum_problems)
      - record: cluster_code:pgquorum_problems:min
        expr: min by (cluster, code) (pgquorum_problems)

      - alert: PgquorumUnavailable
        expr: cluster_code:pgquorum_problems:min{code="no_writable_node"} > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: No node of cluster {{ $labels.cluster }} accepts writes.
          runbook_url: docs/operating/README.md#a-node-does-not-answer

      # All processes must agree here too. Searches fail whenever reads do.
      - alert: PgquorumShardsUnavailable
        expr: |
          max by (cluster, collection, requests) (pgquorum_unavailable_shards{requests=~"reads|writes"})
          and on (cluster, requests) min by (cluster, requests) (pgquorum_unavailable) > 0
          unless on (cluster) cluster_code:pgquorum_problems:min{code="no_writable_node"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: In {{ $value }} shards of {{ $labels.collection }}, {{ $labels.requests }} fail.
          runbook_url: docs/operating/health.md#what-does-not-work-now

      - alert: PgquorumCannotDecide
        expr: cluster_code:pgquorum_problems:min{code=~"too_few_voters|no_leader"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Cluster {{ $labels.cluster }} can make no decisions ({{ $labels.code }}).
          runbook_url: docs/operating/decisions.md#what-needs-which-nodes

      - alert: PgquorumShardsWithoutWriter
        expr: cluster_code:pgquorum_problems:max{code=~"no_writer|shards_without_writer"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: A writer in cluster {{ $labels.cluster }} takes no writes.
          runbook_url: docs/concepts/leased-collections.md#when-a-writer-fails

      - alert: PgquorumTransactionInDoubt
        expr: cluster_code:pgquorum_problems:max{code="transaction_in_doubt"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A transaction in cluster {{ $labels.cluster }} is in doubt, and holds its locks.
          runbook_url: docs/operating/transactions.md

      - alert: PgquorumDiskFull
        expr: cluster_code:pgquorum_problems:max{code="node_disk_full"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The disk of a node in cluster {{ $labels.cluster }} is full.
          runbook_url: docs/operating/README.md#wal-grows-or-a-disk-is-full

      - alert: PgquorumKafkaUnavailable
        expr: cluster_code:pgquorum_problems:max{code="kafka_unavailable"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Replicators of cluster {{ $labels.cluster }} cannot use Kafka, so changes do not reach other nodes.
          runbook_url: docs/operating/README.md#kafka-is-down

      - alert: PgquorumNodeDown
        expr: cluster_code:pgquorum_problems:max{code=~"node_unreachable|node_suspected|node_declared_down"} > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A node of cluster {{ $labels.cluster }} does not answer ({{ $labels.code }}).
          runbook_url: docs/operating/README.md#a-node-does-not-answer

      - alert: PgquorumNodeCannotWrite
        expr: cluster_code:pgquorum_problems:max{code=~"node_read_only|node_commits_hang"} > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A node of cluster {{ $labels.cluster }} cannot write ({{ $labels.code }}).
          runbook_url: docs/operating/health.md#a-node-that-cannot-write

      - alert: PgquorumReplicatorMissing
        expr: cluster_code:pgquorum_problems:max{code="node_silent"} > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: No replicator works for a node of cluster {{ $labels.cluster }}.
          runbook_url: docs/operating/running.md#starts-stops-upgrades

      - alert: PgquorumReplicationLags
        expr: cluster_code:pgquorum_problems:max{code=~"edge_down|edge_starting|edge_lagging|changes_parked"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Changes in cluster {{ $labels.cluster }} do not arrive in time ({{ $labels.code }}).
          runbook_url: docs/operating/README.md#replication-lags

      - alert: PgquorumCatchingUpSlowly
        expr: cluster_code:pgquorum_problems:max{code=~"edge_resync|node_returning"} > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: A node of cluster {{ $labels.cluster }} has been catching up for an hour ({{ $labels.code }}).
          runbook_url: docs/operating/resync.md#resync

      - alert: PgquorumWalOverBudget
        expr: cluster_code:pgquorum_problems:max{code="wal_over_budget"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A node of cluster {{ $labels.cluster }} keeps more WAL than its budget.
          runbook_url: docs/operating/resync.md#wal-for-dead-peers

      - alert: PgquorumClockDrift
        expr: cluster_code:pgquorum_problems:max{code="clock_drift"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The clock of a node in cluster {{ $labels.cluster }} is wrong.
          runbook_url: docs/operating/health.md#clocks

      - alert: PgquorumCollectionPaused
        expr: cluster_code:pgquorum_problems:max{code="collection_paused"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A node of cluster {{ $labels.cluster }} cannot apply the changes of a collection.
          runbook_url: docs/operating/tables.md#paused-collections

      - alert: PgquorumDeadLetters
        expr: cluster_code:pgquorum_problems:max{code="dead_letters"} > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A node of cluster {{ $labels.cluster }} has refused changes, and differs from the others.
          runbook_url: docs/operating/tables.md#dead-letters

      # The rate is an average over 5 minutes already, so a short burst must not be waited out.
      - alert: PgquorumWritesLost
        expr: max by (cluster, collection) (pgquorum_lost_writes_per_minute{tolerated="false"})
        labels: { severity: warning, code: writes_lost }
        annotations:
          summary: Table {{ $labels.collection }} loses {{ $value }} writes per minute in conflicts.
          description: >-
            Write each row on one node, or use a leased collection, transactions with locking reads at quorum,
            If-Match, CRDT counters or a resolver.
          runbook_url: docs/concepts/conflicts.md#lost-writes

      - alert: PgquorumRowsClash
        expr: cluster_code:pgquorum_problems:max{code=~"unique_clash|rows_orphaned"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Rows in cluster {{ $labels.cluster }} do not fit together ({{ $labels.code }}).
          runbook_url: docs/operating/clashes.md

      - alert: PgquorumNodesDiffer
        expr: cluster_code:pgquorum_problems:max{code="nodes_differ"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Nodes of cluster {{ $labels.cluster }} differ, and were not repaired.
          runbook_url: docs/operating/verify.md#differences-in-health

      - alert: PgquorumSchemaTrouble
        expr: cluster_code:pgquorum_problems:max{code=~"schemas_differ|node_closed|index_invalid"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Schema changes in cluster {{ $labels.cluster }} need attention ({{ $labels.code }}).
          runbook_url: docs/operating/schema-changes.md

      - alert: PgquorumBackupMissing
        expr: cluster_code:pgquorum_problems:max{code=~"backup_failed|backup_overdue"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A scheduled backup of cluster {{ $labels.cluster }} is missing ({{ $labels.code }}).
          runbook_url: docs/operating/backup-schedule.md#when-it-fails

      - alert: PgquorumArchiveBehind
        expr: cluster_code:pgquorum_problems:max{code=~"archive_behind|archive_broken"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The latest changes of cluster {{ $labels.cluster }} cannot be restored ({{ $labels.code }}).
          runbook_url: docs/operating/archive.md#watching-it

      - alert: PgquorumSearchesSlow
        expr: cluster_code:pgquorum_problems:max{code=~"search_memory_full|codes_unreadable|sql_needs_index"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Searches in cluster {{ $labels.cluster }} are slower than they need be ({{ $labels.code }}).
          runbook_url: docs/operating/health.md#vector-indexes

      # Every problem for which no rule above is pending or firing. So it must be the last rule of this group.
      - alert: PgquorumOtherProblem
        expr: |
          cluster_code:pgquorum_problems:max > 0
          unless on (cluster, code) ALERTS{alertname=~"Pgquorum.+", alertname!="PgquorumOtherProblem"}
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Health of cluster {{ $labels.cluster }} reports {{ $labels.code }}.
          runbook_url: docs/operating/health.md#problems

  - name: pgquorum-processes
    rules:
      - alert: PgquorumNoMetrics
        expr: |
          group by (cluster) (last_over_time(pgquorum_health[1d])) unless group by (cluster) (pgquorum_health)
          or absent(last_over_time(pgquorum_health[1d]))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No process of {{ or $labels.cluster "any cluster" }} reports, so no other alert can fire.
          runbook_url: docs/operating/monitoring.md#no-metrics-arrive

      - alert: PgquorumProcessDown
        expr: up{job=~"pgquorum-.+"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Prometheus gets no metrics from {{ $labels.job }} at {{ $labels.instance }}.
          runbook_url: docs/operating/monitoring.md#no-metrics-arrive

      # Loops also wait for a node that is down, which has its own alert.
      - alert: PgquorumLoopFails
        expr: |
          pgquorum_loop_running == 0
          unless on (cluster) cluster_code:pgquorum_problems:max{code="node_unreachable"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The loop "{{ $labels.loop }}" of the replicator at {{ $labels.instance }} does not run.
          runbook_url: docs/operating/monitoring.md#a-loop-fails

      - alert: PgquorumLoopRestarts
        expr: |
          increase(pgquorum_loop_restarts_total[10m]) > 3
          unless on (job, instance, loop) max_over_time(pgquorum_loop_running[10m]) == 0
          unless on (cluster) cluster_code:pgquorum_problems:max{code="node_unreachable"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The loop "{{ $labels.loop }}" of the replicator at {{ $labels.instance }} fails again and again.
          runbook_url: docs/operating/monitoring.md#a-loop-fails

      - alert: PgquorumHttpRequestsFail
        expr: |
          sum by (cluster) (rate(pgquorum_http_request_seconds_count{route=~"/v1/.+", status=~"5.."}[5m]))
          / sum by (cluster) (rate(pgquorum_http_request_seconds_count{route=~"/v1/.+"}[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: In cluster {{ $labels.cluster }}, {{ $value | humanizePercentage }} of the HTTP requests fail.
          runbook_url: docs/operating/README.md#requests-are-refused

      - alert: PgquorumGrpcCallsFail
        expr: |
          sum by (cluster) (
            rate(pgquorum_grpc_request_seconds_count{code=~"UNKNOWN|INTERNAL|UNAVAILABLE|DEADLINE_EXCEEDED"}[5m])
          ) / sum by (cluster) (rate(pgquorum_grpc_request_seconds_count[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: In cluster {{ $labels.cluster }}, {{ $value | humanizePercentage }} of the gRPC calls fail.
          runbook_url: docs/operating/README.md#requests-are-refused

      - alert: PgquorumConnectionsExhausted
        expr: pgquorum_pool_connections{state="waiting"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Requests at {{ $labels.instance }} wait for a connection to node {{ $labels.node }}.
          runbook_url: docs/operating/running.md#connections

      - alert: PgquorumUpgradeUnfinished
        expr: max by (cluster) (pgquorum_upgrade_unfinished) == 1
        for: 24h
        labels: { severity: warning }
        annotations:
          summary: Cluster {{ $labels.cluster }} runs a new release, but its version has not been raised for a day.
          runbook_url: docs/operating/upgrades.md#raising-the-version

  - name: pgquorum-data
    rules:
      # Half of the max_slot_wal_keep_size of the examples. Change it if yours is another.
      - alert: PgquorumWalGrows
        expr: max by (cluster, node, slot) (pgquorum_wal_kept_bytes) > 8 * 1024 ^ 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node }} keeps {{ $value | humanize1024 }}B of WAL for slot {{ $labels.slot }}.
          runbook_url: docs/operating/README.md#wal-grows-or-a-disk-is-full

      # A counter has no series until it rises, and increase() does not see its first value. The second line does.
      - alert: PgquorumDifferencesFound
        expr: |
          group by (cluster, collection) (
            increase(pgquorum_verify_differences_total[1h]) > 0
            or (pgquorum_verify_differences_total > 0 unless pgquorum_verify_differences_total offset 1h)
          )
        labels: { severity: warning }
        annotations:
          summary: Verification found rows of {{ $labels.collection }} that differed between nodes.
          runbook_url: docs/operating/verify.md#all-the-time

      - alert: PgquorumResolverFails
        expr: |
          group by (cluster, collection) (
            increase(pgquorum_resolver_failures_total[1h]) > 0
            or (pgquorum_resolver_failures_total > 0 unless pgquorum_resolver_failures_total offset 1h)
          )
        labels: { severity: warning }
        annotations:
          summary: The resolver of {{ $labels.collection }} has failed, and conflicts stay open.
          runbook_url: docs/guides/resolvers.md#when-it-fails
