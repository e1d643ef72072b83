{{- /* Keys are generated in the cluster, so rendering stays deterministic and holds no secret. */}}
{{- $secret := include "gabion.generatedSecret" . }}
{{- if and $secret (not (lookup "v1" "Secret" .Release.Namespace $secret)) }}
{{- $name := printf "%s-keygen" (include "gabion.fullname" .) }}
{{- $role := printf "%s.%s" .Release.Namespace $name }}
{{- $events := "pre-install,pre-upgrade" }}
{{- $hook := include "gabion.hook" (list $events 0) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  annotations: {{- $hook | nindent 4 }}
{{- range concat (list .Release.Namespace) .Values.discovery.namespaces | uniq }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $role }}
  namespace: {{ . }}
  annotations: {{- $hook | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $secret }}], verbs: [get]}
  {{- if eq . $.Release.Namespace }}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $role }}
  namespace: {{ . }}
  annotations: {{- $hook | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $role }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ $.Release.Namespace }}}]
{{- end }}
---
{{ include "gabion.job" (list . $name $events 3) }}
          args:
            - keygen
            - --secret={{ $secret }}
            - --cluster={{ include "gabion.cluster" . }}
            {{- range .Values.discovery.namespaces }}
            - --peer-namespace={{ . }}
            {{- end }}
      serviceAccountName: {{ $name }}
{{- end }}
