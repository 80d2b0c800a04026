{{- $own := .Values.gateway }}
{{- if eq (int $own.httpPort) (int $own.grpcPort) }}
{{- fail "gateway.httpPort and gateway.grpcPort must differ" }}
{{- end }}
{{- if and $own.sql.roles (not $own.tlsSecret) }}
{{- fail "gateway.sql.roles needs gateway.tlsSecret, because the SQL port takes passwords only under TLS" }}
{{- end }}
{{- if and $own.sql.roles (has (int $own.sql.port) (list (int $own.httpPort) (int $own.grpcPort))) }}
{{- fail "gateway.sql.port must differ from gateway.httpPort and gateway.grpcPort" }}
{{- end }}
{{- $name := print (include "pgquorum.name" .) "-gateway" }}
{{- $part := dict "root" . "component" "gateway" "own" $own "name" $name -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pgquorum.labels" $part | nindent 4 }}
spec:
  replicas: {{ $own.replicas }}
  strategy:
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  selector:
    matchLabels: {{- include "pgquorum.selector" $part | nindent 6 }}
  template:
    metadata: {{- include "pgquorum.podMetadata" $part | nindent 6 }}
    spec:
      {{- include "pgquorum.pod" $part | nindent 6 }}
      serviceAccountName: {{ include "pgquorum.name" . }}
      affinity: {{- include "pgquorum.affinity" $part | nindent 8 }}
      # A gateway ends at most 10 s after SIGTERM.
      terminationGracePeriodSeconds: {{ add $own.drainSeconds 15 }}
      containers:
        - name: gateway
          args: [gateway]
          {{- include "pgquorum.container" $part | nindent 10 }}
            - { name: PGQUORUM_HOST, value: 0.0.0.0 }
            - { name: PGQUORUM_HTTP_PORT, value: {{ quote $own.httpPort }} }
            - { name: PGQUORUM_GRPC_PORT, value: {{ quote $own.grpcPort }} }
            {{- with $own.sql.roles }}
            - { name: PGQUORUM_SQL_ROLES, value: {{ join "," . | quote }} }
            - { name: PGQUORUM_SQL_PORT, value: {{ quote $own.sql.port }} }
            {{- end }}
            {{- with $own.zone }}
            - { name: PGQUORUM_ZONE, value: {{ quote . }} }
            {{- end }}
            {{- if $own.tlsSecret }}
            - { name: PGQUORUM_TLS_CERT_FILE, value: /etc/pgquorum/tls/tls.crt }
            - { name: PGQUORUM_TLS_KEY_FILE, value: /etc/pgquorum/tls/tls.key }
            {{- end }}
          ports:
            - { name: http, containerPort: {{ $own.httpPort }} }
            - { name: grpc, containerPort: {{ $own.grpcPort }} }
            {{- if $own.sql.roles }}
            - { name: sql, containerPort: {{ $own.sql.port }} }
            {{- end }}
          {{- include "pgquorum.probes" ($own.tlsSecret | empty | ternary "HTTP" "HTTPS") | nindent 10 }}
          lifecycle:
            preStop:
              exec: { command: [sleep, {{ quote $own.drainSeconds }}] }
          volumeMounts:
            {{- include "pgquorum.volumeMounts" . | nindent 12 }}
            {{- if $own.tlsSecret }}
            - { name: tls, mountPath: /etc/pgquorum/tls, readOnly: true }
            {{- end }}
      volumes:
        {{- include "pgquorum.volumes" $part | nindent 8 }}
        {{- with $own.tlsSecret }}
        - { name: tls, secret: { secretName: {{ quote . }} } }
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pgquorum.labels" $part | nindent 4 }}
  {{- with $own.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $own.service.type }}
  selector: {{- include "pgquorum.selector" $part | nindent 4 }}
  ports:
    - { name: http, port: {{ $own.httpPort }}, targetPort: http }
    - { name: grpc, port: {{ $own.grpcPort }}, targetPort: grpc }
{{- if $own.sql.roles }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "pgquorum.name" . }}-sql
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pgquorum.labels" $part | nindent 4 }}
  {{- with $own.sql.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $own.sql.service.type }}
  selector: {{- include "pgquorum.selector" $part | nindent 4 }}
  ports:
    - { name: sql, port: {{ $own.sql.port }}, targetPort: sql }
{{- end }}
{{- include "pgquorum.budget" $part }}
