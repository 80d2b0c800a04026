{{- $prefix := print (include "pgquorum.name" .) "-replicator" }}
{{- $anyAlone := false }}
{{- $seen := dict }}
{{- range $node := .Values.nodes }}
{{- if hasKey $seen .name }}{{ fail (printf "nodes: %s is listed twice" .name) }}{{ end }}
{{- $_ := set $seen .name true }}
{{- $own := deepCopy $.Values.replicator }}
{{- range $field, $value := .replicator }}{{ $_ := set $own $field $value }}{{ end }}
{{- $name := include "pgquorum.shortened" (list (print $prefix "-" .name) 63) }}
{{- $alone := eq (int $own.replicas) 1 }}
{{- $part := dict "root" $ "component" "replicator" "node" $node "own" $own "name" $name "alone" $alone }}
{{- $anyAlone = or $anyAlone $alone }}
{{- if gt (int $own.replicas) 0 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "pgquorum.labels" $part | nindent 4 }}
spec:
  replicas: {{ $own.replicas }}
  # The new process stands by, and takes over when the old one ends.
  strategy:
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  selector:
    matchLabels: {{- include "pgquorum.selector" $part | nindent 6 }}
  template:
    metadata: {{- include "pgquorum.podMetadata" $part | nindent 6 }}
    spec:
      {{- include "pgquorum.pod" $part | nindent 6 }}
      serviceAccountName: {{ include "pgquorum.name" $ }}
      affinity: {{- include "pgquorum.affinity" $part | nindent 8 }}
      # A replicator ends at most 30 s after SIGTERM.
      terminationGracePeriodSeconds: 35
      # A trial restore starts Postgres. The first process of the pod collects what that leaves behind.
      shareProcessNamespace: true
      containers:
        - name: replicator
          args: [replicator]
          {{- include "pgquorum.container" $part | nindent 10 }}
            - { name: PGQUORUM_HOST, value: 0.0.0.0 }
            - { name: PGQUORUM_METRICS_PORT, value: {{ quote $own.metricsPort }} }
            - { name: PGQUORUM_REPLICATOR_NODES, value: {{ quote .name }} }
            {{- with .zone }}
            - { name: PGQUORUM_ZONE, value: {{ quote . }} }
            {{- end }}
          ports:
            - { name: http, containerPort: {{ $own.metricsPort }} }
          {{- include "pgquorum.probes" "HTTP" | nindent 10 }}
          volumeMounts:
            {{- include "pgquorum.volumeMounts" $ | nindent 12 }}
            - { name: shared-memory, mountPath: /dev/shm }
      volumes:
        {{- include "pgquorum.volumes" $part | nindent 8 }}
        # A trial restore builds vector indexes there, and a container has only 64 MB by default.
        - { name: shared-memory, emptyDir: { medium: Memory, sizeLimit: 1Gi } }
{{- if not $alone }}{{ include "pgquorum.budget" $part }}{{ end }}
{{- end }}
{{- end }}
{{- /* Replicators without a standby share one budget. Each is a voter, and a drain must not take two of them. */}}
{{- if $anyAlone }}
{{- include "pgquorum.budget" (dict "root" . "component" "replicator" "name" (print $prefix "s") "alone" true) }}
{{- end }}
