# Every value of the chart, with its default. values.schema.json refuses what is not here.
# docs/guides/kubernetes.md is the guide.

# -- For a parent chart's `condition: gabion.enabled`; this chart does not read it.
enabled: true

# -- Tells these defaults from those of an earlier chart, which `helm upgrade --reuse-values` keeps.
# Do not set it.
valuesVersion: 2

# -- Names. By default objects are called like the release, or RELEASE-gabion when the release's name
# does not hold "gabion".
nameOverride: ""
fullnameOverride: ""

image:
  # -- Where you pushed it; docs/install.md says how to build it.
  repository: localhost/gabion/gabiond
  # -- The chart's appVersion when empty.
  tag: ""
  # -- sha256:...; it wins over the tag.
  digest: ""
  pullPolicy: IfNotPresent
# -- Secrets of the registry: [{name: regcred}].
imagePullSecrets: []

# -- Members. Two survive the loss of one; more add capacity, not accuracy. Ignored with autoscaling.
replicas: 3

# -- The rules: a policy file as gabiond and nginx read it (docs/reference/rules.md),
# word for word. `--set-file policy=policy.yaml` takes a file as it is. A change applies without a
# restart, some seconds after the kubelet has updated the volume.
policy: |
  # Without rules everything is admitted.
  limits: []
# -- Runs `gabiond check` in a Job before each upgrade, which fails if the policy or settings are invalid.
checkOnUpgrade: true

# -- Any other setting of gabiond (docs/reference/configuration.md), such as `log: {format: json}`.
# What the chart sets itself (addresses, gossip, discovery, rules_file) is refused here. A change of
# these restarts the members, one after the other. The port of a `json_bind` or `forward_auth_bind`
# is added to NAME-members unless it is on loopback, and is open to networkPolicy.clients.
settings:
  storage:
    # The counter table. Gossip's memory follows from it; `gabiond check` prints the total, which
    # resources.limits.memory must cover.
    table_bytes: 64m

# -- What gabiond listens on. `*` is every address of both families; 0.0.0.0 is for nodes whose kernel
# has no IPv6.
listenAddress: "*"
ports:
  # -- The rate-limit service (TCP).
  grpc: 8081
  # -- /healthz, /readyz, /metrics, /snapshot (TCP). Changes and clients' names need the admin token.
  admin: 9090
  # -- Gossip (UDP).
  gossip: 7946
  # -- Forward auth (TCP), with forwardAuth.enabled.
  forwardAuth: 8082

forwardAuth:
  # -- Serves Traefik, Caddy and HAProxy at the Service NAME-forward-auth, which is always a ClusterIP.
  # Its other options go under settings.forward_auth (docs/guides/forward-auth.md).
  enabled: false
  # -- The addresses or networks of the proxies' pods. Calls from others get no verdict.
  trustedProxies: []

gossip:
  # -- The cluster's id: members with the same one share counts. NAMESPACE.NAME when empty. It is also
  # the value of the label `gabion/cluster` that makes a pod a member.
  cluster: ""
  auth:
    # -- Unless keys are given below, a Job creates them once, in the Secret CLUSTER-generated-keys.
    # Needs rbac.create. A release that already runs without keys stays without them.
    # A second Job then creates the Secret NAME-admin-token, unless settings has admin_token_file.
    generate: true
    # -- Your own Secret, with the keys `gossip.keys` and `counters.secret`.
    existingSecret: ""
    # -- Or the contents of both, from which the chart makes a Secret: lines `id:hex`, the first one
    # signs. They are in the release's history then.
    keys: ""
    # -- 32 hexadecimal digits.
    countersSecret: ""

discovery:
  # -- `kubernetes` watches the EndpointSlices of the gossip Service (needs the Role below); `dns` asks
  # the cluster's DNS for it again and again, and needs no access to the API.
  method: kubernetes
  # -- Other namespaces that have members, with their gossip Services in `services`. Each gets a Role
  # and a RoleBinding. `kubernetes` only.
  namespaces: []
  # -- Other Services whose endpoints are members: NAME, or NAMESPACE/NAME. `kubernetes` only.
  services: []
  # -- The cluster's DNS domain. `dns` only.
  clusterDomain: cluster.local

serviceAccount:
  # -- false: the account `name` is there already.
  create: true
  # -- By default the release's name.
  name: ""
  # -- Such as a cloud's role.
  annotations: {}
rbac:
  # -- get, list and watch of endpointslices for members, and a temporary Role for generating keys.
  create: true

