apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
  labels: {app.kubernetes.io/name: app}
spec:
  replicas: 2
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: app}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: app
        # With this label and the port named `gossip` the pod is a member of the cluster.
        gabion/cluster: gabion
      annotations:
        # Without this, an emptyDir keeps the Cluster Autoscaler from removing the pod's node.
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp,state
    spec:
      serviceAccountName: gabion
      # The sidecar reads EndpointSlices of this namespace.
      automountServiceAccountToken: true
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      terminationGracePeriodSeconds: 40
      initContainers:
        # A sidecar: it starts before the application and ends after it.
        - name: limiter
          image: localhost/gabion/nginx:0.5.0
          restartPolicy: Always
          args: [-c, /etc/nginx/conf/nginx.conf, -g, "daemon off;"]
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: POD_IPS
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: STATE_DIRECTORY, value: /var/lib/gabion}
          ports:
            - {name: http, containerPort: 8080, protocol: TCP}
            - {name: status, containerPort: 9090, protocol: TCP}
            - {name: gossip, containerPort: 7946, protocol: UDP}
          startupProbe:
            httpGet: {path: /healthz, port: status}
            periodSeconds: 1
            failureThreshold: 60
          readinessProbe:
            httpGet: {path: /readyz, port: status}
            periodSeconds: 2
          lifecycle:
            preStop: {sleep: {seconds: 5}}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext: &unprivileged
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: conf, mountPath: /etc/nginx/conf, readOnly: true}
            - {name: policy, mountPath: /etc/gabion, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: state, mountPath: /var/lib/gabion}
      containers:
        # Yours; here it is an nginx that says one word.
        - name: app
          image: localhost/gabion/nginx:0.5.0
          args: [-c, /etc/nginx/conf/app.conf, -g, "daemon off;"]
          lifecycle:
            preStop: {sleep: {seconds: 5}}
          resources:
            requests: {cpu: 50m, memory: 32Mi}
            limits: {memory: 64Mi}
          securityContext: *unprivileged
          volumeMounts: *mounts
      volumes:
        - name: conf
          configMap: {name: sidecar}
        - name: policy
          configMap: {name: gabion}
        - name: tmp
          emptyDir: {sizeLimit: 1Gi}
        # It outlasts a restart of the container. A new pod gets the counts from its peers.
        - name: state
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata:
  name: app
  labels: {app.kubernetes.io/name: app}
spec:
  selector: {app.kubernetes.io/name: app}
  ports:
    - {name: http, port: 80, targetPort: http, protocol: TCP}
---
# Requests from everywhere, gossip from members, the status from this namespace. Port 15008 is
# the tunnel of Istio's ambient mode, which leads to every TCP port of the pod.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: app
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: app}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: http, protocol: TCP}, {port: 15008, protocol: TCP}]
    - ports: [{port: gossip, protocol: UDP}]
      from: [{podSelector: {matchLabels: {gabion/cluster: gabion}}}]
    - ports: [{port: status, protocol: TCP}]
      from: [{podSelector: {}}]
    # Istio's ambient mode gives the kubelet's probes these source addresses.
    - ports: [{port: status, protocol: TCP}]
      from:
        - ipBlock: {cidr: 169.254.7.127/32}
        - ipBlock: {cidr: "fd16:9254:7127:1337:ffff:ffff:ffff:ffff/128"}
