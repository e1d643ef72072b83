{{/*
A Job that creates a Secret of random keys unless it exists, with its permissions.
Takes: (list ROOT TASK SECRET CLUSTER OTHER_NAMESPACES).
*/}}
{{- define "gabion.keygen" -}}
{{- $root := index . 0 }}
{{- $task := index . 1 }}
{{- $secret := index . 2 }}
{{- $cluster := index . 3 }}
{{- $namespaces := index . 4 }}
{{- with $root }}
{{- if not (lookup "v1" "Secret" .Release.Namespace $secret) }}
{{- $name := printf "%s-%s" (include "gabion.fullname" .) $task }}
{{- $events := "pre-install,pre-upgrade" }}
{{- $hook := include "gabion.hook" (list $events 0) }}
{{- $jobHook := include "gabion.hook" (list $events 1) }}
{{- if include "gabion.awaitsPullSecret" . }}
{{- /*
Ordinary objects, created along with the pull Secret; members start once they can mount the keys. A
post-install hook would deadlock with --wait. The revision is in the name because a Job is immutable.
*/}}
{{- $name = printf "%s-%s-%d" (include "gabion.fullname" . | trunc 48 | trimSuffix "-" | trimSuffix ".") $task .Release.Revision }}
{{- $hook = "argocd.argoproj.io/hook: Sync\nargocd.argoproj.io/hook-delete-policy: BeforeHookCreation,HookSucceeded" }}
{{- $jobHook = $hook }}
{{- end }}
{{- $role := printf "%s.%s" .Release.Namespace $name }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  annotations: {{- $hook | nindent 4 }}
{{- range concat (list .Release.Namespace) $namespaces | uniq }}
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
  {{- if eq . $root.Release.Namespace }}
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
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ $root.Release.Namespace }}}]
{{- end }}
{{- if and .Values.networkPolicy.enabled .Values.networkPolicy.egress }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  annotations: {{- $hook | nindent 4 }}
spec:
  podSelector:
    matchLabels: {gabion/task: {{ $name }}}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - ports:
        {{- if eq .Values.discovery.method "kubernetes" }}
        {{- range .Values.networkPolicy.apiServerPorts }}
        - {port: {{ int . }}, protocol: TCP}
        {{- end }}
        {{- else }}
        {{- /* Members do not use apiServerPorts, so it need not match the cluster. */}}
        - {protocol: TCP}
        {{- end }}
{{- end }}
---
{{ include "gabion.job" (list . $name $jobHook 3) }}
          args:
            - keygen
            - --secret={{ $secret }}
            - --cluster={{ $cluster }}
            {{- range $namespaces }}
            - --peer-namespace={{ . }}
            {{- end }}
      serviceAccountName: {{ $name }}
{{- end }}
{{- end }}
{{- end }}
