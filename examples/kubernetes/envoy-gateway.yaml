# An Envoy Gateway whose Envoys ask gabiond: see docs/guides/envoy-gateway.md. The listener and its
# routes are called NAMESPACE/GATEWAY/LISTENER in Envoy; `egctl config envoy-proxy listener` shows the names.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: edge
  namespace: gabion
spec:
  gatewayClassName: eg
  listeners:
    - name: http
      protocol: HTTP
      port: 80
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: app
  namespace: gabion
spec:
  parentRefs: [{name: edge}]
  rules:
    - matches: [{path: {type: PathPrefix, value: /}}]
      backendRefs: [{name: app, port: 80}]
---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: EnvoyPatchPolicy
metadata:
  name: gabion
  namespace: gabion
spec:
  targetRef: {group: gateway.networking.k8s.io, kind: Gateway, name: edge}
  type: JSONPatch
  jsonPatches:
    - type: type.googleapis.com/envoy.config.listener.v3.Listener
      name: gabion/edge/http
      operation:
        op: add
        path: /default_filter_chain/filters/0/typed_config/http_filters/0
        value:
          # Under the usual name, a BackendTrafficPolicy would override it on its routes.
          name: gabion
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
            domain: edge
            timeout: 0.25s
            failure_mode_deny: false
            rate_limited_as_resource_exhausted: true
            rate_limit_service:
              transport_api_version: V3
              grpc_service: {envoy_grpc: {cluster_name: gabion}}
    - type: type.googleapis.com/envoy.config.route.v3.RouteConfiguration
      name: gabion/edge/http
      operation:
        op: add
        # Each host name has a virtual host of its own.
        jsonPath: $.virtual_hosts[*]
        path: /rate_limits
        value:
          - actions: [{remote_address: {}}]
    - type: type.googleapis.com/envoy.config.cluster.v3.Cluster
      name: gabion
      operation:
        op: add
        path: ""
        value:
          name: gabion
          type: STRICT_DNS
          dns_lookup_family: ALL
          dns_refresh_rate: 5s
          connect_timeout: 0.25s
          lb_policy: LEAST_REQUEST
          typed_extension_protocol_options:
            envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
              "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
              explicit_http_config:
                http2_protocol_options:
                  connection_keepalive: {interval: 2s, timeout: 1s}
          outlier_detection:
            consecutive_5xx: 3
            consecutive_gateway_failure: 3
            interval: 1s
            base_ejection_time: 5s
            max_ejection_percent: 50
          health_checks:
            - grpc_health_check: {service_name: envoy.service.ratelimit.v3.RateLimitService}
              interval: 1s
              timeout: 0.5s
              unhealthy_threshold: 2
              healthy_threshold: 1
              no_traffic_interval: 1s
          load_assignment:
            cluster_name: gabion
            endpoints:
              - lb_endpoints:
                  - endpoint:
                      address:
                        socket_address:
                          address: gabion-members.gabion.svc.cluster.local
                          port_value: 8081
