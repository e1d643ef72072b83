{{- with .Values.metrics.podMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "gabion.fullname" $ }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "gabion.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "gabion.selectorLabels" $ | nindent 6 }}
  podMetricsEndpoints:
    - {port: admin, path: /metrics, {{ include "gabion.scrape" $ }}, interval: {{ .interval }}}
{{- end }}
{{- end }}
{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "gabion.fullname" $ }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "gabion.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "gabion.selectorLabels" $ | nindent 6 }}
      app.kubernetes.io/component: members
  endpoints:
    - {port: admin, path: /metrics, {{ include "gabion.scrape" $ }}, interval: {{ .interval }}}
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "gabion.fullname" $ }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "gabion.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $.Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.metrics.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "gabion.fullname" $ }}-dashboard
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "gabion.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  gabion.json: |
    {{- $.Files.Get "files/gabion.json" | nindent 4 }}
{{- end }}
{{- end }}
