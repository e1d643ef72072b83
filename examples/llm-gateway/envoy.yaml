admin:
  address:
    socket_address: { address: 127.0.0.1, port_value: 9901 } # port: admin
static_resources:
  listeners:
    - name: llm
      address:
        socket_address: { address: 127.0.0.1, port_value: 8000 } # port: listener
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: llm
                # Keeps clients from setting timeouts and retries with x-envoy headers.
                use_remote_address: true
                stream_idle_timeout: 600s
                # Tells the gateway's own timeout from the provider's 504.
                local_reply_config:
                  mappers:
                    - filter: { response_flag_filter: { flags: [SI] } }
                      status_code: 524
                # With room for every stream twice, waiters cannot block the others' uploads.
                http2_protocol_options:
                  max_concurrent_streams: 32
                  initial_stream_window_size: 1048576
                  initial_connection_window_size: 67108864
                access_log:
                  - name: envoy.access_loggers.stdout
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StdoutAccessLog
                      log_format:
                        text_format_source:
                          inline_string: "%RESPONSE_CODE% user=%REQ(x-user)% rule=%DYNAMIC_METADATA(gabion:rule)% queue_ms=%DYNAMIC_METADATA(gabion:queue_ms)%\n"
                http_filters:
                  - name: envoy.filters.http.lua
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
                      default_source_code: { filename: envoy.lua }
                      # Where Debian's lua-cjson is.
                      package_cpaths:
                        - /usr/lib/x86_64-linux-gnu/lua/5.1/?.so
                        - /usr/lib/aarch64-linux-gnu/lua/5.1/?.so
                  - name: gabion
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.dynamic_modules.v3.DynamicModuleFilter
                      dynamic_module_config: { name: gabion_envoy }
                      filter_name: gabion
                      filter_config:
                        "@type": type.googleapis.com/google.protobuf.StringValue
                        value: |
                          rules_file: policy.yaml
                          admin_bind: 127.0.0.1:9090 # port: gabion-admin
                          bind:
                            # Whatever authenticates the client must set this header.
                            user: {header: x-user}
                            provider: {value: main}
                            max_input: {metadata: llm, key: max_input}
                            max_output: {metadata: llm, key: max_output}
                            likely_total: {metadata: llm, key: likely_total}
                            input: {metadata: llm, key: input}
                            output: {metadata: llm, key: output}
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                route_config:
                  virtual_hosts:
                    - name: llm
                      domains: ["*"]
                      routes:
                        - match: { prefix: /v1/ }
                          route: { cluster: provider, timeout: 0s }
                          request_body_buffer_limit: 67108864
  clusters:
    - name: provider
      connect_timeout: 5s
      load_assignment:
        cluster_name: provider
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address:
                    socket_address: { address: 127.0.0.1, port_value: 3000 } # port: provider
