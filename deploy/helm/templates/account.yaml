# It has no rights in Kubernetes. It only gives the pods an identity, for example for S3.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "pgquorum.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pgquorum.labels" (dict "root" . "component" "account") | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
