# Both gabiond of compose.yaml.
envoy_bind: 0.0.0.0:8081
admin_bind: 0.0.0.0:9090
rules_file: /etc/gabion/policy.yaml

gossip:
  cluster_id: compose
  bind: 0.0.0.0:7946
  auth_key_file: /etc/gabion-keys/gossip.keys
  key_secret_file: /etc/gabion-keys/counters.secret

discovery:
  # What compose.yaml calls every member; each leaves itself out.
  dns: members:7946
