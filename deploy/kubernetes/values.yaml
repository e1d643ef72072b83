# What `deploy/check --update` makes base/gabion.yaml from, with the chart in deploy/helm/gabion.
gossip:
  # Kustomize may change the namespace, so the id says nothing of it. Two clusters need two ids.
  cluster: gabion
  # kubectl runs no hooks; overlays/auth adds keys.
  auth: {generate: false}
checkOnUpgrade: false
networkPolicy:
  # The pods of this namespace may call, and those of namespaces with this label.
  clients:
    - podSelector: {}
    - namespaceSelector: {matchLabels: {gabion/client: "true"}}
policy: |
  # One policy for both adapters: gabiond and nginx read this text as it is (docs/guides/policies.md).
  limits:
  - name: per_address
    domain: edge
    # Envoy's action `remote_address: {}`, or nginx's $remote_addr.
    by: remote_address
    rate: 600r/m
