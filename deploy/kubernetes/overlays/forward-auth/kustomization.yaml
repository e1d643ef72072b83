# The base with forward auth for Traefik, Caddy and HAProxy, at gabion-forward-auth:8082.
# Set the network of the proxies' pods in gabiond.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: gabion
resources:
  - ../../base
  - service.yaml
patches:
  - path: gabiond.yaml
    target: {kind: Deployment, name: gabion}
  # Every pod may reach this port, because only the trusted proxies get a verdict there.
  - target: {kind: NetworkPolicy, name: gabion-members}
    patch: |
      - {op: add, path: /spec/ingress/-, value: {ports: [{port: forward-auth, protocol: TCP}]}}
