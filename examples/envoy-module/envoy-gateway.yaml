# An Envoy Gateway whose replicas share their limits. README.md says what it needs.
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: EnvoyProxy
metadata: {name: gabion, namespace: gabion}
spec:
  dynamicModules:
    - name: gabion
      source: {type: Local, local: {path: /modules/libgabion_envoy.so}}
  provider:
    type: Kubernetes
    kubernetes:
      envoyDeployment:
        replicas: 2
        initContainers:
          - name: module
            image: localhost/gabion/envoy-module:0.5.0
            volumeMounts: [{name: modules, mountPath: /modules}]
        container:
          env: [{name: STATE_DIRECTORY, value: /var/lib/gabion}]
          volumeMounts:
            - {name: modules, mountPath: /modules, readOnly: true}
            - {name: gabion-keys, mountPath: /etc/gabion-keys, readOnly: true}
            - {name: gabion-state, mountPath: /var/lib/gabion}
        pod:
          labels: {gabion/cluster: edge}
          annotations:
            # Without this, an emptyDir keeps the Cluster Autoscaler from removing the node.
            cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: modules,gabion-state
          volumes:
            - {name: modules, emptyDir: {}}
            - {name: gabion-state, emptyDir: {}}
            - {name: gabion-keys, secret: {secretName: gabion-keys}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: gabion}
spec:
  gatewayClassName: eg
  infrastructure:
    parametersRef: {group: gateway.envoyproxy.io, kind: EnvoyProxy, name: gabion}
  listeners: [{name: http, protocol: HTTP, port: 80}]
---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: EnvoyExtensionPolicy
metadata: {name: gabion, namespace: gabion}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: edge}]
  dynamicModule:
    - name: gabion
      filterName: gabion
      config:
        gossip:
          bind: "*:7946"
          cluster_id: edge
          auth_key_file: /etc/gabion-keys/gossip.keys
          key_secret_file: /etc/gabion-keys/counters.secret
        discovery: {dns: "gabion-gossip.envoy-gateway-system.svc.cluster.local:7946"}
        limits:
          - {name: per_ip, domain: edge, by: remote_address, rate: 600r/m}
---
# The members. Pods are listed before they are ready, so that they can fetch the counts first.
apiVersion: v1
kind: Service
metadata: {name: gabion-gossip, namespace: envoy-gateway-system}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {gabion/cluster: edge}
  ports: [{name: gossip, port: 7946, protocol: UDP}]
