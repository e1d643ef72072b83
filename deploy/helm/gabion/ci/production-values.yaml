# Keys from a Secret that is there, TLS, autoscaling, all of the Prometheus operator's objects.
image:
  repository: registry.example/gabion/gabiond
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
imagePullSecrets: [{name: registry}]
policy: |
  # A comment stays where it is.
  limits:
  - name: per_address
    domain: edge
    descriptors: [{key: remote_address}]
    rate: 1000000r/m
  - name: login
    domain: edge
    descriptors: [{key: route, value: login}, {key: remote_address}]
    rate: 10r/m
settings:
  storage: {table_bytes: 256m}
  server: {max_connection_age: 10m}
  log: {format: json}
  tls: {cert_file: /etc/gabion/tls/tls.crt, key_file: /etc/gabion/tls/tls.key}
  admin_tls: {cert_file: /etc/gabion/tls/tls.crt, key_file: /etc/gabion/tls/tls.key}
gossip:
  cluster: edge-eu
  auth: {existingSecret: gabion-gossip}
service:
  annotations: {example.com/owner: edge}
  trafficDistribution: PreferClose
persistence: {enabled: true, storageClass: shared}
shutdown: {delaySeconds: 10, drainSeconds: 30}
maxSurge: 25%
podDisruptionBudget: {enabled: true, maxUnavailable: 25%}
autoscaling: {enabled: true, minReplicas: 4, maxReplicas: 20, targetCPUUtilizationPercentage: 60}
resources:
  requests: {cpu: "1", memory: 2560Mi}
  limits: {memory: 2560Mi}
priorityClassName: system-cluster-critical
podAnnotations: {example.com/team: edge}
extraVolumes: [{name: tls, secret: {secretName: gabion-tls, defaultMode: 0440}}]
extraVolumeMounts: [{name: tls, mountPath: /etc/gabion/tls, readOnly: true}]
networkPolicy:
  enabled: true
  clients:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ingress}}
  admin:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  egress: true
metrics:
  podMonitor: {enabled: true, interval: 30s, labels: {release: prometheus}}
  serviceMonitor: {enabled: true, interval: 30s, labels: {release: prometheus}}
  prometheusRule: {enabled: true, labels: {release: prometheus}}
  dashboard: {enabled: true, labels: {grafana_dashboard: "1"}}
