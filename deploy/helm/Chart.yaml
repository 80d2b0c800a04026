apiVersion: v2
name: pgquorum
description: Gateways and replicators of pgquorum, for Postgres servers that you run beside them
type: application
# Both are the version of package.json.
version: 0.1.0
appVersion: 0.1.0
kubeVersion: '>=1.27.0-0'
keywords: [postgresql, pgvector, replication]
