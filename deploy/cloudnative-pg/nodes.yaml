# Three nodes, each a Cluster of CloudNativePG with a primary and a standby. See docs/operating/deploying.md.
#
# The operator's default image has pgvector. For production, pin an image with `imageName`.
apiVersion: v1
kind: List
items:
  - apiVersion: postgresql.cnpg.io/v1
    kind: Cluster
    metadata: { name: n1 }
    spec: &node
      instances: 2
      storage: { size: 50Gi }
      bootstrap:
        initdb:
          database: pgquorum
          owner: pgquorum
          # A superuser runs these once.
          postInitApplicationSQL:
            - alter role pgquorum replication
            - alter role pgquorum set search_path = public
            - create extension vector with schema public
            - grant set on parameter session_replication_role to pgquorum
            - >-
              grant execute on function pg_replication_origin_create(text), pg_replication_origin_oid(text),
              pg_replication_origin_session_reset(), pg_replication_origin_session_setup(text),
              pg_replication_origin_xact_setup(pg_lsn, timestamptz) to pgquorum
      # The standby gets the slots of pgquorum, so that a failover needs no resync.
      replicationSlots:
        highAvailability: { synchronizeLogicalDecoding: true }
      postgresql:
        # That also needs a synchronous standby. While there is none, commits go on without it.
        synchronous: { method: any, number: 1, dataDurability: preferred }
        parameters:
          wal_level: logical
          max_connections: '300'
          max_wal_senders: '40'
          max_replication_slots: '40'
          max_active_replication_origins: '40'
          # 32 for each gateway. A third one runs during an upgrade.
          max_prepared_transactions: '96'
          # Well below the size of the volume.
          max_slot_wal_keep_size: 16GB
          hot_standby_feedback: 'on'
          sync_replication_slots: 'on'
          # The default of Postgres. The operator's 5 s would end the stream of a replicator that is busy.
          wal_sender_timeout: 60s

  - apiVersion: postgresql.cnpg.io/v1
    kind: Cluster
    metadata: { name: n2 }
    spec: *node

  - apiVersion: postgresql.cnpg.io/v1
    kind: Cluster
    metadata: { name: n3 }
    spec: *node
