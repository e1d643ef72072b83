# Token budgets. The upstream reports a request's cost in x-tokens-used. Under /v1/, a request takes
# a slot and reserves an estimate; elsewhere it is only checked before it is charged.
# An authenticating filter or proxy must set x-user.
#
#   gabiond examples/token-budget/gabiond.yaml
#   envoy -c examples/token-budget/envoy.yaml

admin:
  address:
    socket_address:
      address: 127.0.0.1
      port_value: 9901 # port: envoy-admin

# Makes Envoy fill in the values of generic_key.
layered_runtime:
  layers:
    - name: static
      static_layer:
        envoy.reloadable_features.enable_formatter_for_ratelimit_action_descriptor_value: true

static_resources:
  listeners:
    - name: edge
      address:
        socket_address:
          address: 127.0.0.1
          port_value: 10000 # port: envoy
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: edge
                # A model can think for minutes. With the routes' timeouts, this stays below the
                # `expiry` of the slots.
                stream_idle_timeout: 540s
                http_filters:
                  # The SDKs of LLM providers would sleep until a spent budget resets at midnight.
                  # They may still retry a denial that ends when a running request does.
                  - name: envoy.filters.http.lua
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
                      default_source_code:
                        inline_string: |
                          function envoy_on_response(response)
                            local headers = response:headers()
                            if (tonumber(headers:get("retry-after")) or 0) > 60 then
                              headers:replace("x-should-retry", "false")
                            end
                          end
                  - name: envoy.filters.http.ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: edge
                      timeout: 0.25s
                      failure_mode_deny: false
                      rate_limit_service:
                        transport_api_version: V3
                        grpc_service:
                          envoy_grpc:
                            cluster_name: gabion
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                route_config:
                  virtual_hosts:
                    - name: edge
                      domains: ["*"]
                      routes:
                        - match: { prefix: /v1/ }
                          route: { cluster: upstream, timeout: 540s }
                          # Envoy honours hits_addend here, but not in route.rate_limits.
                          typed_per_filter_config:
                            envoy.filters.http.ratelimit:
                              "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
                              rate_limits:
                                # Before the request: take a slot and reserve the estimate.
                                - actions:
                                    - request_headers: { header_name: x-user, descriptor_key: user }
                                  hits_addend: { number: 300 }
                                # After it: release both. A denied request has no slot, so no call is made.
                                # The status and the upstream tell whether the estimate is due.
                                - actions:
                                    - generic_key: { descriptor_key: status, descriptor_value: "%RESPONSE_CODE%" }
                                    - generic_key: { descriptor_key: upstream, descriptor_value: "%UPSTREAM_LOCAL_ADDRESS%", default_value: "-" }
                                    - &slot
                                      metadata:
                                        descriptor_key: gabion_slot
                                        metadata_key: { key: envoy.filters.http.ratelimit, path: [{ key: slot }] }
                                  apply_on_stream_done: true
                                # In the same call: the real cost, if the upstream reported one.
                                - actions: [*slot]
                                  hits_addend: { format: "%RESP(x-tokens-used)%" }
                                  apply_on_stream_done: true
                        - match: { prefix: / }
                          route: { cluster: upstream, timeout: 540s }
                          typed_per_filter_config:
                            envoy.filters.http.ratelimit:
                              "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
                              rate_limits:
                                # Before the request: check the budget and charge nothing.
                                - actions:
                                    - request_headers: { header_name: x-user, descriptor_key: token_user }
                                  hits_addend: { number: 0 }
                                # After the response: charge its cost.
                                - actions:
                                    - request_headers: { header_name: x-user, descriptor_key: token_user }
                                  hits_addend: { format: "%RESP(x-tokens-used)%" }
                                  apply_on_stream_done: true

  clusters:
    - name: upstream
      type: STATIC
      connect_timeout: 1s
      load_assignment:
        cluster_name: upstream
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address:
                    socket_address:
                      address: 127.0.0.1
                      port_value: 8080 # port: upstream

    - name: gabion
      type: STATIC
      connect_timeout: 0.25s
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            http2_protocol_options: {}
      load_assignment:
        cluster_name: gabion
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address:
                    socket_address:
                      address: 127.0.0.1
                      port_value: 8081 # port: gabiond
