# Envoy with the Gabion module, in front of an upstream on port 8080. From the repository's root:
#
#   tools/envoy-module
#   ENVOY_DYNAMIC_MODULES_SEARCH_PATH=target/envoy envoy -c envoy/module.yaml
#   curl -i -H 'x-user: ann' localhost:10000/
#
# docs/reference/envoy-module.md explains the settings.
admin:
  address:
    socket_address: { address: 127.0.0.1, port_value: 9901 } # port: admin
static_resources:
  listeners:
    - name: edge
      address:
        socket_address: { address: 127.0.0.1, port_value: 10000 } # port: listener
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: edge
                use_remote_address: true
                # Without these, a client can avoid a rule by spelling its path another way.
                normalize_path: true
                merge_slashes: true
                path_with_escaped_slashes_action: UNESCAPE_AND_FORWARD
                access_log:
                  - name: envoy.access_loggers.stdout
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StdoutAccessLog
                      log_format:
                        text_format_source:
                          inline_string: "%RESPONSE_CODE% %REQ(:PATH)% rule=%DYNAMIC_METADATA(gabion:rule)%\n"
                http_filters:
                  - name: gabion
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.dynamic_modules.v3.DynamicModuleFilter
                      dynamic_module_config: { name: gabion_envoy }
                      filter_name: gabion
                      filter_config:
                        "@type": type.googleapis.com/google.protobuf.StringValue
                        value: |
                          admin_bind: 127.0.0.1:9090 # port: gabion-admin
                          response_headers: [always, all]
                          bind:
                            user: {header: x-user}
                          limits:
                          - {name: per_ip, domain: edge, by: peer, rate: 100r/m}
                          - {name: per_user, domain: edge, by: user, rate: 5r/h, burst: 5,
                             raw_body: '{"error":"slow down"}', raw_body_type: application/json}
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                route_config:
                  virtual_hosts:
                    - name: all
                      domains: ["*"]
                      routes:
                        - match: { path: /healthz }
                          route: { cluster: upstream }
                          typed_per_filter_config:
                            gabion:
                              "@type": type.googleapis.com/envoy.extensions.filters.http.dynamic_modules.v3.DynamicModuleFilterPerRoute
                              dynamic_module_config: { name: gabion_envoy }
                              filter_config:
                                "@type": type.googleapis.com/google.protobuf.StringValue
                                value: "domain: off"
                        - match: { prefix: / }
                          route: { cluster: upstream }
  clusters:
    - name: upstream
      load_assignment:
        cluster_name: upstream
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address:
                    socket_address: { address: 127.0.0.1, port_value: 8080 } # port: upstream
