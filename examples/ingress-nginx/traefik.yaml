# Traefik as an Ingress controller that asks gabiond about every request, for
# docs/guides/migrate-ingress-nginx.md. Its configuration is the recipe in ../forward-auth/traefik.
apiVersion: v1
kind: Namespace
metadata: {name: traefik}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: traefik}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: traefik
  namespace: traefik
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: traefik}
rules:
  - {apiGroups: [""], resources: [nodes, secrets, services], verbs: [get, list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - apiGroups: [networking.k8s.io]
    resources: [ingressclasses, ingresses]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: traefik}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: traefik}
subjects: [{kind: ServiceAccount, name: traefik, namespace: traefik}]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: traefik
  namespace: traefik
data:
  traefik.yaml: |
    global: {checkNewVersion: false, sendAnonymousUsage: false}
    log: {level: WARN}
    entryPoints:
      web:
        address: ":8000"
        # Keeps Ingresses off the relay.
        asDefault: true
        http: {middlewares: [gabion@file]}
        # Behind an HTTP load balancer, list its addresses:
        # forwardedHeaders: {trustedIPs: [10.0.0.0/8]}
      # The relay that fails open. Whoever reaches it is trusted: keep it on loopback.
      gabion:
        address: 127.0.0.1:8083
        forwardedHeaders: {trustedIPs: [127.0.0.1], notAppendXForwardedFor: true}
    ping: {manualRouting: true}
    providers:
      file: {filename: /etc/traefik/routes.yaml}
      # Otherwise the prefix /api would also route /apix, which a rule for /api/* does not limit.
      kubernetesIngress: {strictPrefixMatching: true}
  routes.yaml: |
    http:
      routers:
        gabion:
          entryPoints: [gabion]
          rule: PathPrefix(`/`)
          middlewares: [fail-open, gabion-timeout]
          service: relay

      middlewares:
        gabion:
          chain: {middlewares: [gabion-clean, gabion-ask]}
        # A trusted load balancer passes these on from clients, who could skip a rule with them.
        # Once they are removed, forwardAuth takes them from the request itself.
        gabion-clean:
          headers:
            customRequestHeaders: {X-Forwarded-Host: "", X-Forwarded-Method: "", X-Forwarded-Uri: ""}
        gabion-ask:
          forwardAuth:
            address: http://127.0.0.1:8083/
            # Keeps a trusted load balancer's X-Forwarded-For. It is only safe after gabion-clean.
            trustForwardHeader: true
            # The headers in gabiond's forward_auth.headers. An empty list would send all.
            authRequestHeaders: [X-User]
            maxResponseBodySize: 65536
        # The same as responseHeaderTimeout, so that gabiond denies a queued request in time.
        gabion-timeout:
          headers:
            customRequestHeaders: {Gabion-Timeout-Ms: "1000"}
        # Admits the request if there is no verdict.
        fail-open:
          errors:
            status: ["403", "422", "500", "502", "504"]
            statusRewrites: {"403-504": 200}
            service: ping@internal

      services:
        # Without the fallback, Traefik would answer 503 when no member is healthy.
        relay:
          failover: {service: gabiond, fallback: ping@internal}
        gabiond:
          loadBalancer:
            healthCheck: {path: /healthcheck, interval: 1s}
            serversTransport: gabiond
            servers: [{url: "http://gabion-forward-auth.gabion.svc.cluster.local:8082"}]

      serversTransports:
        gabiond:
          forwardingTimeouts: {dialTimeout: 1s, responseHeaderTimeout: 1s}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: traefik
  namespace: traefik
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: traefik}
  template:
    metadata:
      labels: {app.kubernetes.io/name: traefik}
    spec:
      serviceAccountName: traefik
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: traefik
          image: traefik:v3.7.1
          args: [--configFile=/etc/traefik/traefik.yaml]
          ports: [{name: web, containerPort: 8000}]
          readinessProbe: {tcpSocket: {port: web}}
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: config, mountPath: /etc/traefik, readOnly: true}]
      volumes: [{name: config, configMap: {name: traefik}}]
---
apiVersion: v1
kind: Service
metadata:
  name: traefik
  namespace: traefik
spec:
  type: LoadBalancer
  # Otherwise requests come from the nodes' addresses, and all clients share their limits.
  externalTrafficPolicy: Local
  selector: {app.kubernetes.io/name: traefik}
  ports: [{name: web, port: 80, targetPort: web}]
