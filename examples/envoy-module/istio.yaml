# The replicas of Istio's ingress gateway share their limits. Apply istio-patch.yaml first.
apiVersion: networking.istio.io/v1alpha3
kind: EnvoyFilter
metadata: {name: gabion, namespace: istio-system}
spec:
  workloadSelector:
    labels: {istio: ingressgateway}
  configPatches:
    - applyTo: HTTP_FILTER
      match:
        context: GATEWAY
        listener:
          filterChain:
            filter:
              name: envoy.filters.network.http_connection_manager
              subFilter: {name: envoy.filters.http.router}
      patch:
        operation: INSERT_BEFORE
        value:
          name: gabion
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.filters.http.dynamic_modules.v3.DynamicModuleFilter
            dynamic_module_config:
              module: {local: {filename: /modules/libgabion_envoy.so}}
            filter_name: gabion
            filter_config:
              "@type": type.googleapis.com/google.protobuf.StringValue
              value: |
                gossip:
                  bind: "*:7946"
                  cluster_id: edge
                  auth_key_file: /etc/gabion-keys/gossip.keys
                  key_secret_file: /etc/gabion-keys/counters.secret
                discovery: {dns: "gabion-gossip.istio-system.svc.cluster.local:7946"}
                limits:
                  - {name: per_ip, domain: edge, by: remote_address, rate: 600r/m}
---
# The members. Pods are listed before they are ready, so that they can fetch the counts first.
apiVersion: v1
kind: Service
metadata: {name: gabion-gossip, namespace: istio-system}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {istio: ingressgateway}
  ports: [{name: gossip, port: 7946, protocol: UDP}]
