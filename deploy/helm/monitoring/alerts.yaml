# Alert rules for Prometheus. See docs/operating/monitoring.md#alerts-and-the-dashboard.
#
# One cause raises one alert, however many processes report it and however many effects it has. The labels of an alert
# say what has the trouble. What may change while the trouble lasts is in the annotations, so that it begins no new
# alert. The rules are one group, because later rules use the results of earlier ones.
groups:
  - name: pgquorum
    rules:
      # With `min` all processes must agree, so that a single process which is cut off wakes nobody.
      - record: cluster_code:pgquorum_problems:min
        expr: min by (cluster, code) (pgquorum_problems)

      # A process that alone reaches no node has that one problem. What it says about the nodes does not count.
      - record: cluster_problem:pgquorum_problem_info:group
        expr: |
          group by (cluster, code, cause, node, origin, collection) (
            pgquorum_problem_info{code="no_writable_node"}
            or pgquorum_problem_info unless on (job, instance) (
              pgquorum_problem_info{code="no_writable_node"}
              and on (cluster, code) cluster_code:pgquorum_problems:min == 0
            )
          )

      - record: instance_node:pgquorum_login_failing:group
        expr: |
          group by (cluster, instance, node) (
            pgquorum_problem_info{code="login_failed"}
            or pgquorum_problem_info{code="node_unreachable", cause="permission"}
          )

      # The stages that a node goes through from its failure until it is back.
      - record: cluster_node_code:pgquorum_failed:group
        expr: |
          group by (cluster, node, code, cause) (
            cluster_problem:pgquorum_problem_info:group{code="node_unreachable", cause!="permission"}
            or cluster_problem:pgquorum_problem_info:group{code="node_silent"}
            or cluster_problem:pgquorum_problem_info:group{code=~"node_suspected|node_declared_down"}
            or cluster_problem:pgquorum_problem_info:group{code=~"node_read_only|node_commits_hang|node_unfit"}
            or label_replace(pgquorum_incident{cause=~"promoted|went_back"}, "code", "failover", "", "")
            or label_replace(pgquorum_incident{cause="unconfirmed"}, "code", "restart", "", "")
          )
      - record: cluster_node:pgquorum_failed:group
        expr: group by (cluster, node) (max_over_time(cluster_node_code:pgquorum_failed:group[30s]))

      - record: cluster:pgquorum_unavailable:group
        expr: |
          group by (cluster) (
            min by (cluster, requests) (pgquorum_unavailable{requests=~"reads|writes|decisions"}) > 0
            or cluster_code:pgquorum_problems:min{code=~"no_writable_node|no_leader|no_writer"} > 0
          )

      - alert: PgquorumUnavailable
        expr: cluster:pgquorum_unavailable:group
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: >-
            Requests to cluster {{ $labels.cluster }} fail.
            {{- range printf `group by (node, code, cause) (cluster_problem:pgquorum_problem_info:group{cluster=%q})`
            $labels.cluster | query | sortByLabel "node" }}
            {{ with .Labels.node }}{{ . }}: {{ end }}{{ .Labels.code }} ({{ .Labels.cause }}).{{ end }}
          description: >-
            {{ range printf `max by (collection, requests) (pgquorum_unavailable_shards{cluster=%q})`
            $labels.cluster | query | sortByLabel "collection" -}}
            In {{ .Value }} shards of {{ .Labels.collection }}, {{ .Labels.requests }} fail. {{ end }}
          runbook_url: docs/operating/monitoring.md#what-does-not-work-now

      # At once after a failover, and otherwise after two minutes. The offsets take the place of `for`, so that a node
      # which is down and then fails over has one alert.
      - alert: PgquorumNodeFailed
        expr: |
          group by (cluster, node) (max_over_time(cluster_node_code:pgquorum_failed:group{code="failover"}[30s]))
          or cluster_node:pgquorum_failed:group
            and cluster_node:pgquorum_failed:group offset 1m and cluster_node:pgquorum_failed:group offset 2m
        labels: { severity: warning }
        annotations:
          summary: >-
            Node {{ $labels.node }} of cluster {{ $labels.cluster }} has failed:
            {{- range printf `last_over_time(cluster_node_code:pgquorum_failed:group{cluster=%q, node=%q}[30s])`
            $labels.cluster $labels.node | query | sortByLabel "code" }}
            {{ .Labels.code }} ({{ .Labels.cause }}).{{ end }}
          runbook_url: docs/operating/README.md#a-node-does-not-answer

      - alert: PgquorumResync
        expr: |
          group by (cluster, node, cause) (
            max_over_time(pgquorum_incident{cause=~"slot_lost|changes_missed|sync_requested"}[30s])
          )
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node }} of cluster {{ $labels.cluster }} has caused a resync ({{ $labels.cause }}).
          runbook_url: docs/operating/repair.md#resync

      - alert: PgquorumUrgentProblem
        expr: |
          group by (cluster, node, code) (
            cluster_problem:pgquorum_problem_info:group{code=~"node_disk_full|transaction_in_doubt|kafka_unavailable"}
          )
        for: 1m
        labels: { severity: critical }
        annotations: &problem
          summary: >-
            {{ with $labels.node }}Node {{ . }} of cluster{{ else }}Cluster{{ end }} {{ $labels.cluster }} has the
            problem {{ $labels.code }}
            {{- range printf `group by (cause) (pgquorum_problem_info{cluster=%q, node=%q, code=%q})`
            $labels.cluster $labels.node $labels.code | query | sortByLabel "cause" }} ({{ .Labels.cause }}){{ end }}.
          description: >-
            {{ range printf `group by (collection) (pgquorum_problem_info{cluster=%q, node=%q, code=%q})`
            $labels.cluster $labels.node $labels.code | query | sortByLabel "collection" -}}
            {{ with .Labels.collection }}Collection {{ . }}. {{ end }}{{ end }}Reported by
            {{- range printf `group by (instance) (pgquorum_problem_info{cluster=%q, node=%q, code=%q})`
            $labels.cluster $labels.node $labels.code | query | sortByLabel "instance" }}
            {{ .Labels.instance }}{{ end }}.
          runbook_url: docs/operating/monitoring.md#problems

      # New connections fail, so requests will soon. A changed password concerns all nodes, and is one cause.
      - alert: PgquorumLoginFails
        expr: group by (cluster) (instance_node:pgquorum_login_failing:group)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: >-
            Processes of cluster {{ $labels.cluster }} cannot log in:
            {{- range printf `instance_node:pgquorum_login_failing:group{cluster=%q}` $labels.cluster
            | query | sortByLabel "node" }}
            {{ .Labels.instance }} to node {{ .Labels.node }}.{{ end }}
          runbook_url: docs/operating/security.md#changing-secrets

      - alert: PgquorumCertificateExpires
        expr: min by (cluster, certificate) (pgquorum_certificate_expiry_timestamp_seconds{soon="true"})
        labels: { severity: warning, code: certificate_expires }
        annotations:
          summary: >-
            A certificate ({{ $labels.certificate }}) of cluster {{ $labels.cluster }} is valid only until
            {{ $value | humanizeTimestamp }}.
          description: >-
            Used by
            {{- range printf `pgquorum_certificate_expiry_timestamp_seconds{cluster=%q, certificate=%q, soon="true"}`
            $labels.cluster $labels.certificate | query | sortByLabel "node" }}
            {{ .Labels.instance }}{{ with .Labels.node }} for node {{ . }}{{ end }}.{{ end }}
          runbook_url: docs/operating/monitoring.md#certificates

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

      # The next failover would lose these rows, so this alert does not wait.
      - alert: PgquorumLocalData
        expr: |
          group by (cluster, code) (cluster_problem:pgquorum_problem_info:group{code=~"local_rows|views_outdated"})
        labels: { severity: warning }
        annotations:
          summary: >-
            Cluster {{ $labels.cluster }} has {{ if eq $labels.code "local_rows" }}rows in tables that are not
            replicated, which a failover loses{{ else }}materialized views that its new writer has not
            refreshed{{ end }}.
          description: The command pgquorum status names them, and says how to repair each one.
          runbook_url: docs/guides/attaching.md#tables-that-are-not-replicated

      # The problems that are effects of a failed node, of a resync, of an outage or of failed logins.
      - record: cluster_problem:pgquorum_effect:group
        expr: |
          cluster_problem:pgquorum_problem_info:group{code=~"edge_.+|changes_parked|node_returning|topology_behind"}
            and on (cluster, node) cluster_node:pgquorum_failed:group
          or cluster_problem:pgquorum_problem_info:group{code=~"edge_.+|changes_parked"}
            and on (cluster, origin) label_replace(cluster_node:pgquorum_failed:group, "origin", "$1", "node", "(.+)")
          or cluster_problem:pgquorum_problem_info:group{code="edge_resync"} and on (cluster) pgquorum_incident
          or cluster_problem:pgquorum_problem_info:group{code=~"member_waiting|new_era|node_closed|sql_commits_wait"}
            and on (cluster) cluster_node:pgquorum_failed:group
          or cluster_problem:pgquorum_problem_info:group{
              code=~"no_writable_node|too_few_voters|no_leader|member_waiting|no_writer|shards_without_writer"
            } and on (cluster) cluster:pgquorum_unavailable:group
          or cluster_problem:pgquorum_problem_info:group{
              code=~"node_unreachable|no_writable_node|too_few_voters|edge_down", cause="permission"
            } and on (cluster) instance_node:pgquorum_login_failing:group

      # Every problem that no rule above has taken.
      - alert: PgquorumProblem
        expr: |
          group by (cluster, node, code) (
            cluster_problem:pgquorum_problem_info:group{
              code!~"writes_lost|login_failed|certificate_expires|local_rows|views_outdated"
            }
            unless cluster_problem:pgquorum_effect:group
            unless on (cluster, node, code) cluster_node_code:pgquorum_failed:group
            unless on (cluster, node, code) ALERTS{alertname="PgquorumUrgentProblem"}
          )
        for: 5m
        labels: { severity: warning }
        annotations: *problem

      # Half of the limit at which the server invalidates the slot. Without a limit, 8 GiB.
      - alert: PgquorumWalGrows
        expr: |
          max by (cluster, node) (pgquorum_wal_kept_bytes) > (
            min by (cluster, node) (pgquorum_wal_kept_max_bytes) / 2
            or group by (cluster, node) (pgquorum_wal_kept_bytes) * 8 * 1024 ^ 3
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            Node {{ $labels.node }} keeps {{ $value | humanize1024 }}B of WAL for slot
            {{ range printf `topk(1, pgquorum_wal_kept_bytes{cluster=%q, node=%q})` $labels.cluster $labels.node
            | query }}{{ .Labels.slot }}{{ end }}.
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
          runbook_url: docs/operating/repair.md#all-the-time

      - alert: PgquorumResolverFails
        expr: |
          group by (cluster, collection) (
            increase(pgquorum_resolver_failures_total[1h]) > 0
            or (pgquorum_resolver_failures_total > 0 unless pgquorum_resolver_failures_total offset 1h)
          )
        labels: { severity: warning }
        annotations:
          summary: The resolver of {{ $labels.collection }} has failed, and conflicts stay open.
          runbook_url: docs/concepts/conflicts.md#when-it-fails

      - alert: PgquorumNoMetrics
        expr: |
          group by (cluster) (last_over_time(pgquorum_health[1d])) unless group by (cluster) (pgquorum_health)
          or absent(last_over_time(pgquorum_health[1d]))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No process of {{ or $labels.cluster "any cluster" }} reports, so no other alert can fire.
          runbook_url: docs/operating/monitoring.md#no-metrics-arrive

      # A replicator is often lost together with its node, and a node without a replicator counts as failed.
      - alert: PgquorumProcessDown
        expr: |
          up{job=~"pgquorum-.+"} == 0 unless on (job, instance) (
            last_over_time(pgquorum_build_info{app="replicator"}[1d])
              and on (cluster) cluster_node:pgquorum_failed:group
            or last_over_time(pgquorum_build_info[1d]) unless on (cluster) pgquorum_health
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Prometheus gets no metrics from {{ $labels.job }} at {{ $labels.instance }}.
          runbook_url: docs/operating/monitoring.md#no-metrics-arrive

      - record: instance_loop:pgquorum_loop_failing:group
        expr: |
          group by (cluster, instance, loop) (
            pgquorum_loop_running == 0 or increase(pgquorum_loop_restarts_total[10m]) > 3
          )

      # Loops also wait for nodes, for Kafka and for a leader, which have their own alerts.
      - alert: PgquorumLoopFails
        expr: |
          group by (cluster) (instance_loop:pgquorum_loop_failing:group)
          unless on (cluster) cluster_node:pgquorum_failed:group
          unless on (cluster) cluster:pgquorum_unavailable:group
          unless on (cluster) instance_node:pgquorum_login_failing:group
          unless on (cluster) pgquorum_problem_info{code=~"no_writable_node|node_disk_full|kafka_unavailable|edge_.+"}
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: >-
            Loops of replicators in cluster {{ $labels.cluster }} fail:
            {{- range printf `instance_loop:pgquorum_loop_failing:group{cluster=%q}` $labels.cluster
            | query | sortByLabel "loop" }}
            "{{ .Labels.loop }}" at {{ .Labels.instance }}.{{ end }}
          runbook_url: docs/operating/monitoring.md#a-loop-fails

      - alert: PgquorumRequestsFail
        expr: |
          max by (cluster) (
            sum by (cluster) (rate(pgquorum_http_request_seconds_count{route=~"/v1/.+", status=~"5.."}[2m]))
            / sum by (cluster) (rate(pgquorum_http_request_seconds_count{route=~"/v1/.+"}[2m])) > 0.05
            or sum by (cluster) (
              rate(pgquorum_grpc_request_seconds_count{code=~"UNKNOWN|INTERNAL|UNAVAILABLE|DEADLINE_EXCEEDED"}[2m])
            ) / sum by (cluster) (rate(pgquorum_grpc_request_seconds_count[2m])) > 0.05
          ) unless on (cluster) cluster:pgquorum_unavailable:group
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: >-
            In cluster {{ $labels.cluster }}, {{ $value | humanizePercentage }} of the HTTP or gRPC requests fail.
            {{- range printf `cluster_node:pgquorum_failed:group{cluster=%q}` $labels.cluster | query }}
            Node {{ .Labels.node }} has failed.{{ end }}
          runbook_url: docs/operating/README.md#requests-are-refused

      - alert: PgquorumConnectionsExhausted
        expr: |
          sum by (cluster, node) (pgquorum_pool_connections{state="waiting"}) > 0
          unless cluster_node:pgquorum_failed:group
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Requests in cluster {{ $labels.cluster }} wait for a connection to node {{ $labels.node }}.
          runbook_url: docs/operating/deploying.md#connections

      - alert: PgquorumUpgradeUnfinished
        expr: max by (cluster) (pgquorum_upgrade_unfinished) == 1
        for: 24h
        labels: { severity: warning }
        annotations:
          summary: Cluster {{ $labels.cluster }} runs a new release, but its version has not been raised for a day.
          runbook_url: docs/operating/upgrades.md#raising-the-version