service:
  # -- Of the Service that clients without a balancer of their own ask (Istio, ordinary gRPC clients).
  # Envoys that balance by themselves use NAME-members, which has an address for each ready member.
  type: ClusterIP
  annotations: {}
  # -- PreferSameZone (PreferClose before 1.34) keeps requests in a zone.
  trafficDistribution: ""
  # -- Of all Services: SingleStack, PreferDualStack, RequireDualStack; the cluster's default if empty.
  ipFamilyPolicy: ""
  # -- [IPv4], [IPv6] or both, the first one first.
  ipFamilies: []

persistence:
  # -- true: all pods share one volume and one state file, so counts, resets and flags survive even
  # the loss of all pods. A new pod also finds the last good copy of each lookup there.
  # false: each pod has a volume that outlasts only a restart of its container, and a new pod gets the
  # counts from its peers. Required if a rule counts for a day or longer, and otherwise false.
  # enabled: true
  # -- The time between two saves by each pod.
  interval: 30s
  # -- A PersistentVolumeClaim to use; if empty, the chart creates one from the values below.
  existingClaim: ""
  # -- The cluster's default if empty. The file system must support flock.
  storageClass: ""
  # -- ReadWriteOnce works only if all pods run on one node.
  accessModes: [ReadWriteMany]
  size: 1Gi

shutdown:
  # -- Time between the order to end and SIGTERM, in which the pod serves on and the others learn that
  # it goes. 0 = none.
  delaySeconds: 5
  # -- gabiond's drain_timeout: the most that open calls get then.
  drainSeconds: 5

# -- Old pods go only when new ones are ready and have had this time to get the counts.
minReadySeconds: 5
# -- How many may be added during a rolling update; none is ever missing.
maxSurge: 1

podDisruptionBudget:
  # -- Made when there is more than one member.
  enabled: true
  # -- How many a drain of nodes may take at once.
  maxUnavailable: 1

autoscaling:
  # -- A HorizontalPodAutoscaler in place of `replicas`.
  enabled: false
  minReplicas: 3
  maxReplicas: 10
  # -- Percent of the requested CPU.
  targetCPUUtilizationPercentage: 70

resources:
  # -- docs/operations/sizing.md says how to size both. There is no CPU limit: throttling delays gossip.
  requests: {cpu: 100m, memory: 128Mi}
  limits: {memory: 768Mi}

# -- Replaces the chart's own, which spreads members over zones and nodes where it can.
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""

# -- If you set `cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes`, it replaces the
# chart's, so list the volume `gabion-copies` too.
podAnnotations: {}
podLabels: {}

# -- Of the pod and of the container. As they are they meet the `restricted` pod security standard;
# 65532 is the image's account.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  # The members read the Secret's files through this group.
  fsGroup: 65532
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# -- Each replaces a probe's numbers; where it asks is the chart's.
probes:
  startup: {periodSeconds: 1, timeoutSeconds: 2, failureThreshold: 60}
  readiness: {periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 2}
  liveness: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}

# -- More environment (a setting is GABION_SECTION_KEY), volumes and mounts, such as TLS certificates.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

networkPolicy:
  # -- Gossip from members only; needs a network plug-in that knows NetworkPolicies.
  enabled: true
  # -- Required. Who may ask for verdicts (gRPC, JSON, forward auth), and so spend any key's quota:
  # peers as in a NetworkPolicy. [{podSelector: {}}] is every pod of the release's namespace.
  clients: []
  # -- Who may read the admin port besides `helm test`, such as Prometheus' namespace; nobody at all
  # when empty. The kubelet's probes are let in by the plug-in.
  admin:
    - podSelector: {}
  # -- Admits Istio's ambient mode: its probes, and its tunnel (TCP 15008) from `clients` and `admin`.
  # The tunnel leads to every TCP port; only an AuthorizationPolicy can tell them apart.
  istioAmbient: true
  # -- Also says what members may reach (each other, DNS, and the API server's ports), and the same
  # for the key Job and `helm test`. A namespace that denies egress by default needs it.
  egress: false
  # -- Ports of the API server, before and behind its Service.
  apiServerPorts: [443, 6443]

metrics:
  # -- The monitors' tlsConfig with settings.admin_tls, such as {ca: ..., serverName: ...}. If empty,
  # the certificate is not verified, since Prometheus connects to pod addresses.
  tlsConfig: {}
  # -- Objects of the Prometheus operator; one of the two monitors is enough.
  podMonitor:
    enabled: false
    interval: 15s
    labels: {}
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  # -- The alerts of deploy/grafana/alerts.yaml.
  prometheusRule:
    enabled: false
    labels: {}
  # -- A ConfigMap with the dashboard, for Grafana's sidecar.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}
