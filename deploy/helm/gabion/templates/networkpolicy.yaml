{{- if .Values.networkPolicy.enabled }}
{{- /* An open port lets any pod spend quota, and a closed port makes the proxies fail open. */}}
{{- if not .Values.networkPolicy.clients }}
{{- fail "networkPolicy.clients: say who may call gabiond, because a caller can spend any key's quota. Add the line `networkPolicy: {clients: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: NAMESPACE}}}]}` with the namespace of your proxies, or `networkPolicy: {clients: [{namespaceSelector: {}}]}` to admit every pod of the cluster" }}
{{- end }}
{{- $member := dict "podSelector" (dict "matchLabels" (dict "gabion/cluster" (include "gabion.cluster" .))) }}
{{- $members := list $member }}
{{- range .Values.discovery.namespaces }}
{{- $ns := dict "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" .)) }}
{{- $members = append $members (merge $ns $member) }}
{{- end }}
{{- $ambient := ne (toString .Values.networkPolicy.istioAmbient) "false" }}
{{- $tunnel := $ambient | ternary ", {port: 15008, protocol: TCP}" "" }}
{{- $http := "" }}
{{- range $name, $port := include "gabion.httpPorts" . | fromYaml }}
{{- $http = printf "%s, {port: %s, protocol: TCP}" $http $name }}
{{- end }}
{{- $test := printf "%s-test" (include "gabion.fullname" .) }}
{{- $tested := not (hasKey .Values.settings "admin_tls") }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "gabion.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "gabion.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "gabion.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress{{ if .Values.networkPolicy.egress }}, Egress{{ end }}]
  ingress:
    - ports: [{port: gossip, protocol: UDP}]
      from: {{- toYaml $members | nindent 8 }}
    - ports: [{port: grpc, protocol: TCP}{{ $http }}{{ $tunnel }}]
      from: {{- toYaml .Values.networkPolicy.clients | nindent 8 }}
    {{- with .Values.networkPolicy.admin }}
    - ports: [{port: admin, protocol: TCP}{{ $tunnel }}]
      from: {{- toYaml . | nindent 8 }}
        {{- if $tested }}
        - podSelector: {matchLabels: {gabion/task: {{ $test }}}}
        {{- end }}
    {{- end }}
    {{- if $ambient }}
    # Istio's ambient mode gives the kubelet's probes these source addresses.
    - ports: [{port: admin, protocol: TCP}]
      from:
        - ipBlock: {cidr: 169.254.7.127/32}
        - ipBlock: {cidr: "fd16:9254:7127:1337:ffff:ffff:ffff:ffff/128"}
    {{- end }}
  {{- if .Values.networkPolicy.egress }}
  egress:
    # A member of another kind may have another port number.
    - ports: [{port: {{ int .Values.ports.gossip }}, protocol: UDP}]
      to: {{- toYaml $members | nindent 8 }}
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    {{- if eq .Values.discovery.method "kubernetes" }}
    - ports:
        {{- range .Values.networkPolicy.apiServerPorts }}
        - {port: {{ int . }}, protocol: TCP}
        {{- end }}
    {{- end }}
  {{- end }}
{{- if and .Values.networkPolicy.egress $tested }}
---
# For the pod of `helm test`. It is no hook, because `helm test --logs` takes every test hook for a pod.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $test }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "gabion.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {gabion/task: {{ $test }}}
  policyTypes: [Egress]
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - ports: [{port: {{ int .Values.ports.admin }}, protocol: TCP}{{ $tunnel }}]
      to:
        - podSelector:
            matchLabels: {{- include "gabion.selectorLabels" . | nindent 14 }}
{{- end }}
{{- end }}
