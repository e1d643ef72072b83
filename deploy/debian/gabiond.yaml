# gabiond's configuration. Every setting: /usr/share/doc/gabiond/reference/configuration.md.
# After a change: gabiond check /etc/gabion/gabiond.yaml && systemctl reload gabiond

# Where Envoy asks. Without TLS, keep it on a network that only Envoy reaches.
envoy_bind: 127.0.0.1:8081
# For operators, probes and Prometheus.
admin_bind: 127.0.0.1:9090

# Counts, resets and flags survive a restart. `off` disables this.
storage:
  state_file: /var/lib/gabiond/state

# Members that share counters; without this section this one counts alone.
#gossip:
#  bind: 0.0.0.0:7946
#  cluster_id: edge
#  auth_key_file: /etc/gabion/gossip.keys  # create both with: gabiond keygen /etc/gabion
#  key_secret_file: /etc/gabion/counters.secret
#discovery:
#  dns: gabion.internal:7946

# What is limited. Without rules everything is admitted.
limits: []
#- name: per_address
#  domain: edge
#  by: remote_address
#  rate: 100r/m
