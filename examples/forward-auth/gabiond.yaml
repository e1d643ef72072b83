# gabiond for the three recipes in this directory: gabiond gabiond.yaml
envoy_bind: off # the gRPC port trusts every caller
forward_auth_bind: 127.0.0.1:8082
admin_bind: 127.0.0.1:9090
forward_auth:
  trusted_proxies: [127.0.0.1]
  # The proxy's authentication must set this header. Otherwise clients choose it.
  headers: {user: x-user}
response_headers: always
limits:
- {name: per_ip, domain: edge, by: remote_address, rate: 1000r/h}
- {name: per_user, domain: edge, by: user, rate: 100r/h}
- name: login
  domain: edge
  by: remote_address
  only_if: [{path: "/login*", method: POST}]
  rate: 3r/h
  raw_body: '{"error":"slow down"}'
  raw_body_type: application/json
  raw_headers: {x-limited-by: login}
