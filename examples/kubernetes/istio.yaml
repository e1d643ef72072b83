# Istio's ingress gateway asks gabiond about each request. The Service `gabion` has to be visible to
# the gateway (no `exportTo` that leaves it out). gabiond itself needs no sidecar: gossip is UDP,
# which sidecars and ambient mode leave alone (docs/reference/helm.md).
apiVersion: networking.istio.io/v1alpha3
kind: EnvoyFilter
metadata:
  name: gabion
  namespace: istio-system
spec:
  workloadSelector:
    labels: {istio: ingressgateway}
  configPatches:
    - applyTo: HTTP_FILTER
      match:
        context: GATEWAY
        listener:
          filterChain:
            filter:
              name: envoy.filters.network.http_connection_manager
              subFilter: {name: envoy.filters.http.router}
      patch:
        operation: INSERT_BEFORE
        value:
          name: envoy.filters.http.ratelimit
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
            domain: edge
            timeout: 0.25s
            failure_mode_deny: false
            rate_limited_as_resource_exhausted: true
            rate_limit_service:
              transport_api_version: V3
              grpc_service:
                envoy_grpc:
                  # The cluster that Istio makes of the Service: HTTP/2, by its port's name.
                  cluster_name: outbound|8081||gabion.gabion.svc.cluster.local
                  authority: gabion.gabion.svc.cluster.local
    # What is asked: one descriptor for each request, the client's address.
    - applyTo: VIRTUAL_HOST
      match:
        context: GATEWAY
      patch:
        operation: MERGE
        value:
          rate_limits:
            - actions: [{remote_address: {}}]
---
# Members that fail are left out for a while, and a connection is made anew now and then, so that it
# may reach a member that was added.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: gabion
  namespace: gabion
spec:
  host: gabion.gabion.svc.cluster.local
  trafficPolicy:
    loadBalancer: {simple: LEAST_REQUEST}
    connectionPool:
      tcp: {connectTimeout: 0.25s}
      http: {http2MaxRequests: 10000}
    outlierDetection:
      consecutive5xxErrors: 3
      interval: 1s
      baseEjectionTime: 5s
      maxEjectionPercent: 50
