# A member for envoy/envoy.yaml. Every member of the cluster gets the same `limits`. Two on one host:
#
#   gabiond envoy/gabiond.yaml
#   GABION_ENVOY_BIND=127.0.0.1:8082 GABION_ADMIN_BIND=127.0.0.1:9092 \
#     GABION_GOSSIP_BIND=127.0.0.1:7947 gabiond envoy/gabiond.yaml

envoy_bind: 127.0.0.1:8081
admin_bind: 127.0.0.1:9091
# Envoy writes the other headers (enable_x_ratelimit_headers).
response_headers: [denied, retry_after]

gossip:
  # Members with another cluster id do not share counters.
  cluster_id: edge
  bind: 127.0.0.1:7946

discovery:
  # The gossip addresses of all members; a member finds itself in the list and leaves itself out.
  static:
    - 127.0.0.1:7946
    - 127.0.0.1:7947

limits:
  # 600 requests in each minute of UTC, over all members.
  - name: api
    domain: edge
    descriptors:
      - key: route
        value: api
    rate: 600r/m

  # 60 in each minute for each user.
  - name: api-user
    domain: edge
    descriptors:
      - key: route
        value: api
      - key: user
    rate: 60r/m

  # 10 at once for each address, then one every 6 seconds.
  - name: login
    domain: edge
    descriptors:
      - key: route
        value: login
      - key: remote_address
    rate: 10r/m
    burst: 10

  # What an upload costs is in its x-cost header.
  - name: upload
    domain: edge
    descriptors:
      - key: route
        value: upload
    rate: 1000r/h

  # A batch costs as many hits as its x-hits header says.
  - name: batch
    domain: edge
    descriptors:
      - key: route
        value: batch
    rate: 1000r/h
