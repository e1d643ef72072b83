# Limits each user to 3 logins an hour at Istio's ingress gateway. It expects gabiond behind the
# Service `ratelimit` in the namespace `default`, with this ConfigMap as its configuration.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: ConfigMap
    metadata: { name: ratelimit-config, namespace: default }
    data:
      config.yaml: |
        domain: ingress
        descriptors:
          - key: path
            value: /login*
            share_threshold: true
            descriptors:
              - key: user
                rate_limit: { unit: hour, requests_per_unit: 3 }
  - apiVersion: networking.istio.io/v1alpha3
    kind: EnvoyFilter
    metadata: { name: ratelimit, namespace: istio-system }
    spec:
      workloadSelector:
        labels: { istio: ingressgateway }
      configPatches:
        - applyTo: HTTP_FILTER
          match:
            context: GATEWAY
            listener:
              filterChain:
                filter:
                  name: envoy.filters.network.http_connection_manager
                  subFilter: { name: envoy.filters.http.router }
          patch:
            operation: INSERT_BEFORE
            value:
              name: envoy.filters.http.ratelimit
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                domain: ingress
                timeout: 0.25s
                rate_limit_service:
                  transport_api_version: V3
                  grpc_service:
                    envoy_grpc:
                      cluster_name: outbound|8081||ratelimit.default.svc.cluster.local
        - applyTo: VIRTUAL_HOST
          match: { context: GATEWAY }
          patch:
            operation: MERGE
            value:
              rate_limits:
                - actions:
                    - request_headers: { header_name: ":path", descriptor_key: path }
                    - request_headers: { header_name: x-user-id, descriptor_key: user }
