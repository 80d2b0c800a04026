# Unit tests of the alert rules, for `promtool test rules`. A value is one minute. `AxN` is N + 1 times the value A.
rule_files: [../../deploy/helm/monitoring/alerts.yaml]
evaluation_interval: 1m
group_eval_order: [pgquorum-problems, pgquorum-processes, pgquorum-data]

tests:
  - name: these problems alert after 1 minute, each once, and until they end
    interval: 1m
    input_series:
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="no_writable_node"}', values: 0 1x11 0 }
      - series: pgquorum_problems{cluster="a", instance="g", code="transaction_in_doubt"}
        values: 0 1x11 0
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="node_disk_full"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="dead_letters"}', values: 0 1x11 0 }
    promql_expr_test:
      - eval_time: 1m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples: []
      - eval_time: 2m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples:
          - { labels: '{alertname="PgquorumUnavailable", code="no_writable_node"}', value: 1 }
          - { labels: '{alertname="PgquorumTransactionInDoubt", code="transaction_in_doubt"}', value: 1 }
          - { labels: '{alertname="PgquorumDiskFull", code="node_disk_full"}', value: 1 }
          - { labels: '{alertname="PgquorumDeadLetters", code="dead_letters"}', value: 1 }
      - eval_time: 12m
        expr: count(ALERTS{alertname="PgquorumOtherProblem"})
        exp_samples: []
      - eval_time: 13m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples: []

  - name: these problems alert after 2 minutes, each once, and until they end
    interval: 1m
    input_series:
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="too_few_voters"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="no_leader"}', values: 0 1x11 0 }
      - series: pgquorum_problems{cluster="a", instance="g", code="shards_without_writer"}
        values: 0 1x11 0
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="node_unreachable"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="node_suspected"}', values: 0 1x11 0 }
      - series: pgquorum_problems{cluster="a", instance="g", code="node_declared_down"}
        values: 0 1x11 0
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="node_read_only"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="node_commits_hang"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="node_silent"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="kafka_unavailable"}', values: 0 1x11 0 }
    promql_expr_test:
      - eval_time: 2m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples: []
      - eval_time: 3m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples:
          - { labels: '{alertname="PgquorumCannotDecide", code="too_few_voters"}', value: 1 }
          - { labels: '{alertname="PgquorumCannotDecide", code="no_leader"}', value: 1 }
          - { labels: '{alertname="PgquorumShardsWithoutWriter", code="shards_without_writer"}', value: 1 }
          - { labels: '{alertname="PgquorumNodeDown", code="node_unreachable"}', value: 1 }
          - { labels: '{alertname="PgquorumNodeDown", code="node_suspected"}', value: 1 }
          - { labels: '{alertname="PgquorumNodeDown", code="node_declared_down"}', value: 1 }
          - { labels: '{alertname="PgquorumNodeCannotWrite", code="node_read_only"}', value: 1 }
          - { labels: '{alertname="PgquorumNodeCannotWrite", code="node_commits_hang"}', value: 1 }
          - { labels: '{alertname="PgquorumReplicatorMissing", code="node_silent"}', value: 1 }
          - { labels: '{alertname="PgquorumKafkaUnavailable", code="kafka_unavailable"}', value: 1 }
      - eval_time: 12m
        expr: count(ALERTS{alertname="PgquorumOtherProblem"})
        exp_samples: []
      - eval_time: 13m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples: []

  - name: these problems alert after 5 minutes, each once, and until they end
    interval: 1m
    input_series:
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="edge_down"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="edge_starting"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="edge_lagging"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="changes_parked"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="wal_over_budget"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="collection_paused"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="unique_clash"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="rows_orphaned"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="nodes_differ"}', values: 0 1x11 0 }
    promql_expr_test:
      - eval_time: 5m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples: []
      - eval_time: 6m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples:
          - { labels: '{alertname="PgquorumReplicationLags", code="edge_down"}', value: 1 }
          - { labels: '{alertname="PgquorumReplicationLags", code="edge_starting"}', value: 1 }
          - { labels: '{alertname="PgquorumReplicationLags", code="edge_lagging"}', value: 1 }
          - { labels: '{alertname="PgquorumReplicationLags", code="changes_parked"}', value: 1 }
          - { labels: '{alertname="PgquorumWalOverBudget", code="wal_over_budget"}', value: 1 }
          - { labels: '{alertname="PgquorumCollectionPaused", code="collection_paused"}', value: 1 }
          - { labels: '{alertname="PgquorumRowsClash", code="unique_clash"}', value: 1 }
          - { labels: '{alertname="PgquorumRowsClash", code="rows_orphaned"}', value: 1 }
          - { labels: '{alertname="PgquorumNodesDiffer", code="nodes_differ"}', value: 1 }
      - eval_time: 12m
        expr: count(ALERTS{alertname="PgquorumOtherProblem"})
        exp_samples: []
      - eval_time: 13m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples: []

  - name: these problems alert after 10 minutes, each once, and until they end
    interval: 1m
    input_series:
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="clock_drift"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="schemas_differ"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="node_closed"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="backup_failed"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="backup_overdue"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="archive_behind"}', values: 0 1x11 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="archive_broken"}', values: 0 1x11 0 }
    promql_expr_test:
      - eval_time: 10m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples: []
      - eval_time: 11m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples:
          - { labels: '{alertname="PgquorumClockDrift", code="clock_drift"}', value: 1 }
          - { labels: '{alertname="PgquorumSchemaTrouble", code="schemas_differ"}', value: 1 }
          - { labels: '{alertname="PgquorumSchemaTrouble", code="node_closed"}', value: 1 }
          - { labels: '{alertname="PgquorumBackupMissing", code="backup_failed"}', value: 1 }
          - { labels: '{alertname="PgquorumBackupMissing", code="backup_overdue"}', value: 1 }
          - { labels: '{alertname="PgquorumArchiveBehind", code="archive_behind"}', value: 1 }
          - { labels: '{alertname="PgquorumArchiveBehind", code="archive_broken"}', value: 1 }
      - eval_time: 12m
        expr: count(ALERTS{alertname="PgquorumOtherProblem"})
        exp_samples: []
      - eval_time: 13m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples: []

  - name: these problems alert after 60 minutes, each once, and until they end
    interval: 1m
    input_series:
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="edge_resync"}', values: 0 1x61 0 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="node_returning"}', values: 0 1x61 0 }
    promql_expr_test:
      - eval_time: 60m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples: []
      - eval_time: 61m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples:
          - { labels: '{alertname="PgquorumCatchingUpSlowly", code="edge_resync"}', value: 1 }
          - { labels: '{alertname="PgquorumCatchingUpSlowly", code="node_returning"}', value: 1 }
      - eval_time: 62m
        expr: count(ALERTS{alertname="PgquorumOtherProblem"})
        exp_samples: []
      - eval_time: 63m
        expr: count by (alertname, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples: []

  - name: one gateway whose memory is too small alerts
    interval: 1m
    input_series:
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="search_memory_full"}', values: 1x16 }
      - { series: 'pgquorum_problems{cluster="a", instance="h", code="search_memory_full"}', values: 0x16 }
    alert_rule_test:
      - { eval_time: 14m, alertname: PgquorumSearchesSlow, exp_alerts: [] }
      - eval_time: 15m
        alertname: PgquorumSearchesSlow
        exp_alerts:
          - exp_labels: { cluster: a, code: search_memory_full, severity: warning }
            exp_annotations:
              summary: Searches in cluster a are slower than they need be (search_memory_full).
              runbook_url: docs/operating/health.md#vector-indexes

  - name: a problem without a rule of its own alerts too, also while another problem alerts
    interval: 1m
    input_series:
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="index_broken"}', values: 1x12 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="dead_letters"}', values: 1x12 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="table_changed"}', values: 0x12 }
    alert_rule_test:
      - { eval_time: 9m, alertname: PgquorumOtherProblem, exp_alerts: [] }
      - eval_time: 10m
        alertname: PgquorumOtherProblem
        exp_alerts:
          - exp_labels: { cluster: a, code: index_broken, severity: warning }
            exp_annotations:
              summary: Health of cluster a reports index_broken.
              runbook_url: docs/operating/health.md#problems

  - name: a process that is cut off is a warning, and another cluster does not hide an outage
    interval: 1m
    input_series:
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="no_writable_node"}', values: 1x12 }
      - { series: 'pgquorum_problems{cluster="a", instance="r", code="no_writable_node"}', values: 0x12 }
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="too_few_voters"}', values: 1x12 }
      - { series: 'pgquorum_problems{cluster="a", instance="r", code="too_few_voters"}', values: 0x12 }
      - { series: 'pgquorum_problems{cluster="b", instance="h", code="no_writable_node"}', values: 1x12 }
    promql_expr_test:
      - eval_time: 11m
        expr: count by (alertname, cluster, code) (ALERTS{alertstate="firing", code!=""})
        exp_samples:
          - { labels: '{alertname="PgquorumOtherProblem", cluster="a", code="no_writable_node"}', value: 1 }
          - { labels: '{alertname="PgquorumOtherProblem", cluster="a", code="too_few_voters"}', value: 1 }
          - { labels: '{alertname="PgquorumUnavailable", cluster="b", code="no_writable_node"}', value: 1 }
    alert_rule_test:
      - eval_time: 1m
        alertname: PgquorumUnavailable
        exp_alerts:
          - exp_labels: { cluster: b, code: no_writable_node, severity: critical }
            exp_annotations:
              summary: No node of cluster b accepts writes.
              runbook_url: docs/operating/README.md#a-node-does-not-answer

  - name: unavailable shards alert by collection, if all processes agree and some node takes writes
    interval: 1m
    input_series:
      - series: pgquorum_unavailable_shards{cluster="a", instance="g", collection="docs", requests="reads"}
        values: 5x3 stale
      - series: pgquorum_unavailable_shards{cluster="a", instance="g", collection="docs", requests="writes"}
        values: 9x3 stale
      - { series: 'pgquorum_unavailable{cluster="a", instance="g", requests="reads"}', values: 1x3 0 }
      - { series: 'pgquorum_unavailable{cluster="a", instance="r", requests="reads"}', values: 1x3 0 }
      - { series: 'pgquorum_unavailable{cluster="a", instance="g", requests="writes"}', values: 1x3 0 }
      - { series: 'pgquorum_unavailable{cluster="a", instance="r", requests="writes"}', values: 0x4 }
      - series: pgquorum_unavailable_shards{cluster="b", instance="h", collection="docs", requests="writes"}
        values: 16x4
      - { series: 'pgquorum_unavailable{cluster="b", instance="h", requests="writes"}', values: 1x4 }
      - { series: 'pgquorum_problems{cluster="b", instance="h", code="no_writable_node"}', values: 1x4 }
    alert_rule_test:
      - { eval_time: 0m, alertname: PgquorumShardsUnavailable, exp_alerts: [] }
      - eval_time: 1m
        alertname: PgquorumShardsUnavailable
        exp_alerts:
          - exp_labels: { cluster: a, collection: docs, requests: reads, severity: critical }
            exp_annotations:
              summary: In 5 shards of docs, reads fail.
              runbook_url: docs/operating/health.md#what-does-not-work-now
      - { eval_time: 4m, alertname: PgquorumShardsUnavailable, exp_alerts: [] }

  - name: lost writes alert at once, and once for each table that does not tolerate them
    interval: 1m
    input_series:
      - series: pgquorum_lost_writes_per_minute{cluster="a", instance="g", collection="accounts", tolerated="false"}
        values: _ 93x12 stale
      - series: pgquorum_lost_writes_per_minute{cluster="a", instance="r", collection="accounts", tolerated="false"}
        values: _ 92x12 stale
      - series: pgquorum_lost_writes_per_minute{cluster="a", instance="g", collection="cache", tolerated="true"}
        values: 500x14
      - { series: 'pgquorum_problems{cluster="a", instance="g", code="writes_lost"}', values: 0 1x12 0 }
    alert_rule_test:
      - { eval_time: 0m, alertname: PgquorumWritesLost, exp_alerts: [] }
      - eval_time: 1m
        alertname: PgquorumWritesLost
        exp_alerts:
          - exp_labels: { cluster: a, collection: accounts, code: writes_lost, severity: warning }
            exp_annotations:
              summary: Table accounts loses 93 writes per minute in conflicts.
              description: >-
                Write each row on one node, or use a leased collection, transactions with locking reads at quorum,
                If-Match, CRDT counters or a resolver.
              runbook_url: docs/concepts/conflicts.md#lost-writes
      - { eval_time: 13m, alertname: PgquorumOtherProblem, exp_alerts: [] }
      - { eval_time: 14m, alertname: PgquorumWritesLost, exp_alerts: [] }

  - name: a cluster whose last process falls silent is named
    interval: 1m
    input_series:
      - { series: 'pgquorum_health{cluster="a", instance="g", status="healthy"}', values: 1 stale }
      - { series: 'pgquorum_health{cluster="a", instance="r", status="healthy"}', values: 1x9 stale }
      - { series: 'pgquorum_health{cluster="b", instance="h", status="healthy"}', values: 1x20 }
    alert_rule_test:
      - { eval_time: 14m, alertname: PgquorumNoMetrics, exp_alerts: [] }
      - eval_time: 15m
        alertname: PgquorumNoMetrics
        exp_alerts:
          - exp_labels: { cluster: a, severity: critical }
            exp_annotations:
              summary: No process of a reports, so no other alert can fire.
              runbook_url: docs/operating/monitoring.md#no-metrics-arrive

  - name: targets that have never answered alert, and a restart does not
    interval: 1m
    input_series:
      - { series: 'up{job="pgquorum-gateway", instance="g"}', values: 0x6 }
      - { series: 'up{job="pgquorum-replicator", instance="r"}', values: 0 0 1x4 }
      - { series: 'up{job="other", instance="o"}', values: 0x6 }
    alert_rule_test:
      - { eval_time: 4m, alertname: PgquorumProcessDown, exp_alerts: [] }
      - eval_time: 5m
        alertname: PgquorumProcessDown
        exp_alerts:
          - exp_labels: { job: pgquorum-gateway, instance: g, severity: warning }
            exp_annotations:
              summary: Prometheus gets no metrics from pgquorum-gateway at g.
              runbook_url: docs/operating/monitoring.md#no-metrics-arrive
      - eval_time: 5m
        alertname: PgquorumNoMetrics
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: No process of any cluster reports, so no other alert can fire.
              runbook_url: docs/operating/monitoring.md#no-metrics-arrive

  - name: a loop that stands or restarts alerts once, unless a node is down
    interval: 1m
    input_series:
      - { series: 'pgquorum_loop_running{cluster="a", instance="ra", loop="stands"}', values: 0x25 }
      - { series: 'pgquorum_loop_restarts_total{cluster="a", instance="ra", loop="stands"}', values: 1+1x25 }
      - { series: 'pgquorum_loop_running{cluster="a", instance="ra", loop="flaps"}', values: 1x25 }
      - { series: 'pgquorum_loop_restarts_total{cluster="a", instance="ra", loop="flaps"}', values: 1+1x25 }
      - { series: 'pgquorum_loop_running{cluster="a", instance="ra", loop="once"}', values: 1 0 1x23 }
      - { series: 'pgquorum_loop_restarts_total{cluster="a", instance="ra", loop="once"}', values: _ 1x24 }
      - { series: 'pgquorum_loop_running{cluster="b", instance="rb", loop="stands"}', values: 0x25 }
      - { series: 'pgquorum_loop_restarts_total{cluster="b", instance="rb", loop="flaps"}', values: 1+1x25 }
      - { series: 'pgquorum_problems{cluster="b", instance="rb", code="node_unreachable"}', values: 1x25 }
    alert_rule_test:
      - { eval_time: 14m, alertname: PgquorumLoopFails, exp_alerts: [] }
      - eval_time: 15m
        alertname: PgquorumLoopFails
        exp_alerts:
          - exp_labels: { cluster: a, instance: ra, loop: stands, severity: warning }
            exp_annotations:
              summary: The loop "stands" of the replicator at ra does not run.
              runbook_url: docs/operating/monitoring.md#a-loop-fails
      - { eval_time: 15m, alertname: PgquorumLoopRestarts, exp_alerts: [] }
      - eval_time: 25m
        alertname: PgquorumLoopRestarts
        exp_alerts:
          - exp_labels: { cluster: a, instance: ra, loop: flaps, severity: warning }
            exp_annotations:
              summary: The loop "flaps" of the replicator at ra fails again and again.
              runbook_url: docs/operating/monitoring.md#a-loop-fails

  - name: failures of the gateway alert above 5 %, but not probes or mistakes of callers
    interval: 1m
    input_series:
      - series: pgquorum_http_request_seconds_count{cluster="a", route="/v1/x", status="200"}
        values: 0+90x10
      - series: pgquorum_http_request_seconds_count{cluster="a", route="/v1/x", status="503"}
        values: 0+10x10
      - series: pgquorum_http_request_seconds_count{cluster="b", route="/v1/x", status="404"}
        values: 0+96x10
      - series: pgquorum_http_request_seconds_count{cluster="b", route="/v1/x", status="500"}
        values: 0+4x10
      - series: pgquorum_http_request_seconds_count{cluster="b", route="/readyz", status="503"}
        values: 0+50x10
      - { series: 'pgquorum_grpc_request_seconds_count{cluster="a", code="OK"}', values: 0+80x10 }
      - { series: 'pgquorum_grpc_request_seconds_count{cluster="a", code="UNAVAILABLE"}', values: 0+20x10 }
      - { series: 'pgquorum_grpc_request_seconds_count{cluster="b", code="NOT_FOUND"}', values: 0+96x10 }
      - { series: 'pgquorum_grpc_request_seconds_count{cluster="b", code="INTERNAL"}', values: 0+4x10 }
    alert_rule_test:
      - { eval_time: 5m, alertname: PgquorumHttpRequestsFail, exp_alerts: [] }
      - eval_time: 10m
        alertname: PgquorumHttpRequestsFail
        exp_alerts:
          - exp_labels: { cluster: a, severity: critical }
            exp_annotations:
              summary: In cluster a, 10% of the HTTP requests fail.
              runbook_url: docs/operating/README.md#requests-are-refused
      - { eval_time: 5m, alertname: PgquorumGrpcCallsFail, exp_alerts: [] }
      - eval_time: 10m
        alertname: PgquorumGrpcCallsFail
        exp_alerts:
          - exp_labels: { cluster: a, severity: critical }
            exp_annotations:
              summary: In cluster a, 20% of the gRPC calls fail.
              runbook_url: docs/operating/README.md#requests-are-refused

  - name: requests that keep waiting for a connection alert, and a burst does not
    interval: 1m
    input_series:
      - { series: 'pgquorum_pool_connections{instance="g", node="n1", state="waiting"}', values: 3x6 }
      - { series: 'pgquorum_pool_connections{instance="g", node="n2", state="waiting"}', values: 9 9 0 9x3 }
      - { series: 'pgquorum_pool_connections{instance="g", node="n2", state="busy"}', values: 12x6 }
    alert_rule_test:
      - eval_time: 5m
        alertname: PgquorumConnectionsExhausted
        exp_alerts:
          - exp_labels: { instance: g, node: n1, state: waiting, severity: warning }
            exp_annotations:
              summary: Requests at g wait for a connection to node n1.
              runbook_url: docs/operating/running.md#connections

  - name: an upgrade may stay unfinished for a day
    interval: 4m
    input_series:
      - { series: 'pgquorum_upgrade_unfinished{cluster="a", instance="g"}', values: 1x360 }
      - { series: 'pgquorum_upgrade_unfinished{cluster="b", instance="h"}', values: 0x360 }
    alert_rule_test:
      - { eval_time: 23h, alertname: PgquorumUpgradeUnfinished, exp_alerts: [] }
      - eval_time: 24h
        alertname: PgquorumUpgradeUnfinished
        exp_alerts:
          - exp_labels: { cluster: a, severity: warning }
            exp_annotations:
              summary: Cluster a runs a new release, but its version has not been raised for a day.
              runbook_url: docs/operating/upgrades.md#raising-the-version

  - name: WAL above 8 GiB alerts once, however many gateways report it
    interval: 1m
    input_series:
      - series: pgquorum_wal_kept_bytes{cluster="a", instance="g", node="n1", slot="to_n2"}
        values: 9663676416x6
      - series: pgquorum_wal_kept_bytes{cluster="a", instance="h", node="n1", slot="to_n2"}
        values: 9663676416x6
      - series: pgquorum_wal_kept_bytes{cluster="a", instance="g", node="n1", slot="to_n3"}
        values: 8589934592x6
    alert_rule_test:
      - { eval_time: 4m, alertname: PgquorumWalGrows, exp_alerts: [] }
      - eval_time: 5m
        alertname: PgquorumWalGrows
        exp_alerts:
          - exp_labels: { cluster: a, node: n1, slot: to_n2, severity: warning }
            exp_annotations:
              summary: Node n1 keeps 9GiB of WAL for slot to_n2.
              runbook_url: docs/operating/README.md#wal-grows-or-a-disk-is-full

  - name: verify_differences_total alerts for an hour after its first value, and after it rises
    interval: 1m
    input_series:
      - { series: 'pgquorum_verify_differences_total{cluster="a", collection="docs"}', values: _ _ 1x77 2x5 }
      - { series: 'pgquorum_verify_differences_total{cluster="a", collection="notes"}', values: 0x85 }
    alert_rule_test:
      - { eval_time: 1m, alertname: PgquorumDifferencesFound, exp_alerts: [] }
      - eval_time: 2m
        alertname: PgquorumDifferencesFound
        exp_alerts:
          - exp_labels: { cluster: a, collection: docs, severity: warning }
            exp_annotations:
              summary: Verification found rows of docs that differed between nodes.
              runbook_url: docs/operating/verify.md#all-the-time
      - { eval_time: 63m, alertname: PgquorumDifferencesFound, exp_alerts: [] }
      - eval_time: 80m
        alertname: PgquorumDifferencesFound
        exp_alerts:
          - exp_labels: { cluster: a, collection: docs, severity: warning }
            exp_annotations:
              summary: Verification found rows of docs that differed between nodes.
              runbook_url: docs/operating/verify.md#all-the-time

  - name: resolver_failures_total alerts for an hour after its first value, and after it rises
    interval: 1m
    input_series:
      - { series: 'pgquorum_resolver_failures_total{cluster="a", collection="docs"}', values: _ _ 1x77 2x5 }
      - { series: 'pgquorum_resolver_failures_total{cluster="a", collection="notes"}', values: 0x85 }
    alert_rule_test:
      - { eval_time: 1m, alertname: PgquorumResolverFails, exp_alerts: [] }
      - eval_time: 2m
        alertname: PgquorumResolverFails
        exp_alerts:
          - exp_labels: { cluster: a, collection: docs, severity: warning }
            exp_annotations:
              summary: The resolver of docs has failed, and conflicts stay open.
              runbook_url: docs/guides/resolvers.md#when-it-fails
      - { eval_time: 63m, alertname: PgquorumResolverFails, exp_alerts: [] }
      - eval_time: 80m
        alertname: PgquorumResolverFails
        exp_alerts:
          - exp_labels: { cluster: a, collection: docs, severity: warning }
            exp_annotations:
              summary: The resolver of docs has failed, and conflicts stay open.
              runbook_url: docs/guides/resolvers.md#when-it-fails
