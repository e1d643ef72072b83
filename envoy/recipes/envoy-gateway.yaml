# Limits each user to 3 requests an hour with Envoy Gateway.

# The spec of your BackendTrafficPolicy.
policy:
  targetRefs: [{ group: gateway.networking.k8s.io, kind: HTTPRoute, name: shop }]
  rateLimit:
    type: Global
    global:
      rules:
        - clientSelectors: [{ headers: [{ name: x-user-id, type: Distinct }] }]
          limit: { requests: 3, unit: Hour }

# The rest has the form that Envoy Gateway gives such a policy: for gabiond, then for Envoy.
limits: |
  name: default/edge/http
  domain: default/edge/http
  descriptors:
    - key: httproute/default/shop/rule/0/match/0/*
      value: httproute/default/shop/rule/0/match/0/*
      rate_limit: null
      descriptors:
        - key: rule-0-match-0
          value: ""
          rate_limit: { requests_per_unit: 3, unit: HOUR, unlimited: false, name: "" }
filter:
  name: envoy.filters.http.ratelimit
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
    domain: default/edge/http
    disable_x_envoy_ratelimited_header: true
    enable_x_ratelimit_headers: DRAFT_VERSION_03
    rate_limit_service:
      transport_api_version: V3
      grpc_service: { envoy_grpc: { cluster_name: ratelimit_cluster } }
route:
  typed_per_filter_config:
    envoy.filters.http.ratelimit:
      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
      domain: default/edge/http
      rate_limits:
        - actions:
            - generic_key:
                descriptor_key: httproute/default/shop/rule/0/match/0/*
                descriptor_value: httproute/default/shop/rule/0/match/0/*
            - request_headers: { header_name: x-user-id, descriptor_key: rule-0-match-0 }
