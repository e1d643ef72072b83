apiVersion: apps/v1
kind: Deployment
metadata:
  name: nginx
  labels: {app.kubernetes.io/name: nginx, app.kubernetes.io/part-of: gabion}
spec:
  replicas: 2
  minReadySeconds: 5
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: nginx, app.kubernetes.io/part-of: gabion}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: nginx
        app.kubernetes.io/part-of: gabion
        # With this label and the port named `gossip` the pod is a member of the cluster.
        gabion/cluster: gabion
      annotations:
        # Without this, an emptyDir keeps the Cluster Autoscaler from removing the pod's node.
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp,state
    spec:
      # It may read EndpointSlices of this namespace.
      serviceAccountName: gabion
      automountServiceAccountToken: true
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      terminationGracePeriodSeconds: 40
      containers:
        - name: nginx
          image: localhost/gabion/nginx:0.5.0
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
          readinessProbe:
            httpGet: {path: /readyz, port: status}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: status}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            # Then SIGQUIT, which the image names: open requests are finished.
            preStop: {sleep: {seconds: 5}}
          resources:
            requests: {cpu: 100m, memory: 96Mi}
            limits: {memory: 384Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: conf, mountPath: /etc/nginx/conf, readOnly: true}
            - {name: policy, mountPath: /etc/gabion, readOnly: true}
            - {name: keys, mountPath: /etc/gabion-keys, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: state, mountPath: /var/lib/gabion}
      volumes:
        - name: conf
          configMap: {name: nginx}
        - name: policy
          # The rules of gabiond. After a change: kubectl -n gabion rollout restart deployment nginx
          configMap: {name: gabion}
        - name: keys
          secret: {secretName: gabion-generated-keys, optional: true, defaultMode: 0440}
        - name: tmp
          emptyDir: {sizeLimit: 1Gi}
        # It outlasts a restart of the container. A new pod gets the counts from its peers.
        - name: state
          emptyDir: {}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: nginx, app.kubernetes.io/part-of: gabion}
---
apiVersion: v1
kind: Service
metadata:
  name: nginx
  labels: {app.kubernetes.io/name: nginx, app.kubernetes.io/part-of: gabion}
spec:
  selector: {app.kubernetes.io/name: nginx, app.kubernetes.io/part-of: gabion}
  ports:
    - {name: http, port: 80, targetPort: http, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nginx
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: nginx, app.kubernetes.io/part-of: gabion}
---
# Requests from everywhere, gossip from members, the status from this namespace. Port 15008 is
# the tunnel of Istio's ambient mode, which leads to every TCP port of the pod.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: nginx
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: nginx, app.kubernetes.io/part-of: gabion}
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
