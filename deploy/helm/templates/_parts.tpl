{{/* The beginning of every name. It leaves room for "-replicator-" and the name of a node, within 63 characters. */}}
{{- define "pgquorum.name" -}}
{{- $name := contains "pgquorum" .Release.Name | ternary .Release.Name (print .Release.Name "-pgquorum") -}}
{{- include "pgquorum.shortened" (list $name 40) -}}
{{- end -}}

{{/* Takes a name and a length. A name that is too long or has other characters gets a digest, and stays unique. */}}
{{- define "pgquorum.shortened" -}}
{{- $name := first . -}}
{{- $length := last . -}}
{{- if and (le (len $name) $length) (regexMatch "^[a-z0-9-]*[a-z0-9]$" $name) -}}
{{- $name -}}
{{- else -}}
{{- regexReplaceAll "[^a-z0-9]" $name "-" | trunc (int (sub $length 7)) }}-{{ sha256sum $name | trunc 6 -}}
{{- end -}}
{{- end -}}

{{/* Takes root, component, and for a replicator its node. */}}
{{- define "pgquorum.selector" -}}
app.kubernetes.io/name: pgquorum
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .component }}
{{- with .node }}
pgquorum/node: {{ include "pgquorum.shortened" (list .name 63) | quote }}
{{- end }}
{{- end -}}

{{- define "pgquorum.labels" -}}
{{ include "pgquorum.selector" . }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ print .root.Chart.Name "-" .root.Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* The metadata of a pod. Takes the same, and `own`: the values of the component. */}}
{{- define "pgquorum.podMetadata" -}}
labels:
  {{- include "pgquorum.labels" . | nindent 2 }}
  {{- if .alone }}
  pgquorum/standby: none
  {{- end }}
  {{- with .own.podLabels }}{{ toYaml . | nindent 2 }}{{ end }}
{{- with .own.podAnnotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "pgquorum.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{- toYaml .root.Values.podSecurityContext | nindent 2 }}
{{- with .root.Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $field := list "priorityClassName" "nodeSelector" "tolerations" "topologySpreadConstraints" }}
{{- with get $.own $field }}
{{ dict $field . | toYaml }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "pgquorum.affinity" -}}
{{- if .own.affinity -}}
{{ toYaml .own.affinity }}
{{- else -}}
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm:
        topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {{- include "pgquorum.selector" . | nindent 12 }}
{{- end -}}
{{- end -}}

{{/* What all containers have. It ends within `env`, so that the caller can add variables. */}}
{{- define "pgquorum.container" -}}
{{- $values := .root.Values -}}
{{- if regexMatch ":[^/]*$" $values.image.repository }}
{{- fail "image.repository must not have a tag: put that into image.tag" }}
{{- end -}}
image: {{ print $values.image.repository ":" ($values.image.tag | default .root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
resources: {{- toYaml .own.resources | nindent 2 }}
{{- with $values.settingsSecret }}
envFrom:
  - secretRef: { name: {{ quote . }} }
{{- end }}
env:
  {{- $listed := list }}
  {{- range $place, $node := $values.nodes }}
  {{- if not .witness }}
  - name: NODE_URL_{{ $place }}
    valueFrom:
      secretKeyRef: {{- toYaml .urlSecret | nindent 8 }}
  {{- $url := printf "$(NODE_URL_%d)%s" $place (.urlSuffix | default "") }}
  {{- $listed = append $listed (set (pick . "name" "zone" "weight") "url" $url) }}
  {{- end }}
  {{- end }}
  # Kubernetes replaces each $(…) when it starts the container, so no password is in a manifest.
  - { name: PGQUORUM_NODES, value: {{ toRawJson $listed | quote }} }
  - { name: PGQUORUM_CLUSTER, value: {{ quote $values.cluster }} }
  - { name: PGQUORUM_SECRETS_DIR, value: /etc/pgquorum/secrets }
  - { name: XDG_CACHE_HOME, value: /tmp }
  {{- $settings := deepCopy $values.settings }}
  {{- range $name, $value := .own.settings }}{{ $_ := set $settings $name $value }}{{ end }}
  {{- range $name, $value := $settings }}
  {{- /* Without toJson, a large number would be written with an exponent. */}}
  - { name: {{ quote $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }} }
  {{- end }}
{{- end -}}

{{/*
Takes the scheme. A process listens only after it has opened the cluster, which may wait for a migration. Liveness does
not depend on a database, because a restart would not help there.
*/}}
{{- define "pgquorum.probes" -}}
startupProbe:
  httpGet: { path: /healthz, port: http, scheme: {{ . }} }
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 300
livenessProbe:
  httpGet: { path: /healthz, port: http, scheme: {{ . }} }
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: { path: /readyz, port: http, scheme: {{ . }} }
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 2
{{- end -}}

{{- define "pgquorum.volumeMounts" -}}
- { name: temporary, mountPath: /tmp }
- { name: secrets, mountPath: /etc/pgquorum/secrets, readOnly: true }
{{- range $place, $node := .Values.nodes }}
{{- if .caSecret }}
- { name: ca-{{ $place }}, mountPath: /etc/pgquorum/nodes/{{ .name }}, readOnly: true }
{{- end }}
{{- end }}
{{- with .Values.volumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Takes root and own. Kubernetes updates the files of a Secret in a running pod, but not its variables. */}}
{{- define "pgquorum.volumes" -}}
- { name: temporary, emptyDir: {} }
- name: secrets
  projected:
    sources:
      {{- range list .root.Values.settingsSecret .own.accessSecret | compact | uniq }}
      - secret: { name: {{ quote . }} }
      {{- end }}
      {{- range $node := .root.Values.nodes }}
      {{- with .urlSecret }}
      - secret: { name: {{ quote .name }}, items: [{ key: {{ quote .key }}, path: {{ $node.name }}.password }] }
      {{- end }}
      {{- end }}
{{- range $place, $node := .root.Values.nodes }}
{{- with .caSecret }}
- name: ca-{{ $place }}
  secret:
    secretName: {{ quote .name }}
    # Only the certificate: such a Secret may also have the private key of the authority.
    items: [{ key: {{ quote .key }}, path: ca.crt }]
{{- end }}
{{- end }}
{{- with .root.Values.volumes }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Takes also the name of the budget. */}}
{{- define "pgquorum.budget" -}}
{{- if .root.Values.disruptionBudgets.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .name }}
  namespace: {{ quote .root.Release.Namespace }}
  labels: {{- include "pgquorum.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # A pod is not ready while its database is down. That must not keep its machine from being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "pgquorum.selector" . | nindent 6 }}
      {{- if .alone }}
      pgquorum/standby: none
      {{- end }}
{{- end }}
{{- end -}}

{{/* What each database needs, by the formulas of docs/reference/footprint.md. */}}
{{- define "pgquorum.needs" -}}
{{- $nodes := 0 -}}
{{- range .Values.nodes }}{{ if not .witness }}{{ $nodes = add1 $nodes }}{{ end }}{{ end -}}
{{- $factor := int (.Values.settings.PGQUORUM_REPLICATION_FACTOR | default $nodes) | max 1 -}}
{{- $peers := sub (min $nodes (add (mul 2 $factor) (mod $nodes $factor))) 1 -}}
A node has up to {{ $peers }} peers. With the default settings, and apart from your own use, each database needs:

  max_wal_senders        {{ add $peers 2 }}
  max_replication_slots  {{ add (mul 2 $peers) 4 }}
  max_connections        {{ add 18 (mul 12 $peers) (mul 12 .Values.gateway.replicas) }}
{{- end }}
