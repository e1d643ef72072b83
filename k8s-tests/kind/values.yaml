# The chart's values in k8s-tests/kind/run.
image: {repository: localhost/gabion/gabiond, tag: kind, pullPolicy: Never}
replicas: 3
minReadySeconds: 1
settings: {json_bind: "*:8080"}
gossip: {cluster: gabion}
policy: |
  # A day, so that no window ends within a scenario.
  limits:
  - name: per_address
    domain: edge
    match: request
    descriptors: [{key: remote_address}]
    rate: 600r/d
# The scenarios look at members from their nodes.
networkPolicy:
  clients: [{namespaceSelector: {}}, {ipBlock: {cidr: 0.0.0.0/0}}]
  admin: [{ipBlock: {cidr: 0.0.0.0/0}}]
persistence: {enabled: false}
shutdown: {delaySeconds: 3, drainSeconds: 5}
