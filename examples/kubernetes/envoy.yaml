# Envoy in front of the Service `app`, limited by gabiond. Put your own in place of `app.gabion...`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: envoy
  namespace: gabion
data:
  envoy.yaml: |
    admin:
      address: {socket_address: {address: 127.0.0.1, port_value: 9901}}
    static_resources:
      listeners:
        - name: edge
          address: {socket_address: {address: "::", ipv4_compat: true, port_value: 10000}}
          filter_chains:
            - filters:
                - name: envoy.filters.network.http_connection_manager
                  typed_config:
                    "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                    stat_prefix: edge
                    # Clients come straight to Envoy. Behind a load balancer count its hops here.
                    use_remote_address: true
                    xff_num_trusted_hops: 0
                    http_filters:
                      - name: envoy.filters.http.ratelimit
                        typed_config:
                          "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                          domain: edge
                          timeout: 0.25s
                          failure_mode_deny: false
                          rate_limited_as_resource_exhausted: true
                          rate_limit_service:
                            transport_api_version: V3
                            grpc_service: {envoy_grpc: {cluster_name: gabion}}
                      - name: envoy.filters.http.router
                        typed_config:
                          "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                    route_config:
                      virtual_hosts:
                        - name: all
                          domains: ["*"]
                          rate_limits:
                            - actions: [{remote_address: {}}]
                          routes:
                            - match: {prefix: /}
                              route: {cluster: app}
      clusters:
        - name: app
          type: STRICT_DNS
          dns_lookup_family: ALL
          connect_timeout: 1s
          load_assignment:
            cluster_name: app
            endpoints:
              - lb_endpoints:
                  - endpoint:
                      address: {socket_address: {address: app.gabion.svc.cluster.local, port_value: 80}}
        # Every ready member. Any may be asked about any key.
        - name: gabion
          type: STRICT_DNS
          dns_lookup_family: ALL
          dns_refresh_rate: 5s
          respect_dns_ttl: true
          connect_timeout: 0.25s
          lb_policy: LEAST_REQUEST
          typed_extension_protocol_options:
            envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
              "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
              explicit_http_config:
                http2_protocol_options:
                  connection_keepalive: {interval: 2s, timeout: 1s}
          outlier_detection:
            consecutive_5xx: 3
            consecutive_gateway_failure: 3
            interval: 1s
            base_ejection_time: 5s
            max_ejection_percent: 50
          health_checks:
            - grpc_health_check: {service_name: envoy.service.ratelimit.v3.RateLimitService}
              interval: 1s
              timeout: 0.5s
              unhealthy_threshold: 2
              healthy_threshold: 1
              no_traffic_interval: 1s
          load_assignment:
            cluster_name: gabion
            endpoints:
              - lb_endpoints:
                  - endpoint:
                      address:
                        socket_address:
                          address: gabion-members.gabion.svc.cluster.local
                          port_value: 8081
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: envoy
  namespace: gabion
  labels: {app.kubernetes.io/name: envoy}
spec:
  replicas: 2
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: envoy}
  template:
    metadata:
      labels: {app.kubernetes.io/name: envoy}
      annotations:
        # Without this, the emptyDir keeps the Cluster Autoscaler from removing the node.
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      terminationGracePeriodSeconds: 30
      containers:
        - name: envoy
          image: envoyproxy/envoy:v1.40.0
          command: [envoy]
          args: [-c, /etc/envoy/envoy.yaml, --concurrency, "2"]
          ports:
            - {name: http, containerPort: 10000, protocol: TCP}
          readinessProbe:
            tcpSocket: {port: http}
            periodSeconds: 2
          lifecycle:
            preStop: {sleep: {seconds: 5}}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/envoy, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: envoy}
        - name: tmp
          emptyDir: {sizeLimit: 100Mi}
---
apiVersion: v1
kind: Service
metadata:
  name: envoy
  namespace: gabion
  labels: {app.kubernetes.io/name: envoy}
spec:
  selector: {app.kubernetes.io/name: envoy}
  ports:
    - {name: http, port: 80, targetPort: http, protocol: TCP}
