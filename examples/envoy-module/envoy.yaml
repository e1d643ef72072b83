# Envoy with the module, in front of the Service `app`. It joins the chart's release in the
# namespace `gabion`, and takes that release's policy and keys.
apiVersion: v1
kind: ConfigMap
metadata: {name: envoy-module, namespace: gabion}
data:
  envoy.yaml: |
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
                    # Clients come straight to Envoy. Behind a load balancer, set xff_num_trusted_hops.
                    use_remote_address: true
                    normalize_path: true
                    merge_slashes: true
                    path_with_escaped_slashes_action: UNESCAPE_AND_FORWARD
                    http_filters:
                      - name: gabion
                        typed_config:
                          "@type": type.googleapis.com/envoy.extensions.filters.http.dynamic_modules.v3.DynamicModuleFilter
                          dynamic_module_config: {name: gabion_envoy}
                          filter_name: gabion
                          filter_config:
                            "@type": type.googleapis.com/google.protobuf.StringValue
                            value: |
                              rules_file: /etc/gabion/policy.yaml
                              admin_bind: "*:9090"
                              gossip:
                                bind: "*:7946"
                                cluster_id: gabion
                                auth_key_file: /etc/gabion-keys/gossip.keys
                                key_secret_file: /etc/gabion-keys/counters.secret
                              discovery: {service_allow: [gabion-gossip]}
                      - name: envoy.filters.http.router
                        typed_config:
                          "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                    route_config:
                      virtual_hosts:
                        - name: all
                          domains: ["*"]
                          routes: [{match: {prefix: /}, route: {cluster: app}}]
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
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: envoy-module, namespace: gabion}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: envoy-module}
  template:
    metadata:
      labels: {app.kubernetes.io/name: envoy-module, gabion/cluster: gabion}
      annotations:
        # Without this, an emptyDir keeps the Cluster Autoscaler from removing the node.
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: modules,gabion-state
    spec:
      serviceAccountName: gabion
      automountServiceAccountToken: true
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: module
          image: localhost/gabion/envoy-module:0.5.0
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: modules, mountPath: /modules}]
      containers:
        - name: envoy
          image: envoyproxy/envoy:v1.40.0
          command: [envoy]
          args: [-c, /etc/envoy/envoy.yaml, --concurrency, "2"]
          env:
            - {name: ENVOY_DYNAMIC_MODULES_SEARCH_PATH, value: /modules}
            - {name: STATE_DIRECTORY, value: /var/lib/gabion}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: POD_IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          ports:
            - {name: http, containerPort: 10000, protocol: TCP}
            - {name: admin, containerPort: 9090, protocol: TCP}
            - {name: gossip, containerPort: 7946, protocol: UDP}
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
          lifecycle:
            preStop: {sleep: {seconds: 5}}
          resources:
            requests: {cpu: 100m, memory: 192Mi}
            limits: {memory: 768Mi}
          securityContext: *restricted
          volumeMounts:
            - {name: config, mountPath: /etc/envoy, readOnly: true}
            - {name: modules, mountPath: /modules, readOnly: true}
            - {name: policy, mountPath: /etc/gabion, readOnly: true}
            - {name: keys, mountPath: /etc/gabion-keys, readOnly: true}
            - {name: gabion-state, mountPath: /var/lib/gabion}
      volumes:
        - {name: config, configMap: {name: envoy-module}}
        - {name: modules, emptyDir: {}}
        - {name: gabion-state, emptyDir: {}}
        - {name: policy, configMap: {name: gabion}}
        - {name: keys, secret: {secretName: gabion-generated-keys, defaultMode: 0440}}
---
apiVersion: v1
kind: Service
metadata: {name: envoy-module, namespace: gabion}
spec:
  selector: {app.kubernetes.io/name: envoy-module}
  ports: [{name: http, port: 80, targetPort: http, protocol: TCP}]
