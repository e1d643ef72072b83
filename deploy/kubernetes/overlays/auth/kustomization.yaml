# overlays/nginx with authenticated gossip. The keys are in a Secret that is made once, outside:
#
#   kubectl -n gabion create secret generic gabion-gossip \
#     --from-literal=gossip.keys="1:$(openssl rand -hex 32)" \
#     --from-literal=counters.secret="$(openssl rand -hex 16)"
#
# docs/operations/security.md says how keys are replaced without a gap.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: gabion
resources:
  - ../nginx
configMapGenerator:
  - name: nginx-keys
    files: [keys.conf]
patches:
  - path: gabiond.yaml
    target: {kind: Deployment, name: gabion}
  - path: nginx.yaml
    target: {kind: Deployment, name: nginx}
