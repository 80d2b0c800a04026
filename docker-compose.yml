# A whole cluster on one machine: four nodes, Kafka, a replicator for each node, and a gateway with the console and the
# SQL port. docs/start/installing.md#docker-compose shows how to use it.
#
#   docker compose up --wait
#   docker compose run --rm secrets show
#
# The second command prints the API key and the passwords, which the first start generates. `--profile monitoring` adds
# Prometheus and Grafana. All ports are published only on this machine's loopback.
#
# A healthy container means that its own process can serve. For the health of the cluster:
#   docker compose exec gateway pgquorum status
# For SQL on one node:
#   docker compose exec n1 psql --username=pgquorum pgquorum
#
# Each variable below is optional, and comes from the environment or from `.env`.

x-node: &node
  image: ${POSTGRES_IMAGE:-pgvector/pgvector:pg18}
  command:
    - postgres
    - -c
    - wal_level=logical
    - -c
    - max_wal_senders=40
    - -c
    - max_replication_slots=40
    - -c
    - max_prepared_transactions=40
    - -c
    - track_commit_timestamp=on
    - -c
    - max_connections=200
    # Slots keep WAL while a peer is away. Beyond this the slot is lost and the peer resyncs, instead of the disk
    # filling up.
    - -c
    - max_slot_wal_keep_size=16GB
  environment:
    POSTGRES_USER: postgres
    POSTGRES_PASSWORD_FILE: /secrets/postgres-password
    POSTGRES_DB: postgres
    # Below the volume, whatever the image: those of Postgres 17 and older keep their data elsewhere, and it would go
    # with the container.
    PGDATA: /var/lib/postgresql/18/docker
  depends_on:
    secrets: { condition: service_completed_successfully }
  healthcheck:
    # Over TCP: during the first start a temporary server answers on the socket only.
    test: [CMD, pg_isready, --host=127.0.0.1, --username=pgquorum, --dbname=pgquorum]
    interval: 2s
    timeout: 3s
    retries: 30
    start_period: 5m
  # Parallel builds of HNSW indexes share their graph through /dev/shm, of which a container has 64 MB by default.
  shm_size: 1gb
  stop_grace_period: 1m
  restart: unless-stopped

x-nodes: &nodes >-
  [{"name": "n1", "zone": "z1", "url": "postgres://pgquorum@n1:5432/pgquorum"},
   {"name": "n2", "zone": "z2", "url": "postgres://pgquorum@n2:5432/pgquorum"},
   {"name": "n3", "zone": "z3", "url": "postgres://pgquorum@n3:5432/pgquorum"},
   {"name": "n4", "zone": "z4", "url": "postgres://pgquorum@n4:5432/pgquorum"}]

x-settings: &settings
  PGQUORUM_NODES: *nodes
  PGQUORUM_SECRETS_DIR: /secrets
  PGQUORUM_KAFKA_BROKERS: kafka:9092
  # Each shard of a new collection is on three of the four nodes. So the shards differ in their nodes, and each keeps a
  # majority if one node fails. With an empty value, every node holds every shard.
  PGQUORUM_REPLICATION_FACTOR: ${PGQUORUM_REPLICATION_FACTOR-3}
  # Every address of the container.
  PGQUORUM_HOST: 0.0.0.0
  PGQUORUM_BACKUP_TARGET: /var/backups/pgquorum
  PGQUORUM_LOG_LEVEL: ${PGQUORUM_LOG_LEVEL:-info}

x-image: &image
  image: ${APP_IMAGE:-pgquorum:latest}
  init: true
  cap_drop: [ALL]
  security_opt: ['no-new-privileges:true']

x-application: &application
  <<: *image
  # The service `secrets` builds or pulls the image for all.
  pull_policy: never
  volumes:
    - pgquorum-secrets:/secrets:ro
    # Any replicator may make a backup, and the gateway lists them.
    - backups:/var/backups/pgquorum
  # A replicator hands on and confirms what it holds before it ends.
  stop_grace_period: 30s
  restart: unless-stopped

