# Adds the module, its keys and a volume for its state to the Deployment of Istio's ingress gateway.
spec:
  template:
    metadata:
      annotations:
        # Istio drops the statistics that are not listed.
        proxy.istio.io/config: |
          proxyStatsMatcher:
            inclusionPrefixes: [dynamicmodulescustom]
    spec:
      initContainers:
        - name: module
          image: localhost/gabion/envoy-module:0.5.0
          volumeMounts: [{name: modules, mountPath: /modules}]
      containers:
        - name: istio-proxy
          env: [{name: STATE_DIRECTORY, value: /var/lib/gabion}]
          volumeMounts:
            - {name: modules, mountPath: /modules, readOnly: true}
            - {name: gabion-keys, mountPath: /etc/gabion-keys, readOnly: true}
            - {name: gabion-state, mountPath: /var/lib/gabion}
      volumes:
        - {name: modules, emptyDir: {}}
        - {name: gabion-state, emptyDir: {}}
        - {name: gabion-keys, secret: {secretName: gabion-keys}}
