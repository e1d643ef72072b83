# Envoy in front of a registry, limited by rate-limit.toml through gabiond. `run` replaces the ports
# on the lines that are marked `# port: NAME`, and nothing else. For more than one member, health
# checks and deadlines see envoy/envoy.yaml.

admin:
  address:
    socket_address:
      address: 127.0.0.1
      port_value: 9901 # port: envoy-admin

# Without this, Envoy 1.40 sends the text `%DOWNSTREAM_...%` itself as the value of a generic_key.
layered_runtime:
  layers:
    - name: static
      static_layer:
        envoy.reloadable_features.enable_formatter_for_ratelimit_action_descriptor_value: true

static_resources:
  listeners:
    - name: registry
      address:
        socket_address:
          address: 127.0.0.1
          port_value: 10000 # port: envoy
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: registry
                # The path is compared as the registry will read it: `//v2/x`, `/admin/../v2/x` and
                # `/%76%32/x` are all /v2/x, as in nginx.
                normalize_path: true
                merge_slashes: true
                path_with_escaped_slashes_action: UNESCAPE_AND_FORWARD
                # X-Forwarded-For goes to gabiond as the peer sent it; the policy says which part of
                # it is believed. The peer is added to it afterwards, for the registry.
                use_remote_address: true
                skip_xff_append: true
                # Keeps a load balancer's X-Forwarded-Proto, from which the registry builds its URLs.
                xff_num_trusted_hops: 1
                # A registry can be silent for minutes while it is storing a large layer.
                stream_idle_timeout: 900s
                http_filters:
                  - name: envoy.filters.http.ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: registry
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
                  # The upstream's own, which would appear beside those of the rate-limit filter.
                  response_headers_to_remove:
                    - x-ratelimit-limit
                    - x-ratelimit-remaining
                    - x-ratelimit-reset
                    - ratelimit
                    - ratelimit-policy
                  request_headers_to_add:
                    - header:
                        key: x-forwarded-for
                        value: "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"
                  virtual_hosts:
                    - name: registry
                      domains: ["*"]
                      # One descriptor with all that the rules ask about. Which requests are limited
                      # is said in the policy, not here.
                      rate_limits:
                        - actions:
                            - request_headers: { header_name: ":path", descriptor_key: path }
                            - generic_key:
                                descriptor_key: peer
                                descriptor_value: "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"
                            - request_headers:
                                header_name: x-forwarded-for
                                descriptor_key: forwarded
                                skip_if_absent: true
                      routes:
                        - match: { prefix: / }
                          # By default, Envoy cuts off a download after 15 seconds.
                          route: { cluster: upstream, timeout: 0s }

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
