# docker-compose.yml mounts the dashboard of the Helm chart in this folder.
apiVersion: 1
providers:
  - name: pgquorum
    type: file
    options: { path: /etc/dashboards }
