{{- if .Values.migration.enabled }}
{{- $part := dict "root" . "component" "migration" "own" .Values.migration -}}
# Every process would migrate at its start. This Job does it first, so that a failure stops the upgrade while all old
# pods still run.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "pgquorum.name" . }}-migration
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pgquorum.labels" $part | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    # A Job that has failed stays, so that you can read its log.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  activeDeadlineSeconds: {{ int .Values.migration.deadlineSeconds }}
  template:
    metadata: {{- include "pgquorum.podMetadata" $part | nindent 6 }}
    spec:
      {{- include "pgquorum.pod" $part | nindent 6 }}
      restartPolicy: Never
      {{- if .Release.IsInstall }}
      initContainers:
        - name: doctor
          args: [doctor]
          {{- include "pgquorum.container" $part | nindent 10 }}
          volumeMounts: {{- include "pgquorum.volumeMounts" . | nindent 12 }}
      {{- end }}
      containers:
        - name: migrate
          args: [migrate]
          {{- include "pgquorum.container" $part | nindent 10 }}
          volumeMounts: {{- include "pgquorum.volumeMounts" . | nindent 12 }}
      volumes:
        {{- include "pgquorum.volumes" $part | nindent 8 }}
{{- end }}
