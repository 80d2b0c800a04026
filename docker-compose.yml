# Three nodes, Kafka, a replicator for each node, and the gateway:
#
#   for name in PGQUORUM_API_KEYS POSTGRES_PASSWORD ROLE_PASSWORD; do echo "$name=$(openssl rand -hex 24)"; done > .env
#   docker compose up --build --wait
#
# A healthy container means that its own process can serve. For the health of the cluster:
#   docker compose exec gateway pgquorum status
#
# Only the gateway is published, on this machine's loopback. For SQL on a node:
#   docker compose exec n1 psql --username=pgquorum pgquorum
# Images and passwords are variables, from the environment or from `.env`. ROLE_PASSWORD becomes part of URLs, so it may
# have only letters and digits.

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
    POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set it to a long random text}
    POSTGRES_DB: postgres
    # Below the volume, whatever the image: those of Postgres 17 and older keep their data elsewhere, and it would go
    # with the container.
    PGDATA: /var/lib/postgresql/18/docker
    ROLE_PASSWORD: ${ROLE_PASSWORD:?set it to a long random text}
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

x-settings: &settings
  PGQUORUM_NODES: >-
    [{"name": "n1", "zone": "z1", "url": "postgres://pgquorum:${ROLE_PASSWORD}@n1:5432/pgquorum"},
     {"name": "n2", "zone": "z2", "url": "postgres://pgquorum:${ROLE_PASSWORD}@n2:5432/pgquorum"},
     {"name": "n3", "zone": "z3", "url": "postgres://pgquorum:${ROLE_PASSWORD}@n3:5432/pgquorum"}]
  PGQUORUM_KAFKA_BROKERS: kafka:9092
  PGQUORUM_BACKUP_TARGET: /var/backups/pgquorum
  PGQUORUM_LOG_LEVEL: ${PGQUORUM_LOG_LEVEL:-info}

# All have the same image, but each under its own name: builds that run at the same time must not share a name.
x-application: &application
  image: ${APP_IMAGE:-pgquorum:latest}
  build:
    context: .
    args:
      NODE_IMAGE: ${NODE_IMAGE:-node:24-bookworm-slim}
      POSTGRES_IMAGE: ${POSTGRES_IMAGE:-pgvector/pgvector:pg18}
  # Any replicator may make a backup, and the gateway lists them.
  volumes:
    - backups:/var/backups/pgquorum
  depends_on:
    n1: { condition: service_healthy }
    n2: { condition: service_healthy }
    n3: { condition: service_healthy }
    kafka: { condition: service_healthy }
  init: true
  cap_drop: [ALL]
  security_opt: ['no-new-privileges:true']
  # A replicator hands on and confirms what it holds before it ends.
  stop_grace_period: 30s
  restart: unless-stopped

x-replicator: &replicator
  <<: *application
  command: [replicator]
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
  n1:
    <<: *node
    volumes:
      - n1:/var/lib/postgresql
      - ./docker/bootstrap.sql:/docker-entrypoint-initdb.d/bootstrap.sql:ro

  n2:
    <<: *node
    volumes:
      - n2:/var/lib/postgresql
      - ./docker/bootstrap.sql:/docker-entrypoint-initdb.d/bootstrap.sql:ro

  n3:
    <<: *node
    volumes:
      - n3:/var/lib/postgresql
      - ./docker/bootstrap.sql:/docker-entrypoint-initdb.d/bootstrap.sql:ro

  kafka:
    image: ${KAFKA_IMAGE:-apache/kafka:4.1.0}
    environment:
      CLUSTER_ID: cGdxdW9ydW0tY29tcG9zZQ
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka:9093
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      # pgquorum makes its topics itself, with the settings they need.
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: 'false'
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_HEAP_OPTS: -Xmx512m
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
    image: ${APP_IMAGE:-pgquorum-replicator-n1:latest}
    environment:
      <<: *settings
      PGQUORUM_ZONE: z1
      PGQUORUM_REPLICATOR_NODES: n1
      PGQUORUM_METRICS_PORT: 9464

  replicator-n2:
    <<: *replicator
    image: ${APP_IMAGE:-pgquorum-replicator-n2:latest}
    environment:
      <<: *settings
      PGQUORUM_ZONE: z2
      PGQUORUM_REPLICATOR_NODES: n2
      PGQUORUM_METRICS_PORT: 9464

  replicator-n3:
    <<: *replicator
    image: ${APP_IMAGE:-pgquorum-replicator-n3:latest}
    environment:
      <<: *settings
      PGQUORUM_ZONE: z3
      PGQUORUM_REPLICATOR_NODES: n3
      PGQUORUM_METRICS_PORT: 9464

  gateway:
    <<: *application
    command: [gateway]
    environment:
      <<: *settings
      PGQUORUM_ZONE: z1
      # Every address of the container; without keys the gateway would refuse to.
      PGQUORUM_HOST: 0.0.0.0
      PGQUORUM_HTTP_PORT: 8080
      PGQUORUM_GRPC_PORT: 50051
      PGQUORUM_API_KEYS: ${PGQUORUM_API_KEYS:?set it to a comma list of long random keys}
    ports:
      - 127.0.0.1:${PGQUORUM_HTTP_PORT:-8080}:8080
      - 127.0.0.1:${PGQUORUM_GRPC_PORT:-50051}:50051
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

volumes:
  n1:
  n2:
  n3:
  kafka:
  backups:
