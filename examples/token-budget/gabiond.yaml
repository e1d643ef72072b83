# A daily token budget per user, for the envoy.yaml in this directory.

envoy_bind: 127.0.0.1:8081 # port: gabiond
admin_bind: 127.0.0.1:9091 # port: admin

limits:
  - name: tokens
    domain: edge
    descriptors: [{key: token_user}]
    rate: 1000r/d
    # Record the cost that crosses the limit, and deny 0-hit checks once the budget is spent.
    overdraft: true
