{{- $own := .Values.monitoring }}
{{- $name := include "pgquorum.name" . }}
{{- $labels := include "pgquorum.labels" (dict "root" . "component" "monitoring") | fromYaml }}
{{- if $own.podMonitors.enabled }}
{{- if not $own.podMonitors.apiKeySecret }}
{{- fail "monitoring.podMonitors.apiKeySecret is required, because a gateway serves its metrics only with a key" }}
{{- end }}
{{- range $component := list "gateway" "replicator" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-{{ $component }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- merge (dict) $own.labels $labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "pgquorum.selector" (dict "root" $ "component" $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: {{ $own.podMonitors.interval }}
      # The metrics have the labels cluster and node, which a label of the target must not replace.
      honorLabels: true
      relabelings:
        - { action: replace, targetLabel: job, replacement: pgquorum-{{ $component }} }
      {{- if eq $component "gateway" }}
      authorization:
        credentials: {{- toYaml $own.podMonitors.apiKeySecret | nindent 10 }}
      {{- if $.Values.gateway.tlsSecret }}
      scheme: https
      tlsConfig: {{- toYaml $own.podMonitors.tlsConfig | nindent 8 }}
      {{- end }}
      {{- end }}
{{- end }}
{{- end }}
{{- if $own.alerts.enabled }}
{{- $rules := .Files.Get "monitoring/alerts.yaml" }}
{{- with $own.alerts.repositoryUrl }}
{{- $rules = replace "runbook_url: " (print "runbook_url: " (trimSuffix "/" .) "/") $rules }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- merge (dict) $own.labels $labels | toYaml | nindent 4 }}
spec: {{- fromYaml $rules | toYaml | nindent 2 }}
{{- end }}
{{- if $own.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ quote .Release.Namespace }}
  labels: {{- merge (dict) $own.dashboard.labels $labels | toYaml | nindent 4 }}
data:
  pgquorum.json: {{ .Files.Get "monitoring/dashboard.json" | quote }}
{{- end }}
