# Members of other kinds and in other namespaces; keys in the values; every place for more is used.
nameOverride: limiter
serviceAccount: {annotations: {example.com/role: limiter}}
gossip:
  auth:
    keys: |
      2:abababababababababababababababababababababababababababababababab
      1:cdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcd
    countersSecret: 0123456789abcdef0123456789abcdef
discovery:
  namespaces: [ingress, tenants]
  services: [ingress/nginx-gossip, tenants/nginx-gossip]
settings:
  gossip: {heartbeat_interval: 250ms, fanout: mesh}
  response_headers: [always, ietf]
service: {type: LoadBalancer}
podLabels: {example.com/tier: edge}
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: edge, operator: Exists, effect: NoSchedule}]
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 1
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector: {matchLabels: {app.kubernetes.io/name: limiter}}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: DoNotSchedule
    labelSelector: {matchLabels: {app.kubernetes.io/name: limiter}}
extraEnv: [{name: GABION_LOG, value: debug}]
networkPolicy:
  clients: [{namespaceSelector: {}}]
  egress: true
  apiServerPorts: [6443]
