# Envoy in front of an upstream, limited by Gabion. It runs as it is on Envoy 1.36 or later:
#
#   gabiond envoy/gabiond.yaml          # a member; that file says how to start the second one
#   envoy -c envoy/envoy.yaml
#   curl -i http://127.0.0.1:10000/api/
#
# docs/guides/envoy.md explains each choice. The end-to-end tests and tools/demo run this very file:
# they replace the ports on the lines that are marked `# port: NAME`, and nothing else.

admin:
  address:
    socket_address:
      address: 127.0.0.1
      port_value: 9901 # port: admin

static_resources:
  listeners:
    - name: edge
      address:
        socket_address:
          address: 127.0.0.1
          port_value: 10000 # port: listener
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: edge
                # The client's address is the peer's, unless trusted proxies are counted here.
                use_remote_address: true
                xff_num_trusted_hops: 0
                internal_address_config:
                  cidr_ranges: []
                # One line for each denied request, with the rule that denied it: gabiond sends that
                # as dynamic metadata (`dynamic_metadata` in its configuration).
                access_log:
                  - name: envoy.access_loggers.stdout
                    filter:
                      response_flag_filter: { flags: [RL] }
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StdoutAccessLog
                      log_format:
                        json_format:
                          time: "%START_TIME%"
                          path: "%REQ(:PATH)%"
                          status: "%RESPONSE_CODE%"
                          rule: "%DYNAMIC_METADATA(envoy.filters.http.ratelimit:rule)%"
                          limit: "%DYNAMIC_METADATA(envoy.filters.http.ratelimit:limit)%"
                          retry_after: "%DYNAMIC_METADATA(envoy.filters.http.ratelimit:retry_after)%"
                http_filters:
                  # How many hits a whole request costs, for routes that say so with `x-hits`. Only
                  # believe a header that a client cannot set: here the edge removes nothing, so put
                  # this filter behind the one that sets or checks the header.
                  - name: envoy.filters.http.set_filter_state
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.set_filter_state.v3.Config
                      on_request_headers:
                        - object_key: envoy.ratelimit.hits_addend
                          format_string:
                            text_format_source:
                              inline_string: "%REQ(x-hits)%"
                          skip_if_empty: true
                  # A limit that requests of some routes bring along, such as a customer's plan. Here it
                  # is a constant; a lookup or an authorization service can set it as well.
                  - name: envoy.filters.http.set_metadata
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.set_metadata.v3.Config
                      metadata:
                        - metadata_namespace: gabion.plan
                          value:
                            limit: { requests_per_unit: 5, unit: DAY }
                  - name: envoy.filters.http.ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      # The `domain` of the rules in gabiond.yaml.
                      domain: edge
                      # A member answers in well under a millisecond. This is how long a request may
                      # be held up by a member that hangs, and so the worst that a failure can cost.
                      # 0.25 s is far above any answer that is still useful, far below what a client
                      # notices as an outage.
                      timeout: 0.25s
                      # Fail open: when no member answers, the request passes.
                      failure_mode_deny: false
                      # x-ratelimit-limit, -remaining and -reset, on admitted and on denied requests;
                      # gabiond adds retry-after. It can send the others too
                      # (`response_headers`): let one of the two do it, or each header is there twice.
                      enable_x_ratelimit_headers: DRAFT_VERSION_03
                      # gRPC clients get RESOURCE_EXHAUSTED, not UNAVAILABLE (which they would retry).
                      rate_limited_as_resource_exhausted: true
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
                  virtual_hosts:
                    - name: all
                      domains: ["*"]
                      routes:
                        # One descriptor for the route and, when the header is there, one more for
                        # its user. An action whose header is missing drops its whole descriptor.
                        - match: { prefix: /api/ }
                          route:
                            cluster: upstream
                            rate_limits:
                              - actions:
                                  - generic_key: { descriptor_key: route, descriptor_value: api }
                              - actions:
                                  - generic_key: { descriptor_key: route, descriptor_value: api }
                                  - request_headers:
                                      header_name: x-user
                                      descriptor_key: user
                        # By client address.
                        - match: { prefix: /login/ }
                          route:
                            cluster: upstream
                            rate_limits:
                              - actions:
                                  - generic_key: { descriptor_key: route, descriptor_value: login }
                                  - remote_address: {}
                        # A cost for one descriptor. Envoy sends a descriptor's `hits_addend` only
                        # from here (typed_per_filter_config), not from `route.rate_limits`.
                        - match: { prefix: /upload/ }
                          route: { cluster: upstream }
                          typed_per_filter_config:
                            envoy.filters.http.ratelimit:
                              "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
                              rate_limits:
                                - actions:
                                    - generic_key: { descriptor_key: route, descriptor_value: upload }
                                  hits_addend:
                                    format: "%REQ(x-cost)%"
                        # A cost for the whole request: `x-hits`, through the filter state above.
                        - match: { prefix: /batch/ }
                          route:
                            cluster: upstream
                            rate_limits:
                              - actions:
                                  - generic_key: { descriptor_key: route, descriptor_value: batch }
                        # A limit from the request instead of a rule: the metadata set above. Each user
                        # has a counter; no rule of gabiond.yaml is needed.
                        - match: { prefix: /plan/ }
                          route:
                            cluster: upstream
                            rate_limits:
                              - actions:
                                  - request_headers:
                                      header_name: x-user
                                      descriptor_key: plan_user
                                limit:
                                  dynamic_metadata:
                                    metadata_key:
                                      key: gabion.plan
                                      path: [{ key: limit }]
                        # No descriptors: no call, no limit.
                        - match: { prefix: / }
                          route: { cluster: upstream }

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

    # The members. Any member may be asked about any key: they share their counts. So plain
    # balancing is right, and no hashing is needed.
    - name: gabion
      type: STATIC
      connect_timeout: 0.25s
      lb_policy: LEAST_REQUEST
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            http2_protocol_options:
              # Notices within seconds that a member's host is gone without a word.
              connection_keepalive:
                interval: 2s
                timeout: 1s
      # A member whose socket is closed or that answers UNAVAILABLE is left out for a while.
      outlier_detection:
        consecutive_5xx: 3
        consecutive_gateway_failure: 3
        interval: 1s
        base_ejection_time: 5s
        max_ejection_percent: 50
      # Asks the members themselves. A stopping member serves until this check has seen it, for
      # at most half of its drain_timeout: keep the interval below that.
      health_checks:
        - grpc_health_check:
            service_name: envoy.service.ratelimit.v3.RateLimitService
          interval: 1s
          timeout: 0.5s
          unhealthy_threshold: 2
          healthy_threshold: 1
          no_traffic_interval: 1s
          reuse_connection: true
      load_assignment:
        cluster_name: gabion
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address:
                    socket_address:
                      address: 127.0.0.1
                      port_value: 8081 # port: member-1
              - endpoint:
                  address:
                    socket_address:
                      address: 127.0.0.1
                      port_value: 8082 # port: member-2
