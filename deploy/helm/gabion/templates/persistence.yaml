{{- include "gabion.requirePersistence" . }}
{{- if and (.Values.persistence).enabled (not (.Values.persistence).existingClaim) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "gabion.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "gabion.labels" . | nindent 4 }}
spec:
  accessModes: {{- toYaml .Values.persistence.accessModes | nindent 4 }}
  {{- with .Values.persistence.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: {storage: {{ quote .Values.persistence.size }}}
{{- end }}
