# Gives each user 100,000 LLM tokens a day. Envoy checks the budget with 0 hits before a request
# and reports the cost after the response, as Envoy Gateway does for a rule with `cost`.

# A file in gabiond's reference directory.
limits: |
  domain: llm
  descriptors:
    - key: user
      rate_limit: { unit: day, requests_per_unit: 100000 }

# An entry of Envoy's http_filters.
filter:
  name: envoy.filters.http.ratelimit
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
    domain: llm
    timeout: 0.25s
    # Otherwise the SDKs of LLM providers sleep until the Retry-After of a denial, which is midnight.
    response_headers_to_add: [{ header: { key: x-should-retry, value: "false" } }]
    rate_limit_service:
      transport_api_version: V3
      grpc_service: { envoy_grpc: { cluster_name: gabion } }

# Part of a route or virtual host. Also raise the route's `timeout`: its default of 15 seconds cuts
# off a long answer, which is then not charged.
route:
  typed_per_filter_config:
    envoy.filters.http.ratelimit:
      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
      rate_limits:
        - actions: [{ request_headers: { header_name: x-user-id, descriptor_key: user } }]
          hits_addend: { number: 0 }
        - actions: [{ request_headers: { header_name: x-user-id, descriptor_key: user } }]
          apply_on_stream_done: true
          # With a filter that counts tokens, use %DYNAMIC_METADATA(namespace:key)%.
          hits_addend: { format: "%RESP(x-tokens-used)%" }
