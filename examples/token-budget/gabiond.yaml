# Daily token budgets per user, for the envoy.yaml in this directory.

envoy_bind: 127.0.0.1:8081 # port: gabiond
admin_bind: 127.0.0.1:9091 # port: admin

limits:
  - name: parallel
    domain: edge
    descriptors: [{key: user}]
    concurrency: 2
    # Above the longest request. A slot that is never released comes back after this time.
    expiry: 10m
  - name: reserved
    domain: edge
    descriptors: [{key: user}]
    rate: 1000r/d
    reserve: true
  - name: tokens
    domain: edge
    descriptors: [{key: token_user}]
    rate: 1000r/d
