# docs/operating/deploying.md#kubernetes explains these values. None of them holds a secret: they only name Secrets.

image:
  # Required. Build the Dockerfile, and push the image to your registry.
  repository: ''
  # The default is the appVersion of the chart.
  tag: ''
  pullPolicy: IfNotPresent
  pullSecrets: []

# The id of the cluster (PGQUORUM_CLUSTER). It is permanent, and every metric has it as a label.
cluster: default

# Required. The nodes of the cluster, also those in other regions. Each gets a replicator.
#
#   - name: berlin
#     zone: eu
#     weight: 1
#     urlSecret: { name: berlin-app, key: uri }  # holds postgres://role:password@host/database
#     urlSuffix: ?sslmode=verify-full&sslrootcert=/etc/pgquorum/nodes/berlin/ca.crt  # is appended to that URL
#     caSecret: { name: berlin-ca, key: ca.crt }  # is mounted at that path
#     replicator: { nodeSelector: { topology.kubernetes.io/zone: eu-1a } }  # replaces values of `replicator`
#   - name: tiebreak
#     witness: true  # gets only a replicator, and needs no URL here
nodes: []

# Settings of all processes, such as PGQUORUM_KAFKA_BROKERS. See docs/reference/settings.md.
settings: {}
# A Secret whose keys are further variables of all processes, such as PGQUORUM_KAFKA_SASL_PASSWORD.
# Its keys are also files in /etc/pgquorum/secrets, which PGPASSFILE or AWS_SHARED_CREDENTIALS_FILE can name. Put the
# password of a node into such a password file before you add the node, unless it is that of the first node.
settingsSecret: ''

# Further volumes of all pods: a folder for backups, certificates for Kafka.
volumes: []
volumeMounts: []

gateway:
  replicas: 2
  # Required. A Secret with the key PGQUORUM_API_KEYS, or with the settings for JWTs.
  accessSecret: ''
  # A Secret of the type kubernetes.io/tls. With it, HTTP and gRPC accept only TLS.
  tlsSecret: ''
  # The zone of the nodes that these gateways prefer.
  zone: ''
  httpPort: 8080
  grpcPort: 50051
  service:
    type: ClusterIP
    annotations: {}
  # The SQL port, with a Service of its own. See docs/guides/sql-port.md#one-address-for-sql.
  sql:
    # The roles that may log in. Without any, the port is closed. It needs tlsSecret.
    roles: []
    port: 6432
    service:
      type: ClusterIP
      annotations: {}
  # How long a gateway that is told to end goes on serving, so that Services and load balancers can take it out.
  drainSeconds: 5
  settings: {}
  resources:
    # 384Mi for the process, and PGQUORUM_SEARCH_MEMORY_BYTES_MAX, which is 256Mi by default.
    requests: { cpu: 250m, memory: 640Mi }
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ''
  nodeSelector: {}
  tolerations: []
  # The default puts the pods on different machines where it can.
  affinity: {}
  topologySpreadConstraints: []

# For the replicators of each node.
replicator:
  # One works, and the others stand by. Give 0 to a node whose replicator runs elsewhere.
  replicas: 2
  metricsPort: 9464
  settings: {}
  resources:
    requests: { cpu: 250m, memory: 256Mi }
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ''
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []

# A Job that updates the schema pgquorum on every node before any pod is replaced. Before the first installation it
# also runs `pgquorum doctor`. It fails while a node is down.
migration:
  enabled: true
  deadlineSeconds: 240
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ''
  nodeSelector: {}
  tolerations: []

disruptionBudgets:
  enabled: true

serviceAccount:
  # For example the role with which replicators write backups to S3.
  annotations: {}

# 1000 is the user of the image. Set the three ids to null where the platform assigns them.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

# See docs/operating/monitoring.md#alerts-and-the-dashboard.
monitoring:
  # The labels by which your Prometheus selects PodMonitors and rules.
  labels: {}
  # Needs the Prometheus Operator.
  podMonitors:
    enabled: false
    interval: 15s
    # Required with them: { name, key } of a Secret with an API key that has cluster:read and topology:read.
    apiKeySecret: {}
    # The tlsConfig for gateways that have a tlsSecret.
    tlsConfig: {}
  # Needs the Prometheus Operator. The rules cover all clusters, so enable them in one release only.
  alerts:
    enabled: false
    # The address at which your people read this repository. It is put before each runbook_url.
    repositoryUrl: ''
  # A ConfigMap for the sidecar of Grafana.
  dashboard:
    enabled: false
    labels: { grafana_dashboard: '1' }
