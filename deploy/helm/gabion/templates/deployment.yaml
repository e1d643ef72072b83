{{- $generated := include "gabion.generatedSecret" . }}
{{- $secret := include "gabion.secret" . | default $generated }}
{{- $token := include "gabion.tokenSecret" . }}
{{- $settings := include "gabion.settings" . }}
{{- $scheme := hasKey .Values.settings "admin_tls" | ternary "HTTPS" "HTTP" }}
{{- $state := include "gabion.stateVolume" . }}
{{- $evictable := "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "gabion.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "gabion.labels" . | nindent 4 }}
spec:
  {{- if not .Values.autoscaling.enabled }}
  replicas: {{ int .Values.replicas }}
  {{- end }}
  minReadySeconds: {{ int .Values.minReadySeconds }}
  revisionHistoryLimit: 5
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: {{ .Values.maxSurge }}
  selector:
    matchLabels: {{- include "gabion.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "gabion.selectorLabels" . | nindent 8 }}
        gabion/cluster: {{ include "gabion.cluster" . | quote }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: gabiond
        # Rules are taken up while members run. What gabiond.yaml says is for the start.
        checksum/settings: {{ $settings | sha256sum | quote }}
        {{- if and (eq $state "gabion-copies") (not (hasKey (default dict .Values.podAnnotations) $evictable)) }}
        # Without this, the emptyDir keeps the Cluster Autoscaler from removing the pod's node.
        {{ $evictable }}: gabion-copies
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "gabion.serviceAccount" . }}
      automountServiceAccountToken: {{ eq .Values.discovery.method "kubernetes" }}
      # Variables of other Services are no configuration.
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      # The delay, the drain, and some seconds for the end itself.
      terminationGracePeriodSeconds: {{ add .Values.shutdown.delaySeconds .Values.shutdown.drainSeconds 5 }}
      containers:
        - name: gabiond
          image: {{ include "gabion.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [/etc/gabion/gabiond.yaml]
          env:
            # By these a member knows itself among the endpoints.
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: POD_IPS
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            {{- if $generated }}
            {{- range list "auth_key_file" "key_secret_file" }}
            - name: GABION_GOSSIP_{{ upper . }}
              valueFrom: {secretKeyRef: {name: {{ $generated }}, key: {{ . }}, optional: true}}
            {{- end }}
            {{- end }}
            {{- if $token }}
            - {name: GABION_ADMIN_TOKEN_FILE, value: {{ include "gabion.tokenFile" . }}}
            {{- end }}
            {{- with include "gabion.tokenFile" . }}
            # For commands that `kubectl exec` runs.
            - {name: GABION_TOKEN_FILE, value: {{ quote . }}}
            {{- end }}
            {{- with include "gabion.stateVariable" . }}
            # For the state file, the copies of lookups and a generated admin token.
            {{ . }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: {{ int .Values.ports.grpc }}, protocol: TCP}
            - {name: admin, containerPort: {{ int .Values.ports.admin }}, protocol: TCP}
            - {name: gossip, containerPort: {{ int .Values.ports.gossip }}, protocol: UDP}
            {{- range $name, $port := include "gabion.httpPorts" . | fromYaml }}
            - {name: {{ $name }}, containerPort: {{ int $port }}, protocol: TCP}
            {{- end }}
          startupProbe:
            httpGet: {path: /healthz, port: admin, scheme: {{ $scheme }}}
            {{- toYaml .Values.probes.startup | nindent 12 }}
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: {{ $scheme }}}
            {{- toYaml .Values.probes.readiness | nindent 12 }}
          livenessProbe:
            httpGet: {path: /healthz, port: admin, scheme: {{ $scheme }}}
            {{- toYaml .Values.probes.liveness | nindent 12 }}
          {{- if .Values.shutdown.delaySeconds }}
          lifecycle:
            preStop: {sleep: {seconds: {{ int .Values.shutdown.delaySeconds }}}}
          {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            # Whole folders: a subPath would not be updated.
            - {name: config, mountPath: /etc/gabion, readOnly: true}
            {{- if $secret }}
            - {name: keys, mountPath: /etc/gabion-keys, readOnly: true}
            {{- end }}
            {{- if $token }}
            - {name: generated-token, mountPath: /etc/gabion-generated-token, readOnly: true}
            {{- end }}
            {{- if $state }}
            - {name: {{ $state }}, mountPath: /var/lib/gabion}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ include "gabion.fullname" . }}}
        {{- if $secret }}
        - name: keys
          secret: {secretName: {{ $secret }}, defaultMode: 0440}
        {{- end }}
        {{- if $token }}
        - name: generated-token
          secret:
            secretName: {{ $token }}
            defaultMode: 0440
            items: [{key: counters.secret, path: admin.token}]
        {{- end }}
        {{- if (.Values.persistence).enabled }}
        - name: state
          persistentVolumeClaim:
            claimName: {{ .Values.persistence.existingClaim | default (include "gabion.fullname" .) | quote }}
        {{- else if $state }}
        # It outlasts a restart of the container. A new pod gets the counts from its peers.
        - name: {{ $state }}
          emptyDir: {}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $affinity := deepCopy (default dict .Values.affinity) }}
      {{- if not (or .Values.topologySpreadConstraints $affinity.podAntiAffinity) }}
      {{- /* A spread constraint on zones would disable all spreading on nodes without that label. */}}
      {{- $own := dict "matchLabels" (include "gabion.selectorLabels" . | fromYaml) }}
      {{- $term := dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" $own) }}
      {{- $_ := set $affinity "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list $term)) }}
      {{- end }}
      {{- with $affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        {{- if .Values.topologySpreadConstraints }}
        {{- toYaml .Values.topologySpreadConstraints | nindent 8 }}
        {{- else }}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "gabion.selectorLabels" $ | nindent 14 }}
          # Each update spreads on its own.
          matchLabelKeys: [pod-template-hash]
        {{- end }}
