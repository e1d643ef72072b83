# Made by `deploy/check --update` from deploy/helm/gabion and ../values.yaml.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gabion
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: gabion
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: gabion
      app.kubernetes.io/instance: gabion
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: gossip, protocol: UDP}]
      from:
        - podSelector:
            matchLabels:
              gabion/cluster: gabion
    - ports: [{port: grpc, protocol: TCP}, {port: 15008, protocol: TCP}]
      from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels:
              gabion/client: "true"
    - ports: [{port: admin, protocol: TCP}, {port: 15008, protocol: TCP}]
      from:
        - podSelector: {}
        - podSelector: {matchLabels: {gabion/task: gabion-test}}
    # Istio's ambient mode gives the kubelet's probes these source addresses.
    - ports: [{port: admin, protocol: TCP}]
      from:
        - ipBlock: {cidr: 169.254.7.127/32}
        - ipBlock: {cidr: "fd16:9254:7127:1337:ffff:ffff:ffff:ffff/128"}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: gabion
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: gabion
spec:
  maxUnavailable: 1
  # A pod that is not ready keeps no node from being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: gabion
      app.kubernetes.io/instance: gabion
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: gabion
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: gabion
# Only the members' pods ask for a token.
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: gabion
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: gabion
data:
  gabiond.yaml: |
    admin_bind: '*:9090'
    discovery:
      gossip_port: gossip
      service_allow:
      - gabion-gossip
    drain_timeout: 5s
    envoy_bind: '*:8081'
    gossip:
      bind: '*:7946'
      cluster_id: gabion
    rules_file: policy.yaml
    storage:
      table_bytes: 64m
  policy.yaml: |
    # One policy for both adapters: gabiond and nginx read this text as it is (docs/guides/policies.md).
    limits:
    - name: per_address
      domain: edge
      # Envoy's action `remote_address: {}`, or nginx's $remote_addr.
      by: remote_address
      rate: 600r/m
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: gabion-discovery
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: gabion
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: gabion-discovery
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: gabion
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: gabion-discovery
subjects:
  - kind: ServiceAccount
    name: gabion
    namespace: gabion
---
# For clients that do not balance by themselves, and for meshes.
apiVersion: v1
kind: Service
metadata:
  name: gabion
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: gabion
    app.kubernetes.io/component: rate-limit
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
  ports:
    - name: grpc
      port: 8081
      targetPort: grpc
      protocol: TCP
      appProtocol: grpc
---
# An address for each ready member: for Envoys (STRICT_DNS) and for scrapes.
apiVersion: v1
kind: Service
metadata:
  name: gabion-members
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: gabion
    app.kubernetes.io/component: members
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
  ports:
    - name: grpc
      port: 8081
      targetPort: grpc
      protocol: TCP
      appProtocol: grpc
    - name: admin
      port: 9090
      targetPort: admin
      protocol: TCP
      appProtocol: http
---
# Who the members are. A pod of any kind with this label and a UDP port named `gossip` is one, also
# while it is not ready: gossip is no traffic.
apiVersion: v1
kind: Service
metadata:
  name: gabion-gossip
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: gabion
    app.kubernetes.io/component: gossip
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    gabion/cluster: "gabion"
  ports:
    - name: gossip
      port: 7946
      targetPort: gossip
      protocol: UDP
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: gabion
  namespace: gabion
  labels:
    app.kubernetes.io/name: gabion
    app.kubernetes.io/instance: gabion
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/part-of: gabion
spec:
  replicas: 3
  minReadySeconds: 5
  revisionHistoryLimit: 5
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: gabion
      app.kubernetes.io/instance: gabion
  template:
    metadata:
      labels:
        app.kubernetes.io/name: gabion
        app.kubernetes.io/instance: gabion
        gabion/cluster: "gabion"
      annotations:
        kubectl.kubernetes.io/default-container: gabiond
        # Rules are taken up while members run. What gabiond.yaml says is for the start.
        checksum/settings: "6dec782f9cbc6b5dd5cfe9bb7c0735fa62be634d5e97dcfe5ae3beabf8ee223c"
        # Without this, the emptyDir keeps the Cluster Autoscaler from removing the pod's node.
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: gabion-copies
    spec:
      serviceAccountName: gabion
      automountServiceAccountToken: true
      # Variables of other Services are no configuration.
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      # The delay, the drain, and some seconds for the end itself.
      terminationGracePeriodSeconds: 15
      containers:
        - name: gabiond
          image: localhost/gabion/gabiond:0.5.0
          imagePullPolicy: IfNotPresent
          args: [/etc/gabion/gabiond.yaml]
          env:
            # By these a member knows itself among the endpoints.
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: POD_IPS
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # For the state file, the copies of lookups and a generated admin token.
            - {name: STATE_DIRECTORY, value: "/var/lib/gabion"}
          ports:
            - {name: grpc, containerPort: 8081, protocol: TCP}
            - {name: admin, containerPort: 9090, protocol: TCP}
            - {name: gossip, containerPort: 7946, protocol: UDP}
          startupProbe:
            httpGet: {path: /healthz, port: admin, scheme: HTTP}
            failureThreshold: 60
            periodSeconds: 1
            timeoutSeconds: 2
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: HTTP}
            failureThreshold: 2
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: admin, scheme: HTTP}
            failureThreshold: 6
            periodSeconds: 10
            timeoutSeconds: 5
          lifecycle:
            preStop: {sleep: {seconds: 5}}
          resources:
            limits:
              memory: 768Mi
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            # Whole folders: a subPath would not be updated.
            - {name: config, mountPath: /etc/gabion, readOnly: true}
            - {name: gabion-copies, mountPath: /var/lib/gabion}
      volumes:
        - name: config
          configMap: {name: gabion}
        # It outlasts a restart of the container. A new pod gets the counts from its peers.
        - name: gabion-copies
          emptyDir: {}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/instance: gabion
                  app.kubernetes.io/name: gabion
              topologyKey: topology.kubernetes.io/zone
            weight: 100
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: gabion
              app.kubernetes.io/instance: gabion
          # Each update spreads on its own.
          matchLabelKeys: [pod-template-hash]
