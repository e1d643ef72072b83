# What gabiond starts with in the image when nothing else is mounted over /etc/gabion/gabiond.yaml.
# Every setting: docs/reference/configuration.md.
# While it is unchanged, envoyproxy/ratelimit's variables take its place if they are set:
# docs/guides/migrate-ratelimit.md.

# In a container, only the container's own network reaches these.
envoy_bind: 0.0.0.0:8081
admin_bind: 0.0.0.0:9090

# Without rules everything is admitted.
limits: []
