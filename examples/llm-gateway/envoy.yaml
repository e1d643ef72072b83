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
                  # Copies max_tokens from the request, and the usage from a JSON response.
                  - name: envoy.filters.http.json_to_metadata
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.json_to_metadata.v3.JsonToMetadata
                      request_rules:
                        rules:
                          - selectors: [{ key: max_tokens }]
                            on_present: { metadata_namespace: llm, key: max_tokens, type: NUMBER }
                            on_missing: { metadata_namespace: llm, key: max_tokens, value: 1000 }
                            on_error: { metadata_namespace: llm, key: max_tokens, value: 1000 }
                      response_rules:
                        rules:
                          - &input
                            selectors: [{ key: usage }, { key: prompt_tokens }]
                            on_present: { metadata_namespace: llm, key: input, type: NUMBER }
                          - &output
                            selectors: [{ key: usage }, { key: completion_tokens }]
                            on_present: { metadata_namespace: llm, key: output, type: NUMBER }
                  # Copies the usage from a streamed response, without holding it back.
                  - name: envoy.filters.http.sse_to_metadata
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.sse_to_metadata.v3.SseToMetadata
                      response_rules:
                        content_parser:
                          name: envoy.content_parsers.json
                          typed_config:
                            "@type": type.googleapis.com/envoy.extensions.content_parsers.json.v3.JsonContentParser
                            rules: [{ rule: *input }, { rule: *output }]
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
                          # Whatever authenticates the client must set this header.
                          bind: {user: {header: x-user}}
                          costs:
                            input_tokens:
                              estimate: 500
                              cost: {metadata: llm, key: input}
                            output_tokens:
                              estimate: {metadata: llm, key: max_tokens}
                              cost: {metadata: llm, key: output}
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                route_config:
                  virtual_hosts:
                    - name: llm
                      domains: ["*"]
                      routes:
                        - match: { prefix: /v1/ }
                          route: { cluster: provider, timeout: 600s }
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
