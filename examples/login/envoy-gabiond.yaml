# A login behind Envoy and gabiond, as in docs/guides/login.md. From this directory:
#
#   gabiond gabiond.yaml
#   envoy -c envoy-gabiond.yaml
layered_runtime:
  layers:
  - name: static
    # Without this, Envoy sends %RESPONSE_CODE% as it is written.
    static_layer: {envoy.reloadable_features.enable_formatter_for_ratelimit_action_descriptor_value: true}
static_resources:
  listeners:
  - address: {socket_address: {address: 127.0.0.1, port_value: 10000}}
    filter_chains:
    - filters:
      - name: http
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: edge
          use_remote_address: true
          http_filters:
          - name: account
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
              default_source_code: {filename: account.lua}
          - name: envoy.filters.http.ratelimit
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
              domain: edge
              # A login waits inside this call while five others of its account are being checked.
              timeout: 5s
              failure_mode_deny: false
              rate_limited_as_resource_exhausted: true
              rate_limit_service:
                transport_api_version: V3
                grpc_service: {envoy_grpc: {cluster_name: gabion}}
          - name: router
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
          route_config:
            virtual_hosts:
            - name: all
              domains: ["*"]
              routes:
              - match: {prefix: /}
                # gabiond waits 15 s for an attempt's status. A client must not be able to delay it.
                route: {cluster: app, max_stream_duration: {max_stream_duration: 10s}, flush_timeout: 4s}
                typed_per_filter_config:
                  envoy.filters.http.ratelimit:
                    "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
                    rate_limits:
                    # Before the request: may it pass?
                    - actions:
                      - &account {request_headers: {header_name: x-account, descriptor_key: account, skip_if_absent: true}}
                      - &path {request_headers: {header_name: ":path", descriptor_key: path}}
                      - &method {request_headers: {header_name: ":method", descriptor_key: method}}
                      - &client {remote_address: {}}
                    # gabiond holds an attempt, and lets parallel ones wait, only if its status follows.
                    - actions: [{generic_key: {descriptor_key: gabion_will_report, descriptor_value: status}}]
                    # After the response: did it fail?
                    - actions: [*account, *path, *method, *client, {generic_key: {descriptor_key: status, descriptor_value: "%RESPONSE_CODE%"}}]
                      apply_on_stream_done: true
  clusters:
  - name: app
    load_assignment:
      cluster_name: app
      endpoints:
      - lb_endpoints:
        - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 3000}}}
  - name: gabion
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {http2_protocol_options: {}}
    load_assignment:
      cluster_name: gabion
      endpoints:
      - lb_endpoints:
        - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 8081}}}
