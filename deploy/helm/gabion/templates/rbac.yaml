{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "gabion.serviceAccount" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "gabion.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
# Only the members' pods ask for a token.
automountServiceAccountToken: false
{{- end }}
{{- if and .Values.rbac.create (eq .Values.discovery.method "kubernetes") }}
{{- $root := . }}
{{- range concat (list .Release.Namespace) .Values.discovery.namespaces | uniq }}
{{- /* Another namespace may have its own release of this name. */}}
{{- $prefix := eq . $root.Release.Namespace | ternary "" (printf "%s." $root.Release.Namespace) }}
{{- $name := printf "%s%s-discovery" $prefix (include "gabion.fullname" $root) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ . }}
  labels: {{- include "gabion.labels" $root | nindent 4 }}
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ . }}
  labels: {{- include "gabion.labels" $root | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ include "gabion.serviceAccount" $root }}
    namespace: {{ $root.Release.Namespace }}
{{- end }}
{{- end }}
