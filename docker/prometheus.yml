# For the profile `monitoring` of docker-compose.yml, which mounts the alert rules beside this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

scrape_configs:
  - job_name: pgquorum-gateway
    honor_labels: true
    authorization: { credentials_file: /secrets/metrics-key }
    static_configs: [{ targets: ['gateway:8080'] }]
  - job_name: pgquorum-replicator
    honor_labels: true
    static_configs:
      - targets: ['replicator-n1:9464', 'replicator-n2:9464', 'replicator-n3:9464', 'replicator-n4:9464']
