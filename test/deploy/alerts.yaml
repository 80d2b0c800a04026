# Unit tests of the alert rules, for `promtool test rules`. They check the real durations, and what must not fire. A
# value is one minute. `AxN` is N + 1 times the value A.
rule_files: [../../deploy/helm/monitoring/alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a long failover raises one alert, through all its stages and with all its effects
    interval: 1m
    input_series:
      - series: pgquorum_health{cluster="a", instance="g"}
        values: 1x40
      - series: pgquorum_problem_info{cluster="a", instance="g", code="node_unreachable", cause="connection", node="n1"}
        values: 1x6 stale
      - series: >-
          pgquorum_problem_info{cluster="a", instance="r2", code="node_unreachable", cause="connection",
          node="n1"}
        values: 1x6 stale
      - series: >-
          pgquorum_problem_info{cluster="a", instance="r2", code="node_declared_down", cause="connection",
          node="n1"}
        values: _ 1x7 stale
      - series: pgquorum_problem_info{cluster="a", instance="g", code="node_read_only", cause="read_only", node="n1"}
        values: _x7 1 stale
      - series: pgquorum_incident{cluster="a", instance="g", node="n1", cause="unconfirmed"}
        values: _x8 1 stale
      - series: pgquorum_incident{cluster="a", instance="g", node="n1", cause="went_back"}
        values: _x9 1x15 stale
      - series: >-
          pgquorum_problem_info{cluster="a", instance="g", code="edge_down", cause="other", node="n2",
          origin="n1"}
        values: _x8 1x8 stale
      - series: >-
          pgquorum_problem_info{cluster="a", instance="g", code="edge_resync", cause="other", node="n3",
          origin="n1"}
        values: _x9 1x15 stale
      - series: pgquorum_problem_info{cluster="a", instance="g", code="node_returning", cause="other", node="n1"}
        values: _x9 1x15 stale
      - series: pgquorum_problem_info{cluster="a", instance="g", code="sql_commits_wait", cause="other"}
        values: 1x9 stale
      - series: pgquorum_loop_running{cluster="a", instance="r2", loop="edge n1 n2"}
        values: 0x20 1
      - series: pgquorum_pool_connections{cluster="a", instance="g", node="n1", state="waiting"}
        values: 5x9 0
      - series: pgquorum_build_info{cluster="a", instance="r1", job="pgquorum-replicator", app="replicator"}
        values: 1 stale
      - series: up{instance="r1", job="pgquorum-replicator"}
        values: 1 0x8 1x30
    promql_expr_test:
      - eval_time: 1m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 2m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumNodeFailed", node="n1"}', value: 1 }
      - eval_time: 30m
        expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        exp_samples: [{ labels: '{alertname="PgquorumNodeFailed"}', value: 1 }]
      - eval_time: 24m # without a gap
        expr: sum(count_over_time(ALERTS{alertstate="firing"}[30m]))
        exp_samples: [{ labels: '{}', value: 23 }]
      - eval_time: 26m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples: []

  - name: a short failover and a lost slot alert at once, and a restart does not
    interval: 1m
    input_series:
      - series: pgquorum_health{cluster="a", instance="g"}
        values: 1x40
      - series: pgquorum_incident{cluster="a", instance="g", node="n1", cause="promoted"}
        values: _ 1x9 stale
      - series: pgquorum_incident{cluster="a", instance="g", node="n2", cause="slot_lost"}
        values: _ 1x9 stale
      - series: pgquorum_incident{cluster="a", instance="r", node="n2", cause="slot_lost"}
        values: _ 1x9 stale
      - series: >-
          pgquorum_problem_info{cluster="a", instance="g", code="edge_resync", cause="other", node="n3",
          origin="n2"}
        values: _ 1x9 stale
      - series: pgquorum_problem_info{cluster="a", instance="g", code="node_unreachable", cause="connection", node="n3"}
        values: 1 stale
      - series: pgquorum_incident{cluster="a", instance="g", node="n3", cause="unconfirmed"}
        values: _ 1 stale
    promql_expr_test:
      - eval_time: 0m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 1m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumNodeFailed", node="n1"}', value: 1 }
          - { labels: '{alertname="PgquorumResync", node="n2"}', value: 1 }
      - eval_time: 2m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumNodeFailed", node="n1"}', value: 1 }
          - { labels: '{alertname="PgquorumResync", node="n2"}', value: 1 }
      - eval_time: 10m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumNodeFailed", node="n1"}', value: 1 }
          - { labels: '{alertname="PgquorumResync", node="n2"}', value: 1 }
      - eval_time: 12m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples: []

  - name: a problem alerts once for its node, and a failed node hides only its effects
    interval: 1m
    input_series:
      - series: pgquorum_health{cluster="a", instance="g"}
        values: 1x40
      - series: pgquorum_problem_info{cluster="a", instance="g", code="node_unreachable", cause="connection", node="n1"}
        values: 1x9
      - series: >-
          pgquorum_problem_info{cluster="a", instance="g", code="edge_down", cause="other", node="n2",
          origin="n3"}
        values: 1x9
      - series: >-
          pgquorum_problem_info{cluster="a", instance="r", code="edge_down", cause="connection", node="n2",
          origin="n4"}
        values: 1x9
      - series: pgquorum_problem_info{cluster="a", instance="g", code="node_disk_full", cause="disk_full", node="n3"}
        values: 1x9
      - series: pgquorum_problem_info{cluster="a", instance="g", code="backup_failed", cause="other"}
        values: 1x9
    promql_expr_test:
      - eval_time: 1m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumUrgentProblem", node="n3", code="node_disk_full"}', value: 1 }
      - eval_time: 4m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumUrgentProblem", node="n3", code="node_disk_full"}', value: 1 }
          - { labels: '{alertname="PgquorumNodeFailed", node="n1"}', value: 1 }
      - eval_time: 5m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumUrgentProblem", node="n3", code="node_disk_full"}', value: 1 }
          - { labels: '{alertname="PgquorumNodeFailed", node="n1"}', value: 1 }
          - { labels: '{alertname="PgquorumProblem", node="n2", code="edge_down"}', value: 1 }
          - { labels: '{alertname="PgquorumProblem", code="backup_failed"}', value: 1 }
    alert_rule_test:
      - eval_time: 1m
        alertname: PgquorumUrgentProblem
        exp_alerts:
          - exp_labels: { cluster: a, node: n3, code: node_disk_full, severity: critical }
            exp_annotations:
              summary: Node n3 of cluster a has the problem node_disk_full (disk_full).
              description: Reported by g.
              runbook_url: docs/operating/monitoring.md#problems
      - eval_time: 2m
        alertname: PgquorumNodeFailed
        exp_alerts:
          - exp_labels: { cluster: a, node: n1, severity: warning }
            exp_annotations:
              summary: 'Node n1 of cluster a has failed: node_unreachable (connection).'
              runbook_url: docs/operating/README.md#a-node-does-not-answer

  - name: a process that is cut off raises one warning
    interval: 1m
    input_series:
      - series: pgquorum_health{cluster="a", instance="g"}
        values: 1x40
      - series: pgquorum_problems{cluster="a", instance="g", code="no_writable_node"}
        values: 1x9
      - series: pgquorum_problems{cluster="a", instance="r", code="no_writable_node"}
        values: 0x9
      - series: pgquorum_unavailable{cluster="a", instance="g", requests="writes"}
        values: 1x9
      - series: pgquorum_unavailable{cluster="a", instance="r", requests="writes"}
        values: 0x9
      - series: pgquorum_problem_info{cluster="a", instance="g", code="no_writable_node", cause="connection"}
        values: 1x9
      - series: pgquorum_problem_info{cluster="a", instance="g", code="node_unreachable", cause="connection", node="n1"}
        values: 1x9
      - series: pgquorum_problem_info{cluster="a", instance="g", code="node_unreachable", cause="connection", node="n2"}
        values: 1x9
    promql_expr_test:
      - eval_time: 5m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumProblem", code="no_writable_node"}', value: 1 }

  - name: a changed password raises one alert, also when no connection is left
    interval: 1m
    input_series:
      - { series: 'pgquorum_health{cluster="a"}', values: 1x9 }
      - series: pgquorum_problem_info{cluster="a", instance="g", code="login_failed", cause="permission", node="n1"}
        values: 1x9
      - series: pgquorum_problem_info{cluster="a", instance="r", code="node_unreachable", cause="permission", node="n2"}
        values: 1x9
    promql_expr_test:
      - eval_time: 9m
        expr: count by (alertname) (ALERTS)
        exp_samples: [{ labels: '{alertname="PgquorumLoginFails"}', value: 1 }]

  - name: an outage raises one critical alert, and another cluster does not hide it
    interval: 1m
    input_series:
      - series: pgquorum_health{cluster="a", instance="g"}
        values: 1x40
      - series: pgquorum_unavailable{cluster="a", instance="g", requests="writes"}
        values: 1x9
      - series: pgquorum_unavailable{cluster="a", instance="g", requests="decisions"}
        values: 1x9
      - series: pgquorum_unavailable{cluster="b", instance="h", requests="writes"}
        values: 0x9
      - series: pgquorum_unavailable_shards{cluster="a", instance="g", collection="docs", requests="writes"}
        values: 8x9
      - series: pgquorum_problem_info{cluster="a", instance="g", code="too_few_voters", cause="connection"}
        values: 1x9
      - series: pgquorum_problem_info{cluster="a", instance="g", code="node_unreachable", cause="connection", node="n2"}
        values: 1x9
      - series: pgquorum_http_request_seconds_count{cluster="a", instance="g", route="/v1/x", status="503"}
        values: 0+10x9
    promql_expr_test:
      - eval_time: 0m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 1m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumUnavailable"}', value: 1 }
      - eval_time: 9m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumUnavailable"}', value: 1 }
          - { labels: '{alertname="PgquorumNodeFailed", node="n2"}', value: 1 }
    alert_rule_test:
      - eval_time: 1m
        alertname: PgquorumUnavailable
        exp_alerts:
          - exp_labels: { cluster: a, severity: critical }
            exp_annotations:
              summary: 'Requests to cluster a fail. too_few_voters (connection). n2: node_unreachable (connection).'
              description: 'In 8 shards of docs, writes fail. '
              runbook_url: docs/operating/monitoring.md#what-does-not-work-now

  - name: lost writes alert at once, and once for each table that does not tolerate them
    interval: 1m
    input_series:
      - series: pgquorum_lost_writes_per_minute{cluster="a", instance="g", collection="accounts", tolerated="false"}
        values: _ 93x12 stale
      - series: pgquorum_lost_writes_per_minute{cluster="a", instance="r", collection="accounts", tolerated="false"}
        values: _ 92x12 stale
      - series: pgquorum_lost_writes_per_minute{cluster="a", instance="g", collection="cache", tolerated="true"}
        values: 500x14
      - series: pgquorum_problem_info{cluster="a", instance="g", code="writes_lost", cause="other"}
        values: _ 1x12 stale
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
      - { eval_time: 13m, alertname: PgquorumProblem, exp_alerts: [] }
      - { eval_time: 14m, alertname: PgquorumWritesLost, exp_alerts: [] }

  - name: rows in local tables raise one alert, at once
    interval: 1m
    input_series:
      - series: pgquorum_problem_info{cluster="a", instance="g", code="local_rows", cause="other"}
        values: _ 1x12 stale
    alert_rule_test:
      - eval_time: 1m
        alertname: PgquorumLocalData
        exp_alerts:
          - exp_labels: { cluster: a, code: local_rows, severity: warning }
            exp_annotations:
              summary: Cluster a has rows in tables that are not replicated, which a failover loses.
              description: The command pgquorum status names them, and says how to repair each one.
              runbook_url: docs/guides/attaching.md#tables-that-are-not-replicated
      - { eval_time: 13m, alertname: PgquorumProblem, exp_alerts: [] }
      - { eval_time: 14m, alertname: PgquorumLocalData, exp_alerts: [] }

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

  - name: loops that stand or restart raise one alert
    interval: 1m
    input_series:
      - series: pgquorum_health{cluster="a", instance="g"}
        values: 1x40
      - series: pgquorum_loop_running{cluster="a", instance="g", loop="stands"}
        values: 0x25
      - series: pgquorum_loop_running{cluster="a", instance="r", loop="stands"}
        values: 0x25
      - series: pgquorum_loop_running{cluster="a", instance="g", loop="flaps"}
        values: 1x25
      - series: pgquorum_loop_restarts_total{cluster="a", instance="g", loop="flaps"}
        values: 1+1x25
      - series: pgquorum_loop_running{cluster="a", instance="g", loop="once"}
        values: 1 0 1x23
      - series: pgquorum_loop_restarts_total{cluster="a", instance="g", loop="once"}
        values: _ 1x24
    promql_expr_test:
      - eval_time: 14m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 15m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumLoopFails"}', value: 1 }
      - eval_time: 15m
        expr: count by (loop) (instance_loop:pgquorum_loop_failing:group)
        exp_samples: [{ labels: '{loop="stands"}', value: 2 }, { labels: '{loop="flaps"}', value: 1 }]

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
      - { series: 'pgquorum_grpc_request_seconds_count{cluster="c", code="OK"}', values: 0+80x10 }
      - { series: 'pgquorum_grpc_request_seconds_count{cluster="c", code="UNAVAILABLE"}', values: 0+20x10 }
      - { series: 'pgquorum_grpc_request_seconds_count{cluster="b", code="NOT_FOUND"}', values: 0+96x10 }
      - { series: 'pgquorum_grpc_request_seconds_count{cluster="b", code="INTERNAL"}', values: 0+4x10 }
    alert_rule_test:
      - { eval_time: 5m, alertname: PgquorumRequestsFail, exp_alerts: [] }
      - eval_time: 10m
        alertname: PgquorumRequestsFail
        exp_alerts:
          - exp_labels: { cluster: a, severity: critical }
            exp_annotations:
              summary: In cluster a, 10% of the HTTP or gRPC requests fail.
              runbook_url: docs/operating/README.md#requests-are-refused
          - exp_labels: { cluster: c, severity: critical }
            exp_annotations:
              summary: In cluster c, 20% of the HTTP or gRPC requests fail.
              runbook_url: docs/operating/README.md#requests-are-refused

  - name: requests that keep waiting for a connection alert, and a burst does not
    interval: 1m
    input_series:
      - series: pgquorum_health{cluster="a", instance="g"}
        values: 1x40
      - series: pgquorum_pool_connections{cluster="a", instance="g", node="n1", state="waiting"}
        values: 3x6
      - series: pgquorum_pool_connections{cluster="a", instance="h", node="n1", state="waiting"}
        values: 3x6
      - series: pgquorum_pool_connections{cluster="a", instance="g", node="n2", state="waiting"}
        values: 9 9 0 9x3
      - series: pgquorum_pool_connections{cluster="a", instance="g", node="n2", state="busy"}
        values: 12x6
    promql_expr_test:
      - eval_time: 4m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 5m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumConnectionsExhausted", node="n1"}', value: 1 }

  - name: kept WAL alerts above half of its limit, or above 8 GiB without a limit
    interval: 1m
    input_series:
      - series: pgquorum_health{cluster="a", instance="g"}
        values: 1x40
      - series: pgquorum_wal_kept_bytes{cluster="a", instance="g", node="n1", slot="to_n2"}
        values: 9663676416x6
      - series: pgquorum_wal_kept_bytes{cluster="a", instance="h", node="n1", slot="to_n3"}
        values: 9663676416x6
      - series: pgquorum_wal_kept_bytes{cluster="a", instance="g", node="n2", slot="to_n3"}
        values: 9663676416x6
      - series: pgquorum_wal_kept_max_bytes{cluster="a", instance="g", node="n2"}
        values: 21474836480x6
      - series: pgquorum_wal_kept_bytes{cluster="a", instance="g", node="n3", slot="to_n2"}
        values: 2147483648x6
      - series: pgquorum_wal_kept_max_bytes{cluster="a", instance="g", node="n3"}
        values: 3221225472x6
      - series: pgquorum_wal_kept_bytes{cluster="a", instance="g", node="n4", slot="to_n2"}
        values: 8589934592x6
    promql_expr_test:
      - eval_time: 4m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 5m
        expr: count by (alertname, node, code) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="PgquorumWalGrows", node="n1"}', value: 1 }
          - { labels: '{alertname="PgquorumWalGrows", node="n3"}', value: 1 }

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
              runbook_url: docs/operating/repair.md#all-the-time
      - { eval_time: 63m, alertname: PgquorumDifferencesFound, exp_alerts: [] }
      - eval_time: 80m
        alertname: PgquorumDifferencesFound
        exp_alerts:
          - exp_labels: { cluster: a, collection: docs, severity: warning }
            exp_annotations:
              summary: Verification found rows of docs that differed between nodes.
              runbook_url: docs/operating/repair.md#all-the-time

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
              runbook_url: docs/concepts/conflicts.md#when-it-fails
      - { eval_time: 63m, alertname: PgquorumResolverFails, exp_alerts: [] }
      - eval_time: 80m
        alertname: PgquorumResolverFails
        exp_alerts:
          - exp_labels: { cluster: a, collection: docs, severity: warning }
            exp_annotations:
              summary: The resolver of docs has failed, and conflicts stay open.
              runbook_url: docs/concepts/conflicts.md#when-it-fails