x-replicator: &replicator
  <<: *application
  command: [replicator]
  depends_on:
    n1: { condition: service_healthy }
    n2: { condition: service_healthy }
    n3: { condition: service_healthy }
    n4: { condition: service_healthy }
    kafka: { condition: service_healthy }
  healthcheck:
    # A Node for each look would take a tenth of a processor for as long as the services run.
    test:
      - CMD
      - bash
      - -c
      - exec 3<>/dev/tcp/127.0.0.1/9464 && printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && head -n 1 <&3 | grep -q ' 200 '
    interval: 5s
    timeout: 3s
    retries: 12
    start_period: 5m

services:
  secrets:
    <<: *image
    build:
      context: .
      args:
        NODE_IMAGE: ${NODE_IMAGE:-node:26-bookworm-slim}
        POSTGRES_IMAGE: ${POSTGRES_IMAGE:-pgvector/pgvector:pg18}
    entrypoint: [node, /app/docker/setup.ts]
    command: [secrets]
    # New volumes belong to root.
    user: root
    network_mode: none
    environment:
      PGQUORUM_NODES: *nodes
      # This key replaces the generated one. The keys of the list are accepted as well.
      PGQUORUM_API_KEY: ${PGQUORUM_API_KEY:-}
      PGQUORUM_API_KEYS: ${PGQUORUM_API_KEYS:-}
      # These count only at the first start: for the role pgquorum, for the superuser, and for Grafana's user admin.
      ROLE_PASSWORD: ${ROLE_PASSWORD:-}
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:-}
      GRAFANA_PASSWORD: ${GRAFANA_PASSWORD:-}
      HTTP_PORT: ${PGQUORUM_HTTP_PORT:-8080}
      SQL_PORT: ${PGQUORUM_SQL_PORT:-6432}
    volumes:
      - ./docker/setup.ts:/app/docker/setup.ts:ro
      - pgquorum-secrets:/secrets/pgquorum
      - node-secrets:/secrets/nodes
      - monitoring-secrets:/secrets/monitoring

  n1:
    <<: *node
    volumes:
      - n1:/var/lib/postgresql
      - node-secrets:/secrets:ro
      - ./docker/bootstrap.sql:/docker-entrypoint-initdb.d/bootstrap.sql:ro

  n2:
    <<: *node
    volumes:
      - n2:/var/lib/postgresql
      - node-secrets:/secrets:ro
      - ./docker/bootstrap.sql:/docker-entrypoint-initdb.d/bootstrap.sql:ro

  n3:
    <<: *node
    volumes:
      - n3:/var/lib/postgresql
      - node-secrets:/secrets:ro
      - ./docker/bootstrap.sql:/docker-entrypoint-initdb.d/bootstrap.sql:ro

  n4:
    <<: *node
    volumes:
      - n4:/var/lib/postgresql
      - node-secrets:/secrets:ro
      - ./docker/bootstrap.sql:/docker-entrypoint-initdb.d/bootstrap.sql:ro

  kafka:
    image: ${KAFKA_IMAGE:-apache/kafka:4.1.0}
    environment:
      CLUSTER_ID: cGdxdW9ydW0tY29tcG9zZQ
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka:9093
      # A broker tells its clients where to connect. So clients on this machine need a listener of their own.
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093,HOST://:9094
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092,HOST://127.0.0.1:${KAFKA_PORT:-9092}
      KAFKA_INTER_BROKER_LISTENER_NAME: PLAINTEXT
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,HOST:PLAINTEXT
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      # pgquorum makes its topics itself, with the settings they need.
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: 'false'
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_HEAP_OPTS: -Xmx512m
    ports:
      - 127.0.0.1:${KAFKA_PORT:-9092}:9094
    volumes:
      - kafka:/var/lib/kafka/data
    healthcheck:
      # A broker opens its port only when it can serve; Kafka's own tools would start a JVM for each look.
      test: [CMD, bash, -c, 'exec 3<>/dev/tcp/127.0.0.1/9092']
      interval: 2s
      timeout: 3s
      retries: 30
      start_period: 5m
    stop_grace_period: 1m
    restart: unless-stopped

  replicator-n1:
    <<: *replicator
    environment:
      <<: *settings
      PGQUORUM_ZONE: z1
      PGQUORUM_REPLICATOR_NODES: n1
      PGQUORUM_METRICS_PORT: 9464

  replicator-n2:
    <<: *replicator
    environment:
      <<: *settings
      PGQUORUM_ZONE: z2
      PGQUORUM_REPLICATOR_NODES: n2
      PGQUORUM_METRICS_PORT: 9464

  replicator-n3:
    <<: *replicator
    environment:
      <<: *settings
      PGQUORUM_ZONE: z3
      PGQUORUM_REPLICATOR_NODES: n3
      PGQUORUM_METRICS_PORT: 9464

  replicator-n4:
    <<: *replicator
    environment:
      <<: *settings
      PGQUORUM_ZONE: z4
      PGQUORUM_REPLICATOR_NODES: n4
      PGQUORUM_METRICS_PORT: 9464

  # Makes `create table` in the schema public work on all nodes.
  schema:
    <<: *image
    pull_policy: never
    entrypoint: [node, /app/docker/setup.ts]
    command: [schema]
    environment: *settings
    volumes:
      - ./docker/setup.ts:/app/docker/setup.ts:ro
      - pgquorum-secrets:/secrets:ro
    depends_on:
      replicator-n1: { condition: service_healthy }
      replicator-n2: { condition: service_healthy }
      replicator-n3: { condition: service_healthy }
      replicator-n4: { condition: service_healthy }

  # It has no zone, so it sends each write to the primary of its shard.
  gateway:
    <<: *application
    command: [gateway]
    environment:
      <<: *settings
      PGQUORUM_HTTP_PORT: 8080
      PGQUORUM_GRPC_PORT: 50051
      PGQUORUM_SQL_PORT: 6432
      PGQUORUM_SQL_ROLES: pgquorum
      # The clients are on this machine, but reach the container from another address than loopback.
      PGQUORUM_SQL_TLS: optional
    ports:
      - 127.0.0.1:${PGQUORUM_HTTP_PORT:-8080}:8080
      - 127.0.0.1:${PGQUORUM_GRPC_PORT:-50051}:50051
      - 127.0.0.1:${PGQUORUM_SQL_PORT:-6432}:6432
    depends_on:
      schema: { condition: service_completed_successfully }
    healthcheck:
      test:
        - CMD
        - bash
        - -c
        - >-
          exec 3<>/dev/tcp/127.0.0.1/8080 && printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 &&
          head -n 1 <&3 | grep -q ' 200 '
      interval: 5s
      timeout: 3s
      retries: 12
      start_period: 5m

  prometheus:
    profiles: [monitoring]
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    ports:
      - 127.0.0.1:${PROMETHEUS_PORT:-9090}:9090
    volumes:
      - prometheus:/prometheus
      - monitoring-secrets:/secrets:ro
      - ./docker/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/helm/monitoring/alerts.yaml:/etc/prometheus/alerts.yaml:ro
    depends_on:
      secrets: { condition: service_completed_successfully }
    restart: unless-stopped

  grafana:
    profiles: [monitoring]
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.1}
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /secrets/grafana-password
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/dashboards/pgquorum.json
    ports:
      - 127.0.0.1:${GRAFANA_PORT:-3000}:3000
    volumes:
      - grafana:/var/lib/grafana
      - monitoring-secrets:/secrets:ro
      - ./docker/grafana/datasources:/etc/grafana/provisioning/datasources:ro
      - ./docker/grafana/dashboards:/etc/grafana/provisioning/dashboards:ro
      - ./deploy/helm/monitoring/dashboard.json:/etc/dashboards/pgquorum.json:ro
    depends_on:
      secrets: { condition: service_completed_successfully }
    restart: unless-stopped

volumes:
  n1:
  n2:
  n3:
  n4:
  kafka:
  backups:
  pgquorum-secrets:
  node-secrets:
  monitoring-secrets:
  prometheus:
  grafana:
